//! Creates the tables, columns and keys that a server lacks if that is enabled, and otherwise
//! reports the SQL that does.

use super::catalog::CatalogTable;
use super::find::{Lineage, MissingPolicy, TableLookupError, mismatch};
use super::names::{parts, quoted, relation_expr, type_in_sql};
use super::partitions;
use crate::error::sql_state;
use rustc_hash::FxBuildHasher;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Column, TableSchema};
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, quote};
use untorn_schema::{PROVISIONAL_COMMENT, PROVISIONAL_PREFIX};

/// The comment on tables that untorn created. Only such tables ever have their keys replaced.
pub(crate) const CREATED_COMMENT: &str = "created by untorn";

/// Maps the source's type names from the transaction log to their SQL names on this server, or to
/// `None` if a type is missing. The log does not record a type's schema, so a type outside the
/// `search_path` is used only if its name is unique.
pub async fn resolve_types(
    sql: &mut Sql,
    columns: &[&Column],
) -> Result<BTreeMap<String, Option<String>>, Failure> {
    let names: Vec<&str> = columns.iter().map(|column| &*column.type_name).collect();
    let query = "SELECT name, EXISTS (SELECT FROM pg_catalog.pg_type WHERE typname = name AND pg_catalog.pg_type_is_visible(oid)),
                        (SELECT pg_catalog.min(typnamespace::regnamespace::text) FROM pg_catalog.pg_type
                         WHERE typname = name HAVING pg_catalog.count(*) = 1)
                 FROM pg_catalog.unnest($1::text[]) name";
    let resolve = |row: &tokio_postgres::Row| {
        let (name, is_visible, schema): (String, bool, Option<String>) =
            (row.get(0), row.get(1), row.get(2));
        let in_sql = if is_visible {
            Some(type_in_sql(&name))
        } else {
            schema.map(|schema| format!("{schema}.{}", type_in_sql(&name)))
        };
        (name, in_sql)
    };
    Ok(sql.query(query, &[&names]).await?.iter().map(resolve).collect())
}

/// Returns the definition of each column for `CREATE TABLE` or `ADD COLUMN`. A missing type is an
/// error if its definition is known, or if the column is about to be created.
async fn definitions(
    sql: &mut Sql,
    quoted: &str,
    columns: &[&Column],
    lineage: &Lineage<'_>,
    will_create: bool,
) -> Result<Vec<String>, TableLookupError> {
    let is_text =
        |column: &Column| lineage.types.get(&column.name).is_some_and(|exact| exact == "text");
    let typed: Vec<_> = columns.iter().copied().filter(|column| !is_text(column)).collect();
    let types = resolve_types(sql, &typed).await?;
    let missing: Vec<&str> =
        types.iter().filter(|(_, found)| found.is_none()).map(|(name, _)| &**name).collect();
    let mut create: Vec<&str> =
        missing.iter().filter_map(|name| Some(&**lineage.create_types?.get(*name)?)).collect();
    create.sort_unstable();
    create.dedup();
    if !missing.is_empty() && (will_create || !create.is_empty()) {
        let message =
            format!("table {quoted} needs types that do not exist here: {}", missing.join(", "));
        let problem =
            Problem::new(Kind::TypeMissing, message).with_remedy("create them as at the source");
        return Err(TableLookupError::Mismatch(problem.with_sql(create.join("\n"))));
    }
    let define = |column: &&Column| {
        let found = lineage
            .types
            .get(&column.name)
            .or_else(|| types.get(&column.type_name)?.as_ref())
            .cloned();
        format!(
            "{} {}",
            quote(&column.name),
            found.unwrap_or_else(|| type_in_sql(&column.type_name))
        )
    };
    Ok(columns.iter().map(define).collect())
}

fn key_columns(schema: &TableSchema) -> String {
    let key = schema.columns.iter().filter(|column| column.key);
    key.map(|column| quote(&column.name)).collect::<Vec<_>>().join(", ")
}

