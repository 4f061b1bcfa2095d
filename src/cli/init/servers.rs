//! The servers of one run: those of the command line, and the other sources of an existing configuration.

use super::Setting;
use super::databases::ReplicaDatabase;
use super::files::Entry;
use super::installed::Installed;
use crate::CommandError;
use crate::administrator::{Address, Administrator, error_at, slot_name};
use futures::future::{join_all, try_join_all};
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::{Target, literal};

pub(super) struct Servers {
    pub(super) sources: Vec<Administrator>,
    /// In the configuration's order, like `writers`. The first one's server has the transaction log.
    pub(super) replicas: Vec<ReplicaDatabase>,
    /// Every source in the configuration's order, with an administrator's login where there is one.
    pub(super) all_sources: Vec<Target>,
    /// The same with the daemon's logins.
    pub(super) readers: Vec<Target>,
    pub(super) writers: Vec<Target>,
    /// The sources that the configuration lacks.
    pub(super) new_sources: Vec<Entry>,
}

/// The server whose schema follows now, with the daemon's logins at its sources and there.
pub(super) struct Following<'a> {
    pub(super) server: &'a mut Administrator,
    pub(super) readers: Vec<Target>,
    pub(super) writer: Target,
}

impl Servers {
    pub(super) async fn connect(
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) -> Result<Self, CommandError> {
        let args = setting.args;
        let address =
            |(number, url): (usize, &String)| Address::parse(url, &format!("source-{number}"));
        let addresses: Vec<Address> =
            (1..).zip(&args.sources).map(address).collect::<Result<_, _>>()?;
        let mut servers = Self {
            sources: try_join_all(addresses.into_iter().map(Administrator::connect)).await?,
            replicas: try_join_all(
                replica_addresses(&args.to)?.into_iter().map(ReplicaDatabase::connect),
            )
            .await?,
            all_sources: Vec::new(),
            readers: Vec::new(),
            writers: Vec::new(),
            new_sources: Vec::new(),
        };
        servers.refuse_duplicates()?;
        servers.require_password_files(setting).await?;
        servers.place_sources(installed, setting).await?;
        let mut placed = BTreeMap::new();
        for (given, replica) in servers.replicas.drain(..).enumerate() {
            let (index, writer) = match installed {
                Some(installed) => installed.match_replica(&replica, setting).await?,
                None => (
                    given,
                    login(
                        &replica.target,
                        &replica.url_as(&setting.writer),
                        &setting.writer,
                        setting,
                    )?,
                ),
            };
            placed.insert(index, (replica, writer));
        }
        (servers.replicas, servers.writers) = placed.into_values().unzip();
        servers.refuse_foreign_slots(setting).await?;
        Ok(servers)
    }

    /// Returns a login for reading each source's schema. A description omits its reader's own privileges, so
    /// only the daemon's login gives exactly what the replica gets.
    pub(super) async fn surveyed(&self) -> Vec<Target> {
        let logins = self.all_sources.iter().zip(&self.readers).map(async |(given, reader)| {
            let is_new = self.new_sources.iter().any(|new| new.name == reader.name());
            if !is_new && reader.sql().await.is_ok() { reader.clone() } else { given.clone() }
        });
        join_all(logins).await
    }

    /// Returns the daemon's logins for reading the configured replica, if that is the primary now.
    pub(super) fn reverse_readers(
        &self,
        setting: &Setting<'_>,
    ) -> Result<Vec<Target>, CommandError> {
        let Some(way_back) = setting.way_back.as_ref().filter(|way_back| way_back.is_reversed)
        else {
            return Ok(Vec::new());
        };
        let role = format!("{}_reader", way_back.name);
        // The ledger knows a source by its configured name.
        let named = self.writers.iter().zip(&self.replicas);
        named
            .map(|(named, replica)| login(named, &replica.url_as(&role), &setting.reader, setting))
            .collect()
    }

