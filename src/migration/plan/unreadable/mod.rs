//! Makes the queries of a table fail while the replica lacks its rows or values (rule "unreadable").
//!
//! A *mark* is a statistics object on a constant expression that raises an error. The planner
//! evaluates it for every query that scans the table, also through a view, a policy, a function or
//! a parent, and for every role. Privileges and policies would not stop a member of
//! `pg_read_all_data` with BYPASSRLS.
//!
//! Unlike a view in the table's place, a mark leaves the table with its keys and dependents, so
//! migrations need no special case, and a promotion only drops the marks. Neither creating nor
//! dropping one waits for readers. The marks are in the schema `untorn`, which descriptions omit.
//!
//! On Citus, each shard has a mark too (`citus.sql`), and creating those does wait for readers.
//! They are in the schema `untorn_notes_marks`, in which the tables' owners may create objects.

mod values;

pub use values::mark_wrong_values;

use crate::catalog::{Catalog, SourceCatalogs};
use crate::goal::{Published, Stage};
use crate::ledger::Ledger;
use crate::migrate::is_transient;
use crate::object::{Aspect, Id, Kind, Schema};
use std::collections::{BTreeMap, BTreeSet};
use tokio_postgres::error::SqlState;
use tracing::warn;
use untorn_pg_client::{Failure, Sql, quote};

/// The SQLSTATE with which a query of a marked table fails.
pub const CODE: &str = "55U00";

/// The setting with which a session of untorn's role gets that error too, if it is `on`.
pub const IS_REFRESH: &str = "untorn.is_refresh";

/// Turns [`IS_REFRESH`] on for the open transaction, also at Citus's workers. Citus forwards a whole
/// message to them, so this must be one of its own.
pub const REQUIRE_READABLE: &str = "SET LOCAL citus.propagate_set_commands = local;
    SET LOCAL untorn.is_refresh = on; SET LOCAL citus.propagate_set_commands = none";

/// Dropping a mark takes two locks, of which a server has about 6,000 by default.
const DROPPED_AT_ONCE: usize = 500;
/// On Citus it takes them for each shard, of which a table has 32 by default.
const DROPPED_AT_ONCE_ON_CITUS: usize = 15;

const DROP_CITUS_SCHEMA: &str = "DROP SCHEMA IF EXISTS untorn_notes_marks CASCADE";

/// A condition for whether the first cut is visible.
const IS_STARTED: &str = "EXISTS (SELECT FROM untorn.progress WHERE started)";

/// Returns those of the tables $1 to which untorn has written rows. It resolves no name, because a
/// table of the replica's own may be in a schema that untorn's role cannot use.
const WRITTEN: &str = "SELECT DISTINCT name FROM untorn.relations
    WHERE name = ANY ($1) AND EXISTS (SELECT FROM pg_catalog.pg_class WHERE oid = relation)";

/// Why a table cannot be read.
#[derive(Clone, Copy)]
pub enum Cause {
    /// A source does not send its rows.
    Unsent,
    /// `untorn init` has created it, and the first copy is not visible yet.
    Uncopied,
    /// Its older rows lack their values in a new column, which cannot be hidden.
    Backfill,
    /// Only some sources generate one of its columns, and they do not send its values.
    Generated,
    /// It stores the rows of a table whose columns have another order at a source.
    Reordered,
    /// It is partitioned, and one of its partitions is neither attached nor mirrored.
    Partial,
}

impl Cause {
    fn name(self) -> &'static str {
        match self {
            Self::Unsent => "unsent",
            Self::Uncopied => "uncopied",
            Self::Backfill => "backfill",
            Self::Generated => "generated",
            Self::Reordered => "reordered",
            Self::Partial => "partial",
        }
    }
}

struct Mark {
    /// The qualified name.
    name: String,
    cause: String,
    /// The table's quoted name.
    table: String,
}

/// The marks that a server had when they were loaded. Tables have their quoted names.
pub struct Marks(Vec<Mark>);

