//! Starts the real replication pipeline in this process, for the demo and some benchmarks. It reads
//! a CDC service over loopback, keeps its transaction log in sled, and writes to embedded tablets.

use super::Plan;
use super::replica::Replica;
use async_trait::async_trait;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;
use untorn_api::access::BadAddress;
use untorn_api::tablet::{ReadPage, ReadRequest, TabletError};
use untorn_applier::{
    Applier, Components, CopyOptions, ExitReason, Inspector, Leadership, NamedTablet, Reader,
    StartError, Tablets,
};
use untorn_control::admin::Inspect;
use untorn_control::admin::inspected::InspectedApplier;
use untorn_control::limits::COPY_PARALLEL;
use untorn_control::status::Status;
use untorn_control::status::explain::Explanation;
use untorn_core::coordinator::{CommitOrder, ReadPoint, Settings};
use untorn_core::record::{HybridTime, TableId};
use untorn_source::cdc::{CdcSource, CdcTablet};
use untorn_store::embedded;
use untorn_store::engine::{TabletOptions, Worker};
use untorn_txn_log::SledLog;

/// The memory limit for records in flight, across all streams.
const MEMORY_BUDGET: usize = 128 << 20;

/// How long to wait for the tablets' storage to shut down before its directory is removed. On a
/// busy machine it may still be compacting.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A running applier over embedded tablets.
pub struct Pipeline {
    applier: Mutex<Applier>,
    reader: Reader,
    inspector: Inspector,
    inspected: Arc<InspectedApplier>,
    /// Closed once every worker of the tablets' storage has exited.
    workers: mpsc::Receiver<()>,
}

/// Why a pipeline could not start.
#[derive(Debug, thiserror::Error)]
pub enum PipelineError {
    #[error(transparent)]
    Address(#[from] BadAddress),
    #[error(transparent)]
    Tablets(#[from] TabletError),
    #[error("could not start a tablet thread: {0}")]
    Thread(io::Error),
    #[error(transparent)]
    Applier(#[from] StartError),
    #[error("the applier is not the transaction leader")]
    NotLeader,
}

impl Plan {
    /// Returns a source for each of the source tablets.
    ///
    /// # Errors
    /// Fails if the source's address is invalid.
    pub fn sources(&self) -> Result<Vec<CdcSource>, BadAddress> {
        let url = format!("http://{}", self.source);
        let tablets = self.source_tablets.iter().map(|name| CdcTablet::at(&url, name));
        CdcSource::all(tablets.collect())
    }
}

impl Pipeline {
    /// Starts an applier according to the plan. `spawn` runs a tablet store's worker on a dedicated
    /// thread.
    ///
    /// # Errors
    /// Fails if the tablets, their threads or the applier cannot be started.
    pub async fn start(
        plan: Plan,
        spawn: impl Fn(Worker) -> io::Result<()>,
    ) -> Result<Self, PipelineError> {
        let names: Vec<_> =
            (1..=plan.replica_tablets).map(|number| format!("replica-{number}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        // Every version is compared at the end, so garbage collection is disabled.
        let options = TabletOptions { keep_age: None, ..TabletOptions::default() };
        let (engines, workers) = embedded::open(&plan.data_dir.join("tablets"), &names, options)?;

        // Nothing is sent on this channel. Each worker holds a sender, so the channel closes when
        // the last worker exits.
        let (running, exited) = mpsc::channel(1);
        for worker in workers {
            let running = running.clone();
            spawn(worker.then(move || drop(running))).map_err(PipelineError::Thread)?;
        }
        drop(running);
        let tablets = names.iter().zip(engines).map(|(name, engine)| {
            let leader = engine.into_leader();
            NamedTablet { name: (*name).to_owned(), from_key: None, leader }
        });

        let sources = plan.sources()?.into_iter().map(|source| Arc::new(source) as _).collect();

        let components = Components {
            leadership: Leadership::Local {
                log: Box::new(SledLog::new(plan.data_dir.join("log"))),
                settings: Settings {
                    commit_order: CommitOrder::CommonClock,
                    gate: plan.gate,
                    ..Settings::default()
                },
            },
            tablets: Tablets::new(tablets, true),
            sources,
            pull: None,
            copy: CopyOptions { rate: None, parallel: COPY_PARALLEL },
            memory_budget: MEMORY_BUDGET,
            owner: "untorn demo".into(),
        };
        let applier = Applier::start(components).await?;
        let inspector = applier.inspector();
        let reader = inspector.reader().ok_or(PipelineError::NotLeader)?;
        let inspected = Arc::new(InspectedApplier::new(inspector.clone(), false));
        Ok(Self { applier: Mutex::new(applier), reader, inspector, inspected, workers: exited })
    }
}

#[async_trait]
impl Replica for Pipeline {
    fn tablets(&self) -> usize {
        self.reader.tablet_count()
    }

    fn table(&self, name: &str) -> Option<TableId> {
        self.reader.table(name).map(|schema| schema.table)
    }

    fn latest(&self) -> Option<ReadPoint> {
        self.reader.latest().ok()
    }

    fn safe(&self) -> Option<ReadPoint> {
        self.reader.safe().ok()
    }

    async fn safe_above(&self, time: HybridTime) -> Option<HybridTime> {
        let mut updates = self.reader.read_state();
        let above =
            |safe: Option<ReadPoint>| safe.map(|safe| safe.time).filter(|&safe| safe > time);
        let visible = updates.wait_for(|state| above(state.safe).is_some()).await.ok()?;
        above(visible.safe)
    }

    async fn read(&self, tablet: usize, request: ReadRequest) -> Result<ReadPage, TabletError> {
        self.reader.page(tablet, request).await
    }

    async fn status(&self) -> Option<Status> {
        Some(self.inspected.status().await)
    }

    async fn oldest_waiting(&self) -> Option<Explanation> {
        let oldest = self
            .inspector
            .query(|coordinator, _| coordinator.oldest_waiting().map(|oldest| oldest.id))
            .await;
        let Ok(Some(id)) = oldest else { return None };
        self.inspected.explain(&id.to_string()).await.into_iter().next()
    }

    fn inspect(&self) -> Option<Arc<dyn Inspect>> {
        Some(Arc::clone(&self.inspected) as _)
    }

    async fn failed(&self) -> String {
        self.applier.lock().await.wait().await.to_string()
    }

    async fn stop(self) {
        match self.applier.into_inner().drain().await {
            ExitReason::Drained => {}
            ended => tracing::warn!(%ended, "the applier did not drain"),
        }
        // The storage closes when its workers exit, and they exit once the last handle is dropped.
        // A call in progress may still hold a handle, so the wait is limited.
        drop(self.reader);
        drop(self.inspector);
        drop(self.inspected);
        let mut workers = self.workers;
        if timeout(WORKER_EXIT_TIMEOUT, workers.recv()).await.is_err() {
            tracing::debug!("the tablets' storage is still in use");
        }
    }
}
