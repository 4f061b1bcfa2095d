//! Sets the replica's sequences, so that they continue after every value that a source may have
//! used.
//!
//! The highest value in a table is not enough, because lost transactions have used higher ones. So
//! the sources' values are recorded while they respond. `next_value` decides where each continues.
//!
//! If the replica has several servers, their sequences must not collide either. With two servers
//! and a sequence that stands at 100, for example, both get the step 2. One is set to 101, and the
//! other to 102.

use super::begin_before_promotion;
use super::next_value::{Margin, Sequence};
use crate::error::ReplicaError;
use crate::limits::SEQUENCES_ADVANCE_EVERY;
use crate::sessions::take_over::LOCK_TIMEOUT;
use crate::tables::names::quoted;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;
use tokio_postgres::Row;
use untorn_api::promotion::{PromotedSequence, Report, SequenceValue};
use untorn_api::tablet::TabletError;
use untorn_core::problem::Kind;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// Stores one source's sequence values in `untorn.sequences`.
const RECORD: &str = include_str!("record_sequences.sql");

/// The sequences that a source has too, or that fill a column of a replicated table. The parameters
/// are those of [`Readings::ages`], and the seconds until the sequences are set again.
const SEQUENCES: &str = include_str!("sequences.sql");

/// When this process last read each source's sequences. The server only records when they changed.
#[derive(Default)]
pub(crate) struct Readings(Mutex<BTreeMap<String, Instant>>);

impl Readings {
    /// Records that a source's sequences have just been read.
    pub(super) fn note(&self, source: &str) {
        self.0.lock().insert(source.to_owned(), Instant::now());
    }

    /// Returns the sources, and for each the seconds since its last reading.
    fn ages(&self) -> (Vec<String>, Vec<f64>) {
        self.0
            .lock()
            .iter()
            .map(|(source, at)| (source.clone(), at.elapsed().as_secs_f64()))
            .unzip()
    }
}

/// Stores a source's current sequence values on the server.
pub(super) async fn record(
    sql: &mut Sql,
    source: &str,
    values: &[SequenceValue],
    readings: &Readings,
) -> Result<(), Failure> {
    let names: Vec<_> = values.iter().map(|value| quoted(&value.name)).collect();
    let (last, readable): (Vec<_>, Vec<_>) =
        values.iter().map(|value| (value.last, value.is_readable)).unzip();
    let age = readings.0.lock().get(source).map(|at| at.elapsed().as_secs_f64());
    sql.query(RECORD, &[&source, &names, &last, &readable, &age]).await?;
    Ok(())
}

/// Where a server's sequence continues, and which values it can return.
pub(super) struct Planned {
    pub(super) sequence: PromotedSequence,
    min: i64,
    max: i64,
    step: i64,
    /// Whether a column of a table that is replicated to this server uses it.
    fills_column: bool,
    /// Whether the value is set even if the replica's sequence is already further ahead.
    may_go_back: bool,
    /// Whether a limit has reduced the margin below what was asked for or estimated.
    is_margin_short: bool,
    /// Whether the sequence must be altered to get `step`.
    has_new_step: bool,
    /// The number of interleaved series at the sources. See [`series`].
    source_series: i64,
}

impl Planned {
    /// Whether this and another server's sequence can give two rows the same value.
    pub(super) fn collides_with(&self, other: &Self) -> bool {
        let divisor = greatest_common_divisor(self.step.unsigned_abs(), other.step.unsigned_abs());
        let is_same_sequence =
            self.sequence.name == other.sequence.name && self.fills_column == other.fills_column;
        let ranges_overlap = self.min.max(other.min) <= self.max.min(other.max);
        // Two series meet if the greatest common divisor of their steps divides their distance.
        let distance = self.sequence.value.abs_diff(other.sequence.value);
        is_same_sequence && ranges_overlap && distance.is_multiple_of(divisor)
    }
}

fn greatest_common_divisor(one: u64, other: u64) -> u64 {
    if other == 0 { one } else { greatest_common_divisor(other, one % other) }
}

