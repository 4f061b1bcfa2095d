//! Turns a failure on the server into a retryable error, or into a report of the refused write.

use super::cleanup::Cleaner;
use super::find_refused::RefusalFinder;
use super::group::GroupWriter;
use crate::checks::remedy;
use crate::error::{RefusedCopy, ReplicaError, StatementError, is_refusal};
use crate::follow::Follower;
use crate::runs::RunReader;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::ServerState;
use crate::state::conflicts::is_conflict;
use crate::tables::types::is_missing_label;
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::Decided;
use untorn_core::problem::Kind;
use untorn_pg_client::Failure;
use untorn_store::staging::Staging;

/// A failure whose cause has been looked for.
pub(super) struct Described {
    pub(super) error: TabletError,
    /// Whether the sessions can be used again.
    pub(super) is_rolled_back: bool,
}

/// Rolls back a failed transaction, and describes its cause.
pub(crate) struct FailureHandler {
    staging: Arc<dyn Staging>,
    follower: Option<Arc<Follower>>,

    refusals: RefusalFinder,
}

impl FailureHandler {
    pub(crate) fn new(
        shared: &Shared,
        cleaner: &Arc<Cleaner>,
        runs: &Arc<RunReader>,
        groups: &Arc<GroupWriter>,
    ) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            follower: shared.follower.clone(),

            refusals: RefusalFinder::new(shared, cleaner, runs, groups),
        }
    }

    /// Converts the failure of a group to a tablet error, and rolls back any open server
    /// transaction.
    ///
    /// `work` has the decisions that may have caused the failure. The sessions are returned to
    /// `server` only if the rollback succeeds. Otherwise the next call opens new ones.
    pub(super) async fn handle(
        &self,
        server: &mut ServerState,
        mut session: Sessions,
        work: &Arc<[Decided]>,
        error: ReplicaError,
    ) -> TabletError {
        let Described { error, is_rolled_back } =
            self.describe(server, &mut session, work, error).await;
        if is_rolled_back {
            server.session = Some(session);
        }
        error
    }

    /// Like [`Self::handle`], but leaves the sessions to the caller. Within the transaction that ends
    /// a hold, only the failed group is rolled back.
    pub(super) async fn describe(
        &self,
        server: &mut ServerState,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        error: ReplicaError,
    ) -> Described {
        let mut refused_copy = None;
        let (error, server_failure) = match error {
            ReplicaError::Tablet(error) => (error, None),
            ReplicaError::Copy(copy) => {
                let RefusedCopy { info, failure, values } = *copy;
                refused_copy = Some((info, values));
                (session.tablet_error(&failure), Some(failure))
            }
            // The next session reads the current position and owner.
            ReplicaError::ProgressMoved => {
                let error = TabletError::Indeterminate(
                    format!("{}: untorn.progress has changed unexpectedly", session.label()).into(),
                );
                return Described { error, is_rolled_back: false };
            }
            ReplicaError::Server(StatementError { failure, .. }) => {
                (session.tablet_error(&failure), Some(failure))
            }
        };
        if let Some(follower) = &self.follower {
            follower.note_rejection(server_failure.clone());
        }

        if session.roll_back().await.is_err() {
            return Described { error, is_rolled_back: false };
        }

        // Now that the session accepts queries again, look for the cause and a remedy.
        let result = match (error, server_failure, refused_copy) {
            (_, Some(failure), _) if !is_refusal(&failure) => {
                self.describe_server_error(session, &failure).await
            }
            // Neither of the two transactions is at fault.
            (error, ..) if is_conflict(&error) => error,
            // Copied rows belong to no transaction, so there is nothing to search for or skip.
            (TabletError::Refused(problem), Some(failure), Some((info, values))) => {
                let message = format!(
                    "a copy of table {} cannot be made visible: {}",
                    info.quoted, problem.message
                );
                // There is no advice if the table was rolled back with its copy.
                let problem = problem.with_message(message).with_table(&info.schema.name);
                let session = session.current_session();
                let advised = if is_missing_label(&failure) {
                    session.advise_labels(problem.clone(), values).await
                } else {
                    remedy::advise(&mut session.sql, problem.clone(), &failure, &info).await
                };
                TabletError::Refused(advised.unwrap_or(problem))
            }
            // The table is at fault, whichever transaction wrote to it.
            (TabletError::Refused(problem), None, _)
                if problem.kind.is_table_mismatch() && problem.kind != Kind::RowRefused =>
            {
                TabletError::Refused(problem)
            }
            // Search for the transaction and the row. This also applies if a run could not be
            // prepared, because one of its transactions needs a row that has been deleted.
            (error @ TabletError::Refused(_), ..) => {
                Box::pin(self.refusals.find_refused_write(server, session, work, error)).await
            }
            (error, ..) => error,
        };

        // The search leaves its transaction open.
        Described { error: result, is_rolled_back: session.roll_back().await.is_ok() }
    }

    /// Describes an error that no row caused, adding any missing privileges.
    async fn describe_server_error(
        &self,
        session: &mut Sessions,
        failure: &Failure,
    ) -> TabletError {
        let error = session.tablet_error(failure);
        let TabletError::Refused(problem) = &error else { return error };
        // PostgreSQL reports missing privileges on an object from this routine.
        if failure.origin.routine != "aclcheck_error" {
            return error;
        }

        // The error does not name the table's schema, so all replicated tables are checked.
        let schemas = self.staging.known_schemas().await.unwrap_or_default();
        let tables: Vec<String> = schemas.into_iter().map(|schema| schema.name).collect();
        let sql = &mut session.current_session().sql;
        TabletError::Refused(remedy::advise_grants(sql, problem.clone(), &tables).await)
    }
}
