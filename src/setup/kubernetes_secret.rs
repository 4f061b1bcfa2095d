//! Keeps the files of `untorn init` in a Kubernetes Secret, from which the daemon's pod mounts
//! them.
//!
//! A job may be killed at any moment. So the passwords are stored before any role has them, and the
//! configuration only once the servers are set up. A Secret with a configuration therefore also
//! proves that this release has something to uninstall.

use crate::error::SetupError;
use crate::limits::CONFIG_POLL_INTERVAL;
use crate::passwords::new_password;
use crate::user::User;
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use untorn_daemon::kubernetes::StoredSecret;
use untorn_service::signals::Signals;

/// The key of the configuration.
const CONFIG: &str = "untorn.toml";

/// The Secret of one Helm release.
pub struct InstallationSecret {
    stored: StoredSecret,
}

impl InstallationSecret {
    /// Reads a Secret. `service_account` is the directory with the files of the job's account.
    pub async fn read(service_account: &Path, name: &str) -> Result<Self, SetupError> {
        let stored = StoredSecret::read(service_account, name).await.map_err(SetupError::other)?;
        Ok(Self { stored })
    }

    /// Whether `untorn init` has completed. Otherwise, what the servers have may belong to a
    /// release in another namespace.
    pub fn has_configuration(&self) -> bool {
        self.stored.files().contains_key(CONFIG)
    }

    /// Stores a new password for each of untorn's roles that has none. This must precede `untorn
    /// init`.
    pub async fn add_passwords(&mut self, prefix: &str) -> Result<(), SetupError> {
        let mut passwords = Vec::new();
        for role in ["reader", "writer"] {
            let file = format!("{prefix}_{role}.password");
            if !self.stored.files().contains_key(&file) {
                passwords.push((file, Some(new_password().into_bytes())));
            }
        }
        self.stored.update(&passwords).await.map_err(SetupError::other)
    }

    /// Writes the Secret's files beside `config`, and overwrites none.
    pub fn unpack(&self, config: &Path) -> Result<(), SetupError> {
        for (name, contents) in self.stored.files() {
            let path = if name == CONFIG { config.to_owned() } else { config.with_file_name(name) };
            let file = fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
            file.and_then(|mut file| file.write_all(contents))
                .map_err(SetupError::in_file(&path))?;
        }
        Ok(())
    }

    /// Stores the file that a successful `untorn init` has written.
    pub async fn store_configuration(&mut self, config: &Path) -> Result<(), SetupError> {
        let text = fs::read(config).map_err(SetupError::in_file(config))?;
        self.stored.update(&[(CONFIG.to_owned(), Some(text))]).await.map_err(SetupError::other)
    }

    /// Removes the configuration after `untorn uninstall`. The passwords stay, because the servers
    /// keep a role that another database uses.
    pub async fn remove_configuration(&mut self) -> Result<(), SetupError> {
        self.stored.update(&[(CONFIG.to_owned(), None)]).await.map_err(SetupError::other)
    }
}

/// Waits until the kubelet has mounted the configuration. Returns false if a signal comes first. A
/// sidecar must not exit instead, because the job can reach the replica only while its pod is
/// ready.
pub async fn await_config(file: &Path, user: &dyn User) -> Result<bool, SetupError> {
    let mut signals = Signals::new()?;
    user.notify(&format!("waiting for `untorn init` to write {}", file.display()));
    while !file.exists() {
        if tokio::time::timeout(CONFIG_POLL_INTERVAL, signals.terminated()).await.is_ok() {
            return Ok(false);
        }
    }
    Ok(true)
}
