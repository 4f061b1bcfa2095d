//! Checks that the servers' tables have the sources' current columns and preserve their values,
//! even while nothing is being written.
//!
//! `SchemaCheck` implements `ReplicaSchema`. Its `refresh` reads what has changed in each server's
//! catalog, and its `compare` says for each table whether it matches, has a problem, or needs a new
//! copy. A *leftover* is a table, or one server's rows of it, that the source has dropped but the
//! replica still has.

use super::layouts::{
    Partitions, attached_problem, detached_problem, note_layouts, recopy_reason, rounding_problem,
};
use super::remedy::{advise_grants, is_source, repair_sql};
use crate::error::sql_state;
use crate::follow::{CatchUp, Follower};
use crate::options::ReplicaOptions;
use crate::servers::Servers;
use crate::servers::sharding::EVERYWHERE;
use crate::sessions::take_over::{PROMOTED_FORMAT, promoted};
use crate::shared::Shared;
use crate::state::connection::Connection;
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::tables::ReplicaTables;
use crate::statements::source_column::COLUMN;
use crate::tables::at_all_servers::recorded_rules;
use crate::tables::catalog_watch::{CatalogWatch, CatalogWatches};
use crate::tables::find::{Lineage, TableLookupError, find};
use crate::tables::names::quoted;
use crate::tables::policy::{LookupPolicy, MissingPolicy, OldRows};
use async_trait::async_trait;
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::{ExpectedTable, ReplicaSchema, SchemaComparison, SchemaFollower};
use untorn_api::tablet::schema::{GuardOutcome, RowFindings, TableProblems};
use untorn_core::definition::TableDefinition;
use untorn_core::problem::{Kind, Problem, command};
use untorn_core::record::TableSchema;
use untorn_pg_client::literal;
use untorn_store::staging::Staging;

/// Adds SQL that deletes a table's rows, unless the server is itself a source.
async fn with_deletion(
    catalog: &mut CatalogWatch,
    problem: Problem,
    table: &str,
    deletion: String,
) -> Result<Problem, Problem> {
    let mut sql = catalog.take_session().await.map_err(|failure| catalog.problem(&failure))?;
    let is_source =
        is_source(&mut sql, &quoted(table)).await.map_err(|failure| catalog.problem(&failure))?;
    catalog.sql = Some(sql);
    Ok(if is_source { problem } else { problem.with_sql(deletion) })
}

/// Compares the servers' tables with the sources' definitions.
pub(crate) struct SchemaCheck {
    staging: Arc<dyn Staging>,
    servers: Arc<Servers>,
    sources: Arc<KnownSources>,
    options: ReplicaOptions,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    catalogs: Arc<CatalogWatches>,
    connection: Arc<Connection>,
    /// `None` unless the replica follows the sources' schemas.
    catch_up: Option<CatchUp>,
}

