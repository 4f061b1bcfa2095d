//! Finds the rows that were removed from a direct copy of a table without a key.
//!
//! The staging store knows only the hashes of their contents, so the server computes the same hash
//! for each copied row.

use std::collections::BTreeMap;
use untorn_core::pg_text::scalar::hex;
use untorn_core::record::Column;

/// The SQL for the physical location of the row `t`, which serves as its key.
pub(crate) const LOCATION: &str = "pg_catalog.tidsend(t.ctid)";

/// Returns the SQL for a text as it is hashed: its length, and then its bytes.
fn constant(text: &str) -> String {
    let length = (text.len() as u64).to_le_bytes();
    format!("'\\x{}{}'::bytea", hex(&length), hex(text.as_bytes()))
}

/// Returns the expression for [`untorn_core::record::Key::of_content`]. The values are `v0`, `v1`
/// and so on.
fn content(stream: &str, columns: &[Column]) -> String {
    // The hash covers the stream's name, and then each column's name and value in the order of the
    // names. A NULL contributes nothing.
    let sorted: BTreeMap<&str, usize> =
        columns.iter().map(|column| &*column.name).zip(0..).collect();
    let mut hashed = constant(stream);
    for (name, index) in sorted {
        let length = format!("pg_catalog.length(v{index})::int8");
        // The length is hashed in little-endian order, but `int8send` is big-endian.
        let reversed = [0, 8, 16, 24]
            .map(|shift| format!("((({length} >> {shift}) & 255) << {})", 56 - shift));
        hashed += &format!(
            " || coalesce({} || pg_catalog.int8send({}) || v{index}, '')",
            constant(name),
            reversed.join(" | ")
        );
    }
    let hex =
        format!("pg_catalog.encode(pg_catalog.substr(pg_catalog.sha256({hashed}), 1, 16), 'hex')");
    format!("'\\x0002'::bytea || pg_catalog.textsend({hex}) || '\\x0001'::bytea")
}

/// Returns the statement that replaces each content hash in `untorn.changed_keys` with the location
/// of a matching row. A hash that occurs n times selects n of the identical rows. `values` selects
/// the columns' texts from `table`.
pub(super) fn locate_sql(table: &str, values: &str, stream: &str, columns: &[Column]) -> String {
    format!(
        "WITH taken AS (DELETE FROM untorn.changed_keys RETURNING key),
         removed AS (SELECT key, pg_catalog.count(*) AS count FROM taken GROUP BY key),
         candidates AS (
             SELECT location, count, row_number() OVER (PARTITION BY key) AS nth
             FROM (SELECT {LOCATION} AS location, {values} FROM {table} t OFFSET 0) AS copied
             JOIN removed ON key = {})
         INSERT INTO untorn.changed_keys SELECT location FROM candidates WHERE nth <= count",
        content(stream, columns)
    )
}
