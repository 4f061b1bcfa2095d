//! Reads the catalogs of the sources and of the replica.
//!
//! The result of such a query is a *reading*. The sources' readings share one *version*, a counter
//! that increases whenever any of them changes. Callers compare versions to find out whether a
//! source has migrated in the meantime.

use super::{Follower, State};
use crate::limits::OBSERVATION_AGE_MAX;
use crate::tables::catalog_watch::{CatalogWatches, WatchedSchema};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Instant;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use untorn_api::tablet::schema::Freshness;
use untorn_core::problem::{Kind, Problem};
use untorn_follow::ReadingRound;
use untorn_pg_client::Failure;
use untorn_schema::{Catalog, Reading, SourceCatalogs, Watch};

/// A source's schema that has been read, and that the machine has yet to get.
pub(super) struct ReadSchema {
    source: String,
    catalog: Arc<Catalog>,
    reading: Option<Reading>,
    at: Instant,
}

impl ReadSchema {
    /// Takes the result of the reading that a watch has just made.
    pub(super) fn new(watch: &Watch, catalog: Arc<Catalog>) -> Self {
        let source = watch.target.name().to_owned();
        Self { source, catalog, reading: watch.reading(), at: Instant::now() }
    }
}

impl State {
    /// Adds a reading to its source's timeline, and returns it for the machine. Returns `None` if
    /// a newer one has been added meanwhile.
    pub(super) fn add_to_timeline(
        &mut self,
        round: &ReadingRound,
        ReadSchema { source, catalog, reading, at }: ReadSchema,
    ) -> Option<(String, Arc<Catalog>)> {
        if self.read_at.get(&source).is_some_and(|newest| at < *newest) {
            return None;
        }
        self.read_at.insert(source.clone(), at);
        let is_early = self.machine.is_early(round);
        if let Some(reading) = &reading
            && let Some(schema) = self.machine.notes.schema(&source)
        {
            if is_early {
                schema.add_early_reading(reading);
            } else {
                schema.add_reading(reading);
            }
        }
        Some((source, catalog))
    }
}

impl Follower {
    /// Reads all sources now, and returns the version of their schemas. If one fails, the others
    /// are still updated.
    pub(super) async fn read_sources(&self) -> Result<u64, Problem> {
        self.poll_sources(Freshness::Now).await
    }

    /// Reads the sources as freshly as requested, and follows their roles. Returns the version of
    /// their schemas.
    pub(super) async fn poll_sources(&self, freshness: Freshness) -> Result<u64, Problem> {
        let known_version = self.machine().version();
        let mut version = self.read_catalogs(freshness).await;
        // If anything has changed, read all sources again. Their last polls may be seconds apart,
        // so a change that was just made on all of them could seem to be missing on some.
        if freshness == Freshness::LastPoll
            && let Ok(found) = version
            && (found != known_version || self.has_new_roles().await)
        {
            version = self.read_catalogs(Freshness::Now).await;
        }

        if freshness == Freshness::LastPoll && version.is_ok() {
            self.poll_rules().await;
        }

        // Follow the roles even if a source has failed, and before any migration: a new policy or
        // privilege may rely on a new membership.
        let followed = self.follow_roles().await;
        let version = version?;
        followed?;
        Ok(version)
    }

    /// Reads the sources' catalogs in parallel, and adds the readings to their timelines. Returns
    /// the version, which grows whenever a schema has changed.
    pub(super) async fn read_catalogs(&self, freshness: Freshness) -> Result<u64, Problem> {
        let _turn = self.reading_all.lock().await;
        let round = self.machine().begin_round(freshness);
        let sources = 0..self.sources.len();
        let results = join_all(sources.map(|source| self.read_catalog(source, &round))).await;
        // A fixed timeout would cancel every reading of a large catalog. A silent server does not
        // make it grow for long, because the next login fails sooner.
        if results.iter().any(Result::is_err) {
            self.read_timeout.grow();
        } else {
            self.read_timeout.reset();
        }

        let mut state = self.state.lock();
        let mut readings = SourceCatalogs::new();
        let mut error = None;
        for (target, result) in self.source_targets.iter().zip(results) {
            match result.unwrap_or_else(|_| Err(Failure::connection("timed out"))) {
                Ok(schema) => readings.extend(state.add_to_timeline(&round, schema)),
                Err(Failure { message, .. }) => {
                    error = Some(target.label().problem(
                        Kind::SourceError,
                        format!("could not read the schema: {message}"),
                    ))
                }
            }
        }
        let version = state.machine.end_round(&round, readings);
        error.map_or(Ok(version), Err)
    }

    /// Reads the catalog of the source with this index.
    async fn read_catalog(
        &self,
        source: usize,
        round: &ReadingRound,
    ) -> Result<Result<ReadSchema, Failure>, Elapsed> {
        let mut watch = self.sources[source].lock().await;
        // A stored reading saves describing the objects that have not changed since.
        if let Some(schema) = self.machine().notes.schema(watch.target.name())
            && let Some((catalog, summary)) = schema.past().last_read()
        {
            watch.offer(catalog, summary);
        }

        let read = async {
            if round.may_reuse {
                watch.read_unless_observed(OBSERVATION_AGE_MAX).await
            } else {
                watch.read().await
            }
        };
        let result = timeout(self.read_timeout.current(), read).await;
        self.observe(source, &watch);
        Ok(result?.map(|catalog| ReadSchema::new(&watch, catalog)))
    }

    /// Records what a watch knows besides the schema, which it may have failed to read.
    pub(super) fn observe(&self, source: usize, watch: &Watch) {
        self.settings.observe(watch);
        self.state.lock().role_readings.sources[source] = watch.roles();
        for server in &self.servers {
            server.views.observe(watch);
        }
    }

    /// Whether the last reading of any source has an object with this quoted name.
    pub(crate) fn is_at_any_source(&self, name: &str) -> bool {
        self.machine().readings().values().any(|catalog| catalog.has_named(name))
    }

    /// Returns the current schema of each of the replica's servers.
    pub(crate) async fn read_replica(
        &self,
        catalogs: &CatalogWatches,
    ) -> Result<Vec<Arc<Catalog>>, Problem> {
        let mut catalogs = catalogs.lock().await;
        let mut all = Vec::new();
        for (server, watch) in self.servers.iter().zip(catalogs.iter_mut()) {
            Box::pin(watch.refresh()).await.map_err(|failure| server.problem(&failure))?;
            let WatchedSchema { describer, roles, failure } =
                watch.schema.as_ref().ok_or("the replica's schema does not follow")?;
            self.state.lock().role_readings.replica[server.index].clone_from(&roles.roles);
            if let Some(failure) = failure {
                return Err(server.problem(failure));
            }

            // A new description from the watcher replaces the one that migrations have kept,
            // because only the watcher reads the catalog in a single snapshot.
            let mut schema = server.schema.lock();
            if !Arc::ptr_eq(&schema.watched, describer.catalog()) {
                schema.watched = Arc::clone(describer.catalog());
                schema.describer.get_or_insert_with(|| describer.clone()).continue_from(describer);
            }
            all.push(Arc::clone(describer.catalog()));
        }
        Ok(all)
    }
}
