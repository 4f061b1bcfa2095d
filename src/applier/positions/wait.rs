//! Waits for a source position on behalf of a reader that asks the daemon.

use super::poll_positions;
use crate::Inspector;
use crate::inspector::LeaderView;
use crate::limits::{POSITIONS_FLUSH_AFTER, POSITIONS_POLL_INTERVAL, POSITIONS_WRITE_EVERY};
use crate::pull::StreamContext;
use std::sync::Arc;
use tokio::time::{Instant, sleep, sleep_until};
use untorn_api::source::wal::Wal;
use untorn_core::pg_text::lsn::lsn;

impl Inspector {
    /// Waits until reads at `safe` and `latest` see every commit of a server up to a position. The
    /// name may be empty if there is only one server.
    ///
    /// # Errors
    /// The server does not exist or has not written that position, or the deadline has passed.
    pub async fn wait_for(
        &self,
        server: &str,
        position: u64,
        deadline: Instant,
    ) -> Result<(), String> {
        let view = self.leader_view()?;
        let StreamContext { name, source, .. } = &*self.named(server)?;
        let wal = source.wal().ok_or_else(|| {
            format!("{name} is not a PostgreSQL server, and has no WAL positions")
        })?;
        let requested = lsn(position);
        tokio::select! {
            biased;
            result = until_visible(view, name, position) => result,
            end = wal_ends_before(wal, position) => Err(format!(
                "the WAL of {name} ends at {}, before {requested}; specify the server that the \
                 position is from",
                lsn(end)
            )),
            () = sleep_until(deadline) => Err(format!(
                "the replica did not reach {requested} of {name} in time; see untorn status, or \
                 raise --timeout"
            )),
        }
    }

    fn named(&self, server: &str) -> Result<Arc<StreamContext>, String> {
        let is_only = server.is_empty() && self.streams.iter().count() == 1;
        self.streams.iter().find(|context| is_only || context.name == server).ok_or_else(|| {
            let names: Vec<_> = self.streams.iter().map(|context| context.name.clone()).collect();
            let what = if server.is_empty() {
                "the position does not specify a server".into()
            } else {
                format!("source server {server:?} does not exist")
            };
            format!("{what}; specify SERVER=LSN with one of {names:?}")
        })
    }
}

pub(super) async fn until_visible(
    view: &LeaderView,
    name: &str,
    position: u64,
) -> Result<(), String> {
    let started_at = Instant::now();
    let point = loop {
        match poll_positions(&view.leader).await? {
            (Some((point, visible)), _) if visible.get(name) >= Some(&position) => break point,
            // Back off, because many readers may be waiting during an outage.
            (_, pause) => {
                sleep(pause + (started_at.elapsed() / 20).min(POSITIONS_WRITE_EVERY)).await
            }
        }
    };
    let tablets = view.reader.tablets.named();
    while !(view.reader.safe().is_ok_and(|safe| safe.time >= point.time)
        && tablets.iter().all(|tablet| tablet.leader.is_visible_through(point.position)))
    {
        sleep(POSITIONS_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Makes the server flush its WAL if the wait takes long. Returns the end of the WAL if that is
/// before the position, and otherwise never returns.
async fn wal_ends_before(wal: &dyn Wal, position: u64) -> u64 {
    loop {
        sleep(POSITIONS_FLUSH_AFTER).await;
        match wal.flush().await {
            Ok(end) if end < position => return end,
            Ok(_) => return std::future::pending().await,
            // The stream reports the server's problem.
            Err(_) => sleep(POSITIONS_WRITE_EVERY).await,
        }
    }
}
