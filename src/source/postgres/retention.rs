//! Reports the WAL that a slot retains, and drops slots.

use super::server::standbys::{RUNNING_XIDS, XidSample};
use super::source::PostgresSource;
use crate::postgres::error::{SourceFailure, fatal};
use crate::postgres::server::inspect::{self, Slot};
use crate::postgres::server::session::SourceSessions;
use crate::postgres::server::slot;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use untorn_api::source::SourceError;
use untorn_capture::triggers::{self, Triggers};
use untorn_core::flow::Retention;
use untorn_pg_client::{Failure, Sql};

/// Attempts to drop a slot whose reader was terminated. The reader may take a while to exit, or
/// reconnect immediately.
const DROP_ATTEMPTS: u32 = 50;
const DROP_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The result of dropping a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DropOutcome {
    Dropped,
    NotFound,
}

/// How soon the drop is retried after terminating the reader: sooner than any reader reconnects.
const READER_EXIT_WAIT: Duration = Duration::from_millis(2);

impl PostgresSource {
    /// Drops the event triggers that write notes, if any. They do no harm, so a failure is only
    /// logged.
    pub async fn drop_event_triggers(&self) {
        let dropped = async {
            let mut sql = self.target.sql().await?;
            Triggers::read(&sql, self.target.user()).await?.uninstall(&mut sql).await
        };
        if let Err(Failure { message, .. }) = dropped.await {
            let schema = format!("{}{}", triggers::PREFIX, self.target.user());
            tracing::warn!(
                server = self.target.name(),
                cause = message,
                schema,
                "could not drop the event triggers; drop their schema"
            );
        }
    }

    #[must_use]
    pub fn slot(&self) -> &str {
        &self.options.slot
    }

    /// Drops the slot. An active slot is dropped only with `force`, which terminates its reader.
    ///
    /// # Errors
    /// The slot could not be dropped.
    pub async fn drop_slot(&self, force: bool) -> Result<DropOutcome, SourceError> {
        let label = self.target.label();
        let name = &self.options.slot;
        let stop = |text: String| Err(fatal(&label, text));
        let to_error = |failure: Failure| failure.to_source_error(&label);
        let mut sql = self.target.session().await?;
        for _ in 0..DROP_ATTEMPTS {
            let found = inspect::inspect(&sql, &self.options.publication, name)
                .await
                .map_err(to_error)?
                .slot;
            let Some(Slot { plugin, database, active_pid, two_phase, .. }) = found else {
                return Ok(DropOutcome::NotFound);
            };

            // `force` overrides this check, but never drops a slot of another plugin or database.
            if plugin == "pgoutput" && !two_phase && !force {
                return stop(format!(
                    "slot {name:?} has no two-phase decoding, like the slots of Patroni and \
                     Debezium; if it is unused, use --force"
                ));
            }
            if plugin != "pgoutput" || database != self.target.database() {
                return stop(format!(
                    "slot {name:?} was not created by untorn for this database (plugin \
                     {plugin:?}, database {database:?}); if it is not needed, run: SELECT \
                     pg_drop_replication_slot({});",
                    untorn_pg_client::literal(name)
                ));
            }

            match active_pid {
                Some(pid) if !force => {
                    return stop(format!(
                        "slot {name:?} is in use by process {pid}; stop untorn first, or use \
                         --force"
                    ));
                }
                Some(pid) => {
                    sql.query("SELECT pg_catalog.pg_terminate_backend($1)", &[&pid])
                        .await
                        .map_err(to_error)?;
                    // The process exits within milliseconds, and the reader reconnects soon after.
                    for _ in 0..DROP_ATTEMPTS {
                        tokio::time::sleep(READER_EXIT_WAIT).await;
                        match drop_now(&mut sql, name).await {
                            Err(failure) if failure.code == SqlState::OBJECT_IN_USE.code() => {}
                            dropped => {
                                return dropped.map(|()| DropOutcome::Dropped).map_err(to_error);
                            }
                        }
                    }
                }
                None => match drop_now(&mut sql, name).await {
                    // The reader has reconnected.
                    Err(failure) if force && failure.code == SqlState::OBJECT_IN_USE.code() => {}
                    dropped => return dropped.map(|()| DropOutcome::Dropped).map_err(to_error),
                },
            }
            tokio::time::sleep(DROP_RETRY_INTERVAL).await;
        }
        stop(format!(
            "slot {name:?} is in use again, because its reader reconnected; stop the reader first"
        ))
    }

    /// Drops a slot that this process created and whose copy failed: it would never be read, and
    /// would retain WAL. If it cannot be dropped now, the next start or `untorn source drop` drops
    /// it.
    pub(super) async fn drop_unfinished(&self) {
        if !self.has_unfinished_slot.swap(false, Ordering::AcqRel) {
            return;
        }

        // The lock keeps this process from dropping a slot that a successor is creating.
        let dropped = match slot::try_lock_creation(&self.target, &self.options.slot).await {
            Ok(Some(_creation_lock)) => self.drop_slot(true).await.map(drop),
            // The process that is creating the slot now drops the existing one.
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        if let Err(error) = dropped {
            tracing::warn!(
                %error,
                "an interrupted copy left its slot behind; remove it with `untorn source drop`"
            );
        }
    }

    /// Lets the slot advance if the stream counts as a synchronous standby. See `server::standbys`.
    pub(super) async fn release_commits(&self) -> Result<(), SourceError> {
        let positions = Arc::clone(&self.positions());
        if !positions.counts_as_standby() {
            return Ok(());
        }
        let position = positions.confirmable();
        let rows =
            self.query_followed(async |sql| sql.query_typed(RUNNING_XIDS, &[]).await).await?;
        if let Some(row) = rows.first() {
            let sample = XidSample { position, oldest: row.get("oldest"), next: row.get("next") };
            positions.observe_xids(sample);
        }
        Ok(())
    }

    /// Returns what the slot retains. Returns `None` before the slot exists and once it is lost,
    /// which stops the stream.
    pub(super) async fn slot_retention(&self) -> Result<Option<Retention>, SourceError> {
        let query = include_str!("retention.sql");
        let name = self.options.slot.clone();
        let rows =
            self.query(async |sql| sql.query_typed(query, &[(&name, Type::NAME)]).await).await?;
        let to_retention = |row: &tokio_postgres::Row| {
            let retained: Option<i64> = row.get("retained");
            let safe: Option<i64> = row.get("safe_wal_size");
            let status: &str = row.get("wal_status");
            // A slot that exceeds its limit survives only until the server's next checkpoint.
            let is_unreserved = status == "unreserved";
            Retention {
                retained: retained.and_then(|bytes| u64::try_from(bytes).ok()).unwrap_or_default(),
                safe: if is_unreserved {
                    Some(0)
                } else {
                    safe.map(|bytes| u64::try_from(bytes).unwrap_or_default())
                },
                prepared_oldest_seconds: row.get("prepared_seconds"),
            }
        };
        Ok(rows.first().map(to_retention))
    }
}

/// Makes one attempt to drop a slot. A missing slot counts as success.
async fn drop_now(sql: &mut Sql, name: &str) -> Result<(), Failure> {
    match sql.query("SELECT pg_catalog.pg_drop_replication_slot($1)", &[&name]).await {
        // A slot that was still being created is gone with its terminated session.
        Err(failure) if failure.code == SqlState::UNDEFINED_OBJECT.code() => Ok(()),
        dropped => dropped.map(drop),
    }
}
