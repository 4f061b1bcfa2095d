//! Gives the sources' settings to the sessions that write (rule "source's settings").
//!
//! No stream says when a setting has changed. The settings are read with each source's catalog, and
//! again before rows are written for which a wrong setting would cause no error. They are stored,
//! because a source may be down after a restart while its rows are still staged.

use super::{FollowedServer, Follower};
use crate::limits::{SETTINGS_CHECK_SHARE, SETTINGS_CHECK_TIMEOUT};
use futures::future::join_all;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Instant;
use tokio::time::timeout;
use tracing::warn;
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::RecordKind;
use untorn_pg_client::source_settings::{Values, rejected};
use untorn_pg_client::{Failure, Target};
use untorn_schema::Watch;
use untorn_schema::settings::{Settings, combine};
use untorn_store::staging::{RecordChanges, Staging};

/// The record of [`RecordKind::Roles`] that has a source's settings.
const SETTINGS_ID: u64 = 1;

/// Which sources are asked for their settings.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Ask {
    None,
    /// Those whose settings are unknown or affect stored values, unless they were just asked.
    Relevant,
    All,
}

/// What is known about the sources' settings.
#[derive(Default)]
pub(super) struct FollowedSettings {
    /// By the names of the sources.
    sources: Mutex<BTreeMap<String, Source>>,
    /// The settings in use. `None` until the stored ones have been loaded.
    applied: tokio::sync::Mutex<Option<BTreeMap<String, Settings>>>,
}

#[derive(Default)]
struct Source {
    settings: Option<Settings>,
    /// The settings in the staging store.
    stored: Option<Settings>,
    /// `None` unless this process has read them.
    read_at: Option<Instant>,
    /// The earliest time at which rows may wait for this source again.
    next_check: Option<Instant>,
}

impl Source {
    fn is_due(&self) -> bool {
        let Some(next_check) = self.next_check else {
            return self.read_at.is_none() || self.is_relevant();
        };
        self.is_relevant() && next_check <= Instant::now()
    }

    fn is_relevant(&self) -> bool {
        self.settings.as_ref().is_none_or(Settings::affect_stored_values)
    }
}

impl FollowedSettings {
    /// Records the settings that a watch has read, unless newer ones are known.
    pub(super) fn observe(&self, watch: &Watch) {
        let Some((settings, read_at)) = watch.settings() else { return };
        let mut sources = self.sources.lock();
        let source = sources.entry(watch.target.name().to_owned()).or_default();
        if source.read_at <= Some(read_at) {
            source.settings = Some(settings.clone());
            source.read_at = Some(read_at);
        }
    }

    /// Returns the newest settings, or `None` if they are the ones in use.
    fn changed(&self, applied: &BTreeMap<String, Settings>) -> Option<BTreeMap<String, Settings>> {
        let sources = self.sources.lock();
        let known = || sources.iter().filter_map(|(name, it)| Some((name, it.settings.as_ref()?)));
        known().ne(applied).then(|| known().map(|(name, it)| (name.clone(), it.clone())).collect())
    }
}

impl Follower {
    /// Makes the writing sessions use the sources' newest settings, and returns whether those have
    /// changed. A source that does not answer keeps its last ones.
    pub(crate) async fn follow_settings(
        &self,
        staging: &dyn Staging,
        ask: Ask,
    ) -> Result<bool, TabletError> {
        let mut slot = self.settings.applied.lock().await;
        if slot.is_none() {
            self.load_settings(staging).await?;
        }
        let applied = slot.get_or_insert_default();
        self.ask_for_settings(ask).await;
        let Some(newest) = self.settings.changed(applied) else { return Ok(false) };

        let in_order = self.source_targets.iter().filter_map(|source| newest.get(source.name()));
        let combined = combine(in_order);
        let affect_stored_values = newest.values().any(Settings::affect_stored_values);
        for server in &self.servers {
            let result = server.use_settings(combined.clone()).await;
            let warning =
                result.map_err(|failure| TabletError::Indeterminate(server.problem(&failure)))?;
            server.schema.lock().settings_warning =
                if affect_stored_values { warning } else { None };
        }

        self.store_settings(staging, &newest).await?;
        *applied = newest;
        Ok(true)
    }

