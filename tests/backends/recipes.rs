//! Verifies locks and the recipes built on them end to end, against a real server for each backend.

use std::{cell::Cell, future::pending, sync::Mutex};

use futures::{StreamExt, TryStreamExt, future::join_all};
use redlock_testkit::MemoryCache;
use redlocks::{
    Error, Redlock, Renewal,
    admin::Part,
    node::{Capability, Resource},
    recipes::Term,
};
use redlocks_tests::{
    backend::{Backend, BackendKind},
    on_each_backend,
    server::{Direction, Flow},
    timeouts::LONG_ROUND_TRIP,
};
use tokio::{runtime::Runtime, select, sync::mpsc, time::timeout};

use crate::support::{HOUR, LONG, MS, builder, open, redlock, wait_until};

/// Starts a server and creates clients that each have their own connections.
fn start<const CLIENTS: usize>(kind: BackendKind) -> (Backend, [Redlock; CLIENTS]) {
    let server = kind.start();
    let clients = [(); CLIENTS].map(|()| redlock(&server.url()));
    (server, clients)
}

async fn wait_for_waiters(redlock: &Redlock, name: &str, count: usize) {
    let have_joined = async || redlock.inspect(name).await.unwrap().waiting() == count;
    wait_until("the waiters are in the queue", have_joined).await;
}

/// Returns the expected queue length with one holder and one waiter. A lone waiter only joins the
/// queue if the backend supports notifications.
fn expected_queue_len(backend: &Backend) -> usize {
    let info = open(&backend.url()).info();
    usize::from(info.supports(Capability::Notifications))
}

on_each_backend!(expired_lock_passes_to_waiter);
async fn expired_lock_passes_to_waiter(kind: BackendKind) {
    let (server, [second]) = start(kind);
    let first = redlocks::open(server.url()).unwrap();
    let lock = first.lock("r").ttl(2_000 * MS).renewal(Renewal::off());
    let old = lock.timeout(LONG).fenced().await.unwrap();
    let new = second.lock("r").fenced().await.unwrap();
    assert!(!old.is_valid());
    assert!(old.fence() < new.fence());
}

