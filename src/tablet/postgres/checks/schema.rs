//! Whether the servers' tables have the sources' current columns and keep their values, also while nothing is written.

use super::remedy::advise_grants;
use crate::postgres::column_types::ColumnTypes;
use crate::postgres::definition::{ColumnDefinition, TableDefinition};
use crate::postgres::quote;
use crate::problem::{Kind, Problem, Server, command};
use crate::record::TableSchema;
use crate::tablet::postgres::sessions::take_over::RESET;
use crate::tablet::postgres::state::PostgresTablet;
use crate::tablet::postgres::tables::catalog_watch::{CatalogWatch, HeldTable};
use crate::tablet::postgres::tables::find::{Lineage, MissingPolicy, ShapeError, find};
use crate::tablet::postgres::tables::layout::Layout;
use crate::tablet::postgres::tables::names::{alter_type, quoted};
use crate::tablet::schema::{ExpectedTable, ReplicaSchema, TableProblems, Verdict};
use crate::tablet::store::Store;
use async_trait::async_trait;
use std::collections::BTreeSet;
use std::slice;
use std::sync::Arc;

/// Each partitioned table of any source, with each of its partitions.
type Partitions<'a> = BTreeSet<(&'a str, &'a str)>;

#[async_trait]
impl<S: Store> ReplicaSchema for PostgresTablet<S> {
    async fn refresh(&self) -> Result<bool, Problem> {
        // Only a new session of the applier's finds out whether the server still has what was applied.
        if let Ok(mut server) = self.server.try_lock() {
            server.session.take_if(|session| !session.are_alive());
            if server.progress.started && server.session.is_none() {
                return Err(Problem::new(Kind::ReplicaUnavailable, "the connection to the replica was lost"));
            }
        }
        let mut has_changed = false;
        for catalog in self.catalogs.lock().await.iter_mut() {
            has_changed |= catalog.refresh().await.map_err(|failure| catalog.problem(&failure))?;
        }
        Ok(has_changed)
    }

