//! Removes the rows of a table that a source server has dropped.
//!
//! The rows must disappear together with the other changes of the source's transaction. That
//! transaction may have moved them to another table, where readers would otherwise see them a
//! second time. They may also be outdated, because a dropped table's last changes are not applied.
//!
//! If no server has the table any more, it is dropped or emptied. If other servers still publish
//! it, only the dropping server's rows are deleted.

use super::Follower;

use crate::error::ReplicaError;
use crate::limits::DELETED_TABLE_BYTES_MAX;
use crate::options::ReplicaOptions;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::history::{Span, TableHistory};
use crate::state::incomplete::IncompleteTables;
use crate::state::sources::KnownSources;
use crate::state::table_parts::visible_tables;
use crate::state::tables::ReplicaTables;
use crate::statements::source_column::RowScope;
use crate::tables::names::quoted;
use crate::tables::policy::{CURRENT_VERSION, LookupPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::record::TableId;
use untorn_pg_client::{Failure, Sql, literal};
use untorn_schema::attempt;
use untorn_schema::{SourceCatalogs, vanished_tables};
use untorn_store::staging::Staging;

/// Given table IDs $1 and their quoted names $2, returns the names that still refer to the
/// relations to which those tables were written.
const REMAINING: &str = "
    SELECT quoted
    FROM ROWS FROM (pg_catalog.unnest($1::int8[]), pg_catalog.unnest($2::text[])) AS t (id, quoted)
    JOIN untorn.relations ON table_id = id AND relation = pg_catalog.to_regclass(quoted)";

/// Returns the relations to which the tables $1 were written, if they still have their names, and
/// none of the tables $2 has taken them over.
const DISPLACED: &str = "
    SELECT name FROM untorn.relations
    WHERE table_id = ANY ($1) AND relation = pg_catalog.to_regclass(name)
        AND relation NOT IN (SELECT relation FROM untorn.relations WHERE table_id = ANY ($2))";

impl Follower {
    /// Returns source schemas that are at least as new as the rows being applied, or `None` if a
    /// source cannot be read.
    async fn schemas_after_rows(&self) -> Option<SourceCatalogs> {
        if let Some(noted) = self.machine().of_rows() {
            return Some(noted.catalogs.clone());
        }
        self.read_sources().await.ok()?;
        Some(self.machine().readings().clone())
    }
}

/// Deletes a table's rows. Only a large table is truncated, because that locks out its readers.
async fn empty(sql: &mut Sql, table: &str) -> Result<(), Failure> {
    let large = format!(
        "SELECT true WHERE pg_catalog.pg_table_size({}) > {DELETED_TABLE_BYTES_MAX}",
        literal(table)
    );
    // A foreign key forbids TRUNCATE, and with Citus it would need a trigger.
    if !sql.has_citus() && sql.text(&large).await?.is_some() {
        let truncated = attempt(sql, &format!("TRUNCATE ONLY {table}")).await?;
        if truncated.is_ok() {
            return Ok(());
        }
    }
    sql.text(&format!("DELETE FROM ONLY {table}")).await?;
    Ok(())
}

/// Empties those of these quoted tables that exist, including a partitioned table's partitions, and
/// the materialized views that have stored their rows.
pub(crate) async fn empty_existing(sql: &mut Sql, tables: &[String]) -> Result<(), Failure> {
    let leaves = "
        SELECT DISTINCT c.oid::regclass::text AS name
        FROM pg_catalog.unnest($1::text[]) AS quoted
        CROSS JOIN pg_catalog.to_regclass(quoted) AS root
        LEFT JOIN pg_catalog.pg_partition_tree(root) AS tree ON true
        JOIN pg_catalog.pg_class c ON c.oid = coalesce(tree.relid, root) AND c.relkind = 'r'";
    // A policy must not hide rows from the deletion.
    sql.text("SET LOCAL row_security = off").await?;
    for row in sql.query(leaves, &[&tables]).await? {
        empty(sql, row.try_get("name")?).await?;
    }
    for row in sql.query(include_str!("stored_readers.sql"), &[&tables]).await? {
        let view: &str = row.try_get("name")?;
        sql.text(&format!("REFRESH MATERIALIZED VIEW {view} WITH NO DATA")).await?;
    }
    Ok(())
}

/// A table that has left the publications of all servers whose rows it has.
struct Departed {
    /// The table's quoted name.
    name: String,
    /// Its name in `untorn.displaced_rows`.
    plain_name: String,
    /// The source servers that have written to it.
    servers: BTreeSet<String>,
}

/// The tables whose rows must be gone when the open transaction commits.
#[derive(Default)]
pub(crate) struct DroppedTables {
    /// The quoted name of each table.
    names: BTreeMap<TableId, String>,
}

impl DroppedTables {
    /// Empties the tables that the migration has not dropped.
    ///
    /// The migration may have been postponed because of a reader's lock, a later change, or one of
    /// the replica's own views. A table also stays if another source server has an unpublished
    /// table of that name.
    pub(crate) async fn empty_remaining(&self, sql: &mut Sql) -> Result<(), Failure> {
        if self.names.is_empty() {
            return Ok(());
        }
        let ids: Vec<i64> = self.names.keys().map(|table| i64::from(table.0)).collect();
        for row in sql.query(REMAINING, &[&ids, &Vec::from_iter(self.names.values())]).await? {
            empty(sql, row.try_get("quoted")?).await?;
        }
        Ok(())
    }
}

/// Finds and deletes the rows of tables that source servers have dropped.
pub(crate) struct DroppedParts {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    sources: Arc<KnownSources>,
    follower: Option<Arc<Follower>>,
    incomplete: Arc<IncompleteTables>,
    history: Arc<TableHistory>,
    tables: Arc<ReplicaTables>,
}

impl DroppedParts {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            sources: Arc::clone(&shared.sources),
            follower: shared.follower.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            history: Arc::clone(&shared.history),
            tables: Arc::clone(&shared.tables),
        }
    }

    /// Empties the dropped tables that still have the names which others take within a span. Call
    /// this after the renames.
    ///
    /// A rename drops such a table. But it does not happen if the replica has yet to get the
    /// renamed table, or if a view uses the dropped one. A copy then fills the table of that name.
    pub(crate) async fn empty_displaced(
        &self,
        session: &mut Sessions,
        span: Span,
    ) -> Result<(), Failure> {
        let ids = |tables: BTreeSet<TableId>| -> Vec<i64> {
            tables.iter().map(|table| i64::from(table.0)).collect()
        };
        let displaced = ids(self.history.displaced_tables(span));
        if displaced.is_empty() {
            return Ok(());
        }
        let visible = ids(visible_tables(&*self.staging));
        for server in session.iter_mut() {
            for row in server.sql.query(DISPLACED, &[&displaced, &visible]).await? {
                empty(&mut server.sql, row.try_get("name")?).await?;
            }
        }
        Ok(())
    }

    /// Returns the tables that their last writer has dropped within a span. Call this before the
    /// migration: afterward, a dropped table cannot be told from a new table of the same name.
    pub(crate) async fn dropped_tables(
        &self,
        session: &mut Sessions,
        span: Span,
    ) -> Result<DroppedTables, ReplicaError> {
        let mut dropped = DroppedTables::default();
        let Some(follower) = &self.follower else { return Ok(dropped) };
        let tables = self.departed_tables(session, span).await?;
        if tables.is_empty() {
            return Ok(dropped);
        }

        let Some(catalogs) = follower.schemas_after_rows().await else { return Ok(dropped) };
        let names = tables.values().map(|table| &*table.name).collect();
        let vanished = vanished_tables(&mut session.first().sql, &catalogs, &names).await?;
        let mappings = self.staging.mappings();
        for (table, Departed { name, servers, .. }) in tables {
            // Find the source servers that still have the table, under any of its names.
            let renamed =
                mappings.get(&table).into_iter().flat_map(|bound| bound.source_names.values());
            let names: Vec<String> =
                renamed.map(|other| quoted(other)).chain([name.clone()]).collect();
            let mut owners = Vec::new();
            for (server, catalog) in &catalogs {
                if names.iter().any(|name| catalog.has_named(name)) {
                    owners.push(server);
                }
            }

            // A table that is merely unpublished keeps its rows, if it has kept its name.
            let still_exists = !vanished.contains(&name) && !owners.is_empty();
            let is_at_a_writer =
                servers.is_empty() || owners.iter().any(|server| servers.contains(*server));
            if still_exists && is_at_a_writer {
                continue;
            }
            dropped.names.insert(table, name);
        }
        Ok(dropped)
    }

    /// Returns the tables that lose a part within a span, and that none of their writers publishes
    /// any more.
    async fn departed_tables(
        &self,
        session: &mut Sessions,
        span @ (from, to): Span,
    ) -> Result<BTreeMap<TableId, Departed>, ReplicaError> {
        let mut switches = self.staging.switches();
        switches.retain(|(.., switch)| {
            switch.base.is_none() && from < switch.position && switch.position <= to
        });
        let mut tables: BTreeSet<TableId> = switches.iter().map(|(table, ..)| *table).collect();
        tables.extend(self.history.deleted_parts(span).iter().map(|(table, _)| table));
        if tables.is_empty() {
            return Ok(BTreeMap::new());
        }

        let schemas = self.staging.known_schemas().await?;
        let names: BTreeMap<TableId, &String> =
            schemas.iter().map(|schema| (schema.table, &schema.name)).collect();
        let in_use: BTreeSet<_> =
            self.tables.copied_tables().iter().filter_map(|table| names.get(table)).collect();
        let hidden = self.incomplete.hidden();
        let sources = self.sources.current();
        let mut departed = BTreeMap::new();
        for table in tables {
            // Skip a name that a visible table still has, whether this table or its successor.
            let Some(name) = names.get(&table).filter(|name| !in_use.contains(name)) else {
                continue;
            };
            // A writer has left only if its server is still replicated and its part is hidden. The
            // rows of a removed server are left to the operator.
            let has_left = |stream: &_| {
                let server = sources.names.get(stream);
                let mut live = sources.live.iter().filter(|live| sources.names.get(live) == server);
                live.any(|live| hidden.contains(&(table, *live)))
            };
            let writers = session.first().all_writers_of(table).await?;
            if writers.iter().all(has_left) {
                let servers = writers.iter().filter_map(|stream| sources.names.get(stream));
                departed.insert(
                    table,
                    Departed {
                        name: quoted(name),
                        plain_name: String::clone(name),
                        servers: servers.cloned().collect(),
                    },
                );
            }
        }
        Ok(departed)
    }

    /// Runs each `Step::DeleteRows` of a span, for the tables that other servers still publish.
    /// Call this after the span's rows, which include the dropping server's last changes to the
    /// table.
    pub(crate) async fn delete_dropped_parts(
        &self,
        session: &mut Sessions,
        span: Span,
    ) -> Result<(), ReplicaError> {
        let sources = self.sources.current();
        for (table, stream) in self.history.deleted_parts(span) {
            // The server may have created the table again, or all others may have dropped it too.
            let is_gone = !self.tables.has_copy_of_part(table, stream);
            let remains = self.tables.has_copy_of(table);
            if !is_gone || !remains || !sources.has_column {
                continue;
            }

            // The rows may be from before the server got a new slot.
            let is_same_server = |other| sources.names.get(other) == sources.names.get(&stream);
            if !session.first().all_writers_of(table).await?.iter().any(is_same_server) {
                continue;
            }

            let policy = LookupPolicy::for_changes(self.options.missing);
            let info = self.tables.info(session, table, CURRENT_VERSION, policy).await?;
            let own = RowScope::of(&info, stream)?;
            let replica = session.first();
            replica.forget_displaced(&info, &own).await?;
            replica.delete_scope(&info, &own).await?;

            // Other servers' rows that the deleted rows had displaced can now return.
            replica.restore_all(&info).await?;
        }

        // No later change could settle a conflict in a table that is not replicated any more.
        if sources.has_column {
            let departed = self.departed_tables(session, span).await?;
            for table in departed.values() {
                session.first().forget_all_displaced(&table.plain_name).await?;
            }
        }
        Ok(self.incomplete.refresh_findings(session, &sources).await?)
    }
}
