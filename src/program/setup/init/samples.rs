//! Compares the rows with the lowest keys of each table between the shards.
//!
//! That finds seed rows, which a migration has inserted on every shard, and most keys that are in
//! use twice. The daemon detects the others when it copies the tables.

use super::context::Context;
use super::shards::unless_locked;
use super::survey::open;
use crate::error::SetupError;
use crate::limits::{INIT_SAMPLED_ROWS, INIT_TABLES_SAMPLED_AT_ONCE};
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::default_times::IS_DEFAULT_TIME;
use untorn_pg_client::{Failure, Sql, Target, quote};
use untorn_source::postgres::TableRules;

/// One shard's definition of a table that may have rows.
struct Table {
    /// The quoted name at the source.
    quoted: String,
    key: Vec<String>,
    columns: Vec<String>,
    default_times: Vec<String>,
}

/// One shard's first rows of a table.
#[derive(Default)]
struct Sample {
    /// Whether this run adds the shard.
    is_new: bool,
    /// By the key's text: hashes of the row without its default times, and of those times.
    rows: BTreeMap<String, (String, String)>,
}

/// How the shards' rows of a table relate. Pairs of shards that are both replicated already are not
/// compared.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Overlap {
    /// A key whose rows differ in more than their default times.
    pub(super) differing_key: Option<String>,
    /// A key whose rows differ in their default times.
    pub(super) key_with_other_times: Option<String>,
    /// Whether some key is on every shard.
    pub(super) has_seed_rows: bool,
    /// Whether every shard has rows, and exactly the same ones.
    pub(super) is_equal: bool,
}

impl Overlap {
    fn of(samples: &[Sample]) -> Self {
        let mut overlap = Self::default();
        let Some(first) = samples.first() else { return overlap };
        overlap.is_equal = !first.rows.is_empty() && samples.iter().all(|it| it.rows == first.rows);
        overlap.has_seed_rows =
            first.rows.keys().any(|key| samples.iter().all(|it| it.rows.contains_key(key)));
        for (index, one) in samples.iter().enumerate() {
            for other in samples[..index].iter().filter(|other| one.is_new || other.is_new) {
                overlap.compare(one, other);
            }
        }
        overlap
    }

    fn compare(&mut self, one: &Sample, other: &Sample) {
        for (key, (values, times)) in &one.rows {
            let Some((other_values, other_times)) = other.rows.get(key) else { continue };
            if values != other_values {
                self.differing_key.get_or_insert_with(|| key.clone());
            } else if times != other_times {
                self.key_with_other_times.get_or_insert_with(|| key.clone());
            }
        }
    }
}

/// A shard's session, with its tables by their names in the configuration.
struct Shard {
    target: Target,
    /// Whether this run adds the shard.
    is_new: bool,
    sql: Sql,
    tables: BTreeMap<String, Table>,
}

impl Shard {
    async fn open(
        target: &Target,
        is_new: bool,
        rules: &TableRules,
        context: &Context<'_>,
    ) -> Result<Self, Failure> {
        let mut sql = open(target).await?;
        let query = include_str!("samples.sql").replace("{is_default_time}", IS_DEFAULT_TIME);
        let excluded = &context.naming.columns.excluded;
        let mut tables = BTreeMap::new();
        for row in unless_locked(sql.query(&query, &[]).await)? {
            let schema: &str = row.try_get("schema")?;
            let name: &str = row.try_get("name")?;
            let Some(replicated) = rules.name_of(schema, name) else { continue };
            let mut columns: Vec<String> = row.try_get("columns")?;
            columns.retain(|column| !excluded.iter().any(|it| it.matches(schema, name, column)));
            let table = Table {
                quoted: format!("{}.{}", quote(schema), quote(name)),
                key: row.try_get("key")?,
                columns,
                default_times: row.try_get("default_times")?,
            };
            tables.insert(replicated, table);
        }
        Ok(Self { target: target.clone(), is_new, sql, tables })
    }

