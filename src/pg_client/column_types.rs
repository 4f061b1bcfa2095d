//! Reads the exact types of columns from the catalog.

use super::{Failure, Sql};
use std::collections::HashMap;
use untorn_core::definition::column_types::{ColumnType, ColumnTypes, Scalar};

/// Reads the column types of these tables, keyed by table OID.
pub async fn read_column_types(
    sql: &mut Sql,
    tables: &[u32],
) -> Result<HashMap<u32, ColumnTypes>, Failure> {
    let query = "
        WITH RECURSIVE used AS MATERIALIZED (
            SELECT attrelid, attname, atttypid, atttypmod FROM pg_catalog.pg_attribute
            WHERE attrelid = ANY ($1) AND attnum > 0 AND NOT attisdropped),
        part(top, top_modifier, path, attribute, type, modifier) AS (
            SELECT DISTINCT atttypid, atttypmod, ARRAY[]::int2[], ''::text COLLATE \"C\", atttypid, atttypmod FROM used
            UNION ALL
            SELECT p.top, p.top_modifier, p.path || i.nth, p.attribute || i.attribute, i.type, i.modifier
            FROM part p JOIN pg_catalog.pg_type t ON t.oid = p.type, LATERAL (
                SELECT 0::int2, '', t.typbasetype, t.typtypmod WHERE t.typtype = 'd'
                UNION ALL SELECT 0::int2, '', t.typelem, p.modifier WHERE t.typtype = 'b' AND t.typcategory = 'A'
                UNION ALL SELECT a.attnum, '.' || a.attname, a.atttypid, a.atttypmod FROM pg_catalog.pg_attribute a
                    WHERE a.attrelid = t.typrelid AND a.attnum > 0 AND NOT a.attisdropped) i (nth, attribute, type, modifier)),
        resolved AS MATERIALIZED (
            SELECT top, top_modifier, pg_catalog.format_type(top, top_modifier) AS sql,
                   pg_catalog.array_agg(CASE t.typtype WHEN 'e' THEN 'enum' ELSE t.typname::text END ORDER BY path) AS names,
                   pg_catalog.array_agg(modifier ORDER BY path) AS modifiers,
                   pg_catalog.array_agg(attribute ORDER BY path) AS attributes
            FROM part JOIN pg_catalog.pg_type t ON t.oid = type
            WHERE t.typtype NOT IN ('d', 'c') AND t.typcategory <> 'A' GROUP BY top, top_modifier)
        SELECT attrelid, attname::text, coalesce(sql, ''), coalesce(names, '{}'), coalesce(modifiers, '{}'), coalesce(attributes, '{}')
        FROM used LEFT JOIN resolved ON top = atttypid AND top_modifier = atttypmod";
    let mut found: HashMap<u32, ColumnTypes> = HashMap::new();
    for row in sql.query(query, &[&tables]).await? {
        let (names, modifiers): (Vec<String>, Vec<i32>) = (row.get(3), row.get(4));
        let scalars = names
            .into_iter()
            .zip(modifiers)
            .zip(row.get::<_, Vec<String>>(5))
            .map(|((name, modifier), attribute)| Scalar { name, modifier, attribute })
            .collect();
        found
            .entry(row.get(0))
            .or_default()
            .insert(row.get(1), ColumnType { sql: row.get(2), scalars });
    }
    Ok(found)
}