/// Returns how many evenly interleaved series the sources use, given their last values, or 1 if
/// there is no such pattern. For example, the values 7 and 10 with step 2 are two series: the odd
/// and the even numbers.
fn series(values: &[i64], step: i64) -> i64 {
    let remainders = |divisor: i64| {
        BTreeSet::from_iter(values.iter().map(|value| value.wrapping_rem_euclid(divisor))).len()
            as i64
    };
    let count = remainders(step);

    // The series are evenly spaced if all values have the same remainder modulo `step / count`.
    if count > 1 && step % count == 0 && remainders(step / count) == 1 { count } else { 1 }
}

/// Gives each server its own remainder in the sequences that would collide. Returns a note if there
/// are any.
pub(super) fn interleave(plans: &mut [Vec<Planned>]) -> Option<String> {
    let mut by_name: BTreeMap<String, Vec<&mut Planned>> = BTreeMap::new();
    for planned in plans.iter_mut().flatten() {
        by_name.entry(planned.sequence.name.clone()).or_default().push(planned);
    }

    let mut interleaved = Vec::new();
    for (name, mut all) in by_name {
        let collides = all
            .iter()
            .enumerate()
            .any(|(index, one)| all[..index].iter().any(|other| one.collides_with(other)));
        if !collides {
            continue;
        }
        if interleave_one(&mut all).is_some() {
            interleaved.push((name, all));
        }
    }

    let (name, all) = interleaved.first()?;
    Some(format!(
        "each server gets its own series of values in {} sequences; {name} advances by {}. A row \
         that is written to every server needs an explicit key",
        interleaved.len(),
        all.first()?.step
    ))
}

/// Gives each server its own remainder in one sequence. Returns `None` and changes nothing if the
/// sequence is too close to its end.
fn interleave_one(all: &mut [&mut Planned]) -> Option<()> {
    let count = all.len() as i64;
    // Take the smallest step, because an interrupted promotion may already have increased it on
    // some servers.
    let step = all.iter().map(|planned| planned.step).min_by_key(|step| step.unsigned_abs())?;

    // Keep the distance that neighboring values had at the sources. An application may use all
    // values up to the next one that any server returns, as Hibernate does.
    let distance = step / all.first()?.source_series;
    let new_step = distance.checked_mul(count)?;
    let values = all.iter().map(|planned| planned.sequence.value);

    // Start one step further, because an unused sequence stands before its first value, which may
    // be out of bounds.
    let furthest = if step > 0 { values.max()? } else { values.min()? };
    let first = furthest.checked_add(step)?;
    let last = first.checked_add(new_step.checked_mul(2)?)?;
    if !all.iter().all(|planned| (planned.min..=planned.max).contains(&last)) {
        return None;
    }

    for (index, planned) in (0..).zip(all) {
        planned.has_new_step = planned.step != new_step;
        planned.step = new_step;
        planned.sequence.value = first + index * distance;
        planned.may_go_back = true;
    }
    Some(())
}

/// The circumstances of the promotion for which the sequences are planned.
pub(super) struct Promotion<'a> {
    /// Receives the warnings.
    pub(super) report: &'a mut Report,
    /// The operator's margin for the case of a loss.
    pub(super) margin: Option<u64>,
    /// Whether the operator expects that nothing is lost.
    pub(super) is_planned: bool,
    /// Whether the server is one of several.
    pub(super) is_shard: bool,
    /// Whether an application is waiting, and an earlier check has given the warnings.
    pub(super) is_urgent: bool,
    /// Whether nothing is promoted yet, so that the application may still write at the sources.
    pub(super) is_check: bool,
}

/// Returns the furthest plausible value in each column that a sequence fills. `row` is a row of
/// `SEQUENCES`.
async fn last_in_tables(
    sql: &mut Sql,
    row: &Row,
    sequence: &Sequence,
) -> Result<Vec<i64>, Failure> {
    let [min, max] = sequence.plausible_range(row.get("growth"));
    let last = if sequence.step > 0 { "max" } else { "min" };
    let mut found = Vec::new();
    for table in row.get::<_, Vec<&str>>("tables") {
        let query = format!(
            "SELECT pg_catalog.{last}(value) FROM {table} WHERE value BETWEEN {min} AND {max}"
        );
        found.extend(sql.text(&query).await?.and_then(|text| text.parse::<i64>().ok()));
    }
    Ok(found)
}

