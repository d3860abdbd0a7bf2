//! A helper process that acquires a lock and exits while holding it.
//!
//! The first argument selects how to exit or which client library to use. The rest are server URLs.

use std::{env, error::Error, io, process, time::Duration};

use redlocks::{
    Redlock,
    fred::FredNode,
    redis_rs::{RedisNode, deadpool_redis, redis},
};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [mode, urls @ ..] = &arguments[..] else {
        return Err("usage: hold_and_exit HOW URL…".into());
    };
    match mode.as_str() {
        "blocking" => {
            let _guard = redlocks::blocking::open(urls)?.lock("job")?;
            println!("locked");
            Ok(())
        }
        "one-thread" => exit_on_current_thread("return", urls),
        mode => exit_on_multi_thread(mode, urls),
    }
}

#[tokio::main]
async fn exit_on_multi_thread(mode: &str, urls: &[String]) -> Result<(), Box<dyn Error>> {
    lock_and_exit(mode, urls).await
}

#[tokio::main(flavor = "current_thread")]
async fn exit_on_current_thread(mode: &str, urls: &[String]) -> Result<(), Box<dyn Error>> {
    lock_and_exit(mode, urls).await
}

async fn lock_and_exit(mode: &str, urls: &[String]) -> Result<(), Box<dyn Error>> {
    let redlock = open(mode, urls).await?;
    let guard = redlock.lock("job").await?;
    println!("locked");
    match mode {
        "return" | "fred" | "deadpool" | "borrowed-redis" => Ok(()),
        "until-lost" => Err(guard.lost().await.to_string().into()),
        "reconnecting" => {
            // The test closes stdin once the server is down.
            io::read_to_string(io::stdin())?;
            for _ in 0..2 {
                let extend = guard.extend(Duration::from_secs(10));
                let _ = tokio::time::timeout(Duration::from_millis(200), extend).await;
            }
            Ok(())
        }
        "error" => Err("the job failed".into()),
        "panic" => panic!("the job panicked"),
        "exit" => process::exit(0),
        other => Err(format!("unknown exit mode: {other}").into()),
    }
}

async fn open(mode: &str, urls: &[String]) -> Result<Redlock, Box<dyn Error>> {
    let mut builder = Redlock::builder();
    for url in urls {
        builder = match mode {
            "fred" => builder.node(FredNode::open(url)?),
            "deadpool" => {
                let pool = deadpool_redis::Config::from_url(url).create_pool(None)?;
                builder.node(RedisNode::new(pool)?)
            }
            "borrowed-redis" | "reconnecting" => {
                let manager = redis::Client::open(url.as_str())?
                    .get_connection_manager()
                    .await?;
                builder.node(RedisNode::borrow_unchecked(manager)?)
            }
            _ => return Ok(redlocks::open(urls)?),
        };
    }
    Ok(builder.build()?)
}
