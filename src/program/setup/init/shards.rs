//! Finds the tables whose rows would clash when several shards are merged into one replica.
//!
//! `untorn init` replicates a framework's migration history from the first shard only. It warns
//! about tables without a usable key. `keys` judges the sequences that give out the same keys on
//! several shards.

use super::report::listed;
use super::survey::open;
use crate::error::SetupError;
use crate::limits::INIT_SEQUENCE_GAP_MIN;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use untorn_pg_client::{Failure, Sql, Target};
use untorn_source::postgres::{MIGRATION_HISTORIES, TableRules};

const FIND_HISTORIES: &str =
    "SELECT schemaname::text, tablename::text FROM pg_tables WHERE tablename = ANY ($1)";

/// Returns a row if the database has a table of an application.
const FIND_ANY_TABLE: &str = "
    SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid >= 16384 AND relkind IN ('r', 'p') AND relpersistence <> 't' AND nspname <> 'untorn'
        AND NOT EXISTS (SELECT FROM pg_depend
                        WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
    LIMIT 1";

/// The tables with rows and a unique index, whose rows untorn nevertheless cannot identify.
const FIND_KEYLESS: &str = "
    SELECT nspname::text AS schemaname, relname::text AS tablename
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid >= 16384 AND relkind = 'r' AND CASE
        WHEN (SELECT NOT bool_or(indisprimary OR indisreplident)
              FROM pg_index WHERE indrelid = c.oid AND indisunique)
        THEN pg_relation_size(c.oid) > 0 END";

/// The values that a sequence gives out. Those of a descending sequence are negated, so that every
/// series ascends.
#[derive(Clone, Copy)]
struct Series {
    first: i128,
    /// The latest value, or the first if the latest is unknown.
    last: i128,
    /// The highest value that the series can reach.
    limit: i128,
    step: i128,
    is_descending: bool,
}

impl Series {
    fn new(first: i64, last: Option<i64>, step: i64, bounds: RangeInclusive<i64>) -> Self {
        let sign = i128::from(step.signum());
        let last = sign * i128::from(last.unwrap_or(first));
        Self {
            first: last.min(sign * i128::from(first)),
            last,
            limit: sign * i128::from(if step < 0 { *bounds.start() } else { *bounds.end() }),
            step: sign * i128::from(step),
            is_descending: step < 0,
        }
    }

    /// Whether both give out a common value, or will soon. Ranges that are far apart count as
    /// deliberately separate, even without a limit between them.
    fn collides_with(self, other: Self) -> bool {
        let (low, high) = if self.first <= other.first { (self, other) } else { (other, self) };
        // Interleaved series, such as the odd and the even numbers, never meet.
        let can_meet = (low.last - high.last) % greatest_common_divisor(low.step, high.step) == 0;
        let reach_of_low = low.limit.min(low.last + INIT_SEQUENCE_GAP_MIN * low.step);
        self.is_descending == other.is_descending && can_meet && high.first <= reach_of_low
    }
}

/// One shard's sequence for a table's primary key.
struct KeySequence {
    server: String,
    series: Series,
    /// The query for the table's lowest key above `$1`, if that can be read.
    next_key_query: Option<String>,
}

impl KeySequence {
    /// Lets the series begin at the table's first key above `lowest`, if it is far beyond that.
    async fn skip_unused_values(&mut self, sql: &Sql, lowest: i64) -> Result<(), Failure> {
        let Self { series, next_key_query: Some(query), .. } = self else { return Ok(()) };
        if series.is_descending || series.last <= i128::from(lowest) + INIT_SEQUENCE_GAP_MIN {
            return Ok(());
        }
        if let Some(row) = unless_locked(sql.query_cached(query, &[&lowest]).await)?.pop() {
            let key: Option<i64> = row.try_get("key")?;
            series.first = key.map_or(series.last, i128::from).min(series.last);
        }
        Ok(())
    }
}

/// Whether two shards' sequences collide, of which `counts` accepts at least one by its server.
fn any_two_collide(sequences: &[KeySequence], counts: impl Fn(&str) -> bool) -> bool {
    for (index, one) in sequences.iter().enumerate() {
        for other in &sequences[..index] {
            let is_counted = counts(&one.server) || counts(&other.server);
            if is_counted && one.series.collides_with(other.series) {
                return true;
            }
        }
    }
    false
}

fn greatest_common_divisor(one: i128, other: i128) -> i128 {
    if other == 0 { one.max(1) } else { greatest_common_divisor(other, one % other) }
}

/// Turns a lock conflict into an empty result. These checks need not wait for a migration,
/// because the daemon detects what they miss.
pub(super) fn unless_locked<T>(result: Result<Vec<T>, Failure>) -> Result<Vec<T>, Failure> {
    match result {
        Err(failure) if failure.is_lock_conflict() => Ok(Vec::new()),
        result => result,
    }
}

/// What the replicated tables of all shards have in common, by table name.
#[derive(Default)]
pub(super) struct Shards {
    /// How many shards have each migration history.
    histories: BTreeMap<String, usize>,
    /// How many shards have no tables yet.
    empty: usize,
    /// How many shards have rows in each table without a usable key.
    keyless: BTreeMap<String, usize>,
    /// The shards' sequences for each table's primary key.
    sequences: BTreeMap<String, Vec<KeySequence>>,
}

impl Shards {
    pub(super) async fn read(sources: &[Target], rules: &TableRules) -> Result<Self, SetupError> {
        let mut shards = Self::default();
        if sources.len() > 1 {
            for target in sources {
                shards
                    .add(target, rules)
                    .await
                    .map_err(|failure| SetupError::at(target, failure.message))?;
            }
            for target in sources {
                let narrowed = shards.skip_unused_values(target).await;
                narrowed.map_err(|failure| SetupError::at(target, failure.message))?;
            }
        }
        Ok(shards)
    }

    /// Lets each of a shard's colliding series begin at the first key that another shard could
    /// still reach. A sequence does not show that `setval` has moved it to a range of its own.
    async fn skip_unused_values(&mut self, target: &Target) -> Result<(), Failure> {
        let sql = open(target).await?;
        let mut queries = Vec::new();
        for sequences in self.sequences.values_mut() {
            let lowest = sequences.iter().map(|sequence| sequence.series.last).min();
            let Some(lowest) = lowest.and_then(|lowest| i64::try_from(lowest).ok()) else {
                continue;
            };
            if !any_two_collide(sequences, |_| true) {
                continue;
            }
            let own = sequences.iter_mut().find(|sequence| sequence.server == target.name());
            if let Some(own) = own {
                queries.push(own.skip_unused_values(&sql, lowest));
            }
        }
        // They are pipelined, because thousands of tables may have such a sequence.
        join_all(queries).await.into_iter().collect()
    }

    async fn add(&mut self, target: &Target, rules: &TableRules) -> Result<(), Failure> {
        let mut sql = open(target).await?;
        self.empty += usize::from(sql.query(FIND_ANY_TABLE, &[]).await?.is_empty());
        let histories = sql.query(FIND_HISTORIES, &[&&MIGRATION_HISTORIES[..]]).await?;
        let keyless = unless_locked(sql.query(FIND_KEYLESS, &[]).await)?;
        for (rows, counts) in [(histories, &mut self.histories), (keyless, &mut self.keyless)] {
            for row in rows {
                if let Some(table) =
                    rules.name_of(row.try_get("schemaname")?, row.try_get("tablename")?)
                {
                    *counts.entry(table).or_default() += 1;
                }
            }
        }

        let rows = unless_locked(sql.query(include_str!("sequences.sql"), &[]).await)?;
        for row in rows {
            let bounds = row.try_get("lowest")?..=row.try_get("highest")?;
            let series = Series::new(
                row.try_get("first")?,
                row.try_get("last")?,
                row.try_get("step")?,
                bounds,
            );
            if let Some(table) = rules.name_of(row.try_get("schema")?, row.try_get("name")?) {
                let server = target.name().to_owned();
                let next_key_query = row.try_get("next_key_query")?;
                self.sequences.entry(table).or_default().push(KeySequence {
                    server,
                    series,
                    next_key_query,
                });
            }
        }
        Ok(())
    }

    /// Returns patterns for the migration histories that all of this many shards have, or will
    /// have. An empty shard will get the others' tables. If all are empty, any framework may follow.
    pub(super) fn histories(&self, count: usize) -> Vec<String> {
        if self.empty == count {
            return MIGRATION_HISTORIES.iter().map(|name| format!("*.{name}")).collect();
        }
        let common = self.histories.iter().filter(|(_, found)| **found + self.empty == count);
        common.map(|(table, _)| table.clone()).collect()
    }

    /// Returns the warning about tables whose rows would be duplicated. `is_shared` says whether
    /// only one server's rows of a table count.
    pub(super) fn keyless_warning(&self, is_shared: impl Fn(&str) -> bool) -> Option<String> {
        let found = self.keyless.iter().filter(|(table, count)| **count > 1 && !is_shared(table));
        let tables: Vec<&String> = found.map(|(table, _)| table).collect();
        if tables.is_empty() {
            return None;
        }
        Some(format!(
            "rows that several shards have would appear once for each in {}, for lack of a \
             primary key. Add one, use REPLICA IDENTITY USING INDEX, or pass --shared if only the \
             first shard's rows count",
            listed(&tables)
        ))
    }

    /// Returns the tables whose sequences give out the same keys on two shards, of which `counts`
    /// accepts at least one by its name.
    pub(super) fn colliding(&self, counts: impl Fn(&str) -> bool) -> Vec<&String> {
        let found = self.sequences.iter().filter(|(_, series)| any_two_collide(series, &counts));
        found.map(|(table, _)| table).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::Series;

    #[test]
    fn only_interleaved_or_distant_sequences_do_not_collide() {
        let series = |first, last, step| Series::new(first, last, step, i64::MIN..=i64::MAX);
        for (one, other, expected) in [
            (series(1, None, 1), series(1, Some(9_000_000), 1), true),
            (series(1, Some(5), 2), series(1, Some(8), 2), false),
            (series(1, Some(5), 2), series(2, None, 3), true),
            (series(1, Some(5), 1), series(1 << 40, None, 1), false),
            (Series::new(1, None, 1, 1..=999), series(1000, None, 1), false),
            (series(1, None, 1), series(1000, None, 1), true),
            (series(-1, None, -1), series(1, None, 1), false),
            (series(-1, None, -1), series(-1, Some(-7), -1), true),
        ] {
            assert_eq!([one.collides_with(other), other.collides_with(one)], [expected; 2]);
        }
    }
}
