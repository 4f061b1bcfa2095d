//! Lets the copy of a table continue after it has given way: its session was terminated because a
//! user was waiting for the table's lock.
//!
//! The rows are read in physical order, each with its `ctid`. A new session imports the same
//! snapshot, and reads those after the last one. That is valid while the table keeps its file. The
//! user may have migrated the table meanwhile, so it and its columns are found again by OID and
//! attribute number.

use super::exported::Exported;
use super::published::PublishedRelation;
use crate::postgres::wal;
use bytes::Bytes;
use std::sync::atomic::Ordering;
use tokio_postgres::types::Type;
use untorn_core::ranges::steps::RowLocation;
use untorn_pg_client::pipelined::try_join;
use untorn_pg_client::{Failure, Sql};

/// Leaves the planner only the scans that return rows in physical order. JIT is turned off because
/// a plan with a disabled scan would be costly enough to be compiled.
pub(super) const IN_PHYSICAL_ORDER: &str = "SET LOCAL synchronize_seqscans = off;
    SET LOCAL max_parallel_workers_per_gather = 0;
    SET LOCAL enable_indexscan = off; SET LOCAL enable_bitmapscan = off;
    SET LOCAL enable_seqscan = on;
    SET LOCAL enable_tidscan = on; SET LOCAL jit = off";

/// A table's file, if the session may read its rows' locations.
const FILE: &str = "
    SELECT pg_catalog.pg_relation_filepath(c.oid) AS file
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_am m ON m.oid = relam AND amname = 'heap'
    WHERE c.oid = $1 AND relkind = 'r' AND pg_catalog.has_table_privilege(c.oid, 'SELECT')";

const NAME: &str = "SELECT nspname::text, relname::text FROM pg_catalog.pg_class c
    JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace WHERE c.oid = $1";

const COLUMNS: &str = "SELECT attnum, attname::text, atttypid, atttypmod
    FROM pg_catalog.pg_attribute WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped";

/// In the binary format, a `ctid` is its length, a block number and an offset.
const BINARY_LOCATION_BYTES: usize = 10;

/// Why a copy must start again.
pub(super) type Obstacle = &'static str;

/// How far a reader has come, and what it needs to continue in another session.
pub(super) struct Bookmark {
    /// The path of the table's file when the copy began. A rewrite changes it.
    file: Option<String>,
    /// The last row's `ctid`, as COPY has sent it. Empty before the first row.
    last: Vec<u8>,
    /// The attribute numbers of the columns that were dropped since the snapshot.
    pub(super) dropped: Vec<i16>,
    /// Whether the reader takes new snapshots, as the steps of a copy do.
    reads_newer_rows: bool,
}

fn lock_sql(table: &PublishedRelation) -> String {
    format!("{IN_PHYSICAL_ORDER}; LOCK TABLE ONLY {} IN ACCESS SHARE MODE", table.relation.quoted())
}

/// Gives a table its present name. `current` must be a session outside any transaction.
pub(super) async fn find_name(
    current: &Sql,
    table: &mut PublishedRelation,
) -> Result<Result<(), Obstacle>, Failure> {
    let Some(found) = current.query_cached(NAME, &[&table.relation.id]).await?.pop() else {
        return Ok(Err("the table was dropped"));
    };
    table.relation.namespace = found.get("nspname");
    table.relation.name = found.get("relname");
    Ok(Ok(()))
}

impl Bookmark {
    /// Creates the bookmark, and makes the session scan in physical order. Returns `None` unless
    /// the table's rows are in one heap.
    ///
    /// The table is not locked yet. If it is rewritten before it is, the copy merely cannot resume.
    pub(super) async fn new(
        sql: &mut Sql,
        table: &PublishedRelation,
    ) -> Result<Option<Self>, Failure> {
        if table.distributed.is_some() || table.relation.columns.is_empty() {
            return Ok(None);
        }
        let Some(found) = sql.query(FILE, &[&table.relation.id]).await?.pop() else {
            return Ok(None);
        };
        sql.text(IN_PHYSICAL_ORDER).await?;
        Ok(Some(Self { reads_newer_rows: false, ..Self::for_steps(found.get("file")) }))
    }

    pub(super) fn for_steps(file: Option<String>) -> Self {
        Self { file, last: Vec::new(), dropped: Vec::new(), reads_newer_rows: true }
    }

