//! What Kubernetes cannot do for a daemon by itself: send clients to the leader, upgrade the
//! tablet servers first, and pass the files of `untorn init` from a job to the daemon's pod.

mod api;
mod secret;

pub use secret::StoredSecret;

use crate::admin::Inspect;
use crate::admin::notices::Notices;
use crate::admin::summary::Summary;
use crate::limits::{LEADER_SERVICE_INTERVALS, SUMMARY_TIMEOUT};
use crate::standby::version_numbers;
use api::{Refusal, Verb};
use axum::http::Uri;
use serde_json::{Value, json};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::time::sleep;
use untorn_core::problem::Problem;

/// A Service whose selector the leader points at its own pod. Readiness cannot select the leader,
/// because a rolling upgrade needs a standby to be ready.
pub struct LeaderService {
    pub name: String,
    pub pod: String,
    /// The directory with the service account's `token`, `ca.crt` and `namespace`.
    pub account: PathBuf,
}

impl LeaderService {
    /// Sets the selector whenever this daemon leads. That is repeated, because a former leader may
    /// set it once more before it learns of its successor.
    pub async fn run(self, daemon: Arc<dyn Inspect>, notices: Notices) {
        let (as_standby, as_leader) = LEADER_SERVICE_INTERVALS;
        loop {
            let is_leader = daemon.applier().is_ok_and(|applier| applier.epoch().is_some());
            let failure = if is_leader { self.select().await.err() } else { None };
            let problem = failure.map(|cause| {
                Problem::from(format!(
                    "could not point Service {} at the leader: {cause}",
                    self.name
                ))
                .with_remedy("let this pod reach the Kubernetes API, and patch that Service")
            });
            notices.set("leader service", Vec::from_iter(problem));
            sleep(if is_leader { as_leader } else { as_standby }).await;
        }
    }

    async fn select(&self) -> Result<Value, Refusal> {
        let patch = json!({"spec": {"selector": {"statefulset.kubernetes.io/pod-name": self.pod}}});
        api::request(&self.account, &format!("services/{}", self.name), Verb::Merge(patch)).await
    }
}

/// Waits while a tablet server behind this metrics address runs an older version. One that does not
/// respond is not waited for: it will start with the new version.
pub async fn wait_for_tablet_servers(url: &Uri) {
    let own = version_numbers(env!("CARGO_PKG_VERSION"));
    let is_older = |summary: &Option<Summary>| {
        summary.as_ref().is_none_or(|summary| version_numbers(&summary.version) < own)
    };
    while Summary::fetch_all(url).await.is_ok_and(|summaries| summaries.iter().any(is_older)) {
        tracing::info!(%url, "waiting until the tablet servers have been upgraded");
        sleep(SUMMARY_TIMEOUT).await;
    }
}
