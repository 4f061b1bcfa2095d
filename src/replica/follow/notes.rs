//! The definitions that have arrived in the streams, and the transactions of the replica that they
//! belong to.
//!
//! A stream announces a schema change before it reports the transaction, and the transaction leader
//! then keeps the decisions that follow together. Once that transaction is decided, the sources'
//! schemas are due at that position of the log. They are valid until the next announcement.

use super::Schemas;
use crate::limits::NOTED_SCHEMAS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_api::source::SchemaChange;
use untorn_api::tablet::schema::{DecidedRows, NotedChange, Readiness};
use untorn_core::coordinator::SourcePositions;
use untorn_core::definition::TableDefinition;
use untorn_core::record::LogPosition;
use untorn_schema::{Effect, Reading, SourceCatalogs, Timeline};

/// The quoted names of the objects that have changed. `None` stands for any.
type Names = Option<BTreeSet<String>>;

fn union(one: Names, other: Names) -> Names {
    one.zip(other).map(|(one, other)| one.into_iter().chain(other).collect())
}

fn has_any(names: &Names, of: &BTreeSet<String>) -> bool {
    names.as_ref().map_or(!of.is_empty(), |names| !names.is_disjoint(of))
}

/// The sources' schemas after some transactions.
#[derive(Clone)]
pub(crate) struct Noted {
    /// A position of the log at which those transactions are decided.
    position: LogPosition,
    /// Where the next change was announced.
    until: Option<LogPosition>,
    catalogs: SourceCatalogs,
    /// The WAL position of each of them.
    reached: SourcePositions,
    names: Names,
    /// What the publications contained then.
    pub(super) published: Vec<Arc<[TableDefinition]>>,
}

impl Noted {
    pub(super) fn schemas(&self) -> Schemas {
        Schemas { catalogs: self.catalogs.clone(), names: self.names.clone(), are_noted: true }
    }
}

pub(super) struct Notes {
    /// By server name.
    timelines: BTreeMap<String, Timeline>,
    /// What has changed since the last of `due`.
    names: Names,
    /// Oldest first.
    due: Vec<Noted>,
    /// How often a stream has been opened.
    pub(super) restarts: u64,
}

impl Notes {
    pub(super) fn new(servers: impl Iterator<Item = String>) -> Self {
        let timelines = servers.map(|server| (server, Timeline::default())).collect();
        Self { timelines, names: None, due: Vec::new(), restarts: 0 }
    }

    /// Forgets a server's schema, because its stream may repeat transactions.
    pub(super) fn restart(&mut self, server: &str) {
        if let Some(timeline) = self.timelines.get_mut(server) {
            *timeline = Timeline::default();
            self.restarts += 1;
        }
    }

    pub(super) fn add_reading(&mut self, server: &str, reading: &Reading) {
        if let Some(timeline) = self.timelines.get_mut(server) {
            timeline.add_reading(reading);
        }
    }

    /// Records that the replica has been changed according to the catalogs.
    pub(super) fn mark_readings_used(&mut self) {
        self.timelines.values_mut().for_each(Timeline::mark_used);
    }

    /// Whether migrating to these schemas could undo what the replica has taken from the catalogs. If
    /// so, their changes are left to the next ones.
    pub(super) fn postpone_if_overtaken(&mut self, noted: &Noted) -> bool {
        let mut overtaken = BTreeSet::new();
        for (server, timeline) in &self.timelines {
            if let Some((catalog, reached)) =
                noted.catalogs.get(server).zip(noted.reached.get(server))
            {
                overtaken.extend(timeline.overtaken(catalog, *reached));
            }
        }
        if !has_any(&noted.names, &overtaken) {
            return false;
        }
        self.names = union(self.names.take(), noted.names.clone());
        true
    }

    pub(super) fn announce(
        &mut self,
        server: &str,
        position: LogPosition,
        changes: &[SchemaChange],
    ) -> NotedChange {
        for due in &mut self.due {
            due.until.get_or_insert(position);
        }
        let Some(timeline) = self.timelines.get_mut(server) else {
            return NotedChange::Undescribed;
        };
        let mut result = NotedChange::Definitions;
        for SchemaChange { xid, end, definitions } in changes {
            match timeline.add_transaction((*xid, *end), definitions.as_deref()) {
                Effect::Unknown => (result, self.names) = (NotedChange::Undescribed, None),
                Effect::Known { names, affects_rows } => {
                    self.names = union(self.names.take(), names);
                    if affects_rows {
                        result = NotedChange::Tables;
                    }
                }
            }
        }
        result
    }

    /// Makes the current schemas due, if they are known and their transactions are decided.
    pub(super) fn make_due(
        &mut self,
        DecidedRows { position, reached, .. }: &DecidedRows,
        copying: &BTreeSet<String>,
        published: &[Arc<[TableDefinition]>],
    ) -> Readiness {
        let mut catalogs = SourceCatalogs::new();
        for (server, timeline) in &mut self.timelines {
            let Some(&reached) = reached.get(server) else { return Readiness::Unknown };
            if !timeline.is_within(reached) {
                return Readiness::Undecided;
            }
            let Some(catalog) = timeline.catalog(reached) else { return Readiness::Unknown };
            catalogs.insert(server.clone(), catalog);
        }
        // Otherwise a new table would be missing for a while.
        if has_any(&self.names, copying) {
            return Readiness::Copying;
        }
        let mut names = self.names.replace(BTreeSet::new());
        if self.due.len() == NOTED_SCHEMAS_MAX {
            // The replica is far behind, and will not stop at each of them.
            names = union(names, self.due.pop().and_then(|last| last.names));
        }
        let (position, published) = (*position, published.to_vec());
        self.due.push(Noted {
            position,
            until: None,
            catalogs,
            reached: reached.clone(),
            names,
            published,
        });
        Readiness::Due
    }

    /// Returns the schemas for the transaction that advances the replica from one position to another.
    pub(super) fn due_between(&mut self, from: LogPosition, to: LogPosition) -> Option<Noted> {
        self.due.retain(|due| due.position > from);
        let reached = &self.due[..self.due.partition_point(|due| due.position <= to)];
        let last = reached.last().filter(|last| last.until.is_none_or(|until| to < until))?;
        let names = reached.iter().map(|due| due.names.clone()).reduce(union).flatten();
        Some(Noted { names, ..last.clone() })
    }
}