impl SchemaCheck {
    pub(crate) fn new(
        shared: &Shared,
        catalogs: &Arc<CatalogWatches>,
        connection: &Arc<Connection>,
        catch_up: Option<CatchUp>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            servers: Arc::clone(&shared.servers),
            sources: Arc::clone(&shared.sources),
            options: shared.options.clone(),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            catalogs: Arc::clone(catalogs),
            connection: Arc::clone(connection),
            catch_up,
        }
    }

    /// Compares one table on one server with its definition at the source.
    async fn compare_at(
        &self,
        catalog: &mut CatalogWatch,
        table: &ExpectedTable<'_>,
        schema: &TableSchema,
        partitions: &Partitions<'_>,
    ) -> Result<SchemaComparison, Problem> {
        let definition = table.definition;
        let server = catalog.target.label();
        let replica_table = catalog.tables.get(&definition.name);

        // Usually the cached catalog gives the answer without a query.
        if let Some(replica_table) = replica_table {
            let before = catalog.stored_layouts.get(&definition.name);
            if let Some(cause) =
                before.and_then(|before| recopy_reason(definition, before, &replica_table.layout))
            {
                return Ok(SchemaComparison::NeedsCopy(cause));
            }
            let parent = definition
                .partition
                .as_ref()
                .and_then(|partition| catalog.tables.get(&partition.parent));
            if let Some(problem) = rounding_problem(&server, definition, replica_table)
                .or_else(|| detached_problem(&server, definition, replica_table, parent))
                .or_else(|| attached_problem(&server, &definition.name, replica_table, partitions))
            {
                return Ok(SchemaComparison::Different(problem));
            }
            let types = &replica_table.layout.types;
            if definition.logged_columns().all(|column| types.contains_key(&column.name)) {
                return Ok(SchemaComparison::Same);
            }
        }

        // The table or a column is missing. If the table has not been copied yet, its copy may
        // still create what it needs.
        if !table.is_copied {
            return Ok(SchemaComparison::Unknown);
        }
        self.compare_by_lookup(catalog, definition, schema).await
    }

    /// Looks a table up as the next write would. That reports what is missing, adds it, or finds
    /// the table under a new name.
    async fn compare_by_lookup(
        &self,
        catalog: &mut CatalogWatch,
        definition: &TableDefinition,
        schema: &TableSchema,
    ) -> Result<SchemaComparison, Problem> {
        let server = catalog.target.label();
        let schemas =
            self.staging.known_schemas().await.map_err(|error| error.problem(&server.name))?;
        let create_types = self.tables.create_types();
        let lineage = Lineage::new(schema, &schemas, &create_types);

        // A follower adds a column itself, or finds that it is an old one with a new name.
        let add_columns = self.options.missing.add_columns && self.follower.is_none();
        let missing = MissingPolicy { add_columns, ..self.options.missing };
        let policy = LookupPolicy { old_rows: OldRows::Kept, ..LookupPolicy::for_changes(missing) };

        // The lookup may run DDL, which untorn must not do on a promoted server.
        if catalog
            .has_rows(&format!("SELECT FROM untorn.progress WHERE format = {PROMOTED_FORMAT}"))
            .await?
        {
            return Err(promoted(&server));
        }

        let mut sql = catalog.take_session().await.map_err(|failure| catalog.problem(&failure))?;
        let found = find(&mut sql, schema, policy, &lineage).await;
        let result = match found {
            Ok(_) => SchemaComparison::Same,
            Err(TableLookupError::Mismatch(problem)) => {
                SchemaComparison::Different(problem.at(&server).with_table(&definition.name))
            }
            // A lock wait timed out, or a concurrent write has added the column.
            Err(TableLookupError::Server(failure))
                if [SqlState::LOCK_NOT_AVAILABLE, SqlState::DUPLICATE_COLUMN]
                    .contains(&sql_state(&failure)) =>
            {
                SchemaComparison::Unknown
            }
            Err(TableLookupError::Server(failure)) => {
                let problem = catalog.problem(&failure).with_table(&definition.name);
                SchemaComparison::Different(match problem.kind {
                    Kind::ReplicaPrivilege => {
                        advise_grants(&mut sql, problem, slice::from_ref(&definition.name)).await
                    }
                    _ => problem,
                })
            }
        };
        catalog.sql = Some(sql);
        Ok(result)
    }
}

#[async_trait]
impl ReplicaSchema for SchemaCheck {
    async fn refresh(&self) -> Result<bool, Problem> {
        // Only reopening the applier's session reveals whether the server still has what was
        // applied.
        if let Ok(mut server) = self.connection.try_lock() {
            server.session.take_if(|session| !session.are_alive());
            if server.progress.started && server.session.is_none() {
                return Err(Problem::new(
                    Kind::ReplicaUnavailable,
                    "the connection to the replica was lost",
                ));
            }
        }
        let mut has_changed =
            self.follower.as_deref().is_some_and(Follower::take_generated_changed);
        for catalog in self.catalogs.lock().await.iter_mut() {
            has_changed |= catalog.check().await.map_err(|failure| catalog.problem(&failure))?;
        }
        Ok(has_changed)
    }

