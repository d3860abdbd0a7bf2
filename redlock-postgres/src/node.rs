//! The node: turns requests into statements.

use std::sync::Arc;

use futures::{FutureExt, TryFutureExt, future::BoxFuture, stream::BoxStream};
use redlock_core::{
    Capability, ConfigError, Cursor, FailureKind, KeyState, LockNode, LockPage, NodeError,
    NodeInfo, Notification, Operation, Reply, Request, Resource, ResourceSet, Ticket, Token, Ttl,
    async_trait,
};
use tokio_postgres::{Row, types::Type};

use crate::{
    config::PostgresConfig,
    connector::{Connector, Server},
    error,
    handshake::{ServerFacts, handshake},
    listener::Listener,
    replies,
    session::{Parameters, Session},
    slot::{Slot, Usable},
    table::Table,
};

/// A node that keeps its locks in a PostgreSQL table.
///
/// It has one connection for requests, and opens a second one when a task first has to wait. Clones
/// share them. When it connects, it creates its table and procedures if they are missing.
#[derive(Clone, derive_more::Debug)]
#[debug("PostgresNode({:?})", self.label)]
pub struct PostgresNode {
    label: Arc<str>,
    table: Arc<Table>,
    requests: Arc<Slot<Checked>>,
    listener: Option<Arc<Slot<Listener>>>,
}

/// A connection to a server that may vote.
struct Checked {
    session: Arc<Session>,
    facts: ServerFacts,
}

impl PostgresNode {
    /// Creates a node from a [URL](PostgresConfig::new). It connects when a lock needs it.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if the URL is invalid, or needs a feature that is not enabled.
    pub fn open(url: &str) -> Result<Self, ConfigError> {
        Self::new(PostgresConfig::new(url)?)
    }

    /// Creates a node from a [`PostgresConfig`], a [`tokio_postgres::Config`] or a
    /// `deadpool_postgres::Pool`. It connects when a lock needs it.
    ///
    /// # Errors
    ///
    /// [`ConfigError`] if a setting is invalid, or needs a feature that is not enabled.
    pub fn new(config: impl Into<PostgresConfig>) -> Result<Self, ConfigError> {
        let config = config.into();
        if config.connect_timeout.is_zero() || config.response_timeout.is_zero() {
            return Err(ConfigError::new(
                "a timeout of the node is zero: use a longer one",
            ));
        }
        let table = Arc::new(Table::new(config.schema.clone(), config.table.clone())?);
        let connector = Connector::new(config.source.clone(), &config.certificates)?;
        let label = connector.label();
        let listener = match config.listener.clone() {
            Some(listener) => {
                let server = Server::new(listener, &config.certificates)?;
                Some(Arc::new(listener_slot(server, &label, &table, &config)))
            }
            None => None,
        };
        let requests = Arc::new(request_slot(connector, &label, &table, &config));
        Ok(Self {
            label,
            table,
            requests,
            listener,
        })
    }

    /// The SQL that creates the table and its procedures, for your migrations. The node runs it by
    /// itself if it has the permission.
    #[must_use]
    pub fn setup_sql(&self) -> String {
        self.table.setup_sql()
    }

    /// A statement that protects your own transaction. It returns one row if the lock is held, and
    /// then keeps other clients from acquiring it until the transaction ends, even after the TTL.
    /// If it returns no row, roll back.
    ///
    /// Both parameters are of the type `bytea`: the name of the resource including the [key
    /// prefix](redlock_core::RedlockBuilder::key_prefix), and the [token](Token::as_bytes).
    ///
    /// For a lock on several resources, run it for each of them.
    ///
    /// This works only if the data is in the same database, and this is the only node.
    #[must_use]
    pub fn fence_sql(&self) -> String {
        self.table.fence_sql()
    }