impl Marks {
    pub async fn load(sql: &Sql) -> Result<Self, Failure> {
        let mut marks = Vec::new();
        for row in sql.query_cached(include_str!("marks.sql"), &[]).await? {
            marks.push(Mark {
                name: row.try_get("mark")?,
                cause: row.try_get("cause")?,
                table: format!("{}.{}", quote(row.try_get("schema")?), quote(row.try_get("name")?)),
            });
        }
        Ok(Self(marks))
    }

    fn of(&self, cause: Cause) -> impl Iterator<Item = &Mark> {
        self.0.iter().filter(move |mark| mark.cause == cause.name())
    }

    #[must_use]
    pub fn tables(&self, cause: Cause) -> BTreeSet<String> {
        self.of(cause).map(|mark| mark.table.clone()).collect()
    }

    /// Makes exactly these tables unreadable for a cause, in the open transaction.
    pub async fn set(
        &self,
        sql: &mut Sql,
        cause: Cause,
        tables: &BTreeSet<String>,
    ) -> Result<(), Failure> {
        let obsolete = self.of(cause).filter(|mark| !tables.contains(&mark.table));
        let obsolete = Vec::from_iter(obsolete.map(|mark| mark.name.as_str()));
        if !obsolete.is_empty() {
            drop_listed(sql, &obsolete.join(", ")).await?;
        }

        let marked = self.tables(cause);
        let new = Vec::from_iter(tables.difference(&marked));
        if new.is_empty() {
            return Ok(());
        }
        let has_citus = sql.has_citus();
        let rows =
            sql.query(include_str!("create.sql"), &[&cause.name(), &new, &has_citus]).await?;
        if rows.is_empty() {
            return Ok(());
        }
        if has_citus {
            // The workers cannot read the coordinator's progress.
            let is_started = sql.text(&format!("SELECT true WHERE {IS_STARTED}")).await?.is_some();
            sql.text("CREATE SCHEMA IF NOT EXISTS untorn_notes_marks").await?;
            sql.text(&citus_function_sql(is_started)).await?;
            for function in include_str!("citus.sql").split_inclusive("END $$;") {
                sql.text(function).await?;
            }
        } else {
            sql.text(&function_sql(IS_STARTED)).await?;
        }
        let statements = rows.iter().map(|row| row.try_get("statement"));
        let statements = statements.collect::<Result<Vec<&str>, _>>()?;
        match sql.attempt(&statements.join(";")).await? {
            Ok(()) => return Ok(()),
            Err(failure) if is_temporary(&failure) => return Err(failure),
            Err(_) => {}
        }

        // One table's failure must not leave the others readable.
        for row in rows {
            let table: &str = row.try_get("name")?;
            match sql.attempt(row.try_get("statement")?).await? {
                Ok(()) => {}
                Err(failure) if is_temporary(&failure) => return Err(failure),
                // untorn's role does not own the table, which the comparison of the schemas reports.
                Err(Failure { message: cause, .. }) => {
                    warn!(parent: None, table, cause, "could not make a table unreadable");
                }
            }
        }
        Ok(())
    }
}

/// Drops the marks in a comma-separated list.
async fn drop_listed(sql: &mut Sql, names: &str) -> Result<(), Failure> {
    // Citus's workers have marks only on the shards.
    sql.text(&format!("DROP STATISTICS IF EXISTS {names}")).await?;
    // The privileges on the schema would keep a former owner from being dropped.
    if sql.has_citus() && Marks::load(sql).await?.0.is_empty() {
        sql.text(DROP_CITUS_SCHEMA).await?;
    }
    Ok(())
}

/// Returns the statement that creates the marks' function. `is_started` is a condition in SQL.
fn function_sql(is_started: &str) -> String {
    include_str!("function.sql").replace(":code", CODE).replace(":is_started", is_started)
}

/// Like [`function_sql`], for the schema that has the marks on Citus. No overload that somebody
/// creates there can match the arguments better.
fn citus_function_sql(is_started: bool) -> String {
    function_sql(&is_started.to_string())
        .replace("untorn.unreadable", "untorn_notes_marks.unreadable")
        .replace("relation regclass", "relation text")
}

