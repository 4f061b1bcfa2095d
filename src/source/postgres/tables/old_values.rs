//! Reads what a table's columns contain in the rows that predate them. PostgreSQL keeps a constant
//! default in its catalog, and writes it into no existing row.

use super::relation::{PublishedRelation, type_names};
use super::shapes::Shapes;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use untorn_core::coordinator::{ColumnDetails, OldValue};
use untorn_pg_client::{Failure, Sql};

/// The longest value that the transaction log stores. A table with a longer one is copied.
const VALUE_BYTES_MAX: i32 = 8192;

/// A partitioned table's values are in its partitions. A value that is not ASCII may have no
/// equivalent in UTF-8, which would fail the whole query.
const COLUMNS: &str = "
    SELECT attrelid, attnum, atttypid, pg_catalog.format_type(atttypid, atttypmod) AS sql_type,
        CASE relkind WHEN 'p' THEN atthasdef OR attnotnull ELSE atthasmissing END AS has_value,
        CASE WHEN pg_catalog.octet_length(value) <= $2
            AND (pg_catalog.getdatabaseencoding() = 'UTF8' OR value ~ '^[ -~]*$') THEN value END AS value
    FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class c ON c.oid = attrelid,
        pg_catalog.array_to_string(attmissingval, '') AS value
    WHERE attrelid = ANY ($1) AND attnum > 0 AND NOT attisdropped";

/// By table OID and attribute number.
pub(super) type Details = HashMap<u32, Arc<BTreeMap<i16, ColumnDetails>>>;

/// Must use the snapshot in which the tables were read, because a rewrite clears the values.
pub(super) async fn load(sql: &mut Sql, tables: &[PublishedRelation]) -> Result<Details, Failure> {
    let oids: Vec<u32> = tables.iter().map(|table| table.relation.id).collect();
    let rows = sql.query(COLUMNS, &[&oids, &VALUE_BYTES_MAX]).await?;
    let filled = rows.iter().filter(|row| row.get::<_, bool>("has_value"));
    let types: Vec<u32> = filled.map(|row| row.get("atttypid")).collect();
    let names = type_names(sql, &types).await?;
    let shapes = Shapes::load(sql, rows.iter().map(|row| row.get("atttypid"))).await?;
    let mut found: HashMap<u32, BTreeMap<i16, ColumnDetails>> = HashMap::new();
    for row in rows {
        let type_name = names.get(&row.try_get("atttypid")?).cloned();
        let old_value = match (row.try_get("has_value")?, row.try_get("value")?, type_name) {
            (false, ..) => OldValue::Null,
            (true, Some(value), Some(type_name)) => OldValue::Constant { type_name, value },
            (true, ..) => OldValue::Unknown,
        };
        // The name of a type that has been dropped meanwhile is NULL.
        let sql_type = row.try_get::<_, Option<String>>("sql_type")?.unwrap_or_default();
        let shape = shapes.of(row.try_get("atttypid")?);
        let columns = found.entry(row.try_get("attrelid")?).or_default();
        columns.insert(row.try_get("attnum")?, ColumnDetails { sql_type, old_value, shape });
    }
    Ok(found.into_iter().map(|(table, columns)| (table, Arc::new(columns))).collect())
}
