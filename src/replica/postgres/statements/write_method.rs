//! Faster alternatives to an upsert. If all rows are new, COPY costs the server a third as much. If
//! all rows exist, an UPDATE looks each one up once instead of twice. The source's INSERT or UPDATE
//! says which to expect. It can be wrong, as when another server has the key, so each method
//! reports whether it worked.

use super::sql::{parameters, update};
use crate::error::{StatementError, is_refusal};
use crate::rows::array::Array;
use crate::rows::changes::ColumnarRows;
use crate::rows::{binary, copy_format};
use crate::sessions::session::ReplicaSession;
use crate::tables::info::{ColumnInfo, TableInfo};
use bytes::Bytes;
use tokio_postgres::types::Type;
use untorn_pg_client::{Failure, literal};

/// The minimum number of rows for COPY. Fewer are not worth the savepoint.
pub(super) const COPY_ROWS_MIN: u64 = 64;

/// The minimum number of rows for UPDATE. An UPDATE that was planned while its table was small may
/// scan the table, whereas an upsert never does.
pub(super) const UPDATE_ROWS_MIN: u64 = 64;
/// The minimum number of rows that are guessed to be new. A wrong guess leaves an error in the
/// server's log, so only a backlog is worth one.
const GUESSED_ROWS_MIN: u64 = 1024;

/// The number of rows per COPY message.
const ROWS_PER_MESSAGE: u64 = 256;
/// The maximum number of savepoints in an early transaction; the server caches only 64
/// subtransactions. Beyond this limit, a failed COPY aborts the transaction.
const SAVEPOINTS_MAX: u32 = 48;

impl ReplicaSession {
    /// Tries to write the rows with an UPDATE, and returns whether all of them existed. If not, the
    /// existing ones have been updated anyway.
    pub(crate) async fn try_update(&mut self, rows: &ColumnarRows) -> Result<bool, StatementError> {
        // Citus sends all rows of an UPDATE to every shard, but routes the rows of an upsert to
        // their own shards with COPY.
        if rows.count < UPDATE_ROWS_MIN
            || rows.info.has_citus
            || !rows.info.has_values()
            || rows.has_inserted()
            || !rows.info.marks_inserts
        {
            return Ok(false);
        }
        let values = parameters(rows, rows.column_indexes());
        let found = self.write(&rows.info, &update(rows), &values).await?;
        Ok(found == rows.count)
    }

    /// Whether to guess that the rows are new. If the source does not mark its inserts, large sets
    /// of rows are assumed to be new, until that guess has failed once for their table.
    pub(super) fn may_be_new(&self, rows: &ColumnarRows) -> bool {
        !rows.info.marks_inserts
            && rows.count >= GUESSED_ROWS_MIN
            && !self.updated_tables.contains(&rows.info.schema.table)
    }

    /// Tries to write the rows with COPY, and returns whether that succeeded. If not, nothing has
    /// changed.
    pub(crate) async fn try_copy(&mut self, rows: &ColumnarRows) -> Result<bool, StatementError> {
        if rows.count < COPY_ROWS_MIN || !(rows.are_new() || self.may_be_new(rows)) {
            return Ok(false);
        }
        let names: Vec<&str> =
            rows.info.columns.iter().map(|column| column.name.as_str()).collect();
        let text_copy = format!("COPY {} ({}) FROM STDIN", rows.info.quoted, names.join(", "));
        let refused = |failure| StatementError { failure, statement: text_copy.clone() };

        // An early transaction stays open for a long time, and many savepoints in it slow down
        // every reader on the server.
        let has_savepoint = !self.is_early() || self.savepoints < SAVEPOINTS_MAX;
        let mut preamble = String::new();
        if has_savepoint {
            if self.is_early() {
                self.savepoints += 1;
            }
            preamble += "SAVEPOINT copied;";
        }

        // Binary COPY cannot cast, so it is used only if the columns still have the cached types.
        // The check shares a round trip with the savepoint.
        let mut binary = binary_columns(rows);
        if binary.is_some() {
            preamble += &type_check_sql(&rows.info);
        }
        let types_match = self.sql.text(&preamble).await.map_err(refused)?;
        if types_match.as_deref() != Some("t") {
            binary = None;
        }

        match self.send_puts_by_copy(&text_copy, rows, binary).await {
            Ok(()) => {
                if has_savepoint {
                    self.sql.text("RELEASE copied").await.map_err(refused)?;
                }
                Ok(true)
            }
            Err(failure) if has_savepoint && is_refusal(&failure) => {
                // This stops `may_be_new` from guessing again for this table.
                self.updated_tables.insert(rows.info.schema.table);
                self.sql.text("ROLLBACK TO copied").await.map_err(refused)?;
                Ok(false)
            }
            Err(failure) => Err(refused(failure)),
        }
    }

