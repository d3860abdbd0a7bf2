//! Verifies interoperability with clients that follow the locking pattern in the Redis
//! documentation, against real Redis servers.

use redlocks::{
    Lease, ReleaseOutcome,
    node::{Resource, Token, Ttl},
};
use redlocks_tests::{FLUSH_TIMEOUT, server::Server};

use super::{
    libraries::{Libraries, also_with_mixed_libraries},
    support::{MS, count_keys, five_servers},
};

/// The release script from the Redis documentation.
const DELETE_IF_EQUAL: &str = "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";

fn text(token: &Token) -> &str {
    str::from_utf8(token.as_bytes()).unwrap()
}

also_with_mixed_libraries!(key_is_resource_name_and_value_is_token);
async fn key_is_resource_name_and_value_is_token(libraries: Libraries) {
    let servers = five_servers();
    let resource = "orders:{42} *?[x] ключ";
    let redlock = libraries.redlock(&servers);
    let guard = redlock.lock(resource).await.unwrap();
    // Wait for the remaining nodes.
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    for server in &*servers {
        assert_eq!(
            server.cmd::<Vec<String>>(&["KEYS", "*"]).unwrap(),
            [resource]
        );
        assert_eq!(
            server.cmd::<String>(&["GET", resource]).unwrap(),
            text(guard.token())
        );
        let left: i64 = server.cmd(&["PTTL", resource]).unwrap();
        assert!((500_000..=600_000).contains(&left), "{left}");
    }
}

also_with_mixed_libraries!(other_clients_respect_our_locks_and_can_release_them);
async fn other_clients_respect_our_locks_and_can_release_them(libraries: Libraries) {
    let servers = five_servers();
    let redlock = libraries.redlock(&servers);
    let guard = redlock.lock("r").await.unwrap();
    let acquire = |server: &Server| -> Option<String> {
        server
            .cmd(&["SET", "r", "other", "NX", "PX", "600000"])
            .unwrap()
    };
    // Flush so that a late request can't recreate a key after the other client deletes it.
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert!(servers.iter().all(|server| acquire(server).is_none()));
    let lease = guard.into_lease();
    for server in &*servers {
        server
            .cmd::<u64>(&["EVAL", DELETE_IF_EQUAL, "1", "r", text(lease.token())])
            .unwrap();
        server
            .cmd::<u64>(&["EVAL", DELETE_IF_EQUAL, "1", "r", "other"])
            .unwrap();
    }
    assert_eq!(count_keys(&servers), 0);
    assert_eq!(
        redlock.release(&lease).await.outcome(),
        ReleaseOutcome::Expired
    );
}

also_with_mixed_libraries!(foreign_locks_are_respected_and_can_be_released);
async fn foreign_locks_are_respected_and_can_be_released(libraries: Libraries) {
    let servers = five_servers();
    let redlock = libraries.redlock(&servers);
    for server in &*servers {
        server
            .cmd::<String>(&["SET", "r", "other", "NX", "PX", "600000"])
            .unwrap();
    }
    assert!(redlock.lock("r").try_acquire().await.unwrap().is_none());
    let resource = Resource::new("r").unwrap();
    let ttl = Ttl::new(600_000 * MS).unwrap();
    let wrong = Lease::new(resource.clone(), Token::from_bytes(*b"ours").unwrap(), ttl);
    assert_eq!(
        redlock.release(&wrong).await.outcome(),
        ReleaseOutcome::TakenByAnother
    );
    assert_eq!(count_keys(&servers), 5);
    let lease = Lease::new(resource, Token::from_bytes(*b"other").unwrap(), ttl);
    let longer = redlock.extend(&lease, 700_000 * MS).await.unwrap();
    assert!(redlock.release(&longer).await.is_released());
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    assert_eq!(count_keys(&servers), 0);
}

also_with_mixed_libraries!(key_of_wrong_type_is_reported_and_left_intact);
async fn key_of_wrong_type_is_reported_and_left_intact(libraries: Libraries) {
    let servers = five_servers();
    let redlock = libraries.redlock(&servers);
    for server in &*servers {
        server.cmd::<u64>(&["HSET", "r", "field", "value"]).unwrap();
    }
    let error = redlock.lock("r").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("WRONGTYPE"), "{error}");
    assert!(redlock.flush(FLUSH_TIMEOUT).await);
    for server in &*servers {
        assert_eq!(
            server.cmd::<String>(&["HGET", "r", "field"]).unwrap(),
            "value"
        );
    }
}
