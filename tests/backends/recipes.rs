//! Whole locks, and the tools that are built from them.

use std::{cell::Cell, future::pending, sync::Mutex};

use futures::{StreamExt, TryStreamExt, future::join_all};
use redlock_testkit::MemoryCache;
use redlocks::{Error, Redlock, Renewal, node::Capability, recipes::Term};
use redlocks_tests::{
    backend::{Backend, BackendKind},
    on_each_backend,
    server::{Direction, Flow},
    timeouts::LONG_ROUND_TRIP,
};
use tokio::{runtime::Runtime, select, sync::mpsc, time::timeout};

use crate::support::{HOUR, LONG, MS, builder, open, redlock, wait_until};

/// A server, and clients with their own connections.
fn start<const CLIENTS: usize>(kind: BackendKind) -> (Backend, [Redlock; CLIENTS]) {
    let server = kind.start();
    let clients = [(); CLIENTS].map(|()| redlock(&server.url()));
    (server, clients)
}

async fn wait_for_waiters(redlock: &Redlock, name: &str, count: usize) {
    let have_joined = async || redlock.inspect(name).await.unwrap().waiting() == count;
    wait_until("the waiters are in the queue", have_joined).await;
}

/// The length of the queue with one waiter behind a single holder. That waiter joins it only if it
/// can be notified.
fn queued(store: &Backend) -> usize {
    let info = open(&store.url()).info();
    usize::from(info.supports(Capability::Notifications))
}

on_each_backend!(a_lock_that_is_not_renewed_passes_to_a_waiter);
async fn a_lock_that_is_not_renewed_passes_to_a_waiter(kind: BackendKind) {
    let (server, [second]) = start(kind);
    let first = redlocks::open(server.url()).unwrap();
    let lock = first.lock("r").ttl(2_000 * MS).renewal(Renewal::off());
    let old = lock.timeout(LONG).fenced().await.unwrap();
    let new = second.lock("r").fenced().await.unwrap();
    assert!(!old.is_valid());
    assert!(old.fence() < new.fence());
}

