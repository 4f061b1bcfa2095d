//! Lets copies and verifications give way to a source's users, and reports when they do.
//!
//! A read holds a lock on its table. A migration would wait for that lock, and all queries would
//! queue behind the migration. So a *guard* runs in another session, and terminates a reading
//! session as soon as somebody waits for it (rule "give way"). The reader then calls `yielded_to`
//! to tell that from a lost connection.

use crate::limits::GUARD_REPORT_WAIT;
use crate::postgres::error::SourceFailure;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use untorn_api::source::SourceError;
use untorn_core::problem::Kind;
use untorn_pg_client::lock_guard::{GuardedName, LockGuard};
use untorn_pg_client::{Sql, Target};

/// The guards of one server. Clones share them.
#[derive(Clone, Default)]
pub struct ReadGuards(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    guards: Vec<Weak<ReadGuard>>,
    /// For each table, how often a read has had to start again since one last finished.
    yields: BTreeMap<String, u32>,
}

/// Guards the sessions of one snapshot or verification.
pub struct ReadGuard {
    target: Target,
    /// The name that a session sets to come under this guard.
    pub name: GuardedName,
    /// What the sessions do, for messages.
    purpose: &'static str,
    guard: tokio::sync::Mutex<LockGuard>,
    all: ReadGuards,
}

impl ReadGuards {
    /// Starts a guard for the session's open transaction. While that is open, other sessions can
    /// join by setting the guard's name.
    pub async fn start(
        &self,
        target: &Target,
        sql: &Sql,
        purpose: &'static str,
    ) -> Result<Arc<ReadGuard>, SourceError> {
        let name = GuardedName::random();
        sql.shared_text(&name.set_sql())
            .await
            .map_err(|failure| failure.to_source_error(&target.label()))?;
        let guard = start_loop(target, &name).await?.into();
        let guard =
            Arc::new(ReadGuard { target: target.clone(), name, purpose, guard, all: self.clone() });
        let mut state = self.0.lock();
        state.guards.retain(|guard| guard.strong_count() > 0);
        state.guards.push(Arc::downgrade(&guard));
        Ok(guard)
    }

    /// Records that reading a table has given way, and returns how often it has in a row.
    fn count_yield(&self, table: &str) -> u32 {
        let mut state = self.0.lock();
        let count = state.yields.entry(table.to_owned()).or_default();
        *count += 1;
        *count
    }

    /// Returns a warning for each read that delays a concurrent index build.
    pub fn warnings(&self) -> Vec<String> {
        let guards: Vec<_> = self.0.lock().guards.iter().filter_map(Weak::upgrade).collect();
        guards.iter().filter_map(|guard| guard.warning()).collect()
    }
}

/// Starts the guard's loop, which runs on the server.
async fn start_loop(target: &Target, name: &GuardedName) -> Result<LockGuard, SourceError> {
    let guard = Box::pin(LockGuard::start(target, name, Duration::ZERO)).await;
    guard.map_err(|failure| failure.to_source_error(&target.label()))
}

impl ReadGuard {
    /// Returns the process to which the session has given way. If there is none, this also restarts
    /// a guard that has stopped.
    pub async fn yielded_to(&self, sql: &mut Sql) -> Result<Option<i32>, SourceError> {
        let mut guard = self.guard.lock().await;
        // The guard's report comes over another connection, and may arrive after the session's end.
        if guard.yielded_to(sql).is_none() && !sql.is_alive() {
            tokio::time::sleep(GUARD_REPORT_WAIT).await;
        }
        let process = guard.yielded_to(sql);
        if process.is_none() && !guard.is_running() {
            *guard = start_loop(&self.target, &self.name).await?;
        }
        Ok(process)
    }

    /// Returns the error for a read that has given way, and cannot resume.
    pub fn restart_error(&self, table: &str, process: i32, obstacle: Option<&str>) -> SourceError {
        let count = self.all.count_yield(table);
        let mut message =
            format!("the {} of table {table} yielded its lock to process {process}", self.purpose);
        if count > 1 {
            message += &format!(", and has yielded {count} times in a row");
        }
        if let Some(obstacle) = obstacle {
            message += &format!("; it cannot resume, because {obstacle}");
        }
        let problem = self.target.label().problem(Kind::ReadYielded, message).with_table(table);
        SourceError::Retry(problem.with_remedy(
            "it must start again; if that keeps happening, pause whatever locks the table \
             exclusively",
        ))
    }

    /// Records that a table was read completely, which resets its count of yields.
    pub fn note_finished(&self, table: &str) {
        self.all.0.lock().yields.remove(table);
    }

    fn warning(&self) -> Option<String> {
        let process = self.guard.try_lock().ok()?.delayed_build()?;
        Some(format!(
            "a {} delays the concurrent index build of process {process} at {} until it has \
             finished; queries are not blocked",
            self.purpose,
            self.target.name()
        ))
    }
}
