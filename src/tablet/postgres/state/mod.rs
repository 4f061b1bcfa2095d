//! What is known in memory of the servers and of what is staged for them.

pub mod applied;
pub mod group_size;
mod incomplete;
pub mod large_transactions;
pub mod shapes;
pub mod table_parts;

use crate::coordinator::Decided;
use crate::limits::APPLY_BATCH_DECISIONS;
use crate::problem::Kind;
use crate::record::{Epoch, LogPosition, SourceTabletId, TransactionId};
use crate::tablet::engine::Engine;
use crate::tablet::postgres::error::tablet_error;
use crate::tablet::postgres::servers::Servers;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::sessions::take_over::{Owner, ProgressRow};
use crate::tablet::postgres::tables::catalog_watch::CatalogWatch;
use crate::tablet::postgres::tables::find::MissingPolicy;
use crate::tablet::postgres::tables::shape::ShapeCache;
use crate::tablet::store::Store;
use crate::tablet::{Applied, Releases, TabletError};
use applied::{AppliedDecisions, DurableProgress};
use futures::future::BoxFuture;
use group_size::GroupSize;
use incomplete::IncompleteTables;
use large_transactions::LargeTransactions;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

/// Decisions whose records are deleted beside one call: more than a call brings, so that what waits becomes less.
pub(crate) const FORGOTTEN_AT_ONCE: usize = 2 * APPLY_BATCH_DECISIONS;

/// The staging part, deleting what the server has.
type Forgetting = BoxFuture<'static, Result<Applied, TabletError>>;

/// How a server is written to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaOptions {
    /// Whether a commit waits until the server has it on disk.
    pub synchronous_commit: bool,
    /// What is done about tables and columns that the server lacks.
    pub missing: MissingPolicy,
}

impl Default for ReplicaOptions {
    fn default() -> Self {
        Self { synchronous_commit: true, missing: MissingPolicy::default() }
    }
}

/// Streams by name; empty where they are not shown in their order.
pub(crate) type StreamNames = BTreeMap<SourceTabletId, String>;

/// A database of a PostgreSQL server as a replica tablet.
pub struct PostgresTablet<S: Store> {
    pub(super) staging: Engine<S>,
    pub(super) servers: Servers,
    releases: Mutex<Option<Arc<dyn Releases>>>,
    pub(super) names: Mutex<StreamNames>,
    pub(super) options: ReplicaOptions,
    shapes: Mutex<ShapeCache>,
    pub(super) catalogs: tokio::sync::Mutex<Vec<CatalogWatch>>,
    /// The statements that create the sources' types, by the names that the log has for them.
    pub(super) create_types: Mutex<BTreeMap<String, String>>,
    pub(super) incomplete: IncompleteTables,
    pub(super) server: tokio::sync::Mutex<ServerState>,
    pub(super) large_transactions: LargeTransactions,
    /// It is noted that the server has the copies that are shown up to here: their rows need not be staged any more.
    pub(super) copied: watch::Sender<LogPosition>,
    /// What readers of the server see at least; set after every call that moved it.
    pub(super) shown: watch::Sender<LogPosition>,
}

/// What is known of the server. One call at a time has it.
#[derive(Default)]
pub struct ServerState {
    pub(crate) owner: Option<Owner>,
    /// `None` before the first, and after one was lost.
    pub(crate) session: Option<Sessions>,
    pub(crate) progress: ProgressRow,
    pub(crate) size: GroupSize,
    /// The log was heard up to here; the decisions up to here are applied, there or, before the first cut, here.
    pub(crate) heard: LogPosition,
    /// Applied at the server, and staged here until that is durable there.
    pub(crate) unforgotten: AppliedDecisions,
    /// How far the staging part said that it has forgotten durably.
    pub(crate) forgotten: LogPosition,
    /// What it is forgetting now: nobody waits for it before the next decisions are visible.
    pub(crate) forgetting: Option<Forgetting>,
    /// Something was committed since the last barrier, and commits do not wait for the disk. The first cut may hold copied
    /// rows and no decision.
    pub(crate) unwritten: bool,
    /// A copy is on its way.
    pub(crate) copying: bool,
    /// Rows of copies may be staged that the server has since this position, perhaps not durably.
    pub(crate) copied: Option<LogPosition>,
    /// The transaction that the server refuses.
    pub(crate) refused: Option<RefusedTransaction>,
    /// The refused transactions that somebody said to skip: one position may have several.
    pub(crate) skip: BTreeSet<TransactionId>,
    /// Skipped and not yet noted at the server: position, transaction, cause.
    pub(crate) skipped: Vec<(LogPosition, TransactionId, String)>,
}

/// The refused transaction among the decisions that it was handed over with.
pub(crate) struct RefusedTransaction {
    pub(crate) number: usize,
    pub(crate) work: Arc<[Decided]>,
}

impl ServerState {
    pub(crate) fn owner(&self) -> Result<Owner, TabletError> {
        let unknown = || TabletError::Indeterminate("its owner has not announced itself yet".into());
        self.owner.clone().ok_or_else(unknown)
    }

    /// What it has applied so far is durable there.
    pub(crate) fn note_durable(&mut self) {
        self.unforgotten.note_durable(DurableProgress { through: self.heard, progress: self.progress.position });
    }

