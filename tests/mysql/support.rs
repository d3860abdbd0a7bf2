//! Helpers for setting up MySQL nodes, users, tables and transactions.

use redlock_testkit::NodeExt;
use redlocks::{
    Redlock,
    mysql::MySqlStore,
    node::{NodeError, Resource, Token, Ttl, Vote},
    records::RecordNode,
};
use redlocks_tests::{backend::PASSWORD, mysql::MySql};
pub(crate) use redlocks_tests::{
    mysql::key_literal,
    timeouts::{HOUR, LONG, MS, builder, wait_until},
};
use sqlx::{Connection, Executor, MySqlConnection};
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

pub(crate) fn open(url: &str) -> RecordNode {
    RecordNode::new(MySqlStore::open(url).unwrap())
}

/// Returns a client with its own connections, standing in for a separate process.
pub(crate) fn redlock(url: &str) -> Redlock {
    builder().node(open(url)).build().unwrap()
}

pub(crate) fn resource(name: &str) -> Resource {
    Resource::new(name).unwrap()
}

/// Sends an acquire request with a one-hour TTL.
pub(crate) async fn acquire(
    node: &RecordNode,
    name: &str,
    holder: &str,
) -> Result<Vote, NodeError> {
    let token = Token::from_bytes(holder).unwrap();
    node.acquire(resource(name), &token, Ttl::new(HOUR).unwrap())
        .await
}

/// Creates the lock table for `url`, as an administrator would.
pub(crate) fn create_table(server: &MySql, url: &str) {
    let store = MySqlStore::open(url).unwrap();
    server.sql(&store.setup_sql()).unwrap();
}

/// Creates the user `app` with the given database privileges and returns its URL.
pub(crate) fn create_user(server: &MySql, privileges: &str) -> String {
    let sql = format!(
        "DROP USER IF EXISTS app; CREATE USER app IDENTIFIED BY '{PASSWORD}';
        GRANT {privileges} ON shop.* TO app"
    );
    server.sql(&sql).unwrap();
    server.url_for("app", PASSWORD)
}

/// Runs `sql` in a new transaction and leaves the transaction open.
pub(crate) async fn begin_with(server: &MySql, sql: &str) -> MySqlConnection {
    let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
    connection.execute(&*format!("BEGIN; {sql}")).await.unwrap();
    connection
}

/// Returns the URL of a relay that replaces `from` with `to` in the text of every statement.
pub(crate) async fn rewrite_statements(
    server: &MySql,
    from: &'static str,
    to: &'static str,
) -> String {
    relay(server, move |body| match str::from_utf8(&body) {
        Ok(text) => Some(text.replace(from, to).into_bytes()),
        Err(_) => Some(body),
    })
    .await
}

/// Returns the URL of a relay that disconnects a client when it closes a prepared statement.
///
/// ProxySQL before 3.0.12 does that if the statement's reply is still outstanding. SQLx doesn't
/// wait for that reply, but a relay that checked for it would depend on which arrives first.
pub(crate) async fn reject_statement_close(server: &MySql) -> String {
    const COM_STMT_CLOSE: u8 = 0x19;
    relay(server, |body| match body[..] {
        [COM_STMT_CLOSE, _, _, _, _] => None,
        _ => Some(body),
    })
    .await
}

/// Returns the URL of a relay that passes each of a client's packets through `edit`, and
/// disconnects if that returns `None`.
async fn relay(
    server: &MySql,
    edit: impl Fn(Vec<u8>) -> Option<Vec<u8>> + Copy + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = format!("127.0.0.1:{}", server.port());
    let address = listener.local_addr().unwrap().to_string();
    let url = server.url().replace(&target, &address);
    tokio::spawn(async move {
        loop {
            let (client, _) = listener.accept().await.unwrap();
            let (mut requests, mut client) = client.into_split();
            let (mut replies, mut server) = TcpStream::connect(&target).await.unwrap().into_split();
            let replies = tokio::spawn(async move { io::copy(&mut replies, &mut client).await });
            tokio::spawn(async move {
                // Each packet starts with a three-byte length and a sequence number.
                while let Ok(header) = requests.read_u32_le().await {
                    let mut body = vec![0; header as usize & 0xff_ffff];
                    requests.read_exact(&mut body).await?;
                    let Some(body) = edit(body) else {
                        replies.abort();
                        break;
                    };
                    let header = header & 0xff00_0000 | u32::try_from(body.len()).unwrap();
                    let packet = [&header.to_le_bytes()[..], &body].concat();
                    server.write_all(&packet).await?;
                }
                io::Result::Ok(())
            });
        }
    });
    url
}
