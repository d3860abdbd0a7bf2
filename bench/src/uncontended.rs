//! Measures uncontended lock/unlock cycles, both in a single task and in many concurrent tasks.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use redlocks_tests::server::Servers;

use crate::{
    Failure, Settings,
    case::{Case, Round, run_rounds},
    client::ClientKind,
    load::Load,
    machine,
    report::{Report, Table, number, with_quartiles},
    series::Series,
};

/// Selects what to measure.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The clients to measure, separated by commas. Defaults to all of them.
    #[arg(long, value_delimiter = ',')]
    clients: Vec<ClientKind>,
    /// The server counts to measure, separated by commas.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 3, 5])]
    servers: Vec<usize>,
    /// The task counts to measure, separated by commas.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 512])]
    tasks: Vec<usize>,
    /// The number of rounds to run for each combination.
    #[arg(long, default_value = "12")]
    rounds: usize,
}

pub(crate) fn measure(
    selection: &Selection,
    baseline: Option<PathBuf>,
    settings: &Settings,
) -> Result<Report, Failure> {
    let kinds = match selection.clients.as_slice() {
        [] => ClientKind::for_redis().collect(),
        clients => clients.to_vec(),
    };
    let servers = selection.servers.iter().map(|&count| Servers::start(count));
    let servers = servers.collect::<Result<Vec<_>, _>>()?;
    let first = servers
        .first()
        .and_then(|servers| servers.first())
        .ok_or("at least one server is required")?;
    let machine = machine::describe(first)?;
    let round_trip = with_quartiles(&machine::round_trips(first)?);
    let mut cases = Vec::new();
    for servers in &servers {
        for &kind in &kinds {
            cases.push(Case::start(kind, None, servers, settings.threads)?);
            if baseline.is_some() && kind.is_redlocks_on_redis() {
                cases.push(Case::start(
                    kind,
                    baseline.as_deref(),
                    servers,
                    settings.threads,
                )?);
            }
        }
    }
    let (rounds, repetitions) = if settings.quick {
        (2, 1)
    } else {
        (selection.rounds, 10)
    };
    for cases in cases.chunk_by_mut(|one, other| one.servers.len() == other.servers.len()) {
        for &tasks in &selection.tasks {
            let measure = |case: &mut Case<'_>| case.measure(load(tasks), case.servers);
            if tasks > 1 {
                run_rounds(cases, rounds, measure)?;
                continue;
            }
            // Clients differ in latency by only a few percent, which is within the noise between
            // processes or from one second to the next. To average that out, run many short rounds
            // and restart the processes regularly.
            for _ in 0..rounds {
                cases.iter_mut().try_for_each(Case::restart)?;
                run_rounds(cases, repetitions, measure)?;
            }
        }
    }

    let threads = settings.threads;
    let introduction = format!(
        "{machine} Idle round-trip time: {round_trip} µs. Threads per client: {threads}. \
         Rounds: {rounds} ({} for single-task cases).",
        rounds * repetitions
    );
    let mut report = Report::new("Uncontended lock/unlock cycles", &introduction);
    report.add(overview(selection, &cases));
    for &tasks in &selection.tasks {
        report.add(details(tasks, &cases));
    }
    Ok(report)
}

fn load(tasks: usize) -> Load {
    let (ramp, window) = if tasks == 1 { (2, 20) } else { (120, 350) };
    Load {
        tasks,
        ramp: Duration::from_millis(ramp),
        window: Duration::from_millis(window),
    }
}

fn name(case: &Case<'_>) -> String {
    let suffix = if case.baseline.is_some() {
        ", baseline"
    } else {
        ""
    };
    format!("{}{suffix}", case.kind.name())
}

/// Finds the case that runs `kind` on the same servers as `case`.
fn find_case<'a, 'b>(
    kind: ClientKind,
    case: &Case<'b>,
    cases: &'a [Case<'b>],
) -> Option<&'a Case<'b>> {
    let mut others = cases
        .iter()
        .filter(|other| other.servers.len() == case.servers.len());
    others.find(|case| case.kind == kind && case.baseline.is_none())
}

/// Returns `metric` relative to the redis-rs raw loop, or NaN if the raw loop wasn't measured.
fn relative_to_raw(
    tasks: usize,
    case: &Case<'_>,
    cases: &[Case<'_>],
    metric: impl Fn(&Round) -> f64,
) -> Series {
    let raw = find_case(ClientKind::Raw, case, cases);
    raw.map_or_else(
        || [f64::NAN].into_iter().collect(),
        |raw| {
            case.series(tasks, &metric)
                .relative_to(&raw.series(tasks, &metric))
        },
    )
}

/// Builds a table of every client's key metrics relative to the raw loop. Each cell lists one value
/// per server count.
fn overview(selection: &Selection, cases: &[Case<'_>]) -> Table {
    let counts: Vec<_> = selection.servers.iter().map(ToString::to_string).collect();
    let counts = counts.join(" / ");
    let mut columns = vec![format!("{counts} servers")];
    for &tasks in &selection.tasks {
        if tasks == 1 {
            columns.push("Latency".to_owned());
        } else {
            columns.push(format!("Cycles/s, {tasks} tasks"));
            columns.push(format!("Client CPU, {tasks} tasks"));
        }
    }
    let mut table = Table::new(
        "Overview: medians relative to the redis-rs raw loop",
        &columns,
    );
    let first_cases = cases
        .iter()
        .filter(|case| case.servers.len() == cases[0].servers.len());
    for first in first_cases {
        let is_same = |case: &&Case<'_>| case.kind == first.kind && case.baseline == first.baseline;
        let cell = |metric: &dyn Fn(&Case<'_>) -> f64| {
            let values = cases
                .iter()
                .filter(is_same)
                .map(|case| number(metric(case)));
            values.collect::<Vec<_>>().join(" / ")
        };
        let mut row = vec![name(first)];
        for &tasks in &selection.tasks {
            let ratio = |metric: fn(&Round) -> f64| {
                cell(&|case| relative_to_raw(tasks, case, cases, metric).median())
            };
            if tasks == 1 {
                row.push(ratio(|round| round.latency));
            } else {
                row.extend([ratio(|round| round.rate), ratio(|round| round.client_cpu)]);
            }
        }
        table.row(row);
    }
    table
}

fn details(tasks: usize, cases: &[Case<'_>]) -> Table {
    let title = format!("Concurrency {tasks}: median (quartiles) across rounds, times in µs");
    let columns = [
        "",
        "Latency",
        "×",
        "p99",
        "Cycles/s",
        "×",
        "Client CPU per cycle",
        "×",
        "Server CPU per cycle",
        "Failed",
        "Stuck",
    ];
    let mut table = Table::new(&title, &columns);
    for case in cases {
        let series = |metric: fn(&Round) -> f64| with_quartiles(&case.series(tasks, metric));
        let ratio = |metric: fn(&Round) -> f64| {
            with_quartiles(&relative_to_raw(tasks, case, cases, metric))
        };
        table.row([
            format!("{} × {}", case.servers.len(), name(case)),
            series(|round| round.latency),
            ratio(|round| round.latency),
            number(case.series(tasks, |round| round.p99).median()),
            series(|round| round.rate),
            ratio(|round| round.rate),
            series(|round| round.client_cpu),
            ratio(|round| round.client_cpu),
            series(|round| round.server_cpu),
            case.sum(tasks, |round| round.failed).to_string(),
            case.sum(tasks, |round| round.stuck).to_string(),
        ]);
    }
    table
}
