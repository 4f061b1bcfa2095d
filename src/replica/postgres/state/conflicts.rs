//! Holds readers while several sources have different rows with one key (rule "no choice").
//!
//! A transaction that would leave such a *conflict* is rolled back. Its decisions, and all later
//! ones, then wait in the queue of a hold. The queue is applied again from time to time, and commits
//! once no conflict is left at its end. Nothing about this is stored: after a restart, the first
//! attempt finds the conflicts again, under the rules of the new configuration.

use crate::SharedKeyRules;
use crate::error::ReplicaError;
use crate::limits::CONFLICT_PAUSE_FACTOR;
use crate::sessions::all_servers::Sessions;
use parking_lot::Mutex;
use std::time::Instant;
use tracing::{info, warn};
use untorn_api::tablet::schema::TableProblems;
use untorn_api::tablet::{Sources, TabletError};
use untorn_core::problem::Kind;

/// The conflicts that keep the replica from advancing.
#[derive(Default)]
pub(crate) struct Conflicts(Mutex<State>);

#[derive(Default)]
struct State {
    /// What the last attempt has found.
    problems: TableProblems,
    /// Whether no decision has arrived since that attempt, so that another would find the same.
    is_unchanged: bool,
    paused_until: Option<Instant>,
}

/// Whether a transaction has failed because of a conflict.
pub(crate) fn is_conflict(error: &TabletError) -> bool {
    matches!(error, TabletError::Refused(problem) if problem.kind == Kind::KeyOverlap)
}

impl Conflicts {
    pub(crate) fn problems(&self) -> TableProblems {
        self.0.lock().problems.clone()
    }

    pub(crate) fn exist(&self) -> bool {
        !self.0.lock().problems.is_empty()
    }

    /// Fails if the open transaction would leave a conflict. Call it just before the commit.
    pub(crate) async fn refuse(
        &self,
        session: &mut Sessions,
        sources: &Sources,
        rules: &SharedKeyRules,
    ) -> Result<(), ReplicaError> {
        let mut problems = TableProblems::new();
        if sources.names.len() > 1 {
            problems = session.conflicts(sources, rules).await?;
        }
        for problem in problems.values_mut() {
            let message = format!("{}; readers are held until that is settled", problem.message);
            *problem = problem.clone().with_message(message);
        }

        let first = problems.values().next().cloned();
        let before = std::mem::replace(&mut *self.0.lock(), State { problems, ..State::default() });
        let Some(problem) = first else {
            if !before.problems.is_empty() {
                info!(parent: None, "the sources' rows no longer conflict");
            }
            return Ok(());
        };
        if before.problems.is_empty() {
            // The message would put the key's values into the log.
            let table = problem.table.as_deref();
            warn!(parent: None, table, "sources have different rows with one key; holding readers");
        }
        Err(TabletError::Refused(problem).into())
    }

    /// Records that a decision has arrived, which may settle a conflict.
    pub(crate) fn note_decision(&self) {
        self.0.lock().is_unchanged = false;
    }

    /// Postpones the next attempt, after one that began at this time has found a conflict.
    pub(crate) fn pause(&self, began_at: Instant) {
        let mut state = self.0.lock();
        state.is_unchanged = true;
        state.paused_until = Some(Instant::now() + CONFLICT_PAUSE_FACTOR * began_at.elapsed());
    }

    /// Whether another attempt is needed, but has to wait for the end of the pause.
    pub(crate) fn is_attempt_postponed(&self) -> bool {
        let state = self.0.lock();
        !state.is_unchanged && state.paused_until.is_some_and(|until| Instant::now() < until)
    }

    /// Whether the waiting rows should be written now.
    pub(crate) fn allow_attempt(&self) -> bool {
        let state = self.0.lock();
        !state.is_unchanged && state.paused_until.is_none_or(|until| until <= Instant::now())
    }

    /// Forgets the conflicts, because a rebuild replaces every table.
    pub(crate) fn clear(&self) {
        *self.0.lock() = State::default();
    }
}