    /// Runs the statement `text_copy` for the rows, in binary format if `binary` has their columns.
    async fn send_puts_by_copy(
        &mut self,
        text_copy: &str,
        rows: &ColumnarRows,
        binary: Option<Vec<&Array>>,
    ) -> Result<(), Failure> {
        let is_binary = binary.is_some();
        let options = if is_binary { " (FORMAT binary)" } else { "" };
        let switch = self.switch_for(&rows.info);
        let statement = format!("{text_copy}{options}");
        let mut copy = self.sql.start_switched_copy(&switch, &statement).await?;
        let columns =
            binary.unwrap_or_else(|| rows.columns.iter().map(|column| column.text()).collect());
        let mut columns: Vec<_> = columns.into_iter().map(Array::cells).collect();

        if is_binary {
            let header = Bytes::from_static(copy_format::BINARY_HEADER);
            self.sql.send_copy_data(&mut copy, header).await?;
        }
        for _ in 0..rows.count.div_ceil(ROWS_PER_MESSAGE) {
            // The server parses one message while the next is being encoded.
            self.sql.send_copy_data(&mut copy, next_message(&mut columns, is_binary)).await?;
        }

        if is_binary {
            let trailer = Bytes::from_static(copy_format::BINARY_TRAILER);
            self.sql.send_copy_data(&mut copy, trailer).await?;
        }
        self.sql.finish_switched_copy(&switch, &mut copy).await
    }
}

/// Returns all columns in binary format, or `None` if any is available only as text.
fn binary_columns(rows: &ColumnarRows) -> Option<Vec<&Array>> {
    let value = |(index, ColumnInfo { type_name, .. }): (usize, &ColumnInfo)| {
        let column = rows.parameter(index)?;
        (*column.element_type() != Type::TEXT || binary::is_text(type_name)).then_some(column)
    };
    rows.info.columns.iter().enumerate().map(value).collect()
}

/// Builds the SQL that locks the table, and checks that its columns still have the cached types.
/// The server cannot notice a mismatch itself: in binary format, an eight-byte integer looks like a
/// timestamp.
///
/// The lock has the mode of a write. With a weaker lock first, an ALTER queued behind a CREATE
/// INDEX could deadlock with this session.
fn type_check_sql(info: &TableInfo) -> String {
    let has_type = |ColumnInfo { name, type_name }: &ColumnInfo| {
        format!("pg_typeof(h.{name}) = {}::regtype", literal(type_name))
    };
    let conditions: Vec<String> = info.columns.iter().map(has_type).collect();
    let table = &info.quoted;
    let conditions = conditions.join(" AND ");

    // The outer join yields one row of typed NULLs without reading the table.
    format!(
        "LOCK TABLE ONLY {table} IN ROW EXCLUSIVE MODE;
         SELECT {conditions} FROM (SELECT) AS one LEFT JOIN ONLY {table} AS h ON false"
    )
}

/// Encodes the next rows of these columns as one COPY message.
fn next_message<'a>(
    columns: &mut [impl Iterator<Item = Option<&'a [u8]>>],
    is_binary: bool,
) -> Bytes {
    let count = columns.len() as i16;
    let mut out = Vec::new();
    for _ in 0..ROWS_PER_MESSAGE {
        let mut cells = columns.iter_mut().map_while(Iterator::next).peekable();
        if cells.peek().is_none() {
            break;
        }
        if is_binary {
            copy_format::tuple(count, cells, &mut out)
        } else {
            copy_format::line(cells, &mut out)
        }
    }
    out.into()
}
