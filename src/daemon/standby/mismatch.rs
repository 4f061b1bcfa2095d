//! Checks that a transaction log and the replica's tablets belong together. A log on a server can
//! be replaced or restored without its tablets, and appending to it would then decide the same
//! positions a second time.

use untorn_api::tablet::LogBinding;
use untorn_api::txn_log::Opened;
use untorn_applier::ReplayedLog;

/// The remedy for a setup that does not allow a second daemon.
const ONE_DAEMON: &str = "run one daemon, with that data folder, or keep the replica at tablet \
     servers (replica.kind = \"grpc\"); another replica needs a place of its own in [log]";

const OWN_LOG: &str = "name this replica's own log in [log], or start over with empty tablets \
     and an empty place for the log";

/// Why a daemon must not take over a log.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{what}; {remedy}")]
pub struct Mismatch {
    pub what: String,
    pub remedy: &'static str,
}

impl Mismatch {
    /// The replica is stored in another daemon's data directory.
    pub fn second_daemon(first: &str) -> Self {
        let what = format!(
            "a second daemon cannot use this log: embedded tablets, and what is staged for a \
             PostgreSQL replica, are in the data folder of {first}, and a successor could not \
             reach them"
        );
        Self { what, remedy: ONE_DAEMON }
    }

    /// The log has had a replica, but every tablet is empty.
    pub(super) fn of_empty_tablets(log: &ReplayedLog) -> Self {
        let id = &log.opened.log_id;
        Self {
            what: format!("log {id} belongs to another replica: these tablets are empty"),
            remedy: OWN_LOG,
        }
    }

    /// Compares a tablet with the log, which must have been read after the tablet.
    pub(super) fn of_tablet(name: &str, tablet: &LogBinding, log: Option<&Opened>) -> Option<Self> {
        let bound = format!("replica tablet {name} belongs to log {}", tablet.log_id);
        let Some(Opened { log_id, epoch, last }) = log else {
            let remedy = "correct [log], bring the log here with `untorn log copy`, or start over with \
                 empty tablets";
            return Some(Self { what: format!("there is no log here, and {bound}"), remedy });
        };
        if *log_id != tablet.log_id {
            return Some(Self {
                what: format!("this is a foreign log, {log_id}: {bound}"),
                remedy: OWN_LOG,
            });
        }
        (tablet.received > *last || tablet.owner > *epoch).then(|| Self {
            what: format!(
                "the log is an older copy, like a restored backup: it ends at entry {} and epoch \
                 {}, and replica tablet {name} has seen entry {} and epoch {}",
                last.0, epoch.0, tablet.received.0, tablet.owner.0
            ),
            remedy: "bring the newest log back, or start over with empty tablets and an empty place \
                 for the log",
        })
    }
}