/// Returns the rows of [`SEQUENCES`]. If the role may not set all of these sequences, fails with
/// the GRANT statements that it needs.
async fn read(
    sql: &mut Sql,
    target: &Target,
    readings: &Readings,
) -> Result<Vec<Row>, ReplicaError> {
    let (sources, ages) = readings.ages();
    let mut rows =
        sql.query(SEQUENCES, &[&sources, &ages, &SEQUENCES_ADVANCE_EVERY.as_secs_f64()]).await?;
    // Privilege functions return NULL for an object that was dropped after the query's snapshot.
    rows.retain(|row| row.get::<_, Option<bool>>("is_allowed").is_some());

    let role = quote(target.user());
    let grant = |row: &Row| {
        let schema: &str = row.get("schema");
        format!(
            "GRANT USAGE ON SCHEMA {schema} TO {role};\n\
             GRANT SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA {schema} TO {role};"
        )
    };
    let mut grants: Vec<_> =
        rows.iter().filter(|row| !row.get::<_, bool>("is_allowed")).map(grant).collect();
    if grants.is_empty() {
        return Ok(rows);
    }

    grants.dedup();
    let problem =
        target.label().problem(Kind::ReplicaPrivilege, "the role may not move the sequences");
    Err(TabletError::Refused(problem.with_sql(grants.join("\n"))).into())
}

fn sequence_of(row: &Row) -> Sequence {
    Sequence {
        start: row.get("seqstart"),
        min: row.get("seqmin"),
        max: row.get("seqmax"),
        step: row.get("seqincrement"),
        cycles: row.get("seqcycle"),
        column_bytes: row.get("bytes"),
        used: row.get("used"),
        current: row.get("current"),
        may_go_back: false,
        is_shard: false,
    }
}

/// Plans where a sequence continues, or returns `None` if it needs no change.
fn planned(row: &Row, sequence: &Sequence, margin: Margin) -> Option<Planned> {
    let next = sequence.continuation(margin)?;
    Some(Planned {
        sequence: PromotedSequence {
            name: row.get("name"),
            value: next.after,
            margin: next.margin,
        },
        min: sequence.min,
        max: sequence.max,
        step: sequence.step,
        fills_column: !row.get::<_, Vec<&str>>("tables").is_empty(),
        may_go_back: sequence.may_go_back || sequence.cycles,
        is_margin_short: next.is_margin_short,
        has_new_step: false,
        source_series: series(&row.get::<_, Vec<i64>>("used"), sequence.step),
    })
}

/// Returns the values to which a promotion sets the sequences.
pub(super) async fn plan(
    sql: &mut Sql,
    target: &Target,
    readings: &Readings,
    Promotion { report, margin, is_planned, is_shard, is_urgent, is_check }: Promotion<'_>,
) -> Result<Vec<Planned>, ReplicaError> {
    let mut plan = Vec::new();
    let mut unknown = Vec::new();
    let mut short = Vec::new();
    let mut behind = Vec::new();
    for row in read(sql, target, readings).await? {
        let is_known = row.get::<_, Option<bool>>("is_known") == Some(true);
        // The report says nothing about a server that was removed. If it was lost, it may have used
        // more values than its last reading shows.
        let is_current = |name: &&str| report.sources.iter().any(|source| source.name == *name);
        let has_removed_source = !row.get::<_, Vec<&str>>("sources").iter().all(is_current);
        let is_exact = is_known && report.is_lossless() && (is_planned || !has_removed_source);

        // A shard, or a table that only the replica has, may have taken values that no source
        // knows.
        let may_go_back = is_known && !is_shard && !row.get::<_, bool>("is_shared");
        let mut sequence = Sequence { may_go_back, is_shard, ..sequence_of(&row) };

        // The values in the tables count whenever the sources' readings may not cover them.
        // Otherwise they serve only for a warning.
        let needs_stored =
            !is_exact || is_shard || has_removed_source || !sequence.has_all_used_values();
        // The tables say nothing about a sequence that cycles, in which a higher value may be an
        // older one. An urgent promotion also skips the queries that only serve the warning.
        let stored = if (sequence.cycles && is_known) || (is_urgent && !needs_stored) {
            Vec::new()
        } else {
            last_in_tables(sql, &row, &sequence).await?
        };
        if needs_stored {
            sequence.used.extend(&stored);
        }

        let margin = match margin {
            _ if is_exact => Margin::None,
            Some(given) => Margin::Given(given),
            None => Margin::Estimated { growth: row.get("growth") },
        };
        let Some(planned) = planned(&row, &sequence, margin) else { continue };

        if !is_known {
            unknown.push(planned.sequence.name.clone());
        }

        // Comparing with the sign of the step also covers descending sequences.
        let is_ahead = |stored: &i64| stored.cmp(&planned.sequence.value) == sequence.step.cmp(&0);
        // The rows of a sequence that is in use can be newer than its last reading.
        let is_in_use = is_check && row.get::<_, f64>("growth") > 0.0;
        if !is_in_use && stored.iter().any(is_ahead) {
            behind.push(planned.sequence.name.clone());
        }
        if planned.is_margin_short {
            short.push(planned.sequence.name.clone());
        }
        plan.push(planned);
    }

    add_warning(
        report,
        &behind,
        "that are behind a value in their column",
        "it did not come from the sources' sequence, and may collide",
    );
    add_warning(
        report,
        &unknown,
        "whose values on the sources are unknown",
        "untorn has not read them yet, or needs SELECT on them there",
    );
    add_warning(
        report,
        &short,
        "that are too close to a limit for their full margin",
        "they may repeat values of lost transactions",
    );
    Ok(plan)
}

