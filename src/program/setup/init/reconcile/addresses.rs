//! Matches the servers on the command line with the configuration's entries, and revises their URLs.
//!
//! An entry's position in its stream is valid in only one database. So a name is not enough: a new
//! address must show that it leads to the same database, or to its successor after a failover.

use super::Revision;
use super::document::set;
use crate::address::address_of;
use crate::administrator::{Administrator, Identity};
use crate::daemon_login;
use crate::error::SetupError;
use crate::init::databases::ReplicaDatabase;
use crate::init::installed::{Entry, is_same_address};
use crate::slots::former::drop_slot_sql;
use futures::future::join_all;
use untorn_pg_client::Target;

/// A configured server.
struct Configured<'a> {
    entry: &'a Entry,
    /// Where its URL leads. A configuration from a backup has no URLs.
    address: Option<Target>,
    /// The daemon's login, if the certificates that it names still exist.
    login: Option<Target>,
    /// The index of the command line's server that it has been matched with.
    given_at: Option<usize>,
}

impl Configured<'_> {
    /// Asks the old address which database it leads to. Returns `None` unless a primary answers.
    async fn identity(&self) -> Option<Identity> {
        let mut sql = self.login.as_ref()?.sql().await.ok()?;
        sql.text("SELECT true WHERE NOT pg_catalog.pg_is_in_recovery()").await.ok()??;
        Identity::read(&mut sql).await.ok()
    }
}

