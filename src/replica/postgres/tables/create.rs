//! Creates the tables, columns and keys that a server lacks, on behalf of `find`. If that is not
//! enabled or not permitted, the error has the SQL for an administrator to run.
//!
//! This module describes the existing and the wanted table as `Outline`s, from which
//! `untorn_schema` generates the statements. If the replica follows the sources' schemas, what is
//! created here is marked as *provisional*, because the source's full definition arrives later.

use super::catalog::{CatalogTable, read_table};
use super::find::{Lineage, TableLookupError, mismatch};
use super::names::{parts, quoted, relation_expr, type_in_sql};
use super::partitions;
use crate::error::sql_state;
use crate::promotion::guard::guard_new_tables;
use crate::tables::policy::LookupPolicy;
use rustc_hash::FxBuildHasher;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use tokio_postgres::error::SqlState;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Column, TableSchema};
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, literal, quote};
use untorn_schema::{Outline, PROVISIONAL_COMMENT, PROVISIONAL_PREFIX, Runner};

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
    let query = include_str!("resolve_types.sql");
    let resolve = |row: &tokio_postgres::Row| {
        let name: String = row.get("name");
        let is_visible: bool = row.get("is_visible");
        let schema: Option<String> = row.get("only_schema");
        let in_sql = if is_visible {
            Some(type_in_sql(&name))
        } else {
            schema.map(|schema| format!("{schema}.{}", type_in_sql(&name)))
        };
        (name, in_sql)
    };
    Ok(sql.query(query, &[&names]).await?.iter().map(resolve).collect())
}

/// Adds columns to an outline, with the server's names for their types. A missing type is an error
/// if its definition is known, or if the column is about to be created.
async fn outline_columns(
    sql: &mut Sql,
    outline: &mut Outline,
    quoted: &str,
    columns: &[&Column],
    lineage: &Lineage<'_>,
    will_create: bool,
) -> Result<(), TableLookupError> {
    // A column that will be stored as text does not need the source's type.
    let is_text =
        |column: &Column| lineage.types.get(&column.name).is_some_and(|exact| exact == "text");
    let mut typed = Vec::new();
    for &column in columns.iter().filter(|column| !is_text(column)) {
        // Several schemas may have a type of this name, and only the exact one tells which it is.
        let exact = lineage.types.get(&column.name).filter(|exact| exact.contains('.'));
        if let Some(exact) = exact
            && sql
                .text(&format!("SELECT pg_catalog.to_regtype({})", literal(exact)))
                .await?
                .is_some()
        {
            continue;
        }
        typed.push(column);
    }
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

    for Column { name, type_name, .. } in columns {
        let found = lineage.types.get(name).or_else(|| types.get(type_name)?.as_ref());
        outline.add_column(&quote(name), &found.cloned().unwrap_or_else(|| type_in_sql(type_name)));
    }
    Ok(())
}

fn key_columns(schema: &TableSchema) -> Vec<String> {
    let key = schema.columns.iter().filter(|column| column.key);
    key.map(|column| quote(&column.name)).collect()
}

/// Returns the statement with which an administrator creates an index on the source's key.
pub(super) fn key_index_sql(schema: &TableSchema, quoted: &str) -> String {
    let mut wanted = Outline::new(quoted);
    wanted.add_unique_index(None, &key_columns(schema));
    wanted.alter(&Outline::new(quoted), Runner::Administrator).concat()
}

