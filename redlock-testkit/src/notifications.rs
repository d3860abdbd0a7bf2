//! Notification streams for in-memory nodes.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, Weak},
    task::{Context, Poll, Waker},
};

use futures::Stream;
use redlock_core::Notification;

/// Receives the notifications for one subscription. It is never called with the node's mutex held,
/// so it may call back into the node.
pub(crate) trait NotificationSink: Send + Sync {
    fn notify(&self, notification: Notification);

    /// Signals that the subscription was closed.
    fn close(&self);
}

/// The node's weak reference to a subscriber, which may have been dropped.
///
/// Handles are equal if they belong to the same subscription.
#[derive(Clone)]
pub(crate) struct SinkHandle(Weak<dyn NotificationSink>);

impl SinkHandle {
    pub(crate) fn new(sink: &Arc<dyn NotificationSink>) -> Self {
        Self(Arc::downgrade(sink))
    }

    /// Returns `None` if the subscriber was dropped.
    pub(crate) fn sink(&self) -> Option<Arc<dyn NotificationSink>> {
        self.0.upgrade()
    }
}

impl PartialEq for SinkHandle {
    fn eq(&self, other: &Self) -> bool {
        Weak::ptr_eq(&self.0, &other.0)
    }
}

impl fmt::Debug for SinkHandle {
    /// Omits the pointer address, so that identical runs produce identical logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SinkHandle")
    }
}

/// The stream that a subscriber reads.
pub(crate) struct NotificationStream {
    buffer: Arc<NotificationBuffer>,
    sink: Arc<dyn NotificationSink>,
    unsubscribe: Option<OnUnsubscribe>,
}

type OnUnsubscribe = Box<dyn FnOnce(&SinkHandle) + Send>;

impl NotificationStream {
    /// Creates a stream that yields whatever `sink` writes to `buffer`. `unsubscribe` is called
    /// when the stream is dropped.
    pub(crate) fn new(
        buffer: Arc<NotificationBuffer>,
        sink: Arc<dyn NotificationSink>,
        unsubscribe: impl FnOnce(&SinkHandle) + Send + 'static,
    ) -> Self {
        Self {
            buffer,
            sink,
            unsubscribe: Some(Box::new(unsubscribe)),
        }
    }

    pub(crate) fn handle(&self) -> SinkHandle {
        SinkHandle::new(&self.sink)
    }
}

impl Stream for NotificationStream {
    type Item = Notification;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Notification>> {
        self.buffer.poll_next(cx.waker())
    }
}

impl Drop for NotificationStream {
    fn drop(&mut self) {
        if let Some(unsubscribe) = self.unsubscribe.take() {
            unsubscribe(&self.handle());
        }
    }
}

/// A bounded buffer that keeps a stream's most recent unread notifications.
#[derive(Debug, Default)]
pub(crate) struct NotificationBuffer(Mutex<BufferState>);

#[derive(Debug, Default)]
struct BufferState {
    unread: VecDeque<Notification>,
    closed: bool,
    reader: Option<Waker>,
}

impl NotificationBuffer {
    fn poll_next(&self, waker: &Waker) -> Poll<Option<Notification>> {
        let mut state = self.state();
        if let Some(notification) = state.unread.pop_front() {
            return Poll::Ready(Some(notification));
        }
        if state.closed {
            return Poll::Ready(None);
        }
        let old_waker = state.reader.replace(waker.clone());
        drop(state);
        // Dropping a waker can drop its task and everything the task owns, so do it outside the
        // mutex.
        drop(old_waker);
        Poll::Pending
    }

    /// Changes the state and wakes the reader.
    fn update(&self, update: impl FnOnce(&mut BufferState)) {
        let mut state = self.state();
        update(&mut state);
        let reader = state.reader.take();
        drop(state);
        if let Some(reader) = reader {
            reader.wake();
        }
    }

    fn state(&self) -> MutexGuard<'_, BufferState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl NotificationSink for NotificationBuffer {
    fn notify(&self, notification: Notification) {
        self.update(|state| {
            if !state.closed {
                if state.unread.len() == CAPACITY {
                    state.unread.pop_front();
                }
                state.unread.push_back(notification);
            }
        });
    }

    fn close(&self) {
        self.update(|state| state.closed = true);
    }
}

/// How many unread notifications are kept.
const CAPACITY: usize = 8;

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        task::Wake,
    };

    use futures::{FutureExt, StreamExt};

    use super::*;

    fn notification(number: u64) -> Notification {
        Notification::new(Some(redlock_core::Ticket::after(
            number,
            0,
            Default::default(),
        )))
    }

    fn stream(buffer: &Arc<NotificationBuffer>) -> NotificationStream {
        let sink = Arc::<NotificationBuffer>::clone(buffer);
        NotificationStream::new(Arc::clone(buffer), sink, |_| {})
    }

    #[test]
    fn slow_reader_gets_the_newest_notifications() {
        let buffer = Arc::default();
        let stream = stream(&buffer);
        (1..=1_000).for_each(|number| buffer.notify(notification(number)));
        buffer.close();
        buffer.notify(notification(1_001));
        let found: Vec<_> = stream.collect().now_or_never().unwrap();
        assert_eq!(found, (993..=1_000).map(notification).collect::<Vec<_>>());
    }

    /// A waker that asserts that the buffer is unlocked, and counts its wakeups.
    struct LockingWaker(Arc<NotificationBuffer>, AtomicUsize);

    impl Wake for LockingWaker {
        fn wake(self: Arc<Self>) {
            assert!(
                self.0.0.try_lock().is_ok(),
                "woken while the buffer is locked"
            );
            self.1.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn notify_and_close_wake_reader_after_unlocking() {
        let buffer: Arc<NotificationBuffer> = Arc::default();
        let mut stream = stream(&buffer);
        let wakes = Arc::new(LockingWaker(Arc::clone(&buffer), AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&wakes));
        let mut poll = || stream.poll_next_unpin(&mut Context::from_waker(&waker));
        assert!(poll().is_pending());
        buffer.notify(notification(1));
        assert_eq!(wakes.1.load(Ordering::Relaxed), 1);
        assert_eq!(poll(), Poll::Ready(Some(notification(1))));
        assert!(poll().is_pending());
        buffer.close();
        assert_eq!(wakes.1.load(Ordering::Relaxed), 2);
        assert_eq!(poll(), Poll::Ready(None));
    }

    #[test]
    fn handle_identifies_its_stream_and_does_not_keep_it_alive() {
        let one = stream(&Arc::default());
        let other = stream(&Arc::default());
        let handle = one.handle();
        assert_eq!(handle, one.handle());
        assert_ne!(handle, other.handle());
        assert!(handle.sink().is_some());
        drop(one);
        assert!(handle.sink().is_none());
    }
}
