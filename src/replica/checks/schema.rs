//! Checks that the servers' tables have the sources' current columns and preserve their values,
//! even while nothing is being written.

use super::remedy::{advise_grants, is_source};
use crate::error::sql_state;
use crate::follow::{CatchUp, Follower};
use crate::options::ReplicaOptions;
use crate::rows::digits::Digits;
use crate::servers::Servers;
use crate::servers::sharding::EVERYWHERE;
use crate::sessions::take_over::{PROMOTED_FORMAT, promoted};
use crate::shared::Shared;
use crate::state::connection::Connection;
use crate::state::incomplete::IncompleteTables;
use crate::state::tables::ReplicaTables;
use crate::statements::source_column::COLUMN;
use crate::tables::at_all_servers::recorded_rules;
use crate::tables::catalog_watch::{CatalogWatch, CatalogWatches, WatchedTable};
use crate::tables::find::{Lineage, TableLookupError, find};
use crate::tables::layout::{Layout, StoredLayout};
use crate::tables::names::{alter_type, quoted};
use crate::tables::policy::{LookupPolicy, MissingPolicy, OldRows};
use async_trait::async_trait;
use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use untorn_api::tablet::schema::{
    ExpectedTable, ReplicaSchema, SchemaComparison, SchemaFollower, TableProblems,
};
use untorn_core::definition::column_types::{ColumnType, ColumnTypes};
use untorn_core::definition::{ColumnDefinition, TableDefinition};
use untorn_core::problem::{Kind, Problem, Server, command};
use untorn_core::record::TableSchema;
use untorn_pg_client::{literal, quote};
use untorn_schema::{Outline, Runner};
use untorn_store::staging::Staging;

/// All pairs of a partitioned table on any source and one of its partitions.
type Partitions<'a> = BTreeSet<(&'a str, &'a str)>;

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
    options: ReplicaOptions,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    catalogs: Arc<CatalogWatches>,
    connection: Arc<Connection>,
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
            options: shared.options,
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            catalogs: Arc::clone(catalogs),
            connection: Arc::clone(connection),
            catch_up,
        }
    }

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
        }
        if replica_table.is_some_and(|replica_table| {
            definition
                .logged_columns()
                .all(|column| replica_table.layout.types.contains_key(&column.name))
        }) {
            return Ok(SchemaComparison::Same);
        }
        if !table.is_copied {
            return Ok(SchemaComparison::Unknown);
        }
        // Look the table up as the next write would: that reports what is missing, adds it, or
        // finds the table under a new name.
        let schemas =
            self.staging.known_schemas().await.map_err(|error| error.problem(&server.name))?;
        let create_types = self.tables.create_types();
        let lineage = Lineage::new(schema, &schemas, &create_types);
        // A follower adds a column itself, or finds that it is an old one with a new name.
        let add_columns = self.options.missing.add_columns && self.follower.is_none();
        let missing = MissingPolicy { add_columns, ..self.options.missing };
        let policy = LookupPolicy { old_rows: OldRows::Kept, ..LookupPolicy::for_changes(missing) };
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
        let mut rules = BTreeMap::new();
        if self.servers.distribution().is_some()
            && tables.iter().any(|table| table.is_copied)
            && let Some(first) = catalogs.first_mut()
        {
            let mut sql = first.take_session().await.map_err(|failure| first.problem(&failure))?;
            rules = recorded_rules(&mut sql).await.map_err(|failure| first.problem(&failure))?;
            first.sql = Some(sql);
        }
        let column = self.servers.distribution().map(|rule| &rule.column);
        let has_column = |table: &&ExpectedTable<'_>| {
            table.definition.logged_columns().any(|own| Some(&own.name) == column)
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
                    _ if matches!(result, SchemaComparison::NeedsCopy(_)) => {}
                    other => result = other,
                }
            }
            if let (SchemaComparison::Same, Some(follower)) = (&result, &self.follower)
                && let Some(problem) = follower.generated_problem(table.definition)
            {
                result = SchemaComparison::Different(problem);
            }
            results.push(result);
        }
        let copied: Vec<_> = tables
            .iter()
            // The sources' jobs are stored elsewhere, and the replica may have its own.
            .filter(|table| {
                table.is_copied && table.definition.name != crate::promotion::jobs::TABLE
            })
            .map(|table| &*table.definition.name)
            .collect();
        for catalog in catalogs.iter_mut() {
            catalog.guard(self.options.rejects_writes.then_some(&copied)).await?;
        }
        Ok(results)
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
        if self.follower.as_ref().is_some_and(|follower| follower.is_at_any_source(&name))
            && !catalog.has_rows(&format!("SELECT FROM ONLY {name} LIMIT 1")).await?
        {
            return Ok(None);
        }
        let dependents = format!("SELECT FROM pg_catalog.pg_depend d WHERE refclassid = 'pg_catalog.pg_class'::regclass
            AND refobjid = pg_catalog.to_regclass({}) AND deptype = 'n' AND NOT EXISTS (
                SELECT FROM pg_catalog.pg_depend o WHERE (o.classid, o.objid, o.refobjid) = (d.classid, d.objid, d.refobjid)
                    AND o.deptype <> 'n')", literal(&name));
        let (with, cascade) = match catalog.has_rows(&dependents).await? {
            false => ("", ""),
            true => (", with the views and foreign keys that depend on it", " CASCADE"),
        };
        let message = format!(
            "table {name} was dropped or renamed at the source, but still has its old rows on \
             the replica"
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
            if !catalog
                .tables
                .get(table)
                .is_some_and(|found| found.layout.types.contains_key(COLUMN))
            {
                continue;
            }
            if catalog
                .has_rows(&format!("SELECT {rows} UNION ALL SELECT {displaced} LIMIT 1"))
                .await?
            {
                let message = format!(
                    "table {table} still has rows of {source}, which has dropped or renamed it"
                );
                let remedy =
                    format!("keep them with `{}`, or delete them", command("skip --table", table));
                let sql = format!(
                    "BEGIN; SET LOCAL session_replication_role = replica;\n\
                     DELETE {rows};\nDELETE {displaced};\nCOMMIT;"
                );
                let problem = catalog.target.label().problem(Kind::TableDropped, message);
                let problem = problem.with_table(table).with_remedy(remedy);
                return with_deletion(catalog, problem, table, sql).await.map(Some);
            }
        }
        Ok(None)
    }

    fn overlaps(&self) -> Arc<TableProblems> {
        self.incomplete.overlaps()
    }

    fn define(&self, tables: &[TableDefinition]) {
        self.tables.note_definitions(tables.iter());
        self.follower.iter().for_each(|follower| follower.define(tables));
    }

    fn follower(&self) -> Option<&dyn SchemaFollower> {
        Some(self.catch_up.as_ref()?)
    }
}

