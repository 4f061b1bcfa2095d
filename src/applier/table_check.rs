//! Verifies that the replica has every published table as its source currently defines it, even
//! while nothing is written.
//!
//! Each copier reads its publication every two seconds, and the leader requests any copies that are
//! needed. This task then compares the definitions with the replica's, and checks what happened to
//! the tables that left the publication. A table without a result does not count as replicated.
//! Nothing is compared while neither catalog changes.

use super::host::Clock;
use super::inspector::LeaderView;
use super::leader::LeaderCommand;
use super::pull::StreamContext;
use crate::limits::{PUBLICATION_WAIT, TABLE_CHECK_TICK};
use crate::noted_changes::follow_notes;
use crate::positions::prove_visible;
use crate::schema_pacer::{Publications, SchemaPacer, awaited_change};
use futures::future::{join_all, join3};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::watch;
use tracing::warn;
use untorn_api::leader::StreamState;
use untorn_api::source::SourceError;
use untorn_api::source::tables::Absence;
use untorn_api::tablet::schema::{ExpectedTable, ReplicaSchema, SchemaComparison};
use untorn_core::coordinator::{
    BoundTables, Coordinator, IncidentItem, TableCopy, TableEvent, TableIncident,
};
use untorn_core::definition::TableDefinition;
use untorn_core::problem::{Kind, Problem, Server, command};
use untorn_core::record::{HybridTime, LogPosition, OpId, SourceTabletId, TableSchema};

