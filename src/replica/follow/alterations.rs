//! Makes the changes that the transaction leader follows without a copy, and keeps the bindings by
//! which rows with other names reach their columns.
//!
//! Bindings hold for older and newer rows alike. So all changes of a hold are made first, in the
//! transaction that then applies its rows. If one cannot be made, or the altered table rejects a
//! row, the replica stays where it is until a copy of that table has arrived.

use super::alter_table::TableAlterer;
use crate::error::ReplicaError;
use crate::servers::Distribution;
use crate::sessions::all_servers::Sessions;
use crate::state::table_parts::visible_tables;
use crate::state::{PostgresReplica, ServerState};
use crate::tables::names::quoted;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tracing::{info, warn};
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Alteration, Bindings, Step};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{LogPosition, TableId};
use untorn_pg_client::quote;
use untorn_schema::{Describer, LaggingColumn, OtherNames, Stage};

/// The positions after which, and up to which, one transaction applies decisions.
pub(crate) type Span = (LogPosition, LogPosition);

fn next_span(server: &ServerState) -> Span {
    (server.progress.position, server.hold.consistent_through(server.hold.queued_through))
}

impl PostgresReplica {
    /// Makes the bindings those of the position that the server has, or is about to commit.
    pub(crate) fn refresh_bindings(&self, position: LogPosition) {
        let before = self.staging.bindings();
        self.staging.bind_through(position);
        let bindings = self.staging.bindings();
        if !Arc::ptr_eq(&before, &bindings) {
            self.clear_table_cache();
        }
        self.share_bindings();
    }

    /// Tells the follower under which names the sources' schemas have the replica's tables.
    pub(crate) fn share_bindings(&self) {
        let Some(follower) = &self.follower else { return };
        let sources = self.sources();
        let other_names = |bindings: &Bindings| {
            let live =
                bindings.source_names.iter().filter(|(stream, _)| sources.live.contains(stream));
            let at_servers = live.filter_map(|(stream, name)| {
                Some((sources.names.get(stream)?.clone(), quoted(name)))
            });
            let columns = bindings.aliases.iter().map(|(alias, name)| (quote(alias), quote(name)));
            let lagging = bindings
                .lagging
                .iter()
                .filter(|lagging| sources.live.contains(&lagging.stream))
                .filter_map(|lagging| {
                    Some(LaggingColumn {
                        server: sources.names.get(&lagging.stream)?.clone(),
                        number: lagging.number,
                        name: quote(&lagging.name),
                        column: quote(bindings.column(&lagging.column)),
                    })
                });
            OtherNames {
                lagging: lagging.collect(),
                table: quoted(&bindings.name),
                at_servers: at_servers.collect(),
                columns: columns.collect(),
            }
        };
        follower.state.lock().other_names =
            self.staging.bindings().values().map(other_names).collect();
    }

    fn alterations_with_steps(&self, (from, to): Span) -> Vec<(LogPosition, Alteration)> {
        let mut alterations = self.staging.alterations(from, to);
        alterations.retain(|(_, alteration)| !alteration.steps.is_empty());
        alterations
    }

    /// Returns the tables whose rows are all written by copies, or that have none afterward.
    pub(crate) fn replaced_tables(&self, (from, to): Span) -> BTreeSet<TableId> {
        let mut keeps_rows = BTreeMap::new();
        for (table, stream, switch) in self.row_switches(from) {
            if switch.position <= to {
                keeps_rows
                    .insert((table, stream), switch.base.is_some() && switch.position <= from);
            }
        }
        let live = &self.sources().live;
        let mut tables: BTreeSet<TableId> = keeps_rows.keys().map(|(table, _)| *table).collect();
        for ((table, stream), keeps) in keeps_rows {
            if keeps && live.contains(&stream) {
                tables.remove(&table);
            }
        }
        tables
    }