// Polling waiters are served eventually, but in no particular order.
on_each_backend!(waiters_acquire_in_fifo_order, except: mysql, kubernetes);
async fn waiters_acquire_in_fifo_order(kind: BackendKind) {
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

on_each_backend!(overlapping_multi_locks_do_not_deadlock);
async fn overlapping_multi_locks_do_not_deadlock(kind: BackendKind) {
    let (backend, clients) = start::<3>(kind);
    let held = Mutex::new(Vec::new());
    let client = async |(redlock, names): (&Redlock, [&'static str; 2])| {
        for _ in 0..5 {
            let guard = redlock.lock_all(names).await.unwrap();
            held.lock().unwrap().extend(names);
            tokio::time::sleep(5 * MS).await;
            // Every pair of sets overlaps, so only one can be held at a time.
            assert_eq!(std::mem::take(&mut *held.lock().unwrap()), names);
            assert!(guard.release().await.is_released());
        }
    };
    let sets = [["a", "b"], ["b", "c"], ["c", "a"]];
    join_all(clients.iter().zip(sets).map(client)).await;
    assert_eq!(backend.server().deadlocks(), 0);
}

on_each_backend!(semaphore_enforces_permit_limit);
async fn semaphore_enforces_permit_limit(kind: BackendKind) {
    let (_server, clients) = start::<2>(kind);
    let [here, there] = clients.map(|client| client.semaphore("s", 3));
    let _two = here.acquire_many(2).await.unwrap();
    let third = there.acquire().await.unwrap();
    assert!(here.try_acquire().await.unwrap().is_none());
    let (next, _) = tokio::join!(here.acquire(), third.release());
    let _next = next.unwrap();
    assert!(there.try_acquire().await.unwrap().is_none());
}

on_each_backend!(rw_lock_is_shared_by_readers_and_exclusive_for_writer);
async fn rw_lock_is_shared_by_readers_and_exclusive_for_writer(kind: BackendKind) {
    let (_server, clients) = start::<2>(kind);
    let [here, there] = clients.map(|client| client.rw_lock("r"));
    let readers = (here.read().await.unwrap(), there.read().await.unwrap());
    assert!(here.try_write().await.unwrap().is_none());
    drop(readers);
    let _writer = here.write().await.unwrap();
    assert!(there.try_read().await.unwrap().is_none());
}

on_each_backend!(reentrant_lock_is_held_until_last_guard_is_released);
async fn reentrant_lock_is_held_until_last_guard_is_released(kind: BackendKind) {
    let (_server, clients) = start::<2>(kind);
    let [here, there] = clients.map(|client| client.lock("r").reentrant());
    let outer = here.acquire().await.unwrap();
    let inner = here.acquire().await.unwrap();
    outer.release().await;
    assert!(there.try_acquire().await.unwrap().is_none());
    inner.release().await;
    assert!(there.try_acquire().await.unwrap().is_some());
}

on_each_backend!(cached_value_is_computed_once_across_hosts);
async fn cached_value_is_computed_once_across_hosts(kind: BackendKind) {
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

on_each_backend!(scheduled_job_runs_once_across_hosts);
async fn scheduled_job_runs_once_across_hosts(kind: BackendKind) {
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

on_each_backend!(candidate_takes_over_from_cancelled_leader);
async fn candidate_takes_over_from_cancelled_leader(kind: BackendKind) {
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
        result = &mut first => panic!("{result:?}"),
        term = timeout(LONG, started.recv()) => term.unwrap().unwrap(),
    };
    let election = observer.leader("l");
    let mut changes = Box::pin(election.changes());
    assert_eq!(changes.next().await.unwrap().unwrap().name(), Some("a"));

    let takeover = async {
        wait_for_waiters(&observer, "l", expected_queue_len(&server)).await;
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
        result = candidate(b, "b") => panic!("{result:?}"),
        done = timeout(LONG, takeover) => done.unwrap(),
    }
}

on_each_backend!(spawned_candidate_takes_over_after_leader_resigns);
async fn spawned_candidate_takes_over_after_leader_resigns(kind: BackendKind) {
    let (server, [a, b]) = start(kind);
    let first = a.leader("l").spawn();
    let old = timeout(LONG, first.elected()).await.unwrap().unwrap();
    let second = b.leader("l").spawn();
    wait_for_waiters(&a, "l", expected_queue_len(&server)).await;
    assert!(second.term().is_none());
    first.resign().await;
    let new = timeout(LONG, second.elected()).await.unwrap().unwrap();
    assert!(!old.loss_signal().is_valid() && old.fence() < new.fence());
    second.resign().await;
    assert!(!a.is_locked("l").await.unwrap());
}

on_each_backend!(admin_lists_and_resets_locks);
async fn admin_lists_and_resets_locks(kind: BackendKind) {
    let (server, [admin, holder, waiter]) = start(kind);
    let stuck = holder.lock("job:1").owner("host-1").await.unwrap();
    let _other = holder.lock("other").await.unwrap();
    let next = tokio::spawn(waiter.lock("job:1").into_future());
    wait_for_waiters(&admin, "job:1", expected_queue_len(&server)).await;

    let listed: Vec<_> = admin.list("job:").unwrap().try_collect().await.unwrap();
    let [lock] = &listed[..] else {
        panic!("{listed:?}");
    };
    assert_eq!(lock.resource().as_str(), "job:1");
    assert_eq!(
        (lock.owner(), lock.waiting()),
        (Some("host-1"), expected_queue_len(&server))
    );

    assert_eq!(admin.reset("job:1").await.unwrap().removed(), 1);
    let _next = next.await.unwrap().unwrap();
    let extended = stuck.extend(HOUR).await;
    assert!(matches!(extended, Err(Error::Lost { .. })), "{extended:?}");
    assert!(admin.is_locked("other").await.unwrap());
}

on_each_backend!(sync blocking_api_acquires_and_releases);
fn blocking_api_acquires_and_releases(kind: BackendKind) {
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

on_each_backend!(sync node_reconnects_on_new_runtime);
fn node_reconnects_on_new_runtime(kind: BackendKind) {
    let (_server, [redlock]) = start(kind);
    let acquire = async { redlock.lock("r").await.unwrap().into_lease() };
    let lease = Runtime::new().unwrap().block_on(acquire);
    let release = Runtime::new().unwrap().block_on(redlock.release(&lease));
    assert!(release.is_released(), "{release}");
}

on_each_backend!(largest_semaphore_grants_exactly_256_permits);
async fn largest_semaphore_grants_exactly_256_permits(kind: BackendKind) {
    let (_server, [holder, other]) = start(kind);
    let mut permits = holder.semaphore("s", 256).acquire_many(256).await.unwrap();
    assert_eq!(permits.len(), 256);
    let semaphore = other.semaphore("s", 256);
    assert!(semaphore.try_acquire().await.unwrap().is_none());

    // Both ways of acquiring find the only free permit.
    assert!(permits.pop().unwrap().release().await.is_released());
    let _tried = semaphore.try_acquire().await.unwrap().unwrap();

    let waiter = tokio::spawn(semaphore.acquire());
    let gate = Part::Gate.resource("", &Resource::new("s").unwrap());
    let is_waiting = async || holder.is_locked(&gate).await.unwrap();
    wait_until("the waiter holds the gate", is_waiting).await;
    assert!(permits.pop().unwrap().release().await.is_released());
    let _awaited = waiter.await.unwrap().unwrap();
    assert!(semaphore.try_acquire().await.unwrap().is_none());
}
