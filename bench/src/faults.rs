//! Measures lock/unlock latency while one of five servers is unresponsive or down.

use std::time::Duration;

use redlocks_tests::server::Servers;

use crate::{
    Failure, Settings,
    case::{Case, run_rounds},
    client::ClientKind,
    load::Load,
    machine,
    report::{Report, Table, number, with_quartiles},
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let rounds = if settings.quick { 3 } else { 15 };
    // The first set stays healthy. One server will hang in the second, and shut down in the third.
    let sets = [Servers::start(5)?, Servers::start(5)?, Servers::start(5)?];
    let machine = machine::describe(&sets[0][0])?;
    let mut cases = Vec::new();
    for kind in ClientKind::for_redis() {
        // In-memory nodes have no server to fail.
        if kind != ClientKind::RedlocksMemory {
            for servers in &sets {
                cases.push(Case::start(kind, None, servers, settings.threads)?);
            }
        }
    }
    // Inject the faults now that every client is connected.
    sets[1][4].suspend();
    // The server closes the connection instead of replying, so an error is expected.
    let _ = sets[2][4].cmd::<()>(&["SHUTDOWN", "NOSAVE"]);
    run_rounds(&mut cases, rounds, |case| case.measure(LOAD, &[]))?;

    let mut report = Report::new("Single-server failure", &machine);
    let columns = [
        "",
        "Healthy",
        "One unresponsive",
        "×",
        "p99",
        "Failed",
        "One down",
        "×",
        "p99",
        "Failed",
    ];
    let mut table = Table::new(
        "Lock/unlock latency on five servers: median (quartiles) in µs",
        &columns,
    );
    for client_cases in cases.chunks_exact(sets.len()) {
        let healthy = client_cases[0].series(1, |round| round.latency);
        let name = client_cases[0].kind.name();
        let mut row = vec![name.to_owned(), with_quartiles(&healthy)];
        for case in &client_cases[1..] {
            let latency = case.series(1, |round| round.latency);
            let slowdown = latency.relative_to(&healthy);
            row.extend([
                with_quartiles(&latency),
                with_quartiles(&slowdown),
                number(case.series(1, |round| round.p99).median()),
                case.sum(1, |round| round.failed).to_string(),
            ]);
        }
        table.row(row);
    }
    report.add(table);
    Ok(report)
}

const LOAD: Load = Load {
    tasks: 1,
    ramp: Duration::ZERO,
    window: Duration::from_millis(100),
};
