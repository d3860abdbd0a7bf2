//! A server that sends prepared responses.

use std::sync::{Arc, Mutex};

use redlock_testkit::NodeExt;
use redlocks::{
    kubernetes::KubernetesStore,
    node::{Delivery, FailureKind, LockNode, NodeError, Resource, ResourceSet, Token, Ttl},
    records::{RecordKey, RecordNode, RecordStore},
};
use redlocks_tests::{
    secrets::Transcript,
    timeouts::{HOUR, LONG},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    time::timeout,
};

/// Returns the response to a request with this head. An empty one closes the connection.
type Respond = Arc<dyn Fn(&str) -> String + Send + Sync>;

/// The heads of the requests that a server has received.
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
            tokio::spawn(answer(socket, Arc::clone(&respond), Arc::clone(&received)));
        }
    });
    let store = KubernetesStore::open(format!("kubernetes://shop?server=http://{address}"));
    (store.unwrap(), requests)
}

async fn answer(socket: TcpStream, respond: Respond, requests: Requests) {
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

fn absent() -> String {
    response("404 Not Found", r#"{"details": {"kind": "leases"}}"#)
}

async fn acquire(node: &RecordNode) -> NodeError {
    let token = Token::from_bytes("secret").unwrap();
    let ttl = Ttl::new(HOUR).unwrap();
    let vote = node.acquire(Resource::new("r").unwrap(), &token, ttl).await;
    vote.unwrap_err()
}

#[tokio::test]
async fn each_failure_has_a_clear_error_without_the_message_of_the_server() {
    use FailureKind::{Misconfigured, Protocol, Rejected};

    let quoting = r#"{"message": "denied: held,secret,5", "metadata": "secret"}"#;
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
        let (node, _) = serve(move |_| response(status, quoting)).await;
        let error = acquire(&node).await;
        assert_eq!(error.kind(), kind, "{error}");
        let transcript = Transcript::default();
        transcript.error(&error);
        transcript.check(&[phrase]);
    }
}

#[tokio::test]
async fn a_missing_permission_is_an_outage_whose_error_names_the_verb_and_the_role() {
    let refusal = r#"{"message": "cannot get resource"}"#;
    let (node, _) = serve(move |_| response("403 Forbidden", refusal)).await;
    let error = acquire(&node).await;
    assert_eq!(error.kind(), FailureKind::Forbidden, "{error}");
    assert!(!error.kind().is_permanent(), "{error}");
    let advice = "not allowed to `get` Leases in this namespace: bind it to the `redlocks` Role";
    assert!(error.to_string().contains(advice), "{error}");
}

/// The two requests of a read can reach different API servers.
#[tokio::test]
async fn a_request_of_a_read_is_repeated_once_if_the_other_one_has_succeeded() {
    for failure in [String::new(), response("500 Internal Server Error", "")] {
        for (failing, is_ok, sent) in [
            (vec!["/a "], true, 3),
            (vec!["/b "], true, 3),
            (vec!["/a ", "/a "], false, 3),
            (vec!["/a ", "/b "], false, 2),
        ] {
            let left = Mutex::new(failing.clone());
            let failure = failure.clone();
            let respond = move |head: &str| {
                let mut left = left.lock().unwrap();
                let Some(index) = left.iter().position(|path| head.contains(path)) else {
                    return absent();
                };
                left.remove(index);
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
async fn a_hanging_get_is_retried_if_the_other_one_succeeds() {
    for path in ["/a ", "/b "] {
        // The client waits indefinitely for the rest of this response.
        let unfinished = Mutex::new(Some("HTTP/1.1 ".to_owned()));
        let respond = move |head: &str| {
            let unfinished = unfinished.lock().unwrap().take_if(|_| head.contains(path));
            unfinished.unwrap_or_else(absent)
        };
        let (store, requests) = serve_store(respond).await;
        let keys = ["a", "b"].map(|key| RecordKey::parse(key).unwrap());
        let mut connection = store.connect().await.unwrap();
        let read = timeout(LONG, connection.read(&keys)).await;
        read.expect("the read hangs").unwrap();

        let requests = requests.lock().unwrap();
        let tries = requests.iter().filter(|head| head.contains(path));
        assert_eq!((tries.count(), requests.len()), (2, 3), "{requests:?}");
    }
}

#[tokio::test]
async fn a_response_without_a_date_is_an_error() {
    for date in ["", "Date: yesterday\r\n"] {
        let (node, _) = serve(move |_| absent().replace(DATE, date)).await;
        let error = acquire(&node).await;
        assert!(error.to_string().contains("`Date` header"), "{error}");
    }
}

#[tokio::test]
async fn a_write_with_an_uncertain_outcome_is_not_repeated() {
    for failure in [String::new(), response("504 Gateway Timeout", "")] {
        let respond = move |head: &str| match head.split_once(' ') {
            Some(("GET", _)) => absent(),
            _ => failure.clone(),
        };
        let (node, requests) = serve(respond).await;
        assert_eq!(acquire(&node).await.delivery(), Delivery::Unknown);
        let requests = requests.lock().unwrap();
        let writes = requests.iter().filter(|head| !head.starts_with("GET"));
        assert_eq!(writes.count(), 1);
    }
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
    let longest = requests.lock().unwrap().iter().map(String::len).max();
    assert!(longest.unwrap() < 5_000, "{longest:?}");
}
