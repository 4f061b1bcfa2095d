//! The decisions on tables of one's own. Who may commit is settled before, by [`crate::local::Ledger`].

use super::{Coordinator, Promise};
use crate::coordinator::log::{Item, LocalItem};
use crate::coordinator::state::ReadPoint;
use crate::limits;
use crate::record::{
    HybridTime, LocalColumn, LocalHorizon, LocalTable, LocalTransactionId, LogPosition, ReplicaTabletId, TableId,
    split_table_name,
};
use std::time::Duration;

/// The section `[local]` of the configuration.
#[derive(Clone, Debug, Hash, PartialEq, Eq)]
pub struct LocalSettings {
    pub schema: String,
    pub max_transaction_duration: Duration,
    pub max_versions: u32,
    /// How far the clock may lie behind the times that were given.
    pub max_clock_offset: Duration,
    /// Bytes of all writes that are not committed yet.
    pub memory: usize,
    /// See [`limits::LOCAL_RECENT_BYTES`]; the simulator has less, as of the next.
    pub recent_bytes: usize,
    /// See [`limits::LOCAL_RECORD_BYTES`].
    pub record_bytes: usize,
}

impl Default for LocalSettings {
    fn default() -> Self {
        Self {
            schema: "local".into(),
            max_transaction_duration: limits::LOCAL_TRANSACTION_DURATION,
            max_versions: limits::LOCAL_VERSIONS,
            max_clock_offset: limits::LOCAL_CLOCK_OFFSET,
            memory: limits::LOCAL_MEMORY_BYTES,
            recent_bytes: limits::LOCAL_RECENT_BYTES,
            record_bytes: limits::LOCAL_RECORD_BYTES,
        }
    }
}

/// Why a table is not created.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum NotCreated {
    Exists,
    /// A source brings this table of the same schema.
    SchemaIsReplicated(String),
    TooMany,
}

fn have_one_schema(one: &str, other: &str) -> bool {
    let schema = |name| split_table_name(name).map(|(schema, _)| schema);
    schema(one) == schema(other)
}

impl Coordinator {
    /// # Errors
    /// See [`NotCreated`].
    pub fn handle_local_created(
        &mut self,
        now: HybridTime,
        name: String,
        columns: Vec<LocalColumn>,
    ) -> Result<Promise<LocalTable>, NotCreated> {
        let state = self.state();
        let mut replicated = state.tables.all().filter_map(|table| state.tables.get(table));
        if let Some(table) = replicated.find(|table| have_one_schema(&table.name, &name)) {
            return Err(NotCreated::SchemaIsReplicated(table.name.clone()));
        }
        if state.local.tables.values().any(|table| table.name == name) {
            return Err(NotCreated::Exists);
        }
        let number = TableId::FIRST_LOCAL.0.checked_add(state.local.created);
        let number = number.filter(|_| state.local.tables.len() < limits::LOCAL_TABLES_MAX);
        let table = LocalTable { id: TableId(number.ok_or(NotCreated::TooMany)?), name, columns };
        self.log.add(now, Item::Local(LocalItem::Created(table.clone())));
        Ok(self.log.promise(table))
    }

    /// Why a source may not bring a table of this name.
    #[must_use]
    pub fn is_in_local_schema(&self, name: &str) -> Option<String> {
        let own = self.state().local.tables.values().find(|own| have_one_schema(&own.name, name))?;
        Some(format!(
            "the source brings {name}, and its schema is that of the tables of one's own, such as {}: leave the table out at the \
             source, or drop those and set local.schema to another name",
            own.name
        ))
    }

    /// Answers where and when the table is gone; `None` if it was before. `earliest` is the leader's time for it.
    pub fn handle_local_dropped(&mut self, now: HybridTime, earliest: HybridTime, table: TableId) -> Option<ReadPoint> {
        self.state().local.tables.get(&table)?;
        let tablets = self.map().tablets.iter().map(|tablet| tablet.id).collect();
        let time = self.local_time(earliest);
        Some(self.decide_local(now, LocalItem::Dropped { table, time, tablets }))
    }

    /// Commits a transaction whose provisional records are durable. Answers where and when.
    pub fn handle_local_commit(
        &mut self,
        now: HybridTime,
        earliest: HybridTime,
        transaction: LocalTransactionId,
        records: Vec<(ReplicaTabletId, u32)>,
    ) -> ReadPoint {
        // A tablet applies a large one record by record, once it has heard all that stands before.
        if records.iter().any(|(_, records)| *records > 1) {
            self.log.seal();
        }
        let time = self.local_time(earliest);
        self.decide_local(now, LocalItem::Committed { transaction, time, records })
    }

    pub fn handle_local_horizon(&mut self, now: HybridTime, horizon: LocalHorizon) -> LogPosition {
        self.log.add(now, Item::Local(LocalItem::Horizon(horizon)));
        self.state().position
    }

    /// Above every time in the log, safe time among them: what was read at a time never changes.
    fn local_time(&self, earliest: HybridTime) -> HybridTime {
        self.log.next_time(earliest).max(self.state().local.last().time.next())
    }

    fn decide_local(&mut self, now: HybridTime, item: LocalItem) -> ReadPoint {
        self.log.add(now, Item::Local(item));
        self.settle(now);
        self.state().local.last()
    }

    /// Every replica tablet has durably applied the log up to here.
    #[must_use]
    pub fn applied_everywhere(&self) -> LogPosition {
        let first = self.state().work.all().front();
        first.map_or(self.durable(), |(position, _)| LogPosition(position.0.saturating_sub(1)))
    }
}