    /// Returns the tables that must be copied before the server can advance, each with the position
    /// of the change that needs it.
    pub(crate) fn unaltered_tables(&self, span: Span) -> Vec<(TableId, LogPosition)> {
        self.check_renamed_labels(span);
        self.check_changed_keys(span);
        self.limit_upserts(span);
        self.check_distribution(span);
        let mut unaltered = self.unaltered.lock();
        unaltered.retain(|_, position| *position > span.0);
        // A copy from before the change does not help.
        let needed = unaltered.iter().filter(|(table, position)| {
            let before = LogPosition(position.0.saturating_sub(1));
            !self.replaced_tables((before, span.1)).contains(table)
        });
        needed.map(|(table, position)| (*table, *position)).collect()
    }

    /// Asks for copies of the tables whose rows would get other values in the distribution column, and stay where they are.
    fn check_distribution(&self, span: Span) {
        let Some(Distribution { column, .. }) = self.servers.distribution() else { return };
        for (position, Alteration { table, steps, bindings }) in self.alterations_with_steps(span) {
            let shape = bindings.labels.as_ref().and_then(|labels| labels.shapes.get(column));
            let changes_values = |step: &Step| match step {
                Step::RenameColumn { to: name, .. }
                | Step::SetColumnAside { from: name, .. }
                | Step::AddColumn { name, .. }
                | Step::AddNullColumn { name, .. } => name == column,
                Step::RenameLabel { id, .. } => {
                    shape.is_some_and(|shape| shape.name_of(*id).is_some())
                }
                _ => false,
            };
            if steps.iter().any(changes_values) {
                self.copy_instead(
                    (table, position),
                    &bindings.name,
                    "its rows belong on other servers now",
                );
            }
        }
    }

    /// Makes the changes within a span, in the open transaction. `is_retry` says that an earlier
    /// attempt has failed.
    pub(crate) async fn alter_tables(
        &self,
        session: &mut Sessions,
        span: Span,
        is_retry: bool,
    ) -> Result<(), ReplicaError> {
        let alterations = self.alterations_with_steps(span);
        let Some(follower) = self.follower.as_ref().filter(|_| is_retry) else {
            return self.take_steps(session, span, &alterations, is_retry).await;
        };
        // The first attempt does without these two migrations, because they are rarely needed.
        let exact = follower.state.lock().noted.clone();
        if !alterations.is_empty()
            && let Some(exact) = &exact
        {
            follower.migrate(session, exact, &Stage::Detach).await?;
        }
        self.take_steps(session, span, &alterations, is_retry).await?;
        // The rows may need the wider types of the same migration, or violate constraints that it has dropped.
        if !alterations.is_empty() || exact.is_some() {
            let sources = follower.schemas_for(&[]).await;
            follower.migrate(session, &sources, &Stage::Rejected).await?;
        }
        Ok(())
    }

    async fn take_steps(
        &self,
        session: &mut Sessions,
        span: Span,
        alterations: &[(LogPosition, Alteration)],
        is_retry: bool,
    ) -> Result<(), ReplicaError> {
        if alterations.is_empty() {
            return Ok(());
        }
        let replaced = self.replaced_tables(span);
        let schemas = self.staging.known_schemas().await?;
        let visible = visible_tables(&*self.staging);
        let kept = schemas
            .iter()
            .filter(|schema| visible.contains(&schema.table) && !replaced.contains(&schema.table));
        let mut alterer = TableAlterer {
            kept: kept.map(|schema| (schema.table, schema.name.clone())).collect(),
            bindings: self.staging.bindings(),
            describer: Describer::of_replica(),
        };
        let mut failures = BTreeMap::new();
        for server in 0..session.count() {
            if let Some(follower) = &self.follower {
                alterer.describer = follower.servers[server].describer();
            }
            session.at(server).forget_statements();
            failures = alterer.run(session.at(server), alterations).await?;
            failures.retain(|table, _| alterer.kept.contains_key(table));
            if !failures.is_empty() {
                break;
            }
        }
        self.clear_table_cache();
        if let Some((table, (_, cause))) = failures.first_key_value() {
            let name = &alterer.kept[table];
            let problem = Problem::new(Kind::TableDefinition, cause).with_table(name);
            let prepared =
                self.follower.as_ref().map(|follower| follower.state.lock().prerequisites_through);
            let is_final = |position: LogPosition| {
                is_retry && prepared.is_none_or(|through| position <= through)
            };
            for (table, (position, cause)) in
                failures.iter().filter(|(_, (position, _))| is_final(*position))
            {
                self.copy_instead((*table, *position), &alterer.kept[table], cause);
            }
            return Err(TabletError::Refused(problem.at(session.label())).into());
        }
        Ok(())
    }

