//! Decides whether shards can be merged: the replica has one row for each key, and untorn never
//! chooses between two different rows (rule "no choice").

use super::context::Context;
use super::samples::Overlap;
use crate::limits::INIT_REFUSED_TABLES_PRINTED;
use crate::names::first_names;
use std::collections::BTreeMap;

/// What the replica does with a key that several sources have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Merging {
    EqualRows,
    /// The rows of a seeded table may also differ in their default times.
    SeedRows,
}

/// What the shards' sequences and rows mean for their tables.
#[derive(Default)]
pub(super) struct Verdict {
    /// The tables for `[[replica.seeded]]`.
    pub(super) seeded: Vec<String>,
    /// The tables whose sequences will give out a key twice.
    colliding: Vec<String>,
    /// The tables that have a key twice, each with such a key.
    duplicates: Vec<String>,
}

impl Verdict {
    /// `colliding` has the tables whose sequences overlap. `is_seeded` says whether the
    /// configuration already accepts other default times in a table.
    pub(super) fn new(
        colliding: &[&String],
        overlaps: &BTreeMap<String, Overlap>,
        merging: Merging,
        is_seeded: impl Fn(&str) -> bool,
    ) -> Self {
        let mut verdict = Self::default();
        for &table in colliding {
            // Migrations fill such a table in step, as Django's do with its content types. Rows
            // with other times do not count, because they may be separate events.
            let is_reference = overlaps.get(table).is_some_and(|overlap| overlap.is_equal);
            if !is_reference {
                verdict.colliding.push(table.clone());
            }
        }

        for (table, overlap) in overlaps {
            if verdict.colliding.contains(table) {
                continue;
            }
            let is_proposed = merging == Merging::SeedRows
                && overlap.has_seed_rows
                && !colliding.contains(&table)
                && !is_seeded(table);
            let ignores_times = is_proposed || merging == Merging::SeedRows && is_seeded(table);
            let key = if ignores_times {
                overlap.differing_key.as_ref()
            } else {
                overlap.differing_key.as_ref().or(overlap.key_with_other_times.as_ref())
            };
            match key {
                Some(key) => verdict.duplicates.push(format!("{table} {key}")),
                None if is_proposed => verdict.seeded.push(table.clone()),
                None => {}
            }
        }
        verdict
    }

    /// Returns why the shards cannot be merged, with the ways out.
    pub(super) fn refusal(&self, context: &Context<'_>) -> Option<String> {
        let names = |tables: &[String]| first_names(tables, INIT_REFUSED_TABLES_PRINTED);
        let mut causes = Vec::new();
        let mut ways = Vec::new();
        if !self.colliding.is_empty() {
            let tables = names(&self.colliding);
            causes.push(format!("the shards' sequences give out the same keys for {tables}"));
            ways.push(
                "give each shard its own values, as with ALTER SEQUENCE … INCREMENT 16 \
                 RESTART n, where n is above all keys and differs by 1 from shard to shard",
            );
        }
        if !self.duplicates.is_empty() {
            let tables = names(&self.duplicates);
            causes.push(format!("several shards have different rows with one key in {tables}"));
            ways.push("give such rows their own keys, or delete all but one");
        }
        if causes.is_empty() {
            return None;
        }

        ways.push("pass --shared TABLE, if only the first shard's rows of a table count");
        ways.push("pass --exclude TABLE, if the replica does not need a table's rows");
        if !context.naming.is_per_source && !context.options.to.is_empty() {
            ways.push(
                "set up with --schema-per-source, if the sources are separate tenants or \
                 applications",
            );
        }
        Some(format!(
            "{}\nthe replica has only one row for each key, so do one of these:\n  {}",
            causes.join("\n"),
            ways.join("\n  ")
        ))
    }
}