/// Creates a table like the source's, as far as the stream describes it.
pub(super) async fn table(
    sql: &mut Sql,
    schema: &TableSchema,
    policy: LookupPolicy,
    lineage: &Lineage<'_>,
) -> Result<(), TableLookupError> {
    let name = quoted(&schema.name);
    let (namespace, _) = parts(&schema.name);
    let columns: Vec<&Column> = schema.columns.iter().collect();
    let mut wanted = Outline::new(&name);
    outline_columns(sql, &mut wanted, &name, &columns, lineage, policy.missing.create_tables)
        .await?;

    // Rows that were written under another key may have NULL in this key's columns, which a primary
    // key would reject. `change_key` then adds a provisional unique index instead.
    let is_unsettled =
        policy.missing.follows && policy.missing.add_columns && lineage.has_other_keys;
    let key = key_columns(schema);
    if !key.is_empty() && !is_unsettled {
        wanted.add_primary_key(None, &key);
    }

    // `manual` is what an administrator would create, and `wanted` what untorn creates. They differ
    // for a partition, which only the parent's owner may attach.
    let mut manual = wanted.clone();
    let mut has_parent = false;
    if let Some(partition) = &lineage.partition
        && let Some(parent) = read_table(sql, &quoted(&partition.parent)).await?
        && parent.partitioned
    {
        has_parent = true;
        manual.add_parent(&quoted(&partition.parent), &partition.bound);
        if parent.is_owned {
            wanted = manual.clone();
        }
    }

    let manual_sql = manual_table_sql(sql, manual, &namespace, &name).await?;
    let absent = |what: &str| {
        Problem::new(Kind::TableMissing, format!("table {name} {what}")).with_sql(&manual_sql)
    };

    // An empty table in place of the dropped one would hide that its rows are lost.
    if policy.keeps_old_rows() {
        return Err(TableLookupError::Mismatch(
            absent("was replicated, but has been dropped on the replica with its rows")
                .with_recopy(&schema.name),
        ));
    }

    if !policy.missing.create_tables {
        let mut problem = absent("does not exist");
        if !has_parent && let Some(parent) = partitions::find_possible_parent(sql, schema).await? {
            problem = problem.with_remedy(partitions::partition_hint(&name, &parent));
        }
        return Err(TableLookupError::Mismatch(problem));
    }

    // Even with IF NOT EXISTS, CREATE SCHEMA requires the privilege to create a schema.
    let find_schema = "SELECT FROM pg_catalog.pg_namespace WHERE nspname = $1";
    if namespace != "public" && sql.query(find_schema, &[&&*namespace]).await?.is_empty() {
        wanted.add_schema(&quote(&namespace));
    }
    wanted.add_comment(if policy.missing.follows { PROVISIONAL_COMMENT } else { CREATED_COMMENT });
    let created = sql.text(&briefly(&wanted.create(Runner::Untorn).join("\n"))).await;
    created.map_err(|failure| {
        ddl_error(failure, absent("does not exist, and the role may not create it"))
    })?;
    if policy.missing.guards_tables {
        Box::pin(guard_new_tables(sql, &[name])).await?;
    }
    Ok(())
}

/// Returns the SQL with which an administrator creates a table, and lets untorn's role write to it.
async fn manual_table_sql(
    sql: &mut Sql,
    mut table: Outline,
    namespace: &str,
    name: &str,
) -> Result<String, Failure> {
    let role = sql.text("SELECT pg_catalog.quote_ident(current_user)").await?.unwrap_or_default();
    let mut grants = Vec::new();
    if namespace != "public" {
        table.add_schema(&quote(namespace));
        grants.push(format!("GRANT USAGE ON SCHEMA {} TO {role};", quote(namespace)));
    }
    grants.push(format!("GRANT SELECT, INSERT, UPDATE, DELETE ON {name} TO {role};"));
    Ok([table.create(Runner::Administrator), grants].concat().join("\n"))
}

/// What is to change about a table.
struct Change {
    /// The relevant parts of the table as it is. What `wanted` lacks of them is dropped.
    found: Outline,
    wanted: Outline,
    /// The statement that deletes its rows first.
    deletion: Option<String>,
}

impl Change {
    fn new(table: &str) -> Self {
        Self { found: Outline::new(table), wanted: Outline::new(table), deletion: None }
    }

    fn statements(&self, runner: Runner) -> Vec<String> {
        self.deletion.iter().cloned().chain(self.wanted.alter(&self.found, runner)).collect()
    }
}

/// Alters a table to have the columns and key of this schema version. Returns whether it changed
/// anything.
pub(super) async fn alter(
    sql: &mut Sql,
    schema: &TableSchema,
    name: &str,
    table: &CatalogTable,
    policy: LookupPolicy,
    lineage: &Lineage<'_>,
) -> Result<bool, TableLookupError> {
    let column_change = change_columns(sql, schema, name, table, policy, lineage).await?;
    let key_change = change_key(schema, name, table, policy);
    let script = |runner| {
        let mut statements = column_change.statements(runner);
        statements.extend(key_change.statements(runner));
        statements.join("\n")
    };

    // untorn must not mark a column as provisional that somebody else has just added.
    let executed =
        script(if policy.missing.follows { Runner::Untorn } else { Runner::Administrator });
    if executed.is_empty() {
        return Ok(false);
    }

    let message = format!(
        "table {name} lacks columns that the source has, and the role, which does not own it, \
         may not add them"
    );
    let manual = Problem::new(Kind::ColumnMissing, message).with_sql(script(Runner::Administrator));
    sql.text(&briefly(&executed)).await.map_err(|failure| ddl_error(failure, manual))?;
    Ok(true)
}

