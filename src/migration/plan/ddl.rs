//! The text of the statements that create, change and drop one object. `steps` chooses among them.
//!
//! `known` is the replica's version of an object, and `wanted` is the version that it should get.
//! *Attempts* are alternative statements, which the caller tries in order until one succeeds. All
//! names arrive quoted.

use crate::additions::drop_row_indexes;
use crate::extensions::Change;
use crate::ledger::{PROVISIONAL_COMMENT, PROVISIONAL_PREFIX};
use crate::merge::{is_string, stores};
use crate::object::{Facts, Id, Kind, Object, Schema, UNNAMED};
use crate::own::dependents::{BLOCKERS, Reach};
use crate::steps::Attempt;
use crate::tokens::{split_name, tokens};
use untorn_pg_client::{literal, quote};

/// Returns the statements that create an object of `schema` at the replica.
pub(crate) fn create_sql(schema: &Schema, id: &Id, object: &Object, replica: &Schema) -> String {
    let Id { parent, name, .. } = id;
    let definition = &object.definition;
    match id.kind {
        Kind::Type if object.is_enum() => {
            format!("CREATE TYPE {name} AS ENUM ({})", object.labels().join(", "))
        }
        Kind::Sequence => format!("CREATE SEQUENCE {name} {definition}"),
        Kind::Table => {
            let mut elements: Vec<_> = schema
                .columns(name)
                .into_iter()
                .map(|(id, object)| column_sql(id, object))
                .collect();
            // Only an outline has an unnamed key. Named constraints are added by their own steps.
            let key = schema.get(&Id::new(name, Kind::Key, UNNAMED));
            elements.extend(key.map(|key| key.definition.clone()));
            let create = format!("CREATE TABLE {name} ({}) {definition}", elements.join(", "));
            create.trim_end().to_owned()
        }
        Kind::Column | Kind::Generated => {
            format!("ALTER TABLE {parent} ADD {}", column_sql(id, object))
        }
        Kind::Key if name == UNNAMED => format!("ALTER TABLE {parent} ADD {definition}"),
        Kind::UniqueIndex if name == UNNAMED => {
            format!("CREATE UNIQUE INDEX ON {parent} {definition}")
        }
        Kind::Check | Kind::Key | Kind::ForeignKey => {
            format!("ALTER TABLE {parent} ADD CONSTRAINT {name} {definition}")
        }
        Kind::UniqueIndex => format!("CREATE UNIQUE INDEX {name} ON {parent} {definition}"),
        Kind::Index => format!("CREATE INDEX {name} ON {parent} {definition}"),
        Kind::Dictionary => {
            let options = object.settings().iter().map(|option| format!(", {option}"));
            format!("CREATE {name} ({definition}{})", String::from_iter(options))
        }
        Kind::Configuration => {
            format!(
                "CREATE {name} ({definition}); {}",
                text_search_change(id, &Object::default(), object)
            )
        }
        Kind::Privileges if replica.has_maintain() => {
            format!("{definition}{}", object.maintain().unwrap_or_default())
        }
        // For the remaining kinds, the definition is a complete statement.
        _ => definition.clone(),
    }
}

/// Returns the attempts to give an object its owner.
pub(crate) fn change_owner(ownership: &Object) -> Vec<String> {
    let Object { definition, owner, .. } = ownership;
    let mut attempts = vec![definition.clone()];
    // Only a superuser can give an object to a role that lacks CREATE on its schema, so the new
    // owner may have to get that privilege for a moment.
    if let Some((schema, _)) = tokens(ownership.owned_target()).find_map(split_name) {
        attempts.push(format!(
            "GRANT CREATE ON SCHEMA {schema} TO {owner}; {definition}; \
             REVOKE CREATE ON SCHEMA {schema} FROM {owner}"
        ));
    }
    attempts
}

/// Returns a column's name, type and collation, as in `CREATE TABLE`.
pub(crate) fn column_sql(id: &Id, column: &Object) -> String {
    format!("{} {}{}", id.name, column.definition, column.collate_clause())
}

pub(crate) fn drop_sql(id: &Id, known: &Object) -> String {
    if id.kind == Kind::Extension { Change::Drop.sql(&id.name) } else { known.removal.clone() }
}

/// Returns the statements that replace a dictionary's options or a configuration's mappings.
pub(crate) fn text_search_change(
    Id { kind, name, .. }: &Id,
    known: &Object,
    wanted: &Object,
) -> String {
    // The first token of a setting is the option's name, or the token type of the mapping.
    let old = known.settings().iter().filter_map(|setting| tokens(setting).next());
    let new = wanted.settings().iter().map(String::as_str);
    if *kind == Kind::Dictionary {
        // Naming an option without a value removes it. All old options are removed first, so that
        // the new ones end up in the source's order.
        return format!("ALTER {name} ({})", Vec::from_iter(old.chain(new)).join(", "));
    }

    let dropped = old.map(|token| format!("ALTER {name} DROP MAPPING FOR {token}"));
    let added = new.map(|mapping| format!("ALTER {name} ADD MAPPING FOR {mapping}"));
    Vec::from_iter(dropped.chain(added)).join("; ")
}

