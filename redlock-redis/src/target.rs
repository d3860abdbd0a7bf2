//! Where a node connects to: a server, a cluster, or a master discovered through sentinels.

use std::{collections::HashMap, pin::pin, sync::Arc, time::Duration};

use futures::{
    FutureExt, StreamExt,
    future::{self, BoxFuture, Either},
    stream::FuturesUnordered,
};
use redlock_core::FailureKind;
use tokio::time::{sleep, timeout};

use crate::{
    Client, ClientError, Command, Connection, Opened, Subscriber, SubscriberEvent, Value,
    cluster::Address,
};

/// Where a node connects to.
#[derive(Clone)]
pub enum Target<C> {
    /// A server, or a cluster.
    Server(C),
    /// The current master, as reported by sentinels.
    Master(Arc<Sentinels<C>>),
}

/// Sentinels that know where the master is.
pub struct Sentinels<C> {
    /// The name of the master.
    pub name: String,
    /// The sentinels.
    pub sentinels: Vec<C>,
    /// How to connect to the master. Its address is replaced by the one that the sentinels name.
    pub master: C,
}

impl<C: Client> Target<C> {
    /// The settings for the server.
    #[must_use]
    pub fn client(&self) -> &C {
        match self {
            Self::Server(client) => client,
            Self::Master(sentinels) => &sentinels.master,
        }
    }

    /// Connects. The connection ends when the master is replaced.
    pub(crate) async fn connect(
        &self,
        timeout: Duration,
    ) -> Result<Opened<C::Connection>, ClientError> {
        let (client, replaced) = self.locate().await?;
        let Opened { connection, task } = client.connect(timeout).await?;
        Ok(Opened { connection, task: future::select(task, replaced).map(drop).boxed() })
    }

    /// Returns the settings for the current server, and a future that completes when another one replaces it.
    pub(crate) async fn locate(&self) -> Result<(C, BoxFuture<'static, ()>), ClientError> {
        let Self::Master(sentinels) = self else {
            return Ok((self.client().clone(), future::pending().boxed()));
        };
        let master = sentinels.find().await?;
        let client = sentinels.master.with_address(&master.host, master.port);
        Ok((client, Arc::clone(sentinels).until_replaced(master).boxed()))
    }
}

impl<C: Client> Sentinels<C> {
    /// Queries all sentinels at once, and returns what the majority of those that answer say.
    ///
    /// One sentinel is not enough: it may hang, or be partitioned and still report the old master.
    async fn find(&self) -> Result<Address, ClientError> {
        let ask = |sentinel| timeout(SENTINEL_TIMEOUT, self.ask(sentinel));
        let mut asked: FuturesUnordered<_> = self.sentinels.iter().map(ask).collect();
        let mut votes: HashMap<Option<Address>, usize> = HashMap::new();
        let (mut answers, mut failure) = (0, None);
        while let Some(answer) = asked.next().await {
            match answer {
                Ok(Ok(master)) => {
                    answers += 1;
                    let count = votes.entry(master).or_default();
                    *count += 1;
                    if *count * 2 > self.sentinels.len() {
                        break;
                    }
                }
                Ok(Err(error)) => failure = failure.or(Some(error)),
                Err(_) => {}
            }
        }

        if let Some(error) = failure.filter(|_| answers == 0) {
            let error = error.of_connecting(&"a sentinel".into());
            let reason = format!("none of its sentinels has answered: {error}");
            return Err(ClientError::new(FailureKind::Unreachable, reason));
        }
        let (kind, reason) = match votes.into_iter().find(|(_, count)| count * 2 > answers) {
            Some((Some(master), _)) => return Ok(master),
            Some((None, _)) => (FailureKind::Rejected, "its sentinels know no master of this name"),
            None if answers > 0 => (FailureKind::Other, "its sentinels disagree about who it is"),
            None => (FailureKind::TimedOut, "none of its sentinels has answered in time"),
        };
        Err(ClientError::new(kind, reason))
    }

    /// Asks one sentinel for the master's address. Returns `None` if it does not monitor that
    /// master.
    async fn ask(&self, sentinel: &C) -> Result<Option<Address>, ClientError> {
        let opened = sentinel.connect(SENTINEL_TIMEOUT).await;
        let opened = opened.map_err(|error| error.without(sentinel.password()))?;
        let question = Command::new("SENTINEL").arg("GET-MASTER-ADDR-BY-NAME").arg(&*self.name);
        let answer = while_running(opened.task, opened.connection.send(question)).await?;
        let Value::Array(address) = answer else { return Ok(None) };
        let mut parts = address.into_iter().map(Value::into_text);
        let (host, port) = (parts.next().flatten(), parts.next().flatten());
        let address = host.zip(port.and_then(|port| port.parse().ok()));
        let (host, port) = address.ok_or_else(ClientError::unexpected_answer)?;
        Ok(Some(Address { host, port }))
    }

