//! The entry point for changing a replica's schema, used by the replica and by `untorn init`.
//!
//! This module describes the replica and chooses the scope. `passes` makes the changes,
//! `own_objects` keeps what users have built on the changed objects, and `mirroring` shows the
//! partitions that could not be attached. Afterward, access is compared with the sources' (rule
//! "fail closed"), and what still differs is recorded.

mod mirroring;
mod own_objects;
mod passes;
mod suspending;

pub use own_objects::Waiting;

use crate::access::{self, Access};
use crate::catalog::Catalog;
use crate::describe::Describer;
use crate::differences::{Comparison, compare_scope};
use crate::focus::relations_of;
use crate::goal::Stage;
use crate::object::Id;
use crate::scope::{Baseline, Extent, ObjectScope, SchemaInputs};
use crate::steps::Build;
use crate::type_names::TypeNames;
use futures::future::BoxFuture;
use mirroring::show_partitions;
use passes::change;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio_postgres::error::SqlState;
use tracing::debug;
use untorn_pg_client::settings::briefly;
use untorn_pg_client::{Failure, Sql};

/// What a migration has done, and what it leaves to the caller.
#[derive(Default)]
pub struct Outcome {
    /// The replica's description before the migration.
    pub initial: Arc<Catalog>,
    /// Whether the replica's schema is different now.
    pub has_changed: bool,
    /// Whether a sequence may be new, or feed other columns than before.
    pub affects_sequences: bool,
    /// The OIDs of the tables that were rewritten for other column types or a generated column, and
    /// have kept their values.
    pub exactly_cast: BTreeSet<u32>,
    /// The OIDs of the tables that were dropped without a successor.
    pub dropped_tables: BTreeSet<u32>,
    /// What remains to be done by [`crate::build`], after the commit.
    pub builds: Vec<Build>,
    /// Why nothing was changed, and how to fix that.
    pub refusal: Option<String>,
    /// The changes that wait for the replica's own objects.
    pub waiting: Waiting,
    /// What still differs, if the replica has caught up and nothing more can be done about it.
    pub comparison: Option<Comparison>,
    /// Lets later migrations skip what is equal now. It is valid once the transaction has
    /// committed.
    pub baseline: Option<Baseline>,
    /// How access differs from the sources'. It is `None` before copies, whose transaction must end
    /// with [`Stage::Access`] or another migration.
    pub access: Option<Access>,
    /// If `access` is `None`: the objects whose access has yet to be compared.
    pub unguarded: BTreeSet<String>,
    steps: StepResults,
}

/// Which steps have succeeded, for a comparison with the other servers of a replica.
#[derive(Default)]
struct StepResults {
    done: BTreeSet<Id>,
    /// The errors of the failed steps, except those that this server's rows have caused.
    rejected: BTreeMap<Id, String>,
}

impl Outcome {
    /// Returns why this server has rejected a change that another one has made.
    #[must_use]
    pub fn lags_behind(&self, other: &Self) -> Option<String> {
        if self.refusal.is_some() && other.has_changed {
            return self.refusal.clone();
        }
        let (id, cause) =
            self.steps.rejected.iter().find(|(id, _)| other.steps.done.contains(id))?;
        Some(format!("{id}: {cause}"))
    }
}

