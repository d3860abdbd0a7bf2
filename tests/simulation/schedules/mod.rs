//! Verifies that a fleet running `Redlock::schedule` finishes each tick once, in virtual time.
//!
//! Unless a test says otherwise, the job is hourly and takes ten minutes, the hosts' clocks are up
//! to three seconds ahead, and the fleet is first deployed between 0:00 and 1:00.

mod calendars;
mod clocks;
mod crontab;
mod deploys;
mod failures;
mod fleet;
mod keys;
mod outages;
mod overload;
mod rereads;
mod steering;
mod writes;