/// Every server may lack the room for all rows, so an operator decides.
fn lost_column_problem(table: &str, rule: &str) -> Problem {
    let message = format!("table {table} is sharded {rule}, and has lost that column");
    let remedy = format!(
        "put all its rows on every server with `{}`, or name the new column in replica.distribution_column and run `untorn recopy --all`",
        command("recopy --table", table)
    );
    Problem::new(Kind::TableDefinition, message).with_table(table).with_remedy(remedy)
}

/// Collects the layouts that differ from the stored ones.
fn note_layouts(catalog: &mut CatalogWatch, tables: &[ExpectedTable<'_>], checks_digits: bool) {
    let CatalogWatch { tables: found, stored_layouts, changed_layouts, .. } = catalog;
    let definitions = tables.iter().map(|table| table.definition);
    let layouts = definitions.filter_map(|table| Some((table, &found.get(&table.name)?.layout)));
    let rounding: BTreeSet<&String> = layouts
        .clone()
        .filter(|(table, layout)| rounded_columns(table, &layout.types).next().is_some())
        .map(|(table, _)| &table.name)
        .collect();
    for (TableDefinition { name, .. }, layout) in layouts {
        let before = stored_layouts.get(name);
        let were_checked = before.is_some_and(|before| before.are_digits_checked);
        let are_digits_checked = checks_digits && (were_checked || !rounding.contains(name));
        if before.is_none_or(|before| before.layout != *layout)
            || were_checked != are_digits_checked
        {
            let layout = layout.clone();
            changed_layouts.insert(name.clone(), StoredLayout { layout, are_digits_checked });
        }
    }
}

/// Whether the check of digits rejects every value of a source's type that a column would change.
fn is_checked(column: &ColumnType, source: &ColumnType) -> bool {
    let ([own], [sent]) = (&column.scalars[..], &source.scalars[..]) else { return false };
    own.name == sent.name && Digits::of(&column.sql).is_some()
}

/// Returns the reason why a table's rows cannot be trusted after it was altered on the replica, if
/// any.
fn recopy_reason(
    table: &TableDefinition,
    stored: &StoredLayout,
    now: &Layout,
) -> Option<&'static str> {
    let before = &stored.layout;
    let may_have_rounded = |ColumnDefinition { column, exact, .. }: &ColumnDefinition| {
        before.types.get(&column.name).is_some_and(|former| {
            let was_checked = stored.are_digits_checked && is_checked(former, exact);
            !was_checked && now.types.get(&column.name) != Some(former)
        })
    };
    if rounded_columns(table, &before.types).any(may_have_rounded) {
        return Some("a column that may have rounded values has changed its type");
    }
    let is_replaced =
        table.logged_columns().any(|column| now.is_column_replaced(before, &column.name));
    is_replaced.then_some("the replica's table, or a column of it, was replaced or rewritten")
}

