//! Evidence of what happened to a table between two readings of the catalog.
//!
//! PostgreSQL sends nothing about a *gap*, during which a table was unpublished. But a catalog row
//! that was changed and changed back has a new `xmin`, the ID of the transaction that last wrote
//! it. A false alarm costs a copy of the table, whereas a missed gap loses rows.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The version of a catalog row that has an owner.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct OwnedRow {
    pub owner: u32,
    pub version: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct Storage {
    /// The OID of the TOAST table, or 0 if there is none.
    pub toast: u32,
    pub file: u32,
    /// False if the catalog shows that the file comes from `CREATE TABLE` or `TRUNCATE`. It matters
    /// only without a TOAST table. Installed event triggers write it under its former name.
    #[serde(rename = "is_counted")]
    pub may_be_rewritten: bool,
}

/// Each field is unset if it does not apply, or if an earlier version did not record it.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Traces {
    /// The publication's row, which changes when its options are set.
    pub options: Option<OwnedRow>,
    /// The table's row type, which changes when the table is renamed or moved to another schema.
    pub name: Option<OwnedRow>,
    /// The `xmin` of the table's dependency on its schema, which reveals a move even if the owner
    /// has also changed.
    pub schema: Option<u32>,
    /// Set for a table that may be made UNLOGGED.
    pub storage: Option<Storage>,
    /// For a table that is published via its root: a token for each attachment and file of a
    /// partition, and whether the partition may have had rows then.
    pub partitions: Option<BTreeMap<String, bool>>,
    /// A token that changes when the event trigger for rewrites is altered. `None` while it does
    /// not fire.
    pub trigger: Option<String>,
    /// The OID of the table's schema, which tells a renamed schema from a moved table.
    pub namespace: Option<u32>,
    /// The highest attribute number that the table has ever had.
    pub highest_column: Option<i16>,
    pub dropped_columns: BTreeSet<i16>,
    /// The OID of the base type of each column whose type is a domain.
    pub base_types: BTreeMap<i16, u32>,
    /// The `xmin` of each column whose value in old rows is stored in the catalog.
    pub missing: BTreeMap<i16, u32>,
    /// The `xmin` of each column that was updated after the table's new file was in place.
    pub cleared: BTreeMap<i16, u32>,
    /// The OID of the primary key, if the stream does not say which columns are the key.
    pub unsent_key: Option<u32>,
}

impl Traces {
    /// Whether the stream has a note for every rewrite between these traces and the newer ones.
    pub(super) fn are_rewrites_noted(&self, newer: &Self) -> bool {
        self.trigger.is_some() && self.trigger == newer.trigger
    }

    /// `SET UNLOGGED` replaces the TOAST table, whereas `VACUUM FULL` and `TRUNCATE` keep it.
    /// Without a TOAST table, only `TRUNCATE` can be distinguished from it.
    pub(super) fn may_have_been_unlogged(&self, newer: &Self) -> bool {
        let Some((old, new)) = self.storage.zip(newer.storage) else { return false };
        if old.toast == 0 || new.toast == 0 {
            old.file != new.file && new.may_be_rewritten
        } else {
            old.toast != new.toast
        }
    }

    /// Returns by how much `VACUUM FULL` or `CLUSTER` has raised the sum of the columns' `xmin`.
    /// They write the values of old rows into the table, and then clear them in the catalog,
    /// whereas `ALTER TYPE` clears a value before it rewrites the table.
    pub(super) fn raised_by_vacuum(&self, newer: &Self) -> i64 {
        // Without notes, a rewrite that changed values could pass for `VACUUM FULL`.
        if !self.are_rewrites_noted(newer) {
            return 0;
        }
        let raised = |(number, xmin): (&i16, &u32)| {
            Some(i64::from(*newer.cleared.get(number)?) - i64::from(*xmin))
        };
        self.missing.iter().filter_map(raised).sum()
    }

    /// Whether changes may have gone unsent between these traces and the newer ones.
    pub(super) fn indicate_gap(&self, newer: &Self) -> bool {
        // A new owner would explain a new version.
        let was_updated = |old: &Option<OwnedRow>, new: &Option<OwnedRow>| {
            old.as_ref()
                .zip(new.as_ref())
                .is_some_and(|(old, new)| old != new && old.owner == new.owner)
        };
        // While the event trigger is active, a note reveals an unlogged period, so the guess from
        // the storage is not needed.
        was_updated(&self.options, &newer.options)
            || was_updated(&self.name, &newer.name)
            || self.schema.zip(newer.schema).is_some_and(|(old, new)| old != new)
            || !self.are_rewrites_noted(newer) && self.may_have_been_unlogged(newer)
            || self.have_rows_moved(newer)
    }

    /// Whether a key that the stream does not show was dropped and created again. The rows in between
    /// need not have been unique.
    pub(super) fn is_key_recreated(&self, newer: &Self) -> bool {
        self.unsent_key.zip(newer.unsent_key).is_some_and(|(old, new)| old != new)
    }

    /// Whether a partition was detached with its rows, attached with rows, or got another file.
    fn have_rows_moved(&self, newer: &Self) -> bool {
        let Some((old, new)) = self.partitions.as_ref().zip(newer.partitions.as_ref()) else {
            return false;
        };
        old.keys().any(|partition| !new.contains_key(partition))
            || new.iter().any(|(partition, has_rows)| *has_rows && !old.contains_key(partition))
    }

    /// Takes over the traces that a rename of the table has left in `newer`, so that they do not
    /// look like a gap.
    pub(super) fn accept_rename(&mut self, newer: &Self) {
        self.name.clone_from(&newer.name);
        if self.namespace != newer.namespace {
            self.schema = newer.schema;
            self.namespace = newer.namespace;
        }
    }
}
