//! Evidence that a table was unpublished between two readings of the catalog, although it looks the
//! same in both.
//!
//! PostgreSQL sends nothing about such a *gap*. But a catalog row that was changed and changed back
//! has a new `xmin`, the ID of the transaction that last wrote it. A false alarm costs a copy of
//! the table, whereas a missed gap loses rows. Further traces show which changes of a table left
//! its rows as they were. All traces are stored in the table's `Scope`.

use std::collections::BTreeMap;
use std::fmt;

/// The prefix of the parts of a [`super::Scope`] that contain traces.
pub(super) const PREFIX: &str = "trace-";

/// Catalog values that change when a table is temporarily unpublished. Each is `None` if it does
/// not apply, or if an earlier version did not record it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Traces<'a> {
    /// `owner.xmin` of the publication; changes when its options are set.
    pub options: Option<&'a str>,
    /// `owner.xmin` of the table's row type; changes when the table is renamed or moved to another
    /// schema.
    pub name: Option<&'a str>,
    /// `xmin` of the table's dependency on its schema, which reveals a move even if the owner has
    /// also changed.
    pub schema: Option<&'a str>,
    /// `toast.file.counted` of a table that may be made UNLOGGED.
    pub storage: Option<&'a str>,
    /// `oid-xmin-storage` of each partition of a table published via its root, with `+` if the
    /// partition may have been attached with rows.
    pub partitions: Option<&'a str>,
    /// Changes when the event trigger that reports rewritten tables is altered. `None` while it
    /// does not fire.
    pub trigger: Option<&'a str>,
    /// The OID of the table's schema, which tells a renamed schema from a moved table.
    pub namespace: Option<&'a str>,
    /// The highest attribute number, followed by those of the dropped columns.
    pub numbers: Option<&'a str>,
    /// `number-oid` of the base type of each column whose type is a domain.
    pub bases: Option<&'a str>,
    /// `number-xmin` of each column whose value in old rows is stored in the catalog.
    pub missing: Option<&'a str>,
    /// `number-xmin` of each column that was updated after the table's new file was in place.
    pub cleared: Option<&'a str>,
}

/// Returns the pairs of numbers in a list such as `1-7.2-8`.
pub(super) fn pairs(list: Option<&str>) -> impl Iterator<Item = (i16, u32)> {
    list.unwrap_or_default().split('.').filter_map(|pair| {
        let (number, value) = pair.split_once('-')?;
        number.parse().ok().zip(value.parse().ok())
    })
}

impl<'a> Traces<'a> {
    /// The keys of the traces in a scope, without their prefix, in the order of the fields.
    const NAMES: [&'static str; 11] = [
        "options",
        "name",
        "schema",
        "storage",
        "partitions",
        "trigger",
        "namespace",
        "numbers",
        "bases",
        "missing",
        "cleared",
    ];

    /// Extracts the traces from a scope's comma-separated parts, and ignores all other parts.
    pub(super) fn parse(parts: &'a str) -> Self {
        let value = |name: &str| {
            parts
                .split(',')
                .find_map(|part| part.strip_prefix(PREFIX)?.strip_prefix(name)?.strip_prefix(':'))
        };
        Self::from_values(Self::NAMES.map(value))
    }