    /// Returns none while the replica is embedded, or consists of shards without a distribution column.
    pub(super) fn following(
        &mut self,
        setting: &Setting<'_>,
    ) -> Result<Vec<Following<'_>>, CommandError> {
        let readers = self.reverse_readers(setting)?;
        let mut all = Vec::new();
        if readers.is_empty() {
            for (replica, writer) in self.replicas.iter_mut().zip(self.writers.clone()) {
                all.push(Following {
                    server: &mut replica.server,
                    readers: self.readers.clone(),
                    writer,
                });
            }
        } else if setting.way_back.as_ref().is_some_and(|way_back| !way_back.has_shards) {
            for server in &mut self.sources {
                let url = server.address.url_as(&setting.writer, server.target.database());
                let writer = login(&server.target, &url, &setting.writer, setting)?;
                all.push(Following { server, readers: readers.clone(), writer });
            }
        }
        Ok(all)
    }

    fn refuse_duplicates(&self) -> Result<(), CommandError> {
        let replica =
            self.replicas.iter().filter(|replica| replica.exists).map(|replica| &replica.server);
        let mut seen = BTreeSet::new();
        match self.sources.iter().chain(replica).find(|server| !seen.insert(&server.identity)) {
            Some(server) => Err(server.error("this database is given twice")),
            None => Ok(()),
        }
    }

    /// A new source's slot may exist only if its replica does too, as when the configuration was lost.
    async fn refuse_foreign_slots(&mut self, setting: &Setting<'_>) -> Result<(), CommandError> {
        let is_replica_new = match self.replicas.first_mut() {
            Some(replica) => {
                !replica.exists || replica.server.holds("to_regnamespace('untorn') IS NULL").await?
            }
            None => false,
        };
        for source in &mut self.sources {
            let name = &source.address.name;
            let slot = slot_name(&setting.args.prefix, name);
            let is_foreign = format!(
                "EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {}
                    AND ({is_replica_new} OR database IS DISTINCT FROM current_database()))",
                literal(&slot)
            );
            if self.new_sources.iter().any(|new| new.name == *name)
                && source.holds(&is_foreign).await?
            {
                return Err(source.error(&format!(
                    "slot {slot} exists, and belongs to another installation; choose other names with --prefix, \
                     or remove that one with `untorn uninstall`"
                )));
            }
        }
        Ok(())
    }

    /// A role that exists may be in use, so its password is never replaced.
    async fn require_password_files(&mut self, setting: &Setting<'_>) -> Result<(), CommandError> {
        let readers = self.sources.iter_mut().map(|source| (source, &setting.reader));
        let writer = self.replicas.iter_mut().map(|replica| (&mut replica.server, &setting.writer));
        for (server, role) in readers.chain(writer) {
            let file = setting.passwords.file(role);
            if !file.exists()
                && server.holds(&format!("to_regrole({}) IS NOT NULL", literal(role))).await?
            {
                return Err(server.error(&format!(
                    "role {role} exists; put its password in {}, or choose other names with --prefix",
                    file.display()
                )));
            }
        }
        Ok(())
    }

    async fn place_sources(
        &mut self,
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) -> Result<(), CommandError> {
        let entries = match installed {
            Some(installed) => installed.match_sources(&mut self.sources, setting).await?,
            None => Vec::new(),
        };
        for (entry, index) in &entries {
            if index.is_none()
                && let Err(failure) = entry.sql().await
            {
                let file = setting.args.config.display();
                let message = format!(
                    "this source of {file} cannot be read: {}; name it on the command line, with an \
                     administrator's URL",
                    failure.message
                );
                return Err(error_at(entry, &message));
            }
            self.all_sources.push(index.map_or(entry, |index| &self.sources[index].target).clone());
            self.readers.push(entry.clone());
        }
        for (index, Administrator { address, target, .. }) in self.sources.iter().enumerate() {
            if entries.iter().all(|(_, known)| *known != Some(index)) {
                let url = address.url_as(&setting.reader, target.database());
                self.all_sources.push(target.clone());
                self.readers.push(login(target, &url, &setting.reader, setting)?);
                self.new_sources.push(Entry { name: address.name.clone(), url });
            }
        }
        Ok(())
    }

    /// Whether the replica has a server of its own. On a source's, the WAL of a transaction log would keep
    /// the stream busy.
    pub(super) fn is_replica_apart(&self) -> bool {
        self.replicas.first().is_some_and(|replica| {
            self.sources
                .iter()
                .all(|source| source.identity.cluster != replica.server.identity.cluster)
        })
    }
}

/// Returns the daemon's login to a server.
fn login(
    server: &Target,
    url: &str,
    role: &str,
    setting: &Setting<'_>,
) -> Result<Target, CommandError> {
    Target::parse(server.name(), url, Some(setting.passwords.file(role)))
        .map_err(|error| error_at(server, &error))
}

/// Parses the values of `--to`.
pub(crate) fn replica_addresses(urls: &[String]) -> Result<Vec<Address>, CommandError> {
    let name = |number: usize| {
        if urls.len() > 1 { format!("replica-{number}") } else { "replica".to_owned() }
    };
    (1..).zip(urls).map(|(number, url)| Address::parse(url, &name(number))).collect()
}
