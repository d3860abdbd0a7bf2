//! A helper process that competes for one lock with the default settings, apart from the TTL.
//!
//! It prints the time when it starts waiting, when it acquires the lock and, if it loses the lock,
//! when its guard was last valid. It exits when its standard input is closed.

use std::{
    env,
    error::Error,
    future::pending,
    io, process, thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use redlocks::{
    Redlock, RedlockBuilder, Renewal, Retry,
    fred::FredNode,
    recipes::Term,
    redis_rs::{
        PythonLockNode, RedisNode, deadpool_redis,
        redis::{Client, aio::ConnectionManager},
    },
    settings::RestartPolicy,
};
use tokio::runtime::Builder;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [client, recipe, ttl, urls @ ..] = &arguments[..] else {
        return Err("usage: contender CLIENT RECIPE TTL_SECONDS URL…".into());
    };
    thread::spawn(|| {
        io::stdin().lines().count();
        process::exit(0)
    });
    let ttl = Duration::from_secs(ttl.parse()?);
    let runtime = Builder::new_current_thread().enable_all().build()?;
    // Frequent retries give a waiter its best chance of overlapping with the holder.
    let mut builder = Redlock::builder()
        .ttl(ttl)
        .retry(Retry::fixed(Duration::from_millis(20)).unlimited());
    for url in urls {
        builder = runtime.block_on(add_node(builder, client, url))?;
    }
    if recipe == "blocking" {
        let redlock = redlocks::blocking::Redlock::new(builder)?;
        redlock.check()?;
        print_time(SystemTime::now());
        let guard = redlock.lock(NAME)?;
        watch(|| guard.is_valid());
    }
    runtime.block_on(async {
        let redlock = builder.build()?;
        redlock.check().await?;
        print_time(SystemTime::now());
        hold(&redlock, recipe, ttl).await
    })
}

async fn add_node(builder: RedlockBuilder, client: &str, url: &str) -> Result<RedlockBuilder> {
    // These clients ignore the node's settings in a URL.
    let policy = if url.contains("restart_policy=trust") {
        RestartPolicy::Trust
    } else {
        RestartPolicy::default()
    };
    Ok(match client {
        "redis-rs" => builder.node(RedisNode::open(url)?),
        "fred" => builder.node(FredNode::open(url)?),
        "python" => builder.node(PythonLockNode::open(url)?),
        "pool" => {
            let pool = deadpool_redis::Config::from_url(url).builder()?.build()?;
            builder.node(RedisNode::new(pool)?.restart_policy(policy)?)
        }
        "borrowed" => {
            let manager = ConnectionManager::new(Client::open(url)?).await?;
            builder.node(RedisNode::borrow_unchecked(manager)?.restart_policy(policy)?)
        }
        other => return Err(format!("unknown client: {other}").into()),
    })
}

async fn hold(redlock: &Redlock, recipe: &str, ttl: Duration) -> Result<()> {
    let lock = redlock.lock(NAME);
    let guard = match recipe {
        "lock" => lock.await?,
        "unrenewed" => lock.renewal(Renewal::off()).await?,
        "fenced" => lock.fenced().await?.into(),
        "multi" => redlock.lock_all([NAME, "{r}2"]).await?,
        "semaphore" => redlock.semaphore(NAME, 1).acquire().await?,
        "writer" => redlock.rw_lock(NAME).write().await?,
        "blocked" => {
            let guard = lock.await?;
            watch(|| guard.is_valid())
        }
        "reentrant" => {
            let guard = lock.reentrant().acquire().await?;
            return watch_in_background(move || guard.is_valid()).await;
        }
        "leader" => {
            let lead = async |term: Term| {
                let signal = term.loss_signal();
                let _ = watch_in_background(move || signal.is_valid()).await;
            };
            return Ok(redlock.leader(NAME).run(lead).await?);
        }
        "job" => {
            let job = redlock.once(NAME, "now", Duration::from_secs(600));
            let job = job.configure_lock(|lock| lock.ttl(ttl));
            let run = job.run(async |lock| {
                let _ = watch_in_background(move || lock.is_valid()).await;
            });
            // Leave it to the thread to report the loss and exit.
            let _ = run.await;
            pending().await
        }
        other => return Err(format!("unknown recipe: {other}").into()),
    };
    watch_in_background(move || guard.is_valid()).await
}

async fn watch_in_background(is_valid: impl Fn() -> bool + Send + 'static) -> Result<()> {
    thread::spawn(|| watch(is_valid));
    pending().await
}

/// Reports that the lock is held, and blocks until it is lost.
fn watch(is_valid: impl Fn() -> bool) -> ! {
    let mut valid_at = SystemTime::now();
    print_time(valid_at);
    loop {
        thread::sleep(Duration::from_millis(2));
        // Read the clock first: if the guard is still valid afterward, it was valid at that time.
        let now = SystemTime::now();
        if !is_valid() {
            print_time(valid_at);
            process::exit(0);
        }
        valid_at = now;
    }
}

fn print_time(time: SystemTime) {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    println!("{}", since_epoch.as_micros());
}

const NAME: &str = "{r}";
