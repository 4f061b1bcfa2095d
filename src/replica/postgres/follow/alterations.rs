//! Applies alterations: the schema changes that the transaction leader has chosen to follow without
//! a copy, such as renames and added columns. [`untorn_schema::alterations`] plans and runs the
//! statements, and this module updates untorn's own records.
//!
//! Mappings map both the old and the new names in rows to the altered table (rule "column IDs"). So
//! a transaction can make all alterations of a hold first, and then apply all its rows. If an
//! alteration fails, or the altered table rejects a row, the replica stays at its position until a
//! copy of that table has arrived.

use super::Follower;

use super::unaltered::UnalteredTables;
use crate::error::ReplicaError;
use crate::error::is_transient;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::shared::Shared;
use crate::state::history::{Span, TableHistory};
use crate::state::table_parts::visible_tables;
use crate::statements::shared_keys;
use crate::tables::cache::Change;
use crate::tables::layout::forget_layouts;
use crate::tables::names::quoted;
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::info;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Alteration, Step};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::LogPosition;
use untorn_core::record::TableId;
use untorn_pg_client::Failure;
use untorn_schema::alterations::{Altered, Refusal, RefusedStep, Request, TakenStep, alter};
use untorn_schema::{Describer, Stage};
use untorn_store::staging::Staging;

/// Returns the OIDs to which the tables $1 were written, and the tables that have displaced rows.
/// The recursion takes one index lookup for each of those, whereas DISTINCT would read every row.
const RECORDS: &str = "
    SELECT ARRAY(SELECT relation::oid FROM untorn.relations WHERE table_id = ANY ($1)) AS oids,
        ARRAY(WITH RECURSIVE names (name) AS (
                  SELECT pg_catalog.min(table_name) FROM untorn.displaced_rows
                  UNION ALL
                  SELECT (SELECT pg_catalog.min(table_name) FROM untorn.displaced_rows
                          WHERE table_name > name)
                  FROM names WHERE name IS NOT NULL)
              SELECT name FROM names WHERE name IS NOT NULL) AS displaced";

/// Renames the table with the ID $1 from $2 to $3, which is $4 if quoted.
const RENAME_TABLE: &str = "
    WITH relations AS (UPDATE untorn.relations SET name = $4 WHERE table_id = $1),
        overlaps_ AS (UPDATE untorn.key_overlaps SET name = $3 WHERE table_id = $1),
        missing AS (UPDATE untorn.missing_rows SET name = $3 WHERE table_id = $1),
        compared AS (UPDATE untorn.comparisons SET name = $3, generation = generation + 1 WHERE table_id = $1),
        merged AS (INSERT INTO untorn.merged_tables SELECT $3 FROM untorn.merged_tables
                   WHERE table_name = $2 ON CONFLICT DO NOTHING),
        shared AS (UPDATE untorn.shared_keys SET table_name = $3 WHERE table_id = $1)
    UPDATE untorn.displaced_rows SET table_name = $3 WHERE table_name = $2";

/// Alters tables in place, in the transaction that ends a hold or makes the first cut.
pub(crate) struct Alterations {
    staging: Arc<dyn Staging>,
    follower: Option<Arc<Follower>>,
    history: Arc<TableHistory>,

    unaltered: Arc<UnalteredTables>,
}

impl Alterations {
    pub(crate) fn new(shared: &Shared) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            follower: shared.follower.clone(),
            history: Arc::clone(&shared.history),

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
        let is_exact = follower.machine().of_rows().is_some();
        // A reading may detach a partition before the transaction that did so. That is acceptable
        // only if a source is polled, because migrations are then not atomic anyway.
        let may_detach = is_exact || follower.machine().notes.relies_on_polling();
        if !alterations.is_empty() && may_detach {
            let sources = follower.schemas_for(&[]).await;
            follower.migrate(session, &sources, &Stage::Detach).await?;
        }

