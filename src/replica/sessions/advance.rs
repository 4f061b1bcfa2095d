//! The update of `untorn.progress` with which every group of decisions begins.

use super::take_over::{Owner, ProgressRow, to_bigint};
use tokio_postgres::types::ToSql;
use untorn_core::record::LogPosition;

pub(crate) struct Advance {
    log_id: String,
    epoch: i64,
    has_started: bool,
    from: i64,
    to: i64,
    /// A JSON object with the WAL position of each source server that has a commit in the group.
    sources: String,
}

impl Advance {
    /// It matches no row if the server has another owner or position. Nothing may be written then.
    pub(crate) const SQL: &str = include_str!("advance.sql");

    pub(crate) fn new(owner: &Owner, from: ProgressRow, to: LogPosition, sources: String) -> Self {
        Self {
            log_id: owner.log_id.clone(),
            epoch: to_bigint(owner.epoch.0),
            has_started: from.started,
            from: to_bigint(from.position.0),
            to: to_bigint(to.0),
            sources,
        }
    }

    pub(crate) fn parameters(&self) -> Vec<&(dyn ToSql + Sync)> {
        let Self { log_id, epoch, has_started, from, to, sources } = self;
        vec![to, sources, log_id, epoch, from, has_started]
    }
}