/// Creates a table like the source's, as far as the stream describes it.
pub(super) async fn table(
    sql: &mut Sql,
    schema: &TableSchema,
    missing: MissingPolicy,
    lineage: &Lineage<'_>,
) -> Result<(), TableLookupError> {
    let (name, (namespace, _)) = (quoted(&schema.name), parts(&schema.name));
    let columns: Vec<&Column> = schema.columns.iter().collect();
    let mut columns = definitions(sql, &name, &columns, lineage, missing.create_tables).await?;
    // Rows with another key may have NULL in this one, so it becomes a provisional index.
    let is_unsettled = missing.follows && missing.add_columns && lineage.has_other_keys;
    columns.extend(
        Some(key_columns(schema))
            .filter(|key| !key.is_empty() && !is_unsettled)
            .map(|key| format!("PRIMARY KEY ({key})")),
    );
    let create = format!("CREATE TABLE {name} ({});", columns.join(", "));
    let as_partition = match &lineage.partition {
        Some(partition) => partitions::create_sql(sql, &name, partition).await?,
        None => None,
    };
    let manual = as_partition.as_ref().map_or(&create, |statements| &statements.manual);
    let role = sql.text("SELECT pg_catalog.quote_ident(current_user)").await?.unwrap_or_default();
    let (create_schema, use_schema) = match quote(&namespace) {
        _ if namespace == "public" => Default::default(),
        schema => (
            format!("CREATE SCHEMA IF NOT EXISTS {schema};\n"),
            format!("\nGRANT USAGE ON SCHEMA {schema} TO {role};"),
        ),
    };
    let manual_sql = format!(
        "{create_schema}{manual}{use_schema}\nGRANT SELECT, INSERT, UPDATE, DELETE ON {name} TO \
         {role};"
    );
    let absent = |what: &str| {
        Problem::new(Kind::TableMissing, format!("table {name} {what}")).with_sql(&manual_sql)
    };
    if missing.has_rows {
        return Err(TableLookupError::Mismatch(
            absent("was replicated, but has been dropped on the replica with its rows")
                .with_recopy(&schema.name),
        ));
    }
    if !missing.create_tables {
        let problem = absent("does not exist");
        let hint = partitions::find_possible_parent(sql, schema)
            .await?
            .filter(|_| as_partition.is_none())
            .map(|parent| partitions::partition_hint(&name, &parent));
        return Err(TableLookupError::Mismatch(
            hint.into_iter().fold(problem, Problem::with_remedy),
        ));
    }
    // Even with IF NOT EXISTS, CREATE SCHEMA requires the privilege to create a schema.
    let has_schema = !sql
        .query("SELECT FROM pg_catalog.pg_namespace WHERE nspname = $1", &[&&*namespace])
        .await?
        .is_empty();
    let create_schema = if has_schema { "" } else { &create_schema };
    let create = as_partition.and_then(|statements| statements.automatic).unwrap_or(create);
    let comment = if missing.follows { PROVISIONAL_COMMENT } else { CREATED_COMMENT };
    let created = sql
        .text(&briefly(&format!("{create_schema}{create} COMMENT ON TABLE {name} IS '{comment}'")))
        .await;
    created.map_err(|failure| {
        ddl_error(failure, absent("does not exist, and the role may not create it"))
    })?;
    Ok(())
}