    async fn compare(&self, tables: &[ExpectedTable<'_>]) -> Result<Vec<Verdict>, Problem> {
        let columns = tables.iter().flat_map(|table| &table.definition.columns);
        let types =
            columns.filter_map(|defined| Some((defined.column.type_name.clone(), defined.create_type.clone()?)));
        self.create_types.lock().extend(types);
        let (mut catalogs, mut verdicts) = (self.catalogs.lock().await, Vec::new());
        let partitions: Partitions<'_> = tables
            .iter()
            .filter_map(|table| Some((&*table.definition.partition.as_ref()?.parent, &*table.definition.name)))
            .collect();
        for table in tables {
            let columns = table.definition.logged_columns().cloned().collect();
            let schema = TableSchema { table: table.id, name: table.definition.name.clone(), version: 1, columns };
            let mut verdict = Verdict::Same;
            // A table that is placed nowhere stops its copy.
            for &server in self.servers.sharding(&schema).iter().flat_map(|sharding| sharding.servers()) {
                match self.compare_at(&mut catalogs[server], table, &schema, &partitions).await? {
                    Verdict::Same => {}
                    _ if matches!(verdict, Verdict::NeedsCopy(_)) => {}
                    other => verdict = other,
                }
            }
            verdicts.push(verdict);
        }
        Ok(verdicts)
    }

    async fn remember_layouts(&self) -> Result<(), Problem> {
        for catalog in self.catalogs.lock().await.iter_mut() {
            catalog.remember_layouts().await.map_err(|failure| catalog.problem(&failure))?;
        }
        Ok(())
    }

    async fn leftover(&self, table: &str) -> Result<Option<Problem>, Problem> {
        let mut catalogs = self.catalogs.lock().await;
        let Some(catalog) = catalogs.iter_mut().find(|catalog| catalog.tables.contains_key(table)) else {
            return Ok(None);
        };
        let name = quoted(table);
        let dependents = "SELECT FROM pg_catalog.pg_depend d WHERE refclassid = 'pg_catalog.pg_class'::regclass
            AND refobjid = pg_catalog.to_regclass($1) AND deptype = 'n' AND NOT EXISTS (
                SELECT FROM pg_catalog.pg_depend o WHERE (o.classid, o.objid, o.refobjid) = (d.classid, d.objid, d.refobjid)
                    AND o.deptype <> 'n')";
        let found = async {
            let mut sql = catalog.take_session().await?;
            let found = sql.query(dependents, &[&name]).await?;
            catalog.sql = Some(sql);
            Ok(found)
        };
        let (with, cascade) = match found.await.map_err(|failure| catalog.problem(&failure))?.is_empty() {
            true => ("", ""),
            false => (", with the views and foreign keys that depend on it", " CASCADE"),
        };
        let message = format!("table {name} was dropped or renamed at the source, and still has its old rows here");
        let remedy = format!("keep it with `{}`, or drop it{with}", command("skip --table", table));
        let problem = catalog.target.label().problem(Kind::TableDropped, message).of_table(table);
        Ok(Some(problem.with_remedy(remedy).with_sql(format!("DROP TABLE {name}{cascade};"))))
    }

    fn overlaps(&self) -> Arc<TableProblems> {
        self.incomplete.overlaps()
    }

    fn reset_sql(&self) -> Vec<(String, String)> {
        self.servers.targets().map(|target| (target.name().to_owned(), RESET.to_owned())).collect()
    }
}

impl<S: Store> PostgresTablet<S> {
    async fn compare_at(
        &self,
        catalog: &mut CatalogWatch,
        table: &ExpectedTable<'_>,
        schema: &TableSchema,
        partitions: &Partitions<'_>,
    ) -> Result<Verdict, Problem> {
        let (definition, server) = (table.definition, catalog.target.label());
        let held = catalog.tables.get(&definition.name);
        if let Some(held) = held {
            let before = catalog.remembered.get(&definition.name);
            if before != Some(&held.layout) {
                catalog.to_remember.insert(definition.name.clone(), held.layout.clone());
            }
            if let Some(cause) = before.and_then(|before| cause_for_copy(definition, before, &held.layout)) {
                return Ok(Verdict::NeedsCopy(cause));
            }
            let parent = definition.partition.as_ref().and_then(|partition| catalog.tables.get(&partition.parent));
            if let Some(problem) = rounds(&server, definition, held)
                .or_else(|| detached(&server, definition, held, parent))
                .or_else(|| attached(&server, &definition.name, held, partitions))
            {
                return Ok(Verdict::Different(problem));
            }
        }
        if held
            .is_some_and(|held| definition.logged_columns().all(|column| held.layout.types.contains_key(&column.name)))
        {
            return Ok(Verdict::Same);
        }
        if !table.is_copied {
            return Ok(Verdict::Unknown);
        }
        // As the next write would: it reports what is missing, adds it, or finds the table under a new name.
        let learned = self.staging.learned().await.map_err(|error| error.problem(&server.name))?;
        let create_types = self.create_types.lock().clone();
        let lineage = Lineage::of(schema, &learned, &create_types);
        let missing = MissingPolicy { held: true, ..self.options.missing };
        let mut sql = catalog.take_session().await.map_err(|failure| catalog.problem(&failure))?;
        let found = find(&mut sql, schema, missing, &lineage).await;
        let verdict = match found {
            Ok(_) => Verdict::Same,
            Err(ShapeError::Lacks(problem)) => Verdict::Different(problem.at(&server).of_table(&definition.name)),
            // It waited for a lock, or a write has added the column meanwhile.
            Err(ShapeError::Server(failure)) if ["55P03", "42701"].contains(&&*failure.code) => Verdict::Unknown,
            Err(ShapeError::Server(failure)) => {
                let problem = catalog.problem(&failure).of_table(&definition.name);
                Verdict::Different(match problem.kind {
                    Kind::ReplicaPrivilege => advise_grants(&mut sql, problem, slice::from_ref(&definition.name)).await,
                    _ => problem,
                })
            }
        };
        catalog.sql = Some(sql);
        Ok(verdict)
    }
}

/// Why the rows of a table cannot be trusted after it was altered here.
fn cause_for_copy(table: &TableDefinition, before: &Layout, now: &Layout) -> Option<&'static str> {
    let is_retyped =
        |defined: &ColumnDefinition| now.types.get(&defined.column.name) != before.types.get(&defined.column.name);
    if rounding(table, &before.types).any(is_retyped) {
        return Some("a column that may have rounded values has another type now");
    }
    let is_replaced = table.logged_columns().any(|column| now.has_replaced(before, &column.name));
    is_replaced.then_some("the replica's table, or a column of it, was replaced or rewritten")
}

