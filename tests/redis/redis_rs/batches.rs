//! Concurrent requests, which are sent together.

use futures::future::join_all;
use redlock_core::{FailureKind, KeyState, LockNode, Refusal, Token, Vote};
use redlock_testkit::NodeExt;
use redlocks_tests::server::Server;

use super::node;
use crate::helpers::{HOUR, exists, poll_and_drop, resource, token, ttl};

#[tokio::test]
async fn concurrent_requests_receive_their_own_answers() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let names: Vec<_> = (0..300)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    let mine = token("mine");
    let theirs = token("theirs");
    for number in (0..300).filter(|number| number % 3 == 1) {
        let name = format!("r{number}");
        server
            .cmd::<()>(&["SET", &name, "theirs", "PX", "3600000"])
            .unwrap();
    }
    for number in (0..300).filter(|number| number % 3 == 2) {
        server
            .cmd::<u64>(&["LPUSH", &format!("r{number}"), "no lock"])
            .unwrap();
    }
    let asked = names
        .iter()
        .map(|name| node.acquire(name, &mine, ttl(HOUR)));
    for (number, vote) in join_all(asked).await.into_iter().enumerate() {
        match number % 3 {
            0 => assert_eq!(vote.unwrap(), Vote::granted()),
            1 => {
                let Vote::Refused(Refusal::HeldByAnother { holder, .. }) = vote.unwrap() else {
                    panic!("r{number} is held")
                };
                assert_eq!(holder, Some(theirs.fingerprint()));
            }
            _ => assert_eq!(vote.unwrap_err().kind(), FailureKind::Misconfigured),
        }
    }
    let asked = names.iter().map(|name| node.release(name, &mine));
    for (number, vote) in join_all(asked).await.into_iter().enumerate() {
        match number % 3 {
            0 => assert_eq!(vote.unwrap(), Vote::granted()),
            1 => {
                assert!(matches!(
                    vote.unwrap(),
                    Vote::Refused(Refusal::HeldByAnother { .. })
                ));
            }
            _ => assert_eq!(vote.unwrap_err().kind(), FailureKind::Misconfigured),
        }
    }
}

#[tokio::test]
async fn a_dropped_acquire_is_carried_out_before_its_release() {
    let server = Server::start().unwrap();
    let node = node(&server);
    node.check().await.unwrap();
    let names: Vec<_> = (0..200)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    let tokens: Vec<Token> = (0..200).map(|number| token(format!("t{number}"))).collect();
    let claims = || names.iter().zip(&tokens);
    let mut acquires: Vec<_> = claims()
        .map(|(name, token)| Box::pin(node.acquire(name, token, ttl(HOUR))))
        .collect();
    for (number, acquire) in acquires.iter_mut().enumerate() {
        // Some requests are dropped while still queued, others after they were sent.
        assert!(futures::poll!(acquire).is_pending());
        if number % 50 == 0 {
            tokio::task::yield_now().await;
        }
    }
    drop(acquires);
    let releases = join_all(claims().map(|(name, token)| node.release(name, token))).await;
    assert!(releases.iter().all(Result::is_ok));
    assert!(names.iter().all(|name| !exists(&server, name.as_str())));
}

#[tokio::test]
async fn all_requests_fail_when_the_server_dies() {
    let mut server = Server::start().unwrap();
    let node = node(&server);
    node.check().await.unwrap();
    server.stop();
    let names: Vec<_> = (0..50)
        .map(|number| resource(&format!("r{number}")))
        .collect();
    let mine = token("mine");
    let asked = join_all(
        names
            .iter()
            .map(|name| node.acquire(name, &mine, ttl(HOUR))),
    );
    let dies = async {
        tokio::task::yield_now().await;
        server.kill();
    };
    let (votes, ()) = tokio::join!(asked, dies);
    for vote in votes {
        assert_eq!(vote.unwrap_err().kind(), FailureKind::Closed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_load_each_task_receives_its_own_answers_in_order() {
    let server = Server::start().unwrap();
    let node = node(&server);
    let tasks = (0..64).map(|number| {
        let node = node.clone();
        let name = resource(&format!("r{number}"));
        tokio::spawn(async move {
            // Tasks end at different times, so the node changes between batches and single
            // commands.
            for round in 0..2 * number {
                let mine = token(format!("{number}:{round}"));
                node.acquire(&name, &mine, ttl(HOUR)).await.unwrap();
                let state = node.inspect(&name).await.unwrap();
                assert!(matches!(state, KeyState::Held { token, .. } if token == mine));
                assert_eq!(node.release(&name, &mine).await.unwrap(), Vote::granted());

                let dropped = token(format!("dropped {number}:{round}"));
                poll_and_drop(node.acquire(&name, &dropped, ttl(HOUR)), 1 + round % 3).await;
                node.release(&name, &dropped).await.unwrap();
            }
        })
    });
    for task in join_all(tasks).await {
        task.unwrap();
    }
    assert_eq!(
        server.keys().unwrap(),
        Vec::<String>::new(),
        "a release has overtaken its acquire"
    );
}