/// Wraps the statement that changes a function or an object of text search, so that indexes and
/// generated columns agree with it afterward.
pub(crate) fn in_place(id: &Id, statement: &str) -> String {
    let (catalog, name_type) = match id.kind {
        Kind::Dictionary => ("pg_ts_dict", "regdictionary"),
        Kind::Configuration => ("pg_ts_config", "regconfig"),
        _ => ("pg_proc", "regprocedure"),
    };

    // Remove a leading class such as `TEXT SEARCH DICTIONARY`, which the cast does not accept.
    let name = id.name.trim_start_matches(|letter| letter != '"');
    let block = format!(
        include_str!("change_in_place.sql"),
        catalog = catalog,
        object = format_args!("{}::pg_catalog.{name_type}", literal(name)),
        statement = literal(statement)
    );
    format!("DO {}", literal(&block))
}

/// Returns the statements that rename one of the replica's columns or tables.
pub(crate) fn rename_sql(old: &Id, new: &Id, replica: &Schema) -> String {
    if old.kind == Kind::Column {
        return rename_column_sql(&old.parent, &old.name, &new.name);
    }
    let rename = rename_table_sql(&old.name, &new.name);
    match split_name(&new.name) {
        Some((schema, _)) if !replica.has(&Id::new("", Kind::Schema, schema)) => {
            format!("{}; {rename}", create_schema_sql(schema))
        }
        _ => rename,
    }
}

/// Even if the schema exists, this statement requires the privilege to create one.
pub(crate) fn create_schema_sql(schema: &str) -> String {
    format!("CREATE SCHEMA IF NOT EXISTS {schema}")
}

pub(crate) fn rename_schema_sql(from: &str, to: &str) -> String {
    format!("ALTER SCHEMA {from} RENAME TO {to}")
}

/// Returns the statements that rename a table, and move it to another existing schema if necessary.
pub(crate) fn rename_table_sql(from: &str, to: &str) -> String {
    let (old_schema, _) = split_name(from).unwrap_or_default();
    let (schema, name) = split_name(to).unwrap_or_default();
    if schema == old_schema {
        return format!("ALTER TABLE {from} RENAME TO {name}");
    }
    // The old name may be taken in the new schema, and the new name in the old schema.
    let moved = format!("{PROVISIONAL_PREFIX}moved");
    format!(
        "ALTER TABLE {from} RENAME TO {moved}; ALTER TABLE {old_schema}.{moved} SET SCHEMA {schema};
         ALTER TABLE {schema}.{moved} RENAME TO {name}"
    )
}

pub(crate) fn rename_column_sql(table: &str, from: &str, to: &str) -> String {
    format!("ALTER TABLE {table} RENAME {from} TO {to}")
}

/// Returns the statements that add a provisional column, with `value` in the existing rows.
///
/// PostgreSQL stores a constant default for the existing rows in its catalog, so the table is not
/// rewritten, and the default can be dropped at once. The source's current default arrives with a
/// later migration.
pub(crate) fn add_filled_column_sql(
    table: &str,
    column: &str,
    sql_type: &str,
    value: Option<&str>,
) -> String {
    let default = match value {
        Some(value) => {
            format!("{}; ALTER TABLE {table} ALTER {column} DROP DEFAULT", literal(value))
        }
        // An explicit NULL overrides a domain's default. It also applies to older rows that lack
        // the column and have yet to be inserted.
        None => "NULL".to_owned(),
    };
    format!(
        "ALTER TABLE {table} ADD {column} {sql_type} DEFAULT {default};
         COMMENT ON COLUMN {table}.{column} IS '{PROVISIONAL_COMMENT}'"
    )
}

/// Returns the statement that renames an enum's label, unless that is done. It fails if one of
/// these unquoted columns of `table` does not have the enum in its type.
pub(crate) fn rename_label_sql(
    type_name: &str,
    (from, to): (&str, &str),
    table: &str,
    columns: &[&str],
) -> String {
    let [from, to] = [from, to].map(literal);
    let block = format!(
        include_str!("rename_label.sql"),
        type_name = literal(type_name),
        table = literal(table),
        columns = Vec::from_iter(columns.iter().map(|name| literal(name))).join(", "),
        statement = literal(&format!("ALTER TYPE {type_name} RENAME VALUE {from} TO {to}")),
        from = from,
        to = to,
    );
    format!("DO {}", literal(&block))
}

/// Returns the statement that frees the name of a type or a view, and keeps what depends on it.
pub(crate) fn set_aside_sql(id: &Id, known: &Object) -> String {
    let class = if id.kind == Kind::Type { "TYPE" } else { "TABLE" };
    format!("ALTER {class} {} RENAME TO {PROVISIONAL_PREFIX}{}", id.name, known.origin)
}