    /// Takes the values in the order of the fields.
    #[must_use]
    pub fn from_values(values: [Option<&'a str>; 11]) -> Self {
        let [options, name, schema, storage, partitions, trigger, rest @ ..] = values;
        let [namespace, numbers, bases, missing, cleared] = rest;
        Self {
            options,
            name,
            schema,
            storage,
            partitions,
            trigger,
            namespace,
            numbers,
            bases,
            missing,
            cleared,
        }
    }

    fn values(&self) -> [Option<&'a str>; 11] {
        [
            self.options,
            self.name,
            self.schema,
            self.storage,
            self.partitions,
            self.trigger,
            self.namespace,
            self.numbers,
            self.bases,
            self.missing,
            self.cleared,
        ]
    }

    /// Whether the stream has a note for every rewrite between these traces and the newer ones.
    pub(super) fn are_rewrites_noted(&self, newer: &Self) -> bool {
        self.trigger.is_some() && self.trigger == newer.trigger
    }

    pub(super) fn may_have_been_unlogged(&self, newer: &Self) -> bool {
        let Some((old, new)) = self.storage.zip(newer.storage) else { return false };
        old != new && may_have_been_unlogged(old, new)
    }

    /// Returns by how much `VACUUM FULL` or `CLUSTER` has raised the sum of the columns' `xmin`.
    /// They write the values of old rows into the table, and then clear them in the catalog,
    /// whereas `ALTER TYPE` clears a value before it rewrites the table.
    pub(super) fn raised_by_vacuum(&self, newer: &Self) -> i64 {
        // Without notes, a rewrite that changed values could pass for `VACUUM FULL`.
        if !self.are_rewrites_noted(newer) {
            return 0;
        }
        let cleared: BTreeMap<i16, u32> = pairs(newer.cleared).collect();
        let raised = |(number, xmin)| Some(i64::from(*cleared.get(&number)?) - i64::from(xmin));
        pairs(self.missing).filter_map(raised).sum()
    }

    /// Whether changes may have gone unsent between these traces and the newer ones.
    pub(super) fn indicate_gap(&self, newer: &Self) -> bool {
        let differ = |old: Option<&str>, new: Option<&str>, how: fn(&str, &str) -> bool| {
            old.zip(new).is_some_and(|(old, new)| old != new && how(old, new))
        };

        // While the event trigger is active, a note reveals an unlogged period, so the guess from
        // the storage is not needed.
        differ(self.options, newer.options, has_same_owner)
            || differ(self.name, newer.name, has_same_owner)
            || differ(self.schema, newer.schema, |_, _| true)
            || !self.are_rewrites_noted(newer) && self.may_have_been_unlogged(newer)
            || differ(self.partitions, newer.partitions, have_rows_moved)
    }
}

/// Whether two values of the form `owner.xmin` have the same owner. A new owner would explain a new
/// `xmin`.
fn has_same_owner(old: &str, new: &str) -> bool {
    old.split('.').next() == new.split('.').next()
}

/// Whether two values of [`Traces::storage`] allow that the table was unlogged in between.
///
/// `SET UNLOGGED` replaces the TOAST table, whereas `VACUUM FULL` and `TRUNCATE` keep it. Without a
/// TOAST table, only `TRUNCATE` can be distinguished from it, because it resets the row count.
fn may_have_been_unlogged(old: &str, new: &str) -> bool {
    let old: Vec<_> = old.split('.').collect();
    let new: Vec<_> = new.split('.').collect();
    match (&old[..], &new[..]) {
        // A TOAST table's OID of 0 means that there is none.
        (["0", old_file, _], [_, new_file, counted])
        | ([_, old_file, _], ["0", new_file, counted]) => old_file != new_file && *counted == "t",
        _ => old.first() != new.first(),
    }
}

/// Whether a partition was detached with its rows, or attached with rows.
fn have_rows_moved(old: &str, new: &str) -> bool {
    /// Maps each partition to whether it may have been attached with rows.
    fn partitions(list: &str) -> BTreeMap<&str, bool> {
        let listed = list.split('.').filter(|partition| !partition.is_empty());
        listed
            .map(|partition| (partition.trim_end_matches('+'), partition.ends_with('+')))
            .collect()
    }
    let old = partitions(old);
    let new = partitions(new);
    old.keys().any(|partition| !new.contains_key(partition))
        || new.iter().any(|(partition, has_rows)| *has_rows && !old.contains_key(partition))
}

impl fmt::Display for Traces<'_> {
    /// Writes each part with a leading comma.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, value) in Self::NAMES.iter().zip(self.values()) {
            if let Some(value) = value {
                write!(f, ",{PREFIX}{name}:{value}")?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_gap(name: &str, old: &str, new: &str) -> bool {
        let [old, new] = [old, new].map(|value| format!("key:1,{PREFIX}{name}:{value}"));
        assert_eq!(format!("key:1{}", Traces::parse(&old)), old);
        assert!(
            !Traces::default().indicate_gap(&Traces::parse(&new)),
            "an earlier version has recorded nothing"
        );
        Traces::parse(&old).indicate_gap(&Traces::parse(&new))
    }

    #[test]
    fn a_new_owner_is_not_a_gap() {
        assert!(is_gap("name", "10.700", "10.701") && !is_gap("name", "10.700", "11.701"));
        assert!(is_gap("options", "10.700", "10.701") && !is_gap("options", "10.700", "10.700"));
    }

    #[test]
    fn truncate_is_not_a_gap_and_neither_is_vacuum_full_with_a_toast_table() {
        assert!(is_gap("storage", "5.7.t", "9.8.t") && !is_gap("storage", "5.7.t", "5.8.t"));
        assert!(is_gap("storage", "0.7.f", "0.8.t") && !is_gap("storage", "0.7.t", "0.8.f"));
        assert!(!is_gap("storage", "0.7.t", "9.7.t"), "its first column that can be large");
    }

    #[test]
    fn an_empty_partition_is_not_a_gap() {
        assert!(!is_gap("partitions", "", "1-7") && !is_gap("partitions", "1-7", "1-7+.2-8"));
        assert!(is_gap("partitions", "1-7", "1-7.2-8+") && is_gap("partitions", "1-7.2-8", "2-8"));
        assert!(is_gap("partitions", "1-7", "1-9"), "detached, and attached again");
    }
}
