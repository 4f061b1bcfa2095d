//! A source server's sessions: for SQL, and for replication commands.

use super::citus;
use super::wire::ReplicationSession;
use crate::postgres::login::Session;
use crate::postgres::{Failure, Sql, Target, pool, settings};
use crate::source::SourceError;
use std::time::Duration;

/// What sessions with a source set beside what all do.
const SOURCE: [(&str, &str); 3] = [
    settings::IN_FULL,
    // They only read, and a slot can be created all the same.
    ("default_transaction_read_only", "off"),
    // Citus hides its shards from the catalog.
    ("citus.show_shards_for_app_name_prefixes", "*"),
];

/// While a server passes over what is not published, it reads our answers only after half of its timeout; and without one a
/// connection that died without a word keeps its slot in use for hours.
const HEARS_US: &str = "SELECT pg_catalog.set_config(name, '60s', false) FROM pg_catalog.pg_settings
     WHERE name = 'wal_sender_timeout' AND setting::int NOT BETWEEN 1 AND 60000";

impl Target {
    /// A session for SQL.
    ///
    /// # Errors
    /// Why there is none, as a stream reports it.
    pub async fn session(&self) -> Result<Sql, SourceError> {
        let session = self.sql_with(&SOURCE).await;
        session.map_err(|failure| if pool::is_refused(&failure) { pooled("") } else { failure }.at(&self.label()))
    }

    /// A session for replication commands; a lock that cannot be had within `lock_timeout` fails its command.
    ///
    /// # Errors
    /// Why there is none, as a stream reports it.
    pub async fn replication(&self, lock_timeout: Duration) -> Result<ReplicationSession, SourceError> {
        self.replicating(lock_timeout).await.map_err(|failure| failure.at(&self.label()))
    }

    async fn replicating(&self, lock_timeout: Duration) -> Result<ReplicationSession, Failure> {
        let (mut session, process) = match self.open::<ReplicationSession>().await {
            // What PgBouncer answers before version 1.23, and others for good.
            Err(failure) if failure.message.contains("unsupported startup parameter") => {
                return Err(pooled(&format!(" ({})", failure.message)));
            }
            opened => opened?,
        };
        // A pooler may let a session in as one for SQL.
        if session.process() != process && session.command("IDENTIFY_SYSTEM").await.is_err() {
            return Err(pooled(""));
        }
        let lock_timeout = lock_timeout.as_millis().to_string();
        let settings = [&SOURCE[..], &[("lock_timeout", &lock_timeout)]].concat();
        session.command(&settings::set(&settings)).await?;
        session.command(HEARS_US).await?;
        citus::use_plain_decoder(&mut session).await?;
        Ok(session)
    }
}

/// A URL that no changes can be read from, with what was said there.
fn pooled(said: &str) -> Failure {
    let message = format!(
        "the URL leads to a connection pooler (PgBouncer, Supavisor, pgcat, RDS Proxy or the like), and changes can only be read from \
         the server itself: write its own address{said}"
    );
    Failure::new("08P01", message)
}