        self.take_steps(session, span, &alterations, is_retry).await?;
        // The rows may need the wider types of the same migration, or violate constraints that it
        // has dropped.
        if !alterations.is_empty() || is_exact {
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
        let kept = BTreeMap::from_iter(kept.map(|schema| (schema.table, schema.name.clone())));

        Box::pin(session.reveal_renamed(alterations)).await?;
        let mut failures = Failures::new();
        for server in 0..session.count() {
            failures = self.alter_server(session, server, alterations, &kept, is_retry).await?;
            if !failures.is_empty() {
                break;
            }
        }

        if let Some((table, (_, cause))) = failures.first_key_value() {
            let name = &kept[table];
            let problem = Problem::new(Kind::TableDefinition, cause).with_table(name);
            let prepared =
                self.follower.as_ref().map(|follower| follower.machine().prerequisites_through);
            for (table, (position, cause)) in &failures {
                // The step may have failed only because a type is missing. Request a copy only once
                // the types for its position have been created.
                let had_prerequisites = prepared.is_none_or(|through| *position <= through);
                if is_retry && had_prerequisites {
                    self.unaltered.copy_instead((*table, *position), &kept[table], cause);
                }
            }
            return Err(TabletError::Refused(problem.at(session.label())).into());
        }
        Ok(Box::pin(session.hide_added()).await?)
    }

    /// Alters one server. `kept` has the tables whose rows stay, with their final names.
    async fn alter_server(
        &self,
        sessions: &mut Sessions,
        server: usize,
        alterations: &[(LogPosition, Alteration)],
        kept: &BTreeMap<TableId, String>,
        is_retry: bool,
    ) -> Result<Failures, ReplicaError> {
        let session = sessions.at(server);
        let ids = Vec::from_iter(kept.keys().map(|table| i64::from(table.0)));
        let records = session.sql.query_cached(RECORDS, &[&ids]).await?;
        let mappings = self.staging.mappings();
        let request = Request {
            alterations,
            mappings: &mappings,
            kept,
            kept_oids: records.iter().flat_map(|row| row.get::<_, Vec<u32>>("oids")).collect(),
            with_displaced_rows: records
                .first()
                .map(|row| row.get("displaced"))
                .unwrap_or_default(),
            has_new_types: is_retry,
        };
        let describer = match &self.follower {
            Some(follower) => follower.servers[server].describer(),
            None => Describer::of_replica(),
        };
        session.forget_statements();
        let Altered { taken, refused, has_changed_types } =
            Box::pin(alter(&mut session.sql, describer, &request)).await?;
        let changed = update_records(session, taken).await?;
        let rekeyed = session.alter_backfills(alterations).await?;
        let objects = Change::Objects(changed.iter().map(|name| quoted(name)).collect());
        sessions.note_change(if has_changed_types { &Change::Anything } else { &objects });

        let mut failures = Failures::new();
        for (table, position) in rekeyed.into_iter().filter(|(table, _)| kept.contains_key(table)) {
            failures.insert(table, (position, "its key changed during a backfill".to_owned()));
        }
        for (table, RefusedStep { position, step, cause }) in refused {
            match (cause, step) {
                (Refusal::Server(failure), _) if is_transient(&failure) => {
                    return Err(failure.into());
                }
                (cause @ Refusal::OwnObject, Step::RenameTable { from, to, .. }) => {
                    let message = format!(
                        "the source renamed table {} to {}, but {cause}",
                        quoted(from),
                        quoted(to)
                    );
                    let problem =
                        sessions.label().problem(Kind::TableNotEmpty, message).with_table(to);
                    return Err(TabletError::Refused(
                        problem.with_remedy("rename or drop that object"),
                    )
                    .into());
                }
                (cause, _) if kept.contains_key(&table) => {
                    failures.insert(table, (position, format!("could not {step}: {cause}")));
                }
                // This transaction replaces the table's rows anyway.
                _ => {}
            }
        }
        Ok(failures)
    }
}

/// The first step that failed for each table: its position, and the cause.
type Failures = BTreeMap<TableId, (LogPosition, String)>;

/// Gives tables and columns their new names in untorn's own tables. Returns the old and new names
/// of all changed tables.
async fn update_records(
    session: &mut ReplicaSession,
    taken: Vec<TakenStep<'_>>,
) -> Result<Vec<String>, Failure> {
    let mut changed = Vec::new();
    for TakenStep { table, step, affected } in taken {
        if let Step::RenameTable { from, to, .. } = step {
            session.execute(RENAME_TABLE, &[&i64::from(table.0), from, to, &quoted(to)]).await?;
            changed.extend([from.clone(), to.clone()]);
        } else if let Step::RenameColumn { from, to } | Step::SetColumnAside { from, to } = step {
            shared_keys::rename_column(&mut session.sql, &affected, (from, to)).await?;
        }
        changed.extend(affected);
        session.records.are_findings_known = false;
    }
    forget_layouts(&session.sql, &changed).await?;
    Ok(changed)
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
