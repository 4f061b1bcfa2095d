//! What SQL calls a table and a type.

use crate::postgres::quote;
use crate::record::split_table_name;
use std::borrow::Cow;

/// `schema.table` in its two parts.
pub(crate) fn parts(name: &str) -> (Cow<'_, str>, &str) {
    split_table_name(name).unwrap_or_else(|| ("public".into(), name))
}

/// A table's name as SQL takes it.
#[must_use]
pub fn quoted(name: &str) -> String {
    let (schema, table) = parts(name);
    format!("{}.{}", quote(&schema), quote(table))
}

/// A quoted table as a statement over its rows takes it. A partitioned one has none but its partitions'.
pub(crate) fn rows_of(quoted: &str, partitioned: bool) -> String {
    if partitioned { quoted.to_owned() } else { format!("ONLY {quoted}") }
}

/// A type as SQL takes it. Quoted, a type without a length has none: `"bpchar"` is not `char(1)`.
pub(crate) fn type_in_sql(name: &str) -> String {
    quote(name)
}

/// The statement that gives a column, which is of type `from`, another type. All but that one are as SQL takes them.
pub(crate) fn alter_type(table: &str, (column, from): (&str, &str), to: &str) -> String {
    // Every type has a text, but that of these has an exponent or a currency sign.
    let is_decorated = ["real", "double precision", "float4", "float8", "money"].contains(&from);
    let exact = ["smallint", "integer", "bigint", "int2", "int4", "int8", "numeric"];
    let is_exact = to.trim_matches('"').split('(').next().is_some_and(|name| exact.contains(&name));
    let via = if is_decorated && is_exact { "numeric" } else { "text" };
    format!("ALTER TABLE {table} ALTER COLUMN {column} TYPE {to} USING {column}::{via}::{to};")
}
