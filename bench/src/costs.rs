//! Counts the round trips, connections and server CPU time of cases that a small change can make
//! far more expensive, and that the timed benchmarks don't reach.

use std::{
    fs,
    sync::{Arc, mpsc::channel},
    time::Duration,
};

use futures::TryStreamExt;
use redlocks::{
    Redlock, RedlockBuilder,
    postgres::{PostgresConfig, PostgresNode},
    recipes::Job,
};
use redlocks_tests::{mysql::MySql, postgres::Postgres};
use sqlx::PgPool;

use crate::{
    Failure, Settings, backend, mysql,
    relay::Relay,
    report::{Report, Table, number},
    series::Series,
    worker::runtime,
};

pub(crate) fn measure(settings: &Settings) -> Result<Report, Failure> {
    let mysql = Arc::new(mysql::start_server()?);
    let postgres = Postgres::start()?;
    let introduction = format!(
        "Server versions: {} and PostgreSQL {}.",
        mysql.sql("SELECT VERSION()")?,
        postgres.sql("SHOW server_version")?
    );
    let mut report = Report::new("Costs", &introduction);
    runtime(settings.threads)?.block_on(async {
        report.add(on_mysql(&mysql).await?);
        report.add(on_postgres(&postgres).await?);
        report.add(server_cpu(&postgres, settings).await?);
        Ok(report)
    })
}

async fn on_mysql(server: &Arc<MySql>) -> Result<Table, Failure> {
    let relay = Relay::start(&server.url(), server.port())?;
    let mut table = Table::new("MySQL", &["Case", "Round trips", "New connections"]);
    let mut record = async |title: &str| {
        let counts = relay.take_counts().await;
        let cells = [counts.round_trips, counts.connections].map(|count| count.to_string());
        table.row([title.to_owned()].into_iter().chain(cells));
    };
    // Each case has a new client, whose first sweep is over and whose next is ten seconds away.
    let connect = async || {
        let redlock = warm_up(redlocks::builder([&relay.url])?).await?;
        relay.take_counts().await;
        Ok::<_, Failure>(redlock)
    };

    let redlock = connect().await?;
    let write = async || Ok(redlock.rw_lock("document").write().await?);
    let guard = while_sweeping(server, &relay, &redlock, "reader:9", write).await?;
    record("A write lock, one of whose rows is swept").await;
    release(&redlock, guard).await?;

    let redlock = connect().await?;
    let names = (0..128).map(|number| format!("account:{number:03}"));
    let lock_all = async || Ok(redlock.lock_all(names.clone()).await?);
    let guard = while_sweeping(server, &relay, &redlock, "account:127", lock_all).await?;
    record("`lock_all` of 128 names, one of whose rows is swept").await;
    release(&redlock, guard).await?;

    relay.take_counts().await;
    let redlock = redlocks::open([&relay.url])?;
    run_job(&redlock, redlock.once("report", 1, HOUR)).await?;
    record("`once` with a new client").await;

    let redlock = redlocks::open([&relay.url])?;
    run_job(&redlock, redlock.once_per_tick("backup", HOUR)).await?;
    record("`once_per_tick` with a new client").await;

    server.sql(FILL_TABLE)?;
    let redlock = connect().await?;
    let marks: Vec<_> = redlock.list("report")?.try_collect().await?;
    if marks.len() != 1 {
        return Err("the listing lacks the job's mark".into());
    }
    record("`list` of one lock among 100,000 rows").await;
    Ok(table)
}

/// Acquires a lock whose rows exist, and deletes the row whose name ends in `suffix` between the
/// read and the swap, as the sweep can.
async fn while_sweeping<G>(
    server: &Arc<MySql>,
    relay: &Relay,
    redlock: &Redlock,
    suffix: &str,
    acquire: impl AsyncFn() -> Result<G, Failure>,
) -> Result<G, Failure> {
    release(redlock, acquire().await?).await?;
    relay.take_counts().await;
    let delete = format!("DELETE FROM redlocks WHERE data LIKE '%{suffix}'; SELECT ROW_COUNT()");
    let server = Arc::clone(server);
    let (sender, deleted) = channel();
    relay.before("SELECT new_id", move || {
        let _ = sender.send(server.sql(&delete));
    });
    let guard = acquire().await?;
    match deleted.try_recv() {
        Ok(Ok(rows)) if rows == "1" => Ok(guard),
        result => Err(format!("no row was deleted before the swap: {result:?}").into()),
    }
}