    async fn compare(
        &self,
        tables: &[ExpectedTable<'_>],
    ) -> Result<Vec<SchemaComparison>, Problem> {
        self.tables.note_definitions(tables.iter().map(|table| table.definition));
        let mut catalogs = self.catalogs.lock().await;
        let mut results = Vec::new();
        let partitions: Partitions<'_> = tables
            .iter()
            .filter_map(|table| {
                Some((&*table.definition.partition.as_ref()?.parent, &*table.definition.name))
            })
            .collect();
        for catalog in catalogs.iter_mut() {
            note_layouts(catalog, tables, self.follower.is_some());
        }

        // With a distribution column, read the rule by which each table's rows were placed. The
        // table may have gained or lost that column since.
        let mut rules = BTreeMap::new();
        if self.servers.distribution().is_some()
            && tables.iter().any(|table| table.is_copied)
            && let Some(first) = catalogs.first_mut()
        {
            let mut sql = first.take_session().await.map_err(|failure| first.problem(&failure))?;
            rules = recorded_rules(&mut sql).await.map_err(|failure| first.problem(&failure))?;
            first.sql = Some(sql);
        }

        let has_column = |table: &&ExpectedTable<'_>| {
            let name = &table.definition.name;
            let column = self.servers.distribution().and_then(|rule| rule.columns.of(name));
            table.definition.logged_columns().any(|own| Some(own.name.as_str()) == column)
        };
        let with_column =
            BTreeSet::from_iter(tables.iter().filter(has_column).map(|table| table.id));
        for table in tables {
            let columns = table.definition.logged_columns().cloned().collect();
            let schema = TableSchema {
                table: table.id,
                name: table.definition.name.clone(),
                version: 1,
                columns,
            };
            let mut result = match rules.get(&table.id).map(String::as_str) {
                _ if !table.is_copied => SchemaComparison::Same,
                _ if self.follower.as_ref().is_some_and(|it| it.take_own_values(&schema.name)) => {
                    SchemaComparison::NeedsCopy("a new column has the name of the replica's own")
                }
                Some(EVERYWHERE)
                    if self
                        .servers
                        .sharding(&schema)
                        .is_ok_and(|wanted| !wanted.is_everywhere()) =>
                {
                    SchemaComparison::NeedsCopy("it has got the distribution column")
                }
                Some(rule) if rule != EVERYWHERE && !with_column.contains(&table.id) => {
                    SchemaComparison::Different(lost_column_problem(&schema.name, rule))
                }
                _ => SchemaComparison::Same,
            };
            // A table that is placed on no server is reported by its copy.
            for &server in
                self.servers.sharding(&schema).iter().flat_map(|sharding| sharding.servers())
            {
                match self.compare_at(&mut catalogs[server], table, &schema, &partitions).await? {
                    SchemaComparison::Same => {}
                    // The need for a copy takes precedence over any other result.
                    _ if matches!(result, SchemaComparison::NeedsCopy(_)) => {}
                    other => result = other,
                }
            }
            if matches!(result, SchemaComparison::Same)
                && let Some(follower) = &self.follower
                && let Some(problem) = follower.generated_problem(table.definition)
            {
                result = SchemaComparison::Different(problem);
            }
            results.push(result);
        }
        Ok(results)
    }

    async fn guard(&self, tables: &[String]) -> Result<GuardOutcome, Problem> {
        // The sources' pg_cron jobs are stored in another table, and the replica may have jobs of
        // its own.
        let mut tables = Vec::from_iter(tables.iter().map(String::as_str));
        tables.retain(|table| *table != crate::promotion::jobs::TABLE);

        let mut outcome = GuardOutcome::default();
        let mut catalogs = self.catalogs.lock().await;
        for catalog in catalogs.iter_mut() {
            let guarded = self.options.rejects_writes.then_some(&tables[..]);
            outcome.warnings.extend(catalog.guard(guarded).await?);
        }
        let exists = |table: &&str| catalogs.iter().any(|it| it.tables.contains_key(*table));
        outcome.lacks_table = self.options.rejects_writes && !tables.iter().all(exists);
        Ok(outcome)
    }

    async fn save_layouts(&self) -> Result<(), Problem> {
        for catalog in self.catalogs.lock().await.iter_mut() {
            catalog.save_layouts().await.map_err(|failure| catalog.problem(&failure))?;
        }
        Ok(())
    }

