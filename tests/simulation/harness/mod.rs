//! The driver, fixtures, fault injection and checks shared by all scenarios.

mod driver;
mod faults;
mod fleet;
mod holders;
mod intercepted;
mod random;
mod recorder;
mod settings;
mod violation;

pub(crate) use self::{
    driver::{Checks, Logging, Scenario, scripted, seed_count},
    faults::{FreezeLog, schedule},
    fleet::{Fleet, Log, MS, SECOND, ShutDownOnDrop},
    holders::Access,
    intercepted::{Intercepted, Interceptor, WithoutNotifications},
    random::{clock_rate, index, up_to},
    recorder::Recorder,
    settings::{BrokenAssumption, CLOCK_ERROR, Settings},
    violation::{Kind, Violation},
};
