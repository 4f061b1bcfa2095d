//! The migrations that rows need: before a copy is written, and after the server has rejected rows.

use super::alterations::Span;
use super::{Follower, Schemas};
use crate::error::{ReplicaError, is_data_exception, sql_state};
use crate::limits::{SCHEMA_ADAPTATIONS_MAX, SCHEMA_READ_TIMEOUT};
use crate::sessions::all_servers::Sessions;
use crate::state::{PostgresReplica, ServerState};
use crate::tables::layout::{forget_layouts, forget_rewritten_layouts};
use crate::tables::names::quoted;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tracing::info;
use untorn_api::tablet::TabletError;
use untorn_core::problem::{Details, Kind, Problem, REBUILD};
use untorn_core::record::{Column, LogPosition, SourceTabletId, TableId, TableSchema};
use untorn_pg_client::{Failure, quote};
use untorn_schema::{CopiedTable, PROVISIONAL_PREFIX, Stage};
use untorn_store::store::Store;

const SIZED_TYPES: [&str; 5] = ["varchar", "bpchar", "numeric", "bit", "varbit"];
const TIME_TYPES: [&str; 5] = ["time", "timetz", "timestamp", "timestamptz", "interval"];

/// The copies that a transaction is about to write.
pub(crate) enum Copies<'a> {
    First(&'a BTreeSet<TableId>),
    Rebuild(&'a BTreeSet<TableId>),
    Parts(&'a BTreeMap<TableId, Vec<Option<SourceTabletId>>>),
}

impl Follower {
    /// Returns the sources' schemas. Rows do not wait long for one that is locked or unreachable.
    pub(super) async fn recent_sources(&self) -> Schemas {
        let started_at = Instant::now();
        while self.read_sources().await.is_err() {
            if started_at.elapsed() >= SCHEMA_READ_TIMEOUT / 10 {
                // The last reading would undo what the notes have changed since.
                let latest = self.notes.lock().latest();
                return Schemas::read(latest.unwrap_or_else(|| self.state.lock().sources.clone()));
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Schemas::read(self.state.lock().sources.clone())
    }

    pub(crate) fn note_rejection(&self, failure: Option<Failure>) {
        self.state.lock().rejection = failure;
    }

    /// Replaces the advice to drop a provisional index, which a source's rows would create again.
    pub(crate) fn advise_on_keys(&self, error: &mut TabletError) {
        let problem = match error {
            TabletError::Refused(problem) => problem,
            TabletError::RefusedWrite(write) => &mut write.problem,
            _ => return,
        };
        let is_key = |failure: &Failure| failure.origin.constraint.starts_with(PROVISIONAL_PREFIX);
        let state = self.state.lock();
        let table =
            state.rejection.as_ref().filter(|failure| is_key(failure)).and_then(Failure::table);
        let published = table.and_then(|table| state.published.get(&table));
        if problem.kind == Kind::RowRefused && published.is_some_and(|table| table.keys.len() > 1) {
            let details =
                Details { sql: None, commands: Vec::new(), ..problem.clone().into_details() };
            *problem = Problem::from(details)
                .with_remedy(
                    "a row violates a key that another source server has or had; once the table \
                     has the same primary key on all of them, rebuild the replica",
                )
                .with_command(REBUILD.to_owned());
        }
    }

    /// Returns the SQL types for those of a table's columns whose types are known exactly.
    pub(crate) fn column_types(&self, schema: &TableSchema) -> BTreeMap<String, String> {
        let state = self.state.lock();
        let defined = state.columns.get(&schema.name).into_iter().flatten();
        let exact = defined.filter(|defined| {
            schema.columns.contains(&defined.column) && !defined.exact.sql.is_empty()
        });
        let as_text = state.concessions.text_columns(&schema.name).into_iter();
        exact
            .map(|defined| (defined.column.name.clone(), defined.exact.sql.clone()))
            .chain(as_text.map(|name| (name, "text".to_owned())))
            .collect()
    }
}

/// Returns the columns whose types may have caused a rejection: the likely ones, then all possible ones.
fn suspected_columns(
    problem: &Problem,
    failure: Option<&Failure>,
    versions: &[&TableSchema],
) -> [BTreeSet<String>; 2] {
    let is_invalid = failure.is_some_and(is_data_exception);
    let has_wrong_size = matches!(
        failure.map(sql_state),
        Some(
            SqlState::STRING_DATA_RIGHT_TRUNCATION
                | SqlState::STRING_DATA_LENGTH_MISMATCH
                | SqlState::NUMERIC_VALUE_OUT_OF_RANGE
        )
    );
    let is_too_precise = failure.map(sql_state) == Some(SqlState::DATETIME_FIELD_OVERFLOW);
    let is_from_custom_type = problem.kind == Kind::TypeMissing
        || matches!(failure.map(|failure| &*failure.origin.routine), Some("enum_in" | "record_in"));
    let lacks_object = matches!(
        failure.map(sql_state),
        Some(
            SqlState::UNDEFINED_TABLE
                | SqlState::UNDEFINED_OBJECT
                | SqlState::UNDEFINED_FUNCTION
                | SqlState::UNDEFINED_SCHEMA
        )
    );
    let built_in: Vec<Type> = (0..10_000).filter_map(Type::from_oid).collect();
    let all = || versions.iter().flat_map(|schema| &schema.columns);
    // The error for a field or a bound does not name its composite or range type.
    [is_from_custom_type, is_invalid].map(|suspects_custom| {
        let is_suspected = |Column { name, type_name, .. }: &&Column| {
            let is_built_in = built_in.iter().any(|known| known.name() == type_name);
            let element = type_name.trim_start_matches('_');
            suspects_custom && !is_built_in
                || lacks_object && is_built_in && element.starts_with("reg")
                || has_wrong_size && SIZED_TYPES.contains(&element)
                || is_too_precise && TIME_TYPES.contains(&element)
                || (problem.kind == Kind::ColumnType || is_invalid)
                    && all().any(|other| other.name == *name && other.type_name != *type_name)
        };
        all().filter(is_suspected).map(|column| column.name.clone()).collect()
    })
}

impl<S: Store> PostgresReplica<S> {
    /// Gives tables their sources' definitions, in the transaction that writes their copies. So a
    /// rename or a new type becomes visible together with the rows.
    pub(crate) async fn migrate_for_copies(
        &self,
        session: &mut Sessions,
        copies: Copies<'_>,
    ) -> Result<(), ReplicaError> {
        let Some(follower) = &self.follower else { return Ok(()) };
        let (mut tables, mut writers, mut replaced) =
            (BTreeMap::new(), BTreeMap::new(), Vec::new());
        let hidden = self.incomplete.hidden();
        let mut discarded = BTreeSet::new();
        for TableSchema { table, name, columns, .. } in self.staging.known_schemas().await? {
            let written: BTreeSet<u32> = session
                .first()
                .all_writers_of(table)
                .await?
                .iter()
                .map(|stream| stream.0)
                .collect();
            let streams: Option<BTreeSet<u32>> = match copies {
                Copies::First(all) | Copies::Rebuild(all) => {
                    all.contains(&table).then(BTreeSet::new)
                }
                Copies::Parts(parts) => parts
                    .get(&table)
                    .map(|streams| streams.iter().flatten().map(|stream| stream.0).collect()),
            };
            let is_discarded = |stream: &u32| {
                hidden.contains(&(table, SourceTabletId(*stream)))
                    || streams.as_ref().is_some_and(|copied| copied.contains(stream))
            };
            if written.iter().all(is_discarded) {
                discarded.insert(quoted(&name));
            }
            if !written.is_empty() || matches!(copies, Copies::Rebuild(_)) {
                writers.insert(quoted(&name), written.clone());
            }
            if let Some(streams) = streams
                && !follower.state.lock().concessions.has_text_columns(&name)
            {
                replaced.extend(written.is_subset(&streams).then(|| name.clone()));
                let copy = tables
                    .entry(quoted(&name))
                    .or_insert(CopiedTable { versions: Vec::new(), streams });
                if follower.state.lock().concessions.has_older_copy(&name) {
                    continue;
                }
                copy.versions.push(
                    columns
                        .into_iter()
                        .map(|column| (quote(&column.name), column.type_name))
                        .collect(),
                );
            }
        }
        let sources = follower.schemas_for(&Vec::from_iter(tables.keys())).await;
        let stage = Stage::Copies {
            tables,
            writers,
            replaced: discarded,
            is_first: matches!(copies, Copies::First(_)),
        };
        if follower.migrate(session.first(), &sources, &stage).await?.has_changed {
            forget_layouts(&session.first().sql, &replaced).await?;
            self.clear_table_cache();
        }
        Ok(())
    }

    /// Accepts the rewrites of the tables whose rows a span has replaced, at the end of its transaction.
    /// The migration for a table's parent, or the final one, may have caused them.
    pub(crate) async fn accept_rewrites(
        &self,
        session: &mut Sessions,
        span @ (from, to): Span,
    ) -> Result<(), ReplicaError> {
        let mut switches = self.staging.switches();
        switches.retain(|(.., switch)| {
            switch.base.is_some() && from < switch.position && switch.position <= to
        });
        if self.follower.is_none() || switches.is_empty() {
            return Ok(());
        }
        let copied: BTreeSet<TableId> = switches.iter().map(|(table, ..)| *table).collect();
        let replaced = &copied & &self.replaced_tables(span);
        let schemas = self.staging.known_schemas().await?;
        let of_replaced = schemas.iter().filter(|schema| replaced.contains(&schema.table));
        let names: Vec<&str> = of_replaced.map(|schema| &*schema.name).collect();
        Ok(forget_rewritten_layouts(&session.first().sql, &names).await?)
    }

    /// Creates the tables that get their first rows within a span, in the open transaction. Otherwise
    /// each would take a migration of its own.
    pub(crate) async fn create_new_tables(
        &self,
        session: &mut Sessions,
        (from, to): Span,
        transient: &BTreeSet<(TableId, LogPosition)>,
    ) -> Result<(), ReplicaError> {
        let mut parts: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (table, stream, switch) in self.row_switches(from) {
            if switch.position <= from
                || to < switch.position
                || switch.base.is_some() && transient.contains(&(table, switch.position))
            {
                continue;
            }
            let has_rows = !session.first().all_writers_of(table).await?.is_empty();
            match (switch.base, has_rows) {
                // A new name may be this table's, whose earlier rows have to be written first.
                (None, true) => return Ok(()),
                (Some(_), false) => parts.entry(table).or_default().push(Some(stream)),
                (None, false) | (Some(_), true) => {}
            }
        }
        if parts.len() > 1 {
            self.migrate_for_copies(session, Copies::Parts(&parts)).await?;
        }
        Ok(())
    }

    /// Runs these stages until one changes something, and returns whether one did.
    async fn adapt(
        &self,
        follower: &Follower,
        server: &mut ServerState,
        (schemas, stages): (&Schemas, &[Stage]),
        problem: &Problem,
    ) -> Result<bool, TabletError> {
        for stage in stages {
            if self.migrate(follower, server, schemas, stage).await?.has_changed {
                info!(parent: None, cause = problem.message, "adapted the replica's schema to its rows");
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Changes the schema so that rejected rows may fit. Returns whether they are worth another try.
    pub(crate) async fn migrate_for_rejected(
        &self,
        server: &mut ServerState,
        error: &TabletError,
    ) -> Result<bool, TabletError> {
        let Some(follower) = &self.follower else { return Ok(false) };
        let problem = error.problem(follower.target.name());
        if !problem.kind.is_table_mismatch()
            || problem.kind == Kind::TableNotEmpty
            || server.adaptations >= SCHEMA_ADAPTATIONS_MAX
        {
            server.adaptations = 0;
            return Ok(false);
        }
        server.adaptations += 1;
        if self.adapt_for_alterations(server, &problem).await? {
            // Each further failure gives up on one table, so they need no limit.
            server.adaptations = 1;
            return Ok(true);
        }
        // These remedies change no rows.
        let is_safe =
            matches!(problem.kind, Kind::RowRefused | Kind::KeyMissing | Kind::TableDefinition);
        let mut stages = vec![Stage::Rejected];
        if is_safe {
            stages.extend(problem.sql.clone().map(Stage::Remedy));
        }
        let noted = follower.state.lock().noted.clone();
        if let Some(noted) = noted
            && self.adapt(follower, server, (&noted, &stages), &problem).await?
        {
            return Ok(true);
        }
        let sources = follower.recent_sources().await;
        if self.adapt(follower, server, (&sources, &stages), &problem).await? {
            return Ok(true);
        }
        if self.copy_for_former_label(server, &problem).await {
            return Ok(true);
        }
        let Some(table) = &problem.table else { return Ok(false) };
        let schemas = self.staging.known_schemas().await?;
        // The problem uses the names of the rejected transaction, whose renames were rolled back.
        let pending = self.pending_alteration(server, table);
        let is_version = |schema: &&TableSchema| match &pending {
            Some(alteration) => schema.table == alteration.table,
            None => schema.name == *table,
        };
        let versions: Vec<_> = schemas.iter().filter(is_version).collect();
        let with_new_names = |columns: BTreeSet<String>| -> BTreeSet<String> {
            let new_name = |name| pending.as_ref()?.bindings.aliases.get(name);
            columns.iter().chain(columns.iter().filter_map(new_name)).cloned().collect()
        };
        let suspected =
            suspected_columns(&problem, follower.state.lock().rejection.as_ref(), &versions)
                .map(with_new_names);
        let as_text = follower.state.lock().concessions.text_columns(table);
        let Some(columns) = suspected.into_iter().find(|columns| !columns.is_subset(&as_text))
        else {
            return Ok(is_safe && follower.state.lock().concessions.expect_older_copy(table));
        };
        let stage = Stage::AsText {
            table: quoted(versions.first().map_or(table, |schema| &schema.name)),
            columns: columns.iter().map(|name| quote(name)).collect(),
        };
        if self.migrate(follower, server, &sources, &stage).await?.refusal.is_some() {
            return Ok(false);
        }
        info!(parent: None, table, ?columns, "storing columns as text until the schema has caught up");
        follower.state.lock().concessions.store_as_text(table, columns);
        Ok(true)
    }
}