    async fn leftover(&self, table: &str) -> Result<Option<Problem>, Problem> {
        let mut catalogs = self.catalogs.lock().await;
        let Some(catalog) = catalogs.iter_mut().find(|catalog| catalog.tables.contains_key(table))
        else {
            return Ok(None);
        };
        let name = quoted(table);

        // An empty table is no leftover if some source still defines it.
        if self.follower.as_ref().is_some_and(|follower| follower.is_at_any_source(&name))
            && !catalog.has_rows(&format!("SELECT FROM ONLY {name} LIMIT 1")).await?
        {
            return Ok(None);
        }

        // Find out whether DROP needs CASCADE. The table's own objects, such as its constraints, do
        // not count. They have another kind of dependency on it, in addition to the normal one.
        let dependents =
            format!(
            "SELECT FROM pg_catalog.pg_depend d WHERE refclassid = 'pg_catalog.pg_class'::regclass
             AND refobjid = pg_catalog.to_regclass({}) AND deptype = 'n' AND NOT EXISTS (
                 SELECT FROM pg_catalog.pg_depend o
                 WHERE (o.classid, o.objid) = (d.classid, d.objid)
                   AND (o.refclassid, o.refobjid) = (d.refclassid, d.refobjid)
                   AND o.deptype <> 'n')", literal(&name));
        let has_dependents = catalog.has_rows(&dependents).await?;
        let with =
            if has_dependents { ", with the views and foreign keys that depend on it" } else { "" };
        let cascade = if has_dependents { " CASCADE" } else { "" };
        let message = format!(
            "table {name} was dropped, renamed or excluded at the source, but still has its old \
             rows on the replica"
        );
        let remedy = format!("keep it with `{}`, or drop it{with}", command("skip --table", table));
        let problem = catalog.target.label().problem(Kind::TableDropped, message).with_table(table);
        let problem = problem.with_remedy(remedy);
        with_deletion(catalog, problem, table, format!("DROP TABLE {name}{cascade};"))
            .await
            .map(Some)
    }

    async fn leftover_rows(&self, table: &str, source: &str) -> Result<Option<Problem>, Problem> {
        let name = literal(table);
        let server = literal(source);
        let rows = format!("FROM {} WHERE {COLUMN} = {server}", quoted(table));
        let displaced =
            format!("FROM untorn.displaced_rows WHERE table_name = {name} AND source = {server}");
        for catalog in self.catalogs.lock().await.iter_mut() {
            let found = catalog.tables.get(table);
            // Only the source column can tell which rows came from this server.
            if !found.is_some_and(|found| found.layout.types.contains_key(COLUMN)) {
                continue;
            }
            if catalog
                .has_rows(&format!("SELECT {rows} UNION ALL SELECT {displaced} LIMIT 1"))
                .await?
            {
                let message =
                    format!("table {table} still has rows of {source}, which no longer sends it");
                let remedy =
                    format!("keep them with `{}`, or delete them", command("skip --table", table));
                let mut session =
                    catalog.take_session().await.map_err(|failure| catalog.problem(&failure))?;
                let sql = repair_sql(&mut session, &format!("DELETE {rows};\nDELETE {displaced};"))
                    .await
                    .map_err(|failure| catalog.problem(&failure))?;
                catalog.sql = Some(session);
                let problem = catalog.target.label().problem(Kind::TableDropped, message);
                let problem = problem.with_table(table).with_remedy(remedy);
                return with_deletion(catalog, problem, table, sql).await.map(Some);
            }
        }
        Ok(None)
    }

    fn install_progress(&self) -> Option<String> {
        self.tables.installing.describe()
    }

    fn row_findings(&self) -> Arc<RowFindings> {
        self.incomplete.findings()
    }

    fn conflicts(&self) -> TableProblems {
        self.incomplete.conflicts.problems()
    }

    async fn accept_differing_rows(&self, tables: &[String]) -> Result<(), TabletError> {
        let mut server = self.connection.lock().await;
        let mut session = self.connection.take_sessions(&mut server).await?;
        let accepted = async {
            session.first().accept_differences(tables).await?;
            session.accept_missing_rows(tables).await?;
            self.incomplete.refresh_findings(&mut session, &self.sources.current()).await
        };
        accepted.await.map_err(|failure| session.tablet_error(&failure))?;
        server.session = Some(session);
        Ok(())
    }

    fn define(&self, tables: &[TableDefinition]) {
        self.tables.note_definitions(tables.iter());
        if let Some(follower) = &self.follower {
            follower.define(tables);
        }
    }

    fn follower(&self) -> Option<&dyn SchemaFollower> {
        Some(self.catch_up.as_ref()?)
    }
}

/// Reports a sharded table that has lost its distribution column. A server may lack the room for
/// all rows, so an operator decides what to do.
fn lost_column_problem(table: &str, rule: &str) -> Problem {
    let message = format!("table {table} is sharded {rule}, and has lost that column");
    let remedy = format!(
        "put all its rows on every server with `{}`, or name the new column in \
         [[replica.placement]] and run `untorn recopy --all`",
        command("recopy --table", table)
    );
    Problem::new(Kind::TableDefinition, message).with_table(table).with_remedy(remedy)
}
