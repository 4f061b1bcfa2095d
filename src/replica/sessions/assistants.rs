//! The additional sessions in which `apply::overlap` writes a backlog, beside the owner's session.
//! Each of their transactions updates the progress row, and a new owner terminates them
//! (rule "fencing").

use super::session::ReplicaSession;
use crate::limits::{
    ASSISTANTS_IDLE_MAX, ASSISTANTS_PAUSE, ASSISTED_ROWS_PER_TABLE, REPLICA_GROUP_ROWS,
};
use futures::future::join_all;
use std::time::Instant;
use tracing::debug;
use untorn_pg_client::Target;

/// A pool of assistant sessions, which are opened on demand.
#[derive(Default)]
pub(crate) struct Assistants {
    idle: Vec<ReplicaSession>,
    used_at: Option<Instant>,
    failed_at: Option<Instant>,
    /// The rows of the current backlog that the owner's session has written alone.
    backlog_rows: u64,
    /// The number of tables in the last of those groups.
    tables: u64,
}

impl Assistants {
    /// Whether an error has recently shown that groups are better applied one by one.
    pub(crate) fn are_paused(&self) -> bool {
        self.failed_at.is_some_and(|time| time.elapsed() < ASSISTANTS_PAUSE)
    }

    /// Records a group that the owner's session has written alone. A small one ends a backlog.
    pub(crate) fn note_group(&mut self, rows: u64, tables: usize) {
        let is_backlog = rows >= REPLICA_GROUP_ROWS as u64 / 8;
        self.backlog_rows = if is_backlog { self.backlog_rows + rows } else { 0 };
        self.tables = tables as u64;
    }

    /// Whether the backlog is long enough for new sessions, each of which has to plan the
    /// statements of every table.
    pub(crate) fn are_worthwhile(&self) -> bool {
        let rows = self.backlog_rows + REPLICA_GROUP_ROWS as u64;
        !self.idle.is_empty() || rows >= self.tables * ASSISTED_ROWS_PER_TABLE
    }

    pub(crate) fn pause(&mut self) {
        self.failed_at = Some(Instant::now());
    }

    /// Takes all idle sessions, and opens more until there are `count`. Returns fewer if the server
    /// refuses connections. `durable` selects synchronous commits.
    pub(crate) async fn take(
        &mut self,
        count: usize,
        target: &Target,
        durable: bool,
    ) -> Vec<ReplicaSession> {
        let mut sessions = std::mem::take(&mut self.idle);
        sessions.retain_mut(|session| session.sql.is_alive());
        let missing = sessions.len()..count;
        let opening = missing.map(|_| ReplicaSession::open_assistant(target, durable));
        for result in join_all(opening).await {
            match result {
                Ok(session) => sessions.push(session),
                Err(failure) => {
                    debug!(cause = failure.message, "could not open another session for a backlog");
                    self.pause();
                }
            }
        }
        sessions
    }

    pub(crate) fn give_back(&mut self, sessions: Vec<ReplicaSession>) {
        self.idle = sessions;
        self.used_at = Some(Instant::now());
    }

    pub(crate) fn close_if_unused(&mut self) {
        if self.used_at.is_some_and(|time| time.elapsed() >= ASSISTANTS_IDLE_MAX) {
            self.close();
        }
    }

    pub(crate) fn close(&mut self) {
        self.idle.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_tables_get_assistants_only_in_a_long_backlog() {
        let mut assistants = Assistants::default();
        assistants.note_group(10, 2);
        assert!(assistants.are_worthwhile());
        for group in 1..20 {
            assistants.note_group(8_192, 60);
            assert_eq!(assistants.are_worthwhile(), group >= 14, "{group}");
        }
        assistants.note_group(100, 60);
        assert!(!assistants.are_worthwhile());
    }
}
