//! The second table of `hot-lock`: the same clients acquire and release locks that are free.

use std::time::Duration;

use crate::{
    Failure, Settings,
    case::{Round, Setup, run_rounds},
    client::ClientKind,
    load::Load,
    report::{Table, number, with_spread},
    series::Series,
    worker::{Request, Worker},
};

pub(crate) fn measure(setups: &[Setup], settings: &Settings) -> Result<Table, Failure> {
    let mut cases = Vec::new();
    for setup in setups {
        cases.push(FreeLockCase {
            setup,
            worker: Worker::start(None, setup.kind, &setup.urls, settings.threads)?,
            one_task: Vec::new(),
            many_tasks: Vec::new(),
        });
    }
    let rounds = if settings.quick { 1 } else { 9 };
    run_rounds(&mut cases, rounds, FreeLockCase::measure)?;

    let title =
        "One process, with a free lock for each task: medians (and quartiles) of all rounds";
    let rate = format!("pairs/s, {TASKS} tasks");
    let columns = [
        "",
        "latency in µs, one task",
        "relative to the advisory lock",
        &rate,
        "relative to the advisory lock",
        "failed or stuck",
    ];
    let mut table = Table::new(title, &columns);
    let reference = cases
        .iter()
        .find(|case| case.setup.kind == ClientKind::AdvisoryLock)
        .ok_or("there is no advisory lock to compare with")?;
    for case in &cases {
        table.row(case.row(reference));
    }
    Ok(table)
}

/// One client process, and its measurements.
struct FreeLockCase<'a> {
    setup: &'a Setup,
    worker: Worker,
    one_task: Vec<Round>,
    many_tasks: Vec<Round>,
}

impl FreeLockCase<'_> {
    fn measure(&mut self) -> Result<(), Failure> {
        for (tasks, rounds) in [(1, &mut self.one_task), (TASKS, &mut self.many_tasks)] {
            let load = Load {
                tasks,
                ramp: Duration::from_millis(100),
                window: Duration::from_millis(400),
            };
            let result = self.worker.ask(&Request::Load(load))?;
            // The table does not show the processor time of the servers.
            rounds.push(Round::new(load, result, Duration::ZERO));
        }
        Ok(())
    }

    fn row(&self, reference: &Self) -> [String; 6] {
        let rounds = self.one_task.iter().chain(&self.many_tasks);
        let failed: u32 = rounds.map(|round| round.failed + round.stuck).sum();
        [
            self.setup.name.clone(),
            with_spread(&self.latency()),
            number(self.latency().over(&reference.latency()).median()),
            with_spread(&self.rate()),
            number(self.rate().over(&reference.rate()).median()),
            failed.to_string(),
        ]
    }

    fn latency(&self) -> Series {
        self.one_task.iter().map(|round| round.latency).collect()
    }

    fn rate(&self) -> Series {
        self.many_tasks.iter().map(|round| round.rate).collect()
    }
}

const TASKS: usize = 16;
