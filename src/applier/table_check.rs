//! Proves that the replica has every published table as its source defines it now, also while nothing is written.
//!
//! Each copier reads its publication every two seconds, and the leader asks for the copies that follow from that. This task
//! then compares the definitions with the replica's, and looks at what has become of the tables that left. A table that it
//! has no verdict on does not count as replicated. While neither catalog changes, it compares nothing.

use super::host::Clock;
use super::inspector::LeaderView;
use super::leader::{LeaderCommand, StreamState};
use super::pull::StreamContext;
use crate::coordinator::{Coordinator, IncidentItem, TableCopy, TableEvent, TableIncident};
use crate::limits::TABLE_CHECK_TICK;
use crate::postgres::definition::TableDefinition;
use crate::problem::{Kind, Problem, Server, command};
use crate::record::{HybridTime, LogPosition, SourceTabletId, TableSchema};
use crate::source::SourceError;
use crate::source::tables::Absence;
use crate::tablet::schema::{ExpectedTable, ReplicaSchema, Verdict};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::watch;
use tracing::warn;

/// What was found for one stream's part of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TableCheck {
    Same,
    /// The replica's table is defined otherwise.
    Different(Problem),
    /// It has left the publication, or lacks changes: see [`TableEvent`].
    Incident(Problem),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamCheck {
    /// The verdicts hold for the source's catalog as it was at this time, or later.
    pub as_of: HybridTime,
    pub tables: Arc<BTreeMap<String, TableCheck>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TableChecks {
    /// By stream name.
    pub streams: BTreeMap<String, StreamCheck>,
    /// Why the last check failed.
    pub error: Option<Problem>,
}

/// A stream's tables as its source defines them.
#[derive(Clone)]
struct Defined {
    context: Arc<StreamContext>,
    stream: SourceTabletId,
    as_of: HybridTime,
    /// When the leader heard of that reading.
    heard_at: HybridTime,
    tables: Arc<[TableDefinition]>,
}

/// What the log says about the tables, as far as a verdict depends on it.
#[derive(Clone, PartialEq, Default)]
struct Logged {
    /// How many copies are shown, and the entry that showed the last.
    shown: (usize, LogPosition),
    incidents: Vec<(SourceTabletId, String, TableIncident)>,
}

impl Logged {
    fn of(coordinator: &Coordinator, _: HybridTime) -> Self {
        let state = coordinator.state();
        let shown = copies(coordinator).filter(|(_, copy)| copy.is_over());
        let open = state.incidents.tables.iter().filter(|(_, incident)| incident.is_open);
        Self {
            shown: shown.fold(Default::default(), |(count, last), (_, copy)| (count + 1, copy.shown_at.max(last))),
            incidents: open.map(|((stream, table), incident)| (*stream, table.clone(), incident.clone())).collect(),
        }
    }
}

fn copies(coordinator: &Coordinator) -> impl Iterator<Item = (SourceTabletId, &TableCopy)> {
    let live = coordinator.state().streams.iter().filter(|record| !record.left);
    live.flat_map(|record| record.copies.iter().map(|copy| (record.stream, copy)))
}

/// A stopped stream does not read its publication, from which the replica learns how to create a missing type.
fn awaits_type_definition(state: &StreamState) -> bool {
    matches!(state, StreamState::Stopped { cause } if cause.kind == Kind::TypeMissing && cause.sql.is_none())
}

pub(super) struct TableChecker {
    view: LeaderView,
    streams: Vec<Arc<StreamContext>>,
    clock: Clock,
    checks: watch::Sender<TableChecks>,
    defined: BTreeMap<String, Defined>,
    logged: Logged,
    /// The last comparison had a verdict on every table.
    is_settled: bool,
}

impl TableChecker {
    pub(super) fn new(
        view: LeaderView,
        streams: Vec<Arc<StreamContext>>,
        clock: Clock,
        checks: watch::Sender<TableChecks>,
    ) -> Self {
        Self { view, streams, clock, checks, defined: BTreeMap::new(), logged: Logged::default(), is_settled: false }
    }

    pub(super) async fn run(mut self) {
        loop {
            tokio::time::sleep(TABLE_CHECK_TICK).await;
            if let Err(problem) = self.check().await {
                self.is_settled = false;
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

    async fn check(&mut self) -> Result<(), Problem> {
        let before = self.defined.clone();
        self.take_definitions().await?;
        let differs = |same: fn(&Defined, &Defined) -> bool| {
            self.defined.iter().any(|(name, now)| before.get(name).is_none_or(|before| !same(before, now)))
        };
        let lacks_definition = self.streams.iter().any(|context| awaits_type_definition(&context.progress().state));
        let is_due = lacks_definition || differs(|before, now| before.as_of == now.as_of);
        let is_redefined = lacks_definition || differs(|before, now| Arc::ptr_eq(&before.tables, &now.tables));
        if !is_due && self.is_settled {
            return Ok(());
        }
        let logged = self.query(Logged::of).await?;
        let has_moved = logged != self.logged;
        // A copy that the replica does not show yet is looked at again as soon as it does.
        if !(is_due || has_moved && self.view.reader.shows(logged.shown.1)) {
            return Ok(());
        }
        let is_altered = match self.replica() {
            Some(replica) => replica.refresh().await?,
            None => false,
        };
        if is_redefined || has_moved || is_altered || !self.is_settled || !logged.incidents.is_empty() {
            let is_visible = self.view.reader.shows(logged.shown.1);
            let mut found = self.compare().await?;
            self.is_settled = self.defined.iter().all(|(name, defined)| found[name].len() == defined.tables.len());
            self.follow_incidents(&logged, &mut found).await?;
            self.log_news(&found);
            self.checks.send_modify(|checks| {
                let check = |(name, tables): (String, _)| {
                    let as_of = self.defined[&name].as_of;
                    (name, StreamCheck { as_of, tables: Arc::new(tables) })
                };
                checks.streams = found.into_iter().map(check).collect();
            });
            if is_visible {
                self.logged = logged;
            }
        }
        self.checks.send_modify(|checks| {
            checks.error = None;
            checks.streams.iter_mut().for_each(|(name, check)| check.as_of = self.defined[name].as_of);
        });
        Ok(())
    }

    /// Takes the definitions of the streams whose publications the leader has heard of again.
    async fn take_definitions(&mut self) -> Result<(), Problem> {
        let heard = self.view.pullers.borrow().published.clone();
        let is_news = |(stream, at): (&SourceTabletId, &HybridTime)| {
            self.defined.values().all(|known| known.stream != *stream || known.heard_at < *at)
        };
        let streams: Vec<_> = heard.iter().filter(|heard| is_news(*heard)).map(|(stream, at)| (*stream, *at)).collect();
        for (stream, heard_at) in streams {
            let name = self.query(move |coordinator, _| {
                Some(coordinator.state().stream(stream).filter(|s| !s.left)?.name.clone())
            });
            let name = name.await?;
            let Some(context) = self.streams.iter().find(|context| Some(&context.name) == name.as_ref()) else {
                continue;
            };
            let Some(source) = context.source.tables() else { continue };
            let (as_of, tables) = match context.progress().publication_read_at.filter(|_| !context.is_elsewhere()) {
                // The copier notes the time once the leader has answered.
                Some(at) if self.defined.get(&context.name).is_some_and(|known| known.as_of == at) => continue,
                Some(at) => (at, source.last_definitions()),
                None if context.opened().is_some() => continue,
                // Another process pulls it.
                None => (heard_at.min(self.clock.now()), source.definitions().await.ok()),
            };
            let defined =
                tables.map(|tables| Defined { context: Arc::clone(context), stream, as_of, heard_at, tables });
            self.defined.extend(defined.map(|defined| (context.name.clone(), defined)));
        }
        Ok(())
    }

    /// Returns the results, keyed by stream name and table name. A table that cannot be checked yet is omitted.
    async fn compare(&mut self) -> Result<BTreeMap<String, BTreeMap<String, TableCheck>>, Problem> {
        let mut is_current = true;
        if self.replica().is_some() {
            // After the replica's catalog: a column that was widened there is compared with what the source has by now.
            for defined in self.defined.values_mut() {
                let Some(source) = defined.context.source.tables() else { continue };
                match tokio::time::timeout(4 * TABLE_CHECK_TICK, source.definitions()).await {
                    Ok(Ok(tables)) => defined.tables = tables,
                    _ => is_current = false,
                }
            }
        }
        let shown = |coordinator: &Coordinator, _| {
            let shown = copies(coordinator).filter(|(_, copy)| copy.is_over());
            shown.map(|(stream, copy)| ((stream, copy.table.clone()), copy.shown_at)).collect::<HashMap<_, _>>()
        };
        let (shown, schemas) = (self.query(shown).await?, self.view.reader.schemas());
        let schemas: HashMap<&str, &TableSchema> = schemas.iter().map(|schema| (&*schema.name, schema)).collect();
        let (mut expected, mut streams) = (Vec::new(), Vec::new());
        for (name, defined) in &self.defined {
            for definition in defined.tables.iter() {
                let Some(schema) = schemas.get(&*definition.name) else { continue };
                let shown_at = shown.get(&(defined.stream, definition.name.clone()));
                expected.push(ExpectedTable {
                    id: schema.table,
                    definition,
                    is_copied: shown_at.is_some_and(|at| self.view.reader.shows(*at)),
                });
                streams.push(name);
            }
        }
        self.update_columns(&expected, &schemas).await?;
        let verdicts = match self.replica() {
            Some(replica) => replica.compare(&expected).await?,
            None => vec![Verdict::Same; expected.len()],
        };
        let mut found: BTreeMap<_, BTreeMap<_, _>> =
            self.defined.keys().map(|name| (name.clone(), BTreeMap::new())).collect();
        let mut to_copy = BTreeMap::new();
        for ((table, stream), verdict) in expected.iter().zip(streams).zip(verdicts) {
            let name = table.definition.name.clone();
            let check = match verdict {
                Verdict::Same => unlogged(stream, table.definition).map_or(TableCheck::Same, TableCheck::Different),
                Verdict::Different(problem) => TableCheck::Different(problem),
                Verdict::Unknown => continue,
                Verdict::NeedsCopy(cause) => {
                    to_copy.insert(name, cause);
                    continue;
                }
            };
            found.entry(stream.clone()).or_default().insert(name, check);
        }
        for (table, cause) in &to_copy {
            warn!(table, "{cause}: the table is copied again");
            let asked =
                self.view.leader.ask(|reply| LeaderCommand::Recopy { stream: None, table: Some(table.clone()), reply });
            asked.await.map_err(|error| error.to_string())?.ok();
        }
        if let Some(replica) = self.replica().filter(|_| is_current || !to_copy.is_empty()) {
            replica.remember_layouts().await?;
        }
        Ok(found)
    }

    /// Gives readers the columns that the sources have by now.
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
        // A copy brings its own columns, and sources that differ have had their say.
        let unchanged: BTreeSet<_> =
            expected.iter().filter(|table| !table.is_copied || is_current(table)).map(|table| table.id).collect();
        let mut changed: BTreeMap<_, _> = expected.iter().map(|table| (table.id, table.definition)).collect();
        changed.retain(|table, _| !unchanged.contains(table));
        for definition in changed.into_values() {
            let (name, columns) = (definition.name.clone(), definition.logged_columns().cloned().collect());
            let updated = self
                .view
                .leader
                .update(move |coordinator, now| coordinator.handle_current_columns(now, &name, columns));
            updated.await.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Adds the problems of the open incidents, and closes those that need no attention.
    async fn follow_incidents(
        &self,
        logged: &Logged,
        found: &mut BTreeMap<String, BTreeMap<String, TableCheck>>,
    ) -> Result<(), Problem> {
        for (name, Defined { context, stream, .. }) in &self.defined {
            let Some(source) = context.source.tables() else { continue };
            let open = || logged.incidents.iter().filter(|(of, ..)| of == stream);
            let left: Vec<_> = open()
                .filter(|(.., incident)| incident.event == TableEvent::Left)
                .map(|(_, table, _)| table.clone())
                .collect();
            let absences = if left.is_empty() { Ok(BTreeMap::new()) } else { source.absences(&left).await };
            let mut absences = absences.map_err(SourceError::into_problem)?;
            for (_, table, incident) in open() {
                let problem = match (&incident.event, absences.remove(table)) {
                    (TableEvent::Restricted, _) => Some(source.restricted()),
                    (TableEvent::Skipped(transaction), _) => Some(lacks_skipped(table, transaction)),
                    (TableEvent::Left, Some(Absence::Unpublished(problem))) => Some(problem),
                    // Its last changes may still be on their way to the replica.
                    (TableEvent::Left, _) if !self.view.reader.shows(incident.position) => continue,
                    (TableEvent::Left, Some(Absence::Dropped)) => self.dropped(name, table, incident.position).await?,
                    (TableEvent::Left, _) => None,
                };
                let Some(problem) = problem else {
                    let closed = IncidentItem::TableClosed { stream: *stream, table: table.clone() };
                    self.view.leader.update(|coordinator, now| coordinator.handle_incident(now, closed)).await.ok();
                    continue;
                };
                found.entry(name.clone()).or_default().insert(table.clone(), TableCheck::Incident(problem));
            }
        }
        Ok(())
    }

    /// The problem of a table that is gone at one source. Only a PostgreSQL replica keeps its rows.
    async fn dropped(&self, stream: &str, table: &str, at: LogPosition) -> Result<Option<Problem>, Problem> {
        let Some(replica) = self.replica() else { return Ok(None) };
        let name = table.to_owned();
        let others = self.query(move |coordinator, _| {
            let parts = copies(coordinator).filter(|(_, copy)| copy.table == name);
            parts.map(|(_, copy)| !copy.is_over() || copy.shown_at > at).collect::<Vec<_>>()
        });
        let are_replaced = others.await?;
        if are_replaced.is_empty() {
            return replica.leftover(table).await;
        }
        let message =
            format!("table {table} was dropped or renamed there, and the replica still has that server's rows");
        let problem = Server::named(stream).problem(Kind::TableDropped, message);
        let remedy =
            format!("keep them with `{}`, or copy the table from the other servers", command("skip --table", table));
        Ok(are_replaced.contains(&false).then(|| problem.with_remedy(remedy).with_recopy(table)))
    }

    /// Logs each problem once.
    fn log_news(&self, found: &BTreeMap<String, BTreeMap<String, TableCheck>>) {
        let (known, mut logged) = (self.checks.borrow(), std::collections::HashSet::new());
        for (stream, (table, check)) in
            found.iter().flat_map(|(stream, tables)| tables.iter().map(move |table| (stream, table)))
        {
            if let TableCheck::Different(problem) | TableCheck::Incident(problem) = check
                && known.streams.get(stream).and_then(|known| known.tables.get(table)) != Some(check)
                && logged.insert(problem)
            {
                warn!(stream, table, kind = problem.kind.name(), cause = %problem, "a table differs from its source");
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
    let sql: Vec<_> = table.unlogged.iter().map(|partition| format!("ALTER TABLE {partition} SET LOGGED;")).collect();
    Some(Server::named(stream).problem(Kind::TableUnpublished, message).of_table(&table.name).with_sql(sql.join("\n")))
}

fn lacks_skipped(table: &str, transaction: &str) -> Problem {
    Problem::new(
        Kind::TransactionSkipped,
        format!("table {table} lacks the writes of the skipped transaction {transaction}"),
    )
    .with_remedy(format!("accept that with `{}`, or copy the table again", command("skip --table", table)))
    .with_recopy(table)
}