    /// Runs a statement, and reads its rows.
    async fn query<T>(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
        read: impl FnOnce(&[Row]) -> Option<T>,
    ) -> Result<T, NodeError> {
        let session = &self.requests.get().await?.session;
        let rows = session.query(sql, parameters).await?;
        read(&rows).ok_or_else(|| session.invalid_answer())
    }

    /// Reads the current state of one lock.
    async fn read<T>(
        &self,
        resource: &Resource,
        read: fn(&Row) -> Option<T>,
    ) -> Result<T, NodeError> {
        let sql = format!(
            "SELECT {STATE} FROM {}_read($1, clock_timestamp())",
            self.table
        );
        let name = resource.as_str().as_bytes();
        self.query(&sql, &[(&name, Type::BYTEA)], |rows| read(rows.first()?))
            .await
    }
}

#[async_trait]
impl LockNode for PostgresNode {
    fn label(&self) -> &str {
        &self.label
    }

    async fn call(&self, request: &Request) -> Result<Reply, NodeError> {
        let table = &self.table;
        let names = names(&request.resources);
        let names = (&names as _, Type::BYTEA_ARRAY);
        let token = request.token.as_bytes();
        let token = (&token as _, Type::BYTEA);
        let ticket = request.ticket.map(|ticket| ticket.to_string());
        let ticket = (&ticket as _, Type::TEXT);
        let read = |rows: &[Row]| replies::reply(request.operation, rows.first()?);
        match request.operation {
            Operation::Acquire { ttl, fence } => {
                let sql = format!("CALL {table}_acquire($1, $2, $3, $4, $5)");
                let hint = fence.map(i64::from);
                let values: Parameters<'_> = &[
                    names,
                    token,
                    (&millis(ttl), Type::INT8),
                    (&hint, Type::INT8),
                    ticket,
                ];
                self.query(&sql, values, read).await
            }
            Operation::RaiseFence(fence) => {
                let sql = format!("CALL {table}_raise_fence($1, $2, $3)");
                self.query(&sql, &[names, token, (&i64::from(fence), Type::INT8)], read)
                    .await
            }
            Operation::Extend { ttl } => {
                let sql = format!("CALL {table}_extend($1, $2, $3)");
                self.query(&sql, &[names, token, (&millis(ttl), Type::INT8)], read)
                    .await
            }
            Operation::Release { notify } => {
                let sql = format!("CALL {table}_release($1, $2, $3, $4)");
                self.query(&sql, &[names, token, (&notify, Type::BOOL), ticket], read)
                    .await
            }
            _ => Err(NodeError::unsupported(self.label())),
        }
    }

    async fn inspect(&self, resource: &Resource) -> Result<KeyState, NodeError> {
        self.read(resource, replies::key_state).await
    }

    fn connect(&self) -> Option<BoxFuture<'_, Result<(), NodeError>>> {
        if self
            .requests
            .current()
            .is_some_and(|checked| checked.is_usable())
        {
            return None;
        }
        Some(self.requests.get().map_ok(drop).boxed())
    }

    fn info(&self) -> NodeInfo {
        let mut info = NodeInfo::new()
            .with(Capability::MultiLock)
            .with(Capability::Fencing)
            .with(Capability::Queue)
            .with(Capability::Admin);
        if self.listener.is_some() {
            info = info.with(Capability::Notifications);
        }
        if let Some(checked) = self.requests.current() {
            info = info.with_server_id(Some(checked.facts.id));
            if checked.facts.delays_writes {
                info = info.with_delayed_writes();
            }
        }
        info
    }

    async fn subscribe(
        &self,
        resource: &Resource,
    ) -> Result<BoxStream<'static, Notification>, NodeError> {
        let Some(listener) = &self.listener else {
            return Err(NodeError::unsupported(self.label()));
        };
        listener.get().await?.subscribe(resource).await
    }

    async fn leave_queue(&self, resources: &ResourceSet, ticket: Ticket) -> Result<(), NodeError> {
        let sql = format!("CALL {}_leave_queue($1, $2)", self.table);
        let values: Parameters<'_> = &[
            (&names(resources), Type::BYTEA_ARRAY),
            (&ticket.to_string(), Type::TEXT),
        ];
        self.query(&sql, values, |_| Some(())).await
    }

    async fn queue_length(&self, resource: &Resource) -> Result<usize, NodeError> {
        self.read(resource, replies::queue_length).await
    }

    async fn list(&self, prefix: &str, from: Option<&Cursor>) -> Result<LockPage, NodeError> {
        let table = &self.table;
        let sql = format!(
            "SELECT id, name, {STATE} \
             FROM (SELECT id, name FROM {table} WHERE id > $1 ORDER BY id LIMIT {PAGE}) AS page, \
             {table}_read(name, clock_timestamp()) ORDER BY id"
        );
        let after = from.map_or(&[][..], Cursor::as_bytes);
        let read = |rows: &[Row]| {
            let mut page = LockPage::default();
            for row in rows {
                page.locks.extend(replies::entry(row)?);
            }
            page.locks
                .retain(|lock| lock.resource.as_str().starts_with(prefix));
            if let Some(last) = rows.get(PAGE - 1) {
                page.next = Some(Cursor::new(replies::column::<&[u8]>(last, "id")?));
            }
            Some(page)
        };
        self.query(&sql, &[(&after, Type::BYTEA)], read).await
    }

    async fn reset(&self, resource: &Resource) -> Result<Option<Token>, NodeError> {
        let sql = format!("CALL {}_reset($1)", self.table);
        let name = resource.as_str().as_bytes();
        self.query(&sql, &[(&name, Type::BYTEA)], |rows| {
            replies::holder(rows.first()?)
        })
        .await
    }
}