/// Matches each entry that is still unmatched with the first free server that fits it.
fn pair(
    configured: &mut [Configured<'_>],
    count: usize,
    fits: impl Fn(usize, &Configured<'_>, usize) -> bool,
) {
    for at in 0..configured.len() {
        let is_free = |index: &usize| configured.iter().all(|it| it.given_at != Some(*index));
        let found = (0..count).filter(is_free).find(|index| fits(at, &configured[at], *index));
        configured[at].given_at = configured[at].given_at.or(found);
    }
}

/// Matches the entries whose addresses are unchanged, and then those whose old addresses lead to a
/// given database. Returns where the old addresses of the others lead.
async fn pair_by_address(
    configured: &mut [Configured<'_>],
    given: &[(&Target, &Identity)],
) -> Vec<Option<Identity>> {
    pair(configured, given.len(), |_, entry, index| {
        entry.address.as_ref().is_some_and(|address| is_same_address(address, given[index].0))
    });
    let identities = join_all(configured.iter().map(async |entry| match entry.given_at {
        Some(_) => None,
        None => entry.identity().await,
    }))
    .await;
    pair(configured, given.len(), |at, _, index| identities[at].as_ref() == Some(given[index].1));
    identities
}

/// What a source has of an installation.
struct Traces {
    has_publication: bool,
    slots: Vec<String>,
}

impl Traces {
    async fn read(source: &Administrator, publication: &str) -> Result<Self, SetupError> {
        let query = "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname = $1), ARRAY(
            SELECT slot_name::text FROM pg_replication_slots WHERE database = current_database())";
        let read = async {
            let rows = source.sql.query_cached(query, &[&publication]).await?;
            let Some(row) = rows.first() else { return Ok((false, Vec::new())) };
            Ok::<_, untorn_pg_client::Failure>((row.try_get(0)?, row.try_get(1)?))
        };
        let (has_publication, slots) = read.await.map_err(|it| source.error(&it.message))?;
        Ok(Self { has_publication, slots })
    }
}

impl<'a> Revision<'a> {
    fn configured(&self, entries: impl Iterator<Item = &'a Entry>) -> Vec<Configured<'a>> {
        let configured = |entry: &'a Entry| Configured {
            entry,
            address: address_of(&entry.url),
            login: self.installed.login(entry).ok(),
            given_at: None,
        };
        entries.map(configured).collect()
    }

    /// Revises the sources' URLs, and returns the entries that the command line lacks.
    pub(super) async fn match_sources(
        &mut self,
        sources: &[Administrator],
    ) -> Result<Vec<&'a Entry>, SetupError> {
        let mut configured = self.configured(self.installed.sources());
        let given = Vec::from_iter(sources.iter().map(|it| (&it.target, &it.identity)));
        let elsewhere = pair_by_address(&mut configured, &given).await;
        let has_moved = Vec::from_iter(configured.iter().map(|it| it.given_at.is_none()));

        let mut traces = Vec::new();
        if has_moved.contains(&true) {
            let reads = sources.iter().map(|source| Traces::read(source, &self.options.prefix));
            traces = futures::future::try_join_all(reads).await?;
            pair(&mut configured, sources.len(), |_, it, index| {
                traces[index].slots.contains(&it.entry.slot)
            });
            // The shards of one schema are numbered by position, so a removed one's name may now
            // be another's.
            let removed = self.options.removed_names();
            pair(&mut configured, sources.len(), |_, it, index| {
                let address = &sources[index].address;
                address.is_named
                    && address.name == it.entry.name
                    && !removed.contains(&address.name)
            });
        }

        let role = format!("{}_reader", self.options.prefix);
        let mut missing = Vec::new();
        for (at, Configured { entry, address, given_at, .. }) in configured.into_iter().enumerate()
        {
            let Some(index) = given_at else {
                missing.push(entry);
                continue;
            };
            let source = &sources[index];
            let label = source.target.label();
            let has_its_name = match &entry.schema {
                Some(_) => source.address.schema == entry.schema,
                None => !source.address.is_named || source.address.name == entry.name,
            };
            if !has_its_name {
                self.refuse(format!(
                    "{label}: this database is the source {}, whose name cannot change; check the \
                     URL, or keep that name",
                    entry.name
                ));
            } else if has_moved[at] && (elsewhere[at].is_some() || !traces[index].has_publication) {
                self.refuse(format!(
                    "{label}: this is not the database of the source {}; check the URL. To replace \
                     that source, remove it, and add this one under another name",
                    entry.name
                ));
            } else if has_moved[at] && address.is_some() {
                self.warn(format!(
                    "no primary answers at the old address of {}. If another server returns there, \
                     run on it: {}",
                    entry.name,
                    drop_slot_sql(&entry.slot)
                ));
                if !traces[index].slots.contains(&entry.slot) {
                    self.warn(format!(
                        "{label}: the slot is missing, so its tables need a new copy"
                    ));
                }
            }
            if self.options.removed_names().contains(&entry.name) {
                self.refuse(format!(
                    "{} is given both as a source and as a removed one",
                    entry.name
                ));
            }
            self.revise_url(
                "source",
                entry,
                &source.address.url_as(&role, source.target.database()),
            );
        }
        Ok(missing)
    }

    /// Revises the URLs of the replica's servers, whose number has not changed, and of the
    /// transaction log on the first of them.
    pub(super) async fn match_replicas(
        &mut self,
        replicas: &[ReplicaDatabase],
    ) -> Result<(), SetupError> {
        let mut configured = self.configured(self.installed.postgres_replica_entries());
        let given = Vec::from_iter(replicas.iter().map(|it| (&it.target, &it.server.identity)));
        let elsewhere = pair_by_address(&mut configured, &given).await;
        let has_moved = Vec::from_iter(configured.iter().map(|it| it.given_at.is_none()));
        pair(&mut configured, replicas.len(), |_, it, index| {
            replicas.len() == 1 || replicas[index].address.name == it.entry.name
        });

        let role = format!("{}_writer", self.options.prefix);
        for (at, Configured { entry, address, given_at, .. }) in configured.into_iter().enumerate()
        {
            let Some(replica) = given_at.map(|index| &replicas[index]) else {
                self.refuse(format!("no --to is the replica's server {}", entry.name));
                continue;
            };
            let label = replica.target.label();
            if replica.address.is_named && replica.address.name != entry.name {
                self.refuse(format!("{label}: cannot change the replica's name {}", entry.name));
            }
            if has_moved[at] && (elsewhere[at].is_some() || !is_replica(replica, &role).await?) {
                self.refuse(format!(
                    "{label}: this is not the database of the replica {}; check the URL. A replica \
                     cannot be replaced, so install untorn anew for another one",
                    entry.name
                ));
            }
            self.revise_url("replica", entry, &replica.url_as(&role));
            if at == 0 {
                self.revise_log_url(address.as_ref(), replica, &role);
            }
        }
        Ok(())
    }

    fn revise_url(&mut self, section: &str, entry: &Entry, derived: &str) {
        if let Some(url) = daemon_login::updated(&entry.url, derived) {
            self.document.set_url(section, &entry.name, &url);
            if !entry.url.is_empty() {
                self.change(format!("connect to {} as {derived}", entry.name));
            }
        }
    }

    /// The log follows the replica only if it was on the same server.
    fn revise_log_url(&mut self, old: Option<&Target>, replica: &ReplicaDatabase, role: &str) {
        let Some(url) = self.installed.postgres_log_url() else { return };
        let database = match (old, address_of(url)) {
            (Some(old), Some(log)) if log.servers().eq(old.servers()) && log.user() == role => {
                log.database().to_owned()
            }
            _ if url.is_empty() => format!("{}_log", self.options.prefix),
            _ => return,
        };
        let updated = daemon_login::updated(url, &replica.address.url_as(role, &database));
        if let Some((log, url)) = self.document.section("log").zip(updated) {
            set(log, "url", Some(url.into()));
        }
    }
}

/// Whether an earlier run has made this database a replica.
async fn is_replica(replica: &ReplicaDatabase, role: &str) -> Result<bool, SetupError> {
    let query = "SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'untorn'";
    let owner = replica.server.sql.shared_text(query).await;
    let owner = owner.map_err(|failure| replica.server.error(&failure.message))?;
    Ok(replica.exists && owner.as_deref() == Some(role))
}
