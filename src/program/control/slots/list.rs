//! The file `slots.json` in the data directory, which lists the slots that this daemon was
//! configured with.
//!
//! When a source server is removed from the configuration, its slot remains and retains WAL. This
//! list keeps the server's address until the slot has been dropped. It contains no passwords.

use super::error::{DropError, ListError};
use crate::config::inventory::FormerSource;
use crate::config::{DaemonConfig, PostgresTabletConfig, SourceConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};
use untorn_core::problem::{Kind, Problem, Server};
use untorn_pg_client::literal;
use untorn_pg_client::parameters::ConnectionString;
use untorn_source::limits::SLOT_LOCK_TIMEOUT;
use untorn_source::postgres::{GidPattern, PostgresSource, SourceOptions};

const FILE: &str = "slots.json";

/// A slot that is or was configured, and how to reach its server.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedSlot {
    pub server: String,
    pub slot: String,
    url: String,
    password_file: Option<PathBuf>,
}

impl ListedSlot {
    /// Returns the slots of a configuration.
    pub(super) fn configured(config: &DaemonConfig) -> Vec<Self> {
        let SourceConfig::Postgres(source) = &config.source else { return Vec::new() };
        let listed = |server: &PostgresTabletConfig| Self {
            server: server.name.clone(),
            slot: server.slot.clone(),
            url: server.url.expose().to_owned(),
            password_file: server.password_file.clone(),
        };
        source.tablets.iter().map(listed).collect()
    }

    /// Returns the slot of a source in the inventory of the configuration `file`.
    pub(super) fn former(source: &FormerSource, file: &Path) -> Option<Self> {
        let directory = file.parent().unwrap_or(Path::new(""));
        Some(Self {
            server: source.name.clone(),
            slot: source.slot.clone(),
            url: source.url.clone()?,
            password_file: source.password_file.as_ref().map(|file| directory.join(file)),
        })
    }

    /// Whether both name the same slot, even if the server's address has changed.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.server == other.server && self.slot == other.slot
    }

    /// Returns a client for the slot's server. It has no publication, so it cannot replicate.
    pub(super) fn source(&self) -> Result<PostgresSource, DropError> {
        let options = SourceOptions {
            name: self.server.clone(),
            url: self.url.clone(),
            password_file: self.password_file.clone(),
            publication: String::new(),
            slot: self.slot.clone(),
            tables: Arc::default(),
            gids: GidPattern::default(),
            slot_lock_timeout: SLOT_LOCK_TIMEOUT,
        };
        PostgresSource::new(options).map_err(|error| DropError::InvalidAddress(error.into()))
    }

    /// Builds the problem that tells the operator why this slot remains, with the SQL that drops
    /// it.
    #[must_use]
    pub fn left(&self, cause: &str) -> Problem {
        let message = format!("slot {:?} was not dropped, and retains WAL: {cause}", self.slot);
        Server::named(&self.server)
            .problem(Kind::SlotLeft, message)
            .with_sql(format!("SELECT pg_drop_replication_slot({});", literal(&self.slot)))
    }
}

/// The contents of the file.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SlotList {
    /// The shared transaction log that this installation's tablets belong to. Another installation
    /// may be configured with the same log by mistake.
    pub(super) log_id: Option<String>,
    pub slots: Vec<ListedSlot>,
    /// The removed servers whose slots were dropped or given up. The inventory may still list them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) released: BTreeSet<String>,
}

