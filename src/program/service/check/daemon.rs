//! `untorn check --daemon`: asks a daemon on another machine whether it replicates.

use crate::limits::HEALTH_POLL_INTERVAL;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::transport::Uri;
use untorn_control::admin::summary::Summary;
use untorn_control::config::value::{self, Vars};
use untorn_control::config::{DaemonConfig, ReplicaConfig, SourceConfig};
use untorn_control::status::replication::ReplicationState;

/// The verdict on a daemon, with a description of its state.
pub(super) enum DaemonHealth {
    Healthy(String),
    Unhealthy(String),
}

/// Waits until the leader among the daemons at `url` is replicating or copying without a problem.
/// After the timeout, returns the last answer.
pub(super) async fn until_healthy(url: &Uri, timeout: Duration) -> DaemonHealth {
    let started_at = Instant::now();
    loop {
        let health = ask(url).await;
        if matches!(health, DaemonHealth::Healthy(_)) || started_at.elapsed() >= timeout {
            return health;
        }
        sleep(HEALTH_POLL_INTERVAL).await;
    }
}

/// Asks the daemons at a metrics address once, and judges by their leader's state.
async fn ask(url: &Uri) -> DaemonHealth {
    let summaries = match Summary::fetch_all(url).await {
        Ok(summaries) => summaries,
        Err(cause) => {
            return DaemonHealth::Unhealthy(format!("no daemon responds at {url}: {cause}"));
        }
    };

    // Several daemons may respond. A standby's state counts only if none of them leads.
    let leader = summaries.iter().min_by_key(|summary| match summary.state {
        Some(ReplicationState::Standby) => 1,
        Some(_) => 0,
        None => 2,
    });
    let Some(leader) = leader else {
        return DaemonHealth::Unhealthy(format!("no daemon responds at {url}"));
    };

    let problems = summaries.iter().flat_map(|summary| &summary.problems);
    let problems: String = problems.map(|problem| format!("; {problem}")).collect();
    let text = format!("the daemon reports: {}{problems}", leader.headline);
    match leader.state {
        Some(ReplicationState::Copying) => DaemonHealth::Healthy(text),
        Some(ReplicationState::Running) if problems.is_empty() => DaemonHealth::Healthy(text),
        _ => DaemonHealth::Unhealthy(text),
    }
}

/// Returns the configuration without the servers that only the daemon can reach.
///
/// A loopback address means the daemon's machine, not this one. If any server of the source or the
/// replica has such an address, that whole side is omitted.
pub(super) fn reachable_from_here(config: &DaemonConfig, vars: &Vars) -> DaemonConfig {
    let is_local = |url: &str| match value::postgres_url(url, vars) {
        Ok(parts) => parts.loopback,
        Err(_) => value::http_host(url).is_ok_and(|host| value::is_loopback(&host)),
    };
    let has_local_source = match &config.source {
        SourceConfig::Postgres(source) => {
            source.tablets.iter().any(|server| is_local(server.url.expose()))
        }
        SourceConfig::Cdc(tablets) => {
            tablets.iter().flat_map(|server| &server.urls).any(|url| is_local(url))
        }
        SourceConfig::None => false,
    };
    let has_local_replica = match &config.replica {
        ReplicaConfig::Postgres(replica) => {
            replica.servers.iter().any(|server| is_local(server.url.expose()))
        }
        ReplicaConfig::Grpc(tablets) => tablets.iter().any(|server| is_local(&server.url)),
        ReplicaConfig::Embedded { .. } => false,
    };

    let mut config = config.clone();
    if has_local_source {
        config.source = SourceConfig::None;
    }
    if has_local_replica {
        // A configuration must have a replica, and an embedded one has no server to check.
        config.replica = ReplicaConfig::Embedded { tablet_count: 1 };
    }
    config
}
