//! Explores thread interleavings in `redlock-core`, and stops at the first failure. Run it with
//! `scripts/threads`, and see `docs/design/threads.md` for what it covers.

mod runtime;
mod scenarios;
mod scheduler;
mod world;

use std::{env, process::ExitCode, time::Instant};

use scenarios::SCENARIOS;

fn main() -> ExitCode {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let Some((wanted, count, first)) = parse(&arguments) else {
        let names: Vec<_> = SCENARIOS.iter().map(|(name, _)| *name).collect();
        eprintln!("usage: scripts/threads [SCENARIO [COUNT [FIRST_SEED]]]");
        eprintln!("scenarios: all, {}", names.join(", "));
        return ExitCode::from(2);
    };
    for &(name, scenario) in SCENARIOS {
        if wanted == "all" || wanted == name {
            let started = Instant::now();
            runtime::explore(name, scenario, first..first.saturating_add(count));
            println!("{name}: {count} passed in {:.1?}", started.elapsed());
        }
    }
    ExitCode::SUCCESS
}

/// Returns the scenario's name, the number of executions and the first seed.
fn parse(arguments: &[String]) -> Option<(&str, u64, u64)> {
    let wanted = arguments.first().map_or("all", String::as_str);
    let number = |index: usize, default| match arguments.get(index) {
        Some(text) => text.parse().ok(),
        None => Some(default),
    };
    let is_known = wanted == "all" || SCENARIOS.iter().any(|(name, _)| wanted == *name);
    let count = number(1, DEFAULT_COUNT).filter(|count| *count > 0)?;
    (is_known && arguments.len() <= 3).then_some((wanted, count, number(2, 0)?))
}

const DEFAULT_COUNT: u64 = 10_000;
