//! Verifies error handling, retries and request sizes against a fake API server that sends canned
//! responses.

use std::{
    fs,
    sync::{Arc, Mutex},
};

use redlock_testkit::NodeExt;
use redlocks::{
    kubernetes::KubernetesStore,
    node::{Delivery, FailureKind, LockNode, NodeError, Resource, ResourceSet, Token, Ttl},
    records::{RecordKey, RecordNode, RecordStore},
};
use redlocks_tests::{
    secrets::Transcript,
    server::Options,
    timeouts::{HOUR, LONG},
};
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// Maps a request head to its response. An empty response closes the connection.
type Respond = Arc<dyn Fn(&str) -> String + Send + Sync>;

/// The request heads that the server has received.
type Requests = Arc<Mutex<Vec<String>>>;

async fn serve(respond: impl Fn(&str) -> String + Send + Sync + 'static) -> (RecordNode, Requests) {
    let (store, requests) = serve_store(respond).await;
    (RecordNode::new(store), requests)
}

async fn serve_store(
    respond: impl Fn(&str) -> String + Send + Sync + 'static,
) -> (KubernetesStore, Requests) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let respond: Respond = Arc::new(respond);
    let requests = Arc::<Mutex<_>>::default();
    let received = Arc::clone(&requests);
    tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            tokio::spawn(serve_connection(
                socket,
                Arc::clone(&respond),
                Arc::clone(&received),
            ));
        }
    });
    let store = KubernetesStore::open(format!("kubernetes://shop?server=http://{address}"));
    (store.unwrap(), requests)
}

async fn serve_connection(socket: TcpStream, respond: Respond, requests: Requests) {
    let mut socket = BufReader::new(socket);
    loop {
        let mut head = String::new();
        while socket
            .read_line(&mut head)
            .await
            .is_ok_and(|length| length > 2)
        {}
        if head.is_empty() {
            return;
        }
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        socket.read_exact(&mut body).await.unwrap();
        let response = respond(&head);
        requests.lock().unwrap().push(head);
        if response.is_empty() || socket.write_all(response.as_bytes()).await.is_err() {
            return;
        }
    }
}

fn response(status: &str, body: &str) -> String {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\n{DATE}Content-Length: {length}\r\n\r\n{body}")
}

const DATE: &str = "Date: Thu, 01 Jan 2026 00:00:00 GMT\r\n";