    /// Appends a row to a page without its last field, the `ctid`, which is remembered instead.
    /// Returns `None` if the row is malformed.
    pub(super) fn pass(&mut self, row: &Bytes, is_binary: bool, page: &mut Vec<u8>) -> Option<()> {
        let location = if is_binary {
            // A binary row begins with its number of fields, which must be reduced by one.
            let (count, fields) = row.split_first_chunk()?;
            let (fields, location) = fields.split_last_chunk::<BINARY_LOCATION_BYTES>()?;
            page.extend_from_slice(&u16::from_be_bytes(*count).checked_sub(1)?.to_be_bytes());
            page.extend_from_slice(fields);
            &location[..]
        } else {
            // Tabs within values are escaped, so the last tab precedes the `ctid`.
            let line = row.strip_suffix(b"\n")?;
            let tab = line.iter().rposition(|byte| *byte == b'\t')?;
            page.extend_from_slice(&line[..tab]);
            page.push(b'\n');
            &line[tab + 1..]
        };
        location.clone_into(&mut self.last);
        Some(())
    }

    /// Returns the `ctid` of the last row that has passed.
    pub(super) fn last(&self, is_binary: bool) -> Option<RowLocation> {
        if !is_binary {
            return RowLocation::parse(str::from_utf8(&self.last).ok()?);
        }
        let (rest, offset) = self.last.split_last_chunk()?;
        let block = u32::from_be_bytes(*rest.last_chunk()?);
        Some(RowLocation { block, offset: u16::from_be_bytes(*offset) })
    }

    /// Locks the table in the session `reader`, and updates the names in `table`. The snapshot in
    /// `reader` shows the old catalog, so `current` must be a session outside any transaction.
    pub(super) async fn find_table(
        &mut self,
        snapshot: &Exported,
        reader: &mut Sql,
        current: &mut Sql,
        table: &mut PublishedRelation,
    ) -> Result<Result<(), Obstacle>, Failure> {
        let id = table.relation.id;
        // Wait for the user's lock. Unlike LOCK TABLE, this function takes an OID, which stays
        // valid if the user renames the table.
        reader.text(&format!("SELECT pg_catalog.pg_relation_size({id})")).await?;
        if let Err(obstacle) = find_name(current, table).await? {
            return Ok(Err(obstacle));
        }
        reader.text(&lock_sql(table)).await?;

        let found = self.check_locked(current, table).await?;
        if !self.dropped.is_empty() {
            // Dropped columns are copied as NULL from here on. Advancing the snapshot's position
            // hides the copy from readers until the replica has dropped them too.
            snapshot.position.fetch_max(wal::flush(current).await?, Ordering::Relaxed);
        }
        Ok(found)
    }

    /// Checks that a locked table still has its file, and updates its columns' names. `current`
    /// must see the present catalog.
    pub(super) async fn check_locked(
        &mut self,
        current: &Sql,
        table: &mut PublishedRelation,
    ) -> Result<Result<(), Obstacle>, Failure> {
        // Looking the file up by name also detects another table that has taken the name.
        let file = "SELECT pg_catalog.pg_relation_filepath(pg_catalog.to_regclass($1)) AS file";
        let (locked, columns) = try_join(
            current.query_cached(file, &[&table.relation.quoted()]),
            current.query_cached(COLUMNS, &[&table.relation.id]),
        )
        .await?;
        if locked.first().and_then(|row| row.get("file")) != self.file {
            return Ok(Err("the table was rewritten"));
        }
        Ok(self.find_columns(table, &columns))
    }

    /// Gives the columns their current names, and records which have been dropped.
    fn find_columns(
        &mut self,
        table: &mut PublishedRelation,
        current: &[tokio_postgres::Row],
    ) -> Result<(), Obstacle> {
        // A change between `text` and `varchar` keeps the values and their format.
        let is_string = |id| [Type::TEXT.oid(), Type::VARCHAR.oid()].contains(&id);
        let has_key = table.relation.columns.iter().any(|column| column.key);
        self.dropped.clear();
        for column in &mut table.relation.columns {
            let Some(found) =
                current.iter().find(|row| row.get::<_, i16>("attnum") == column.number)
            else {
                // Without a key, all columns identify a row.
                if column.key || !has_key {
                    return Err("a column that identifies its rows was dropped");
                }
                self.dropped.push(column.number);
                continue;
            };
            let type_id = found.get("atttypid");
            if type_id != column.type_id && !(is_string(type_id) && is_string(column.type_id)) {
                return Err("a column has another type");
            }
            // A later step's key could be rounded or cut. It would then not be the one that the
            // stream replaces. Other values of newer rows never count.
            if self.reads_newer_rows
                && column.key
                && found.get::<_, i32>("atttypmod") != column.modifier
            {
                return Err("its key has another precision or length");
            }
            column.name = found.get("attname");
        }
        Ok(())
    }
}