    /// Completes when a majority of the responding sentinels reports a different master.
    ///
    /// An old master can keep granting locks for seconds after a failover, so only the sentinels
    /// can reveal the change.
    async fn until_replaced(self: Arc<Self>, master: Address) {
        let watched = self.sentinels.iter().map(|sentinel| self.watch(sentinel, &master).boxed());
        future::select_all(watched).await;
    }

    async fn watch(&self, sentinel: &C, master: &Address) {
        let channel = ["+switch-master".to_owned()];
        loop {
            let subscribed = timeout(SENTINEL_TIMEOUT, async {
                let mut news = sentinel.subscriber(SENTINEL_TIMEOUT).await?;
                news.subscribe(&channel).await?;
                Ok::<_, ClientError>(news)
            });
            if let Ok(Ok(mut news)) = subscribed.await {
                loop {
                    // Check before the first message too, in case a failover preceded the
                    // subscription.
                    if self.find().await.is_ok_and(|named| named != *master) {
                        return;
                    }
                    // Check again periodically even without a message, in case this sentinel hangs.
                    let event = timeout(WATCH_INTERVAL, news.next());
                    let (event, ()) = future::join(event, sleep(SHORTEST_INTERVAL)).await;
                    if let Ok(SubscriberEvent::Closed) = event {
                        break;
                    }
                }
            }
            sleep(PAUSE).await;
        }
    }
}

/// Runs `work` to its end, together with a task that it needs, such as the one that drives its connection.
pub async fn while_running<T>(task: impl Future<Output = ()>, work: impl Future<Output = T>) -> T {
    match future::select(pin!(work), pin!(task)).await {
        Either::Left((done, _)) => done,
        // If a connection has closed, `work` will finish with an error.
        Either::Right(((), work)) => work.await,
    }
}

/// How long a sentinel may take to answer. This leaves most of the default connect timeout for
/// connecting to the master.
const SENTINEL_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait before contacting a failed sentinel again.
const PAUSE: Duration = Duration::from_secs(1);

/// How often the sentinels are queried although none has reported a change.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);

/// The shortest time between two queries. Otherwise, a sentinel that floods its channel would cause a flood of queries.
const SHORTEST_INTERVAL: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;
    use crate::{ServerUrl, UrlError};

    /// Publishes a message every millisecond, and counts the queries.
    #[derive(Clone, Default)]
    struct FloodingSentinel(Arc<AtomicU32>);

    impl Client for FloodingSentinel {
        type Connection = Self;
        type Subscriber = Self;

        fn from_url(_: &ServerUrl) -> Result<Self, UrlError> {
            Ok(Self::default())
        }

        fn label(&self) -> String {
            "sentinel".to_owned()
        }

        async fn connect(&self, _: Duration) -> Result<Opened<Self>, ClientError> {
            Ok(Opened { connection: self.clone(), task: future::pending().boxed() })
        }

        async fn subscriber(&self, _: Duration) -> Result<Self, ClientError> {
            Ok(self.clone())
        }

        fn with_address(&self, _: &str, _: u16) -> Self {
            self.clone()
        }
    }

    impl Connection for FloodingSentinel {
        fn send(&self, _: Command<'_>) -> impl Future<Output = Result<Value, ClientError>> + use<> {
            self.0.fetch_add(1, Ordering::Relaxed);
            let address = ["master", "6379"].map(|part| Value::Bytes(part.into()));
            future::ready(Ok(Value::Array(address.into())))
        }
    }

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
    async fn a_flood_of_messages_causes_ten_queries_per_second() {
        let sentinel = FloodingSentinel::default();
        let (sentinels, master) = (vec![sentinel.clone()], FloodingSentinel::default());
        let sentinels = Arc::new(Sentinels { name: "main".to_owned(), sentinels, master });
        let replaced = sentinels.until_replaced(Address { host: "master".to_owned(), port: 6379 });
        timeout(Duration::from_millis(950), replaced).await.unwrap_err();
        assert_eq!(sentinel.0.load(Ordering::Relaxed), 10);
    }
}
