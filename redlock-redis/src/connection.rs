//! The lifecycle of a connection: connecting, checking the server, and replacing a dead connection.

use std::{
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures::future::{self, Either};
use redlock_core::FailureKind;
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

use crate::{
    Client, ClientError, Command, Connection, Opened,
    handshake::{ServerInfo, handshake},
    node::Config,
    per_runtime::SlotGuard,
    within,
};

/// A connection that all calls of one runtime share.
pub(crate) struct Session<C> {
    connection: C,
    pub(crate) id: u64,
    opened: Instant,
    /// When the connection was last needed, in milliseconds after it was opened.
    last_call: AtomicU64,
    /// Notified when a command times out.
    pub(crate) late: Notify,
    /// Whether the server has stopped answering. Commands then fail at once.
    is_silent: AtomicBool,
}

impl<C: Connection> Session<C> {
    /// The connection, unless the server has stopped answering. Queueing more commands would only use up memory.
    pub(crate) fn connection(&self) -> Result<&C, ClientError> {
        let reason = "it has not answered for seconds";
        let connection = (!self.is_silent.load(Ordering::Relaxed)).then_some(&self.connection);
        connection.ok_or_else(|| ClientError::not_sent(FailureKind::Unreachable, reason))
    }

    /// Records a call, unless the connection has been idle for so long that it may have ended
    /// unnoticed. Returns whether the call can proceed without checking the connection.
    pub(crate) fn try_call(&self) -> bool {
        let (now, last) = (self.age(), self.last_call.load(Ordering::Relaxed));
        let is_active = Duration::from_millis(now.saturating_sub(last)) < LONG_PAUSE;
        if is_active && now > last {
            self.last_call.store(now, Ordering::Relaxed);
        }
        is_active
    }

    /// Records that the connection has been checked.
    pub(crate) fn checked(&self) {
        self.last_call.store(self.age(), Ordering::Relaxed);
    }

    /// The milliseconds since the connection was opened.
    fn age(&self) -> u64 {
        u64::try_from(self.opened.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.connection.is_closed()
    }

    /// Completes when the server no longer answers on this connection, but does on a new one.
    async fn until_dead<T: Client>(&self, config: &Config<T>) {
        loop {
            self.late.notified().await;
            let asked = Instant::now();
            let mut answer = pin!(self.connection.send(Command::new("PING")));
            let mut is_replaceable = false;
            while timeout(CHECK_INTERVAL, &mut answer).await.is_err() {
                if asked.elapsed() < LONGEST_SILENCE {
                    continue;
                }
                // The server accepted a new connection but still ignores this one, so this one is
                // dead.
                if is_replaceable {
                    return;
                }
                self.is_silent.store(true, Ordering::Relaxed);
                let new = timeout(config.connect_timeout, open(config)).await;
                is_replaceable = new.is_ok_and(|new| new.is_ok());
            }
            self.is_silent.store(false, Ordering::Relaxed);
        }
    }

    /// Completes when the connection has been idle for this long and the server has answered every command.
    async fn until_idle(self: &Arc<Self>, idle_timeout: Option<Duration>) {
        let Some(limit) = idle_timeout else { return future::pending().await };
        loop {
            sleep(limit).await;
            // This task and the slot have one reference each. Any other belongs to a caller.
            if Arc::strong_count(self) > 2 {
                continue;
            }
            // The server may still be processing a command whose future was dropped.
            if self.connection.send(Command::new("PING")).await.is_ok()
                && Arc::strong_count(self) <= 2
            {
                return;
            }
        }
    }

    /// Completes when this is the only handle to the connection.
    async fn until_unused(self: &Arc<Self>) {
        while Arc::strong_count(self) > 1 {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Connects, provides the connection to callers, and keeps it until it ends or is no longer needed.
///
/// This runs in its own task, because a caller may be dropped while others wait for the same connection.
pub(crate) async fn run<C: Client>(
    config: Arc<Config<C>>,
    slot: SlotGuard<Arc<Session<C::Connection>>>,
    connected: impl FnOnce(ServerInfo) + Send,
) {
    let (opened, info) = match within(config.connect_timeout, open(&config)).await {
        Ok(opened) => opened,
        Err(error) => return slot.fail(config.connecting_failed(error)),
    };
    connected(info);
    let session = Arc::new(Session {
        connection: opened.connection,
        id: slot.id(),
        opened: Instant::now(),
        last_call: AtomicU64::new(0),
        late: Notify::new(),
        is_silent: AtomicBool::new(false),
    });
    slot.ready(Arc::clone(&session));
    let client = config.target.client();
    let mut task = opened.task;
    let is_idle = tokio::select! {
        () = &mut task => false,
        // The client of a cluster replaces its connections by itself.
        () = session.until_dead(&config), if !client.is_cluster() => false,
        () = slot.closed() => false,
        () = session.until_idle(client.idle_timeout()) => true,
    };
    // Remove the slot first, so that the next caller gets a new connection.
    drop(slot);
    if is_idle {
        // A caller may have obtained this connection just before the slot was removed.
        future::select(task, pin!(session.until_unused())).await;
    }
}

/// Connects and checks the server.
async fn open<C: Client>(
    config: &Config<C>,
) -> Result<(Opened<C::Connection>, ServerInfo), ClientError> {
    let mut opened = config.target.connect(config.connect_timeout).await?;
    let info = {
        let checked = pin!(handshake(&opened.connection, config));
        match future::select(checked, &mut opened.task).await {
            Either::Left((info, _)) => info,
            // The connection closed during the handshake. Prefer the handshake's own error.
            Either::Right(((), checked)) => checked
                .await
                .and_then(|_| Err(ClientError::closed(io::Error::from(io::ErrorKind::BrokenPipe)))),
        }
    };
    if info.is_err() {
        config.target.client().discard_idle();
    }
    Ok((opened, info?))
}

/// After this time without a call, the connection is checked before the next call.
const LONG_PAUSE: Duration = Duration::from_secs(1);

/// How often a new connection is tried while the server does not answer on the old one.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// After this time without an answer, a new connection is tried, and commands fail at once.
///
/// Commands on a new connection can overtake those on the old one. A release that overtakes its
/// acquire leaves a key behind until it expires, so a brief stall must not cause a reconnect.
const LONGEST_SILENCE: Duration = Duration::from_secs(3);
