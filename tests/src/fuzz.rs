//! One function for each fuzz target. A panic is a finding.
//!
//! `scripts/fuzz` calls them with random inputs, and the tests with those in `fuzz/inputs`.

#![expect(clippy::unwrap_used, reason = "a panic is a finding")]

mod server;

use std::{
    fmt::Display,
    iter,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use futures::StreamExt;
use redlock_core::{
    Cache, Cursor, Lease, LockNode, Operation, Redlock, Request, Resource, Token, Ttl,
};
use redlock_redis::{ClientError, Durability, ServerCache, ServerError, ServerUrl, Value};

use self::server::{Answer, FakeNode, fake_node, with_request_id};

const SECOND: Duration = Duration::from_secs(1);
const SECRET: &str = "0123456789abcdef0123456789abcdeffedcba98";

/// The first byte selects a call. The rest are replies in RESP: the first for `INFO`, and then one
/// for each other command.
///
/// Script replies get the correct request ID unless the first byte is uppercase.
///
/// In an error, `@` stands for the token of the command.
pub fn replies(input: &[u8]) {
    let Some((call, bytes)) = input.split_first() else {
        return;
    };
    if contains_secret(input) {
        return;
    }
    let mut parser = redis::Parser::new();
    let mut rest = bytes;
    let replies: Vec<_> = iter::from_fn(|| parser.parse_value(&mut rest).ok()).collect();
    let mut replies = replies.into_iter();
    let info = replies.next();
    let is_mismatched = call.is_ascii_uppercase();
    let node = fake_node(Vec::new(), move |command| {
        let reply = if command.name() == "INFO" {
            info.clone()
        } else {
            replies.next()
        };
        let has_token = command
            .arguments()
            .any(|argument| argument == SECRET.as_bytes());
        let reply = reply.ok_or_else(|| ClientError::closed("no more replies"))?;
        let reply = answer(reply, if has_token { SECRET } else { "" })?;
        Ok(if is_mismatched {
            reply
        } else {
            with_request_id(command, reply)
        })
    });
    let name = Resource::new("r").unwrap();
    let ttl = Ttl::new(SECOND).unwrap();
    let token = Token::from_bytes(SECRET).unwrap();
    let request = |operation| Request::new(&name, token, operation);
    let acquire = Operation::Acquire { ttl, fence: None };
    run(async {
        let redlock = redlock(node.clone());
        match call.to_ascii_lowercase() {
            b'a' => check_error(node.call(&request(acquire)).await),
            b'd' => {
                let node = node.durable(Durability::persisted(1, SECOND)).unwrap();
                check_error(node.call(&request(acquire)).await);
            }
            b'e' => check_error(node.call(&request(Operation::Extend { ttl })).await),
            b'f' => check_error(redlock.lock("r").fenced().await),
            b'g' => check_error(ServerCache::from_node(node).read("r").await),
            b'i' => check_error(redlock.is_locked("r").await),
            b'l' => redlock.list("").unwrap().map(check_error).collect().await,
            b'm' => check_error(redlock.lock_all(["r", "s"]).await),
            b'r' => check_error(
                node.call(&request(Operation::Release { notify: true }))
                    .await,
            ),
            b'w' => check_error(redlock.lock("r").await),
            b'x' => check_error(redlock.reset("r").await),
            _ => {}
        }
    });
}

/// Each line is a message to a waiter whose lock is never released. It must make at most one
/// attempt for each, and time out.
pub fn notifications(input: &[u8]) {
    let lines = input.split(|byte| *byte == b'\n').map(<[u8]>::to_vec);
    let attempts = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&attempts);
    let node = fake_node(lines.cycle().take(200).collect(), move |command| {
        counted.fetch_add(1, Ordering::Relaxed);
        if command.name() == "SET" {
            return Ok(Value::Nil);
        }
        let holder = Value::Bytes(SECRET.into());
        let [none, remaining] = [0, 60_000].map(Value::Int);
        // `inspect.lua` gets its digest, one key, a request ID and a queue. `acquire.lua` gets more.
        let result = if command.arguments().len() == 5 {
            vec![Value::Array(vec![none, holder, remaining])]
        } else {
            vec![
                Value::Bytes(b"HELD".into()),
                Value::Int(-1),
                remaining,
                holder,
                none.clone(),
                none,
            ]
        };
        Ok(with_request_id(command, Value::Array(result)))
    });
    run(async { assert!(redlock(node).lock("r").await.unwrap_err().is_contended()) });
    let attempts = attempts.load(Ordering::Relaxed);
    // Each notification may cause one attempt.
    assert!(
        attempts <= 220,
        "{attempts} commands after 200 false notifications"
    );
}

