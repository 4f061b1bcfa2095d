//! Orders a rolling upgrade: a daemon starts only after its tablet servers have been upgraded.

use crate::admin::summary::Summary;
use crate::limits::SUMMARY_TIMEOUT;
use crate::standby::version_numbers;
use axum::http::Uri;
use tokio::time::sleep;

/// Waits while any tablet server behind this metrics address runs an older version. Servers that do
/// not respond are ignored, because they will start with the new version.
pub async fn wait_for_tablet_servers(url: &Uri) {
    let own = version_numbers(env!("CARGO_PKG_VERSION"));
    let is_older = |summary: &Summary| version_numbers(&summary.version) < own;
    while Summary::fetch_all(url).await.is_ok_and(|summaries| summaries.iter().any(is_older)) {
        tracing::info!(%url, "waiting until the tablet servers have been upgraded");
        sleep(SUMMARY_TIMEOUT).await;
    }
}
