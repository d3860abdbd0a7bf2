use std::sync::{
    Mutex,
    atomic::{AtomicU32, Ordering},
};

use redlock_core::locked;

use self::FakeSentinel::{Dead, Healthy, Hung};
use super::*;
use crate::adapter::{Command, ServerError, SubscriberEvent, UrlProblem, Value};

/// A sentinel that publishes a message every millisecond and counts the queries it receives.
#[derive(Clone, Default)]
struct FloodingSentinel(Arc<AtomicU32>);

#[async_trait]
impl Connector<Self> for FloodingSentinel {
    fn label(&self) -> String {
        "sentinel".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        Ok(Opened::new(self.clone()))
    }

    fn is_borrowed(&self) -> bool {
        false
    }

    async fn open_subscriber(
        &self,
        _: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        Ok(Opened::new(Box::new(self.clone())))
    }
}

impl Connection for FloodingSentinel {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        if asks_for_state(command) {
            return Ok(array(&["flags", "master"]));
        }
        self.0.fetch_add(1, Ordering::Relaxed);
        Ok(array(&["master", "6379"]))
    }
}

fn asks_for_state(command: &Command<'_>) -> bool {
    command.arguments().next() == Some(b"MASTER")
}

fn array(words: &[&str]) -> Value {
    Value::Array(
        words
            .iter()
            .map(|&word| Value::Bytes(word.into()))
            .collect(),
    )
}

#[async_trait]
impl Subscriber for FloodingSentinel {
    async fn subscribe(
        &mut self,
        _: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        Ok(vec![Ok(())])
    }

    async fn unsubscribe(&mut self, _: &[String]) -> Result<(), ClientError> {
        Ok(())
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        Ok(())
    }

    async fn next(&mut self) -> SubscriberEvent {
        sleep(Duration::from_millis(1)).await;
        SubscriberEvent::Missed
    }
}

#[tokio::test(start_paused = true)]
async fn master_queries_are_rate_limited_during_message_flood() {
    let sentinel = FloodingSentinel::default();
    let no_master = |_: &str, _| Err(UrlProblem::Host.into());
    let sentinels = SentinelConnector::new("main", vec![Arc::new(sentinel.clone())], no_master);
    let replaced = sentinels.until_replaced(
        Address {
            host: "master".to_owned(),
            port: 6379,
        },
        MIN_QUERY_TIMEOUT,
    );
    timeout(Duration::from_millis(950), replaced)
        .await
        .unwrap_err();
    assert_eq!(sentinel.0.load(Ordering::Relaxed), 10);
}

#[derive(Clone, Copy)]
enum FakeSentinel {
    Healthy,
    Hung,
    Dead,
}

