//! The clock of the runtimes, which includes the time in which the machine was suspended.

use std::{
    sync::{
        LazyLock, Mutex, PoisonError,
        atomic::{AtomicI64, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::proto::Moment;

/// Converts an `Instant` to a `Moment`, adding the time for which the machine was suspended.
pub(super) fn moment_of(now: Instant) -> Moment {
    Moment::at(now.saturating_duration_since(*ORIGIN)).after(suspended_time(now))
}

/// Converts a deadline to the `Instant` at which a timer must fire. Returns `None` on overflow.
///
/// This does not read the clock, so a suspension since the last reading makes the timer late.
pub(super) fn timer_at(deadline: Moment) -> Option<Instant> {
    ORIGIN.checked_add(deadline.before(TRACKER.suspended()).since_origin())
}

/// Moment zero: an hour before the first use, so that earlier moments can be represented.
static ORIGIN: LazyLock<Instant> = LazyLock::new(|| {
    let now = read_clock();
    now.checked_sub(Duration::from_secs(3600)).unwrap_or(now)
});

/// The total time for which the monotonic clock has been stopped since the first call.
///
/// On Linux and macOS, [`std::time::Instant`] stops while the machine is suspended. A virtual machine that is restored
/// from a snapshot, or moved to another host, may miss time on all clocks until its wall clock is corrected. A holder
/// would then rely on a lock that has long expired. So this returns how far `CLOCK_BOOTTIME` or the wall clock have run
/// ahead. A wall clock that goes back changes nothing.
///
/// `now` is a current reading of the clock, so that this function need not read it again.
fn suspended_time(now: Instant) -> Duration {
    TRACKER.update(ClockOffsets::at(now), || ClockOffsets::at(read_clock()))
}

static TRACKER: LazyLock<SuspendTracker> =
    LazyLock::new(|| SuspendTracker::new(ClockOffsets::at(read_clock())));

/// Reads the monotonic clock, which timers use.
#[expect(clippy::disallowed_methods, reason = "only this module reads the clock")]
pub(super) fn read_clock() -> Instant {
    Instant::now()
}

/// How far the boot clock and the wall clock are ahead of the monotonic clock, in nanoseconds.
#[derive(Clone, Copy, Debug)]
struct ClockOffsets {
    boot: i64,
    wall: i64,
}

/// The total suspended time, and the clock offsets at its last update.
///
/// Readers need no mutex, because every acquire reads this several times. The offsets are written last and read first.
/// So a thread that sees a new offset also sees the new time.
#[derive(Debug)]
struct SuspendTracker {
    suspended_nanos: AtomicU64,
    boot: AtomicI64,
    wall: AtomicI64,
    writer: Mutex<()>,
}

impl SuspendTracker {
    fn new(ClockOffsets { boot, wall }: ClockOffsets) -> Self {
        Self { suspended_nanos: 0.into(), boot: boot.into(), wall: wall.into(), writer: ().into() }
    }

    /// Adds the time by which the other clocks have run ahead. `read` reads the offsets again.
    fn update(&self, offsets: ClockOffsets, read: impl Fn() -> ClockOffsets) -> Duration {
        if !offsets.differ_from(self.offsets()) {
            return self.suspended();
        }
        let _writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        let known = self.offsets();
        // The clocks are read one after the other. If this thread is paused in between, one seems to be ahead. A real
        // change appears in every reading.
        let again = [read(), read(), read()];
        if again.iter().all(|offsets| offsets.differ_from(known)) {
            let least = |offset: fn(&ClockOffsets) -> i64| {
                again.iter().map(offset).min().unwrap_or_default()
            };
            let new = ClockOffsets { boot: least(|new| new.boot), wall: least(|new| new.wall) };
            // Both clocks include the same suspension, so the differences are not added up.
            let ahead =
                (new.boot.saturating_sub(known.boot)).max(new.wall.saturating_sub(known.wall));
            self.suspended_nanos
                .fetch_add(u64::try_from(ahead).unwrap_or_default(), Ordering::SeqCst);
            self.boot.store(new.boot, Ordering::SeqCst);
            self.wall.store(new.wall, Ordering::SeqCst);
        }
        self.suspended()
    }

    fn suspended(&self) -> Duration {
        Duration::from_nanos(self.suspended_nanos.load(Ordering::SeqCst))
    }

    fn offsets(&self) -> ClockOffsets {
        ClockOffsets {
            boot: self.boot.load(Ordering::SeqCst),
            wall: self.wall.load(Ordering::SeqCst),
        }
    }
}

impl ClockOffsets {
    /// Reads the other clocks, and compares them with `now`.
    fn at(now: Instant) -> Self {
        let own = nanos(now.saturating_duration_since(*ORIGIN));
        let (boot, wall) = read_other_clocks();
        Self { boot: boot.saturating_sub(own), wall: wall.saturating_sub(own) }
    }

    fn differ_from(self, other: Self) -> bool {
        let are_far = |one: i64, other: i64| one.abs_diff(other) > MAX_READING_ERROR;
        are_far(self.boot, other.boot) || are_far(self.wall, other.wall)
    }
}

/// Reads the boot clock, which includes suspended time, and the wall clock.
#[cfg(any(target_os = "android", target_os = "linux"))]
fn read_other_clocks() -> (i64, i64) {
    use rustix::time::{ClockId, Timespec, clock_gettime};

    let nanos = |time: Timespec| Duration::try_from(time).map_or(0, nanos);
    (nanos(clock_gettime(ClockId::Boottime)), nanos(clock_gettime(ClockId::Realtime)))
}

/// Reads the wall clock, which also stands in for the boot clock on this platform.
#[cfg(not(any(target_os = "android", target_os = "linux")))]
#[expect(clippy::disallowed_methods, reason = "only this module reads the clock")]
fn read_other_clocks() -> (i64, i64) {
    use std::time::{SystemTime, UNIX_EPOCH};

    let wall = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, nanos);
    (wall, wall)
}

fn nanos(time: Duration) -> i64 {
    i64::try_from(time.as_nanos()).unwrap_or(i64::MAX)
}

/// Offset changes up to this many nanoseconds are ignored as measurement noise. The default drift
/// allowance of at least 2 ms covers them.
const MAX_READING_ERROR: u64 = 1_000_000;

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const SECOND: i64 = 1_000_000_000;

    impl SuspendTracker {
        fn update_from(&self, read: impl Fn() -> ClockOffsets) -> Duration {
            self.update(read(), read)
        }
    }

    /// Returns these readings one after the other, and then the last one again and again.
    fn sequence(readings: &[ClockOffsets]) -> impl Fn() -> ClockOffsets + '_ {
        let next = Cell::new(0);
        move || {
            let index = next.get();
            next.set(index + 1);
            readings[index.min(readings.len() - 1)]
        }
    }

    fn offsets(boot: i64, wall: i64) -> ClockOffsets {
        ClockOffsets { boot, wall }
    }

    #[test]
    fn a_suspension_counts_once_although_both_clocks_include_it() {
        let tracker = SuspendTracker::new(offsets(0, 50 * SECOND));
        assert_eq!(tracker.update_from(|| offsets(0, 50 * SECOND)), Duration::ZERO);
        let awake = offsets(3600 * SECOND, 3650 * SECOND);
        assert_eq!(tracker.update_from(|| awake), Duration::from_secs(3600));
        assert_eq!(tracker.update_from(|| awake), Duration::from_secs(3600));
    }

    #[test]
    fn a_wall_clock_that_jumps_forward_counts_and_one_that_goes_back_does_not() {
        let tracker = SuspendTracker::new(offsets(0, 0));
        assert_eq!(tracker.update_from(|| offsets(0, 20 * SECOND)), Duration::from_secs(20));
        assert_eq!(tracker.update_from(|| offsets(0, -60 * SECOND)), Duration::from_secs(20));
        assert_eq!(tracker.update_from(|| offsets(0, -50 * SECOND)), Duration::from_secs(30));
        assert_eq!(
            tracker.update_from(|| offsets(5 * SECOND, -50 * SECOND)),
            Duration::from_secs(35)
        );
    }

    #[test]
    fn the_time_between_two_readings_is_not_added() {
        let tracker = SuspendTracker::new(offsets(0, 0));
        for _ in 0..1000 {
            assert_eq!(tracker.update_from(|| offsets(900_000, -900_000)), Duration::ZERO);
        }
        // The thread was paused while it read the clocks, twice.
        let interrupted = [offsets(SECOND, SECOND), offsets(0, 2 * SECOND), offsets(0, 0)];
        assert_eq!(tracker.update_from(sequence(&interrupted)), Duration::ZERO);
        // The thread was paused between two clock readings just after a real suspension.
        let resumed = [offsets(9 * SECOND, 9 * SECOND), offsets(9 * SECOND, 8 * SECOND)];
        assert_eq!(tracker.update_from(sequence(&resumed)), Duration::from_secs(9));
    }

    #[test]
    fn a_suspension_is_known_after_the_next_reading() {
        let tracker = SuspendTracker::new(offsets(0, 0));
        assert_eq!(tracker.suspended(), Duration::ZERO);
        for seconds in [3600, 3605] {
            let before = tracker.suspended();
            let awake = || offsets(seconds * SECOND, 0);
            assert_eq!(tracker.suspended(), before, "not before");
            assert_eq!(tracker.update_from(awake), tracker.suspended());
            assert_eq!(tracker.suspended().as_secs(), seconds.unsigned_abs());
        }
    }

    #[test]
    fn a_running_machine_is_not_suspended() {
        for _ in 0..10_000 {
            assert_eq!(suspended_time(read_clock()), Duration::ZERO);
        }
    }

    #[test]
    fn a_clock_that_a_test_has_moved_is_not_a_suspension() {
        let hour = Duration::from_secs(3600);
        for _ in 0..10 {
            let now = read_clock();
            assert_eq!(suspended_time(now + hour), Duration::ZERO);
            assert_eq!(suspended_time(now.checked_sub(hour).unwrap_or(now)), Duration::ZERO);
        }
    }
}
