//! Protects a Redis value from stale writes with a script that checks the fencing token and writes
//! atomically. The value doesn't have to be on a server that stores the lock. See
//! `docs/fencing.md`.
//!
//! `cargo run --example fenced_redis -- redis://127.0.0.1:6379`

use std::{error::Error, time::Duration};

use redlocks::{
    Fence, Redlock, Renewal,
    fencing::StaleFence,
    redis_rs::redis::{Client, Cmd, RedisResult, aio::MultiplexedConnection, cmd},
    testkit::MemoryNode,
};

/// Reads and writes a hash with `value` and `fence` fields. Keeping both in one key ensures that
/// they expire together.
///
/// The second argument is the new value. If it is omitted, the script only records the fencing
/// token and reads the value. The comparison is exact, because every token fits in a Lua double.
const ACCESS: &str = "
    local seen = redis.call('HGET', KEYS[1], 'fence')
    if seen and tonumber(seen) > tonumber(ARGV[1]) then
        return { seen, false }
    end
    redis.call('HSET', KEYS[1], 'fence', ARGV[1])
    if ARGV[2] then
        redis.call('HSET', KEYS[1], 'value', ARGV[2])
    end
    return { ARGV[1], redis.call('HGET', KEYS[1], 'value') }";

fn access(key: &str, fence: Fence) -> Cmd {
    cmd("EVAL")
        .arg(ACCESS)
        .arg(1)
        .arg(key)
        .arg(fence.get())
        .to_owned()
}

/// Records a new holder's fencing token and returns the current value.
pub async fn enter(
    connection: &mut MultiplexedConnection,
    key: &str,
    fence: Fence,
) -> RedisResult<Result<Option<Vec<u8>>, StaleFence>> {
    let reply = access(key, fence).query_async(connection).await?;
    Ok(check(fence, reply))
}

/// Writes the value, unless a later holder has recorded its fencing token.
pub async fn write(
    connection: &mut MultiplexedConnection,
    key: &str,
    fence: Fence,
    value: &[u8],
) -> RedisResult<Result<(), StaleFence>> {
    let reply = access(key, fence)
        .arg(value)
        .query_async(connection)
        .await?;
    Ok(check(fence, reply).map(drop))
}

/// Interprets the script's reply, which contains the highest fencing token recorded so far.
fn check(
    fence: Fence,
    (highest, value): (u64, Option<Vec<u8>>),
) -> Result<Option<Vec<u8>>, StaleFence> {
    let highest = Fence::new(highest);
    if highest == fence {
        Ok(value)
    } else {
        Err(StaleFence::new(fence, highest))
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::args().nth(1).ok_or("usage: fenced_redis URL")?;
    let mut connection = Client::open(url)?
        .get_multiplexed_async_connection()
        .await?;
    let key = format!("redlocks:example:{}", std::process::id());
    let nodes = MemoryNode::cluster(3);
    let client = || Redlock::builder().nodes(nodes.clone()).build();
    let first_client = client()?;
    let second_client = client()?;

    // Turn renewal off to simulate a paused process.
    let lock = first_client
        .lock("cart")
        .ttl(Duration::from_secs(1))
        .renewal(Renewal::off());
    let first_guard = lock.fenced().await?;
    let first_fence = first_guard.fence();
    enter(&mut connection, &key, first_fence).await??;
    write(&mut connection, &key, first_fence, b"apples").await??;
    println!("the first client holds the lock with fencing token {first_fence}, then stalls");

    let second_guard = second_client
        .lock("cart")
        .fenced()
        .timeout(Duration::from_secs(60))
        .await?;
    let second_fence = second_guard.fence();
    println!("the second client holds the lock with fencing token {second_fence} and writes");
    let mut cart = enter(&mut connection, &key, second_fence)
        .await??
        .unwrap_or_default();
    cart.extend_from_slice(b", pears");
    write(&mut connection, &key, second_fence, &cart).await??;

    println!("the first client resumes and tries to write");
    let late = write(&mut connection, &key, first_fence, b"no apples").await?;
    let stale = late.err().ok_or("the stale write was accepted")?;
    println!("    rejected: {stale}");
    // A stale token will never be accepted again, so release the lock instead of retrying.
    first_guard.release().await;

    let result = enter(&mut connection, &key, second_fence)
        .await??
        .unwrap_or_default();
    println!("result: {}", String::from_utf8(result)?);
    cmd("DEL").arg(&key).exec_async(&mut connection).await?;
    second_guard.release().await;
    Ok(())
}
