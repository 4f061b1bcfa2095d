//! The update of `untorn.progress` with which every group of decisions begins.
//!
//! It commits together with the group's rows, and succeeds only if the row still has the expected
//! owner and position. So no group is applied twice, or by an owner that has been replaced.

use super::take_over::{Owner, ProgressRow, to_bigint};
use tokio_postgres::types::ToSql;
use untorn_core::record::LogPosition;
use untorn_pg_client::literal;

/// The values with which one group compares and sets the progress row.
pub(crate) struct Advance {
    log_id: String,
    epoch: i64,
    /// The expected value of `started`, which is false until the first cut.
    has_started: bool,
    /// The position that the server must be at.
    from: i64,
    /// The position that the server advances to.
    to: i64,
    /// A JSON object with the WAL position of each source server that has a commit in the group.
    sources: String,
    /// The result of [`crate::follow::LOGINS`] without which a pipeline must not commit.
    pub(crate) logins: Option<i64>,
}

impl Advance {
    /// The UPDATE statement. It matches no row if the server has another owner or position. Nothing
    /// may be written then. The sources' positions only increase, because an old PREPARE may commit
    /// after later transactions.
    pub(crate) const SQL: &str = include_str!("advance.sql");

    pub(crate) fn new(owner: &Owner, from: ProgressRow, to: LogPosition, sources: String) -> Self {
        Self {
            log_id: owner.log_id.clone(),
            epoch: to_bigint(owner.epoch.0),
            has_started: from.started,
            from: to_bigint(from.position.0),
            to: to_bigint(to.0),
            sources,
            logins: None,
        }
    }

    pub(crate) fn expecting_logins(self, logins: Option<i64>) -> Self {
        Self { logins, ..self }
    }

    /// Returns the statement with its values, so that it can share a message with BEGIN.
    pub(crate) fn to_sql(&self) -> String {
        let Self { log_id, epoch, has_started, from, to, sources, .. } = self;
        let values = [
            to.to_string(),
            literal(sources),
            literal(log_id),
            epoch.to_string(),
            from.to_string(),
            has_started.to_string(),
        ];
        // Each parameter occurs once, and they are in order.
        let mut pieces = Self::SQL.split('$');
        let mut sql = pieces.next().unwrap_or_default().to_owned();
        for (value, piece) in values.iter().zip(pieces) {
            sql += value;
            sql += piece.trim_start_matches(char::is_numeric);
        }
        sql
    }

    pub(crate) fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        let Self { log_id, epoch, has_started, from, to, sources, .. } = self;
        vec![to, sources, log_id, epoch, from, has_started]
    }
}