fn not_found() -> String {
    response("404 Not Found", r#"{"details": {"kind": "leases"}}"#)
}

async fn acquire_error(node: &RecordNode) -> NodeError {
    let token = Token::from_bytes("secret").unwrap();
    let ttl = Ttl::new(HOUR).unwrap();
    let vote = node.acquire(Resource::new("r").unwrap(), &token, ttl).await;
    vote.unwrap_err()
}

#[tokio::test]
async fn tls_hostname_mismatch_lists_valid_names() {
    // The handshake fails, so any TLS server will do.
    let server = Options::new().tls().start().unwrap();
    let certificate = server.certificate().unwrap();
    let account_dir = certificate.parent().unwrap();
    fs::copy(certificate, account_dir.join("ca.crt")).unwrap();
    fs::write(account_dir.join("token"), "secret").unwrap();
    // This address reaches the same server, but isn't listed in its certificate.
    let address = format!("https://0.0.0.0:{}", server.port());
    let store = KubernetesStore::new(&address, "shop", account_dir).unwrap();
    let error = acquire_error(&RecordNode::new(store)).await;
    assert!(error.to_string().contains("not valid for name"), "{error}");
    assert!(error.to_string().contains("localhost"), "{error}");
}

#[tokio::test]
async fn http_failures_give_clear_errors_without_leaking_server_message() {
    use FailureKind::{Misconfigured, Protocol, Rejected};

    let leaky_body = r#"{"message": "denied: held,secret,5", "metadata": "secret"}"#;
    for (status, kind, phrase) in [
        ("429 Too Many Requests", Rejected, "is overloaded (429"),
        ("500 Internal Server Error", Rejected, "internal error"),
        ("503 Service Unavailable", Rejected, "internal error"),
        ("422 Unprocessable Entity", Rejected, "admission policies"),
        ("401 Unauthorized", Rejected, "authentication failed"),
        ("403 Forbidden", Rejected, "admission policies"),
        (
            "404 Not Found",
            Misconfigured,
            "the Lease API was not found",
        ),
        ("409 Conflict", Rejected, "(409 Conflict)"),
        ("200 OK", Protocol, "is not a Lease"),
    ] {
        let (node, _) = serve(move |_| response(status, leaky_body)).await;
        let error = acquire_error(&node).await;
        assert_eq!(error.kind(), kind, "{error}");
        let transcript = Transcript::default();
        transcript.error(&error);
        transcript.assert_no_secrets(&[phrase]);
    }
}

#[tokio::test]
async fn full_etcd_is_transient_and_names_the_quota() {
    let body = r#"{"message": "etcdserver: mvcc: database space exceeded"}"#;
    let (node, _) = serve(move |_| response("500 Internal Server Error", body)).await;
    let error = acquire_error(&node).await;
    assert_eq!(error.kind(), FailureKind::Rejected, "{error}");
    assert!(error.to_string().contains("space quota"), "{error}");
}

#[tokio::test]
async fn missing_rbac_permission_is_transient_and_names_verb_and_role() {
    let refusal = r#"{"message": "cannot get resource"}"#;
    let (node, _) = serve(move |_| response("403 Forbidden", refusal)).await;
    let error = acquire_error(&node).await;
    assert_eq!(error.kind(), FailureKind::Forbidden, "{error}");
    assert!(!error.kind().is_permanent(), "{error}");
    let advice = "not allowed to `get` Leases in this namespace: bind it to the `redlocks` Role";
    assert!(error.to_string().contains(advice), "{error}");
}

/// If only one of a read's two requests fails, it is retried once, because the requests may have
/// reached different API servers.
#[tokio::test]
async fn failed_get_is_retried_once_if_the_other_succeeds() {
    for failure in [String::new(), response("500 Internal Server Error", "")] {
        for (failing, is_ok, sent) in [
            (vec!["/a "], true, 3),
            (vec!["/b "], true, 3),
            (vec!["/a ", "/a "], false, 3),
            (vec!["/a ", "/b "], false, 2),
        ] {
            let remaining = Mutex::new(failing.clone());
            let failure = failure.clone();
            let respond = move |head: &str| {
                let mut remaining = remaining.lock().unwrap();
                let Some(index) = remaining.iter().position(|path| head.contains(path)) else {
                    return not_found();
                };
                remaining.remove(index);
                failure.clone()
            };
            let (store, requests) = serve_store(respond).await;
            let keys = ["a", "b"].map(|key| RecordKey::parse(key).unwrap());
            let read = store.connect().await.unwrap().read(&keys).await;
            assert_eq!(read.is_ok(), is_ok, "{failing:?}");
            assert_eq!(requests.lock().unwrap().len(), sent, "{failing:?}");
        }
    }
}

#[tokio::test]
async fn hanging_get_is_retried_if_the_other_succeeds() {
    for path in ["/a ", "/b "] {
        // The client waits indefinitely for the rest of this response.
        let unfinished = Mutex::new(Some("HTTP/1.1 ".to_owned()));
        let respond = move |head: &str| {
            let unfinished = unfinished.lock().unwrap().take_if(|_| head.contains(path));
            unfinished.unwrap_or_else(not_found)
        };
        let (store, requests) = serve_store(respond).await;
        let keys = ["a", "b"].map(|key| RecordKey::parse(key).unwrap());
        let mut connection = store.connect().await.unwrap();
        let read = timeout(LONG, connection.read(&keys)).await;
        read.expect("the read timed out").unwrap();

        let requests = requests.lock().unwrap();
        let attempts = requests.iter().filter(|head| head.contains(path));
        assert_eq!((attempts.count(), requests.len()), (2, 3), "{requests:?}");
    }
}

#[tokio::test]
async fn missing_or_invalid_date_header_is_an_error() {
    for date in ["", "Date: yesterday\r\n"] {
        let (node, _) = serve(move |_| not_found().replace(DATE, date)).await;
        let error = acquire_error(&node).await;
        assert!(error.to_string().contains("`Date` header"), "{error}");
    }
}

#[tokio::test]
async fn write_with_unknown_outcome_is_not_retried() {
    for failure in [String::new(), response("504 Gateway Timeout", "")] {
        let respond = move |head: &str| match head.split_once(' ') {
            Some(("GET", _)) => not_found(),
            _ => failure.clone(),
        };
        let (node, requests) = serve(respond).await;
        assert_eq!(acquire_error(&node).await.delivery(), Delivery::Unknown);
        let requests = requests.lock().unwrap();
        let writes = requests.iter().filter(|head| !head.starts_with("GET"));
        assert_eq!(writes.count(), 1);
    }
}

/// The server reports a failed precondition with the kind `Lease`, rather than `leases`.
#[tokio::test]
async fn sweep_continues_after_a_lease_has_changed() {
    let lease = |name| {
        json!({ "metadata": {
            "name": name,
            "uid": name,
            "resourceVersion": "1",
            "labels": { "redlocks/key": name },
            "annotations": { "redlocks/keep-until": "0" },
        }})
    };
    let items = ["a", "changed", "b"].map(lease);
    let list = json!({ "metadata": {}, "items": items }).to_string();
    let respond = move |head: &str| match head.split_once(' ') {
        Some(("GET", _)) => response("200 OK", &list),
        _ if head.contains("/changed ") => {
            response("409 Conflict", r#"{"details": {"kind": "Lease"}}"#)
        }
        _ => response("200 OK", "{}"),
    };
    let (store, _) = serve_store(respond).await;
    let mut connection = store.connect().await.unwrap();
    assert_eq!(connection.sweep(10).await.unwrap(), 2);
}

#[tokio::test]
async fn many_long_names_fit_into_short_urls() {
    let empty = r#"{"metadata": {}, "items": []}"#;
    let (node, requests) = serve(move |_| response("200 OK", empty)).await;
    let name = |number| Resource::new(format!("{}{number}", "long".repeat(20))).unwrap();
    for count in [32, 33, 64, 256] {
        let names = ResourceSet::new((0..count).map(name)).unwrap();
        assert_eq!(node.inspect_all(&names).await.unwrap().len(), count);
    }
    let max_len = requests.lock().unwrap().iter().map(String::len).max();
    assert!(max_len.unwrap() < 5_000, "{max_len:?}");
}
