//! Many independent clients compete for one lock, compared with an advisory lock of PostgreSQL.

use std::time::Duration;

use redlocks_tests::server::Servers;

use crate::{
    Failure, Settings,
    case::run_rounds,
    client::ClientKind,
    contention::Contest,
    machine,
    postgres_server::PostgresServer,
    report::{Report, Table, number, with_spread},
    series::Series,
    worker::Worker,
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let (rounds, length) = if settings.quick { (1, 700) } else { (3, 3000) };
    let length = Duration::from_millis(length);
    let sets = [Servers::start(1)?, Servers::start(3)?];
    let machine = machine::describe(&sets[0][0])?;
    let postgres = PostgresServer::start()?;
    let mut cases: Vec<_> = sets.iter().map(HotLockCase::redlocks).collect();
    cases.extend(postgres.as_ref().map(HotLockCase::postgres).transpose()?);
    run_rounds(&mut cases, rounds, |case| case.measure(length, settings))?;

    let title = format!(
        "{CLIENTS} processes with one task each, for one lock that each holds for {} ms: \
         medians (and quartiles) of all rounds, waits in ms",
        HOLD.as_millis()
    );
    let mut table = Table::new(&title, &COLUMNS);
    let reference = cases.iter().find(|case| case.kind == ClientKind::Postgres);
    for case in &cases {
        table.row(case.row(reference));
    }
    if reference.is_none() {
        table.row([format!("{}: not installed", ClientKind::Postgres.name())]);
    }
    let mut report = Report::new("One hot lock", &machine);
    report.add(table);
    Ok(report)
}

/// One kind of client with its servers, and its measurements.
struct HotLockCase {
    name: String,
    kind: ClientKind,
    urls: Vec<String>,
    rounds: Vec<HotLockRound>,
}

/// The figures of one contest. Waits are in milliseconds.
struct HotLockRound {
    /// Locks per second.
    rate: f64,
    median: f64,
    p99: f64,
}

impl HotLockCase {
    fn redlocks(servers: &Servers) -> Self {
        let kind = ClientKind::Redlocks;
        let name = format!("{} × {}", servers.len(), kind.name());
        Self {
            name,
            kind,
            urls: servers.urls(),
            rounds: Vec::new(),
        }
    }

    fn postgres(server: &PostgresServer) -> Result<Self, Failure> {
        let kind = ClientKind::Postgres;
        let name = format!("{}, version {}", kind.name(), server.major_version()?);
        Ok(Self {
            name,
            kind,
            urls: vec![server.url()],
            rounds: Vec::new(),
        })
    }

    fn measure(&mut self, length: Duration, settings: &Settings) -> Result<(), Failure> {
        // Each round needs new connections, because PostgreSQL does not cancel an acquire that was
        // dropped.
        let start = |_| Worker::start(None, self.kind, &self.urls, settings.threads);
        let mut workers = (0..CLIENTS).map(start).collect::<Result<Vec<_>, _>>()?;
        let resource = format!("hot {}", self.rounds.len());
        let result = Contest::new(resource, 1, HOLD, length).measure(&mut workers)?;
        if result.overlaps > 0 {
            let name = &self.name;
            return Err(format!("{name}: two processes held the lock at the same time").into());
        }
        self.rounds.push(HotLockRound {
            rate: result.acquired() / length.as_secs_f64(),
            median: result.waits.median(),
            p99: result.waits.quantile(0.99),
        });
        Ok(())
    }

    fn row(&self, reference: Option<&Self>) -> [String; COLUMNS.len()] {
        let rate = self.series(|round| round.rate);
        let relative = reference.map(|reference| rate.over(&reference.series(|round| round.rate)));
        [
            self.name.clone(),
            with_spread(&rate),
            number(relative.map_or(f64::NAN, |relative| relative.median())),
            with_spread(&self.series(|round| round.median)),
            with_spread(&self.series(|round| round.p99)),
            number(self.series(|round| round.p99 / round.median).median()),
        ]
    }

    fn series(&self, figure: impl Fn(&HotLockRound) -> f64) -> Series {
        self.rounds.iter().map(figure).collect()
    }
}

const CLIENTS: usize = 32;
const HOLD: Duration = Duration::from_millis(2);
const COLUMNS: [&str; 6] = [
    "",
    "locks per second",
    "relative to PostgreSQL",
    "median wait",
    "p99",
    "p99 / median",
];