/// The input is a URL, and then the password of a URL. Neither labels nor errors may show a
/// password.
pub fn urls(input: &[u8]) {
    let Ok(text) = str::from_utf8(input) else {
        return;
    };
    if contains_secret(input) {
        return;
    }
    for url in [
        text.to_owned(),
        format!("redis://user:{SECRET}{text}{SECRET}@host"),
    ] {
        let url = ServerUrl::parse(&url);
        check_text(&format!("{url:?}"));
        check_error(url);
    }
    check_error(redlock_redis::NodeUrl::parse(text));
}

/// The input is a lease in JSON, for a node that grants everything. Its TTL and fencing token must
/// have limits.
pub fn leases(input: &[u8]) {
    let Ok(lease) = serde_json::from_slice::<Lease>(input) else {
        return;
    };
    let json = serde_json::to_string(&lease).unwrap();
    assert_eq!(serde_json::from_str::<Lease>(&json).unwrap(), lease);
    // Counters follow the clock, which reaches this number in the year 2112.
    let is_usable =
        lease.loss_reason().is_none() && lease.fence().is_none_or(|it| it.get() < 1 << 52);
    run(async {
        let node = fake_node(Vec::new(), |command| {
            Ok(with_request_id(command, Value::ok()))
        });
        let redlock = redlock(node);
        if let Ok(guard) = redlock.adopt(&lease).await {
            assert!(
                is_usable && guard.remaining() <= 24 * 3600 * SECOND,
                "adopted {json}"
            );
        }
        assert!(
            redlock.extend(&lease, SECOND).await.is_err() || is_usable,
            "extended {json}"
        );
        redlock.release(&lease).await;
    });
}

/// The input is the cursor of a caller, a line feed, and the cursor that the server always returns.
/// The listing must end.
pub fn cursors(input: &[u8]) {
    let mut lines = input.splitn(2, |byte| *byte == b'\n').map(<[u8]>::to_vec);
    let mut cursor = lines
        .next()
        .filter(|line| !line.is_empty())
        .map(Cursor::new);
    let page = Value::Array(lines.map(Value::Bytes).collect());
    let node = fake_node(Vec::new(), move |command| {
        Ok(with_request_id(command, page.clone()))
    });
    run(async {
        for _ in 0..2 {
            match node.list("", cursor.as_ref()).await {
                Ok(page) if page.next.is_some() => cursor = page.next,
                end => return check_error(end),
            }
        }
        panic!("the listing does not end");
    });
}

fn answer(reply: redis::Value, token: &str) -> Answer {
    Ok(match reply {
        redis::Value::Nil => Value::Nil,
        redis::Value::Okay => Value::ok(),
        redis::Value::Int(number) => Value::Int(number),
        redis::Value::BulkString(bytes) => Value::Bytes(bytes),
        redis::Value::Array(all) => Value::Array(
            all.into_iter()
                .map(|it| answer(it, token))
                .collect::<Result<_, _>>()?,
        ),
        redis::Value::ServerError(error) => {
            let text = format!("{} {}", error.code(), error.details().unwrap_or_default());
            return Err(ClientError::Server(ServerError::new(
                &text.replace('@', token),
            )));
        }
        _ => Value::Other,
    })
}

/// The fuzzer learns the secret from comparisons. If it is part of the input, showing it is no
/// leak.
fn contains_secret(input: &[u8]) -> bool {
    SECRET
        .as_bytes()
        .chunks(8)
        .any(|part| input.windows(8).any(|window| window == part))
}

fn check_error<T>(result: Result<T, impl Display>) {
    if let Err(error) = result {
        let text = error.to_string();
        assert!(text.chars().count() < 600, "too long: {text:?}");
        check_text(&text);
    }
}

fn check_text(text: &str) {
    assert!(!text.contains(SECRET), "a secret: {text:?}");
    assert!(
        !text.contains(char::is_control),
        "a control character: {text:?}"
    );
}

fn redlock(node: FakeNode) -> Redlock {
    Redlock::builder()
        .node(node)
        .timeout(SECOND)
        .build()
        .unwrap()
}

/// Runs calls in virtual time. They must end within a minute.
fn run(calls: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        tokio::time::timeout(60 * SECOND, calls)
            .await
            .expect("a call hangs")
    });
}
