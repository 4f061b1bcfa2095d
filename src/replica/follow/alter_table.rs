//! Runs the statements for schema changes that rewrite no rows. `alterations` calls this once for
//! each server.
//!
//! Each change is a *step*, such as a rename or an added column. A step runs under a savepoint, so
//! that a refusal affects only its own table. `alterations` then requests a copy of that table.
//!
//! The transaction log has a step for each replicated table, but partitions share their columns. If
//! `orders_1` and `orders_2` both rename a column, for example, one `ALTER TABLE orders` takes both
//! steps. It is refused if it would also change a replicated partition that lacks the step.

use super::labels::rename_label;
use crate::error::{ReplicaError, is_transient};
use crate::sessions::session::ReplicaSession;
use crate::statements::shared_keys;
use crate::tables::layout::forget_layouts;
use crate::tables::names::{parts, quoted};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Alteration, Fill, Step};
use untorn_core::problem::Kind;
use untorn_core::record::{LogPosition, TableId, table_name};
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql, literal, quote};
use untorn_schema::{
    Describer, PROVISIONAL_COMMENT, PROVISIONAL_PREFIX, Renaming, forbid_own_views_sql,
};
use untorn_store::staging::TableMappings;

/// A table and its ancestors, each with whether it is a partition and has the column $2.
const ANCESTORS: &str = include_str!("ancestors.sql");

/// A table and its descendants.
const DESCENDANTS: &str = "
    WITH RECURSIVE below (relation) AS (
        SELECT pg_catalog.to_regclass($1)::oid
        UNION SELECT inhrelid FROM below JOIN pg_catalog.pg_inherits ON inhparent = relation)
    SELECT nspname::text AS schema, relname::text AS name
    FROM below JOIN pg_catalog.pg_class c ON c.oid = relation
    JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace";

/// Finds the relation that has the name $1, and the IDs of the replicated tables that were written
/// to it.
const OCCUPANT: &str = "
    SELECT c.oid, relkind = 'p' AS is_partitioned,
        ARRAY(SELECT table_id FROM untorn.relations WHERE relation = c.oid) AS tables
    FROM pg_catalog.pg_class c WHERE c.oid = pg_catalog.to_regclass($1)";

/// The first step that failed for each table: its position, and the cause.
pub(super) type Failures = BTreeMap<TableId, (LogPosition, String)>;

/// How a step ended. The transaction is usable in both cases, unlike after a [`Failure`].
#[must_use]
pub(super) enum StepOutcome {
    /// The step was taken, or there was nothing to do.
    Done,
    /// The step cannot be taken in place, so its table must be copied.
    Refused(StepError),
}

impl StepOutcome {
    pub(super) fn is_done(&self) -> bool {
        matches!(self, Self::Done)
    }
}

/// Why a table could not be altered in place.
#[derive(Debug, thiserror::Error)]
pub(super) enum StepError {
    #[error("{message}")]
    Server { message: String },
    #[error("another replicated table is still called {name}")]
    NameTaken { name: String },
    #[error("could not rename table {from} to {to}: {cause}")]
    Rename { from: String, to: String, cause: Box<StepError> },
    #[error("the table does not exist")]
    TableMissing,
    #[error("that would also change {table}, which no source has changed so")]
    AffectsOther { table: String },
    #[error("several servers have rows with the same key")]
    DisplacedRows,
    #[error("column {column} has another type here")]
    OtherType { column: String },
}

/// Takes the steps of one transaction's alterations on a server.
pub(super) struct TableAlterer {
    /// The tables whose rows stay, with their final names.
    pub(super) kept: BTreeMap<TableId, String>,
    /// The mappings at the end of the transaction, which give each table's final name.
    pub(super) mappings: Arc<TableMappings>,
    pub(super) describer: Describer,
}

/// A table or one of its ancestors. An inherited column must be changed at an ancestor.
struct Ancestor {
    name: String,
    is_partition: bool,
    has_column: bool,
}

/// The steps of one log entry, each with the final name of its table.
type EntrySteps<'a> = HashSet<(&'a str, &'a Step)>;