/// Changes the replica's schema as far as the stage allows, in the open transaction. `role` is the
/// unquoted name of untorn's role.
///
/// An object that cannot be changed causes no error, and is recorded for [`crate::differences()`].
pub fn migrate<'a>(
    sql: &'a mut Sql,
    describer: &'a mut Describer,
    (sources, extent): (&'a SchemaInputs, Extent<'a>),
    role: &'a str,
    stage: &'a Stage,
) -> BoxFuture<'a, Result<Outcome, Failure>> {
    Box::pin(async move {
        let types = TypeNames::load(sql, &sources.catalogs, describer.catalog()).await?;
        let sources = &types.apply_to_sources(sources);
        let stage = &*types.apply_to_stage(stage);
        let names;
        let extent = match extent {
            Extent::Named(noted) => {
                names = types.with_wanted(noted);
                Extent::Named(&names)
            }
            Extent::Changed(_) => extent,
        };

        let migrated = async {
            let (initial, scope, mut outcome) =
                describe_and_change(sql, describer, sources, extent, stage).await?;
            let mirrored =
                show_partitions(sql, describer, (sources, &scope), (&initial, stage), &mut outcome);
            Box::pin(mirrored).await?;
            Ok::<_, Failure>((initial, scope, outcome))
        };
        let migrated = migrated.await;
        // The describer is used again later, so its focus must end even after an error.
        describer.end_focus();
        let (initial, scope, mut outcome) = migrated?;
        outcome.initial = Arc::clone(&initial);

        // Choose the objects whose access is compared with the sources'.
        let changed = access::changed_names(&initial, describer.catalog());
        let guarded = match stage {
            Stage::CaughtUp | Stage::Access => scope.clone(),
            Stage::Copies { tables, .. } => {
                outcome.unguarded = changed.into_iter().chain(tables.keys().cloned()).collect();
                return Ok(outcome);
            }
            // At the other stages, the sources' catalogs may be ahead of the rows. An object that
            // the migration has not touched must not be closed because it differs from them.
            _ => ObjectScope(Some(changed)),
        };

        let is_caught_up = matches!(stage, Stage::CaughtUp);
        let migrated = Arc::clone(describer.catalog());
        outcome.access =
            Some(access::restrict(sql, describer, sources, guarded, is_caught_up).await?);
        let replica = Arc::clone(describer.catalog());
        if is_caught_up && !Arc::ptr_eq(&migrated, &replica) {
            // The migration may have granted privileges on a closed object, which have just been
            // revoked again. Only the net change counts.
            outcome.has_changed = replica != initial;
        }

        let is_complete = is_caught_up && matches!(extent, Extent::Changed(_));
        let is_settled =
            !outcome.has_changed && outcome.builds.is_empty() && sources.building.is_empty();
        // What differs after a migration that found nothing to do is a lasting difference.
        if is_complete && is_settled {
            let mut comparison = compare_scope(sql, sources, &scope, &initial, Some(role)).await?;
            comparison.differences.extend(types.differences());
            if outcome.refusal.is_none() {
                let open = comparison.open.clone();
                outcome.baseline =
                    Some(Baseline { sources: sources.clone(), replica: initial, open });
            }
            outcome.comparison = Some(comparison);
        }
        Ok(outcome)
    })
}

/// Returns the replica's former description, the objects that were examined, and the result of the
/// steps.
async fn describe_and_change(
    sql: &mut Sql,
    describer: &mut Describer,
    sources: &SchemaInputs,
    extent: Extent<'_>,
    stage: &Stage,
) -> Result<(Arc<Catalog>, ObjectScope, Outcome), Failure> {
    // Rows wait for this migration, so it avoids scanning the whole catalog if it can.
    let may_focus = matches!(extent, Extent::Named(_))
        && matches!(stage, Stage::CaughtUp | Stage::Copies { .. });
    if may_focus {
        let mut scope = ObjectScope::new(extent, sources, describer.catalog(), stage);
        if let Some(names) = relations_of(&scope, sources, describer.catalog()) {
            describer.focus_on(names);
            let initial = describer.describe(sql).await?;
            // The scope was chosen from an older description, and holds only if this one agrees.
            if scope == ObjectScope::new(extent, sources, &initial, stage) {
                let outcome = Box::pin(change(sql, describer, sources, &mut scope, stage)).await?;
                return Ok((initial, scope, outcome));
            }
            describer.end_focus();
        }
    }

    let initial = describer.describe(sql).await?;
    let mut scope = ObjectScope::new(extent, sources, &initial, stage);
    let outcome = match stage {
        Stage::Access => Outcome::default(),
        _ => Box::pin(change(sql, describer, sources, &mut scope, stage)).await?,
    };
    Ok((initial, scope, outcome))
}

/// Whether an error comes from the connection, a lock or a cancellation, so that the same statement
/// may succeed later.
pub(crate) fn is_transient(failure: &Failure) -> bool {
    failure.code.is_empty()
        || matches!(
            SqlState::from_code(&failure.code),
            SqlState::LOCK_NOT_AVAILABLE
                | SqlState::T_R_DEADLOCK_DETECTED
                | SqlState::QUERY_CANCELED
                | SqlState::ADMIN_SHUTDOWN
        )
}

/// Runs all of the statements or none. The inner error is the server's reason for refusing them.
pub async fn attempt(sql: &mut Sql, statements: &str) -> Result<Result<(), Failure>, Failure> {
    // The savepoint is sent separately, because the server runs no part of a message that has a
    // syntax error.
    sql.text(&briefly("SAVEPOINT step")).await?;
    let result = match sql.text(&format!("{statements}\n; RELEASE step")).await {
        Ok(_) => Ok(()),
        Err(failure) if is_transient(&failure) => return Err(failure),
        Err(failure) => {
            sql.text("ROLLBACK TO step; RELEASE step").await?;
            Err(failure)
        }
    };
    debug!(
        statements,
        error = result.as_ref().err().map(|failure| &failure.message),
        "ran DDL at the replica"
    );
    Ok(result)
}
