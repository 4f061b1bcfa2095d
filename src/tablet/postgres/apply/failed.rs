//! What a failure at the server comes to: a wait, or a refused write that is named.

use crate::coordinator::Decided;
use crate::postgres::Failure;
use crate::tablet::TabletError;
use crate::tablet::postgres::checks::remedy;
use crate::tablet::postgres::error::{RefusedCopy, ReplicaError, StatementError, is_refusal, tablet_error};
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::state::{PostgresTablet, ServerState};
use crate::tablet::postgres::tables::types::is_missing_label;
use crate::tablet::store::Store;
use std::sync::Arc;

impl<S: Store> PostgresTablet<S> {
    /// What a failed group means. Whatever was open at the server is rolled back.
    pub(super) async fn failed(
        &self,
        server: &mut ServerState,
        mut session: Sessions,
        work: &Arc<[Decided]>,
        error: ReplicaError,
    ) -> TabletError {
        let mut copied = None;
        let (error, said) = match error {
            ReplicaError::Tablet(error) => (error, None),
            ReplicaError::Copy(copy) => {
                let RefusedCopy { shape, failure, values } = *copy;
                copied = Some((shape, values));
                (tablet_error(&failure, session.label(), session.role()), Some(failure))
            }
            // The next session finds out where it is, and whose.
            ReplicaError::ProgressMoved => {
                return TabletError::Indeterminate(
                    format!("{}: its progress is not where it was", session.label()).into(),
                );
            }
            ReplicaError::Server(StatementError { failure, .. }) => {
                (tablet_error(&failure, session.label(), session.role()), Some(failure))
            }
        };
        self.forget_shapes();
        if session.roll_back().await.is_err() {
            return error;
        }
        let answer = match (error, said, copied) {
            (_, Some(failure), _) if !is_refusal(&failure) => self.not_refused(&mut session, &failure).await,
            (TabletError::Refused(problem), Some(failure), Some((shape, values))) => {
                let message = format!("a copy of table {} cannot be shown: {}", shape.quoted, problem.message);
                let problem = problem.with_message(message);
                let session = session.current_session();
                let advised = match is_missing_label(&failure) {
                    true => session.advise_labels(problem.clone().of_table(&shape.schema.name), values).await,
                    false => remedy::advise(&mut session.sql, problem.clone(), &failure, &shape).await,
                };
                TabletError::Refused(advised.unwrap_or(problem))
            }
            // Also where the run could not even be prepared: a row that one of its transactions needs may be gone.
            (error @ TabletError::Refused(_), ..) => {
                Box::pin(self.find_refused_write(server, &mut session, work, error)).await
            }
            (error, ..) => error,
        };
        if session.roll_back().await.is_ok() {
            server.session = Some(session);
        }
        // With what was made meanwhile rolled back.
        self.forget_shapes();
        answer
    }

    /// An error that no row is the cause of: with who holds the lock, or with the privileges that are missing.
    async fn not_refused(&self, session: &mut Sessions, failure: &Failure) -> TabletError {
        let mut failure = failure.clone();
        if failure.code == "55P03"
            && let Ok(holders) = session.lock_holders().await
        {
            failure.message = format!("{}; {holders}", failure.message);
        }
        let error = tablet_error(&failure, session.label(), session.role());
        let (TabletError::Refused(problem), "aclcheck_error") = (&error, &*failure.origin.routine) else {
            return error;
        };
        // The error does not name the table's schema.
        let tables: Vec<String> =
            self.staging.learned().await.into_iter().flatten().map(|schema| schema.name).collect();
        TabletError::Refused(remedy::advise_grants(&mut session.current_session().sql, problem.clone(), &tables).await)
    }
}
