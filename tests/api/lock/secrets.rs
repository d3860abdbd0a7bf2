//! Tokens are not shown, and the search for secrets that runs during all tests finds leaks.

use std::{env, fs, process, sync::Arc};

use futures::StreamExt;
use redlock_core::{
    CacheError, ConfigError, FailureKind, Lease, NodeError, Observer, Redlock, Resource,
    TokioRuntime, Ttl,
};
use redlock_testkit::MemoryNode;

use crate::support::{Nodes, SECOND};

#[tokio::test(start_paused = true)]
async fn debug_output_and_errors_contain_no_token() {
    let nodes = Nodes::new(3);
    let (redlock, other) = (nodes.redlock(), nodes.redlock());
    let mut guard = redlock.lock("r").fenced().await.unwrap();
    let (lease, token) = (guard.lease(), guard.token().clone());
    for text in [
        format!(
            "{guard:?} {lease:?} {token:?} {redlock:?} {:?} {:?}",
            guard.loss(),
            nodes.0
        ),
        format!(
            "{:?}",
            other.lock("r").timeout(SECOND / 10).await.unwrap_err()
        ),
        format!("{0} {0:?}", other.inspect("r").await.unwrap()),
        format!("{:?}", other.list("").unwrap().collect::<Vec<_>>().await),
        format!("{:?}", other.reset("r").await.unwrap()),
        format!("{:?}", guard.extend(SECOND).await.unwrap_err()),
        format!("{:?}", other.adopt(&lease).await.unwrap_err()),
        format!("{:?}", guard.release().await),
    ] {
        assert!(
            !text.contains(str::from_utf8(token.as_bytes()).unwrap()),
            "{text}"
        );
        assert!(!text.contains(&format!("{:?}", token.as_bytes())), "{text}");
    }
}

/// The leaks are in another process, which has its own file for them.
#[tokio::test(start_paused = true)]
async fn the_search_finds_deliberate_leaks() {
    const IS_CHILD: &str = "REDLOCKS_TEST_LEAKS";
    if env::var_os(IS_CHILD).is_some() {
        return leak().await;
    }
    let file = env::temp_dir().join(format!("redlocks-leaks-{}", process::id()));
    let mut child = process::Command::new(env::current_exe().unwrap());
    child
        .arg("the_search_finds_deliberate_leaks")
        .env(IS_CHILD, "")
        .env("REDLOCKS_LEAKS", &file);
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let found = fs::read_to_string(&file).unwrap();
    fs::remove_file(file).unwrap();
    for place in [
        "a node",
        "an event",
        "an error",
        "a setting",
        "a cache",
        "a guard",
        "a report",
        "bytes",
    ] {
        assert!(found.contains(&format!("in {place}")), "{place}: {found}");
    }
    assert!(!found.contains("harmless"), "{found}");
}

async fn leak() {
    #[derive(Debug)]
    struct Silent;
    impl Observer for Silent {}

    let node = MemoryNode::new("secret in a node", Arc::new(TokioRuntime::new()));
    Redlock::builder().node(node).build().unwrap();
    let redlock = Nodes::new(1).builder().observer(Silent).build().unwrap();
    let guard = redlock.lock("w0rd in an event").await.unwrap();
    let token = guard.token().as_bytes().escape_ascii();
    let _ = NodeError::new("a", FailureKind::Other).with_source(format!("{token} in an error"));
    let _ = ConfigError::new(format!("in a setting: {token}"));
    let _ = ConfigError::new(format!("in bytes: {:?}", guard.token().as_bytes()));
    let unobserved = Nodes::new(1).redlock();
    let _guard = unobserved.lock("w0rd in a guard").await.unwrap();
    let name = Resource::new("w0rd in a report").unwrap();
    unobserved
        .release(&Lease::new(
            name,
            guard.token().clone(),
            Ttl::new(SECOND).unwrap(),
        ))
        .await;
    let _ = CacheError::new("s3same in a cache");
    let _ = ConfigError::new(format!("harmless {:?}, script: {token}", guard.token()));
}
