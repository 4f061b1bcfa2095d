//! `untorn check --daemon`: asks a daemon on another machine whether it replicates.

use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::transport::Uri;
use untorn_daemon::admin::replication::ReplicationState;
use untorn_daemon::admin::summary::Summary;
use untorn_daemon::config::value::{self, Vars};
use untorn_daemon::config::{DaemonConfig, ReplicaConfig, SourceConfig};

/// Waits until the leader among the daemons at `url` is replicating or copying without a problem.
/// Returns its state in either case.
pub(super) async fn until_healthy(url: &Uri, timeout: Duration) -> Result<String, String> {
    let started_at = Instant::now();
    loop {
        let state = ask(url).await;
        if state.is_ok() || started_at.elapsed() >= timeout {
            return state;
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn ask(url: &Uri) -> Result<String, String> {
    let summaries = Summary::fetch_all(url).await;
    let summaries = summaries.map_err(|cause| format!("no daemon responds at {url}: {cause}"))?;
    let summaries: Vec<Summary> = summaries.into_iter().flatten().collect();
    let leader = summaries.iter().min_by_key(|summary| match summary.state {
        Some(ReplicationState::Standby) => 1,
        Some(_) => 0,
        None => 2,
    });
    let leader = leader.ok_or_else(|| format!("the daemon at {url} is an older version"))?;
    let problems = summaries.iter().flat_map(|summary| &summary.problems);
    let problems: String = problems.map(|problem| format!("; {problem}")).collect();
    let text = format!("the daemon reports: {}{problems}", leader.headline);
    match leader.state {
        Some(ReplicationState::Copying) => Ok(text),
        Some(ReplicationState::Running) if problems.is_empty() => Ok(text),
        _ => Err(text),
    }
}

/// Omits the servers on the daemon's own machine, which only the daemon can reach.
pub(super) fn reachable_from_here(config: &DaemonConfig, vars: &Vars) -> DaemonConfig {
    let is_local = |url: &str| match value::postgres_url(url, vars) {
        Ok(parts) => parts.loopback,
        Err(_) => value::http_host(url).is_ok_and(|host| value::is_loopback(&host)),
    };
    let has_local_source = match &config.source {
        SourceConfig::Postgres(source) => {
            source.tablets.iter().any(|one| is_local(one.url.expose()))
        }
        SourceConfig::Cdc(tablets) => {
            tablets.iter().flat_map(|one| &one.urls).any(|url| is_local(url))
        }
        SourceConfig::None => false,
    };
    let has_local_replica = match &config.replica {
        ReplicaConfig::Postgres(replica) => {
            replica.servers.iter().any(|one| is_local(one.url.expose()))
        }
        ReplicaConfig::Grpc(tablets) => tablets.iter().any(|one| is_local(&one.url)),
        ReplicaConfig::Embedded { .. } => false,
    };
    let mut config = config.clone();
    if has_local_source {
        config.source = SourceConfig::None;
    }
    if has_local_replica {
        config.replica = ReplicaConfig::Embedded { tablet_count: 1 };
    }
    config
}
