//! Keeps the description of a source's schema current, as its [watcher](Target::watcher) finds
//! changes.
//!
//! The replica polls one `Watch` for each source. The watcher is shared by all readers of a server,
//! and its *observations* only show which objects have changed. A `Watch` reads those objects'
//! definitions, and the server's roles and settings.

mod rules;

pub use rules::RulesReading;

use crate::catalog::Catalog;
use crate::describe::Describer;
use crate::goal::UnpublishedColumns;
use crate::object::Kind;
use crate::roles::{PolledRoles, Roles};
use crate::settings::{Fingerprint, Settings};
use crate::translation::Translation;
use crate::unit_id::UnitId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use untorn_capture::excluded_columns::Known;
use untorn_core::timeline;
use untorn_pg_client::catalog_changes::{Observation, Summary, WAL};
use untorn_pg_client::pipelined::try_join;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// A reload of a server's configuration leaves no trace that its watcher could see. So the settings
/// are checked at least this often.
const SETTINGS_AGE_MAX: Duration = Duration::from_secs(30);

/// A source's objects as of one snapshot. The server prints names and definitions from its newest
/// catalog, so they may include a commit that the snapshot does not see.
pub type Reading = Arc<timeline::Reading<Catalog>>;

/// Maps the quoted name of each populated materialized view to the `xmin` of its row in `pg_class`.
/// Every refresh changes that value, even a concurrent one.
pub type ViewVersions = BTreeMap<String, i64>;

async fn view_versions(sql: &Sql, catalog: &Catalog) -> Result<ViewVersions, Failure> {
    let views = catalog.units().filter(|(_, unit)| unit.kind() == Some(Kind::MaterializedView));
    let oids: Vec<u32> = views.map(|(id, _)| id.oid).collect();
    let mut versions = ViewVersions::new();
    if oids.is_empty() {
        return Ok(versions);
    }
    let query = "SELECT oid, xmin::text::int8 AS version FROM pg_class \
                 WHERE oid = ANY ($1) AND relispopulated";
    for row in sql.query_cached(query, &[&oids]).await? {
        let unit = catalog.unit(UnitId::relation(row.try_get("oid")?));
        if let Some(name) = unit.and_then(|unit| unit.name.clone()) {
            versions.insert(name, row.try_get("version")?);
        }
    }
    Ok(versions)
}

/// The tables and columns that the column lists of the publication `$1` leave out.
const UNPUBLISHED: &str = "
    SELECT prrelid, attname::text
    FROM pg_catalog.pg_publication p JOIN pg_catalog.pg_publication_rel ON prpubid = p.oid
    JOIN pg_catalog.pg_attribute ON attrelid = prrelid AND attnum > 0 AND NOT attisdropped
    WHERE pubname = $1 AND prattrs IS NOT NULL AND attnum <> ALL (prattrs::int2[])";

/// A translation with its last result.
struct Translated {
    translation: Arc<Translation>,
    catalog: Arc<Catalog>,
    /// The excluded columns that `catalog` lacks.
    excluded: Option<Known>,
}

/// A server's schema, with the session that describes it. Describing may wait for a lock, so the
/// session is not shared with a stream.
pub struct Watch {
    pub target: Target,
    /// `None` before the first read, and after a failed one.
    sql: Option<Sql>,
    describer: Describer,
    /// `None` if the replica has the server's objects as they are.
    translated: Option<Translated>,
    /// The newest observation for which the description is valid, and a time after its snapshot was
    /// taken.
    observed: Option<(Arc<Observation>, Instant)>,
    roles: PolledRoles,
    /// The fingerprint of the settings in `roles`, and a time before it was last confirmed.
    settings: Option<(Fingerprint, Instant)>,
    /// `None` until they have been read for the current description.
    views: Option<Arc<ViewVersions>>,
    rules: rules::PolledRules,
}

impl Watch {
    #[must_use]
    pub fn new(target: Target) -> Self {
        target.watcher().include_roles();
        Self {
            target,
            sql: None,
            describer: Describer::default(),
            translated: None,
            observed: None,
            roles: PolledRoles::default(),
            settings: None,
            views: None,
            rules: rules::PolledRules::default(),
        }
    }

    /// See [`Describer::of_replica`].
    #[must_use]
    pub fn of_replica(target: Target) -> Self {
        Self { describer: Describer::of_replica(), ..Self::new(target) }
    }

