//! Takes a consistent cut for backups, on request of the admin API.
//!
//! A *cut* is a WAL position on each source server, such that a two-phase transaction with a commit
//! inside the cut also has every PREPARE inside it. This module *marks* every server's WAL twice,
//! which means that it obtains the WAL's current end. Once the streams have passed the second
//! marks, the coordinator finds a cut between the two.
//! `src/protocol/core/coordinator/transactions/backup_cut.rs` explains why such a cut exists.
//! While it may split a marked or ambiguous transaction, new marks are tried.

use super::leader::{LeaderCommand, LeaderHandle};
use super::{Inspector, NotLeader};
use crate::limits::{CUT_POLL_INTERVAL, CUT_RETRY_INTERVAL};
use crate::pull::StreamContext;
use futures::future::join_all;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout_at};
use untorn_api::leader::LeaderError;
use untorn_api::source::SourceError;
use untorn_api::source::wal::{Wal, WalPoint};
use untorn_core::coordinator::{Coordinator, CutBounds, CutObstacle, StartPhase, StreamCut};
use untorn_core::record::{HybridTime, OpId, SourceTabletId};

/// Why no cut could be taken.
#[derive(Debug, thiserror::Error)]
pub enum CutError {
    #[error(transparent)]
    NotLeader(#[from] NotLeader),
    #[error(transparent)]
    Leader(#[from] LeaderError),
    #[error("a cut requires PostgreSQL servers in [source] of the leader's configuration")]
    NoWal,
    #[error("not ready: {server} is still starting; wait with untorn status --wait")]
    Starting { server: String },
    #[error("another cut is in progress; see untorn status")]
    InProgress,
    #[error("{server} restarted during the cut; run the command again")]
    Restarted { server: String },
    #[error("found no safe cut before --timeout: {0}")]
    Unsafe(CutObstacle),
    #[error("timed out reading {server} up to the cut; see untorn status, or raise --timeout")]
    TimedOut { server: String },
    /// The error of each server that failed.
    #[error("{}", one_per_line(.0))]
    Sources(Vec<SourceError>),
}

fn one_per_line(errors: &[SourceError]) -> String {
    errors.iter().map(SourceError::to_string).collect::<Vec<_>>().join("\n")
}

/// The positions to which the servers' backups can be restored together.
pub struct BackupCut {
    /// The cut contains everything that had committed by this time.
    pub time: HybridTime,
    pub servers: Vec<ServerCut>,
}

/// One server's part of a [`BackupCut`].
pub struct ServerCut {
    pub name: String,
    pub cut: StreamCut,
    /// A record after the cut. Recovery must read one to know that it has reached the cut.
    pub beyond: WalPoint,
}

/// A source server whose stream has started, so that it can take part in a cut.
struct ServerToCut<'a> {
    stream: SourceTabletId,
    name: &'a str,
    wal: &'a dyn Wal,
}

/// Makes the leader retain transactions that it would garbage-collect. Retention ends when the
/// guard is dropped, even if the client disconnects.
struct RetentionGuard<'a>(&'a LeaderHandle);

impl Drop for RetentionGuard<'_> {
    fn drop(&mut self) {
        // If the leader's queue is full, the leader stops retaining when it reaches its limit.
        self.0.try_send(LeaderCommand::RetainFinished(false));
    }
}

impl Inspector {
    /// Takes a cut that contains everything committed before the call. If `archived` is set, also
    /// waits until the WAL is archived.
    ///
    /// # Errors
    /// The error says why there is no cut and what to do.
    pub async fn backup_cut(
        &self,
        archived: bool,
        deadline: Instant,
    ) -> Result<BackupCut, CutError> {
        let view = self.leader_view()?;
        let streams: Vec<_> = self.streams.iter().collect();
        let servers = self.servers_to_cut(&streams).await?;

        // Check archiving first, so that a misconfigured server fails the command at once.
        if archived {
            let checks = servers.iter().map(|server| server.wal.check_archiving());
            collect_results(join_all(checks).await)?;
        }

        // Wait for any backlog to be read first, so that its transactions need not be retained.
        self.until_passed(&servers, &marks(&servers).await?, deadline).await?;

        let cut = {
            // The leader has a single flag for retention, so only one cut can be taken at a time.
            let lock = timeout_at(deadline, view.cut_lock.lock()).await;
            let _lock = lock.map_err(|_| CutError::InProgress)?;
            let _retention = RetentionGuard(&view.leader);
            self.first_safe_cut(&view.leader, &servers, deadline).await?
        };
        if archived {
            let archives = servers
                .iter()
                .zip(&cut.servers)
                .map(|(server, cut)| server.wal.wait_for_archive(&cut.beyond, deadline));
            collect_results(join_all(archives).await)?;
        }
        Ok(cut)
    }

