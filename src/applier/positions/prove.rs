//! Proves up to which time a server's commits are visible, for `untorn status --wait`.
//!
//! The lag cannot prove that: it depends on the server's clock, and misses commits that are on their
//! way from the socket to the leader.

use super::wait::until_visible;
use crate::inspector::LeaderView;
use crate::pull::StreamContext;
use crate::table_check::TableChecks;
use tokio::sync::watch;
use untorn_core::record::HybridTime;

/// Records the time of a stream's table check once its flush position is visible, and continues
/// with the latest check. Returns when the leader has exited.
pub(crate) async fn prove_visible(
    view: &LeaderView,
    context: &StreamContext,
    checks: &watch::Sender<TableChecks>,
) -> Option<()> {
    let name = context.name.as_str();
    let latest = |checks: &TableChecks| checks.streams.get(name).map(|c| (c.as_of, c.flushed.term));
    let mut updates = checks.subscribe();
    let mut proved = HybridTime::MIN;
    // The first proof always flushes, because a request may have arrived before this applier existed.
    let mut flushed_for = None;
    loop {
        let is_new = |checks: &TableChecks| latest(checks).is_some_and(|(at, _)| at != proved);
        let (as_of, flushed) = latest(&*updates.wait_for(is_new).await.ok()?)?;

        // An asynchronous commit lies beyond the flush position. Flushing may write to the source,
        // so it is done only on request. If it fails, the next proof tries again.
        let request = Some(context.checks_requested());
        let wal_end = match context.source.wal() {
            Some(wal) if request != flushed_for => wal.flush().await.ok(),
            _ => None,
        };
        let target = flushed.max(wal_end.unwrap_or_default());

        // After a failover or an upgrade, the server may continue from a lower position.
        let is_lower = |checks: &TableChecks| {
            latest(checks).is_some_and(|(at, position)| at != as_of && position < target)
        };
        tokio::select! {
            biased;
            visible = until_visible(view, name, target) => visible.ok()?,
            _ = updates.wait_for(is_lower) => continue,
        }
        if wal_end.is_some() {
            flushed_for = request;
        }
        proved = as_of;
        checks.send_modify(|checks| _ = checks.visible_as_of.insert(name.to_owned(), as_of));
    }
}
