//! How local transactions access the leader and the tablets.
//!
//! All transactions and subscriptions of one leader share a `LocalContext`. This module also
//! converts the errors of tablets and readers to the `LocalError` that clients see.

use super::shared::{LocalCatalog, LocalCommand, LocalReply, LocalShared};
use super::table::AnyTable;
use crate::leader::{LeaderCommand, LeaderHandle};
use crate::reader::{NotReady, READ_RETRY_DELAY, Reader};
use crate::tablets::Tablet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};
use untorn_api::tablet::TabletError;
use untorn_api::tablet::change_log::ChangeLog;
use untorn_core::local::{LocalError, Reason};
use untorn_core::pg_text::timestamp;
use untorn_core::record::{HybridTime, TableId, table_name};
use untorn_core::router::Router;

/// The handles through which local transactions access the leader and the tablets.
pub(super) struct LocalContext {
    pub(super) shared: Arc<LocalShared>,
    pub(super) leader: LeaderHandle,
    pub(super) reader: Reader,
    pub(super) router: Router,
    /// The replica tablets in the order of the tablet map, to which `tablet_index` refers.
    pub(super) tablets: Vec<Tablet>,
}

impl LocalContext {
    /// Sends a command to the leader's task and waits for its reply.
    pub(super) async fn request<T>(
        &self,
        command: impl FnOnce(LocalReply<T>) -> LocalCommand,
    ) -> Result<T, LocalError> {
        let (reply, response) = oneshot::channel();
        self.leader.send(LeaderCommand::Local(command(reply))).await;
        let message =
            "the leader exited before responding, so the outcome is unknown; query the next leader";
        response.await.unwrap_or_else(|_| Err(Reason::OutcomeUnknown.error(message)))
    }

    /// Converts an unknown outcome into a retryable error, for a command that is harmless to
    /// repeat.
    pub(super) fn into_retryable(error: LocalError) -> LocalError {
        if error.reason == Reason::OutcomeUnknown {
            Reason::Unavailable.error("the leader has exited; try again")
        } else {
            error
        }
    }

    /// Looks up a table. An unqualified name is searched for among the local tables, then in
    /// `public`.
    pub(super) fn table(&self, catalog: &LocalCatalog, name: &str) -> Result<AnyTable, LocalError> {
        let local_schema = &self.shared.settings.schema;
        let local = catalog.get(name).or_else(|| catalog.get(&*table_name(local_schema, name)));
        if let Some(layout) = local {
            return Ok(AnyTable::Local(Arc::clone(layout)));
        }
        let schema =
            self.reader.table(name).or_else(|| self.reader.table(&table_name("public", name)));
        let replicated = schema.and_then(|schema| self.replicated(schema.table));
        replicated.ok_or_else(|| {
            // The name comes from a client, and may be arbitrarily long.
            let name: String = name.chars().take(200).collect();
            Reason::UnknownTable
                .error(format!("table {name:?} does not exist; create it, or see ListTables"))
        })
    }

    /// Returns the replicated table with this ID, even if it was dropped.
    pub(super) fn replicated(&self, table: TableId) -> Option<AnyTable> {
        AnyTable::replicated(self.reader.schemas().tables().nth(table.0 as usize)?)
    }

    /// Returns the index of the tablet that stores a key.
    pub(super) fn tablet_index(&self, table: TableId, key: &[u8]) -> Result<usize, LocalError> {
        self.router
            .tablet_index(table, key)
            .ok_or_else(|| Reason::Unavailable.error("the replica has no tablets"))
    }

    /// Returns the ID, as text, and the change stream of each tablet that has one.
    pub(super) fn change_logs(&self) -> Vec<(String, Arc<dyn ChangeLog>)> {
        self.tablets
            .iter()
            .filter_map(|tablet| Some((tablet.id.to_string(), tablet.leader.change_log()?)))
            .collect()
    }

    /// Returns a time that no commit in the transaction log exceeds, replicated or local.
    pub(super) async fn newest_commit(&self) -> Result<HybridTime, LocalError> {
        let newest = self.leader.query(|coordinator, _| {
            coordinator.state().commits.last_time.max(coordinator.state().commits.local.last().time)
        });
        newest.await.map_err(|error| Reason::Unavailable.error(error.to_string()))
    }
}

/// Retries a call to a tablet that does not respond, until the timeout.
pub(super) async fn retry_tablet_call<T, F: Future<Output = Result<T, TabletError>>>(
    timeout: Duration,
    call: impl Fn() -> F,
) -> Result<T, TabletError> {
    let started_at = Instant::now();
    loop {
        match call().await {
            Err(TabletError::Indeterminate(_)) if started_at.elapsed() < timeout => {
                sleep(READ_RETRY_DELAY).await
            }
            result => return result,
        }
    }
}

/// Adds a readable timestamp to the hybrid time in a tablet's description of a read point.
fn describe_time(point: &str) -> String {
    // For a replicated table, the text has the position before the time.
    let last_word = point.rsplit(' ').next().unwrap_or(point);
    match last_word.parse::<HybridTime>() {
        Ok(time) => format!("{} ({time})", timestamp::utc(time.micros())),
        Err(_) => point.to_owned(),
    }
}

/// Converts a tablet's error for the client of a transaction.
pub(super) fn tablet_error(tablet: &Tablet, error: &TabletError) -> LocalError {
    let TabletError::TooOld { requested, oldest } = error else {
        return Reason::Unavailable.error(format!("replica tablet {}: {error}", tablet.name));
    };
    let requested = describe_time(requested);
    let oldest = describe_time(oldest);
    Reason::TimeNotKept.error(format!(
        "versions as of {requested} were garbage-collected; the oldest available time is {oldest}"
    ))
}

impl From<NotReady> for LocalError {
    fn from(error: NotReady) -> Self {
        if error.is_transient() {
            Reason::Unavailable.error(format!("not ready: {error}"))
        } else {
            Reason::TimeNotKept.error(error.to_string())
        }
    }
}
