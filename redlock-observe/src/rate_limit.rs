use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::{Duration, Instant},
};

/// Limits repeated warnings, so that a node that is down does not flood the log.
#[derive(Debug, Default)]
pub(crate) struct LogRateLimiter(Mutex<HashMap<&'static str, HashMap<String, Instant>>>);

impl LogRateLimiter {
    /// Returns whether to log an event about a subject: at most once in each [`INTERVAL`]. If so, a new interval
    /// starts now.
    pub(crate) fn should_log(&self, event: &'static str, subject: &str, now: Instant) -> bool {
        // Ignore poisoning: a panic cannot leave the map inconsistent.
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let logged = logged.entry(event).or_default();
        let is_due = logged.get(subject).is_none_or(|last| now >= *last + INTERVAL);
        if is_due {
            logged.insert(subject.to_owned(), now);
        }
        is_due
    }
}

const INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_logged_once_in_an_interval_for_each_subject() {
        let (limiter, start) = (LogRateLimiter::default(), Instant::now());
        let should_log = |event, subject, seconds| {
            limiter.should_log(event, subject, start + Duration::from_secs(seconds))
        };
        assert!(should_log("down", "a", 0));
        assert!(!should_log("down", "a", 9));
        assert!(should_log("down", "b", 9));
        assert!(should_log("late", "a", 9));
        assert!(should_log("down", "a", 10), "the interval starts with the logged event");
        assert!(!should_log("down", "a", 19));
        assert!(!should_log("late", "a", 0), "the clock may go back");
    }
}