    /// Takes cuts until one splits no transaction.
    async fn first_safe_cut(
        &self,
        leader: &LeaderHandle,
        servers: &[ServerToCut<'_>],
        deadline: Instant,
    ) -> Result<BackupCut, CutError> {
        let mut last_obstacle = None;
        loop {
            leader.send(LeaderCommand::RetainFinished(true)).await;
            match self.cut_between_marks(servers, deadline).await {
                Err(CutError::Unsafe(obstacle)) if Instant::now() < deadline => {
                    last_obstacle = Some(obstacle);
                }
                // The obstacle has used up the time, not the stream.
                Err(error @ CutError::TimedOut { .. }) => {
                    return Err(last_obstacle.map_or(error, CutError::Unsafe));
                }
                result => return result,
            }
            sleep(CUT_RETRY_INTERVAL).await;
        }
    }

    /// Marks every server's WAL twice, and has the leader find a cut between the two marks.
    async fn cut_between_marks(
        &self,
        servers: &[ServerToCut<'_>],
        deadline: Instant,
    ) -> Result<BackupCut, CutError> {
        let time = self.clock.now();

        // Every first mark must precede every second mark, so the two rounds cannot overlap.
        let from = marks(servers).await?;
        let upto = marks(servers).await?;
        for (server, (first, second)) in servers.iter().zip(from.iter().zip(&upto)) {
            if first.cluster != second.cluster {
                return Err(CutError::Restarted { server: server.name.to_owned() });
            }
        }

        // The coordinator can only take into account the transactions that it has received.
        self.until_passed(servers, &upto, deadline).await?;

        let bounds = from.into_iter().zip(&upto).map(|(from, upto)| CutBounds {
            cluster: from.cluster,
            from: from.position,
            upto: upto.position,
        });
        let bounds = servers.iter().map(|server| server.stream).zip(bounds).collect();
        let cut = self.cut_within(bounds, deadline).await?;

        // Both `servers` and `cut` are ordered by stream ID.
        let servers = servers.iter().zip(cut.into_values()).zip(upto);
        let servers = servers.map(|((server, cut), beyond)| ServerCut {
            name: server.name.to_owned(),
            cut,
            beyond,
        });
        Ok(BackupCut { time, servers: servers.collect() })
    }

    /// Has the leader find a cut within these bounds, once it knows the outcomes that it needs.
    async fn cut_within(
        &self,
        bounds: BTreeMap<SourceTabletId, CutBounds>,
        deadline: Instant,
    ) -> Result<BTreeMap<SourceTabletId, StreamCut>, CutError> {
        loop {
            let bounds = bounds.clone();
            match self.query(move |coordinator, _| coordinator.backup_cut(&bounds)).await? {
                Err(CutObstacle::Unended { .. }) if Instant::now() < deadline => {
                    sleep(CUT_RETRY_INTERVAL).await;
                }
                result => return result.map_err(CutError::Unsafe),
            }
        }
    }

    /// Returns every source server, ordered by stream ID.
    async fn servers_to_cut<'s>(
        &self,
        streams: &'s [Arc<StreamContext>],
    ) -> Result<Vec<ServerToCut<'s>>, CutError> {
        let mut servers = Vec::new();
        for context in streams {
            let name = context.name.clone();
            let wal = context.source.wal().ok_or(CutError::NoWal)?;

            // Before its start fence, a stream may lack transactions that were prepared before its
            // slot existed.
            let stream = self.query(move |coordinator, _| {
                let state = coordinator.state();
                let record = state.stream_named(&name)?;
                let has_started =
                    state.commits.start == StartPhase::Complete && record.joining.is_none();
                (has_started && !record.left).then_some(record.stream)
            });
            let Some(stream) = stream.await? else {
                return Err(CutError::Starting { server: context.name.clone() });
            };
            servers.push(ServerToCut { stream, name: &context.name, wal });
        }
        servers.sort_by_key(|server| server.stream);
        if servers.is_empty() { Err(CutError::NoWal) } else { Ok(servers) }
    }

    /// Waits until each server's stream has reached its mark.
    async fn until_passed(
        &self,
        servers: &[ServerToCut<'_>],
        marks: &[WalPoint],
        deadline: Instant,
    ) -> Result<(), CutError> {
        for (&ServerToCut { stream, name, .. }, mark) in servers.iter().zip(marks) {
            let mark = Some(OpId::end_of_term(mark.position));
            let has_passed = move |coordinator: &Coordinator, _| {
                coordinator
                    .state()
                    .stream(stream)
                    .is_some_and(|record| !record.left && coordinator.head(&record.name) >= mark)
            };
            while !self.query(has_passed).await? {
                if Instant::now() >= deadline {
                    return Err(CutError::TimedOut { server: name.to_owned() });
                }
                sleep(CUT_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Marks the current point in every server's WAL.
async fn marks(servers: &[ServerToCut<'_>]) -> Result<Vec<WalPoint>, CutError> {
    collect_results(join_all(servers.iter().map(|server| server.wal.write_point())).await)
}

/// Returns all values, or all errors if there are any.
fn collect_results<T>(results: Vec<Result<T, SourceError>>) -> Result<Vec<T>, CutError> {
    let mut values = Vec::new();
    let mut errors = Vec::new();
    for result in results {
        match result {
            Ok(value) => values.push(value),
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() { Ok(values) } else { Err(CutError::Sources(errors)) }
}
