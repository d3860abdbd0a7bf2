//! Verifies the fault-injecting `Proxy`, using raw TCP clients and a real Redis server.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    net::TcpStream,
    num::NonZeroU32,
    time::{Duration, Instant},
};

use redlocks_tests::server::{Direction, Flow, Proxy, Server, Traffic};

fn start() -> (Server, Proxy) {
    let server = Server::start().unwrap();
    let proxy = Proxy::start(&server).unwrap();
    (server, proxy)
}

/// Connects to the proxy with a one-minute read timeout.
fn client(proxy: &Proxy) -> TcpStream {
    let client = TcpStream::connect(("127.0.0.1", proxy.port())).unwrap();
    client
        .set_read_timeout(Some(Duration::from_secs(60)))
        .unwrap();
    client
}

fn send(mut client: &TcpStream, request: &str) {
    client
        .write_all(format!("{request}\r\n").as_bytes())
        .unwrap();
}

fn receive(mut client: &TcpStream, bytes: usize) -> String {
    let mut reply = vec![0; bytes];
    client.read_exact(&mut reply).unwrap();
    String::from_utf8(reply).unwrap()
}

/// Reads until the connection is closed or reset.
fn read_to_end(mut client: &TcpStream) -> String {
    let mut reply = Vec::new();
    match client.read_to_end(&mut reply) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
    String::from_utf8(reply).unwrap()
}

/// Asserts that `PING` gets a `PONG`.
fn assert_responds(client: &TcpStream) {
    send(client, "PING");
    assert_eq!(receive(client, 7), "+PONG\r\n");
}

#[test]
fn connection_can_be_cut_mid_reply() {
    let (_server, proxy) = start();
    let cut = client(&proxy);
    assert_responds(&cut);
    proxy.set(Direction::Replies, Flow::CutAfter(3));
    send(&cut, "PING");
    assert_eq!(read_to_end(&cut), "+PO");
    assert_responds(&client(&proxy));
}

/// A fault only affects the connection whose request triggered it. Otherwise, another pooled
/// connection's handshake could consume the fault.
#[test]
fn request_triggered_fault_does_not_affect_other_connections() {
    let (server, proxy) = start();
    let cut = client(&proxy);
    proxy.on_request_containing("list", Direction::Replies, Flow::CutAfter(1));
    send(&cut, "BLPOP list 0");
    proxy
        .wait_until(|traffic| traffic.requests.passed > 0)
        .unwrap();
    assert_responds(&client(&proxy));
    server.cmd::<u64>(&["LPUSH", "list", "item"]).unwrap();
    assert_eq!(read_to_end(&cut), "*");
}

#[test]
fn nothing_is_delivered_after_a_dropped_reply() {
    let (server, proxy) = start();
    let client = client(&proxy);
    proxy.set(Direction::Replies, Flow::Drop);
    send(&client, "SET key value");
    proxy
        .wait_until(|traffic| traffic.replies.lost == 5)
        .unwrap();
    assert_eq!(server.keys().unwrap(), ["key"]);
    send(&client, "PING");
    proxy
        .wait_until(|traffic| traffic.replies.lost == 12)
        .unwrap();
    proxy.heal().unwrap();
    assert_eq!(read_to_end(&client), "");
}

#[test]
fn held_requests_arrive_in_order() {
    let (server, proxy) = start();
    let client = client(&proxy);
    assert_responds(&client);
    proxy.set(Direction::Requests, Flow::Hold);
    send(&client, "SET key value");
    proxy
        .wait_until(|traffic| traffic.requests.arrived == 21)
        .unwrap();
    send(&client, "PING");
    assert_eq!(server.calls("set").unwrap(), 0);
    proxy.set(Direction::Requests, Flow::Pass);
    assert_eq!(receive(&client, 12), "+OK\r\n+PONG\r\n");
}

#[test]
fn bytes_can_be_delayed_and_throttled() {
    let (_server, proxy) = start();
    let client = client(&proxy);
    let time_ping = |direction, flow| {
        proxy.set(direction, flow);
        let start = Instant::now();
        assert_responds(&client);
        proxy.heal().unwrap();
        start.elapsed()
    };
    for direction in [Direction::Requests, Direction::Replies] {
        assert!(
            time_ping(direction, Flow::Delay(Duration::from_millis(60)))
                >= Duration::from_millis(60)
        );
    }
    proxy.set(Direction::Requests, Flow::Delay(Duration::MAX));
    let all_passed = |t: &Traffic| t.requests.passed == t.requests.arrived;
    let before = proxy.wait_until(all_passed).unwrap().requests;
    send(&client, "PING");
    proxy
        .wait_until(|traffic| traffic.requests.arrived > before.arrived)
        .unwrap();
    assert_eq!(proxy.traffic().requests.passed, before.passed);
    proxy.heal().unwrap();
    assert_eq!(receive(&client, 7), "+PONG\r\n");
    let rate = NonZeroU32::new(100).unwrap();
    assert!(time_ping(Direction::Replies, Flow::Throttle(rate)) >= Duration::from_millis(70));
}

#[test]
fn connections_can_be_refused_and_accepted_again() {
    let (_server, proxy) = start();
    let before = client(&proxy);
    assert_responds(&before);
    for _ in 0..3 {
        proxy.refuse();
        proxy.refuse();
        let refused = TcpStream::connect(("127.0.0.1", proxy.port())).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        assert_responds(&before);
        proxy.accept().unwrap();
        assert_responds(&client(&proxy));
    }
}

/// Dropping a proxy closes its connections and its port. The test checks each one directly, because
/// concurrent tests would skew a count of the process's threads and sockets.
#[test]
fn dropping_a_proxy_closes_its_connections_and_its_port() {
    let (server, proxy) = start();
    let port = proxy.port();
    let clients: Vec<_> = (0..5).map(|_| client(&proxy)).collect();
    clients.iter().for_each(assert_responds);
    proxy.set(Direction::Requests, Flow::Hold);
    clients.iter().for_each(|client| send(client, "PING"));
    drop(proxy);
    for client in &clients {
        assert_eq!(read_to_end(client), "");
    }
    let error = TcpStream::connect(("127.0.0.1", port)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    while !server.connections().unwrap().is_empty() {}
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    // `0100007F` is 127.0.0.1, and `0A` is the `LISTEN` state.
    let listening = format!("0100007F:{port:04X} 00000000:0000 0A");
    assert!(!sockets.contains(&listening));
}
