//! A table of `hot-lock`, `postgres` and `mysql`: clients acquire and release locks that are free.

use std::time::Duration;

use crate::{
    Failure, Settings,
    case::{Round, Setup, run_rounds},
    load::Load,
    report::{Table, number, with_spread},
    series::Series,
    worker::{Request, Worker},
};

/// Measures each setup with one task and with `tasks`. The last setup is the reference.
pub(crate) fn measure(
    title: &str,
    setups: &[Setup],
    tasks: usize,
    settings: &Settings,
) -> Result<Table, Failure> {
    let mut cases = Vec::new();
    for setup in setups {
        cases.push(FreeLockCase {
            setup,
            tasks,
            worker: Worker::start(None, setup.kind, &setup.urls, settings.threads)?,
            one_task: Vec::new(),
            many_tasks: Vec::new(),
        });
    }
    let rounds = if settings.quick { 1 } else { 9 };
    run_rounds(&mut cases, rounds, FreeLockCase::measure)?;

    let title = format!("{title}: medians (and quartiles) of all rounds");
    let rate = format!("cycles/s, {tasks} tasks");
    let columns = [
        "",
        "latency in µs, one task",
        "relative to the last row",
        &rate,
        "relative to the last row",
        "failed or stuck",
    ];
    let mut table = Table::new(&title, &columns);
    let reference = cases.last().ok_or("there is nothing to measure")?;
    for case in &cases {
        table.row(case.row(reference));
    }
    Ok(table)
}

/// One client process, and its measurements.
struct FreeLockCase<'a> {
    setup: &'a Setup,
    tasks: usize,
    worker: Worker,
    one_task: Vec<Round>,
    many_tasks: Vec<Round>,
}

impl FreeLockCase<'_> {
    fn measure(&mut self) -> Result<(), Failure> {
        for (tasks, rounds) in [(1, &mut self.one_task), (self.tasks, &mut self.many_tasks)] {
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
