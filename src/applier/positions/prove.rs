//! Proves up to which time a server's commits are visible, for `untorn status --wait`.
//!
//! Each table check has a time, and a flush position that the server reported at that time or
//! later. Once that position is visible on the replica, so is everything flushed before that time.
//!
//! A stream's lag is no such proof: it depends on the server's clock, and misses commits that are
//! on their way from the socket to the leader.

use super::wait::until_visible;
use crate::inspector::LeaderView;
use crate::pull::StreamContext;
use crate::table_check::TableChecks;
use tokio::sync::watch;
use untorn_api::source::SourceError;
use untorn_core::problem::Kind;
use untorn_core::record::HybridTime;

/// Keeps a stream's entry in `TableChecks::visible_as_of` current. Checks that finish during a
/// proof are skipped, except for the latest. Returns only when the leader has exited.
pub(crate) async fn prove_visible(
    view: &LeaderView,
    context: &StreamContext,
    checks: &watch::Sender<TableChecks>,
) -> Option<()> {
    let name = context.name.as_str();
    let latest = |checks: &TableChecks| {
        let check = checks.streams.get(name)?;
        Some((check.as_of, check.flushed.term))
    };
    let mut updates = checks.subscribe();
    let mut handled = HybridTime::MIN;

    // The count of requested checks at the last flush. `None` makes the first proof flush, because
    // a request may have arrived before this applier existed.
    let mut flushed_for = None;
    loop {
        let is_new = |checks: &TableChecks| latest(checks).is_some_and(|(at, _)| at != handled);
        let (as_of, flushed) = latest(&*updates.wait_for(is_new).await.ok()?)?;

        // An asynchronous commit lies beyond the flush position. Flushing may write to the source,
        // so it is done only on request.
        let request = Some(context.checks_requested());
        let mut target = flushed;
        if request != flushed_for
            && let Some(wal) = context.source.wal()
        {
            match wal.flush().await.map_err(SourceError::into_problem) {
                Ok(end) => target = target.max(end),
                // untorn lacks the privilege to flush, so the proof covers only flushed commits.
                Err(problem) if problem.kind == Kind::SourcePrivilege => {}
                Err(_) => {
                    // Try again with the next check.
                    handled = as_of;
                    continue;
                }
            }
        }

        // After a failover or an upgrade, the server may continue from a lower position, and not
        // reach `target`. The proof then starts over.
        let is_lower = |checks: &TableChecks| {
            latest(checks).is_some_and(|(at, position)| at != as_of && position < target)
        };
        tokio::select! {
            biased;
            visible = until_visible(view, name, target) => visible.ok()?,
            _ = updates.wait_for(is_lower) => continue,
        }
        flushed_for = request;
        handled = as_of;
        checks.send_modify(|checks| {
            checks.visible_as_of.insert(name.to_owned(), as_of);
        });
    }
}
