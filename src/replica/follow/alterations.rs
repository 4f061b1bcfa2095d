//! Applies alterations: the schema changes that the transaction leader has chosen to follow without
//! a copy, such as renames and added columns. `alter_table` runs the statements.
//!
//! Mappings map both the old and the new names in rows to the altered table (rule "column IDs"). So
//! a transaction can make all alterations of a hold first, and then apply all its rows. If an
//! alteration fails, or the altered table rejects a row, the replica stays at its position until a
//! copy of that table has arrived.

use super::Follower;
use super::alter_table::TableAlterer;
use super::unaltered::UnalteredTables;
use crate::error::ReplicaError;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::history::{Span, TableHistory};
use crate::state::table_parts::visible_tables;
use crate::state::tables::ReplicaTables;
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::info;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Alteration, Step};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_schema::{Describer, Stage};
use untorn_store::staging::Staging;

/// Alters tables in place, in the transaction that ends a hold or makes the first cut.
pub(crate) struct Alterations {
    staging: Arc<dyn Staging>,
    follower: Option<Arc<Follower>>,
    history: Arc<TableHistory>,
    tables: Arc<ReplicaTables>,
    unaltered: Arc<UnalteredTables>,
}

impl Alterations {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            follower: shared.follower.clone(),
            history: Arc::clone(&shared.history),
            tables: Arc::clone(&shared.tables),
            unaltered: Arc::clone(&shared.unaltered),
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
        let alterations = self.history.alterations_with_steps(span);
        if let Some(follower) = &self.follower {
            let altered: Vec<_> =
                alterations.iter().map(|(_, alteration)| alteration.table).collect();
            follower.lock_if_contended(session, None, &altered).await?;
        }

        let follower = match &self.follower {
            Some(follower) if is_retry => follower,
            _ => return self.take_steps(session, span, &alterations, is_retry).await,
        };

        // A retry surrounds the steps with two migrations, which are too rarely needed to run on
        // the first attempt. The first migration detaches the partitions that the sources have
        // detached, so that the steps do not affect them.
        let exact = follower.state.lock().noted.clone();
        if !alterations.is_empty()
            && let Some(exact) = &exact
        {
            follower.migrate(session, exact, &Stage::Detach).await?;
        }

        self.take_steps(session, span, &alterations, is_retry).await?;
        // The rows may need the wider types of the same migration, or violate constraints that it
        // has dropped.
        if !alterations.is_empty() || exact.is_some() {
            let sources = follower.schemas_for(&[]).await;
            follower.migrate(session, &sources, &Stage::Rejected).await?;
        }
        Ok(())
    }

    /// Alters the tables on every server. Fails if a step is refused. On a retry, a refusal also
    /// requests a copy of the table.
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

        let replaced = self.history.replaced_tables(span);
        let schemas = self.staging.known_schemas().await?;
        let visible = visible_tables(&*self.staging);
        let kept = schemas
            .iter()
            .filter(|schema| visible.contains(&schema.table) && !replaced.contains(&schema.table));
        let mut alterer = TableAlterer {
            kept: kept.map(|schema| (schema.table, schema.name.clone())).collect(),
            mappings: self.staging.mappings(),
            describer: Describer::of_replica(),
        };

        let mut failures = BTreeMap::new();
        for server in 0..session.count() {
            if let Some(follower) = &self.follower {
                alterer.describer = follower.servers[server].describer();
            }
            session.at(server).forget_statements();
            failures = alterer.run(session.at(server), alterations).await?;
            // A failure does not matter for a table whose rows this transaction replaces anyway.
            failures.retain(|table, _| alterer.kept.contains_key(table));
            if !failures.is_empty() {
                break;
            }
        }

        self.tables.clear_cache();
        if let Some((table, (_, cause))) = failures.first_key_value() {
            let name = &alterer.kept[table];
            let problem = Problem::new(Kind::TableDefinition, cause).with_table(name);
            let prepared =
                self.follower.as_ref().map(|follower| follower.state.lock().prerequisites_through);
            for (table, (position, cause)) in &failures {
                // The step may have failed only because a type is missing. Request a copy only once
                // the types for its position have been created.
                let had_prerequisites = prepared.is_none_or(|through| *position <= through);
                if is_retry && had_prerequisites {
                    self.unaltered.copy_instead((*table, *position), &alterer.kept[table], cause);
                }
            }
            return Err(TabletError::Refused(problem.at(session.label())).into());
        }
        Ok(())
    }
}

/// Logs the changes that the server has committed.
pub(crate) fn log_alterations(history: &TableHistory, span: Span) {
    let replaced = history.replaced_tables(span);
    for (_, Alteration { table, steps, mapping }) in history.alterations_with_steps(span) {
        if replaced.contains(&table) {
            continue;
        }
        for step in steps.iter().filter(|step| !matches!(step, Step::Upsert { .. })) {
            info!(
                parent: None,
                table = mapping.name,
                change = %step,
                "altered a table without a copy"
            );
        }
    }
}
