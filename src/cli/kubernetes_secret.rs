//! Keeps the files of `untorn init` in a Kubernetes Secret, from which the daemon's pod mounts them.
//!
//! A job may be killed at any moment. So the passwords are stored before any role has them, and the
//! configuration only once the servers are set up. A Secret with a configuration therefore also proves that
//! this release has something to uninstall.

use super::CommandError;
use super::init::new_password;
use super::signals::Signals;
use crate::limits::CONFIG_POLL_INTERVAL;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use untorn_daemon::kubernetes::StoredSecret;

/// The key of the configuration.
const CONFIG: &str = "untorn.toml";

/// The options with which the Helm chart runs `untorn init` and `untorn uninstall`.
#[derive(Args, Debug)]
struct Options {
    /// In a Kubernetes job: keep the configuration and the password files in this Secret
    #[arg(long, value_name = "NAME", hide = true)]
    secret: Option<String>,
    /// With --secret: the directory with the service account's files
    #[arg(
        long,
        value_name = "DIR",
        default_value = "/var/run/secrets/kubernetes.io/serviceaccount",
        hide = true
    )]
    service_account: PathBuf,
}

/// Those options, and the ones that they depend on, which both commands have. It must come before a command's
/// own arguments, because parsing those consumes them.
#[derive(Debug)]
pub struct SecretArgs {
    options: Options,
    config: PathBuf,
    prefix: String,
    is_dry_run: bool,
}

impl Args for SecretArgs {
    fn augment_args(command: Command) -> Command {
        Options::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Options::augment_args_for_update(command)
    }
}

impl FromArgMatches for SecretArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            options: Options::from_arg_matches(matches)?,
            config: matches.get_one("config").cloned().unwrap_or_default(),
            prefix: matches.get_one("prefix").cloned().unwrap_or_default(),
            is_dry_run: matches.get_flag("dry_run"),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Writes the Secret's files beside `config`, and overwrites none.
fn unpack(secret: &StoredSecret, config: &Path) -> Result<(), CommandError> {
    for (name, contents) in secret.files() {
        let path = if name == CONFIG { config.to_owned() } else { config.with_file_name(name) };
        let file = fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(contents)).map_err(CommandError::in_file(&path))?;
    }
    Ok(())
}

impl SecretArgs {
    async fn read(&self) -> Result<Option<StoredSecret>, CommandError> {
        let Options { secret: Some(name), service_account } = &self.options else {
            return Ok(None);
        };
        StoredSecret::read(service_account, name).await.map(Some).map_err(CommandError::Failed)
    }

    /// Runs `init`, which keeps the files that it finds beside the configuration.
    pub(super) async fn around_init(
        &self,
        init: impl Future<Output = Result<(), CommandError>>,
    ) -> Result<(), CommandError> {
        let Some(mut secret) = self.read().await? else { return init.await };
        let mut passwords = Vec::new();
        for file in ["reader", "writer"].map(|role| format!("{}_{role}.password", self.prefix)) {
            if !secret.files().contains_key(&file) {
                passwords.push((file, Some(new_password().into_bytes())));
            }
        }
        secret.update(&passwords).await.map_err(CommandError::Failed)?;
        unpack(&secret, &self.config)?;
        init.await?;
        if self.is_dry_run {
            return Ok(());
        }
        let text = fs::read(&self.config).map_err(CommandError::in_file(&self.config))?;
        secret.update(&[(CONFIG.to_owned(), Some(text))]).await.map_err(CommandError::Failed)
    }

    /// Runs `uninstall`, and then removes the configuration. The passwords stay, because a role may too.
    pub(super) async fn around_uninstall(
        &self,
        uninstall: impl Future<Output = Result<(), CommandError>>,
    ) -> Result<(), CommandError> {
        let Some(mut secret) = self.read().await? else { return uninstall.await };
        if !secret.files().contains_key(CONFIG) {
            // What the servers have may belong to a release in another namespace.
            eprintln!("nothing was changed, because the Secret has no configuration");
            return Ok(());
        }
        unpack(&secret, &self.config)?;
        uninstall.await?;
        if self.is_dry_run {
            return Ok(());
        }
        secret.update(&[(CONFIG.to_owned(), None)]).await.map_err(CommandError::Failed)
    }
}

/// Waits until the kubelet has mounted the configuration. Returns false if a signal comes first. A sidecar
/// must not exit instead, because the job can reach the replica only while its pod is ready.
pub(super) async fn await_config(file: &Path) -> Result<bool, CommandError> {
    let mut signals = Signals::new()?;
    eprintln!("waiting for `untorn init` to write {}", file.display());
    while !file.exists() {
        if tokio::time::timeout(CONFIG_POLL_INTERVAL, signals.terminated()).await.is_ok() {
            return Ok(false);
        }
    }
    Ok(true)
}
