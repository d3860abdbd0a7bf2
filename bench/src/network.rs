//! Simulates network latency on a single machine.
//!
//! Delaying IP packets also delays TCP acknowledgments, so Nagle's algorithm waits for them as it
//! would on a real network, whereas a TCP proxy would acknowledge immediately. The packets are
//! routed through a TUN device because not every kernel has `netem`.

use std::{
    env, fs,
    num::NonZeroU64,
    os::unix::process::CommandExt,
    process::{Command, Stdio},
    sync::{
        Arc,
        mpsc::{Receiver, Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::{process::geteuid, thread::set_current_timer_slack};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::Failure;

/// The round trip of `uncontended --network`.
pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(1);

/// Delays all packets that this process and its children send to 127.0.0.1.
///
/// Call this before doing anything else, because it re-executes the benchmark in a new network
/// namespace.
pub(crate) fn delay_packets(round_trip: Duration) -> Result<(), Failure> {
    enter_namespace()?;
    let device = DeviceBuilder::new().name(DEVICE).mtu(MTU).build_sync();
    let input = Arc::new(device.map_err(|error| format!("cannot use /dev/net/tun: {error}"))?);
    let output = Arc::clone(&input);
    route_through_device()?;
    let (sender, packets) = channel();
    spawn(move || receive(&input, &sender, round_trip / 2));
    spawn(move || deliver(&output, &packets));
    Ok(())
}

fn enter_namespace() -> Result<(), Failure> {
    // In a new namespace, even the loopback device is down.
    if ip("link show up")?.is_empty() {
        return Ok(());
    }
    let mut unshare = Command::new("unshare");
    // PostgreSQL refuses to run as root, so root must remain able to switch users, and other users
    // must not appear to be root.
    if !geteuid().is_root() {
        unshare.args(["--map-current-user", "--keep-caps"]);
    }
    let error = unshare
        .arg("--net")
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .exec();
    Err(format!("cannot run `unshare`: {error}").into())
}

fn route_through_device() -> Result<(), Failure> {
    // By default, only the loopback device may carry traffic to or from 127.0.0.1.
    for setting in ["route_localnet", "accept_local"] {
        let path = format!("/proc/sys/net/ipv4/conf/{DEVICE}/{setting}");
        fs::write(&path, "1").map_err(|error| format!("cannot write {path}: {error}"))?;
    }
    ip("link set lo up")?;
    // The default queue could overflow in a burst.
    ip(&format!("link set {DEVICE} up txqueuelen 10000"))?;
    ip(&format!("route add 127.0.0.1 dev {DEVICE} src 127.0.0.1"))?;
    // Rule 0 delivers local packets immediately. Replace it with a rule that only matches packets
    // that have already passed through the device.
    ip(&format!("rule add priority 1 iif {DEVICE} table local"))?;
    ip("rule delete priority 0")?;
    Ok(())
}

/// Runs `ip` and returns its stdout.
fn ip(arguments: &str) -> Result<Vec<u8>, Failure> {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| format!("cannot run `ip`: {error}"))?;
    if !output.status.success() {
        return Err(format!("`ip {arguments}` failed").into());
    }
    Ok(output.stdout)
}

fn spawn(work: impl FnOnce() -> Result<(), Failure> + Send + 'static) {
    thread::spawn(|| {
        if let Err(failure) = work() {
            eprintln!("packet forwarding failed: {failure}");
        }
    });
}

struct Packet {
    due: Instant,
    bytes: Vec<u8>,
}

fn receive(device: &SyncDevice, packets: &Sender<Packet>, delay: Duration) -> Result<(), Failure> {
    let mut buffer = [0; MTU as usize];
    loop {
        let length = device.recv(&mut buffer)?;
        packets.send(Packet {
            due: Instant::now() + delay,
            bytes: buffer[..length].to_vec(),
        })?;
    }
}

fn deliver(device: &SyncDevice, packets: &Receiver<Packet>) -> Result<(), Failure> {
    // The default timer slack would extend each sleep by up to 50 µs.
    set_current_timer_slack(Some(NonZeroU64::MIN))?;
    for Packet { due, bytes } in packets {
        thread::sleep(due.saturating_duration_since(Instant::now()));
        device.send(&bytes)?;
    }
    Ok(())
}

const DEVICE: &str = "delay";
/// Matches Ethernet. The size matters because Nagle's algorithm only delays partial segments.
const MTU: u16 = 1500;
