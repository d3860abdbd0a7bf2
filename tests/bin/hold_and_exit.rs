//! Acquires a lock, and exits while it holds the lock. The first argument says how to exit, or
//! which client to use. The others are the URLs of the servers.

use std::{env, error::Error, io, process, time::Duration};

use redlocks::{
    Redlock,
    fred::FredNode,
    redis_rs::{RedisNode, deadpool_redis, redis},
};

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [how, urls @ ..] = &arguments[..] else {
        return Err("usage: hold_and_exit HOW URL…".into());
    };
    match how.as_str() {
        "blocking" => {
            let _guard = redlocks::blocking::open(urls)?.lock("job")?;
            println!("locked");
            Ok(())
        }
        "one-thread" => exit_on_one_thread("return", urls),
        how => exit_on_several_threads(how, urls),
    }
}

#[tokio::main]
async fn exit_on_several_threads(how: &str, urls: &[String]) -> Result<(), Box<dyn Error>> {
    lock_and_exit(how, urls).await
}

#[tokio::main(flavor = "current_thread")]
async fn exit_on_one_thread(how: &str, urls: &[String]) -> Result<(), Box<dyn Error>> {
    lock_and_exit(how, urls).await
}

async fn lock_and_exit(how: &str, urls: &[String]) -> Result<(), Box<dyn Error>> {
    let redlock = open(how, urls).await?;
    let guard = redlock.lock("job").await?;
    println!("locked");
    match how {
        "return" | "fred" | "deadpool" | "borrowed-redis" => Ok(()),
        "until-lost" => Err(guard.lost().await.to_string().into()),
        "reconnecting" => {
            // The input ends when the server is down.
            io::read_to_string(io::stdin())?;
            for _ in 0..2 {
                let extend = guard.extend(Duration::from_secs(10));
                let _ = tokio::time::timeout(Duration::from_millis(200), extend).await;
            }
            Ok(())
        }
        "error" => Err("the job has failed".into()),
        "panic" => panic!("the job has panicked"),
        "exit" => process::exit(0),
        other => Err(format!("unknown way to exit: {other}").into()),
    }
}

async fn open(how: &str, urls: &[String]) -> Result<Redlock, Box<dyn Error>> {
    let mut builder = Redlock::builder();
    for url in urls {
        builder = match how {
            "fred" => builder.node(FredNode::open(url)?),
            "deadpool" => {
                let pool = deadpool_redis::Config::from_url(url).create_pool(None)?;
                builder.node(RedisNode::new(pool)?)
            }
            "borrowed-redis" | "reconnecting" => {
                let manager = redis::Client::open(url.as_str())?
                    .get_connection_manager()
                    .await?;
                builder.node(RedisNode::new(manager)?)
            }
            _ => return Ok(redlocks::open(urls)?),
        };
    }
    Ok(builder.build()?)
}
