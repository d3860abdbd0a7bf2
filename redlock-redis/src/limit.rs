//! Limits the size and the number of replies: [`Limited`].

mod reply;

use std::{
    io,
    pin::Pin,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::reply::Reply;

/// A stream that fails as soon as a reply exceeds the size limit. The `redis` crate would otherwise
/// buffer a reply of any size.
pub struct Limited {
    stream: Pin<Box<dyn Socket>>,
    reply: Reply,
    /// The state that is shared with the sender of the commands.
    pub limit: Arc<Limit>,
}

trait Socket: AsyncRead + AsyncWrite + Send {}
impl<S: AsyncRead + AsyncWrite + Send> Socket for S {}

/// The state that a stream shares with the task that sends its commands.
#[derive(Default)]
pub struct Limit {
    /// The size limit in bytes: the largest that an unanswered command needs.
    pub largest_reply: AtomicU64,
    /// Why the stream has failed. The `redis` crate reports only a broken pipe.
    pub violation: OnceLock<&'static str>,
}

impl Limited {
    /// Limits the replies on this stream.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let limit = Limit { largest_reply: crate::LARGEST_REPLY.into(), ..Limit::default() };
        Self { stream: Box::pin(stream), reply: Reply::new(), limit: Arc::new(limit) }
    }

    /// Also fails when the server sends more replies than it has received commands. The library would read and discard
    /// them, which keeps a processor busy.
    pub const fn for_commands(mut self) -> Self {
        // A server that rejects a connection sends an error before the first command.
        self.reply.expected = 1;
        self
    }
}

impl AsyncRead for Limited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(self.stream.as_mut().poll_read(context, buffer))?;
        let limit = self.limit.largest_reply.load(Ordering::Relaxed);
        if self.reply.accepts(&buffer.filled()[before..], limit) {
            return Poll::Ready(Ok(()));
        }
        buffer.set_filled(before);
        let reason = match self.reply.expected {
            0 => "the server has sent a reply without a request",
            _ => "the reply is too large",
        };
        let _ = self.limit.violation.set(reason);
        Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, reason)))
    }
}

impl AsyncWrite for Limited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(self.stream.as_mut().poll_write(context, bytes))?;
        // Each command begins with `*`. Arguments can contain more of them, but an upper bound is enough.
        let commands = memchr::memchr_iter(b'*', &bytes[..written]).count();
        self.reply.expected = self.reply.expected.saturating_add(commands as u64);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream.as_mut().poll_shutdown(context)
    }
}