/// Returns the statements that add an enum's new labels, or `None` if anything else differs.
pub(crate) fn add_labels(name: &str, known: &Object, wanted: &Object) -> Option<String> {
    // PostgreSQL can neither remove nor reorder labels.
    let kept = wanted.labels().iter().filter(|label| known.labels().contains(label));
    if !known.is_enum() || !wanted.is_enum() || !kept.eq(known.labels()) {
        return None;
    }
    // Each label is placed before its successor, which must therefore be added first.
    let mut sql = String::new();
    for (index, label) in wanted.labels().iter().enumerate().rev() {
        if known.labels().contains(label) {
            continue;
        }
        sql += &match wanted.labels().get(index + 1) {
            Some(next) => format!("ALTER TYPE {name} ADD VALUE {label} BEFORE {next};"),
            None => format!("ALTER TYPE {name} ADD VALUE {label};"),
        };
    }
    Some(sql)
}

/// Returns the statement that changes a generated column's expression, if nothing else differs. It
/// keeps the column's position, but needs PostgreSQL 17.
pub(crate) fn set_expression(column: &Id, known: &Object, wanted: &Object) -> Option<String> {
    let Id { parent, name, .. } = column;
    let mut changed = known.facts.clone();
    let Facts::Generated { expression: old, .. } = &mut changed else { return None };
    let Facts::Generated { expression, .. } = &wanted.facts else { return None };
    old.clone_from(expression);
    (changed == wanted.facts)
        .then(|| format!("ALTER TABLE {parent} ALTER {name} SET EXPRESSION AS ({expression})"))
}

/// Returns the attempts to change a column's type, beginning with the cheapest.
pub(crate) fn retype(column: &Id, known: &Object, wanted: &Object) -> Vec<Attempt> {
    let Id { parent, name, .. } = column;
    let blockers = BLOCKERS.join(",");
    // untorn's own index for finding rows hashes the column, which the new type may not support. An
    // empty table would accept the change and reject the next insert, so drop the index first.
    let mut alter = format!(
        "{}; ALTER TABLE {parent} ALTER {name} TYPE {}{}",
        drop_row_indexes(parent),
        wanted.definition,
        wanted.collate_clause()
    );

    // The column may be `text` because the replica's domain or composite type is too narrow.
    let is_defined = wanted.definition.contains("\".\"");
    if known.type_name() == "text"
        && is_defined
        && !matches!(wanted.base_type_name(), "text" | "citext" | "bpchar")
    {
        alter = format!(
            "SELECT (pg_catalog.count(*) || ' values would lose spaces or digits')::int \
             FROM {parent} WHERE {} HAVING pg_catalog.count(*) > 0; {alter}",
            crate::repairs::changes_value_sql(name, &wanted.definition)
        );
    }

    let mut attempts = Vec::new();
    let has_exact_cast = if is_string(wanted) { is_string(known) } else { stores(wanted, known) };
    if !has_exact_cast {
        // A conversion through text rewrites the table, which these types may not need.
        if is_stored_alike(known, wanted) {
            attempts.push(alter.clone());
            attempts.push(after_dropping_dependents(column, &blockers, &alter));
        }
        alter += &using_text_clause(name, wanted);
    }

    // Each attempt drops more dependents than the one before. The migration's next pass creates
    // them again.
    attempts.push(alter.clone());
    attempts.push(after_dropping_dependents(column, &blockers, &alter));
    let gentle = attempts.into_iter().map(|sql| Attempt::from(sql).with(column, Reach::Retyped));
    let all_dependents = format!("{blockers},pg_constraint,pg_class");
    let last = after_dropping_dependents(column, &all_dependents, &alter);
    gentle.chain([Attempt::from(last).with(column, Reach::Replaced)]).collect()
}

/// Whether the server can keep a column's stored values, as between a domain and its base type.
fn is_stored_alike(known: &Object, wanted: &Object) -> bool {
    match (known.base_type_name(), wanted.base_type_name()) {
        ("timestamptz", "timestamp")
        | ("text" | "varchar" | "citext", "text" | "varchar" | "citext") => true,
        (before, now) => before == now,
    }
}

/// Returns the `USING` clause that converts a column's values through their text form.
fn using_text_clause(column: &str, wanted: &Object) -> String {
    // An explicit cast to a type with a length silently truncates values. So cast without the
    // length, and let the assignment reject long values. A leading `_` marks an array type.
    let cast = match wanted.base_type_name().trim_start_matches('_') {
        "bpchar" | "varchar" | "bit" | "varbit" => {
            format!("pg_catalog.{}", quote(wanted.base_type_name()))
        }
        _ => wanted.definition.clone(),
    };
    // `concat` uses the output function, as the stream does. A cast to text may differ.
    let text =
        format!("CASE pg_catalog.num_nulls({column}) WHEN 0 THEN pg_catalog.concat({column}) END");
    format!(" USING ({text})::{cast}")
}

/// Precedes a statement with one that drops the column's dependents in these catalogs.
fn after_dropping_dependents(column: &Id, catalogs: &str, statement: &str) -> String {
    let block = format!(
        include_str!("drop_dependents.sql"),
        table = literal(&column.parent),
        column = literal(&column.name),
        catalogs = catalogs
    );
    format!("DO {}; {statement}", literal(&block))
}