/// The result for one stream's part of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TableCheck {
    Same,
    /// The replica's table has a different definition.
    Different(Problem),
    /// The table has left the publication or lacks changes: see [`TableEvent`].
    Incident(Problem),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamCheck {
    /// The results are valid for the source's catalog as of this time or later.
    pub as_of: HybridTime,
    /// The server's flush position at that time or later.
    pub flushed: OpId,
    pub tables: Arc<BTreeMap<String, TableCheck>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TableChecks {
    /// By stream name.
    pub streams: BTreeMap<String, StreamCheck>,
    /// By stream name, the time of the last check whose flush position is visible.
    pub visible_as_of: BTreeMap<String, HybridTime>,
    /// Why the last check failed.
    pub error: Option<Problem>,
    /// What keeps a schema that follows from being equal to the sources'.
    pub schema_warning: Option<String>,
}

/// A stream's tables as its source defines them.
#[derive(Clone)]
struct SourceDefinitions {
    context: Arc<StreamContext>,
    stream: SourceTabletId,
    as_of: HybridTime,
    flushed: OpId,
    /// When the leader received that reading of the publication.
    received_at: HybridTime,
    /// Under the source's names.
    tables: Arc<[TableDefinition]>,
}

impl SourceDefinitions {
    /// Returns the tables under the replica's names.
    fn bound(&self, bound: &BoundTables) -> Arc<[TableDefinition]> {
        bound.bind_definitions(self.stream, &self.tables)
    }
}

/// The part of the transaction log's state that the results depend on.
#[derive(Clone, PartialEq, Default)]
struct LoggedTables {
    visible_copies: usize,
    /// The position of the entry that made the last copy visible, or altered the last table.
    last_visible_at: LogPosition,
    incidents: Vec<OpenIncident>,
}

#[derive(Clone, PartialEq)]
struct OpenIncident {
    stream: SourceTabletId,
    table: String,
    incident: TableIncident,
}

impl LoggedTables {
    fn of(coordinator: &Coordinator, _: HybridTime) -> Self {
        let state = coordinator.state();
        let visible = || copies(coordinator).filter(|(_, copy)| copy.is_complete());
        let open = state.incidents.tables.iter().filter(|(_, incident)| incident.is_open);
        Self {
            visible_copies: visible().count(),
            last_visible_at: visible()
                .map(|(_, copy)| copy.visible_at)
                .fold(state.bound.last_altered_at(), Ord::max),
            incidents: open
                .map(|((stream, table), incident)| OpenIncident {
                    stream: *stream,
                    table: table.clone(),
                    incident: incident.clone(),
                })
                .collect(),
        }
    }
}

fn copies(coordinator: &Coordinator) -> impl Iterator<Item = (SourceTabletId, &TableCopy)> {
    let live = coordinator.state().streams.iter().filter(|record| !record.left);
    live.flat_map(|record| record.copies.iter().map(|copy| (record.stream, copy)))
}

fn awaits_type_definition(state: &StreamState) -> bool {
    let StreamState::Stopped { cause } = state else { return false };
    cause.kind == Kind::TypeMissing && cause.sql.is_none()
}

pub(super) struct TableChecker {
    view: LeaderView,
    streams: Vec<Arc<StreamContext>>,
    clock: Clock,
    checks: watch::Sender<TableChecks>,
    definitions: BTreeMap<String, SourceDefinitions>,
    logged: LoggedTables,
    /// Whether the last comparison produced a result for every table.
    is_complete: bool,
    pacer: SchemaPacer,
}

impl TableChecker {
    pub(super) fn new(
        view: LeaderView,
        streams: Vec<Arc<StreamContext>>,
        clock: Clock,
        checks: watch::Sender<TableChecks>,
    ) -> Self {
        Self {
            view,
            streams,
            clock,
            checks,
            definitions: BTreeMap::new(),
            logged: LoggedTables::default(),
            is_complete: false,
            pacer: SchemaPacer::default(),
        }
    }

    pub(super) async fn run(self) {
        let (view, streams, checks) =
            (self.view.clone(), self.streams.clone(), self.checks.clone());
        let proofs = streams.iter().map(|context| prove_visible(&view, context, &checks));
        join3(self.check_periodically(), join_all(proofs), follow_notes(&view, &streams)).await;
    }

    async fn check_periodically(mut self) {
        loop {
            tokio::time::sleep(TABLE_CHECK_TICK).await;
            if let Err(problem) = self.check().await {
                self.is_complete = false;
                self.checks.send_modify(|checks| checks.error = Some(problem));
                tokio::time::sleep(4 * TABLE_CHECK_TICK).await;
            }
        }
    }

    fn replica(&self) -> Option<&dyn ReplicaSchema> {
        self.view.reader.replica_schema()
    }

    async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Coordinator, HybridTime) -> T + Send + 'static,
    ) -> Result<T, Problem> {
        self.view.leader.query(query).await.map_err(|error| error.to_string().into())
    }

    async fn bound_tables(&self) -> Result<BoundTables, Problem> {
        self.query(|coordinator, _| coordinator.state().bound.clone()).await
    }

    async fn check(&mut self) -> Result<(), Problem> {
        self.define_missing_types().await;
        let before = self.definitions.clone();
        self.refresh_definitions().await?;
        let differs = |same: fn(&SourceDefinitions, &SourceDefinitions) -> bool| {
            self.definitions
                .iter()
                .any(|(name, now)| before.get(name).is_none_or(|before| !same(before, now)))
        };

        let is_due = self.pacer.polls_fast(self.clock.now())
            || awaited_change(&self.view).await.is_some()
            || differs(|before, now| before.as_of == now.as_of);
        let is_redefined = differs(|before, now| Arc::ptr_eq(&before.tables, &now.tables));
        if !is_due && self.is_complete {
            return Ok(());
        }
        let logged = self.query(LoggedTables::of).await?;
        let log_changed = logged != self.logged;
        // A copy that is not visible on the replica yet is checked again as soon as it is.
        if !(is_due || log_changed && self.view.reader.is_visible(logged.last_visible_at)) {
            return Ok(());
        }
        self.hold_for_dropped_parts().await?;
        if Box::pin(self.follow_schema()).await {
            self.is_complete = false;
            return Ok(());
        }
        let is_altered = match self.replica() {
            Some(replica) => replica.refresh().await?,
            None => false,
        };
        if is_redefined
            || log_changed
            || is_altered
            || !self.is_complete
            || !logged.incidents.is_empty()
        {
            let is_visible = self.view.reader.is_visible(logged.last_visible_at);
            let mut results = self.compare().await?;
            self.is_complete = self
                .definitions
                .iter()
                .all(|(name, definitions)| results[name].len() == definitions.tables.len());
            self.review_incidents(&logged, &mut results).await?;
            self.log_new_problems(&results);
            self.checks.send_modify(|checks| {
                let check = |(name, tables): (String, _)| {
                    let SourceDefinitions { as_of, flushed, .. } = self.definitions[&name];
                    (name, StreamCheck { as_of, flushed, tables: Arc::new(tables) })
                };
                checks.streams = results.into_iter().map(check).collect();
            });
            if is_visible {
                self.logged = logged;
            }
        }
        self.checks.send_modify(|checks| {
            checks.error = None;
            for (name, check) in &mut checks.streams {
                let SourceDefinitions { as_of, flushed, .. } = self.definitions[name];
                (check.as_of, check.flushed) = (as_of, flushed);
            }
        });
        Ok(())
    }

    /// A stopped stream does not read its publication, from which the replica learns how to create
    /// a missing type. It may even have stopped before its first reading.
    async fn define_missing_types(&self) {
        for context in self.streams.iter() {
            if let Some((replica, source)) = self.replica().zip(context.source.tables())
                && awaits_type_definition(&context.progress().state)
                && let Ok(Ok(tables)) =
                    tokio::time::timeout(PUBLICATION_WAIT, source.definitions()).await
            {
                replica.define(&tables);
            }
        }
    }

    /// Asks a stream's server why these tables of the log have left its publication.
    async fn absences(
        &self,
        context: &StreamContext,
        stream: SourceTabletId,
        tables: &[String],
    ) -> Result<BTreeMap<String, Absence>, Problem> {
        if tables.is_empty() {
            return Ok(BTreeMap::new());
        }
        let Some(source) = context.source.tables() else {
            return Ok(BTreeMap::new());
        };
        let names = self.bound_tables().await?.names_at(stream);
        let asked: Vec<String> =
            tables.iter().map(|table| names.at_source(table).to_owned()).collect();
        let found = source.absences(&asked).await.map_err(SourceError::into_problem)?;
        let with_absence =
            |(table, asked): (&String, &String)| Some((table.clone(), found.get(asked)?.clone()));
        Ok(tables.iter().zip(&asked).filter_map(with_absence).collect())
    }

    /// Extends the hold for a migration until the rows of the tables that it dropped are gone. It
    /// must see the reports that the pacer is about to rely on.
    async fn hold_for_dropped_parts(&self) -> Result<(), Problem> {
        if awaited_change(&self.view).await.is_none() {
            return Ok(());
        }
        let leftover = self.query(|coordinator, _| coordinator.leftover_parts()).await?;
        for SourceDefinitions { context, stream, .. } in self.definitions.values() {
            let own = leftover.iter().filter(|(of, _)| of == stream);
            let tables: Vec<String> = own.map(|(_, table)| table.clone()).collect();
            let absences = self.absences(context, *stream, &tables).await?;
            for (table, _) in absences.into_iter().filter(|(_, why)| *why == Absence::Dropped) {
                let stream = *stream;
                let held = self.view.leader.update(move |coordinator, now| {
                    coordinator.handle_dropped_part(now, stream, &table)
                });
                held.await.map_err(|error| error.to_string())?;
            }
        }
        Ok(())
    }

    /// Lets the replica's schema follow the sources', and returns whether it is about to change.
    async fn follow_schema(&mut self) -> bool {
        let Some(follower) = self.view.reader.replica_schema().and_then(ReplicaSchema::follower)
        else {
            return false;
        };
        let read_at =
            |context: &Arc<StreamContext>| Some(self.definitions.get(&context.name)?.as_of);
        let bound = self.bound_tables().await.unwrap_or_default();
        let publications = Publications {
            tables: self.definitions.values().map(|known| known.bound(&bound)).collect(),
            as_of: self.streams.iter().map(read_at).min().flatten().unwrap_or(HybridTime::MIN),
        };
        self.pacer.step(follower, &self.view, &self.streams, &publications, &self.clock).await;
        let warning = self.pacer.warning(follower, self.clock.now());
        self.checks.send_modify(|checks| checks.schema_warning = warning);
        self.pacer.is_migrating(self.clock.now())
    }

    /// Updates the definitions of the streams whose publications the leader has received again.
    async fn refresh_definitions(&mut self) -> Result<(), Problem> {
        let published = self.view.pullers.borrow().published.clone();
        let is_newer = |(stream, at): (&SourceTabletId, &HybridTime)| {
            self.definitions
                .values()
                .all(|known| known.stream != *stream || known.received_at < *at)
        };
        let streams: Vec<_> = published
            .iter()
            .filter(|entry| is_newer(*entry))
            .map(|(stream, at)| (*stream, *at))
            .collect();
        for (stream, received_at) in streams {
            let name = self.query(move |coordinator, _| {
                Some(coordinator.state().stream(stream).filter(|s| !s.left)?.name.clone())
            });
            let name = name.await?;
            let Some(context) =
                self.streams.iter().find(|context| Some(&context.name) == name.as_ref())
            else {
                continue;
            };
            let Some(source) = context.source.tables() else { continue };
            let (as_of, tables) =
                match context.progress().publication_read_at.filter(|_| !context.is_elsewhere()) {
                    // The copier records the time once the leader has responded.
                    Some(at)
                        if self
                            .definitions
                            .get(&context.name)
                            .is_some_and(|known| known.as_of == at) =>
                    {
                        continue;
                    }
                    Some(at) => (at, source.last_definitions()),
                    None if context.opened().is_some() => continue,
                    // Another process pulls the stream.
                    None => (received_at.min(self.clock.now()), source.definitions().await.ok()),
                };
            // Read after `as_of`, so that it is not from an earlier report.
            let flushed = self.view.pullers.borrow().flushed.get(&stream).copied();
            let definitions = tables.zip(flushed).map(|(tables, flushed)| SourceDefinitions {
                context: Arc::clone(context),
                stream,
                as_of,
                flushed,
                received_at,
                tables,
            });
            self.definitions
                .extend(definitions.map(|definitions| (context.name.clone(), definitions)));
        }
        Ok(())
    }

    /// Returns the results, keyed by stream name and table name. A table that cannot be checked yet
    /// is omitted.
    async fn compare(&mut self) -> Result<BTreeMap<String, BTreeMap<String, TableCheck>>, Problem> {
        let mut is_current = true;
        if self.replica().is_some() {
            // Read the source after the replica's catalog, so that a column that was widened on the
            // replica is compared with the source's current definition.
            for definitions in self.definitions.values_mut() {
                let Some(source) = definitions.context.source.tables() else { continue };
                match tokio::time::timeout(4 * TABLE_CHECK_TICK, source.definitions()).await {
                    Ok(Ok(tables)) => definitions.tables = tables,
                    _ => is_current = false,
                }
            }
        }
        let visible = |coordinator: &Coordinator, _| {
            let visible = copies(coordinator).filter(|(_, copy)| copy.is_complete());
            visible
                .map(|(stream, copy)| ((stream, copy.table.clone()), copy.visible_at))
                .collect::<HashMap<_, _>>()
        };
        let (visible, schemas) = (self.query(visible).await?, self.view.reader.schemas());
        let schemas: HashMap<&str, &TableSchema> =
            schemas.iter().map(|schema| (&*schema.name, schema)).collect();
        let (mut expected, mut streams) = (Vec::new(), Vec::new());
        let bound = self.bound_tables().await?;
        let tables: Vec<_> = self.definitions.values().map(|known| known.bound(&bound)).collect();
        for ((name, definitions), tables) in self.definitions.iter().zip(&tables) {
            for definition in tables.iter() {
                let Some(schema) = schemas.get(&*definition.name) else { continue };
                // Until then, the replica's table has its old name and columns.
                if !self.view.reader.is_visible(bound.altered_at(&definition.name)) {
                    continue;
                }
                let visible_at = visible.get(&(definitions.stream, definition.name.clone()));
                expected.push(ExpectedTable {
                    id: schema.table,
                    definition,
                    is_copied: visible_at.is_some_and(|at| self.view.reader.is_visible(*at)),
                });
                streams.push(name);
            }
        }
        self.update_columns(&expected, &schemas).await?;
        let comparisons = match self.replica() {
            Some(replica) => replica.compare(&expected).await?,
            None => vec![SchemaComparison::Same; expected.len()],
        };
        let mut results: BTreeMap<_, BTreeMap<_, _>> =
            self.definitions.keys().map(|name| (name.clone(), BTreeMap::new())).collect();
        let mut to_copy = BTreeMap::new();
        for ((table, stream), comparison) in expected.iter().zip(streams).zip(comparisons) {
            let name = table.definition.name.clone();
            let check = match comparison {
                SchemaComparison::Same => unlogged(stream, table.definition)
                    .map_or(TableCheck::Same, TableCheck::Different),
                SchemaComparison::Different(problem) => TableCheck::Different(problem),
                SchemaComparison::Unknown => continue,
                SchemaComparison::NeedsCopy(cause) => {
                    to_copy.insert(name, cause);
                    continue;
                }
            };
            results.entry(stream.clone()).or_default().insert(name, check);
        }
        for (table, cause) in &to_copy {
            warn!(table, "{cause}; copying the table again");
            self.recopy(table).await?;
        }
        if let Some(replica) = self.replica().filter(|_| is_current || !to_copy.is_empty()) {
            replica.save_layouts().await?;
        }
        Ok(results)
    }

    /// Requests a copy of a table from all servers, and returns whether that was accepted.
    async fn recopy(&self, table: &str) -> Result<bool, Problem> {
        let table = Some(table.to_owned());
        let request =
            self.view.leader.request(|reply| LeaderCommand::Recopy { stream: None, table, reply });
        Ok(request.await.map_err(|error| error.to_string())?.is_ok())
    }

    /// Updates the columns that readers see to the sources' current ones.
    async fn update_columns(
        &self,
        expected: &[ExpectedTable<'_>],
        schemas: &HashMap<&str, &TableSchema>,
    ) -> Result<(), Problem> {
        let is_current = |table: &ExpectedTable<'_>| {
            schemas
                .get(&*table.definition.name)
                .is_none_or(|schema| table.definition.logged_columns().eq(&schema.columns))
        };
        // Skip tables that are being copied, since a copy carries its own columns, and tables for
        // which some source still has the current columns.
        let unchanged: BTreeSet<_> = expected
            .iter()
            .filter(|table| !table.is_copied || is_current(table))
            .map(|table| table.id)
            .collect();
        let mut changed: BTreeMap<_, _> =
            expected.iter().map(|table| (table.id, table.definition)).collect();
        changed.retain(|table, _| !unchanged.contains(table));
        for definition in changed.into_values() {
            let (name, columns) =
                (definition.name.clone(), definition.logged_columns().cloned().collect());
            let updated = self.view.leader.update(move |coordinator, now| {
                coordinator.handle_current_columns(now, &name, columns)
            });
            updated.await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Adds the problems of the open incidents, and closes those that need no attention.
    async fn review_incidents(
        &self,
        logged: &LoggedTables,
        results: &mut BTreeMap<String, BTreeMap<String, TableCheck>>,
    ) -> Result<(), Problem> {
        for (name, SourceDefinitions { context, stream, .. }) in &self.definitions {
            let Some(source) = context.source.tables() else { continue };
            let open = || logged.incidents.iter().filter(|open| open.stream == *stream);
            let left: Vec<_> = open()
                .filter(|open| open.incident.event.is_left())
                .map(|open| open.table.clone())
                .collect();
            let mut absences = self.absences(context, *stream, &left).await?;
            for OpenIncident { table, incident, .. } in open() {
                let problem = match (&incident.event, absences.remove(table)) {
                    (TableEvent::Restricted, _) => Some(source.restricted_problem()),
                    (TableEvent::Skipped(transaction), _) => {
                        Some(lacks_skipped(table, transaction))
                    }
                    (TableEvent::Left { .. }, Some(Absence::Unpublished(problem))) => Some(problem),
                    // The table's last changes may still be in flight to the replica.
                    (TableEvent::Left { .. }, _)
                        if !self.view.reader.is_visible(incident.position) =>
                    {
                        continue;
                    }
                    (TableEvent::Left { was_visible: true }, Some(Absence::Dropped)) => {
                        self.dropped(name, table, incident.position).await?
                    }
                    (TableEvent::Left { .. }, _) => None,
                };
                let Some(problem) = problem else {
                    let closed =
                        IncidentItem::TableClosed { stream: *stream, table: table.clone() };
                    self.view
                        .leader
                        .update(|coordinator, now| coordinator.handle_incident(now, closed))
                        .await
                        .ok();
                    continue;
                };
                results
                    .entry(name.clone())
                    .or_default()
                    .insert(table.clone(), TableCheck::Incident(problem));
            }
        }
        Ok(())
    }

    /// Returns the problem for a table that was dropped at one source. Only a PostgreSQL replica
    /// keeps its rows.
    async fn dropped(
        &self,
        stream: &str,
        table: &str,
        at: LogPosition,
    ) -> Result<Option<Problem>, Problem> {
        let Some(replica) = self.replica() else { return Ok(None) };
        let name = table.to_owned();
        let others = self.query(move |coordinator, _| {
            let parts = copies(coordinator).filter(|(_, copy)| copy.table == name);
            parts.map(|(_, copy)| !copy.is_complete() || copy.visible_at > at).collect::<Vec<_>>()
        });
        let are_replaced = others.await?;
        if are_replaced.is_empty() {
            let problem = replica.leftover(table).await?;
            return Ok(match replica.follower().filter(|_| problem.is_some()) {
                Some(follower) if follower.empty_unpublished(table, stream).await? => None,
                _ => problem,
            });
        }
        if self.query(|coordinator, _| coordinator.state().removals.has_source_column).await? {
            if let Some(follower) = replica.follower() {
                follower.delete_leftover_rows(table, stream).await?;
            }
            return replica.leftover_rows(table, stream).await;
        }
        if replica.follower().is_some()
            && are_replaced.contains(&false)
            && self.recopy(table).await?
        {
            return Ok(None);
        }
        let message = format!(
            "table {table} was dropped or renamed there, and the replica still has that server's \
             rows"
        );
        let problem = Server::named(stream).problem(Kind::TableDropped, message);
        let remedy = format!(
            "keep them with `{}`, or copy the table from the other servers",
            command("skip --table", table)
        );
        Ok(are_replaced.contains(&false).then(|| problem.with_remedy(remedy).with_recopy(table)))
    }

    /// Logs each problem once.
    fn log_new_problems(&self, results: &BTreeMap<String, BTreeMap<String, TableCheck>>) {
        let (known, mut logged) = (self.checks.borrow(), std::collections::HashSet::new());
        for (stream, (table, check)) in results
            .iter()
            .flat_map(|(stream, tables)| tables.iter().map(move |table| (stream, table)))
        {
            if let TableCheck::Different(problem) | TableCheck::Incident(problem) = check
                && known.streams.get(stream).and_then(|known| known.tables.get(table))
                    != Some(check)
                && logged.insert(problem)
            {
                warn!(
                    stream,
                    table,
                    kind = problem.kind.name(),
                    cause = %problem,
                    "a table differs from its source"
                );
            }
        }
    }
}

fn unlogged(stream: &str, table: &TableDefinition) -> Option<Problem> {
    let message = format!(
        "partition {} of table {} is UNLOGGED, so its changes are not sent",
        table.unlogged.first()?,
        table.name
    );
    let sql: Vec<_> = table
        .unlogged
        .iter()
        .map(|partition| format!("ALTER TABLE {partition} SET LOGGED;"))
        .collect();
    Some(
        Server::named(stream)
            .problem(Kind::TableUnpublished, message)
            .with_table(&table.name)
            .with_sql(sql.join("\n")),
    )
}

fn lacks_skipped(table: &str, transaction: &str) -> Problem {
    Problem::new(
        Kind::TransactionSkipped,
        format!("table {table} is missing the writes of the skipped transaction {transaction}"),
    )
    .with_remedy(format!(
        "accept that with `{}`, or copy the table again",
        command("skip --table", table)
    ))
    .with_recopy(table)
}