/// Whether a mark that has failed can be created later, so that rows must wait for it. That is also
/// the case if the server's lock table is full.
fn is_temporary(failure: &Failure) -> bool {
    is_transient(failure) || failure.code == SqlState::OUT_OF_MEMORY.code()
}

/// Marks the tables among one batch of objects until the first cut, in the open transaction. That
/// has created the tables, so their marks need no further room in the lock table.
pub(crate) async fn mark_uncopied(
    sql: &mut Sql,
    replica: &Catalog,
    names: &BTreeSet<String>,
) -> Result<(), Failure> {
    let marks = Marks::load(sql).await?;
    let mut tables = marks.tables(Cause::Uncopied);
    for (name, objects) in tables_of(replica) {
        // A new partition would inherit its parent's mark.
        if names.contains(name) && !objects.is_partitioned(name) {
            tables.insert(name.to_owned());
        }
    }
    marks.set(sql, Cause::Uncopied, &tables).await
}

/// The qualified names of a server's marks that the first cut makes ineffective.
pub struct UncopiedMarks(Vec<String>);

impl UncopiedMarks {
    pub async fn load(sql: &Sql) -> Result<Self, Failure> {
        let marks = Marks::load(sql).await?;
        let names = marks.of(Cause::Uncopied).map(|mark| mark.name.clone());
        Ok(Self(names.collect()))
    }

    /// Drops as many as one transaction can lock. Returns whether any are left.
    pub async fn drop_some(&mut self, sql: &mut Sql) -> Result<bool, Failure> {
        let count = if sql.has_citus() { DROPPED_AT_ONCE_ON_CITUS } else { DROPPED_AT_ONCE };
        let batch = self.0.split_off(self.0.len().saturating_sub(count));
        // This is how Citus's workers learn that the remaining marks are ineffective.
        if sql.has_citus() && !self.0.is_empty() {
            sql.text(&citus_function_sql(true)).await?;
        }
        if !batch.is_empty() {
            drop_listed(sql, &batch.join(", ")).await?;
        }
        Ok(!self.0.is_empty())
    }
}

/// Makes all tables readable, for a promotion.
pub async fn drop_marks(sql: &mut Sql) -> Result<(), Failure> {
    sql.text(DROP_CITUS_SCHEMA).await?;
    let functions = "untorn.unreadable, untorn.mark_shard, untorn.mark_on_citus";
    sql.text(&format!("DROP FUNCTION IF EXISTS {functions} CASCADE")).await.map(drop)
}

/// Returns those of these tables to which untorn has written rows.
pub async fn written(sql: &mut Sql, tables: &BTreeSet<String>) -> Result<Vec<String>, Failure> {
    let rows = sql.query(WRITTEN, &[&Vec::from_iter(tables)]).await?;
    Ok(rows.iter().map(|row| row.try_get("name")).collect::<Result<_, _>>()?)
}

/// Returns those of these tables that came from a source, and are not the replica's own.
pub async fn followed(
    sql: &mut Sql,
    tables: &BTreeSet<String>,
) -> Result<BTreeSet<String>, Failure> {
    if tables.is_empty() {
        return Ok(BTreeSet::new());
    }
    let ledger = Ledger::load(sql, Some(&tables.iter().map(String::as_str).collect())).await?;
    let mut followed = tables.clone();
    followed.retain(|table| ledger.has(&Id::table(table)));
    // The ledger forgets a schema that is excluded later.
    followed.extend(written(sql, tables).await?);
    Ok(followed)
}

/// Returns the tables of a catalog, each with its objects.
pub(crate) fn tables_of(catalog: &Catalog) -> impl Iterator<Item = (&str, &Schema)> {
    let tables = catalog.units().filter(|(_, unit)| unit.kind() == Some(Kind::Table));
    tables.filter_map(|(_, unit)| Some((unit.name.as_deref()?, &unit.objects)))
}

