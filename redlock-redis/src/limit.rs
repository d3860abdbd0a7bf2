//! Limits the size and the number of replies: [`Limited`].

mod reply;

use std::{
    any::TypeId,
    io, mem,
    pin::{Pin, pin},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use redlock_core::FailureKind;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::yield_now,
};

use self::reply::NOT_RESP;
pub use self::reply::ReplyScanner;
use crate::{
    ClientError,
    command::{LARGEST_LOCK_REPLY, LARGEST_REPLY},
};

/// A stream that fails as soon as a reply is too large or too deeply nested. A client library would otherwise
/// buffer a reply of any size.
pub struct Limited {
    stream: Pin<Box<dyn Socket>>,
    scanner: ReplyScanner,
    /// How many more replies the server may send.
    expected: u64,
    limit: Arc<Limit>,
    purpose: Purpose,
    /// Whether the last read returned many messages at once.
    is_flooded: bool,
}

/// What a connection is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Purpose {
    /// Commands. The server may send one reply for each.
    Commands,
    /// Subscriptions. The server may send any number of messages.
    Subscriptions,
}

/// The state that a [`Limited`] stream shares with the senders of its commands.
#[derive(Default)]
pub struct Limit {
    /// How many unanswered commands allow a reply of `LARGEST_REPLY` bytes.
    large: AtomicU64,
    /// How many unanswered commands allow a reply of any size.
    unlimited: AtomicU64,
    failure: OnceLock<String>,
}

/// A connection that can be read and written.
pub trait Socket: AsyncRead + AsyncWrite + Send + 'static {
    /// Whether this is one of tokio's own sockets. They hold no mutex while they call a waker, so the waker can read.
    fn is_plain(&self) -> bool {
        #[cfg(unix)]
        if TypeId::of::<Self>() == TypeId::of::<tokio::net::UnixStream>() {
            return true;
        }
        TypeId::of::<Self>() == TypeId::of::<tokio::net::TcpStream>()
    }
}

impl<S: AsyncRead + AsyncWrite + Send + 'static> Socket for S {}

impl Limited {
    /// Limits the replies on this stream.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static, purpose: Purpose) -> Self {
        let (scanner, limit) = Default::default();
        // A server that rejects a connection sends an error before the first command.
        let expected = if purpose == Purpose::Commands { 1 } else { u64::MAX };
        Self { stream: Box::pin(stream), scanner, expected, limit, purpose, is_flooded: false }
    }

    /// Returns the stream, for a reader that has its own [`ReplyScanner`].
    #[must_use]
    pub fn into_inner(self) -> Pin<Box<dyn Socket>> {
        self.stream
    }

    /// Also fails on `$-1` and `*-1`, which are invalid in RESP3.
    pub const fn reject_resp2_nil(&mut self) {
        self.scanner.rejects_resp2_nil = true;
    }

    /// The handle that changes the size limit.
    #[must_use]
    pub fn limit(&self) -> Arc<Limit> {
        Arc::clone(&self.limit)
    }

    fn check(&mut self, mut bytes: &[u8]) -> Result<(), &'static str> {
        let limit = match self.purpose {
            Purpose::Commands => self.limit.largest_reply(),
            Purpose::Subscriptions => LARGEST_MESSAGE,
        };
        while !bytes.is_empty()
            && let Some(length) = self.scanner.scan(bytes, (self.expected > 0).then_some(limit))?
        {
            bytes = &bytes[length..];
            self.expected -= 1;
        }
        Ok(())
    }
}

impl Limit {
    /// Allows replies of this many bytes. Call this before sending a command, with its
    /// [`largest_reply`](crate::Command::largest_reply).
    pub fn raise(&self, size: u64) {
        self.counter(size).map(|count| count.fetch_add(1, Ordering::AcqRel));
    }

    /// Undoes one [`raise`](Self::raise). Call this only when the reply has arrived, not after a timeout.
    pub fn lower(&self, size: u64) {
        self.counter(size).map(|count| count.fetch_sub(1, Ordering::AcqRel));
    }

    /// Why reading has failed, if it has. Client libraries report only that the connection has closed.
    pub fn failure(&self) -> Option<ClientError> {
        let reason = self.failure.get()?.as_str();
        let kind = if reason == NOT_RESP { FailureKind::Protocol } else { FailureKind::Closed };
        Some(ClientError::new(kind, reason))
    }

    fn counter(&self, size: u64) -> Option<&AtomicU64> {
        let counter = if size > LARGEST_REPLY { &self.unlimited } else { &self.large };
        (size > LARGEST_LOCK_REPLY).then_some(counter)
    }

    fn largest_reply(&self) -> u64 {
        match [&self.large, &self.unlimited].map(|count| count.load(Ordering::Acquire)) {
            [0, 0] => LARGEST_LOCK_REPLY,
            [_, 0] => LARGEST_REPLY,
            _ => u64::MAX,
        }
    }
}

impl AsyncRead for Limited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if mem::take(&mut self.is_flooded) {
            // Otherwise, the task would parse a megabyte of messages before any other task can run.
            ready!(pin!(yield_now()).poll(context));
        }
        let before = buffer.filled().len();
        let read = ready!(self.stream.as_mut().poll_read(context, buffer));
        let bytes = &buffer.filled()[before..];
        self.is_flooded = self.purpose == Purpose::Subscriptions && bytes.len() > 1024;
        let checked = read.and_then(|()| self.check(bytes).map_err(io::Error::other));
        Poll::Ready(checked.inspect_err(|error| {
            buffer.set_filled(before);
            self.limit.failure.get_or_init(|| error.to_string());
        }))
    }
}

impl AsyncWrite for Limited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream.as_mut().poll_write(context, bytes))?;
        // A command begins with `*`, except for the `HELLO` of `fred`. Arguments can contain these too, but an upper
        // bound is enough.
        let starts = memchr::memchr2_iter(b'*', b'H', &bytes[..written]);
        let commands =
            starts.filter(|&at| bytes[at] == b'*' || bytes[at..].starts_with(b"HELLO ")).count();
        self.expected = self.expected.saturating_add(commands as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(context)
    }
}

/// The size limit for a published message, in bytes. A subscriber can have hundreds of unread ones.
const LARGEST_MESSAGE: u64 = 64 << 10;