// Waiters that poll get their turns, but in no fixed order.
on_each_backend!(waiters_get_the_lock_in_the_order_in_which_they_joined, except: mysql, kubernetes);
async fn waiters_get_the_lock_in_the_order_in_which_they_joined(kind: BackendKind) {
    let (server, [holder]) = start(kind);
    let proxy = server.proxy_for(&server.url());
    proxy.set(Direction::Replies, Flow::Delay(LONG_ROUND_TRIP));
    let clients = [(); 5].map(|()| redlock(&proxy.url()));
    // Connect concurrently, because each handshake takes several round trips.
    for is_locked in join_all(clients.iter().map(|client| client.is_locked("r"))).await {
        assert!(!is_locked.unwrap());
    }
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

on_each_backend!(several_resources_in_any_order_do_not_deadlock);
async fn several_resources_in_any_order_do_not_deadlock(kind: BackendKind) {
    let (store, clients) = start::<3>(kind);
    let held = Mutex::new(Vec::new());
    let client = async |(redlock, names): (&Redlock, [&'static str; 2])| {
        for _ in 0..5 {
            let guard = redlock.lock_all(names).await.unwrap();
            held.lock().unwrap().extend(names);
            tokio::time::sleep(5 * MS).await;
            // Any two of the sets have a common resource.
            assert_eq!(std::mem::take(&mut *held.lock().unwrap()), names);
            assert!(guard.release().await.is_released());
        }
    };
    let sets = [["a", "b"], ["b", "c"], ["c", "a"]];
    join_all(clients.iter().zip(sets).map(client)).await;
    assert_eq!(store.server().deadlocks(), 0);
}

on_each_backend!(a_semaphore_has_no_surplus_holders);
async fn a_semaphore_has_no_surplus_holders(kind: BackendKind) {
    let (_server, clients) = start::<2>(kind);
    let [here, there] = clients.map(|client| client.semaphore("s", 3));
    let _two = here.acquire_many(2).await.unwrap();
    let third = there.acquire().await.unwrap();
    assert!(here.try_acquire().await.unwrap().is_none());
    let (next, _) = tokio::join!(here.acquire(), third.release());
    let _next = next.unwrap();
    assert!(there.try_acquire().await.unwrap().is_none());
}

on_each_backend!(readers_share_a_lock_and_a_writer_does_not);
async fn readers_share_a_lock_and_a_writer_does_not(kind: BackendKind) {
    let (_server, clients) = start::<2>(kind);
    let [here, there] = clients.map(|client| client.rw_lock("r"));
    let readers = (here.read().await.unwrap(), there.read().await.unwrap());
    assert!(here.try_write().await.unwrap().is_none());
    drop(readers);
    let _writer = here.write().await.unwrap();
    assert!(there.try_read().await.unwrap().is_none());
}

on_each_backend!(a_reentrant_lock_is_held_until_its_last_guard_is_released);
async fn a_reentrant_lock_is_held_until_its_last_guard_is_released(kind: BackendKind) {
    let (_server, clients) = start::<2>(kind);
    let [here, there] = clients.map(|client| client.lock("r").reentrant());
    let outer = here.acquire().await.unwrap();
    let inner = here.acquire().await.unwrap();
    outer.release().await;
    assert!(there.try_acquire().await.unwrap().is_none());
    inner.release().await;
    assert!(there.try_acquire().await.unwrap().is_some());
}

on_each_backend!(a_cached_value_is_computed_by_one_of_three_hosts);
async fn a_cached_value_is_computed_by_one_of_three_hosts(kind: BackendKind) {
    let (_server, hosts) = start::<3>(kind);
    let cache = MemoryCache::on_tokio();
    let computed = Cell::new(0);
    let compute = async || {
        computed.set(computed.get() + 1);
        tokio::time::sleep(20 * MS).await;
        Ok::<_, Error>("value".to_owned())
    };
    let get = async |host: &Redlock| {
        let request = host.get_or_compute(&cache, "k", HOUR).timeout(LONG);
        request.run(compute).await.unwrap()
    };
    assert_eq!(join_all(hosts.iter().map(get)).await, ["value"; 3]);
    assert_eq!(computed.get(), 1);
}

on_each_backend!(a_scheduled_job_runs_once_on_three_hosts);
async fn a_scheduled_job_runs_once_on_three_hosts(kind: BackendKind) {
    let (_server, hosts) = start::<3>(kind);
    for tick in 0..3 {
        let run = async |host: &Redlock| {
            let job = async |_| {};
            host.once("job", tick, HOUR).run(job).await.unwrap()
        };
        let runs = join_all(hosts.iter().map(run)).await;
        assert_eq!(runs.iter().flatten().count(), 1);
        assert_eq!(run(&hosts[0]).await, None);
    }
}

on_each_backend!(another_candidate_follows_a_leader_that_stops);
async fn another_candidate_follows_a_leader_that_stops(kind: BackendKind) {
    let (server, [observer, a, b]) = start(kind);
    let (terms, mut started) = mpsc::unbounded_channel();
    let candidate = |redlock: Redlock, name: &'static str| {
        let terms = terms.clone();
        let election = redlock.leader("l").configure_lock(|lock| lock.owner(name));
        let lead = async move |term: Term| {
            assert_eq!(
                (term.resource().as_str(), term.token().owner()),
                ("l", Some(name))
            );
            terms.send((name, term.fence())).unwrap();
            pending().await
        };
        election.run(lead)
    };
    let mut first = Box::pin(candidate(a, "a"));
    let (_, first_fence) = select! {
        ended = &mut first => panic!("{ended:?}"),
        term = timeout(LONG, started.recv()) => term.unwrap().unwrap(),
    };
    let election = observer.leader("l");
    let mut changes = Box::pin(election.changes());
    assert_eq!(changes.next().await.unwrap().unwrap().name(), Some("a"));

    let takeover = async {
        wait_for_waiters(&observer, "l", queued(&server)).await;
        assert!(started.is_empty());
        drop(first);
        let (name, fence) = started.recv().await.unwrap();
        assert!(name == "b" && fence > first_fence);
        while changes
            .next()
            .await
            .unwrap()
            .is_none_or(|leader| leader.name() != Some("b"))
        {}
    };
    select! {
        ended = candidate(b, "b") => panic!("{ended:?}"),
        done = timeout(LONG, takeover) => done.unwrap(),
    }
}

on_each_backend!(a_handle_leads_after_another_one_has_resigned);
async fn a_handle_leads_after_another_one_has_resigned(kind: BackendKind) {
    let (server, [a, b]) = start(kind);
    let first = a.leader("l").spawn();
    let old = timeout(LONG, first.elected()).await.unwrap().unwrap();
    let second = b.leader("l").spawn();
    wait_for_waiters(&a, "l", queued(&server)).await;
    assert!(second.term().is_none());
    first.resign().await;
    let new = timeout(LONG, second.elected()).await.unwrap().unwrap();
    assert!(!old.loss_signal().is_valid() && old.fence() < new.fence());
    second.resign().await;
    assert!(!a.is_locked("l").await.unwrap());
}

on_each_backend!(an_administrator_lists_and_resets_locks);
async fn an_administrator_lists_and_resets_locks(kind: BackendKind) {
    let (server, [admin, holder, waiter]) = start(kind);
    let stuck = holder.lock("job:1").owner("host-1").await.unwrap();
    let _other = holder.lock("other").await.unwrap();
    let next = tokio::spawn(waiter.lock("job:1").into_future());
    wait_for_waiters(&admin, "job:1", queued(&server)).await;

    let listed: Vec<_> = admin.list("job:").unwrap().try_collect().await.unwrap();
    let [lock] = &listed[..] else {
        panic!("{listed:?}");
    };
    assert_eq!(lock.resource().as_str(), "job:1");
    assert_eq!(
        (lock.owner(), lock.waiting()),
        (Some("host-1"), queued(&server))
    );

    assert_eq!(admin.reset("job:1").await.unwrap().removed(), 1);
    let _next = next.await.unwrap().unwrap();
    let extended = stuck.extend(HOUR).await;
    assert!(matches!(extended, Err(Error::Lost { .. })), "{extended:?}");
    assert!(admin.is_locked("other").await.unwrap());
}

on_each_backend!(sync blocking_code_uses_locks);
fn blocking_code_uses_locks(kind: BackendKind) {
    let server = kind.start();
    let client = || redlocks::blocking::Redlock::new(builder().node(open(&server.url()))).unwrap();
    let here = client();
    let there = client();
    let guard = here.lock("r").unwrap();
    assert!(there.try_lock("r").unwrap().is_none());
    drop(guard);
    drop(there.lock("r").unwrap());
    assert!(there.flush(LONG).unwrap());
}

on_each_backend!(sync a_node_reconnects_on_a_new_runtime);
fn a_node_reconnects_on_a_new_runtime(kind: BackendKind) {
    let (_server, [redlock]) = start(kind);
    let acquire = async { redlock.lock("r").await.unwrap().into_lease() };
    let lease = Runtime::new().unwrap().block_on(acquire);
    let release = Runtime::new().unwrap().block_on(redlock.release(&lease));
    assert!(release.is_released(), "{release}");
}