/// Plans to add the columns that the table lacks, and to allow NULL in those that are not sent.
async fn change_columns(
    sql: &mut Sql,
    schema: &TableSchema,
    name: &str,
    table: &CatalogTable,
    policy: LookupPolicy,
    lineage: &Lineage<'_>,
) -> Result<Change, TableLookupError> {
    // A partition has the columns of its root.
    let root = table.ancestors.last().map_or_else(|| name.to_owned(), |root| quoted(root));
    let mut change = Change::new(&root);
    let absent: Vec<&Column> =
        schema.columns.iter().filter(|column| !table.columns.contains_key(&column.name)).collect();
    if !absent.is_empty() {
        outline_columns(
            sql,
            &mut change.wanted,
            name,
            &absent,
            lineage,
            policy.missing.add_columns,
        )
        .await?;
        let manual = change.statements(Runner::Administrator).join("\n");

        // A column that every version has is not new, so it was dropped on the replica. Adding it
        // again would leave NULL in the existing rows.
        if policy.keeps_old_rows()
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
                problem.with_sql(manual).with_recopy(&schema.name),
            ));
        }
        if !policy.missing.add_columns {
            let message = format!(
                "table {name} lacks columns that the source has (if it renamed them, rename them \
                 here, too)"
            );
            return Err(mismatch(Kind::ColumnMissing, message, manual));
        }
    }

    if policy.missing.follows {
        for column in absent {
            change.wanted.add_column_comment(&quote(&column.name), PROVISIONAL_COMMENT);
        }
    }
    // Columns that the source has dropped or renamed must become nullable. This excludes version 0,
    // which may lack any non-key column.
    if policy.missing.add_columns && table.is_owned && schema.version > 0 {
        for &column in &lineage.retired {
            if let Some(found) = table.columns.get(column)
                && found.is_required
                && !found.is_primary
            {
                // A NOT NULL that is in `found` but not in `wanted` is dropped.
                change.found.add_not_null(&quote(column));
            }
        }
    }
    Ok(change)
}

/// Plans a unique index on this version's key, if the table lacks one and the policy allows it.
fn change_key(
    schema: &TableSchema,
    name: &str,
    table: &CatalogTable,
    policy: LookupPolicy,
) -> Change {
    let mut change = Change::new(name);
    let key = key_columns(schema);
    let number = |column: &Column| table.columns.get(&column.name).map(|found| found.number);

    // This is `None` if a key column does not exist yet.
    let numbers: Option<BTreeSet<i16>> =
        schema.columns.iter().filter(|column| column.key).map(number).collect();
    let has_index = numbers.as_ref().is_some_and(|numbers| table.key_index(numbers).is_some());
    if key.is_empty() || table.partitioned || has_index {
        return change;
    }

    let may_empty = policy.may_empty();
    let may_replace_key = table.created_by_untorn && may_empty;
    if policy.missing.follows && policy.missing.add_columns {
        let hash = FxBuildHasher.hash_one((name, key.join(", "), schema.version));
        change.wanted.add_unique_index(Some(&format!("{PROVISIONAL_PREFIX}{hash:x}")), &key);
    } else if may_replace_key && policy.missing.create_tables {
        change.wanted.add_primary_key(None, &key);
    } else {
        // Nobody can have created an index on a column that is about to be added.
        if numbers.is_none() {
            change.wanted.add_unique_index(None, &key);
        }
        return change;
    }

    // The old rows may violate the new key, and the copy replaces them anyway.
    if may_empty && policy.replaces_rows() {
        change.deletion = Some(format!("DELETE FROM {};", relation_expr(name, false)));
    }
    if may_replace_key && let Some(old) = &table.primary_key {
        change.found.add_primary_key(Some(&quote(old)), &[]);
    }
    change
}

/// Returns `manual_fix` if the role lacks the privilege, because a user must then run the SQL.
fn ddl_error(failure: Failure, manual_fix: Problem) -> TableLookupError {
    if sql_state(&failure) == SqlState::INSUFFICIENT_PRIVILEGE {
        TableLookupError::Mismatch(manual_fix)
    } else {
        TableLookupError::Server(failure)
    }
}
