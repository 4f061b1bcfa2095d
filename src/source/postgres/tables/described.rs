//! The tables of a publication at one time.
//!
//! `Tables` is immutable. A change produces a new value that shares the `Arc`s of the unchanged
//! tables, so comparing pointers finds the changed ones cheaply.

use super::entry::Entry;
use super::published::PublishedRelation;
use super::rules::TableRules;
use super::type_parts::Names;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use untorn_core::coordinator::PublishedTable;
use untorn_core::definition::TableDefinition;

/// A published table, which may be an excluded one.
pub struct Described {
    /// The server's description, from which the other fields are derived.
    pub entry: Entry,
    /// The form that is needed to copy the table.
    pub relation: PublishedRelation,
    /// The forms for the transaction log and for the comparison with the replica, or `None` if the
    /// table is excluded.
    pub replicated: Option<(PublishedTable, TableDefinition)>,
}

impl Described {
    /// Describes the table of an entry in a note. Such a table has neither shards nor values that
    /// name objects.
    pub fn of_noted(entry: Entry, rules: &TableRules) -> Arc<Self> {
        let relation = entry.to_relation(&Names::default(), None);
        Arc::new(Self::new(entry, relation, rules))
    }

    pub fn new(entry: Entry, mut relation: PublishedRelation, rules: &TableRules) -> Self {
        let mut replicated = None;
        if let Some(name) = relation.name_at_replica(rules) {
            relation.name = name;
            let details = Some(Arc::new(entry.details()));
            let table = PublishedTable { details, ..relation.to_published_table() };
            replicated = Some((table, entry.definition(&relation, rules)));
        }
        Self { entry, relation, replicated }
    }
}

/// All published tables, including those that the configuration excludes.
#[derive(Default)]
pub struct Tables {
    by_oid: BTreeMap<u32, Arc<Described>>,
    /// The cached result of `definitions`.
    definitions: OnceLock<Arc<[TableDefinition]>>,
}

impl Tables {
    pub fn get(&self, oid: u32) -> Option<&Arc<Described>> {
        self.by_oid.get(&oid)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Described>> {
        self.by_oid.values()
    }

    /// Returns a copy in which the tables with `oids` are removed, and then `tables` are added or
    /// replaced.
    pub fn replacing(
        &self,
        oids: impl IntoIterator<Item = u32>,
        tables: impl IntoIterator<Item = Arc<Described>>,
    ) -> Self {
        let mut by_oid = self.by_oid.clone();
        for oid in oids {
            by_oid.remove(&oid);
        }
        by_oid.extend(tables.into_iter().map(|table| (table.entry.oid, table)));
        Self { by_oid, definitions: OnceLock::new() }
    }

    /// Returns these tables without the columns that were found to be excluded after they had been
    /// described. A reading is ahead of the stream, whose notes may show a column's earlier name.
    pub fn without_excluded(self: &Arc<Self>, rules: &TableRules) -> Arc<Self> {
        let Some(excluded) = &rules.excluded_columns else { return Arc::clone(self) };
        let known = excluded.known();
        let mut corrected = Vec::new();
        for table in self.iter().filter(|table| table.entry.has_newly_excluded(&known)) {
            let mut entry = table.entry.clone();
            entry.exclude_columns(excluded);
            let relation = entry.to_relation(&Names::default(), table.relation.distributed.clone());
            corrected.push(Arc::new(Described::new(entry, relation, rules)));
        }
        if corrected.is_empty() {
            Arc::clone(self)
        } else {
            Arc::new(self.replacing([], corrected))
        }
    }

    /// Returns the OIDs of the tables that lack a column which was admitted after they had been
    /// described. That changes nothing in the catalog.
    pub fn with_admitted(&self, rules: &TableRules) -> Vec<u32> {
        let Some(excluded) = &rules.excluded_columns else { return Vec::new() };
        let known = excluded.known();
        let admitted = self.iter().filter(|table| table.entry.has_newly_admitted(&known));
        admitted.map(|table| table.entry.oid).collect()
    }

    /// Whether both have the same entry for a table, or neither has one.
    pub fn agrees_on(&self, other: &Self, oid: u32) -> bool {
        match (self.get(oid), other.get(oid)) {
            (Some(own), Some(other)) => Arc::ptr_eq(own, other) || own.entry == other.entry,
            (own, other) => own.is_none() && other.is_none(),
        }
    }

    pub fn has_same_entries(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
            || self.by_oid.len() == other.by_oid.len()
                && self.by_oid.keys().all(|oid| self.agrees_on(other, *oid))
    }

    /// Returns the tables that have been described again since `earlier`.
    pub fn newer_than<'a>(&'a self, earlier: &'a Self) -> impl Iterator<Item = &'a Arc<Described>> {
        self.iter().filter(|table| {
            earlier.get(table.entry.oid).is_none_or(|known| !Arc::ptr_eq(known, table))
        })
    }

    /// Returns the replicated tables, sorted by their names at the source.
    fn replicated(&self) -> impl Iterator<Item = &(PublishedTable, TableDefinition)> {
        let mut sorted: Vec<&Arc<Described>> = self.iter().collect();
        sorted.sort_by_key(|table| (&table.entry.namespace, &table.entry.name));
        sorted.into_iter().filter_map(|table| table.replicated.as_ref())
    }

    pub fn published(&self) -> Vec<PublishedTable> {
        self.replicated().map(|(table, _)| table.clone()).collect()
    }

    /// Returns the definitions, in the order of [`Self::published`]. Every call returns the same
    /// `Arc`.
    pub fn definitions(&self) -> Arc<[TableDefinition]> {
        let collect = || self.replicated().map(|(_, definition)| definition.clone()).collect();
        Arc::clone(self.definitions.get_or_init(collect))
    }
}
