//! The order of waiters.

use crate::recipes::{start, wait_for_waiters};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_get_the_lock_in_the_order_in_which_they_joined() {
    let (_server, [holder, clients @ ..]) = start::<6>();
    let guard = holder.lock("r").fenced().await.unwrap();
    let mut waiters = Vec::new();
    for client in clients {
        waiters.push(tokio::spawn(async move {
            let guard = client.lock("r").fenced().await.unwrap();
            let fence = guard.fence();
            guard.release().await;
            fence
        }));
        wait_for_waiters(&holder, "r", waiters.len()).await;
    }
    let mut fences = vec![guard.fence()];
    guard.release().await;
    for waiter in waiters {
        fences.push(waiter.await.unwrap());
    }
    let is_in_order = fences.is_sorted_by(|earlier, later| earlier < later);
    assert!(is_in_order, "{fences:?}");
}