    /// Stores the settings that differ from the stored ones, and warns of the changes that matter.
    async fn store_settings(
        &self,
        staging: &dyn Staging,
        newest: &BTreeMap<String, Settings>,
    ) -> Result<(), TabletError> {
        let mut changes = RecordChanges::default();
        for (name, settings) in newest {
            let mut sources = self.settings.sources.lock();
            let earlier = sources.entry(name.clone()).or_default().stored.replace(settings.clone());
            if earlier.as_ref() != Some(settings) {
                let json = serde_json::to_vec(settings).ok();
                changes.set(name, RecordKind::Roles, SETTINGS_ID, json);
                warn_of_change(name, &earlier.unwrap_or_default(), settings);
            }
        }
        staging.save_records(changes).await
    }

    /// Takes an earlier process's settings for the sources that this one has not read.
    async fn load_settings(&self, staging: &dyn Staging) -> Result<(), TabletError> {
        for name in self.source_targets.iter().map(Target::name) {
            let records = staging.load_records(name, RecordKind::Roles).await?;
            let stored: Option<Settings> =
                records.get(&SETTINGS_ID).and_then(|json| serde_json::from_slice(json).ok());
            let mut sources = self.settings.sources.lock();
            let source = sources.entry(name.to_owned()).or_default();
            source.stored = stored.clone();
            source.settings = source.settings.take().or(stored);
        }
        Ok(())
    }

    async fn ask_for_settings(&self, ask: Ask) {
        let is_asked = |source: &Target| match ask {
            Ask::None => false,
            Ask::Relevant => {
                self.settings.sources.lock().get(source.name()).is_none_or(Source::is_due)
            }
            Ask::All => true,
        };
        let mut checks = Vec::new();
        for (source, shared) in self.source_targets.iter().zip(&self.sources) {
            if is_asked(source) {
                checks.push(async move {
                    // A reading of the catalog may take long, so rows use a new session rather than
                    // wait.
                    if let Ok(mut watch) = shared.try_lock() {
                        return self.check_settings(&mut watch).await;
                    }
                    let mut temporary = super::watch_of(source.optional(), &self.selection());
                    self.check_settings(&mut temporary).await;
                });
            }
        }
        join_all(checks).await;
    }

    /// Asks one source. Its next check is put off in proportion to the time that this one takes, so
    /// a distant or silent source delays only a small share of the rows.
    async fn check_settings(&self, watch: &mut Watch) {
        let name = watch.target.name().to_owned();
        let is_known =
            self.settings.sources.lock().get(&name).is_some_and(|it| it.settings.is_some());
        let limit = if is_known { SETTINGS_CHECK_TIMEOUT } else { self.read_timeout.current() };
        let began_at = Instant::now();
        // The next reading of the catalog reports a failure.
        if let Ok(Ok(())) = timeout(limit, watch.read_settings()).await {
            self.settings.observe(watch);
        }
        let next_check = began_at + began_at.elapsed() * SETTINGS_CHECK_SHARE;
        self.settings.sources.lock().entry(name).or_default().next_check = Some(next_check);
    }
}

fn warn_of_change(source: &str, earlier: &Settings, newest: &Settings) {
    let changed = Vec::from_iter(newest.changes_in(earlier));
    if newest.affect_stored_values() && !changed.is_empty() {
        warn!(
            parent: None,
            source,
            settings = changed.join(", "),
            "a source has changed settings that its functions may depend on; rows that were \
             written around the change may have other generated values, so run `untorn verify`"
        );
    }
}

impl FollowedServer {
    /// Makes this server's sessions use those of the settings that it accepts. Returns a warning if
    /// it rejects any.
    async fn use_settings(
        &self,
        mut by_base: BTreeMap<Option<String>, Values>,
    ) -> Result<Option<String>, Failure> {
        let tried = by_base.clone();
        let pairs = tried.values().flatten().map(|(name, value)| (&**name, &**value));
        let sql = self.target.borrow_sql(&[]).await?;
        let reasons = rejected(&sql, pairs.collect()).await?;
        self.target.give_back(sql);
        for values in by_base.values_mut() {
            values.retain(|name, value| !reasons.contains_key(&(&**name, &**value)));
        }
        self.target.source_settings().replace(&by_base);

        Ok(reasons.iter().next().map(|((name, _), reason)| {
            format!(
                "the replica rejects a source's value of {name} ({reason}), so generated columns, \
                 indexes and constraints run under its own; install what it lacks, and restart \
                 untorn"
            )
        }))
    }
}