async fn run_job(redlock: &Redlock, job: Job) -> Result<(), Failure> {
    let ran = job.run(async |_| Ok::<_, redlocks::Error>(())).await?;
    release(redlock, ran.ok_or("the job was skipped")?).await
}

async fn on_postgres(server: &Postgres) -> Result<Table, Failure> {
    let relay = Relay::start(&server.url(), server.port())?;
    let config = PostgresConfig::from(PgPool::connect_lazy(&relay.url)?).without_notifications();
    let for_pooler = Redlock::builder()
        .node(PostgresNode::new(config)?)
        .build()?;
    let mut table = Table::new("PostgreSQL", &["Case", "Round trips"]);
    for (title, redlock) in [
        ("A lock, by URL", redlocks::open([&relay.url])?),
        ("A lock, on an SQLx pool", backend::on_pool(&relay.url)?),
        ("A lock, on an SQLx pool set up for a pooler", for_pooler),
    ] {
        // The first cycles connect, prepare the statement and sweep.
        let mut round_trips = 0;
        for _ in 0..3 {
            release(&redlock, redlock.lock("r").await?).await?;
            round_trips = relay.take_counts().await.round_trips;
        }
        table.row([title.to_owned(), round_trips.to_string()]);
    }
    Ok(table)
}

async fn server_cpu(server: &Postgres, settings: &Settings) -> Result<Table, Failure> {
    let config = PostgresConfig::new(server.url())?.response_timeout(TIMEOUT);
    let redlock = warm_up(Redlock::builder().node(PostgresNode::new(config)?)).await?;
    let mut table = Table::new(
        "`lock_all` of new names on PostgreSQL, including the release",
        &["Names", "Median server CPU (ms)", "Per name (µs)"],
    );
    for size in [500, 5000] {
        let mut times = Vec::new();
        for round in 0..if settings.quick { 1 } else { 5 } {
            let names = (0..size).map(|number| format!("order:{size}:{round}:{number}"));
            let before = cpu_time(server)?;
            release(&redlock, redlock.lock_all(names).await?).await?;
            times.push(cpu_time(server)?.saturating_sub(before).as_secs_f64());
        }
        let median = times.into_iter().collect::<Series>().median();
        let cells = [median * 1e3, median * 1e6 / f64::from(size)].map(number);
        table.row([size.to_string()].into_iter().chain(cells));
    }
    Ok(table)
}

/// Returns the total CPU time of the server processes that redlocks is connected to.
fn cpu_time(server: &Postgres) -> Result<Duration, Failure> {
    let sql = "SELECT pid FROM pg_stat_activity WHERE application_name = 'redlocks'";
    let read = |pid| {
        let statistics = fs::read_to_string(format!("/proc/{pid}/schedstat"))?;
        let nanos = statistics.split(' ').next().unwrap_or_default().parse()?;
        Ok(Duration::from_nanos(nanos))
    };
    server.sql(sql)?.lines().map(read).sum()
}

/// Returns a connected client that waits for slow responses, since retries would inflate the
/// counts.
async fn warm_up(builder: RedlockBuilder) -> Result<Redlock, Failure> {
    let redlock = builder.ttl(HOUR).node_timeout(TIMEOUT).build()?;
    release(&redlock, redlock.lock("warm-up").await?).await?;
    Ok(redlock)
}

async fn release<G>(redlock: &Redlock, guard: G) -> Result<(), Failure> {
    drop(guard);
    let is_released = redlock.flush(HOUR).await;
    is_released.then_some(()).ok_or("a release failed".into())
}

/// Adds 100,000 rows like those that fencing counters leave behind, half of them on each side of
/// the listed prefix.
const FILL_TABLE: &str = "INSERT INTO redlocks
    WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 500),
        names AS (SELECT CONCAT(IF(a.i % 2, 'order-', 'user-'), a.i, '-', b.i) AS name
            FROM n AS a JOIN n AS b ON b.i <= 200)
    SELECT CONCAT(name, '-', MD5(name)), CONCAT('redlocks1 ', name, ' fence,1'), 9e15 FROM names";

const TIMEOUT: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
