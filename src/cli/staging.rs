//! Opens and moves the staged rows of a PostgreSQL replica.

use super::CommandError;
use super::components::{log_engine, postgres_replica};
use super::program::spawn_worker;
use futures::{FutureExt, TryFutureExt};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::oneshot;
use untorn_api::txn_log::LogError;
use untorn_daemon::config::{DaemonConfig, PostgresReplicaConfig, ReplicaConfig};
use untorn_daemon::standby::OpenReplica;
use untorn_store::embedded::{self, Storage};

fn scratch(config: &DaemonConfig) -> PathBuf {
    config.data_dir.join("scratch")
}

fn failed(path: &Path) -> impl Fn(io::Error) -> CommandError {
    move |error| CommandError::of(format!("{}: {error}", path.display()))
}

/// Runs blocking code on a thread that does not delay the process's exit.
async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, CommandError> + Send + 'static,
) -> Result<T, CommandError> {
    let (reply, result) = oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || reply.send(work()).is_ok())
        .map_err(CommandError::of)?;
    result.await.map_err(|_| CommandError::of("the staged rows could not be read"))?
}

/// With a journal, this must not be called on the runtime's threads.
pub(super) fn open(
    config: &DaemonConfig,
    replica: &PostgresReplicaConfig,
    is_fenced: Arc<AtomicBool>,
) -> Result<Storage, CommandError> {
    let Some(journal) = &config.staging else {
        let opened = embedded::open_storage(&config.data_dir.join("tablets"), &[&replica.name()]);
        return Ok(opened.map_err(CommandError::of)?.swap_remove(0));
    };
    // The previous term's directory may still be open.
    let parent = scratch(config);
    let dir = fs::create_dir_all(&parent).and_then(|()| tempfile::tempdir_in(&parent));
    embedded::open_journaled(dir.map_err(failed(&parent))?, log_engine(journal)?, is_fenced)
        .map_err(CommandError::of)
}

/// Whether anything has been stored where this configuration has its tablets or staged rows.
pub(super) async fn exists(config: &DaemonConfig) -> Result<bool, LogError> {
    let Some(journal) = &config.staging else {
        return Ok(config.data_dir.join("tablets").exists());
    };
    Ok(untorn_txn_log::engine(journal.clone())?
        .inspect()
        .await?
        .is_some_and(|opened| opened.last.0 > 0))
}

/// Locks the scratch space, and deletes what earlier processes have left there.
fn claim_scratch(path: &Path) -> io::Result<File> {
    fs::create_dir_all(path)?;
    let lock = File::open(path)?;
    if !untorn_txn_log::lock(&lock).unwrap_or(true) {
        return Err(io::Error::other(
            "is in use by another process; give each daemon its own data_dir",
        ));
    }
    fs::read_dir(path)?.try_for_each(|entry| fs::remove_dir_all(entry?.path()))?;
    Ok(lock)
}

/// Returns how each term opens the replica, if its staged rows have a journal.
pub(super) fn for_each_term(config: &DaemonConfig) -> Result<Option<OpenReplica>, CommandError> {
    let (Some(_), ReplicaConfig::Postgres(replica)) = (&config.staging, &config.replica) else {
        return Ok(None);
    };
    let lock = claim_scratch(&scratch(config)).map_err(failed(&scratch(config)))?;
    let shared = Arc::new((config.clone(), replica.clone(), lock));
    Ok(Some(Box::new(move |is_fenced| {
        let shared = Arc::clone(&shared);
        let opened = on_thread(move || {
            let (config, replica, _) = &*shared;
            let storage = open(config, replica, is_fenced)?;
            postgres_replica(config, replica, storage, &spawn_worker)
        });
        opened.map_err(|error| error.to_string()).boxed()
    })))
}

/// Replaces the staged rows of `to`, whose transaction log must not exist yet.
pub(super) async fn copy(from: &DaemonConfig, to: &DaemonConfig) -> Result<(), CommandError> {
    let from = from.clone();
    let to = to.clone();
    on_thread(move || {
        let open = |config: &DaemonConfig| match &config.replica {
            ReplicaConfig::Postgres(replica) => open(config, replica, Arc::default()),
            _ => Err(CommandError::of("both configurations need replica.kind = \"postgres\"")),
        };
        let from = open(&from)?;
        open(&to)?.replace_with(&from).map_err(CommandError::of)
    })
    .await
}