    /// Reads a table's first rows. Only these `columns` are compared.
    async fn read(
        &self,
        name: &str,
        columns: &BTreeSet<String>,
        times: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, (String, String)>, Failure> {
        let mut rows = BTreeMap::new();
        let Some(table) = self.tables.get(name) else { return Ok(rows) };
        let key = column_list(table.key.iter());
        let values = column_list(columns.difference(times));
        let times = column_list(columns.intersection(times));
        let query = format!(
            "SELECT ROW({key})::text AS key,
                 encode(sha256(textsend(ROW({values})::text)), 'base64') AS hash,
                 ROW({times})::text AS times
             FROM (SELECT * FROM ONLY {} AS t ORDER BY {key} LIMIT {INIT_SAMPLED_ROWS}) AS t",
            table.quoted
        );
        for row in unless_locked(self.sql.query_typed(&query, &[]).await)? {
            rows.insert(row.try_get("key")?, (row.try_get("hash")?, row.try_get("times")?));
        }
        Ok(rows)
    }
}

fn column_list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    Vec::from_iter(names.map(|name| format!("t.{}", quote(name)))).join(", ")
}

/// Compares the tables that have rows on several of these shards, unless `is_wanted` rejects them.
pub(super) async fn compare(
    group: &[Target],
    is_new: impl Fn(&Target) -> bool,
    is_wanted: impl Fn(&str) -> bool,
    context: &Context<'_>,
) -> Result<BTreeMap<String, Overlap>, SetupError> {
    let rules = context.table_patterns.rules();
    let mut shards = Vec::new();
    for target in group {
        let shard = Shard::open(target, is_new(target), &rules, context).await;
        shards.push(shard.map_err(|failure| SetupError::at(target, failure.message))?);
    }

    let names = BTreeSet::from_iter(shards.iter().flat_map(|shard| shard.tables.keys().cloned()));
    let names = Vec::from_iter(names.into_iter().filter(|name| is_wanted(name)));
    let mut overlaps = BTreeMap::new();

    // The queries of a chunk are pipelined, so that it costs one round trip.
    for chunk in names.chunks(INIT_TABLES_SAMPLED_AT_ONCE) {
        let found = join_all(chunk.iter().map(|name| compare_table(&shards, name))).await;
        for (name, overlap) in chunk.iter().zip(found) {
            if let Some(overlap) = overlap? {
                overlaps.insert(name.clone(), overlap);
            }
        }
    }
    Ok(overlaps)
}

/// Reads a table on all shards at once. Returns `None` unless several of them may have rows in it.
async fn compare_table(shards: &[Shard], name: &str) -> Result<Option<Overlap>, SetupError> {
    let tables = Vec::from_iter(shards.iter().filter_map(|shard| shard.tables.get(name)));
    if tables.len() < 2 {
        return Ok(None);
    }
    // During a migration, the shards have different columns.
    let mut columns = BTreeSet::from_iter(tables[0].columns.iter().cloned());
    columns.retain(|column| tables.iter().all(|table| table.columns.contains(column)));
    let times = BTreeSet::from_iter(tables.iter().flat_map(|it| it.default_times.clone()));

    let found = join_all(shards.iter().map(|shard| shard.read(name, &columns, &times))).await;
    let mut samples = Vec::new();
    for (shard, rows) in shards.iter().zip(found) {
        let rows = rows.map_err(|failure| SetupError::at(&shard.target, failure.message))?;
        samples.push(Sample { is_new: shard.is_new, rows });
    }
    Ok(Some(Overlap::of(&samples)))
}

#[cfg(test)]
mod tests {
    use super::{Overlap, Sample};

    /// Each row has a character for its key, its values and its default times.
    fn sample(is_new: bool, rows: &[&str]) -> Sample {
        let parse = |row: &&str| (row[..1].into(), (row[1..2].into(), row[2..].into()));
        Sample { is_new, rows: rows.iter().map(parse).collect() }
    }

    #[test]
    fn only_pairs_with_a_new_shard_are_compared() {
        let old = || [sample(false, &["1ax", "2ax"]), sample(false, &["1ax", "2bx"])];
        let with = |new: &[&str]| {
            Overlap::of(&Vec::from_iter(old().into_iter().chain([sample(true, new)])))
        };
        assert_eq!(with(&["3ax"]), Overlap::default());
        let seeded = with(&["1ay"]);
        assert!(seeded.has_seed_rows && !seeded.is_equal && seeded.differing_key.is_none());
        assert_eq!(seeded.key_with_other_times.as_deref(), Some("1"));
        assert_eq!(with(&["2ax"]).differing_key.as_deref(), Some("2"));
    }
}