    /// Logs the changes that the server has committed.
    pub(crate) fn log_alterations(&self, span: Span) {
        let replaced = self.replaced_tables(span);
        for (_, Alteration { table, steps, bindings }) in self.alterations_with_steps(span) {
            if replaced.contains(&table) {
                continue;
            }
            for step in steps.iter().filter(|step| !matches!(step, Step::Upsert { .. })) {
                info!(parent: None, table = bindings.name, change = %step, "altered a table without a copy");
            }
        }
    }

    pub(crate) fn copy_instead(
        &self,
        (table, position): (TableId, LogPosition),
        name: &str,
        cause: &str,
    ) {
        if self.unaltered.lock().insert(table, position).is_none() {
            warn!(parent: None, table = name, cause, "could not alter a table in place; copying it again");
        }
    }

    /// Returns the next transaction's last alteration that leaves a table with this name.
    pub(super) fn pending_alteration(
        &self,
        server: &ServerState,
        name: &str,
    ) -> Option<Alteration> {
        let (from, to) = next_span(server);
        let all = self.staging.alterations(from, to).into_iter();
        all.map(|(_, alteration)| alteration).rfind(|one| one.bindings.name == name)
    }

    /// Reacts to a problem with a transaction that changes the schema. Returns whether that transaction
    /// is worth another try, which is otherwise up to the ordinary adaptations.
    pub(super) async fn adapt_for_alterations(
        &self,
        server: &mut ServerState,
        problem: &Problem,
    ) -> Result<bool, TabletError> {
        let span = next_span(server);
        let alterations = self.alterations_with_steps(span);
        let Some(follower) = self.follower.as_ref().filter(|_| server.progress.started) else {
            return Ok(false);
        };
        let has_migration = server.is_held() && follower.state.lock().noted.is_some();
        if alterations.is_empty() && !has_migration {
            return Ok(false);
        }
        if server.adaptations == 1 && !self.rejects_renamed_label(span, problem) {
            // A new enum label cannot be used by the transaction that adds it.
            let sources = follower.schemas_for(&[]).await;
            self.migrate(follower, server, &sources, &Stage::Prerequisites).await?;
            return Ok(true);
        }
        // An alteration comes from a reading of the catalog, which may be ahead of the notes. The span may
        // also have grown since the first attempt.
        let prepared = follower.state.lock().prerequisites_through;
        if problem.kind == Kind::TableDefinition
            && alterations.iter().any(|(position, _)| *position > prepared)
        {
            let sources = follower.recent_sources().await;
            self.migrate(follower, server, &sources, &Stage::Prerequisites).await?;
            follower.state.lock().prerequisites_through = span.1;
            return Ok(true);
        }
        let last = problem.table.as_ref().and_then(|name| self.pending_alteration(server, name));
        let first =
            last.and_then(|last| alterations.iter().find(|(_, one)| one.table == last.table));
        let Some((position, Alteration { table, bindings, .. })) = first else { return Ok(false) };
        if self.replaced_tables(span).contains(table) {
            return Ok(false);
        }
        self.copy_instead((*table, *position), &bindings.name, &problem.message);
        Ok(true)
    }
}
