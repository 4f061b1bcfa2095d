//! Reads the definitions of published tables, in more detail than the stream provides.

use super::relation::{PublishedRelation, type_names};
use super::rules::TableRules;
use super::type_parts::FIRST_USER_OID;
use std::collections::HashMap;
use untorn_core::definition::{ColumnDefinition, Partition, TableDefinition};
use untorn_pg_client::column_types::read_column_types;
use untorn_pg_client::{Failure, Sql};

/// `pg_get_expr` takes no lock if it is not given the table.
const PARTITIONS: &str = "
    SELECT c.oid, n.nspname::text, p.relname::text, pg_catalog.pg_get_expr(c.relpartbound, 0)
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_inherits i ON i.inhrelid = c.oid
    JOIN pg_catalog.pg_class p ON p.oid = i.inhparent JOIN pg_catalog.pg_namespace n ON n.oid = p.relnamespace
    WHERE c.oid = ANY ($1) AND c.relpartbound IS NOT NULL";

const UNLOGGED_PARTITIONS: &str = "
    SELECT a.relid::oid, pg_catalog.format('%I.%I', n.nspname, c.relname)
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace, pg_catalog.pg_partition_ancestors(c.oid) a
    WHERE c.relispartition AND c.relkind = 'r' AND c.relpersistence = 'u' ORDER BY 2";

/// For each of these types, the statements that create it, preceded by those for its component
/// types. A component that already exists is skipped.
const CREATE_TYPES: &str = "
    WITH RECURSIVE below(top, type, depth) AS (
        SELECT oid, oid, 0 FROM pg_catalog.pg_type WHERE oid = ANY ($1) AND oid >= 16384
        UNION ALL SELECT b.top, part, depth + 1 FROM below b JOIN pg_catalog.pg_type t ON t.oid = b.type, LATERAL (
            SELECT t.typbasetype UNION SELECT t.typelem
            UNION SELECT atttypid FROM pg_catalog.pg_attribute WHERE attrelid = t.typrelid AND attnum > 0
            UNION SELECT rngsubtype FROM pg_catalog.pg_range WHERE rngtypid = t.oid) parts (part)
        WHERE part >= 16384),
    needed AS (SELECT top, type, pg_catalog.max(depth) AS depth FROM below GROUP BY top, type)
    SELECT top, pg_catalog.string_agg(
        CASE WHEN n.nspname = 'public' THEN '' ELSE pg_catalog.format('CREATE SCHEMA IF NOT EXISTS %1$I; ', n.nspname) END
        || coalesce(
            (SELECT pg_catalog.format('CREATE EXTENSION IF NOT EXISTS %I SCHEMA %I CASCADE;', e.extname, n.nspname)
             FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_extension e ON e.oid = d.refobjid
             WHERE d.classid = 'pg_catalog.pg_type'::regclass AND d.objid = t.oid AND d.deptype = 'e'),
            CASE WHEN depth = (SELECT pg_catalog.min(o.depth) FROM needed o JOIN pg_catalog.pg_type u ON u.oid = o.type
                               WHERE o.top = needed.top AND u.typtype <> 'd' AND u.typcategory <> 'A') THEN statement
                 ELSE 'DO ' || pg_catalog.quote_literal('BEGIN ' || statement || ' EXCEPTION WHEN duplicate_object THEN NULL; END') || ';' END),
        E'\\n' ORDER BY depth DESC)
    FROM needed JOIN pg_catalog.pg_type t ON t.oid = type JOIN pg_catalog.pg_namespace n ON n.oid = t.typnamespace, LATERAL (
        SELECT pg_catalog.format('CREATE %s %I.%I AS ', CASE t.typtype WHEN 'd' THEN 'DOMAIN' ELSE 'TYPE' END, n.nspname, t.typname)
            || CASE t.typtype
                WHEN 'd' THEN pg_catalog.format_type(t.typbasetype, t.typtypmod)
                WHEN 'e' THEN (SELECT 'ENUM (' || pg_catalog.string_agg(pg_catalog.quote_literal(enumlabel), ', ' ORDER BY enumsortorder) || ')'
                               FROM pg_catalog.pg_enum WHERE enumtypid = t.oid)
                WHEN 'c' THEN (SELECT '(' || pg_catalog.string_agg(
                                   pg_catalog.format('%I %s', attname, pg_catalog.format_type(atttypid, atttypmod)), ', ' ORDER BY attnum) || ')'
                               FROM pg_catalog.pg_attribute WHERE attrelid = t.typrelid AND attnum > 0 AND NOT attisdropped)
                WHEN 'r' THEN (SELECT 'RANGE (SUBTYPE = ' || pg_catalog.format_type(rngsubtype, NULL) || ')'
                               FROM pg_catalog.pg_range WHERE rngtypid = t.oid)
                END || ';') created (statement)
    WHERE t.typcategory <> 'A' OR t.typtype = 'd' GROUP BY top";

/// Reads the definitions of these tables.
pub async fn load(
    sql: &mut Sql,
    tables: &[PublishedRelation],
    rules: &TableRules,
) -> Result<Vec<TableDefinition>, Failure> {
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let oids: Vec<u32> = tables.iter().map(|table| table.relation.id).collect();
    let mut types: Vec<u32> = tables
        .iter()
        .flat_map(|table| &table.relation.columns)
        .map(|column| column.type_id)
        .collect();
    types.sort_unstable();
    types.dedup();
    let names = type_names(sql, &types).await?;
    let exact = read_column_types(sql, &oids).await?;
    let mut create: HashMap<u32, Option<String>> = HashMap::new();
    if types.last().is_some_and(|highest| *highest >= FIRST_USER_OID) {
        let rows = sql.query(CREATE_TYPES, &[&types]).await?;
        create.extend(rows.iter().map(|row| (row.get(0), row.get(1))));
    }
    let mut partitions = HashMap::new();
    for row in sql.query(PARTITIONS, &[&oids]).await? {
        if let Some(parent) = rules.name_of(row.get(1), row.get(2)) {
            partitions.insert(row.get::<_, u32>(0), Partition { parent, bound: row.get(3) });
        }
    }
    let mut unlogged: HashMap<u32, Vec<String>> = HashMap::new();
    if tables.iter().any(|table| table.partitioned) {
        for row in sql.query(UNLOGGED_PARTITIONS, &[]).await? {
            unlogged.entry(row.get(0)).or_default().push(row.get(1));
        }
    }
    let define = |PublishedRelation { name, relation, .. }: &PublishedRelation| {
        let columns = relation.columns.iter().map(|column| ColumnDefinition {
            column: column.to_column(&names),
            exact: exact
                .get(&relation.id)
                .and_then(|table| table.get(&column.name))
                .cloned()
                .unwrap_or_default(),
            create_type: create.get(&column.type_id).cloned().flatten(),
        });
        TableDefinition {
            name: name.clone(),
            columns: columns.collect(),
            partition: partitions.remove(&relation.id),
            unlogged: unlogged.remove(&relation.id).unwrap_or_default(),
        }
    };
    Ok(tables.iter().map(define).collect())
}