impl TableAlterer {
    /// Takes the steps in the open transaction.
    pub(super) async fn run(
        &self,
        session: &mut ReplicaSession,
        alterations: &[(LogPosition, Alteration)],
    ) -> Result<Failures, ReplicaError> {
        let mut steps = alterations.iter().flat_map(|(_, alteration)| &alteration.steps);
        let is_rename = |step: &Step| {
            matches!(
                step,
                Step::RenameTable { .. }
                    | Step::RenameColumn { .. }
                    | Step::SetColumnAside { .. }
                    | Step::RenameLabel { .. }
            )
        };
        let renaming = if steps.any(is_rename) {
            Some(Renaming::begin(&mut session.sql, self.describer_for(alterations)).await?)
        } else {
            None
        };

        let mut failures = Failures::new();

        // Alterations with the same position belong to one log entry.
        let entries = || alterations.chunk_by(|(one, _), (next, _)| one == next);

        // The tables come first, so that their columns are found under the final names.
        if let Some(renaming) = &renaming {
            for entry in entries() {
                self.rename_tables(session, renaming, entry, &mut failures).await?;
            }
        }

        for entry in entries() {
            self.alter_columns(&mut session.sql, entry, &mut failures).await?;
        }
        if let Some(renaming) = renaming {
            renaming.finish(&mut session.sql).await?;
            session.are_findings_known = false;
        }
        Ok(failures)
    }

    /// Returns a describer that looks only at the altered tables, unless a schema or a type may
    /// change too.
    fn describer_for(&self, alterations: &[(LogPosition, Alteration)]) -> Describer {
        let mut describer = self.describer.clone();
        let mut names = BTreeSet::new();
        for (_, Alteration { steps, mapping, .. }) in alterations {
            names.insert(quoted(&mapping.name));
            for step in steps {
                match step {
                    Step::RenameTable { from, to, .. } if parts(from).0 == parts(to).0 => {
                        names.extend([quoted(from), quoted(to)]);
                    }
                    Step::RenameTable { .. } | Step::RenameLabel { .. } => return describer,
                    _ => {}
                }
            }
        }
        describer.focus_on(names);
        describer
    }

    /// Takes the renames of tables in one log entry, and adds the refused ones to `failures`.
    async fn rename_tables(
        &self,
        session: &mut ReplicaSession,
        renaming: &Renaming,
        entry: &[(LogPosition, Alteration)],
        failures: &mut Failures,
    ) -> Result<(), ReplicaError> {
        // Each schema is tried once. The value is its new name, or `None` if it stays and its
        // tables must move one by one.
        let mut renamed_schemas = BTreeMap::new();
        for (position, Alteration { table, steps, .. }) in entry {
            let Some(Step::RenameTable { from, to, with_schema }) = steps.first() else { continue };
            if failures.contains_key(table) {
                continue;
            }

            let (old_schema, old_name) = parts(from);
            let (new_schema, _) = parts(to);
            if *with_schema
                && old_schema != new_schema
                && !renamed_schemas.contains_key(&old_schema)
            {
                let is_renamed =
                    self.rename_schema(&mut session.sql, (&old_schema, &new_schema), entry).await?;
                renamed_schemas.insert(old_schema.clone(), is_renamed.then_some(new_schema));
            }

            // A table has already moved if its schema was renamed.
            let current = match renamed_schemas.get(&old_schema) {
                Some(Some(schema)) => table_name(schema, old_name),
                _ => from.clone(),
            };

            if current != *to
                && exists(&mut session.sql, to).await?
                && renaming.is_own(&mut session.sql, &quoted(to)).await?
            {
                return Err(own_object_error(session, from, to));
            }
            match self.rename_table(&mut session.sql, &current, to).await? {
                StepOutcome::Done => rename_in_records(session, *table, from, to).await?,
                StepOutcome::Refused(cause) => {
                    failures.insert(*table, (*position, cause.to_string()));
                }
            }
        }
        Ok(())
    }

    /// Renames a whole schema, and returns whether that succeeded. If not, the caller moves the
    /// tables one by one.
    async fn rename_schema(
        &self,
        sql: &mut Sql,
        (from, to): (&str, &str),
        entry: &[(LogPosition, Alteration)],
    ) -> Result<bool, Failure> {
        // A replicated table is to stay in the old schema.
        if self.kept.values().any(|name| parts(name).0 == from) {
            return Ok(false);
        }

        // Renaming the schema moves every table in it. None of them may land on a name that another
        // table is about to take.
        for step in entry.iter().flat_map(|(_, alteration)| &alteration.steps) {
            let Step::RenameTable { from: old, to: new, .. } = step else { continue };
            let (schema, name) = parts(new);
            let displaced = table_name(from, name);
            if schema == to && displaced != *old && exists(sql, &displaced).await? {
                return Ok(false);
            }
        }

        let statement = format!("ALTER SCHEMA {} RENAME TO {}", quote(from), quote(to));
        Ok(attempt(sql, &statement).await?.is_done())
    }

