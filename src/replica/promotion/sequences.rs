//! Sets the replica's sequences, so that they continue after every value that a source may have used.
//!
//! The highest value in a table is not enough, because lost transactions have used higher ones. So
//! the sources' values are recorded while they respond. `next_value` decides where each continues.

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

const RECORD: &str = "
    INSERT INTO untorn.sequences AS s (source, name, last_value, is_readable)
    SELECT DISTINCT ON (name) $1, * FROM (
        SELECT * FROM ROWS FROM (pg_catalog.unnest($2::text[]), pg_catalog.unnest($3::int8[]),
            pg_catalog.unnest($4::bool[]))
        EXCEPT SELECT name, last_value, is_readable FROM untorn.sequences WHERE source = $1
    ) AS changed (name, last_value) ORDER BY name, last_value DESC NULLS LAST
    ON CONFLICT (name, source) DO UPDATE SET
        last_value = coalesce(excluded.last_value, s.last_value), is_readable = excluded.is_readable,
        changed_at = excluded.changed_at,
        highest_rate = greatest(s.highest_rate, pg_catalog.abs(excluded.last_value::float8 - s.last_value)
            / greatest(1, least($5::float8, extract(epoch FROM excluded.changed_at - s.changed_at))))";

/// The sequences that a source has too, or that fill a column of a replicated table. The parameters
/// are those of [`Readings::ages`], and the seconds until the sequences are set again.
const SEQUENCES: &str = r#"
    WITH uses (sequence, relation, number) AS (
        SELECT objid, refobjid, refobjsubid FROM pg_catalog.pg_depend
        WHERE classid = 'pg_catalog.pg_class'::regclass AND refclassid = classid AND refobjsubid > 0
        UNION SELECT refobjid, adrelid, adnum FROM pg_catalog.pg_depend
        JOIN pg_catalog.pg_attrdef d ON classid = 'pg_catalog.pg_attrdef'::regclass AND objid = d.oid
        WHERE refclassid = 'pg_catalog.pg_class'::regclass),
    replicated (relation, part) AS (
        SELECT coalesce(a.relid::oid, c.oid), c.oid::regclass FROM pg_catalog.pg_class c
        LEFT JOIN pg_catalog.pg_partition_ancestors(c.oid) a ON true
        WHERE c.relkind IN ('r', 'p') AND c.oid >= 16384 AND c.relnamespace <> 'untorn'::regnamespace
            AND pg_catalog.has_table_privilege(c.oid, 'SELECT') AND (
            c.oid IN (SELECT relation FROM untorn.relations)
            OR c.oid IN (SELECT (layout::jsonb ->> 'oid')::oid FROM untorn.layouts))),
    columns AS (
        SELECT sequence, pg_catalog.min(attlen) AS bytes, pg_catalog.array_agg(DISTINCT
            pg_catalog.format('(SELECT %I FROM %s) AS t (value)', attname, part)) AS tables
        FROM uses JOIN replicated USING (relation)
        JOIN pg_catalog.pg_attribute ON attrelid = relation AND attnum = number
        WHERE atttypid IN ('int2'::regtype, 'int4'::regtype, 'int8'::regtype) GROUP BY sequence)
    SELECT pg_catalog.format('%I.%I', nspname, relname) AS name, seqincrement, seqmin, seqmax, seqcycle,
        seqstart, coalesce(bytes, 8::int2) AS bytes, coalesce(tables, '{}') AS tables, seen.*,
        pg_catalog.has_sequence_privilege(seqrelid, 'UPDATE') AND pg_catalog.has_schema_privilege(n.oid, 'USAGE')
            AND pg_catalog.has_sequence_privilege(seqrelid, 'SELECT, USAGE') AS is_allowed,
        CASE WHEN pg_catalog.has_sequence_privilege(seqrelid, 'SELECT, USAGE')
            THEN pg_catalog.pg_sequence_last_value(seqrelid) END AS current,
        seqrelid IN (SELECT sequence FROM uses JOIN pg_catalog.pg_sequence ON seqrelid = sequence WHERE CASE
            WHEN relation NOT IN (SELECT relation FROM replicated) THEN pg_catalog.pg_relation_size(relation) > 0 END) AS is_shared,
        pg_catalog.quote_ident(nspname) AS schema
    FROM pg_catalog.pg_sequence JOIN pg_catalog.pg_class c ON c.oid = seqrelid
    JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace LEFT JOIN columns ON sequence = seqrelid,
    LATERAL (
        SELECT coalesce(pg_catalog.array_agg(last_value) FILTER (WHERE last_value IS NOT NULL), '{}') AS used,
            pg_catalog.bool_and(is_readable) AS is_known,
            coalesce(pg_catalog.max(highest_rate * ($3::float8 + least(extract(epoch FROM pg_catalog.now() - changed_at),
                ($2::float8[])[pg_catalog.array_position($1::text[], source)]))), 0) AS growth
        FROM untorn.sequences s WHERE s.name = pg_catalog.format('"%s"."%s"',
            pg_catalog.replace(nspname, '"', '""'), pg_catalog.replace(relname, '"', '""')) COLLATE "default") AS seen
    WHERE (sequence IS NOT NULL OR is_known IS NOT NULL) AND nspname NOT IN ('untorn', 'pg_catalog')
    ORDER BY 1"#;