    /// See [`Describer::for_reader`].
    #[must_use]
    pub fn for_reader(target: Target, reader: &str) -> Self {
        Self { describer: Describer::for_reader(reader), ..Self::new(target) }
    }

    /// Makes the readings show the objects as the replica is to have them.
    pub fn translate(&mut self, translation: Option<&Arc<Translation>>) {
        let Some(translation) = translation.cloned() else { return };
        self.roles.are_unrelated = translation.mapping.base.is_some();
        self.roles.forget();
        self.settings = None;
        self.observed = None;
        self.translated = Some(Translated { translation, catalog: Arc::default(), excluded: None });
    }

    /// Returns the last description, as the replica is to have it.
    fn catalog(&self) -> &Arc<Catalog> {
        self.translated.as_ref().map_or(self.describer.catalog(), |translated| &translated.catalog)
    }

    /// Whether the last description has yet to be translated.
    fn is_untranslated(&self) -> bool {
        self.translated.as_ref().is_some_and(|translated| {
            !std::ptr::eq(translated.catalog.original(), &**self.describer.catalog())
        })
    }

    /// Translates the last description, unless neither it nor the excluded columns have changed.
    fn update_translation(&mut self) {
        let is_untranslated = self.is_untranslated();
        let Some(Translated { translation, catalog, excluded }) = &mut self.translated else {
            return;
        };
        let known = translation.excluded.as_ref().map(|excluded| excluded.known());
        let has_news = known.as_ref().zip(excluded.as_ref()).is_some_and(|(a, b)| !a.is_same(b));
        if is_untranslated || has_news {
            let translated = translation.apply(Arc::clone(self.describer.catalog()), catalog);
            if is_untranslated || translated != *catalog {
                *catalog = translated;
            }
            *excluded = known;
        }
    }

    /// Adds the columns that a publication leaves out of the tables of the last reading.
    pub async fn read_unpublished(
        &mut self,
        publication: &str,
        unpublished: &mut UnpublishedColumns,
    ) -> Result<(), Failure> {
        let sql = self.session().await?;
        for row in sql.query_cached(UNPUBLISHED, &[&publication]).await? {
            let unit = self.catalog().unit(UnitId::relation(row.try_get("prrelid")?));
            if let Some(table) = unit.and_then(|unit| unit.name.clone()) {
                unpublished.entry(table).or_default().insert(quote(row.try_get("attname")?));
            }
        }
        self.sql = Some(sql);
        Ok(())
    }

    /// Takes the session, which the caller puts back unless it has failed.
    async fn session(&mut self) -> Result<Sql, Failure> {
        match self.sql.take().and_then(Sql::if_alive) {
            Some(sql) => Ok(sql),
            None => {
                self.target.cancelable_sql(&[("search_path", ""), ("lock_timeout", "300ms")]).await
            }
        }
    }

    /// Supplies an earlier process's description, so that only later changes are described.
    pub fn offer(&mut self, catalog: &Arc<Catalog>, summary: &Summary) {
        let original = catalog.origin().map_or(catalog, |origin| &origin.original);
        self.describer.offer(original, summary);
    }

    /// Returns the last result of [`Self::read`] with its place in the WAL.
    #[must_use]
    pub fn reading(&self) -> Option<Reading> {
        let (observation, _) = self.observed.as_ref()?;
        Some(Arc::new(timeline::Reading {
            definitions: Arc::clone(self.catalog()),
            snapshot: observation.snapshot.clone(),
            position: observation.wal_end,
            wal_end: observation.wal_end,
            has_notes: observation.has_notes,
            details: observation.fingerprints.summary().cloned(),
        }))
    }

    /// Returns the server's roles. [`Self::read`] updates them even if a lock prevents it from
    /// reading the schema.
    #[must_use]
    pub fn roles(&self) -> Option<Arc<Roles>> {
        self.roles.roles.clone()
    }

    /// Returns the server's settings, and a time at which it had them.
    #[must_use]
    pub fn settings(&self) -> Option<(&Settings, Instant)> {
        self.settings.as_ref().map(|(_, at)| (&self.roles.settings, *at))
    }

    /// Updates only [`Self::settings`]. That takes one round trip while they are unchanged.
    pub async fn read_settings(&mut self) -> Result<(), Failure> {
        let began_at = Instant::now();
        let sql = self.session().await?;
        let fingerprint = Fingerprint::read(&sql).await?;
        self.sql = Some(self.update_settings(sql, fingerprint, began_at).await?);
        Ok(())
    }

