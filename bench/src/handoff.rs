//! The time from a release in one process to the acquire in another process that waits.

use std::{mem, thread, time::Duration};

use redlocks_tests::server::Servers;

use crate::{
    Failure, Settings,
    case::run_rounds,
    client::ClientKind,
    clock::Instant,
    load::{Load, LoadResult},
    machine,
    report::{Report, Table, number, with_spread},
    series::Series,
    worker::{Request, Worker},
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let (rounds, handoffs) = if settings.quick { (2, 10) } else { (16, 50) };
    let sets = [Servers::start(1)?, Servers::start(3)?, Servers::start(5)?];
    let machine = machine::describe(&sets[0][0])?;
    let mut cases = Vec::new();
    for servers in &sets {
        for &kind in ClientKind::WAITING {
            let start = || Worker::start(None, kind, &servers.urls(), settings.threads);
            cases.push(HandoffCase {
                kind,
                servers: servers.len(),
                holder: start()?,
                waiter: start()?,
                handoffs: Vec::new(),
                pairs: Vec::new(),
            });
        }
    }
    run_rounds(&mut cases, rounds, |case| case.measure(handoffs))?;

    let mut report = Report::new(
        "From a release to the next acquire in another process",
        &machine,
    );
    let columns = [
        "",
        "median",
        "p99",
        "longest",
        "pair without contention",
        "median in pairs",
    ];
    let mut table = Table::new("Medians (and quartiles), µs", &columns);
    for case in cases {
        let name = format!("{} × {}", case.servers, case.kind.name());
        let (handoffs, pairs): (Series, Series) = (
            case.handoffs.into_iter().collect(),
            case.pairs.into_iter().collect(),
        );
        let in_pairs = handoffs.median() / pairs.median();
        table.row([
            name,
            with_spread(&handoffs),
            number(handoffs.quantile(0.99)),
            number(handoffs.quantile(1.0)),
            with_spread(&pairs),
            number(in_pairs),
        ]);
    }
    report.add(table);
    Ok(report)
}

/// Two processes with the same kind of client, and their measurements in microseconds.
struct HandoffCase {
    kind: ClientKind,
    servers: usize,
    holder: Worker,
    waiter: Worker,
    handoffs: Vec<f64>,
    pairs: Vec<f64>,
}

impl HandoffCase {
    fn measure(&mut self, handoffs: usize) -> Result<(), Failure> {
        let micros = |duration: Duration| duration.as_secs_f64() * 1e6;
        let pairs: LoadResult = self.waiter.ask(&Request::Load(LOAD))?;
        self.pairs.extend(pairs.pairs.into_iter().map(micros));

        let (handoffs, pauses) = match self.kind {
            ClientKind::Redlocks | ClientKind::RedlocksFred => (handoffs, PAUSES),
            // The others poll.
            _ => (handoffs / 10, LONGEST_POLL),
        };
        let acquire = Request::Acquire {
            resource: "handed on".to_owned(),
        };
        self.holder.ask::<Instant>(&acquire)?;
        for _ in 0..handoffs {
            self.waiter.send(&acquire)?;
            // After `SETTLE`, the client waits for the lock. The rest of the pause is random,
            // because some clients poll.
            thread::sleep(SETTLE + pauses.mul_f64(rand::random()));
            let released: Instant = self.holder.ask(&Request::Release)?;
            let acquired: Instant = self.waiter.receive()?;
            self.handoffs.push(micros(acquired.since(released)));
            mem::swap(&mut self.holder, &mut self.waiter);
        }
        self.holder.ask::<Instant>(&Request::Release).map(drop)
    }
}

const LOAD: Load = Load {
    tasks: 1,
    ramp: Duration::ZERO,
    window: Duration::from_millis(50),
};
const SETTLE: Duration = Duration::from_millis(5);
const PAUSES: Duration = Duration::from_millis(10);
const LONGEST_POLL: Duration = Duration::from_millis(200);
