//! Acquires and releases while one of five servers hangs or has ended.

use std::time::Duration;

use redlocks_tests::server::Servers;

use crate::{
    Failure, Settings,
    case::{Case, run_rounds},
    client::ClientKind,
    load::Load,
    machine,
    report::{Report, Table, number, with_spread},
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let rounds = if settings.quick { 3 } else { 15 };
    // One set of servers stays healthy, in one a server hangs, and in one a server ends.
    let sets = [Servers::start(5)?, Servers::start(5)?, Servers::start(5)?];
    let machine = machine::describe(&sets[0][0])?;
    let mut cases = Vec::new();
    for kind in ClientKind::for_redis() {
        // Nodes in memory have no server that could fail.
        if kind != ClientKind::RedlocksMemory {
            for servers in &sets {
                cases.push(Case::start(kind, None, servers, settings.threads)?);
            }
        }
    }
    // By now, all clients are connected.
    sets[1][4].stop();
    // An error means that the server has closed the connection.
    let _ = sets[2][4].cmd::<()>(&["SHUTDOWN", "NOSAVE"]);
    run_rounds(&mut cases, rounds, |case| case.measure(LOAD, &[]))?;

    let mut report = Report::new("One server of five that fails", &machine);
    let columns = [
        "",
        "healthy",
        "one hangs",
        "×",
        "p99",
        "failed",
        "one ended",
        "×",
        "p99",
        "failed",
    ];
    let mut table = Table::new(
        "A cycle on five servers: medians (and quartiles), µs",
        &columns,
    );
    for of_kind in cases.chunks_exact(sets.len()) {
        let healthy = of_kind[0].series(1, |round| round.latency);
        let name = of_kind[0].kind.name();
        let mut row = vec![name.to_owned(), with_spread(&healthy)];
        for case in &of_kind[1..] {
            let latency = case.series(1, |round| round.latency);
            let slower = latency.over(&healthy);
            row.extend([
                with_spread(&latency),
                with_spread(&slower),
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