    /// Renames a table. If an obsolete table has the new name, that table is dropped, or set aside
    /// if it is partitioned.
    async fn rename_table(
        &self,
        sql: &mut Sql,
        from: &str,
        to: &str,
    ) -> Result<StepOutcome, Failure> {
        if from == to {
            return Ok(StepOutcome::Done);
        }
        let (old_schema, old_name) = parts(from);
        let (new_schema, new_name) = parts(to);

        // A renamed partition is often detached too, which locks its parent. Lock the ancestors
        // from the top down, as readers do. In any other order, busy readers would make every
        // attempt fail.
        let mut statements = Vec::new();
        for ancestor in ancestors(sql, from, "").await?.iter().skip(1).rev() {
            statements.push(format!("LOCK ONLY {}", quoted(&ancestor.name)));
        }

        if let Some(occupant) = sql.query(OCCUPANT, &[&quoted(to)]).await?.first() {
            let written_as: Vec<i64> = occupant.get("tables");
            if self.kept.keys().any(|table| written_as.contains(&i64::from(table.0))) {
                return Ok(StepOutcome::Refused(StepError::NameTaken { name: to.to_owned() }));
            }
            // A partitioned table is set aside instead of dropped, because the source may only have
            // renamed it. The next migration finds out.
            if occupant.get("is_partitioned") {
                let oid: u32 = occupant.get("oid");
                let table = quoted(to);
                statements.push(format!("ALTER TABLE {table} RENAME TO {PROVISIONAL_PREFIX}{oid}"));
            } else {
                statements.push(format!("DROP TABLE {}", quoted(to)));
            }
        }

        let schema = quote(&new_schema);
        let mut name = quote(old_name);
        if old_schema != new_schema {
            // Even with IF NOT EXISTS, CREATE SCHEMA requires the privilege to create a schema.
            let found = format!("SELECT pg_catalog.to_regnamespace({})", literal(&schema));
            if sql.text(&found).await?.is_none() {
                statements.push(format!("CREATE SCHEMA {schema}"));
            }
            // Move the table under a temporary name. Its old name may be taken in the new schema,
            // and its new name in the old schema.
            name = format!("{PROVISIONAL_PREFIX}moved");
            statements.push(format!("ALTER TABLE {} RENAME TO {name}", quoted(from)));
            statements
                .push(format!("ALTER TABLE {}.{name} SET SCHEMA {schema}", quote(&old_schema)));
        }

        statements.push(format!("ALTER TABLE {schema}.{name} RENAME TO {}", quote(new_name)));
        let outcome = attempt(sql, &statements.join("; ")).await?;
        let StepOutcome::Refused(cause) = outcome else { return Ok(StepOutcome::Done) };
        Ok(StepOutcome::Refused(StepError::Rename {
            from: from.to_owned(),
            to: to.to_owned(),
            cause: Box::new(cause),
        }))
    }

    /// Takes the steps of one log entry that change columns or enum labels, and adds the refused
    /// ones to `failures`.
    async fn alter_columns(
        &self,
        sql: &mut Sql,
        entry: &[(LogPosition, Alteration)],
        failures: &mut Failures,
    ) -> Result<(), Failure> {
        let name_of = |table| self.mappings.get(table).map_or("", |mapping| &*mapping.name);
        let mut pending = EntrySteps::new();
        for (_, Alteration { table, steps, .. }) in entry {
            pending.extend(steps.iter().map(|step| (name_of(table), step)));
        }

        for (position, Alteration { table, steps, mapping }) in entry {
            let name = name_of(table);
            for step in steps {
                // A step is no longer pending if another table's statement has covered it.
                if failures.contains_key(table) || !pending.contains(&(name, step)) {
                    continue;
                }
                let outcome = match step {
                    // The table's later copy may use the old name for another label.
                    Step::RenameLabel { .. } if !self.kept.contains_key(table) => StepOutcome::Done,
                    Step::RenameLabel { .. } => rename_label(sql, name, mapping, step).await?,
                    _ => self.alter_column(sql, name, step, &mut pending).await?,
                };
                if let StepOutcome::Refused(cause) = outcome {
                    failures.insert(*table, (*position, format!("could not {step}: {cause}")));
                }
            }
        }
        Ok(())
    }

