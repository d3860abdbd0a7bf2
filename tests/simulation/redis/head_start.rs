//! Verifies heartbeats and pauses with scripted timing.

use std::{sync::Arc, time::Duration};

use redlock_core::{Redlock, RestartPolicy};
use redlock_redis::{Node, SharedConnector};
use redlock_testkit::SimRandom;
use tokio::time::{sleep, timeout};

use super::{
    history::Condition,
    network::Link,
    process::Host,
    with_world,
    world::{SharedWorld, Topology},
};
use crate::harness::{MS, SECOND, scripted};

const HOLDER: usize = 0;
const RIVAL: usize = 1;

#[test]
fn handshake_that_is_read_after_a_restart_does_not_skip_the_pause() {
    assert_blocked_rival_pauses(async |_| {});
}

#[test]
fn heartbeat_that_is_read_after_a_restart_does_not_skip_the_pause() {
    assert_blocked_rival_pauses(async |rival| {
        rival.check().await.unwrap();
        sleep(SECOND).await;
    });
}

#[test]
fn distant_server_grants_a_short_lock_in_one_round_trip() {
    const ROUND_TRIP: Duration = Duration::from_millis(300);
    for topology in [Topology::Servers(1), Topology::Proxy, Topology::Cluster] {
        run_script(topology, async |world| {
            let redlock = client(world, HOLDER, ROUND_TRIP / 2);
            redlock.check().await.unwrap();
            // The gaps cover every phase of the heartbeats, and an idle node that sends none.
            for gap in (0..60).map(|step| step * 50 * MS) {
                sleep(gap).await;
                let started = world.now();
                let guard = redlock.lock("r").ttl(2 * SECOND).await.unwrap();
                assert_eq!(world.now() - started, ROUND_TRIP, "{topology:?}, {gap:?}");
                guard.release().await.check().unwrap();
            }
        });
    }
}

#[test]
fn long_pause_fails_a_try_and_delays_a_waiter() {
    run_script(Topology::Cluster, async |world| {
        let restarted_at = restart(world);
        let hung = restarted_at..restarted_at + 60 * SECOND;
        world.lock().history.add(Condition::Stalled(1), hung);
        let redlock = client(world, RIVAL, MS);
        // This name is on the master that has restarted.
        let lock = || redlock.lock("{b}");
        let error = lock().try_acquire().await.unwrap_err().to_string();
        assert!(error.contains("is paused: it restarted"), "{error}");
        assert!(!error.contains("quarantine"), "{error}");
        // Without a timeout, an outage of this length would end the wait.
        let _guard = lock().await.unwrap();
        assert!(world.now() - restarted_at >= 10 * SECOND);
    });
}

/// Cancels a rival's call at each stage in turn, and blocks its host while the server restarts.
fn assert_blocked_rival_pauses(prepare: impl AsyncFn(&Redlock) + Sync) {
    for cancel_after in (1..60).step_by(2).map(|millis| millis * MS) {
        run_script(Topology::Proxy, async |world| {
            let holder = client(world, HOLDER, 5 * MS);
            let guard = holder.lock("r").await.unwrap();
            let rival = client(world, RIVAL, 5 * MS);
            prepare(&rival).await;
            let _ = timeout(cancel_after, rival.lock("r").try_acquire()).await;

            let blocked = world.now()..world.now() + 600 * MS;
            let frozen = Condition::Frozen(RIVAL);
            world.lock().history.add(frozen, blocked.clone());
            world.sleep_until(blocked.end - MS).await;
            let restarted_at = restart(world);
            world.sleep_until(blocked.end).await;

            let _next = rival.lock("r").await.unwrap();
            assert!(!guard.is_valid(), "two holders, {cancel_after:?}");
            assert!(world.now() - restarted_at >= RestartPolicy::HEAD_START);
        });
    }
}

/// Runs `script` once for each kind of proxy.
fn run_script(topology: Topology, script: impl AsyncFn(&SharedWorld) + Sync) {
    let scenario = scripted(|recorder| {
        with_world(recorder, topology, async |world| {
            let is_envoy = topology == Topology::Proxy && recorder.seed() % 2 == 0;
            world.lock().poses_as_cluster = is_envoy;
            script(world).await;
        });
    });
    scenario.run(2);
}

fn client(world: &SharedWorld, host: usize, latency: Duration) -> Redlock {
    let link: SharedConnector<_> = Arc::new(Link {
        world: world.clone(),
        host,
        process: world.lock().add_process(host, 1),
        server: 0,
        latency,
    });
    let host = Host {
        world: world.clone(),
        index: host,
    };
    let builder = Redlock::builder()
        .node(Node::new(link).unwrap())
        .runtime(host)
        .random(SimRandom::new(world.random().next_u64()));
    builder.build().unwrap()
}

/// Replaces the first server with an empty one, and returns the time.
fn restart(world: &SharedWorld) -> Duration {
    let mut world = world.lock();
    let now = world.now();
    world.servers[0] = world.new_server(1, now);
    now
}
