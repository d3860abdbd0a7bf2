//! The fuzz targets, one function each. Any panic indicates a bug.
//!
//! `scripts/fuzz` runs them on generated inputs, and the test suite replays `fuzz/inputs`.

#![expect(clippy::unwrap_used, reason = "fuzz targets report bugs by panicking")]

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

use self::server::{FakeNode, Reply, fake_node, with_request_id};

const SECOND: Duration = Duration::from_secs(1);
const SECRET: &str = "0123456789abcdef0123456789abcdeffedcba98";

/// Fuzzes reply handling. The first byte selects a call, and the rest is a sequence of RESP
/// replies: one for `INFO`, then one for each other command.
///
/// Script replies get the correct request ID unless the first byte is uppercase.
///
/// In an error reply, `@` is replaced with the command's token.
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
        let reply = convert_reply(reply, if has_token { SECRET } else { "" })?;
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
            b'a' => assert_safe_error(node.call(&request(acquire)).await),
            b'd' => {
                let node = node.durable(Durability::persisted(1, SECOND)).unwrap();
                assert_safe_error(node.call(&request(acquire)).await);
            }
            b'e' => assert_safe_error(node.call(&request(Operation::Extend { ttl })).await),
            b'f' => assert_safe_error(redlock.lock("r").fenced().await),
            b'g' => assert_safe_error(ServerCache::from_node(node).read("r").await),
            b'i' => assert_safe_error(redlock.is_locked("r").await),
            b'l' => {
                redlock
                    .list("")
                    .unwrap()
                    .map(assert_safe_error)
                    .collect()
                    .await
            }
            b'm' => assert_safe_error(redlock.lock_all(["r", "s"]).await),
            b'r' => assert_safe_error(
                node.call(&request(Operation::Release { notify: true }))
                    .await,
            ),
            b'w' => assert_safe_error(redlock.lock("r").await),
            b'x' => assert_safe_error(redlock.reset("r").await),
            _ => {}
        }
    });
}

/// Fuzzes notifications. Each line is published to a waiter whose lock is never released. The
/// waiter must make at most one attempt per message and eventually time out.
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
        // `inspect.lua` takes a digest, one key, a request ID and a queue. `acquire.lua` takes
        // more.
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
        "{attempts} commands after 200 spurious notifications"
    );
}

/// Fuzzes URL parsing, using the input first as a whole URL and then as a password. Labels and
/// errors must never reveal the password.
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
        assert_safe_text(&format!("{url:?}"));
        assert_safe_error(url);
    }
    assert_safe_error(redlock_redis::NodeUrl::parse(text));
}

/// Fuzzes JSON leases against a node that grants every request. An accepted lease's TTL and fencing
/// token must be within bounds.
pub fn leases(input: &[u8]) {
    let Ok(lease) = serde_json::from_slice::<Lease>(input) else {
        return;
    };
    let json = serde_json::to_string(&lease).unwrap();
    assert_eq!(serde_json::from_str::<Lease>(&json).unwrap(), lease);
    // Fence counters track the clock, which won't reach this value until the year 2112.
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

/// Fuzzes listing cursors. The input is the caller's cursor, a newline, and a cursor that the
/// server returns for every page. The listing must terminate.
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
                end => return assert_safe_error(end),
            }
        }
        panic!("the listing did not terminate");
    });
}

fn convert_reply(reply: redis::Value, token: &str) -> Reply {
    Ok(match reply {
        redis::Value::Nil => Value::Nil,
        redis::Value::Okay => Value::ok(),
        redis::Value::Int(number) => Value::Int(number),
        redis::Value::BulkString(bytes) => Value::Bytes(bytes),
        redis::Value::Array(all) => Value::Array(
            all.into_iter()
                .map(|it| convert_reply(it, token))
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

/// Returns `true` if the input contains part of the secret, which the fuzzer can learn by tracing
/// comparisons. Echoing such an input isn't a leak.
fn contains_secret(input: &[u8]) -> bool {
    SECRET
        .as_bytes()
        .chunks(8)
        .any(|part| input.windows(8).any(|window| window == part))
}

fn assert_safe_error<T>(result: Result<T, impl Display>) {
    if let Err(error) = result {
        let text = error.to_string();
        assert!(
            text.chars().count() < 600,
            "error message is too long: {text:?}"
        );
        assert_safe_text(&text);
    }
}

fn assert_safe_text(text: &str) {
    assert!(!text.contains(SECRET), "secret leaked: {text:?}");
    assert!(
        !text.contains(char::is_control),
        "unescaped control character: {text:?}"
    );
}

fn redlock(node: FakeNode) -> Redlock {
    Redlock::builder()
        .node(node)
        .timeout(SECOND)
        .build()
        .unwrap()
}

/// Runs `calls` in virtual time, panicking if they take longer than a minute.
fn run(calls: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(async {
        tokio::time::timeout(60 * SECOND, calls)
            .await
            .expect("a call hung")
    });
}