/// Alters a table to have the columns and key of this schema version. Returns whether it changed
/// anything.
pub(super) async fn alter(
    sql: &mut Sql,
    schema: &TableSchema,
    name: &str,
    table: &CatalogTable,
    missing: MissingPolicy,
    lineage: &Lineage<'_>,
) -> Result<bool, TableLookupError> {
    // A partition has the columns of its root.
    let root = table.ancestors.last().map_or_else(|| name.to_owned(), |root| quoted(root));
    let absent: Vec<&Column> =
        schema.columns.iter().filter(|column| !table.columns.contains_key(&column.name)).collect();
    // Two forms of the statements that add columns, and the statements that follow either.
    let (mut printed, mut executed, mut statements) = (Vec::new(), Vec::new(), Vec::new());
    if !absent.is_empty() {
        let columns = definitions(sql, name, &absent, lineage, missing.add_columns).await?;
        let add = |condition: &str| -> Vec<String> {
            let add = |column| format!("ALTER TABLE {root} ADD COLUMN {condition}{column};");
            columns.iter().map(add).collect()
        };
        // The status shows this SQL until a retry has finished, so an operator may run it twice.
        // But untorn must not mark a column as provisional that somebody else has just added.
        printed = add("IF NOT EXISTS ");
        executed = if missing.follows { add("") } else { printed.clone() };
        if missing.has_rows
            && absent.iter().any(|column| lineage.in_all_versions.contains(&&*column.name))
        {
            let problem = Problem::new(
                Kind::ColumnMissing,
                format!(
                    "table {name} had replicated columns that have been dropped on the replica \
                     with their values"
                ),
            );
            return Err(TableLookupError::Mismatch(
                problem.with_sql(printed.join("\n")).with_recopy(&schema.name),
            ));
        }
        if !missing.add_columns {
            let message = format!(
                "table {name} lacks columns that the source has (if it renamed them, rename them \
                 here, too)"
            );
            return Err(mismatch(Kind::ColumnMissing, message, printed.join("\n")));
        }
        statements.extend(absent.iter().filter(|_| missing.follows).map(|column| {
            format!("COMMENT ON COLUMN {root}.{} IS '{PROVISIONAL_COMMENT}';", quote(&column.name))
        }));
    }
    let key = key_columns(schema);
    let is_key = |numbers: &BTreeMap<i16, String>| {
        let mut columns = schema.columns.iter().filter(|column| column.key);
        numbers.len() == columns.clone().count()
            && columns.all(|column| {
                table
                    .columns
                    .get(&column.name)
                    .is_some_and(|found| numbers.contains_key(&found.number))
            })
    };
    if !key.is_empty() && !table.partitioned && !table.arbiters.iter().any(is_key) {
        let may_empty = missing.is_full_copy && !(missing.replaces_rows && missing.keeps_rows);
        let is_provisional = missing.follows && missing.add_columns;
        if is_provisional || table.created_by_untorn && missing.create_tables && may_empty {
            if may_empty && missing.replaces_rows {
                statements.push(format!("DELETE FROM {};", relation_expr(name, false)));
            }
            if let Some(old) = &table.primary_key
                && may_empty
                && table.created_by_untorn
            {
                statements.push(format!("ALTER TABLE {name} DROP CONSTRAINT {};", quote(old)));
            }
            statements.push(if is_provisional {
                let hash = FxBuildHasher.hash_one((name, &key, schema.version));
                format!("CREATE UNIQUE INDEX {PROVISIONAL_PREFIX}{hash:x} ON {name} ({key});")
            } else {
                format!("ALTER TABLE {name} ADD PRIMARY KEY ({key});")
            });
        } else if absent.iter().any(|column| column.key) {
            statements.push(format!("CREATE UNIQUE INDEX ON {name} ({key});"));
        }
    }
    // Columns that the source has dropped or renamed must become nullable. This excludes version 0,
    // which may lack any non-key column.
    let blocks_inserts = |column: &&&str| {
        table.columns.get(**column).is_some_and(|found| found.is_required && !found.is_primary)
    };
    let retired = lineage
        .retired
        .iter()
        .filter(blocks_inserts)
        .filter(|_| missing.add_columns && table.is_owned && schema.version > 0);
    statements.extend(
        retired.map(|column| {
            format!("ALTER TABLE {root} ALTER COLUMN {} DROP NOT NULL;", quote(column))
        }),
    );
    printed.extend_from_slice(&statements);
    executed.append(&mut statements);
    if executed.is_empty() {
        return Ok(false);
    }
    let message = format!(
        "table {name} lacks columns that the source has, and the role, which does not own it, \
         may not add them"
    );
    let altered = sql.text(&briefly(&executed.join("\n"))).await;
    altered.map_err(|failure| {
        ddl_error(failure, Problem::new(Kind::ColumnMissing, message).with_sql(printed.join("\n")))
    })?;
    Ok(true)
}

/// Returns `manual_fix` if the role lacks the privilege, because a user must then run the SQL.
fn ddl_error(failure: Failure, manual_fix: Problem) -> TableLookupError {
    if sql_state(&failure) == SqlState::INSUFFICIENT_PRIVILEGE {
        TableLookupError::Mismatch(manual_fix)
    } else {
        TableLookupError::Server(failure)
    }
}