#[async_trait]
impl Connector<FloodingSentinel> for FakeSentinel {
    fn label(&self) -> String {
        "sentinel".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<FloodingSentinel>, ClientError> {
        match self {
            Self::Healthy => Ok(Opened::new(FloodingSentinel::default())),
            Self::Hung => future::pending().await,
            Self::Dead => Err(ClientError::new(FailureKind::Unreachable, "refused")),
        }
    }

    fn is_borrowed(&self) -> bool {
        false
    }

    async fn open_subscriber(
        &self,
        _: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        future::pending().await
    }
}

/// Returns how long it takes to connect to the master through `sentinels`.
async fn connect_latency(sentinels: &[FakeSentinel], connect_timeout: Duration) -> Duration {
    let shared = |fake: &FakeSentinel| -> SharedConnector<FloodingSentinel> { Arc::new(*fake) };
    let make_master = move |_: &str, _| Ok(shared(&Healthy));
    let sentinels =
        SentinelConnector::new("main", sentinels.iter().map(shared).collect(), make_master);
    let start = Instant::now();
    sentinels.connect(connect_timeout).await.unwrap();
    start.elapsed()
}

#[tokio::test(start_paused = true)]
async fn hung_sentinel_causes_100_ms_delay_if_a_majority_responds() {
    for (first, expected) in [(Hung, 100), (Healthy, 0)] {
        let sentinels = [first, Dead, Healthy, Healthy, Healthy];
        let elapsed = connect_latency(&sentinels, Duration::from_secs(3)).await;
        assert_eq!(elapsed, Duration::from_millis(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn dead_sentinel_majority_causes_no_delay() {
    let elapsed = connect_latency(&[Dead, Dead, Healthy], Duration::from_secs(3)).await;
    assert_eq!(elapsed, Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn hung_sentinels_get_clamped_third_of_connect_timeout_without_quorum() {
    let sentinels = [Hung, Dead, Hung, Healthy, Healthy];
    for (connect_timeout, expected) in [(1, 500), (3, 1_000), (60, 2_000)] {
        let elapsed = connect_latency(&sentinels, Duration::from_secs(connect_timeout)).await;
        assert_eq!(elapsed, Duration::from_millis(expected));
    }
}

/// A sentinel that counts its connections. The first connection responds to one query and then
/// behaves as `after_first_query` specifies, while later ones are healthy.
#[derive(Clone)]
struct FlakySentinel {
    after_first_query: FakeSentinel,
    connections: Arc<AtomicU32>,
    queries: Arc<AtomicU32>,
}

#[async_trait]
impl Connector<Self> for FlakySentinel {
    fn label(&self) -> String {
        "sentinel".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        let is_first = self.connections.fetch_add(1, Ordering::Relaxed) == 0;
        Ok(Opened::new(Self {
            after_first_query: if is_first {
                self.after_first_query
            } else {
                Healthy
            },
            ..self.clone()
        }))
    }

    fn is_borrowed(&self) -> bool {
        false
    }
}

impl Connection for FlakySentinel {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        // A query consists of two commands.
        let is_last = !asks_for_state(command);
        match (
            self.queries.fetch_add(is_last.into(), Ordering::Relaxed),
            self.after_first_query,
        ) {
            (0, _) | (_, Healthy) => FloodingSentinel::default().send(command).await,
            (_, Hung) => future::pending().await,
            (_, Dead) => Err(ClientError::closed("reset")),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn connection_is_reused_until_it_closes_or_hangs() {
    for (after_first_query, max_failures, connections) in
        [(Healthy, 0, 1), (Dead, 0, 2), (Hung, 1, 2)]
    {
        let sentinel = FlakySentinel {
            after_first_query,
            connections: Arc::default(),
            queries: Arc::default(),
        };
        let no_master = |_: &str, _| Err(UrlProblem::Host.into());
        let sentinels = SentinelConnector::new("main", vec![Arc::new(sentinel.clone())], no_master);
        let mut failed = 0;
        for _ in 0..5 {
            failed += u32::from(sentinels.query_master(MIN_QUERY_TIMEOUT).await.is_err());
            sleep(RETRY_DELAY).await;
        }
        assert!(failed <= max_failures, "{failed} lookups failed");
        assert_eq!(sentinel.connections.load(Ordering::Relaxed), connections);
    }
}

/// What a [`ScriptedSentinel`] reports.
#[derive(Clone, Copy)]
struct View {
    flags: &'static str,
    failover_state: &'static str,
    /// The address in its state, which names the former master until a failover has finished.
    monitored: &'static str,
    master: &'static str,
    epoch: u64,
    /// The master's age when this view is first shown.
    master_age: Duration,
    latency: Duration,
}

const STEADY: View = View {
    flags: "master",
    failover_state: "none",
    monitored: "old",
    master: "old",
    epoch: 1,
    master_age: Duration::from_secs(3_600),
    latency: Duration::ZERO,
};

const PROMOTING: View = View {
    flags: "master,failover_in_progress,force_failover",
    failover_state: "wait_promotion",
    ..STEADY
};

const RECONFIGURING: View = View {
    failover_state: "reconf_slaves",
    master: "new",
    epoch: 2,
    ..PROMOTING
};

const SWITCHED: View = View {
    monitored: "new",
    master: "new",
    epoch: 2,
    master_age: Duration::ZERO,
    ..STEADY
};

const MS: Duration = Duration::from_millis(1);
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// A sentinel whose user may not subscribe. It also stands in for the master that it monitors.
#[derive(Clone)]
struct ScriptedSentinel(Arc<Mutex<(View, Instant)>>);

impl ScriptedSentinel {
    fn new(view: View) -> Self {
        Self(Arc::new(Mutex::new((view, Instant::now()))))
    }

    fn show(&self, view: View) {
        *locked(&self.0) = (view, Instant::now());
    }
}

/// Returns a connector for three sentinels with these views, and the sentinels.
fn scripted(views: [View; 3]) -> (SentinelConnector<ScriptedSentinel>, [ScriptedSentinel; 3]) {
    let shared = |sentinel| -> SharedConnector<ScriptedSentinel> { Arc::new(sentinel) };
    let make_master = move |host: &str, _| {
        let view = if host == "old" { STEADY } else { SWITCHED };
        Ok(shared(ScriptedSentinel::new(view)))
    };
    let sentinels = views.map(ScriptedSentinel::new);
    let connectors = sentinels.clone().map(shared).into();
    (
        SentinelConnector::new("main", connectors, make_master),
        sentinels,
    )
}

/// Returns the master that `connector` reaches within `connect_timeout`, or `None` if it reports a
/// planned failover.
async fn reach(
    connector: &dyn Connector<ScriptedSentinel>,
    connect_timeout: Duration,
) -> Option<&'static str> {
    let opened = timeout(connect_timeout, connector.connect(connect_timeout));
    match opened.await.unwrap() {
        Ok(opened) => Some(locked(&opened.connection.0).0.master),
        Err(error) => {
            let error = error.into_connect_error(&"node".into(), None).to_string();
            assert!(error.contains("failover is in progress"), "{error}");
            None
        }
    }
}

/// Like [`reach`], but with no time to wait for a failover.
async fn reach_now(connector: &dyn Connector<ScriptedSentinel>) -> Option<&'static str> {
    reach(connector, 200 * MS).await
}

#[async_trait]
impl Connector<Self> for ScriptedSentinel {
    fn label(&self) -> String {
        "sentinel".to_owned()
    }

    async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
        Ok(Opened::new(self.clone()))
    }

    fn is_borrowed(&self) -> bool {
        false
    }

    async fn open_subscriber(
        &self,
        _: Duration,
    ) -> Result<Opened<Box<dyn Subscriber>>, ClientError> {
        Ok(Opened::new(Box::new(self.clone())))
    }
}

impl Connection for ScriptedSentinel {
    async fn send(&self, command: &Command<'_>) -> Result<Value, ClientError> {
        let (view, since) = *locked(&self.0);
        sleep(view.latency).await;
        if !asks_for_state(command) {
            return Ok(array(&[view.master, "6379"]));
        }
        let master_age = (view.master_age + since.elapsed()).as_millis();
        let fields = [
            ["ip", view.monitored],
            ["port", "6379"],
            ["flags", view.flags],
            ["failover-state", view.failover_state],
            ["role-reported-time", &master_age.to_string()],
            ["config-epoch", &view.epoch.to_string()],
        ];
        Ok(array(fields.as_flattened()))
    }
}

#[async_trait]
impl Subscriber for ScriptedSentinel {
    async fn subscribe(
        &mut self,
        _: &[String],
    ) -> Result<Vec<Result<(), ClientError>>, ClientError> {
        Ok(vec![Err(ClientError::Server(ServerError::new("NOPERM")))])
    }

    async fn unsubscribe(&mut self, _: &[String]) -> Result<(), ClientError> {
        Ok(())
    }

    async fn ping(&mut self) -> Result<(), ClientError> {
        Ok(())
    }

    async fn next(&mut self) -> SubscriberEvent {
        future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn slowest_sentinel_only_vetoes_the_working_master_that_it_is_replacing() {
    let automatic = View {
        flags: "s_down,o_down,master,failover_in_progress",
        ..PROMOTING
    };
    for (leader, others, expected) in [
        (PROMOTING, STEADY, None),
        (RECONFIGURING, STEADY, None),
        // Reconfiguring the other replicas can take minutes.
        (RECONFIGURING, SWITCHED, Some("new")),
        (automatic, STEADY, Some("old")),
    ] {
        let latency = 90 * MS;
        let (connector, _) = scripted([others, others, View { latency, ..leader }]);
        assert_eq!(reach_now(&connector).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn dissenting_sentinel_only_vetoes_the_master_after_a_recent_failover() {
    for (epoch, master_age, expected) in [
        (2, 0, None),
        (2, 2_900, None),
        // It has been partitioned since the failover, or the others have been reconfigured.
        (2, 3_000, Some("old")),
        // It has just been reconfigured, or has restarted with an outdated configuration.
        (1, 0, Some("old")),
        (0, 0, Some("old")),
    ] {
        let dissenter = View {
            epoch,
            master_age: master_age * MS,
            ..SWITCHED
        };
        let (connector, _) = scripted([STEADY, STEADY, dissenter]);
        let master = reach_now(&connector).await;
        assert_eq!(master, expected, "epoch {epoch}, {master_age} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn higher_epoch_for_the_same_master_is_no_veto() {
    let ahead = View {
        epoch: 3,
        ..SWITCHED
    };
    let (connector, _) = scripted([SWITCHED, SWITCHED, ahead]);
    assert_eq!(reach_now(&connector).await, Some("new"));
}

#[tokio::test(start_paused = true)]
async fn connecting_waits_until_most_sentinels_have_switched() {
    let (connector, [first, _, leader]) = scripted([STEADY, STEADY, PROMOTING]);
    let failover = async {
        for (sentinel, view) in [
            (&leader, RECONFIGURING),
            (&leader, SWITCHED),
            (&first, SWITCHED),
        ] {
            sleep(750 * MS).await;
            sentinel.show(view);
        }
    };
    let (master, ()) = future::join(reach(&connector, DEFAULT_CONNECT_TIMEOUT), failover).await;
    assert_eq!(master, Some("new"));
}

#[tokio::test(start_paused = true)]
async fn connecting_to_a_vanished_master_ends_when_it_is_replaced() {
    /// A host that drops every packet.
    struct Vanished;

    #[async_trait]
    impl Connector<ScriptedSentinel> for Vanished {
        fn label(&self) -> String {
            "master".to_owned()
        }

        async fn connect(&self, _: Duration) -> Result<Opened<ScriptedSentinel>, ClientError> {
            future::pending().await
        }

        fn is_borrowed(&self) -> bool {
            false
        }
    }

    let sentinel = ScriptedSentinel::new(STEADY);
    let make_master = |_: &str, _| -> Result<SharedConnector<_>, _> { Ok(Arc::new(Vanished)) };
    let connector = SentinelConnector::new("main", vec![Arc::new(sentinel.clone())], make_master);
    let mut connecting = connector.connect(DEFAULT_CONNECT_TIMEOUT);
    timeout(500 * MS, &mut connecting).await.unwrap_err();
    sentinel.show(SWITCHED);
    timeout(300 * MS, connecting).await.unwrap().unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn veto_stands_until_it_expires_if_the_leader_hangs() {
    for view in [PROMOTING, SWITCHED] {
        let (connector, [.., leader]) = scripted([STEADY, STEADY, view]);
        assert_eq!(reach_now(&connector).await, None);
        let latency = Duration::from_secs(60);
        leader.show(View { latency, ..view });
        assert_eq!(reach_now(&connector).await, None);
        sleep(3_000 * MS).await;
        assert_eq!(reach_now(&connector).await, Some("old"));
    }
}

#[tokio::test(start_paused = true)]
async fn new_client_sits_out_a_stalled_failover_within_the_default_timeout() {
    // The unresponsive replica's host often runs a sentinel too.
    for latency in [Duration::ZERO, Duration::from_secs(60)] {
        let (connector, _) = scripted([View { latency, ..STEADY }, STEADY, PROMOTING]);
        let start = Instant::now();
        let master = reach(&connector, DEFAULT_CONNECT_TIMEOUT).await;
        assert_eq!(master, Some("old"));
        let elapsed = start.elapsed();
        assert!((2_000 * MS..2_300 * MS).contains(&elapsed), "{elapsed:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn failover_is_reported_before_a_short_timeout_elapses() {
    let latency = Duration::from_secs(60);
    for connect_timeout in (200..2_000).step_by(70) {
        let (connector, _) = scripted([View { latency, ..STEADY }, STEADY, PROMOTING]);
        assert_eq!(reach(&connector, connect_timeout * MS).await, None);
    }
}

#[tokio::test(start_paused = true)]
async fn idle_client_vetoes_each_failover_and_notices_each_stall() {
    let (connector, [.., leader]) = scripted([STEADY; 3]);
    for _ in 0..3 {
        leader.show(PROMOTING);
        assert_eq!(reach_now(&connector).await, None);
        sleep(1_900 * MS).await;
        assert_eq!(reach_now(&connector).await, None);
        sleep(10_000 * MS).await;
        assert_eq!(reach_now(&connector).await, Some("old"));
        leader.show(STEADY);
        sleep(300 * MS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failover_is_vetoed_anew_after_a_gap_in_its_observation() {
    let (connector, _) = scripted([STEADY, STEADY, PROMOTING]);
    // A backup stops polling when it is dropped, as any client does while its runtime is blocked.
    for _ in 0..3 {
        assert_eq!(reach_now(&*connector.backup().unwrap()).await, None);
        sleep(4_000 * MS).await;
    }
}

#[tokio::test(start_paused = true)]
async fn successive_backups_notice_a_stalled_failover() {
    let (connector, _) = scripted([PROMOTING; 3]);
    for second in 0..10 {
        let master = reach_now(&*connector.backup().unwrap()).await;
        assert_eq!(master.is_some(), second >= 2, "after {second} s");
        sleep(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn connection_survives_a_stalled_failover_until_it_progresses_or_restarts() {
    let restarted = View {
        failover_state: "select_slave",
        ..PROMOTING
    };
    for next in [RECONFIGURING, SWITCHED, restarted] {
        let (connector, [.., leader]) = scripted([STEADY, STEADY, PROMOTING]);
        let mut opened = connector.connect(DEFAULT_CONNECT_TIMEOUT).await.unwrap();
        timeout(60_000 * MS, &mut opened.closed).await.unwrap_err();
        leader.show(next);
        timeout(300 * MS, opened.closed).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn failover_is_noticed_within_300_ms_without_a_subscription() {
    // Without a new epoch, the master has been changed by hand, and only the majority counts.
    let reconfigured = View {
        epoch: 0,
        ..SWITCHED
    };
    for views in [
        [reconfigured; 3],
        [STEADY, STEADY, PROMOTING],
        [STEADY, STEADY, SWITCHED],
    ] {
        let (connector, sentinels) = scripted([STEADY; 3]);
        let mut opened = connector.connect(DEFAULT_CONNECT_TIMEOUT).await.unwrap();
        timeout(1_010 * MS, &mut opened.closed).await.unwrap_err();
        for (sentinel, view) in sentinels.iter().zip(views) {
            sentinel.show(view);
        }
        timeout(300 * MS, opened.closed).await.unwrap();
    }
}