/// The source's columns whose values may be rounded by these types.
fn rounding<'a>(table: &'a TableDefinition, held: &'a ColumnTypes) -> impl Iterator<Item = &'a ColumnDefinition> {
    table
        .columns
        .iter()
        .filter(|defined| held.get(&defined.column.name).is_some_and(|held| held.may_round(&defined.exact)))
}

fn rounds(server: &Server, table: &TableDefinition, held: &HeldTable) -> Option<Problem> {
    let (mut columns, mut sql) = (Vec::new(), Vec::new());
    // A partition has the columns of its parent.
    let altered =
        table.partition.as_ref().filter(|_| held.parent.is_some()).map_or(&table.name, |partition| &partition.parent);
    let altered = quoted(altered);
    for ColumnDefinition { column, exact, .. } in rounding(table, &held.layout.types) {
        let (name, here, wanted) = (quote(&column.name), &held.layout.types.get(&column.name)?.sql, &exact.sql);
        // The source writes every schema, and the replica none that is in its search_path.
        if here == wanted || Some(&**here) == wanted.strip_prefix("public.") {
            // A domain or composite type must be changed itself.
            columns.push(format!("type {here} of column {name} of table {altered} is defined otherwise at the source"));
        } else {
            columns.push(format!("column {name} of table {altered} is {here} here and {wanted} at the source"));
            sql.push(alter_type(&altered, (&name, here), wanted));
        }
    }
    let problem = server.problem(Kind::ColumnType, format!("{}, so values may be rounded", columns.join("; ")));
    let problem = problem
        .with_remedy("give it the source's type (drop views that use it first), and the table is copied again")
        .with_sql(sql.join("\n"));
    (!columns.is_empty()).then(|| problem.of_table(&table.name))
}

fn detached(server: &Server, table: &TableDefinition, held: &HeldTable, parent: Option<&HeldTable>) -> Option<Problem> {
    let partition = table.partition.as_ref().filter(|_| held.parent.is_none())?;
    let parent = parent.filter(|parent| parent.is_partitioned)?;
    let (name, whole) = (quoted(&table.name), quoted(&partition.parent));
    // A partition needs its parent's exact types and constraints, which a table that untorn has created lacks.
    let mut sql = Vec::new();
    for (column, wanted) in &parent.layout.types {
        let (here, column, wanted) = (held.layout.types.get(column), quote(column), &wanted.sql);
        match here {
            Some(here) if here.sql == *wanted => {}
            Some(here) => sql.push(alter_type(&name, (&column, &here.sql), wanted)),
            None => sql.push(format!("ALTER TABLE {name} ADD COLUMN {column} {wanted};")),
        }
    }
    sql.extend(parent.inherited.iter().map(|constraint| format!("ALTER TABLE {name} {constraint};")));
    sql.push(format!("ALTER TABLE {whole} ATTACH PARTITION {name} {};", partition.bound));
    let sql = sql.join("\n");
    let message =
        format!("table {name} is a partition of {whole} at the source and not here, so {whole} lacks its rows");
    Some(server.problem(Kind::PartitionDetached, message).of_table(&table.name).with_sql(sql))
}

/// A table that is a partition only here. A partitioned table that no source has is the replica's own business.
fn attached(server: &Server, table: &str, held: &HeldTable, partitions: &Partitions<'_>) -> Option<Problem> {
    let parent = held.parent.as_deref()?;
    let is_at_source = partitions.range((parent, "")..).next().is_some_and(|(found, _)| *found == parent);
    if !is_at_source || partitions.contains(&(parent, table)) {
        return None;
    }
    let (name, whole) = (quoted(table), quoted(parent));
    let message =
        format!("table {name} is a partition of {whole} here and not at the source, so {whole} has too many rows");
    let sql = format!("ALTER TABLE {whole} DETACH PARTITION {name};");
    Some(server.problem(Kind::PartitionAttached, message).of_table(table).with_sql(sql))
}
