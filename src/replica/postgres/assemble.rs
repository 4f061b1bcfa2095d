//! Builds a [`PostgresReplica`] from its parts. A part can use only those that are built before it,
//! so their dependencies have no cycles.

use crate::PostgresReplica;
use crate::apply::batch::BatchApplier;
use crate::apply::cleanup::Cleaner;
use crate::apply::group::GroupWriter;
use crate::apply::large_transactions::EarlyWriter;
use crate::apply::{FailureHandler, HeldApplier, InitialApplier, ReleaseWriter, ServerApplier};
use crate::checks::SchemaCheck;
use crate::comparisons::Comparer;
use crate::copies::direct::{DirectCopier, Loader, LostCopyCheck};
use crate::copies::first_cut::CutWriter;
use crate::copies::reconcile::Reconciler;
use crate::copies::swap_in::CopyInstaller;
use crate::copies::{AheadCopies, CopyWriter, ReplacementPublisher};
use crate::follow::{
    AccessGuard, Alterations, CatchUp, CopyMigrations, Follower, KeyChanges, Migrator,
    RejectionAdapter,
};
use crate::options::ReplicaOptions;
use crate::promotion::Promoter;
use crate::read::SnapshotReader;
use crate::runs::RunReader;
use crate::servers::Servers;
use crate::shared::Shared;
use crate::state::connection::Connection;
use crate::tables::catalog_watch::{CatalogWatch, CatalogWatches, WatchedSchema};
use std::sync::Arc;
use untorn_pg_client::Target;
use untorn_store::staging::Staging;

impl PostgresReplica {
    /// Creates a tablet that stages in `staging` and applies to `servers`.
    #[must_use]
    pub fn new(staging: Arc<dyn Staging>, servers: Servers, options: ReplicaOptions) -> Self {
        // A joint commit uses prepared transactions, which are always durable.
        let synchronous_commit = options.synchronous_commit || servers.targets().count() > 1;
        let options = ReplicaOptions { synchronous_commit, ..options };
        Self::assemble(Shared::new(staging, Arc::new(servers), options, None))
    }

    /// Makes the schema of every server follow those of these sources. Call it directly after
    /// [`Self::new`], because it builds all parts again.
    #[must_use]
    pub fn following(self, sources: Vec<Target>, selection: Arc<crate::Selection>) -> Self {
        let Self { staging, servers, mut options, .. } = self;
        options.missing.follows = true;
        let targets = servers.targets().cloned().collect();
        let follower = Follower::new(targets, (sources, selection), &options, Arc::clone(&staging));
        Self::assemble(Shared::new(staging, servers, options, Some(Arc::new(follower))))
    }

    fn assemble(shared: Shared) -> Self {
        let connection = Arc::new(Connection::new(&shared));
        let cleaner = Arc::new(Cleaner::new(&shared, &connection));
        let runs = Arc::new(RunReader::new(&shared));

        // Following the schema.
        let migrator = Arc::new(Migrator::new(&shared, &connection));
        let access = Arc::new(AccessGuard::new(&shared, &connection, &migrator));
        let rejections = RejectionAdapter::new(&shared, &migrator);
        let alterations = Arc::new(Alterations::new(&shared));
        let copy_migrations = Arc::new(CopyMigrations::new(&shared));
        let key_changes = KeyChanges::new(&shared, &runs);

        // Copies.
        let loader = Arc::new(Loader::new(&shared.servers));
        let lost_copies = Arc::new(LostCopyCheck::new(&shared, &loader));
        let copy_writer = Arc::new(CopyWriter::new(&shared, &loader));
        let reconciler = Arc::new(Reconciler::new(&shared, &copy_writer));
        let installer =
            Arc::new(CopyInstaller::new(&shared, &copy_migrations, &copy_writer, &reconciler));
        let ahead = AheadCopies::new(&shared, &installer);
        let cut_writer = Arc::new(CutWriter::new(
            &shared,
            &alterations,
            &copy_migrations,
            &copy_writer,
            &reconciler,
        ));
        let replacements = ReplacementPublisher::new(&shared, &loader, &copy_writer, &cut_writer);
        let direct = DirectCopier::new(
            &shared,
            &loader,
            cleaner.durable_copies(),
            &connection,
            &lost_copies,
        );

        // Applying decisions.
        let early = Arc::new(EarlyWriter::new(&shared, &connection));
        let groups = Arc::new(GroupWriter::new(&shared, &cleaner, &runs, &installer, &early));
        let failures = Arc::new(FailureHandler::new(&shared, &cleaner, &runs, &groups));
        let release = ReleaseWriter::new(
            &shared,
            &alterations,
            &copy_migrations,
            key_changes,
            &reconciler,
            ahead,
            (&groups, &failures),
        );
        let held = HeldApplier::new(&shared, &connection, &cleaner, &lost_copies, release);
        let initial = InitialApplier::new(
            &shared,
            &connection,
            &lost_copies,
            &cut_writer,
            replacements,
            &failures,
        );
        let batches =
            BatchApplier::new(&shared, &connection, &cleaner, &groups, &failures, held, initial);
        let applier =
            ServerApplier::new(&shared, &connection, &access, rejections, &lost_copies, batches);

        // Checks, promotion and reading.
        let catalogs = Arc::new(catalog_watches(&shared));
        let catch_up = shared.follower.as_ref().map(|follower| {
            CatchUp::new(&shared, follower, &catalogs, &connection, &migrator, &access)
        });
        let schema_check = SchemaCheck::new(&shared, &catalogs, &connection, catch_up);
        let promoter = Promoter::new(&shared, &catalogs, &connection);
        let snapshots = SnapshotReader::new(&shared, &connection);
        let comparer = Comparer::new(&shared, &connection);

        Self {
            staging: shared.staging,
            intake: shared.intake,
            watches: shared.watches,
            comparer,
            servers: shared.servers,
            options: shared.options.clone(),
            incomplete: shared.incomplete,
            large_transactions: shared.large_transactions,
            tables: shared.tables,
            connection,
            cleaner,
            lost_copies,
            direct,
            early,
            applier,
            schema_check,
            promoter,
            snapshots,
        }
    }
}

/// Creates a catalog watch for each server. Only a replica that follows the sources' schemas needs
/// a description of its whole schema, in addition to that of its tables.
fn catalog_watches(shared: &Shared) -> CatalogWatches {
    let mut watches = Vec::new();
    for target in shared.servers.targets() {
        let mut watch = CatalogWatch::new(target.clone());
        if shared.follower.is_some() {
            watch.schema = Some(WatchedSchema::default());
        }
        watches.push(watch);
    }
    CatalogWatches::new(watches)
}
