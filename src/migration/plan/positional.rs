//! Finds what would exchange values because a table has another order of columns at the replica.
//!
//! PostgreSQL cannot move a column, and several sources need not agree on an order. That is
//! harmless while columns are named. But they are matched by position in a column that stores the
//! table's rows, a function that returns them, a cast, or a list of aliases. A table with such a
//! column is [`crate::unreadable`], and such a view or function is [`crate::suspended`].

use crate::catalog::{Catalog, SourceCatalogs};
use crate::object::{Id, Kind, Object, Schema};
use crate::tokens::tokens;
use crate::unreadable::tables_of;
use std::collections::{BTreeMap, BTreeSet};

/// Whether the columns that both servers have are in the same order.
pub(crate) fn has_column_order_of(replica: &Schema, source: &Schema, table: &str) -> bool {
    let ranks = source.columns(table).into_iter().filter_map(|(id, _)| Some(replica.get(id)?.rank));
    ranks.is_sorted()
}

/// Returns the sources' objects that depend on an order which the replica lacks.
pub(crate) fn misreading<'a>(sources: &'a SourceCatalogs, replica: &Catalog) -> BTreeSet<&'a Id> {
    let at_replica = BTreeMap::from_iter(tables_of(replica));
    let mut found = BTreeSet::new();
    for source in sources.values() {
        let mut reordered = Vec::new();
        for (table, objects) in tables_of(source) {
            if at_replica.get(table).is_some_and(|own| !has_column_order_of(own, objects, table)) {
                reordered.push(table);
            }
        }

        // A row can also be a part of another type, or of another table's row.
        while let Some(name) = reordered.pop() {
            for id in users_of_order(source, name) {
                let is_new = found.insert(id);
                if is_new && matches!(id.kind, Kind::Type | Kind::Column) {
                    reordered.push(id.top_name());
                }
            }
        }
    }
    found
}

/// Returns the objects that depend on the order of a table's columns.
pub(crate) fn users_of_order<'a>(catalog: &'a Catalog, table: &str) -> Vec<&'a Id> {
    let users = catalog.objects().filter(|(id, object)| uses_order(id.kind, object, table));
    users.map(|(id, _)| id).collect()
}

fn uses_order(kind: Kind, object: &Object, table: &str) -> bool {
    let sql = &object.definition;
    match kind {
        Kind::Column | Kind::Type => object.mentions(table),
        Kind::View | Kind::MaterializedView => names_by_position(sql, table),
        Kind::Function => {
            let result = sql.lines().find(|line| line.starts_with(" RETURNS "));
            let returns_rows = result.is_some_and(|line| line.contains(table));
            returns_rows && !only_passes_rows_on(sql, table) || names_by_position(sql, table)
        }
        _ => false,
    }
}

/// Whether SQL casts a row or a literal to the table's type, or has aliases for its columns.
fn names_by_position(sql: &str, table: &str) -> bool {
    if !sql.contains(table) {
        return false;
    }
    let words = Vec::from_iter(tokens(sql));
    words.windows(4).any(|window| match *window {
        [value, ":", ":", name] => name == table && !matches!(value, "NULL" | "*"),
        [name, " ", alias, "("] => name == table && alias.starts_with('"'),
        _ => false,
    })
}

/// Whether a function's results all come from `SELECT * FROM table`, in the replica's order.
fn only_passes_rows_on(function: &str, table: &str) -> bool {
    let Some((_, body)) = function.split_once("\nAS $") else { return false };
    let body = body.replace('"', "").to_lowercase();
    let table = table.replace('"', "").to_lowercase();
    let is_separator = |letter: char| letter.is_whitespace() || "$;,()".contains(letter);
    let words = Vec::from_iter(body.split(is_separator).filter(|word| !word.is_empty()));
    let is_table = |name: &str| table == name || table.ends_with(&format!(".{name}"));
    let is_harmless = |index: usize| match words[index..] {
        ["select", "*", "from", name, ..] => is_table(name),
        ["return", "query", "select", ..] => true,
        ["select" | "return" | "returning" | "values" | "table", ..] => false,
        _ => true,
    };
    words.contains(&"select") && (0..words.len()).all(is_harmless)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_affected(kind: Kind, definition: &str) -> bool {
        let object = Object { definition: definition.to_owned(), ..Object::default() };
        uses_order(kind, &object, r#""s"."t""#)
    }

    #[test]
    fn a_function_depends_on_the_order_unless_it_passes_the_tables_rows_on() {
        for (body, expected) in [
            ("SELECT * FROM t WHERE id = $1;", false),
            ("BEGIN RETURN QUERY SELECT * FROM s.t; END", false),
            ("SELECT id, b, a FROM t", true),
            ("SELECT * FROM other", true),
            ("SELECT * FROM t UNION VALUES (1, 2, 3)", true),
            ("BEGIN RETURN (1, 2, 3); END", true),
        ] {
            let function =
                format!("f()\n RETURNS SETOF \"s\".\"t\"\nAS $function${body}$function$");
            assert_eq!(is_affected(Kind::Function, &function), expected, "{body}");
        }
    }

    #[test]
    fn a_view_depends_on_the_order_only_through_a_cast_or_aliases() {
        for (query, expected) in [
            (r#"SELECT "x"."a" FROM "s"."t" "x" WHERE ("x"."a" > 0)"#, false),
            (r#"SELECT "json_populate_record"(NULL::"s"."t", '{}')"#, false),
            (r#"SELECT "x".*::"s"."t" FROM "s"."t" "x""#, false),
            (r#"SELECT (ROW(1, 2)::"s"."t")."a""#, true),
            (r#"SELECT "x"."p" FROM "s"."t" "x"("p", "q")"#, true),
        ] {
            assert_eq!(is_affected(Kind::View, query), expected, "{query}");
        }
    }
}
