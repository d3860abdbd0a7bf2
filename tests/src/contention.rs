//! A starvation check that keeps a lock permanently held or reserved.

use std::{pin::pin, time::Duration};

use futures::future::{Either, select, try_join_all};
use redlocks::{Error, Redlock};
use tokio::time::{sleep, timeout};

/// Returns `true` if `waiter` acquires a lock within `limit` while `others` continuously contend
/// for it.
pub async fn acquires_under_contention(
    waiter: &Redlock,
    others: &[Redlock],
    limit: Duration,
) -> Result<bool, Error> {
    let hold = Duration::from_millis(50);
    let contend = async |other: &Redlock| -> Result<(), Error> {
        loop {
            other.lock("busy").run(async |_| sleep(hold).await).await?;
        }
    };
    let wait = async {
        while waiter.inspect("busy").await?.waiting() == 0 {
            sleep(hold / 5).await;
        }
        waiter.lock("busy").run(async |_| ()).await
    };
    let others = try_join_all(others.iter().map(contend));
    match select(pin!(timeout(limit, wait)), pin!(others)).await {
        Either::Left((Ok(served), _)) => served.map(|()| true),
        Either::Left((Err(_), _)) => Ok(false),
        Either::Right((failed, _)) => failed.map(|_| false),
    }
}
