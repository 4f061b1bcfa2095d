//! The replicating part of a daemon: a single applier or, on a shared transaction log, a candidate
//! that runs one while it is the leader.

use crate::components::{candidacy, components};
use crate::error::ServiceError;
use futures::future::LocalBoxFuture;
use futures::{FutureExt, TryFutureExt};
use std::sync::Arc;
use tokio::sync::watch;
use untorn_api::access::Keyring;
use untorn_applier::leader::grpc::CurrentLeader;
use untorn_applier::{Applier, ExitReason, Leadership, StartError};
use untorn_control::admin::Inspect;
use untorn_control::admin::elected::ElectedDaemon;
use untorn_control::admin::inspected::InspectedApplier;
use untorn_control::config::{DaemonConfig, LeaderConfig};
use untorn_control::slots::RemovedServers;
use untorn_control::standby::Candidate;
use untorn_control::status::notices::Notices;
use untorn_control::status::servers::Servers;

/// Gives `run` one interface for both kinds of daemon.
pub(super) enum Replicator {
    /// The transaction log is on this machine, or another process is the leader.
    Standalone(Box<Applier>),
    /// The daemon takes part in elections, and is either the leader or a standby.
    SharedLog(Box<Candidate>),
}

impl Replicator {
    /// Opens the tablets immediately. The returned future reads the transaction log, which may take
    /// a long time. `remove` has the servers that the command line removes.
    pub(super) fn start(
        config: &DaemonConfig,
        removed: &Arc<RemovedServers>,
        remove: &[String],
        servers: &Servers,
        keys: &mut Keyring,
    ) -> Result<LocalBoxFuture<'static, Result<Self, StartError>>, ServiceError> {
        let removable = Some([removed.removed_by_init(), remove].concat());
        if let LeaderConfig::InProcess { log, .. } = &config.leader
            && log.is_shared()
        {
            let mut candidacy = candidacy(config, log, Arc::clone(removed), servers.clone(), keys)?;
            candidacy.settings.removable = removable;
            let candidate = Candidate::start(candidacy);
            return Ok(candidate.map_ok(Box::new).map_ok(Self::SharedLog).boxed_local());
        }

        let mut components = components(config, keys)?;
        if let Leadership::Local { settings, .. } = &mut components.leadership {
            settings.removable = removable;
        }
        Ok(Applier::start(components).map_ok(Box::new).map_ok(Self::Standalone).boxed_local())
    }

    /// Returns the admin interface. `uses_lsn` is whether stream positions are PostgreSQL LSNs.
    pub(super) fn inspect(&self, uses_lsn: bool, notices: Notices) -> Arc<dyn Inspect> {
        match self {
            Self::Standalone(applier) => {
                Arc::new(InspectedApplier::new(applier.inspector(), uses_lsn).with_notices(notices))
            }
            Self::SharedLog(candidate) => {
                Arc::new(ElectedDaemon::new(candidate.view(), uses_lsn, notices))
            }
        }
    }

    /// Returns the transaction leader to serve to remote pullers.
    pub(super) fn leader(&self) -> CurrentLeader {
        match self {
            // This leader never changes, and a receiver keeps its value without the sender.
            Self::Standalone(applier) => watch::channel(Some(applier.leader())).1,
            Self::SharedLog(candidate) => candidate.leader(),
        }
    }

    /// Runs until the replicator exits by itself.
    pub(super) async fn run(&mut self) -> Result<ExitReason, StartError> {
        match self {
            Self::Standalone(applier) => Ok(applier.wait().await),
            Self::SharedLog(candidate) => candidate.run().await,
        }
    }

    /// Stops pulling, and waits for the work in flight.
    pub(super) async fn drain(self) -> ExitReason {
        match self {
            Self::Standalone(applier) => applier.drain().await,
            Self::SharedLog(candidate) => Box::pin(candidate.drain()).await,
        }
    }
}
