//! Tracks which notification channels a connection listens on.

use std::{
    borrow::Borrow,
    collections::{HashMap, hash_map::Entry},
    mem,
    sync::{Arc, Mutex},
};

use redlock_core::locked;

/// A channel name that is safe to interpolate into SQL.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Channel(Arc<str>);

impl Channel {
    /// Validates the channel name that the server returned for a lock.
    pub(crate) fn for_lock(name: &str) -> Option<Self> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        let is_valid = (1..=MAX_NAME_LEN).contains(&name.len()) && name.bytes().all(is_allowed);
        is_valid.then(|| Self(name.into()))
    }

    /// Returns the channel for one of this lock's waiters. Must match the `pass_on` routine.
    pub(crate) fn for_ticket(&self, id: u32) -> Self {
        Self(format!("{}_{id:010}", self.0).into())
    }
}

impl Borrow<str> for Channel {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// Reference-counts channels by subscription. Updates take time proportional to the number of
/// changes rather than the number of channels.
#[derive(Default)]
pub(crate) struct Channels {
    ref_counts: HashMap<Channel, usize>,
    /// The channels that still need a `LISTEN`.
    new: Vec<Channel>,
    /// One entry for each dropped [`ChannelGuard`] that hasn't been subtracted from `ref_counts`
    /// yet.
    dropped: Arc<Mutex<Vec<Channel>>>,
}

/// An RAII guard that keeps a channel registered in [`Channels`].
pub(crate) struct ChannelGuard {
    channel: Channel,
    dropped: Arc<Mutex<Vec<Channel>>>,
}

impl Channels {
    pub(crate) fn add(&mut self, channel: Channel) -> ChannelGuard {
        let count = self.ref_counts.entry(channel.clone()).or_default();
        if *count == 0 {
            self.new.push(channel.clone());
        }
        *count += 1;
        let dropped = Arc::clone(&self.dropped);
        ChannelGuard { channel, dropped }
    }

    /// Returns the statements that apply all changes since the last call. If they fail, the
    /// connection must be discarded.
    pub(crate) fn take_statements(&mut self) -> String {
        let (new, unused) = self.take_changes();
        if new.is_empty() && unused.is_empty() {
            return String::new();
        }
        include_str!("listen.sql")
            .replace("{new}", &new.join(","))
            .replace("{unused}", &unused.join(","))
    }

    /// Returns the channels to `LISTEN` on and the channels to `UNLISTEN` afterward.
    fn take_changes(&mut self) -> (Vec<Channel>, Vec<Channel>) {
        let dropped = mem::take(&mut *locked(&self.dropped));
        let mut unused = Vec::new();
        for channel in dropped {
            if let Entry::Occupied(mut count) = self.ref_counts.entry(channel) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    unused.push(count.remove_entry().0);
                }
            }
        }
        (mem::take(&mut self.new), unused)
    }
}

impl Drop for ChannelGuard {
    fn drop(&mut self) {
        locked(&self.dropped).push(self.channel.clone());
    }
}

/// The server allows 63 bytes, and the ticket suffix takes up 11 of them.
const MAX_NAME_LEN: usize = 52;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channel_names_unsafe_in_sql_are_rejected() {
        for name in ["", "a\"", "a'", "a,b", "a b", "a\0", "é", &"a".repeat(53)] {
            assert_eq!(Channel::for_lock(name), None, "{name}");
        }
    }

    #[test]
    fn channel_is_unlistened_when_its_last_guard_drops() {
        let lock = Channel::for_lock("a").unwrap();
        let ticket = lock.for_ticket(7);
        let mut channels = Channels::default();
        let both = [lock.clone(), ticket.clone()];
        let first = both.clone().map(|channel| channels.add(channel));
        assert_eq!(channels.take_changes(), (both.into(), vec![]));
        drop(first);
        let second = channels.add(lock.clone());
        assert_eq!(channels.take_changes(), (vec![], vec![ticket]));
        assert_eq!(channels.take_statements(), "");
        drop(second);
        assert_eq!(channels.take_changes(), (vec![], vec![lock.clone()]));
        drop(channels.add(lock.clone()));
        assert_eq!(channels.take_changes(), (vec![lock.clone()], vec![lock]));
    }
}
