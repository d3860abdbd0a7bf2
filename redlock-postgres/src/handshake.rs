//! Inspects the server after connecting, and decides whether the node may create its objects there.

use std::sync::Arc;

use redlock_core::{FailureKind, ServerId};
use serde_json::Value;

use crate::{
    client::{ClientError, Connection},
    config::Settings,
    table::Table,
};

/// The result of `handshake.sql`.
#[derive(Clone)]
pub(crate) struct ServerInfo {
    pub(crate) id: ServerId,
    /// Stable across restarts and failovers, but changes if the database is dropped and recreated.
    pub(crate) database_id: Arc<str>,
    /// The warning to show if we're a superuser and an ordinary role can modify the code we run.
    pub(crate) untrusted_role: Option<Arc<str>>,
    /// Whether a crash can undo a commit.
    pub(crate) has_non_durable_commits: bool,
    /// Whether an earlier commit on the table has been stuck for several seconds.
    pub(crate) is_stalled: bool,
    pub(crate) has_table: bool,
    has_format: bool,
    has_routines: bool,
    may_create: bool,
    publishes_new_tables: bool,
}

impl ServerInfo {
    /// Queries the server and rejects it if it's unusable. This doesn't call any of our routines.
    pub(crate) async fn read(
        connection: &mut dyn Connection,
        settings: &Settings,
    ) -> Result<Self, ClientError> {
        let table = &settings.table;
        let invalid = ClientError::invalid_result;
        let text = connection.script(&table.handshake_sql()).await?;
        let json: Value =
            serde_json::from_str(&text.ok_or_else(invalid)?).map_err(|_| invalid())?;
        let flag = |name: &str| json[name].as_bool().ok_or_else(invalid);
        if flag("is_standby")? {
            let reason = "the server is a standby: connect to the primary";
            return Err(ClientError::new(FailureKind::Rejected, reason));
        }
        if flag("is_read_only")? {
            let reason = "the database is read-only: turn off default_transaction_read_only";
            return Err(ClientError::new(FailureKind::Rejected, reason));
        }
        let untrusted_role = untrusted_role_warning(&json["untrusted_role"], table);
        if let Some(warning) = &untrusted_role
            && settings.rejects_untrusted_roles
        {
            return Err(ClientError::misconfigured(warning));
        }
        // Servers cloned from the same disk share a system identifier, so use the start time
        // instead.
        let started = json["started"].as_u64().ok_or_else(invalid)?;
        Ok(Self {
            id: ServerId::new(started.into()),
            database_id: json["database"].as_str().ok_or_else(invalid)?.into(),
            untrusted_role: untrusted_role.map(Arc::from),
            has_non_durable_commits: flag("delays_writes")?,
            is_stalled: flag("is_stalled")?,
            has_table: flag("has_table")?,
            has_format: flag("has_format")?,
            has_routines: flag("has_routines")?,
            may_create: flag("may_create")?,
            publishes_new_tables: flag("publishes_new_tables")?,
        })
    }

    pub(crate) const fn is_installed(&self) -> bool {
        self.has_format && self.has_routines
    }

    /// Checks that the missing objects can be created safely.
    pub(crate) fn check_can_install(&self, table: &Table) -> Result<(), ClientError> {
        if self.has_table && !self.has_format {
            Err(ClientError::misconfigured(format!(
                "the table {table} belongs to an incompatible version of redlocks or to another \
                 application: update redlocks, or choose another schema with {SCHEMA_HINT}"
            )))
        } else if !self.has_table && self.publishes_new_tables {
            Err(ClientError::misconfigured(format!(
                "the table {table} is missing, and creating it would add it to a publication, \
                 stopping replication to subscribers without it: {INSTALL_HINT}, first on each \
                 subscriber and then on the publisher"
            )))
        } else if self.may_create {
            Ok(())
        } else {
            Err(install_error(
                table,
                "this role is not allowed to create them",
            ))
        }
    }
}

fn untrusted_role_warning(role: &Value, table: &Table) -> Option<String> {
    let name = role["name"].as_str()?;
    let rights = role["rights"].as_str()?;
    Some(format!(
        "the role {name:?} can change the routines or triggers of the table {table}, making them \
         unsafe to run as a superuser: connect as an ordinary role, or revoke {rights}"
    ))
}

pub(crate) fn install_error(table: &Table, reason: &str) -> ClientError {
    ClientError::misconfigured(format!(
        "the table {table} or its routines are missing, and {reason}: {INSTALL_HINT}, or choose a \
         schema that this role owns with {SCHEMA_HINT}"
    ))
}

/// Returns the error for objects that have disappeared. It's transient, since a restore may be
/// about to bring them back.
pub(crate) fn removed_error(table: &Table) -> ClientError {
    let reason = format!(
        "the table {table} or its routines have been removed: unless a restore is in progress, \
         restart the application or {INSTALL_HINT}"
    );
    ClientError::new(FailureKind::Rejected, reason)
}

pub(crate) const INSTALL_HINT: &str = "have an administrator run the output of `redlock sql`";

const SCHEMA_HINT: &str = "`?schema=NAME` (for a pool: `PostgresConfig::schema`)";
