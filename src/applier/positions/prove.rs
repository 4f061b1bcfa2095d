//! Proves up to which time a server's commits are visible, for `untorn status --wait`.
//!
//! The lag cannot prove that: it depends on the server's clock, and misses commits that are on their
//! way from the socket to the leader.

use super::wait::until_visible;
use crate::inspector::LeaderView;
use crate::table_check::TableChecks;
use tokio::sync::watch;
use untorn_core::record::HybridTime;

/// Records the time of a stream's table check once its flush position is visible, and continues
/// with the latest check. Returns when the leader has exited.
pub(crate) async fn prove_visible(
    view: &LeaderView,
    name: &str,
    checks: &watch::Sender<TableChecks>,
) -> Option<()> {
    let latest = |checks: &TableChecks| checks.streams.get(name).map(|c| (c.as_of, c.flushed));
    let (mut updates, mut proved) = (checks.subscribe(), HybridTime::MIN);
    loop {
        let is_new = |checks: &TableChecks| latest(checks).is_some_and(|(at, _)| at != proved);
        let (as_of, flushed) = latest(&*updates.wait_for(is_new).await.ok()?)?;
        // After a failover or an upgrade, the server may continue from a lower position.
        let is_lower = |checks: &TableChecks| latest(checks).is_some_and(|(_, at)| at < flushed);
        tokio::select! {
            biased;
            visible = until_visible(view, name, flushed.term) => visible.ok()?,
            _ = updates.wait_for(is_lower) => continue,
        }
        proved = as_of;
        checks.send_modify(|checks| _ = checks.visible_as_of.insert(name.to_owned(), as_of));
    }
}
