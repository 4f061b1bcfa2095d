//! Takes over a transaction log: opens it, then replays it.

use super::replay::{RecoveryError, ReplayedLog};
use untorn_api::txn_log::TransactionLog;
use untorn_core::coordinator::Settings;
use untorn_core::record::Epoch;

/// What a standby knows about the log that it takes over.
pub struct Succession {
    /// The epoch of the previous owner; `None` if there is no log yet. If several daemons try to
    /// succeed the same epoch, only one of them can open the log.
    pub after: Option<Epoch>,
    /// What the daemon replayed as a standby.
    pub replayed: Option<ReplayedLog>,
}

/// Opens the log, which fences all earlier owners, and replays it.
///
/// Without a `succession`, the log is taken from whoever owns it. `owner` is a human-readable name
/// of this process.
pub async fn recover(
    log: &mut dyn TransactionLog,
    owner: &str,
    settings: Settings,
    succession: Option<Box<Succession>>,
) -> Result<ReplayedLog, RecoveryError> {
    let opened = match &succession {
        Some(succession) => log.open_after(owner, succession.after).await?,
        None => log.open(owner).await?,
    };
    let earlier = succession.and_then(|succession| succession.replayed);
    let replayed = Box::pin(ReplayedLog::replay(log, opened, &settings, earlier)).await?;
    replayed.check_not_moved()
}
