//! An index for finding the rows of a table without a key, by a hash of their values.
//!
//! Many such tables are small, are only inserted into, or have an index that serves. So a table gets this one
//! only after deleting a few rows has scanned it several times. Building it blocks no reader. A migration may
//! drop it, and a promotion does.

use crate::limits::{SCAN_ROWS_MIN, SCAN_ROWS_PER_DELETE, SCANS_BEFORE_INDEX};
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use tracing::{info, warn};
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, quote};

/// Followed by the table's OID, it names the index.
const PREFIX: &str = "untorn_rows_";

/// The names of the indexed columns, and whether each is hashed as text.
const INDEXED: &str = "
    SELECT attname::text, atttypid IN ('pg_catalog.json'::regtype, 'pg_catalog.xml'::regtype)
    FROM pg_catalog.pg_attribute WHERE attrelid = $1::text::regclass AND attnum = ANY (ARRAY(
        SELECT refobjsubid FROM pg_catalog.pg_depend
        WHERE classid = 'pg_catalog.pg_class'::regclass AND refclassid = classid AND objid = (
            SELECT oid FROM pg_catalog.pg_class WHERE relname = ($2 || $1::text::regclass::oid)::name LIMIT 1)))
    ORDER BY attnum";

/// The same for the columns that can be indexed. A domain or an array can be hashed if its base type or
/// its elements can.
const HASHABLE: &str = "
    SELECT attname::text, is_text
    FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_type d ON d.oid = atttypid
    JOIN pg_catalog.pg_type t ON t.oid = CASE WHEN d.typtype = 'd' THEN d.typbasetype
        WHEN d.typcategory = 'A' THEN d.typelem ELSE d.oid END,
    LATERAL (SELECT atttypid IN ('pg_catalog.json'::regtype, 'pg_catalog.xml'::regtype)) AS x (is_text)
    WHERE attrelid = $1::text::regclass AND attname = ANY ($2)
        AND attcollation NOT IN (SELECT oid FROM pg_catalog.pg_collation WHERE NOT collisdeterministic)
        AND (is_text OR t.typtype = 'e' OR t.oid = 'pg_catalog.varchar'::regtype OR EXISTS (
            SELECT FROM pg_catalog.pg_opclass JOIN pg_catalog.pg_am m ON m.oid = opcmethod
            WHERE opcintype = t.oid AND opcdefault AND amname = 'hash'))
    ORDER BY attnum";

/// Sets `enable_seqscan`, and counts the rows that the session has recently read of a table and its partitions.
const ROWS_READ: &str = "
    WITH RECURSIVE tree (part) AS (
        SELECT $1::text::regclass::oid
        UNION ALL SELECT inhrelid FROM tree JOIN pg_catalog.pg_inherits ON inhparent = part)
    SELECT pg_catalog.sum(pg_catalog.pg_stat_get_xact_tuples_returned(part) + (
            SELECT coalesce(pg_catalog.sum(pg_catalog.pg_stat_get_xact_tuples_returned(indexrelid)), 0)
            FROM pg_catalog.pg_index WHERE indrelid = part))::int8,
        pg_catalog.set_config('enable_seqscan', $2::bool::text, true)
    FROM tree";