impl SlotList {
    /// Reads the list. A missing file is an empty list.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn read(data_dir: &Path) -> Result<Self, ListError> {
        let file = data_dir.join(FILE);
        let list = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(io::Error::from),
        };
        list.map_err(|cause| ListError::Read { file, cause })
    }

    /// Changes the list durably, and returns whether that made a difference.
    ///
    /// # Errors
    /// The file cannot be read or written.
    pub(super) fn update(
        data_dir: &Path,
        change: impl FnOnce(&mut Self),
    ) -> Result<bool, ListError> {
        let file = data_dir.join(FILE);
        let failed = |cause| ListError::Write { file: file.clone(), cause };

        // Lock out other processes, because `untorn source forget` changes the list while the
        // daemon runs. The lock has its own file, since `write` replaces the list's file.
        let lock = File::create(file.with_extension("lock")).map_err(failed)?;
        lock.lock().map_err(failed)?;
        let old = Self::read(data_dir)?;
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(false);
        }
        new.write(data_dir).map_err(failed)?;
        Ok(true)
    }

    /// Replaces the file by renaming, so that a crash leaves either the old list or the new one.
    fn write(&self, data_dir: &Path) -> io::Result<()> {
        let file = data_dir.join(FILE);
        let temporary = file.with_extension("new");
        let mut out = File::create(&temporary)?;
        out.write_all(&serde_json::to_vec_pretty(self)?)?;
        out.sync_all()?;
        fs::rename(temporary, &file)?;
        // The rename is durable only once the directory is.
        File::open(data_dir)?.sync_all()
    }

    /// Adds the slots of `--removed-slots`, given in JSON. That option replaces a list that was
    /// lost because the data directory is only scratch space.
    ///
    /// # Errors
    /// The text is invalid, or the file cannot be changed.
    pub fn restore(data_dir: &Path, slots: &str) -> Result<(), ListError> {
        let slots: Vec<ListedSlot> =
            serde_json::from_str(slots).map_err(ListError::InvalidArgument)?;
        fs::create_dir_all(data_dir).map_err(|cause| ListError::CreateDirectory {
            directory: data_dir.to_owned(),
            cause,
        })?;
        Self::update(data_dir, |list| list.add(&slots))?;
        Ok(())
    }

    /// Takes a removed server's slots off the list.
    ///
    /// # Errors
    /// It has none, or the file cannot be changed.
    pub fn forget(config: &DaemonConfig, server: &str) -> Result<(), ListError> {
        let configured = ListedSlot::configured(config);
        let is_kept = |slot: &ListedSlot| {
            slot.server != server || configured.iter().any(|other| other.is_same(slot))
        };
        let has_changed = Self::update(&config.data_dir, |list| list.release(|it| !is_kept(it)))?;
        if !has_changed {
            return Err(ListError::NotRemoved { server: server.to_owned() });
        }
        Ok(())
    }

    /// Takes slots off the list for good.
    pub(super) fn release(&mut self, is_released: impl Fn(&ListedSlot) -> bool) {
        let released = self.slots.extract_if(.., |slot| is_released(slot));
        self.released.extend(released.map(|slot| slot.server));
    }

    /// Adds these slots, or updates their addresses.
    pub(super) fn add(&mut self, slots: &[ListedSlot]) {
        self.released.retain(|server| slots.iter().all(|new| new.server != *server));
        self.slots.retain(|old| !slots.iter().any(|new| new.is_same(old)));
        let stored =
            |new: &ListedSlot| ListedSlot { url: without_password(&new.url), ..new.clone() };
        self.slots.extend(slots.iter().map(stored));
    }

    /// Returns the listed slots that are not among `configured`.
    pub(super) fn removed(mut self, configured: &[ListedSlot]) -> Vec<ListedSlot> {
        self.slots.retain(|old| !configured.iter().any(|new| new.is_same(old)));
        self.slots
    }
}

/// Removes the password from a valid connection string.
#[must_use]
pub fn without_password(text: &str) -> String {
    let mut string = ConnectionString::parse(text).unwrap_or_default();
    string.retain(|name| name != "password");
    string.to_url()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_not_stored() {
        for (url, stored) in [
            ("postgres://u:a?b:c@h:5/d", "postgres://u@h:5/d"),
            ("postgresql://h/d?password=a@b&sslmode=require", "postgres://h/d?sslmode=require"),
            ("host=h password = 'a b' user=u dbname=d", "postgres://u@h/d"),
        ] {
            assert_eq!(without_password(url), stored);
        }
    }
}