    /// The skips up to here are noted at the server.
    pub(crate) fn forget_skipped(&mut self, noted: LogPosition) {
        for (_, transaction, _) in self.skipped.extract_if(.., |(position, ..)| *position <= noted) {
            self.skip.remove(&transaction);
        }
    }

    pub(crate) fn admit(&self, owner: Epoch) -> Result<(), TabletError> {
        let held = self.owner()?.epoch;
        match owner {
            owner if owner < held => Err(TabletError::Fenced { held }),
            owner if owner > held => Err(TabletError::Indeterminate("its owner has not announced itself yet".into())),
            _ => Ok(()),
        }
    }

    /// Readers of the server see everything up to here.
    pub(crate) fn visible_position(&self) -> LogPosition {
        if self.progress.started { self.heard } else { LogPosition::default() }
    }
}

impl<S: Store> PostgresTablet<S> {
    /// A tablet that stages in `staging` and applies to the servers.
    #[must_use]
    pub fn new(staging: Engine<S>, servers: Servers, options: ReplicaOptions) -> Self {
        // A release is prepared, and that is always durable.
        let synchronous_commit = options.synchronous_commit || servers.targets().count() > 1;
        Self {
            staging,
            catalogs: servers.targets().cloned().map(CatalogWatch::new).collect::<Vec<_>>().into(),
            create_types: Mutex::default(),
            servers,
            releases: Mutex::default(),
            names: Mutex::default(),
            options: ReplicaOptions { synchronous_commit, ..options },
            shapes: Mutex::default(),
            incomplete: IncompleteTables::default(),
            server: tokio::sync::Mutex::default(),
            large_transactions: LargeTransactions::default(),
            copied: watch::Sender::default(),
            shown: watch::Sender::default(),
        }
    }

    pub(super) fn set_releases(&self, releases: Arc<dyn Releases>) {
        *self.releases.lock() = Some(releases);
    }

    /// Who decides on releases, where there are several servers.
    pub(crate) fn releases(&self) -> Result<Option<Arc<dyn Releases>>, TabletError> {
        if self.servers.targets().count() == 1 {
            return Ok(None);
        }
        let releases = self.releases.lock().clone();
        let nobody = || TabletError::Indeterminate("its owner has not said where releases are decided".into());
        releases.map(Some).ok_or_else(nobody)
    }

    /// The session, opened when there is none, and out of its place: whoever is interrupted while it has work leaves none
    /// behind.
    pub(crate) async fn session(&self, server: &mut ServerState) -> Result<Sessions, TabletError> {
        if let Some(session) = server.session.take() {
            return Ok(session);
        }
        let (mut session, progress) =
            Sessions::open(&self.servers, &server.owner()?, self.options.synchronous_commit, self.releases()?).await?;
        // The sessions beside the one before are ended.
        self.large_transactions.clear();
        // Tables that were made may be among what it lost.
        self.forget_shapes();
        if progress.position < server.progress.position {
            let lost = format!(
                "it has applied the log up to {} only, but had up to {}: it lost what it had committed",
                progress.position, server.progress.position
            );
            if self.options.synchronous_commit {
                return Err(TabletError::Refused(session.label().problem(Kind::ReplicaLost, lost)));
            }
            // Until it is announced to again, nothing counts as heard: all of that is told once more then.
            *server = ServerState::default();
            return Err(TabletError::Indeterminate(session.label().problem(Kind::ReplicaUnavailable, lost)));
        }
        server.progress = progress;
        if progress.started {
            let asked = self.incomplete.find_emptied(&self.staging, &mut session).await?;
            asked.map_err(|failure| tablet_error(&failure, session.label(), session.role()))?;
        }
        let asked = self.incomplete.find_overlaps(&mut session).await;
        asked.map_err(|failure| tablet_error(&failure, session.label(), session.role()))?;
        Ok(session)
    }

    /// Deletes some of what is staged of decisions that the server has durably.
    pub(crate) fn forget(&self, server: &mut ServerState) -> Result<Forgetting, TabletError> {
        let (work, DurableProgress { through, progress }) = server.unforgotten.next_to_forget(FORGOTTEN_AT_ONCE);
        let copied = server.copied.take_if(|since| *since <= progress).map(|_| self.copied.clone());
        let (staging, owner) = (self.staging.clone(), server.owner()?.epoch);
        Ok(Box::pin(async move {
            let forgotten = staging.forget_applied(owner, through, progress, work).await?;
            // Not before it is noted what the server has: one that loses it is refused from here on.
            if let Some(copied) = copied {
                copied.send_replace(progress);
            }
            Ok(forgotten)
        }))
    }

    /// The server has applied these decisions, perhaps not durably.
    pub(crate) fn note_applied(&self, server: &mut ServerState, work: &[Decided]) {
        server.unforgotten.push(work);
        self.large_transactions.applied(work);
    }

    /// Waits for what is being forgotten.
    pub(crate) async fn wait_until_forgotten(server: &mut ServerState) -> Result<(), TabletError> {
        if let Some(forgetting) = server.forgetting.take() {
            server.forgotten = forgetting.await?.applied;
        }
        Ok(())
    }
}
