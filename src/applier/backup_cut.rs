//! Takes a consistent cut for backups. `src/core/coordinator/machine/backup_cut.rs` explains why
//! reading every server's WAL position twice yields such a cut.

use super::Inspector;
use super::leader::{LeaderCommand, LeaderHandle};
use crate::limits::CUT_POLL_INTERVAL;
use crate::pull::StreamContext;
use futures::future::join_all;
use std::sync::Arc;
use tokio::time::{Instant, sleep, timeout_at};
use untorn_api::source::SourceError;
use untorn_api::source::wal::{Wal, WalPoint};
use untorn_core::coordinator::{Coordinator, CutBounds, StartPhase, StreamCut};
use untorn_core::limits::CUT_TRANSACTIONS_MAX;
use untorn_core::record::{HybridTime, OpId, SourceTabletId};

pub struct BackupCut {
    /// The cut contains everything that had committed by this time.
    pub time: HybridTime,
    pub servers: Vec<ServerCut>,
    /// IDs of marked transactions that the cut contains only in part.
    pub partial: Vec<String>,
}

pub struct ServerCut {
    pub name: String,
    pub cut: StreamCut,
    /// A record after the cut. Recovery must read one to know that it has reached the cut.
    pub beyond: WalPoint,
}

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
    /// A message that says why there is no cut and what to do.
    pub async fn backup_cut(&self, archived: bool, deadline: Instant) -> Result<BackupCut, String> {
        let view = self.leader_view()?;
        let streams: Vec<_> = self.streams.iter().collect();
        let servers = self.servers_to_cut(&streams).await?;
        if archived {
            collect_results(
                join_all(servers.iter().map(|server| server.wal.check_archiving())).await,
            )?;
        }
        // Wait for any backlog to be read first, so that its transactions need not be retained.
        self.until_passed(&servers, &marks(&servers).await?, deadline).await?;
        let cut = {
            let lock = timeout_at(deadline, view.cut_lock.lock()).await;
            let _lock = lock.map_err(|_| "another cut is in progress; see untorn status")?;
            let _retention = RetentionGuard(&view.leader);
            view.leader.send(LeaderCommand::RetainFinished(true)).await;
            self.cut_between_marks(&servers, deadline).await?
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

    async fn cut_between_marks(
        &self,
        servers: &[ServerToCut<'_>],
        deadline: Instant,
    ) -> Result<BackupCut, String> {
        let time = self.clock.now();
        let from = marks(servers).await?;
        let upto = marks(servers).await?;
        if let Some((server, _)) =
            servers.iter().zip(from.iter().zip(&upto)).find(|(_, (a, b))| a.cluster != b.cluster)
        {
            return Err(format!("{} restarted during the cut; run the command again", server.name));
        }
        self.until_passed(servers, &upto, deadline).await?;
        let bounds = from.into_iter().zip(&upto).map(|(from, upto)| CutBounds {
            cluster: from.cluster,
            from: from.position,
            upto: upto.position,
        });
        let bounds = servers.iter().map(|server| server.stream).zip(bounds).collect();
        let cut = self.query(move |coordinator, _| coordinator.backup_cut(&bounds)).await;
        let (cut, partial) = cut.map_err(|error| error.to_string())?.ok_or_else(|| {
            format!(
                "more than {CUT_TRANSACTIONS_MAX} multi-server transactions ended during the cut; \
                 run the command again"
            )
        })?;
        let servers = servers.iter().zip(cut.into_values()).zip(upto);
        let servers = servers.map(|((server, cut), beyond)| ServerCut {
            name: server.name.to_owned(),
            cut,
            beyond,
        });
        Ok(BackupCut { time, servers: servers.collect(), partial })
    }

    /// Returns every source server, ordered by stream ID.
    async fn servers_to_cut<'s>(
        &self,
        streams: &'s [Arc<StreamContext>],
    ) -> Result<Vec<ServerToCut<'s>>, String> {
        const NO_WAL: &str =
            "a cut requires PostgreSQL servers in [source] of the leader's configuration";
        let mut servers = Vec::new();
        for context in streams {
            let name = context.name.clone();
            let wal = context.source.wal().ok_or(NO_WAL)?;
            // Before its start fence, a stream may lack transactions that were prepared before its
            // slot existed.
            let stream = self.query(move |coordinator, _| {
                let state = coordinator.state();
                let record = coordinator.state().stream_named(&name)?;
                (state.start == StartPhase::Complete && record.joining.is_none() && !record.left)
                    .then_some(record.stream)
            });
            let stream = stream.await.map_err(|error| error.to_string())?;
            let still_starting = || {
                format!(
                    "not ready: {} is still starting; wait with untorn status --wait",
                    context.name
                )
            };
            servers.push(ServerToCut {
                stream: stream.ok_or_else(still_starting)?,
                name: &context.name,
                wal,
            });
        }
        servers.sort_by_key(|server| server.stream);
        if servers.is_empty() { Err(NO_WAL.into()) } else { Ok(servers) }
    }

    async fn until_passed(
        &self,
        servers: &[ServerToCut<'_>],
        marks: &[WalPoint],
        deadline: Instant,
    ) -> Result<(), String> {
        for (&ServerToCut { stream, name, .. }, mark) in servers.iter().zip(marks) {
            let mark = Some(OpId::end_of_term(mark.position));
            let has_passed = move |coordinator: &Coordinator, _| {
                coordinator
                    .state()
                    .stream(stream)
                    .is_some_and(|record| !record.left && coordinator.head(&record.name) >= mark)
            };
            while !self.query(has_passed).await.map_err(|error| error.to_string())? {
                if Instant::now() >= deadline {
                    return Err(format!(
                        "timed out reading {name} up to the cut; see untorn status, or raise \
                         --timeout"
                    ));
                }
                sleep(CUT_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

async fn marks(servers: &[ServerToCut<'_>]) -> Result<Vec<WalPoint>, String> {
    collect_results(join_all(servers.iter().map(|server| server.wal.write_point())).await)
}

/// Returns all values, or all errors joined into one message.
fn collect_results<T>(results: Vec<Result<T, SourceError>>) -> Result<Vec<T>, String> {
    let errors: Vec<String> =
        results.iter().filter_map(|result| Some(result.as_ref().err()?.to_string())).collect();
    if errors.is_empty() {
        Ok(results.into_iter().flatten().collect())
    } else {
        Err(errors.join("\n"))
    }
}
