//! The uncontended lock comparison shared by the `hot-lock`, `postgres` and `mysql` benchmarks.

use std::time::Duration;

use crate::{
    Failure, Settings,
    case::{Round, Setup, run_rounds},
    load::Load,
    report::{Table, number, with_quartiles},
    series::Series,
    worker::{Request, Worker},
};

/// Measures each setup's latency with one task and its throughput with `tasks` tasks. Ratios are
/// relative to the last setup.
pub(crate) fn measure(
    title: &str,
    setups: &[Setup],
    tasks: usize,
    settings: &Settings,
) -> Result<Table, Failure> {
    let mut cases = Vec::new();
    for setup in setups {
        cases.push(UncontendedCase {
            setup,
            tasks,
            worker: Worker::start(None, setup.kind, &setup.urls, settings.threads)?,
            one_task: Vec::new(),
            many_tasks: Vec::new(),
        });
    }
    let rounds = if settings.quick { 1 } else { 9 };
    run_rounds(&mut cases, rounds, UncontendedCase::measure)?;

    let title = format!("{title}: median (quartiles) across rounds");
    let rate = format!("Cycles/s, {tasks} tasks");
    let columns = [
        "",
        "Latency (µs), 1 task",
        "Relative to last row",
        &rate,
        "Relative to last row",
        "Failed or stuck",
    ];
    let mut table = Table::new(&title, &columns);
    let reference = cases.last().ok_or("no clients to measure")?;
    for case in &cases {
        table.row(case.row(reference));
    }
    Ok(table)
}

/// A client process and its results so far.
struct UncontendedCase<'a> {
    setup: &'a Setup,
    tasks: usize,
    worker: Worker,
    one_task: Vec<Round>,
    many_tasks: Vec<Round>,
}

impl UncontendedCase<'_> {
    fn measure(&mut self) -> Result<(), Failure> {
        for (tasks, rounds) in [(1, &mut self.one_task), (self.tasks, &mut self.many_tasks)] {
            let load = Load {
                tasks,
                ramp: Duration::from_millis(100),
                window: Duration::from_millis(400),
            };
            let result = self.worker.call(&Request::Load(load))?;
            // This table doesn't report server CPU time.
            rounds.push(Round::new(load, result, Duration::ZERO));
        }
        Ok(())
    }

    fn row(&self, reference: &Self) -> [String; 6] {
        let rounds = self.one_task.iter().chain(&self.many_tasks);
        let failed: u32 = rounds.map(|round| round.failed + round.stuck).sum();
        [
            self.setup.name.clone(),
            with_quartiles(&self.latency()),
            number(self.latency().relative_to(&reference.latency()).median()),
            with_quartiles(&self.rate()),
            number(self.rate().relative_to(&reference.rate()).median()),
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