    /// Reads the settings unless they have this fingerprint. Returns the session to continue with.
    async fn update_settings(
        &mut self,
        mut sql: Sql,
        fingerprint: Fingerprint,
        began_at: Instant,
    ) -> Result<Sql, Failure> {
        let known = self.settings.as_ref().map(|(known, _)| known.clone());
        if known.as_ref().is_some_and(|known| known.defaults != fingerprint.defaults) {
            drop(sql);
            sql = self.session().await?;
        }
        if known.as_ref() != Some(&fingerprint) {
            self.set_settings(Settings::read(&sql).await?);
        }
        self.settings = Some((fingerprint, began_at));
        Ok(sql)
    }

    fn set_settings(&mut self, settings: Settings) {
        let mapping = self.translated.as_ref().map(|translated| &translated.translation.mapping);
        self.roles.set_settings(settings.of_source(self.target.name(), mapping));
    }

    /// Returns the materialized views, as of the last [`Self::read`].
    #[must_use]
    pub fn views(&self) -> Option<Arc<ViewVersions>> {
        self.views.clone()
    }

    /// Like [`Self::read`], but sends no query if the watcher has found the catalog unchanged
    /// within the last `age`.
    pub async fn read_unless_observed(&mut self, age: Duration) -> Result<Arc<Catalog>, Failure> {
        if let Some(recent) = self.target.watcher().recent(age)
            && let Some((_, read_at)) = self.observed
            && self.describer.is_current(&recent)
            && self.roles.are_current(&recent)
            && self.settings().is_some_and(|(_, at)| at.elapsed() < SETTINGS_AGE_MAX)
        {
            // Of two concurrent observations, either may have the older snapshot. So take the
            // watcher's only if it began after the current one was made.
            if recent.began_at >= read_at {
                self.observed = Some((recent, Instant::now()));
            }
            self.update_translation();
            return Ok(Arc::clone(self.catalog()));
        }
        self.read().await
    }

    /// Returns the current schema, as the same `Arc` while it is unchanged. An object that is being
    /// changed may be described inconsistently, but never twice in a row.
    pub async fn read(&mut self) -> Result<Arc<Catalog>, Failure> {
        // The observation and the session are put back only on success. A failed or canceled call
        // may leave a newer description, or an open transaction.
        let observed = self.observed.take();
        let began_at = Instant::now();
        let sql = self.session().await?;
        let (activity, fingerprint) =
            try_join(sql.shared_text(WAL), Fingerprint::read(&sql)).await?;
        let mut sql = self.update_settings(sql, fingerprint, began_at).await?;

        // If the server has written nothing, its catalog cannot have changed.
        let observation = match observed {
            Some((last, _)) if activity.as_ref() == Some(&last.activity) => last,
            _ => self.observe(&mut sql).await?,
        };

        self.target.watcher().confirm(&observation.activity);
        self.observed = Some((observation, Instant::now()));
        self.sql = Some(sql);
        self.update_translation();
        Ok(Arc::clone(self.catalog()))
    }

    /// Updates the roles, the schema and the views' versions in one snapshot.
    async fn observe(&mut self, sql: &mut Sql) -> Result<Arc<Observation>, Failure> {
        let observation = self.target.watcher().begin(sql).await?;
        // The roles come first, because describing the schema may fail on a lock.
        self.roles.update(sql, &observation).await?;
        let is_current = self.describer.is_current(&observation);
        let is_changed = !is_current && !self.describer.has_offer_for(&observation);
        if !is_current {
            self.views = None;
            self.describer.catch_up(sql, &self.target, &observation).await?;
        }
        if self.is_untranslated()
            && let Some(translated) = &self.translated
            && let Some(excluded) = &translated.translation.excluded
        {
            excluded.refresh(sql).await?;
        }
        self.update_translation();
        if self.views.is_none() {
            self.views = Some(Arc::new(view_versions(sql, self.catalog()).await?));
        }
        if is_changed {
            // The catalog decides which settings matter.
            let (settings, _) = try_join(Settings::read(sql), sql.shared_text("COMMIT")).await?;
            self.set_settings(settings);
        } else {
            sql.text("COMMIT").await?;
        }
        Ok(observation)
    }
}
