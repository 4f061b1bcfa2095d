//! The SQL names of tables and types.

use std::borrow::Cow;
use std::sync::LazyLock;
use tokio_postgres::types::Type;
use untorn_core::naming::NAME_BYTES_MAX;
use untorn_core::record::{Column, split_table_name};
use untorn_pg_client::quote;

pub use untorn_pg_client::quote_table as quoted;

/// Splits `schema.table` into its two parts.
pub(crate) fn parts(name: &str) -> (Cow<'_, str>, &str) {
    split_table_name(name).unwrap_or_else(|| ("public".into(), name))
}

/// Returns what PostgreSQL keeps of an identifier.
fn truncated(name: &str) -> &str {
    &name[..name.floor_char_boundary(NAME_BYTES_MAX)]
}

/// Whether another name could lead to the same table. PostgreSQL's own names cannot, but a CDC
/// service's may be longer, or lack a schema.
pub(crate) fn may_be_ambiguous(name: &str) -> bool {
    // A cut at a character's boundary removes up to three more bytes.
    let is_long = |part: &str| part.len() + 3 >= NAME_BYTES_MAX;
    split_table_name(name).is_none_or(|(schema, table)| is_long(&schema) || is_long(table))
}

/// Returns one of `others` that differs from `name`, but is the same table at the replica.
pub(crate) fn same_table<'a>(
    name: &str,
    mut others: impl Iterator<Item = &'a str>,
) -> Option<&'a str> {
    let (schema, table) = parts(name);
    others.find(|other| {
        let (other_schema, other_table) = parts(other);
        *other != name
            && truncated(&other_schema) == truncated(&schema)
            && truncated(other_table) == truncated(table)
    })
}

/// Returns two columns that have the same name at the replica.
pub(crate) fn same_columns(columns: &[Column]) -> Option<(&str, &str)> {
    let names = || columns.iter().map(|column| column.name.as_str());
    for long in names().filter(|name| name.len() > NAME_BYTES_MAX) {
        if let Some(other) = names().find(|it| *it != long && truncated(it) == truncated(long)) {
            return Some((long, other));
        }
    }
    None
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

/// Whether every server has a type with this `typname`.
pub(crate) fn is_built_in(type_name: &str) -> bool {
    // PostgreSQL reserves the OIDs below 10,000 for built-in objects.
    static TYPES: LazyLock<Vec<Type>> =
        LazyLock::new(|| (0..10_000).filter_map(Type::from_oid).collect());
    TYPES.iter().any(|known| known.name() == type_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_the_server_cuts_or_completes_can_be_the_same() {
        let long = |end: &str| format!("public.{}{end}", "x".repeat(62));
        for (one, other, is_same) in [
            (long("a1"), long("a2"), true),
            (long("é"), long(""), true),
            (long("a"), long("b"), false),
            ("t".to_owned(), "public.t".to_owned(), true),
        ] {
            assert!(may_be_ambiguous(&one));
            let found = same_table(&one, [one.as_str(), other.as_str()].into_iter());
            assert_eq!(found.is_some(), is_same, "{one} {other}");
        }
        assert!(!may_be_ambiguous("public.t"));
    }
}
