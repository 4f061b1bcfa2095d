//! Moves the replica's sequences past every value that a source may have used.
//!
//! The highest value in a table is not enough, because lost transactions have used higher ones. So
//! the sources' values are recorded while they respond, and a margin covers the time since.

use super::begin_before_promotion;
use crate::error::ReplicaError;
use crate::limits::{SEQUENCE_MARGIN_NARROW, SEQUENCE_MARGIN_WIDE, SEQUENCE_RATE_FACTOR};
use crate::sessions::take_over::LOCK_TIMEOUT;
use crate::tables::names::quoted;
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
            / greatest(1, extract(epoch FROM excluded.changed_at - s.changed_at)))";

/// The sequences that a source has too, or that fill a column of a replicated table. Values outside
/// of a sequence's bounds belong to another server's range, and cannot collide.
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
        WHERE c.relkind IN ('r', 'p') AND pg_catalog.has_table_privilege(c.oid, 'SELECT') AND (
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
        pg_catalog.quote_ident(nspname) AS schema
    FROM pg_catalog.pg_sequence JOIN pg_catalog.pg_class c ON c.oid = seqrelid
    JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace LEFT JOIN columns ON sequence = seqrelid,
    LATERAL (
        SELECT coalesce(pg_catalog.array_agg(last_value) FILTER (WHERE last_value BETWEEN seqmin AND seqmax), '{}') AS used,
            pg_catalog.bool_and(is_readable) AS is_known,
            coalesce(pg_catalog.max(highest_rate * extract(epoch FROM pg_catalog.now() - changed_at)), 0) AS growth
        FROM untorn.sequences s WHERE s.name = pg_catalog.format('"%s"."%s"',
            pg_catalog.replace(nspname, '"', '""'), pg_catalog.replace(relname, '"', '""')) COLLATE "default") AS seen
    WHERE (sequence IS NOT NULL OR is_known IS NOT NULL) AND nspname NOT IN ('untorn', 'pg_catalog')
    ORDER BY 1"#;

pub(super) async fn record(
    sql: &mut Sql,
    source: &str,
    values: &[SequenceValue],
) -> Result<(), Failure> {
    let names: Vec<_> = values.iter().map(|value| quoted(&value.name)).collect();
    let (last, readable): (Vec<_>, Vec<_>) =
        values.iter().map(|value| (value.last, value.is_readable)).unzip();
    sql.query(RECORD, &[&source, &names, &last, &readable]).await.map(drop)
}

/// Returns how far to move past `used`, toward `limit`. `growth` is how far the sequence has moved since,
/// at its highest known rate. Three quarters of the remaining values are left to the application.
fn margin(used: i128, limit: i128, growth: f64) -> i128 {
    let least = if limit > 1 << 31 { SEQUENCE_MARGIN_WIDE } else { SEQUENCE_MARGIN_NARROW };
    least.max((growth * SEQUENCE_RATE_FACTOR) as i128).min((limit - used).max(0) / 4)
}

/// Where a server's sequence continues, and which values it can return.
pub(super) struct Planned {
    pub(super) sequence: PromotedSequence,
    min: i64,
    max: i64,
    step: i64,
    /// Whether a column of a table that is replicated to this server uses it.
    fills_column: bool,
}

impl Planned {
    /// Whether this and another server's sequence can give two rows the same value.
    pub(super) fn collides_with(&self, other: &Self) -> bool {
        let (mut divisor, mut rest) = (self.step.unsigned_abs(), other.step.unsigned_abs());
        while rest > 0 {
            (divisor, rest) = (rest, divisor % rest);
        }
        (&self.sequence.name, self.fills_column) == (&other.sequence.name, other.fills_column)
            && self.min.max(other.min) <= self.max.min(other.max)
            && self.sequence.value.abs_diff(other.sequence.value).is_multiple_of(divisor)
    }
}

/// Returns the values to which a promotion moves the sequences, and adds warnings to the report.
/// Without a report, it does not look at the tables.
/// On a shard, a sequence keeps its own series of values, such as the odd numbers.
pub(super) async fn plan(
    sql: &mut Sql,
    target: &Target,
    report: Option<&mut Report>,
    is_shard: bool,
) -> Result<Vec<Planned>, ReplicaError> {
    let (mut plan, mut grants, mut unknown) = (Vec::new(), Vec::new(), Vec::new());
    for row in sql.query(SEQUENCES, &[]).await? {
        let (name, min, max): (String, i64, i64) =
            (row.get("name"), row.get("seqmin"), row.get("seqmax"));
        if !row.get::<_, bool>("is_allowed") {
            let (schema, role): (&str, _) = (row.get("schema"), quote(target.user()));
            grants.push(format!(
                "GRANT USAGE ON SCHEMA {schema} TO {role};\n\
                 GRANT SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA {schema} TO {role};"
            ));
            continue;
        }
        let (step, cycles): (i64, bool) = (row.get("seqincrement"), row.get("seqcycle"));
        let mut used: Vec<i64> = row.get("used");
        for table in
            row.get::<_, Vec<&str>>("tables").into_iter().filter(|_| !cycles && report.is_some())
        {
            let last = if step > 0 { "max" } else { "min" };
            let query = format!(
                "SELECT pg_catalog.{last}(value) FROM {table} WHERE value BETWEEN {min} AND {max}"
            );
            used.extend(sql.text(&query).await?.and_then(|text| text.parse::<i64>().ok()));
        }
        let is_known = row.get::<_, Option<bool>>("is_known") == Some(true);
        let is_exact =
            cycles || is_known && report.as_ref().is_some_and(|report| report.is_lossless());
        unknown.extend((!is_known).then(|| name.clone()));
        used.extend((!is_exact && used.is_empty()).then(|| row.get::<_, i64>("seqstart")));
        // A descending sequence is mirrored.
        let mirror = |value: i64| i128::from(value) * i128::from(step.signum());
        let Some(used) = used.into_iter().map(mirror).max() else { continue };
        let limit =
            mirror(min).max(mirror(max)).min((1 << (8 * row.get::<_, i16>("bytes") - 1)) - 1);
        let margin = if is_exact { 0 } else { margin(used, limit, row.get("growth")) };
        let margin = margin - margin % mirror(step);
        // It may already be ahead.
        let current = row.get::<_, Option<i64>>("current").map(mirror);
        let margin = current.map_or(margin, |current| margin.max(current - used));
        let own = current.unwrap_or_else(|| mirror(row.get("seqstart")));
        let to_own = if is_shard { (own - used - margin).rem_euclid(mirror(step)) } else { 0 };
        let margin = margin + to_own.min((limit - used - margin).max(0));
        let value = ((used + margin) * mirror(1)) as i64;
        let sequence = PromotedSequence { name, value, margin: margin as u64 };
        let fills_column = !row.get::<_, Vec<&str>>("tables").is_empty();
        plan.push(Planned { sequence, min, max, step, fills_column });
    }
    if let Some((first, report)) = unknown.first().zip(report) {
        report.warnings.push(format!(
            "sequences whose values on the sources are unknown: {}, such as {first}; untorn needs \
             SELECT on them there",
            unknown.len()
        ));
    }
    if grants.is_empty() {
        return Ok(plan);
    }
    grants.dedup();
    let problem =
        target.label().problem(Kind::ReplicaPrivilege, "the role may not move the sequences");
    Err(TabletError::Refused(problem.with_sql(grants.join("\n"))).into())
}

/// Moves the sequences past the recorded values, so that the server is safe to use even without a
/// promotion. After one, it changes nothing.
pub(crate) async fn keep_ahead(target: &Target) -> Result<(), ReplicaError> {
    let mut sql = target.sql_with(&[("lock_timeout", LOCK_TIMEOUT)]).await?;
    let plan = plan(&mut sql, target, None, false).await?;
    if begin_before_promotion(&mut sql).await? {
        advance(&mut sql, &plan).await?;
    }
    Ok(sql.text("COMMIT").await.map(drop)?)
}

/// Moves sequences forward only. So it does no harm that a rollback does not undo this.
pub(super) async fn advance(sql: &mut Sql, plan: &[Planned]) -> Result<(), Failure> {
    let (names, values): (Vec<_>, Vec<_>) =
        plan.iter().map(|Planned { sequence, .. }| (&sequence.name, sequence.value)).unzip();
    let advance = "SELECT pg_catalog.setval(seqrelid, CASE WHEN seqincrement > 0
            THEN greatest(value, pg_catalog.pg_sequence_last_value(seqrelid))
            ELSE least(value, pg_catalog.pg_sequence_last_value(seqrelid)) END)
        FROM ROWS FROM (pg_catalog.unnest($1::text[]), pg_catalog.unnest($2::int8[])) AS plan (name, value)
        JOIN pg_catalog.pg_sequence ON seqrelid = name::regclass";
    sql.query(advance, &[&names, &values]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_margin_grows_with_the_rate_and_leaves_most_values() {
        assert_eq!(margin(7, i64::MAX.into(), 0.0), 1 << 32);
        assert_eq!(margin(7, i32::MAX.into(), 0.0), 1_000_000);
        assert_eq!(margin(7, i32::MAX.into(), 3e6), 30_000_000);
        assert_eq!(margin(767, i16::MAX.into(), f64::INFINITY), 8000);
        assert_eq!(margin(40_000, i16::MAX.into(), 0.0), 0);
    }
}