/// When this process last read each source's sequences. The server only records when they changed.
#[derive(Default)]
pub(crate) struct Readings(Mutex<BTreeMap<String, Instant>>);

impl Readings {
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
    sql.query(RECORD, &[&source, &names, &last, &readable, &age]).await.map(drop)
}

/// Where a server's sequence continues, and which values it can return.
pub(super) struct Planned {
    pub(super) sequence: PromotedSequence,
    min: i64,
    max: i64,
    step: i64,
    /// Whether a column of a table that is replicated to this server uses it.
    fills_column: bool,
    may_go_back: bool,
    /// Whether a limit has reduced the margin below what was asked for or estimated.
    is_margin_short: bool,
    /// Whether `step` is not the sequence's own yet.
    has_new_step: bool,
    /// See [`series`].
    source_series: i64,
}

impl Planned {
    /// Whether this and another server's sequence can give two rows the same value.
    pub(super) fn collides_with(&self, other: &Self) -> bool {
        let divisor = greatest_common_divisor(self.step.unsigned_abs(), other.step.unsigned_abs());
        (&self.sequence.name, self.fills_column) == (&other.sequence.name, other.fills_column)
            && self.min.max(other.min) <= self.max.min(other.max)
            && self.sequence.value.abs_diff(other.sequence.value).is_multiple_of(divisor)
    }
}

fn greatest_common_divisor(one: u64, other: u64) -> u64 {
    if other == 0 { one } else { greatest_common_divisor(other, one % other) }
}

/// Returns into how many equal parts the sources have divided a step, given their last values.
fn series(values: &[i64], step: i64) -> i64 {
    let remainders = |divisor: i64| {
        BTreeSet::from_iter(values.iter().map(|value| value.wrapping_rem_euclid(divisor))).len()
            as i64
    };
    let count = remainders(step);
    if count > 1 && step % count == 0 && remainders(step / count) == 1 { count } else { 1 }
}

/// Gives each server its own remainder in the sequences that would collide. Returns a note if there are any.
pub(super) fn interleave(plans: &mut [Vec<Planned>]) -> Option<String> {
    let mut by_name: BTreeMap<String, Vec<&mut Planned>> = BTreeMap::new();
    for planned in plans.iter_mut().flatten() {
        by_name.entry(planned.sequence.name.clone()).or_default().push(planned);
    }
    by_name.retain(|_, all| {
        let collides = all
            .iter()
            .enumerate()
            .any(|(index, one)| all[..index].iter().any(|other| one.collides_with(other)));
        collides && interleave_one(all).is_some()
    });
    let (name, all) = by_name.first_key_value()?;
    Some(format!(
        "each server gets its own series of values in {} sequences; {name} advances by {}. A row that is written to every server needs an explicit key",
        by_name.len(),
        all.first()?.step
    ))
}

