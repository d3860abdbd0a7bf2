//! Checks a server before it votes, and creates the table.

use redlock_core::{FailureKind, NodeError, ServerId};
use tokio_postgres::{Client, types::Type};

use crate::{
    error,
    table::{REQUESTS, Table},
};

/// What a new connection has found out about its server.
#[derive(Clone, Copy)]
pub(crate) struct ServerFacts {
    pub(crate) id: ServerId,
    /// Whether a commit can return before it is on the disk.
    pub(crate) delays_writes: bool,
}

pub(crate) async fn handshake(
    client: &Client,
    label: &str,
    table: &Table,
) -> Result<ServerFacts, NodeError> {
    let failed = |error| error::of_connecting(label, &error);
    // Copies of one disk have the same system identifier, so the start time identifies the server.
    let sql = "SELECT pg_is_in_recovery(),
        (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint,
        'off' IN (current_setting('synchronous_commit'), current_setting('fsync')),
        to_regclass($1) IS NOT NULL AND to_regproc($1 || '_reset') IS NOT NULL,
        quote_ident(current_user),
        current_setting('transaction_read_only')::boolean";
    let name = table.to_string();
    let row = client
        .query_typed_one(sql, &[(&name, Type::TEXT)])
        .await
        .map_err(failed)?;
    let is_standby: bool = row.try_get(0).map_err(failed)?;
    let started: i64 = row.try_get(1).map_err(failed)?;
    let delays_writes: bool = row.try_get(2).map_err(failed)?;
    let has_table: bool = row.try_get(3).map_err(failed)?;
    let role: &str = row.try_get(4).map_err(failed)?;
    let is_read_only: bool = row.try_get(5).map_err(failed)?;
    if is_standby {
        return Err(error::not_sent(
            label,
            FailureKind::Rejected,
            "the server is a standby: connect to the primary",
        ));
    }
    if is_read_only {
        let reason = "the database is read-only: turn off default_transaction_read_only";
        return Err(error::not_sent(label, FailureKind::Rejected, reason));
    }
    if !has_table {
        create_table(client, label, table, role).await?;
    }
    Ok(ServerFacts {
        id: ServerId::new(started.unsigned_abs().into()),
        delays_writes,
    })
}

async fn create_table(
    client: &Client,
    label: &str,
    table: &Table,
    role: &str,
) -> Result<(), NodeError> {
    let setup = table.setup_sql();
    // Processes that start together take turns. All statements are one transaction.
    let sql = format!("SELECT pg_advisory_xact_lock({REQUESTS}, -1);\n{setup}");
    let Err(cause) = client.batch_execute(&sql).await else {
        return Ok(());
    };
    let error = error::of_connecting(label, &cause);
    if !error.kind().is_permanent() {
        return Err(error);
    }
    let cause = error::describe(&cause);
    Err(error.with_source(format!(
        "the table {table} could not be created: {cause}; run this SQL as an administrator:\n\n\
         {setup}\nGRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO {role};\n"
    )))
}