/// Adds one warning about all of these sequences, if there are any.
fn add_warning(report: &mut Report, names: &[String], what: &str, remedy: &str) {
    if let Some(first) = names.first() {
        let count = names.len();
        report.warnings.push(format!("sequences {what}: {count}, such as {first}; {remedy}"));
    }
}

/// Does the work of [`plan`] and [`set`] with one statement, in a fifth of their time. Call it only
/// if no transaction is missing. Returns `false` if the case is not simple enough.
pub(super) async fn set_exactly(sql: &mut Sql) -> Result<bool, Failure> {
    // Without statistics, the planner would choose a nested loop that takes quadratic time.
    let query = format!(
        "SET LOCAL enable_nestloop = off; {}; SET LOCAL enable_nestloop TO DEFAULT",
        include_str!("exact_sequences.sql")
    );
    Ok(sql.text(&query).await?.is_some())
}

/// Moves the sequences past the recorded values, so that the server is safe to use even without a
/// promotion. After one, it changes nothing.
pub(crate) async fn keep_ahead(target: &Target, readings: &Readings) -> Result<(), ReplicaError> {
    let mut sql = target.sql_with(&[("lock_timeout", LOCK_TIMEOUT)]).await?;
    let ahead = |row: &Row| {
        planned(row, &sequence_of(row), Margin::Estimated { growth: row.get("growth") })
    };
    let plan: Vec<_> = read(&mut sql, target, readings).await?.iter().filter_map(ahead).collect();

    if begin_before_promotion(&mut sql).await? {
        set(&mut sql, &plan).await?;
    }
    sql.text("COMMIT").await?;
    Ok(())
}

/// Sets the sequences as planned. A rollback does not undo this. That does no harm, because no
/// sequence ends up behind its sources.
pub(super) async fn set(sql: &mut Sql, plan: &[Planned]) -> Result<(), Failure> {
    let altered = plan.iter().filter(|planned| planned.has_new_step);
    let alter: Vec<String> = altered
        .map(|planned| {
            format!("ALTER SEQUENCE {} INCREMENT {}", planned.sequence.name, planned.step)
        })
        .collect();
    if !alter.is_empty() {
        sql.text(&alter.join("; ")).await?;
    }

    let names: Vec<_> = plan.iter().map(|planned| &planned.sequence.name).collect();
    let values: Vec<_> = plan.iter().map(|planned| planned.sequence.value).collect();
    let may_go_back: Vec<_> = plan.iter().map(|planned| planned.may_go_back).collect();

    let statement = include_str!("set_sequences.sql");
    sql.query(statement, &[&names, &values, &may_go_back]).await?;
    Ok(())
}