/// The indexed columns: their positions in the table's schema, and the casts that make them hashable.
pub(super) struct RowIndex(Vec<(usize, &'static str)>);

impl RowIndex {
    /// Returns `None` unless there are columns, and the schema has all of them.
    fn of(info: &TableInfo, columns: &[tokio_postgres::Row]) -> Option<Self> {
        let column = |row: &tokio_postgres::Row| {
            let name = quote(row.get(0));
            let position = info.columns.iter().position(|column| column.name == name)?;
            Some((position, if row.get(1) { "::pg_catalog.text" } else { "" }))
        };
        columns.first()?;
        columns.iter().map(column).collect::<Option<_>>().map(Self)
    }

    /// Whether rows that are equal in these columns have the same hash.
    pub(super) fn is_within(&self, columns: &[usize]) -> bool {
        self.0.iter().all(|(position, _)| columns.contains(position))
    }

    /// Returns the indexed expression, given the expression for each column.
    pub(super) fn hash(&self, column: impl Fn(usize) -> String) -> String {
        let values: Vec<String> =
            self.0.iter().map(|(position, cast)| column(*position) + cast).collect();
        format!("pg_catalog.hash_record(ROW({}))", values.join(", "))
    }
}

impl ReplicaSession {
    pub(super) async fn row_index(
        &mut self,
        info: &TableInfo,
    ) -> Result<Option<RowIndex>, Failure> {
        Ok(RowIndex::of(info, &self.sql.query_cached(INDEXED, &[&info.quoted, &PREFIX]).await?))
    }

    /// Allows or forbids sequential scans. Returns a counter of the rows that were read of the table.
    pub(super) async fn allow_scans(
        &mut self,
        info: &TableInfo,
        allow: bool,
    ) -> Result<i64, Failure> {
        let rows = self.sql.query_cached(ROWS_READ, &[&info.quoted, &allow]).await?;
        Ok(rows.first().map_or(0, |row| row.get(0)))
    }

    /// Records how many rows were read to delete some without the index, and builds that if it pays off.
    pub(super) async fn note_search(
        &mut self,
        info: &TableInfo,
        read: i64,
        deleted: u64,
    ) -> Result<(), Failure> {
        if read < SCAN_ROWS_MIN || read / SCAN_ROWS_PER_DELETE < deleted.cast_signed() {
            return Ok(());
        }
        let scans = self.scans.entry(info.schema.table).or_default();
        *scans += 1;
        let count = *scans;
        match count {
            // The statement may have been planned while the table was small.
            1 => self.forget_statements(),
            SCANS_BEFORE_INDEX if info.follows_source && !self.is_early() => {
                self.create_row_index(info).await?
            }
            _ => {}
        }
        Ok(())
    }

    async fn create_row_index(&mut self, info: &TableInfo) -> Result<(), Failure> {
        let table = &info.quoted;
        let names: Vec<&str> = info.schema.columns.iter().map(|column| &*column.name).collect();
        let Some(index) = RowIndex::of(info, &self.sql.query(HASHABLE, &[table, &names]).await?)
        else {
            return Ok(());
        };
        let rows = self.sql.query("SELECT $1::text::regclass::oid", &[table]).await?;
        let oid: u32 = rows.first().map_or(0, |row| row.get(0));
        let hash = index.hash(|position| info.columns[position].name.clone());
        match self.sql.attempt(&format!("CREATE INDEX {PREFIX}{oid} ON {table} (({hash}))")).await?
        {
            Ok(()) => info!(parent: None, table, "created an index for a table without a key"),
            Err(failure) if failure.is_lock_conflict() => {}
            Err(failure) => {
                warn!(
                    parent: None,
                    table,
                    cause = failure.message,
                    "could not index a table without a key, so its changes scan it; give it a primary key"
                );
                return Ok(());
            }
        }
        // The count starts again, in case the index is dropped or rolled back.
        self.scans.remove(&info.schema.table);
        Ok(())
    }
}

/// Drops all such indexes, in the open transaction. Returns a warning for each whose table is in use.
pub(crate) async fn drop_all(sql: &mut Sql) -> Result<Vec<String>, Failure> {
    let query = "SELECT 'DROP INDEX ' || indexrelid::regclass FROM pg_catalog.pg_index
        JOIN pg_catalog.pg_class c ON c.oid = indexrelid WHERE pg_catalog.starts_with(relname, $1)";
    let mut warnings = Vec::new();
    for row in sql.query(query, &[&PREFIX]).await? {
        let statement: &str = row.get(0);
        if sql.attempt(&briefly(statement)).await?.is_err() {
            warnings.push(format!(
                "an index that only untorn needed is in use; run later: {statement};"
            ));
        }
    }
    Ok(warnings)
}