/// Changes nothing if the sequence is too close to its end.
fn interleave_one(all: &mut [&mut Planned]) -> Option<()> {
    let count = all.len() as i64;
    // An interrupted promotion may have changed it on some servers already.
    let step = all.iter().map(|planned| planned.step).min_by_key(|step| step.unsigned_abs())?;
    // An application may use all values up to the next one that any server returns, as Hibernate does.
    let distance = step / all.first()?.source_series;
    let new_step = distance.checked_mul(count)?;
    let values = all.iter().map(|planned| planned.sequence.value);
    // A sequence that was never used has the value before its first, which may be out of bounds.
    let first = if step > 0 { values.max()? } else { values.min()? }.checked_add(step)?;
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

/// Why the sequences are set.
pub(super) struct Promotion<'a> {
    /// Receives the warnings.
    pub(super) report: &'a mut Report,
    /// The operator's margin for the case of a loss.
    pub(super) margin: Option<u64>,
    /// Whether the server is one of several.
    pub(super) is_shard: bool,
    /// Whether an application is waiting, and an earlier check has given the warnings.
    pub(super) is_urgent: bool,
}

/// Returns the value of a sequence's columns that it would have returned last.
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

/// Returns the rows of [`SEQUENCES`], if the role may set all of them.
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
    Promotion { report, margin, is_shard, is_urgent }: Promotion<'_>,
) -> Result<Vec<Planned>, ReplicaError> {
    let mut plan = Vec::new();
    let mut unknown = Vec::new();
    let mut short = Vec::new();
    let mut behind = Vec::new();
    for row in read(sql, target, readings).await? {
        let is_known = row.get::<_, Option<bool>>("is_known") == Some(true);
        let is_exact = is_known && report.is_lossless();
        // A shard, or a table that only the replica has, may have taken values that no source knows.
        let may_go_back = is_known && !is_shard && !row.get::<_, bool>("is_shared");
        let mut sequence = Sequence { may_go_back, is_shard, ..sequence_of(&row) };
        let needs_stored = !is_exact || is_shard || !sequence.has_all_used_values();
        // In a cycle, a higher value may be an older one.
        let stored = if sequence.cycles && is_known || is_urgent && !needs_stored {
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
        unknown.extend((!is_known).then(|| planned.sequence.name.clone()));
        let is_ahead = |stored: &i64| stored.cmp(&planned.sequence.value) == sequence.step.cmp(&0);
        behind.extend(stored.iter().any(is_ahead).then(|| planned.sequence.name.clone()));
        short.extend(planned.is_margin_short.then(|| planned.sequence.name.clone()));
        plan.push(planned);
    }
    for (names, what, remedy) in [
        (
            behind,
            "that are behind a value in their column",
            "it did not come from the sources' sequence, and may collide",
        ),
        (unknown, "whose values on the sources are unknown", "untorn needs SELECT on them there"),
        (
            short,
            "that are too close to a limit for their full margin",
            "they may repeat values of lost transactions",
        ),
    ] {
        report.warnings.extend(
            names.first().map(|first| {
                format!("sequences {what}: {}, such as {first}; {remedy}", names.len())
            }),
        );
    }
    Ok(plan)
}

/// Does the work of [`plan`] and [`set`] in a fifth of their time, if no transaction is missing and the case is simple.
/// Returns whether it has.
pub(super) async fn set_exactly(sql: &mut Sql) -> Result<bool, Failure> {
    // Statistics that are missing would lead to a join that takes quadratic time.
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
    Ok(sql.text("COMMIT").await.map(drop)?)
}

/// A rollback does not undo this. That does no harm, because no sequence ends up behind its sources.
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
    // The value before the first one may be out of bounds.
    let statement = "
        SELECT CASE WHEN last BETWEEN seqmin AND seqmax THEN pg_catalog.setval(seqrelid, last)
            ELSE pg_catalog.setval(seqrelid, last + seqincrement, false) END
        FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::int8[]), pg_catalog.unnest($3::bool[]))
            AS plan (name, value, may_go_back)
        JOIN pg_catalog.pg_sequence ON seqrelid = name::regclass,
        LATERAL (SELECT CASE WHEN may_go_back THEN value
            WHEN seqincrement > 0 THEN greatest(value, pg_catalog.pg_sequence_last_value(seqrelid))
            ELSE least(value, pg_catalog.pg_sequence_last_value(seqrelid)) END) AS l (last)";
    sql.query(statement, &[&names, &values, &may_go_back]).await.map(drop)
}