/// Returns the source's columns whose values may be rounded by these types.
fn rounded_columns<'a>(
    table: &'a TableDefinition,
    types: &'a ColumnTypes,
) -> impl Iterator<Item = &'a ColumnDefinition> {
    table.columns.iter().filter(|defined| {
        types.get(&defined.column.name).is_some_and(|found| found.may_round(&defined.exact))
    })
}

fn rounding_problem(
    server: &Server,
    table: &TableDefinition,
    replica_table: &WatchedTable,
) -> Option<Problem> {
    let mut columns = Vec::new();
    let mut sql = Vec::new();
    // A partition has the columns of its parent.
    let altered = table
        .partition
        .as_ref()
        .filter(|_| replica_table.parent.is_some())
        .map_or(&table.name, |partition| &partition.parent);
    let altered = quoted(altered);
    for ColumnDefinition { column, exact, .. } in
        rounded_columns(table, &replica_table.layout.types)
    {
        let name = quote(&column.name);
        let replica_type = &replica_table.layout.types.get(&column.name)?.sql;
        let source_type = &exact.sql;
        // The source qualifies every type name, while the replica omits schemas that are in its
        // `search_path`.
        if replica_type == source_type
            || Some(&**replica_type) == source_type.strip_prefix("public.")
        {
            // The domain or composite type itself has to be changed.
            columns.push(format!(
                "type {replica_type} of column {name} of table {altered} is defined differently \
                 at the source"
            ));
        } else {
            columns.push(format!(
                "column {name} of table {altered} is {replica_type} here and {source_type} at \
                 the source"
            ));
            sql.push(alter_type(&altered, (&name, replica_type), source_type));
        }
    }
    let problem = server
        .problem(Kind::ColumnType, format!("{}, so values may be rounded", columns.join("; ")));
    let problem = problem
        .with_remedy(
            "change it to the source's type (first drop any views that use it), and the table is \
             then copied again",
        )
        .with_sql(sql.join("\n"));
    (!columns.is_empty()).then(|| problem.with_table(&table.name))
}

fn detached_problem(
    server: &Server,
    table: &TableDefinition,
    replica_table: &WatchedTable,
    parent: Option<&WatchedTable>,
) -> Option<Problem> {
    let partition = table.partition.as_ref().filter(|_| replica_table.parent.is_none())?;
    let parent = parent.filter(|parent| parent.is_partitioned)?;
    let name = quoted(&table.name);
    let parent_name = quoted(&partition.parent);
    // A partition needs its parent's exact types and constraints, which a table created by untorn
    // lacks.
    let mut sql = Vec::new();
    let mut wanted = Outline::new(&name);
    for (column, ColumnType { sql: expected, .. }) in &parent.layout.types {
        match replica_table.layout.types.get(column) {
            Some(actual) if actual.sql == *expected => {}
            Some(actual) => sql.push(alter_type(&name, (&quote(column), &actual.sql), expected)),
            None => wanted.add_column(&quote(column), expected),
        }
    }
    for column in &parent.required {
        wanted.add_not_null(&quote(column));
    }
    for (check, definition) in &parent.checks {
        wanted.add_check(&quote(check), definition);
    }
    wanted.add_parent(&parent_name, &partition.bound);
    sql.extend(wanted.alter(&Outline::new(&name), Runner::Administrator));
    let sql = sql.join("\n");
    let message = format!(
        "table {name} is a partition of {parent_name} at the source but not on the replica, so \
         {parent_name} lacks its rows"
    );
    Some(server.problem(Kind::PartitionDetached, message).with_table(&table.name).with_sql(sql))
}

/// Reports a table that is a partition only on the replica. A partitioned table that exists on no
/// source is ignored.
fn attached_problem(
    server: &Server,
    table: &str,
    replica_table: &WatchedTable,
    partitions: &Partitions<'_>,
) -> Option<Problem> {
    let parent = replica_table.parent.as_deref()?;
    let is_at_source =
        partitions.range((parent, "")..).next().is_some_and(|(found, _)| *found == parent);
    if !is_at_source || partitions.contains(&(parent, table)) {
        return None;
    }
    let name = quoted(table);
    let parent_name = quoted(parent);
    let message = format!(
        "table {name} is a partition of {parent_name} on the replica but not at the source, so \
         {parent_name} has too many rows"
    );
    let mut found = Outline::new(&name);
    found.add_parent(&parent_name, "");
    let sql = Outline::new(&name).alter(&found, Runner::Administrator).concat();
    Some(server.problem(Kind::PartitionAttached, message).with_table(table).with_sql(sql))
}
