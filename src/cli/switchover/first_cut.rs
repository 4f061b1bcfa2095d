//! Begins a direction whose replica has all rows already.
//!
//! The first cut is made in this process, from an empty copy, in a temporary directory. The transaction log is created
//! from that last. So it exists only if both sides were equal, and without it a rebuild is required and sufficient.

use super::flow::Flow;
use crate::components::{components, log_engine, settings};
use crate::limits::{FIRST_CUT_TIME_PER_TABLE, WAIT_POLL_INTERVAL_MIN};
use crate::program::spawn_worker;
use crate::{CommandError, staging};
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use untorn_api::access::Keyring;
use untorn_api::leader::StreamState;
use untorn_api::txn_log::Snapshot;
use untorn_applier::{Applier, Components, ExitReason, Leadership, recover};
use untorn_core::record::LogPosition;
use untorn_daemon::config::{DaemonConfig, LeaderConfig};
use untorn_source::postgres::StartingPoint;
use untorn_txn_log::{EngineConfig, MemoryLog};

impl Flow {
    /// Creates the slots. Nobody may write to the sources meanwhile.
    pub(super) async fn create_slots(&self) -> Result<Vec<StartingPoint>, CommandError> {
        try_join_all(self.sources.iter().cloned().map(StartingPoint::create))
            .await
            .map_err(CommandError::of)
    }

    /// Returns a directory for [`Self::adopt_rows`]. The data directory may be the daemon's alone, and in a container
    /// it may be the only one that is writable.
    pub(super) fn scratch_dir(&self) -> Result<tempfile::TempDir, CommandError> {
        let data_dir = &self.config.data_dir;
        let in_data_dir =
            |_| std::fs::create_dir_all(data_dir).and_then(|()| tempfile::tempdir_in(data_dir));
        tempfile::tempdir().or_else(in_data_dir).map_err(CommandError::in_file(data_dir))
    }

    /// Creates the transaction log. `tables` had the same rows on both sides when the slots were created.
    pub(super) async fn adopt_rows(
        &self,
        starts: Vec<StartingPoint>,
        tables: &BTreeSet<String>,
        timeout: Duration,
    ) -> Result<(), CommandError> {
        let dir = self.scratch_dir()?;
        let leader = LeaderConfig::InProcess { log: EngineConfig::Memory, listen: None };
        let temporary =
            DaemonConfig { data_dir: dir.path().into(), leader, staging: None, ..self.adopting() };
        let mut log = MemoryLog::default();
        let settings = settings(&self.config);
        let sources = try_join_all(starts.into_iter().map(|start| start.into_source(tables))).await;
        let components = Components {
            leadership: Leadership::Local {
                log: Box::new(log.clone()),
                settings: settings.clone(),
            },
            sources: sources.map_err(CommandError::of)?,
            ..components(&temporary, &mut Keyring::default(), &spawn_worker)?
        };
        let for_tables = FIRST_CUT_TIME_PER_TABLE * u32::try_from(tables.len()).unwrap_or(u32::MAX);
        until_first_cut(components, timeout.saturating_add(for_tables)).await?;

        let mut lasting = self.config.clone();
        if lasting.staging.is_some() {
            // A journal needs only scratch space, and a running daemon empties its own.
            lasting.data_dir = dir.path().into();
        }
        staging::copy(&temporary, &lasting).await?;
        let mut replayed = recover(&mut log, "untorn-switchover", settings, None).await?;
        let (position, state) = replayed.coordinator.snapshot().map_err(CommandError::of)?;
        let snapshot = Snapshot { position, state: state.into() };
        let opened = replayed.opened;
        log_engine(&self.log)?
            .restore(&opened.log_id, opened.epoch, snapshot)
            .await
            .map_err(CommandError::of)
    }
}

/// Runs an applier until its first cut is durable.
async fn until_first_cut(components: Components, timeout: Duration) -> Result<(), CommandError> {
    let started_at = Instant::now();
    let mut applier = Applier::start(components).await.map_err(CommandError::of)?;
    let inspector = applier.inspector();
    while !inspector.is_visible(LogPosition(1)) {
        if let Some(failure) = inspector.apply_failures().pop() {
            return Err(failure.cause.into());
        }
        for (_, progress) in inspector.all_progress() {
            if let StreamState::Stopped { cause } = progress.state {
                return Err(cause.into());
            }
        }
        if started_at.elapsed() >= timeout {
            return Err(CommandError::of("timed out creating the transaction log"));
        }
        if let Ok(exit) = tokio::time::timeout(WAIT_POLL_INTERVAL_MIN, applier.wait()).await {
            return Err(CommandError::of(exit));
        }
    }
    match applier.drain().await {
        ExitReason::Drained => Ok(()),
        exit => Err(CommandError::of(exit)),
    }
}
