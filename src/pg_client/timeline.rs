//! Detects that a standby has taken a server's place. A promotion starts a new WAL timeline, so
//! each new session's timeline is compared with that of the first session.
//!
//! An asynchronous standby may lack the last commits. A process that keeps its state on that server
//! then knows more than is stored, and must write nothing until it has read that state again.

use crate::{Failure, Sql};
use std::sync::Arc;
use tokio::sync::SetOnce;

/// A query for the server's WAL timeline, which every promotion increases. The result has eight
/// hexadecimal digits, so timelines can be compared as strings.
pub const TIMELINE: &str =
    "SELECT pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 8)";

/// The timeline of the first session at a server, shared among clones. All values compare as equal,
/// so that they do not affect the comparison of configurations.
#[derive(Clone, Debug, Default)]
pub struct PinnedTimeline(Arc<Timelines>);

#[derive(Debug, Default)]
struct Timelines {
    first: std::sync::OnceLock<u32>,
    /// Set once a session has found a later one.
    failed_over: SetOnce<()>,
}

impl PartialEq for PinnedTimeline {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for PinnedTimeline {}

impl PinnedTimeline {
    /// Rejects a new session unless it is on the timeline of the first one.
    pub async fn check(&self, sql: &Sql) -> Result<(), Failure> {
        let query = format!("{TIMELINE} WHERE NOT pg_catalog.pg_is_in_recovery()");
        let Some(text) = sql.shared_text(&query).await? else {
            // A session at a standby would survive the standby's promotion without another check.
            return match self.0.first.get() {
                Some(_) => Err(Failure::connection("the server is a standby")),
                None => Ok(()),
            };
        };
        let timeline = u32::from_str_radix(&text, 16).map_err(Failure::connection)?;
        let first = *self.0.first.get_or_init(|| timeline);
        if timeline > first {
            self.0.failed_over.set(()).ok();
        }
        if timeline == first {
            return Ok(());
        }
        Err(Failure::connection(format!("the server is on timeline {timeline} instead of {first}")))
    }

    /// Waits until a session has been rejected because of a later timeline.
    pub async fn until_failed_over(&self) {
        self.0.failed_over.wait().await;
    }
}