    /// Takes a step for a table and all tables that share its column, and removes it from
    /// `pending` for each of them.
    async fn alter_column(
        &self,
        sql: &mut Sql,
        table: &str,
        step: &Step,
        pending: &mut EntrySteps<'_>,
    ) -> Result<StepOutcome, Failure> {
        let column = match step {
            Step::RenameTable { .. }
            | Step::Upsert { .. }
            | Step::KeepKeys { .. }
            | Step::RenameLabel { .. }
            | Step::ChangeKey
            | Step::DeleteRows { .. } => {
                return Ok(StepOutcome::Done);
            }
            Step::RenameColumn { from: name, .. }
            | Step::SetColumnAside { from: name, .. }
            | Step::AddColumn { name, .. }
            | Step::AddNullColumn { name, .. } => name,
        };
        let ancestors = ancestors(sql, table, column).await?;

        // An inherited column can be changed only at the highest ancestor that shares it. Each pair
        // is a table and its parent.
        let is_shared = |pair: &&[Ancestor]| match step {
            Step::RenameColumn { .. } | Step::SetColumnAside { .. } => pair[1].has_column,
            _ => pair[0].is_partition || pending.contains(&(&*pair[1].name, step)),
        };
        let height = ancestors.windows(2).take_while(is_shared).count();
        let Some(top) = ancestors.get(height) else {
            return Ok(StepOutcome::Refused(StepError::TableMissing));
        };

        // The statement will also change every descendant of `top`.
        let rows = sql.query(DESCENDANTS, &[&quoted(&top.name)]).await?;
        let affected: BTreeSet<String> =
            rows.iter().map(|row| table_name(row.get("schema"), row.get("name"))).collect();
        forget_layouts(sql, &Vec::from_iter(&affected)).await?;
        let outcome = match step {
            // A row or a migration may have added or dropped the column already.
            Step::AddNullColumn { .. } if top.has_column => StepOutcome::Done,
            Step::SetColumnAside { .. } if !top.has_column => StepOutcome::Done,
            Step::AddNullColumn { sql_type, .. } => {
                attempt(sql, &add_column_sql(&top.name, column, sql_type, None)).await?
            }
            _ => {
                // A rename or a filled column is correct only for tables that have this step too.
                for name in self.kept.values() {
                    if affected.contains(name) && !pending.contains(&(name.as_str(), step)) {
                        return Ok(StepOutcome::Refused(StepError::AffectsOther {
                            table: name.clone(),
                        }));
                    }
                }
                Self::fill_or_rename_column(sql, top, column, step, &affected).await?
            }
        };
        if outcome.is_done() {
            pending.retain(|(name, other)| *other != step || !affected.contains(*name));
        }
        Ok(outcome)
    }

    /// Adds a column with a value for the existing rows, or renames one. `affected` contains `top`
    /// and its descendants.
    async fn fill_or_rename_column(
        sql: &mut Sql,
        top: &Ancestor,
        column: &str,
        step: &Step,
        affected: &BTreeSet<String>,
    ) -> Result<StepOutcome, Failure> {
        // Displaced rows are stored outside the table, where `ALTER TABLE` would not reach them.
        let displaced = "SELECT FROM untorn.displaced_rows WHERE table_name = ANY ($1) LIMIT 1";
        if !sql.query(displaced, &[&Vec::from_iter(affected)]).await?.is_empty() {
            return Ok(StepOutcome::Refused(StepError::DisplacedRows));
        }

        let statement = match step {
            Step::AddColumn { fill: Fill { sql_type, value, .. }, .. } => {
                add_column_sql(&top.name, column, sql_type, Some(value))
            }
            Step::RenameColumn { to, .. } | Step::SetColumnAside { to, .. } => {
                format!(
                    "ALTER TABLE {} RENAME {} TO {}",
                    quoted(&top.name),
                    quote(column),
                    quote(to)
                )
            }
            Step::RenameTable { .. }
            | Step::AddNullColumn { .. }
            | Step::Upsert { .. }
            | Step::KeepKeys { .. }
            | Step::RenameLabel { .. }
            | Step::ChangeKey
            | Step::DeleteRows { .. } => {
                return Ok(StepOutcome::Done);
            }
        };

        let mut statements = Vec::new();
        if let Step::SetColumnAside { .. } = step {
            statements.extend(
                affected.iter().map(|table| forbid_own_views_sql(&quoted(table), Some(column))),
            );
        }

        statements.push(statement);
        let outcome = attempt(sql, &statements.join("; ")).await?;
        if outcome.is_done()
            && let Step::RenameColumn { to, .. } | Step::SetColumnAside { to, .. } = step
        {
            shared_keys::rename_column(sql, &Vec::from_iter(affected), (column, to)).await?;
        }
        Ok(outcome)
    }
}

