//! The SQL names of tables and types.

use std::borrow::Cow;
use untorn_core::record::split_table_name;
use untorn_pg_client::quote;

pub use untorn_pg_client::quote_table as quoted;

/// Splits `schema.table` into its two parts.
pub(crate) fn parts(name: &str) -> (Cow<'_, str>, &str) {
    split_table_name(name).unwrap_or_else(|| ("public".into(), name))
}

/// Returns a quoted table as DML statements name it: with `ONLY`, unless it is partitioned and so
/// has no rows of its own.
pub(crate) fn relation_expr(quoted: &str, partitioned: bool) -> String {
    if partitioned { quoted.to_owned() } else { format!("ONLY {quoted}") }
}

/// Quotes a type name. Quoting avoids an implicit length: `"bpchar"` is not `char(1)`.
pub(crate) fn type_in_sql(name: &str) -> String {
    quote(name)
}

/// Builds the statement that changes a column from type `from` to type `to`. All names except
/// `from` must be quoted already.
pub(crate) fn alter_type(table: &str, (column, from): (&str, &str), to: &str) -> String {
    // Every type can be cast through text. But the text of a float may have an exponent, and that
    // of `money` has a currency sign, so they are cast to exact numbers through `numeric`.
    let is_decorated = ["real", "double precision", "float4", "float8", "money"].contains(&from);
    let exact = ["smallint", "integer", "bigint", "int2", "int4", "int8", "numeric"];
    let is_exact = to.trim_matches('"').split('(').next().is_some_and(|name| exact.contains(&name));
    let via = if is_decorated && is_exact { "numeric" } else { "text" };
    format!("ALTER TABLE {table} ALTER COLUMN {column} TYPE {to} USING {column}::{via}::{to};")
}