impl Usable for Checked {
    fn is_usable(&self) -> bool {
        self.session.is_usable()
    }
}

fn request_slot(
    connector: Connector,
    label: &Arc<str>,
    table: &Arc<Table>,
    config: &PostgresConfig,
) -> Slot<Checked> {
    let PostgresConfig {
        connect_timeout,
        response_timeout,
        is_strict,
        ..
    } = *config;
    let shared = Arc::new((connector, Arc::clone(label), Arc::clone(table)));
    Slot::new(Arc::clone(label), connect_timeout, move || {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (connector, label, table) = &*shared;
            let connection = connector.connect(label).await?;
            let facts = handshake(&connection, label, table).await?;
            if is_strict && facts.delays_writes {
                let reason = "it can lose locks in a crash: turn on synchronous_commit and fsync";
                return Err(error::not_sent(label, FailureKind::Misconfigured, reason));
            }
            let session = Session::new(Arc::clone(label), connection, response_timeout);
            Ok(Checked { session, facts })
        })
    })
}

fn listener_slot(
    server: Server,
    label: &Arc<str>,
    table: &Arc<Table>,
    config: &PostgresConfig,
) -> Slot<Listener> {
    let PostgresConfig {
        connect_timeout,
        response_timeout,
        ..
    } = *config;
    let shared = Arc::new((server, Arc::clone(label), Arc::clone(table)));
    Slot::new(Arc::clone(label), connect_timeout, move || {
        let shared = Arc::clone(&shared);
        Box::pin(async move {
            let (server, label, table) = &*shared;
            Listener::open(server, Arc::clone(label), table, response_timeout).await
        })
    })
}

/// Names are sent as bytes, because `text` cannot contain NUL.
fn names(resources: &ResourceSet) -> Vec<&[u8]> {
    resources
        .iter()
        .map(|resource| resource.as_str().as_bytes())
        .collect()
}

fn millis(ttl: Ttl) -> i64 {
    // Lossless: a TTL is at most a hundred years.
    ttl.as_millis().cast_signed()
}

/// The columns that describe the state of a lock.
const STATE: &str = "holder, reserved, remaining, cardinality(waiting) AS queue_length";

/// How many rows one page of a listing searches.
const PAGE: usize = 200;
