//! Opens SQL and replication sessions on a source server.
//!
//! Every session gets the settings that the source's queries rely on. A connection pooler cannot
//! pass on a stream, so its errors are replaced with one that says so.

use super::citus;
use super::failover::ServerIdentity;
use super::wire::ReplicationSession;
use crate::postgres::error::SourceFailure;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use untorn_api::source::SourceError;
use untorn_pg_client::abandon::CONNECTION_CHECK;
use untorn_pg_client::login::Session;
use untorn_pg_client::{Failure, Sql, Target, pool, settings};

/// The settings of source sessions, in addition to those of all sessions.
const SOURCE_SETTINGS: [(&str, &str); 3] = [
    settings::QUALIFIED_NAMES,
    // These sessions only read, but must be able to create a slot.
    ("default_transaction_read_only", "off"),
    // Citus hides its shards from the catalog.
    ("citus.show_shards_for_app_name_prefixes", "*"),
];

/// Caps `wal_sender_timeout` at 60 s. While a server skips unpublished changes, it reads status
/// updates only after half of that timeout. Without a timeout, a silently dead connection keeps its
/// slot in use for hours.
const CAP_SENDER_TIMEOUT: &str =
    "SELECT pg_catalog.set_config(name, '60s', false) FROM pg_catalog.pg_settings
     WHERE name = 'wal_sender_timeout' AND setting::int NOT BETWEEN 1 AND 60000";

/// The sessions that a source opens on a [`Target`].
#[allow(async_fn_in_trait, reason = "`Target` is the only implementor, and its futures are `Send`")]
pub trait SourceSessions {
    /// Opens an SQL session. Its statements are canceled if it is dropped, so none may be a commit
    /// that waits for a standby.
    async fn session(&self) -> Result<Sql, SourceError>;

    /// Opens a replication session. A command fails if it cannot acquire a lock within
    /// `lock_timeout`.
    async fn replication(&self, lock_timeout: Duration) -> Result<ReplicationSession, SourceError>;

    /// Like [`Self::replication`], and reads the server's identity.
    async fn identified(
        &self,
        lock_timeout: Duration,
    ) -> Result<(ReplicationSession, ServerIdentity), SourceError>;
}

impl SourceSessions for Target {
    async fn session(&self) -> Result<Sql, SourceError> {
        let session = self.cancelable_sql(&SOURCE_SETTINGS).await;
        session.map_err(|failure| {
            let failure =
                if pool::is_pooler_rejection(&failure) { pooler_error("") } else { failure };
            failure.to_source_error(&self.label())
        })
    }

    async fn replication(&self, lock_timeout: Duration) -> Result<ReplicationSession, SourceError> {
        open_replication(self, lock_timeout)
            .await
            .map_err(|failure| failure.to_source_error(&self.label()))
    }

    async fn identified(
        &self,
        lock_timeout: Duration,
    ) -> Result<(ReplicationSession, ServerIdentity), SourceError> {
        let mut session = self.replication(lock_timeout).await?;
        let identity = ServerIdentity::identify(&mut session).await;
        Ok((session, identity.map_err(|failure| failure.to_source_error(&self.label()))?))
    }
}

async fn open_replication(
    target: &Target,
    lock_timeout: Duration,
) -> Result<ReplicationSession, Failure> {
    let lock_timeout = lock_timeout.as_millis().to_string();
    // A walsender watches its socket itself. The check would wake it for as long as it streams.
    let own_settings = [("lock_timeout", lock_timeout.as_str()), (CONNECTION_CHECK, "0")];
    let settings = [&SOURCE_SETTINGS[..], &own_settings].concat();
    let settings = format!("{} UNION ALL {CAP_SENDER_TIMEOUT}", settings::statement(&settings));
    let (mut session, process) = match target.open::<ReplicationSession>(Some(&settings)).await {
        // The response of PgBouncer before version 1.23, and of other poolers.
        Err(failure) if failure.message.contains("unsupported startup parameter") => {
            return Err(pooler_error(&format!(" ({})", failure.message)));
        }
        opened => opened?,
    };

    // A pooler may accept the login, but open an ordinary SQL session. It reports a made-up PID at
    // login, and a replication command then shows which kind of session this is.
    if session.backend_pid() != process {
        session.command("IDENTIFY_SYSTEM").await.map_err(|_| pooler_error(""))?;
        session.command(&settings).await?;
    }
    session.cancel_on_abandon();
    citus::use_plain_decoder(&mut session).await?;
    Ok(session)
}

/// Returns the error for a URL that leads to a connection pooler. `detail` is the pooler's own
/// message.
fn pooler_error(detail: &str) -> Failure {
    let message = format!(
        "the URL points to a connection pooler (such as PgBouncer, Supavisor, pgcat or RDS \
         Proxy), but changes can only be read from the server itself: specify the server's \
         address{detail}"
    );
    Failure::new(SqlState::PROTOCOL_VIOLATION.code(), message)
}
