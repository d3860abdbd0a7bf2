//! Acquires and releases without contention, one at a time and in many tasks.

use std::{path::PathBuf, time::Duration};

use clap::Args;
use redlocks_tests::server::Servers;

use crate::{
    Failure, Settings,
    case::{Case, Round, run_rounds},
    client::ClientKind,
    load::Load,
    machine,
    report::{Report, Table, number, with_spread},
    series::Series,
};

/// What is measured.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The clients. All by default.
    #[arg(long, value_delimiter = ',')]
    clients: Vec<ClientKind>,
    /// The numbers of servers.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 3, 5])]
    servers: Vec<usize>,
    /// The numbers of tasks.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 512])]
    tasks: Vec<usize>,
    /// How often everything is measured.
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
        .ok_or("there is no server")?;
    let machine = machine::describe(first)?;
    let round_trip = with_spread(&machine::round_trips(first)?);
    let mut cases = Vec::new();
    for servers in &servers {
        for &kind in &kinds {
            cases.push(Case::start(kind, None, servers, settings.threads)?);
            if baseline.is_some() && kind.is_redlocks_on_servers() {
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
            // The clients differ by only a few percent, which is no more than the noise between
            // processes, or from one second to the next. So latency is measured in more and shorter
            // rounds, and in many processes.
            for _ in 0..rounds {
                cases.iter_mut().try_for_each(Case::restart)?;
                run_rounds(cases, repetitions, measure)?;
            }
        }
    }

    let threads = settings.threads;
    let introduction = format!(
        "{machine} Round trip without load: {round_trip} µs. Threads of each client: {threads}. \
         Rounds: {rounds}, and {} with one task.",
        rounds * repetitions
    );
    let mut report = Report::new("Pairs without contention", &introduction);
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
    let other = if case.other.is_some() {
        ", baseline"
    } else {
        ""
    };
    format!("{}{other}", case.kind.name())
}

/// The case with another client and the same servers.
fn with_client<'a, 'b>(
    kind: ClientKind,
    case: &Case<'b>,
    cases: &'a [Case<'b>],
) -> Option<&'a Case<'b>> {
    let mut others = cases
        .iter()
        .filter(|other| other.servers.len() == case.servers.len());
    others.find(|case| case.kind == kind && case.other.is_none())
}

/// A figure relative to that of the raw loop over redis-rs. NaN if that was not measured.
fn over_raw(
    tasks: usize,
    case: &Case<'_>,
    cases: &[Case<'_>],
    figure: impl Fn(&Round) -> f64,
) -> Series {
    let raw = with_client(ClientKind::Raw, case, cases);
    raw.map_or_else(
        || [f64::NAN].into_iter().collect(),
        |raw| {
            case.series(tasks, &figure)
                .over(&raw.series(tasks, &figure))
        },
    )
}

/// All clients with their most important figures, relative to the raw loop. A cell has a figure for
/// each number of servers.
fn overview(selection: &Selection, cases: &[Case<'_>]) -> Table {
    let counts: Vec<_> = selection.servers.iter().map(ToString::to_string).collect();
    let counts = counts.join(" / ");
    let mut columns = vec![format!("{counts} servers")];
    for &tasks in &selection.tasks {
        if tasks == 1 {
            columns.push("latency".to_owned());
        } else {
            columns.push(format!("cycles/s, {tasks} tasks"));
            columns.push(format!("client CPU, {tasks} tasks"));
        }
    }
    let mut table = Table::new("Overview: medians, raw loop over redis-rs = 1", &columns);
    let of_first = cases
        .iter()
        .filter(|case| case.servers.len() == cases[0].servers.len());
    for first in of_first {
        let is_same = |case: &&Case<'_>| case.kind == first.kind && case.other == first.other;
        let cell = |figure: &dyn Fn(&Case<'_>) -> f64| {
            let figures = cases
                .iter()
                .filter(is_same)
                .map(|case| number(figure(case)));
            figures.collect::<Vec<_>>().join(" / ")
        };
        let mut row = vec![name(first)];
        for &tasks in &selection.tasks {
            let ratio = |figure: fn(&Round) -> f64| {
                cell(&|case| over_raw(tasks, case, cases, figure).median())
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
    let title = format!("{tasks} at a time: medians (and quartiles) of all rounds, times in µs");
    let columns = [
        "",
        "latency",
        "×",
        "p99",
        "cycles/s",
        "×",
        "client CPU per cycle",
        "×",
        "CPU of all servers",
        "failed",
        "stuck",
    ];
    let mut table = Table::new(&title, &columns);
    for case in cases {
        let series = |figure: fn(&Round) -> f64| with_spread(&case.series(tasks, figure));
        let ratio = |figure: fn(&Round) -> f64| with_spread(&over_raw(tasks, case, cases, figure));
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
