//! The proxy of the module `server`, with real clients and servers.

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

/// A client with a read timeout of a minute.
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

/// Reads until the connection ends.
fn read_to_end(mut client: &TcpStream) -> String {
    let mut reply = Vec::new();
    match client.read_to_end(&mut reply) {
        Ok(_) => {}
        Err(error) => assert_eq!(error.kind(), ErrorKind::ConnectionReset),
    }
    String::from_utf8(reply).unwrap()
}

/// Checks that a request is answered.
fn ping(client: &TcpStream) {
    send(client, "PING");
    assert_eq!(receive(client, 7), "+PONG\r\n");
}

#[test]
fn one_connection_can_be_closed_in_the_middle_of_a_reply() {
    let (_server, proxy) = start();
    let cut = client(&proxy);
    ping(&cut);
    proxy.set(Direction::Replies, Flow::CutAfter(3));
    send(&cut, "PING");
    assert_eq!(read_to_end(&cut), "+PO");
    ping(&client(&proxy));
}

/// Otherwise, the handshake of a pool's other connection could use up a cut.
#[test]
fn a_flow_that_a_request_has_started_spares_other_connections() {
    let (server, proxy) = start();
    let cut = client(&proxy);
    proxy.on_request_containing("list", Direction::Replies, Flow::CutAfter(1));
    send(&cut, "BLPOP list 0");
    proxy
        .wait_until(|traffic| traffic.requests.passed > 0)
        .unwrap();
    ping(&client(&proxy));
    server.cmd::<u64>(&["LPUSH", "list", "item"]).unwrap();
    assert_eq!(read_to_end(&cut), "*");
}

#[test]
fn no_reply_follows_a_lost_one() {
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
fn requests_that_were_held_back_arrive_in_order() {
    let (server, proxy) = start();
    let client = client(&proxy);
    ping(&client);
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
    let took = |direction, flow| {
        proxy.set(direction, flow);
        let start = Instant::now();
        ping(&client);
        proxy.heal().unwrap();
        start.elapsed()
    };
    for direction in [Direction::Requests, Direction::Replies] {
        assert!(
            took(direction, Flow::Delay(Duration::from_millis(60))) >= Duration::from_millis(60)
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
    assert!(took(Direction::Replies, Flow::Throttle(rate)) >= Duration::from_millis(70));
}

#[test]
fn connections_can_be_refused_and_accepted_again() {
    let (_server, proxy) = start();
    let before = client(&proxy);
    ping(&before);
    for _ in 0..3 {
        proxy.refuse();
        proxy.refuse();
        let refused = TcpStream::connect(("127.0.0.1", proxy.port())).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
        ping(&before);
        proxy.accept().unwrap();
        ping(&client(&proxy));
    }
}

/// The threads and sockets of this process cannot be counted, because other tests run at the same
/// time.
#[test]
fn dropping_a_proxy_closes_its_connections_and_its_port() {
    let (server, proxy) = start();
    let port = proxy.port();
    let clients: Vec<_> = (0..5).map(|_| client(&proxy)).collect();
    clients.iter().for_each(ping);
    proxy.set(Direction::Requests, Flow::Hold);
    clients.iter().for_each(|client| send(client, "PING"));
    drop(proxy);
    for client in &clients {
        assert_eq!(read_to_end(client), "");
    }
    let gone = TcpStream::connect(("127.0.0.1", port)).unwrap_err();
    assert_eq!(gone.kind(), ErrorKind::ConnectionRefused);
    while !server.connections().unwrap().is_empty() {}
    let sockets = fs::read_to_string("/proc/net/tcp").unwrap();
    let listening = format!("0100007F:{port:04X} 00000000:0000 0A");
    assert!(!sockets.contains(&listening));
}
