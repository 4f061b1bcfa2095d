//! The admin calls that wait for WAL positions of the source servers: taking a cut for backups,
//! promoting the replica, and waiting until a commit is visible.
//!
//! The applier does the work. These functions set the deadlines and convert the results for gRPC.

use super::inspect::Inspect;
use crate::limits::CALL_WAIT_MAX;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use untorn_api::proto::admin as proto;
use untorn_applier::{Inspector, ServerCut};
use untorn_core::limits::CONNECT_TIMEOUT;

/// Takes a consistent cut for backups: a position on every source server, such that no transaction
/// is split.
pub(super) async fn cut(
    inspect: &dyn Inspect,
    request: proto::CutRequest,
) -> Result<proto::CutResponse, Status> {
    let deadline = deadline(request.timeout_ms);
    let applier = applier(inspect)?;
    let cut = applier.backup_cut(!request.no_archive_wait, deadline);

    // The cut normally reports its own timeout. This later timeout covers a request that never
    // returns, so that periodic calls do not pile up.
    let Ok(cut) = timeout_at(deadline + CONNECT_TIMEOUT, cut).await else {
        return Err(Status::failed_precondition(
            "the leader or a source server did not respond in time; see untorn status",
        ));
    };
    let cut = cut.map_err(|error| Status::failed_precondition(error.to_string()))?;
    let servers = cut.servers.into_iter().map(|ServerCut { name, cut, beyond }| proto::ServerCut {
        name,
        position: cut.position,
        commit: cut.commit,
        wal_through: beyond.position,
        system_identifier: beyond.system_identifier,
        timeline: beyond.timeline,
        database: beyond.database,
        database_oid: beyond.database_oid,
    });
    Ok(proto::CutResponse {
        time_micros: cut.time.micros(),
        servers: servers.collect(),
        partial: Vec::new(),
    })
}

/// Promotes the replica, or reports what that would lose.
pub(super) async fn promote(
    inspect: &dyn Inspect,
    request: proto::PromoteRequest,
) -> Result<proto::PromoteResponse, Status> {
    // A problem about a table or a transaction is a known difference from the sources.
    let differences = async {
        let problems = inspect.status().await.problems.into_iter();
        problems
            .filter(|problem| problem.table.is_some() || problem.transaction.is_some())
            .map(|problem| problem.description())
            .collect()
    };
    let limit = deadline(request.timeout_ms) - Instant::now();
    let report = applier(inspect)?.promote(request, differences, limit).await;
    report.map_err(|problem| Status::failed_precondition(problem.to_string()))
}

/// Waits until readers see each of the requested positions. All share one deadline.
pub(super) async fn wait_for(
    inspect: &dyn Inspect,
    request: proto::WaitForRequest,
) -> Result<(), Status> {
    let deadline = deadline(request.timeout_ms);
    for proto::ServerPosition { server, position } in request.positions {
        applier(inspect)?
            .wait_for(&server, position, deadline)
            .await
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
    }
    Ok(())
}

fn applier(inspect: &dyn Inspect) -> Result<Inspector, Status> {
    inspect.applier().map_err(|error| Status::failed_precondition(error.to_string()))
}

/// Returns the deadline of a call. A timeout of 0 requests the maximum.
fn deadline(timeout_ms: u64) -> Instant {
    let timeout = match timeout_ms {
        0 => CALL_WAIT_MAX,
        millis => Duration::from_millis(millis).min(CALL_WAIT_MAX),
    };
    Instant::now() + timeout
}