/// Returns a table, and the partitioned tables above it.
fn lineage<'a>(
    tables: &'a BTreeMap<&'a str, &'a Schema>,
    name: &'a str,
) -> impl Iterator<Item = &'a str> {
    let partitioned_parent = move |name: &&'a str| {
        let name: &'a str = name;
        let parent: &'a str = tables.get(name)?.parents(name).first().copied()?;
        tables.get(parent)?.is_partitioned(parent).then_some(parent)
    };
    // Units that were described at different times may form a cycle.
    std::iter::successors(Some(name), partitioned_parent).take(tables.len())
}

/// Everything that decides which tables need a mark for [`Cause::Unsent`] or [`Cause::Partial`].
pub struct Coverage<'a> {
    pub sources: &'a SourceCatalogs,
    pub replica: &'a Catalog,
    pub published: &'a Published,
    /// The tables that have a mark for that cause now.
    pub marked: &'a BTreeSet<String>,
}

impl Coverage<'_> {
    /// Returns the replica's partitioned tables that lack a source's partition, on a server without
    /// mirrors. `initial` is the replica before the migration at this stage.
    #[must_use]
    pub fn partial(&self, initial: &Catalog, stage: &Stage) -> BTreeSet<String> {
        let before = BTreeMap::from_iter(tables_of(initial));
        let tables = BTreeMap::from_iter(tables_of(self.replica));
        let is_detached = |tables: &BTreeMap<&str, &Schema>, name: &str| {
            tables.get(name).is_some_and(|objects| objects.parents(name).is_empty())
        };

        let mut partial = BTreeSet::new();
        for (name, objects) in self.sources.values().flat_map(|catalog| tables_of(catalog)) {
            let Some(parent) = objects.parents(name).pop() else { continue };
            let is_partitioned = tables.get(parent).is_some_and(|it| it.is_partitioned(parent));
            if !is_partitioned || !is_detached(&tables, name) {
                continue;
            }
            // Such a table's rows are written through the ancestor, and not to the table itself.
            if lineage(&tables, parent).any(|table| self.published.contains_key(table)) {
                continue;
            }
            // At other stages, the source may have attached the table after the replica's rows.
            let is_due = match stage {
                Stage::CaughtUp => true,
                Stage::Copies { tables: copied, .. } => copied.contains_key(name),
                _ => false,
            };
            if is_due || self.marked.contains(parent) || !is_detached(&before, name) {
                partial.insert(parent.to_owned());
            }
        }
        partial
    }

    /// Returns the replica's tables that lack a source's rows. `visible` has the tables with a copy.
    ///
    /// A published table gets no mark while it awaits its copy, but keeps the one that it has. One
    /// that is unlogged at any source is incomplete, whatever the other sources send.
    #[must_use]
    pub fn unsent(&self, visible: &BTreeSet<String>) -> BTreeSet<String> {
        let mut unlogged = BTreeSet::new();
        let mut unpublished = BTreeSet::new();
        let mut candidates = BTreeSet::from_iter(self.marked.iter().map(String::as_str));
        for (name, objects) in self.sources.values().flat_map(|catalog| tables_of(catalog)) {
            if objects.is_partitioned(name) {
                continue;
            }
            if objects.has(&Id::property(name, Aspect::Unlogged)) {
                unlogged.insert(name);
                candidates.insert(name);
            } else if !self.published.contains_key(name) {
                unpublished.insert(name);
            }
        }
        if candidates.is_empty() && unpublished.is_empty() {
            return BTreeSet::new();
        }

        let tables = BTreeMap::from_iter(tables_of(self.replica));
        // Another source may have passed the name to a partitioned table, which is published only
        // through its partitions.
        unpublished.retain(|name| tables.get(name).is_some_and(|it| !it.is_partitioned(name)));
        candidates.extend(unpublished);
        let mut unsent = BTreeSet::new();
        for name in candidates.into_iter().filter(|name| tables.contains_key(name)) {
            // A partition's rows may be sent under an ancestor's name.
            let is_marked = self.marked.contains(name);
            let is_sent = lineage(&tables, name).any(|table| {
                visible.contains(table) || !is_marked && self.published.contains_key(table)
            });
            if !is_sent || unlogged.contains(name) {
                unsent.insert(name.to_owned());
            }
        }
        unsent
    }
}
