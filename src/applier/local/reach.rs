//! How local transactions reach the leader and the tablets.

use super::book::{LocalBook, LocalCatalogue, LocalCommand, LocalReply};
use super::table::AnyTable;
use crate::applier::leader::{LeaderCommand, LeaderHandle};
use crate::applier::reader::{ASKED_AGAIN_AFTER, NotReady, Reader};
use crate::applier::tablets::Tablet;
use crate::coordinator::ReadPoint;
use crate::limits::LOCAL_STORE_PATIENCE;
use crate::local::{LocalError, Reason};
use crate::postgres::timestamp;
use crate::record::{HybridTime, LogPosition, TableId, table_name};
use crate::router::Router;
use crate::tablet::change_log::ChangeLog;
use crate::tablet::{LocalRead, LocalRows, TabletError};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

pub(super) struct Reach {
    pub(super) book: Arc<LocalBook>,
    pub(super) leader: LeaderHandle,
    pub(super) reader: Reader,
    pub(super) router: Router,
    /// In the map's order.
    pub(super) tablets: Vec<Tablet>,
}

impl Reach {
    pub(super) async fn ask<T>(&self, command: impl FnOnce(LocalReply<T>) -> LocalCommand) -> Result<T, LocalError> {
        let (reply, answer) = oneshot::channel();
        self.leader.send(LeaderCommand::Local(command(reply))).await;
        let ended = "the leader ended before it answered, so this may have happened; ask the next one";
        answer.await.unwrap_or_else(|_| Err(Reason::OutcomeUnknown.error(ended)))
    }

    /// The error of a command that does not matter if it has happened.
    pub(super) fn changed_nothing(error: LocalError) -> LocalError {
        if error.reason == Reason::OutcomeUnknown {
            Reason::Unavailable.error("the leader has ended; try again")
        } else {
            error
        }
    }

    /// A name without a schema is looked for among the tables of one's own, then in `public`.
    pub(super) fn table(&self, own: &LocalCatalogue, name: &str) -> Result<AnyTable, LocalError> {
        if let Some(shape) = own.get(name).or_else(|| own.get(&*table_name(&self.book.settings.schema, name))) {
            return Ok(AnyTable::Local(Arc::clone(shape)));
        }
        let schema = self.reader.table(name).or_else(|| self.reader.table(&table_name("public", name)));
        let replicated = schema.and_then(|schema| self.replicated(schema.table));
        replicated.ok_or_else(|| {
            let name: String = name.chars().take(200).collect();
            Reason::UnknownTable.error(format!("there is no table {name:?}; create it, or see ListTables"))
        })
    }

    pub(super) fn replicated(&self, table: TableId) -> Option<AnyTable> {
        AnyTable::replicated(self.reader.schemas().tables().nth(table.0 as usize)?)
    }

    /// The place of a key's tablet.
    pub(super) fn place_of(&self, table: TableId, key: &[u8]) -> Result<usize, LocalError> {
        self.router.place(table, key).ok_or_else(|| Reason::Unavailable.error("the replica has no tablets"))
    }

    /// That every tablet knows tables of one's own. One that did not would stop at their first item, and replication with it.
    pub(super) async fn check_tablets(&self) -> Result<(), LocalError> {
        let at = ReadPoint { position: LogPosition(0), time: HybridTime::MAX };
        let nothing =
            LocalRead { table: TableId(u32::MAX), at, rows: LocalRows::Keys { keys: Vec::new(), whole: false } };
        for tablet in &self.tablets {
            let read = patiently(LOCAL_STORE_PATIENCE, || tablet.leader.read_local(nothing.clone())).await;
            read.map_err(|error| {
                let cause = tablet_error(tablet, &error);
                Reason::Unavailable.error(format!("{cause}; every tablet server must run, and be as new as the daemon"))
            })?;
        }
        Ok(())
    }

    pub(super) fn change_logs(&self) -> Vec<(String, Arc<dyn ChangeLog>)> {
        self.tablets.iter().filter_map(|tablet| Some((tablet.id.to_string(), tablet.leader.change_log()?))).collect()
    }

    pub(super) async fn newest_commit(&self) -> Result<HybridTime, LocalError> {
        let newest = self
            .leader
            .query(|coordinator, _| coordinator.state().last_time.max(coordinator.state().local.last().time));
        newest.await.map_err(|error| Reason::Unavailable.error(error.to_string()))
    }
}

/// Asks a tablet again while it does not answer.
pub(super) async fn patiently<T, F: Future<Output = Result<T, TabletError>>>(
    patience: Duration,
    call: impl Fn() -> F,
) -> Result<T, TabletError> {
    let begun = Instant::now();
    loop {
        match call().await {
            Err(TabletError::Indeterminate(_)) if begun.elapsed() < patience => sleep(ASKED_AGAIN_AFTER).await,
            answer => return answer,
        }
    }
}

pub(super) fn tablet_error(tablet: &Tablet, error: &TabletError) -> LocalError {
    let TabletError::TooOld { asked, kept } = error else {
        return Reason::Unavailable.error(format!("replica tablet {}: {error}", tablet.name));
    };
    // Of a replicated table the position stands before the time.
    let [asked, kept] =
        [asked, kept].map(|point| match point.rsplit(' ').next().and_then(|time| time.parse::<HybridTime>().ok()) {
            Some(time) => format!("{} ({time})", timestamp::utc(time.micros())),
            None => point.clone(),
        });
    Reason::TimeNotKept.error(format!("versions of {asked} were collected; the oldest time that is left is {kept}"))
}

impl From<NotReady> for LocalError {
    fn from(error: NotReady) -> Self {
        if error.passes() {
            Reason::Unavailable.error(format!("not ready: {error}"))
        } else {
            Reason::TimeNotKept.error(error.to_string())
        }
    }
}