/// Returns the error for a rename to a name that one of the replica's own objects has.
fn own_object_error(session: &ReplicaSession, from: &str, to: &str) -> ReplicaError {
    let message = format!(
        "the source renamed table {} to {}, but the replica has its own object of \
         that name",
        quoted(from),
        quoted(to)
    );
    let problem = session.label().problem(Kind::TableNotEmpty, message).with_table(to);
    TabletError::Refused(problem.with_remedy("rename or drop that object")).into()
}

/// Returns a table followed by its ancestors, nearest first.
async fn ancestors(sql: &mut Sql, table: &str, column: &str) -> Result<Vec<Ancestor>, Failure> {
    let ancestor = |row: &tokio_postgres::Row| Ancestor {
        name: table_name(row.get("nspname"), row.get("relname")),
        is_partition: row.get("relispartition"),
        has_column: row.get("has_column"),
    };
    Ok(sql.query(ANCESTORS, &[&quoted(table), &column]).await?.iter().map(ancestor).collect())
}

/// Returns the statements that add a column, with `value` in the existing rows.
///
/// PostgreSQL stores a constant default for the existing rows in its catalog, so the table is not
/// rewritten, and the default can be dropped at once. The source's current default arrives with a
/// later migration.
fn add_column_sql(table: &str, column: &str, sql_type: &str, value: Option<&str>) -> String {
    let table = quoted(table);
    let column = quote(column);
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

async fn exists(sql: &mut Sql, table: &str) -> Result<bool, Failure> {
    let query = format!("SELECT pg_catalog.to_regclass({})", literal(&quoted(table)));
    Ok(sql.text(&query).await?.is_some())
}

/// Records a table's new name in untorn's own tables.
async fn rename_in_records(
    session: &mut ReplicaSession,
    table: TableId,
    from: &str,
    to: &str,
) -> Result<(), Failure> {
    let statement = "
        WITH relations AS (UPDATE untorn.relations SET name = $4 WHERE table_id = $1),
            overlaps_ AS (UPDATE untorn.key_overlaps SET name = $3 WHERE table_id = $1),
            missing AS (UPDATE untorn.missing_rows SET name = $3 WHERE table_id = $1),
            shared AS (UPDATE untorn.shared_keys SET table_name = $3 WHERE table_id = $1)
        UPDATE untorn.displaced_rows SET table_name = $3 WHERE table_name = $2";
    session.execute(statement, &[&i64::from(table.0), &from, &to, &quoted(to)]).await?;
    session.are_findings_known = false;
    forget_layouts(&session.sql, &[from, to]).await
}

/// Runs the statements under a savepoint. If the server refuses one, all are undone, and the
/// transaction stays usable. A transient failure is returned as an error.
pub(super) async fn attempt(sql: &mut Sql, statements: &str) -> Result<StepOutcome, Failure> {
    // The savepoint is sent separately. PostgreSQL parses a whole message before it runs any of it,
    // so a syntax error would leave no savepoint to roll back to.
    sql.text(&briefly("SAVEPOINT altered")).await?;
    match sql.text(&format!("{statements}; RELEASE altered")).await {
        Ok(_) => Ok(StepOutcome::Done),
        Err(failure) if !is_transient(&failure) => {
            sql.text("ROLLBACK TO altered; RELEASE altered").await?;
            Ok(StepOutcome::Refused(StepError::Server { message: failure.message }))
        }
        Err(failure) => Err(failure),
    }
}
