//! The operations on the slots that an installation has recorded as its own: `untorn source retire`
//! drops them, and `untorn source forget` gives one up.

use crate::error::SetupError;
use crate::limits::{DAEMON_EXIT_WAIT_MAX, RETIRE_POLL_INTERVAL};
use crate::user::User;
use futures::future::LocalBoxFuture;
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_api::access::audit;
use untorn_control::config::{self, Configuration};
use untorn_control::slots::{self, ListedSlot, Outcome, SlotList};
use untorn_service::components::settings;
use untorn_service::data_dir::{DataDirOwner, is_unused};
use untorn_service::direction;

pub struct RetireOptions<'a> {
    pub config_file: &'a Path,
    /// The contents of `slots.json`, if the data directory does not persist.
    pub removed_slots: Option<&'a str>,
    /// How long to wait until the daemons and their sessions have ended.
    pub timeout: Duration,
}

/// Drops the slots that this installation created, and prints the outcome for each.
///
/// # Errors
/// A slot may remain that nobody reads.
pub fn retire<'a>(
    options: &'a RetireOptions<'a>,
    user: &'a dyn User,
    out: &'a mut dyn Write,
) -> LocalBoxFuture<'a, Result<(), SetupError>> {
    Box::pin(async move {
        let file = options.config_file;
        let vars = config::process_vars();
        let data_dir = Configuration::data_dir(file, &vars)?;
        if let Some(slots) = options.removed_slots {
            SlotList::restore(&data_dir, slots).map_err(SetupError::other)?;
        }

        // A daemon that never started, perhaps for lack of a password file, has created no slots. So an
        // unused data directory is checked for before an invalid configuration is reported. If rows
        // are staged in the log, the directory is only scratch space, and its absence proves nothing.
        let config = Configuration::load(file, &vars).and_then(Configuration::daemon);
        let is_scratch = config.as_ref().is_ok_and(|config| config.staging.is_some());
        if !is_scratch && is_unused(&data_dir).map_err(SetupError::other)? {
            let data_dir = data_dir.display();
            return Ok(writeln!(out, "nothing to drop: untorn never ran in {data_dir}")?);
        }
        if let Ok(config) = &config {
            user.confirm_for(
                config,
                "Drop all its slots? Replicating again then needs a new copy.",
            )?;
        }

        let deadline = Instant::now() + options.timeout.min(DAEMON_EXIT_WAIT_MAX);
        let outcomes = async {
            let config = direction::current(&config?).await?;
            while let Some(owner) = DataDirOwner::of(&data_dir) {
                if Instant::now() >= deadline {
                    return Err(SetupError::other(format!(
                        "untorn is running{owner}; stop it first"
                    )));
                }
                sleep(RETIRE_POLL_INTERVAL).await;
            }
            Box::pin(slots::retire(&config, settings(&config), deadline))
                .await
                .map_err(SetupError::other)
        };
        let outcomes = outcomes.await.inspect_err(|_| warn_of_listed_slots(&data_dir, user))?;
        print_outcomes(&outcomes, out)
    })
}

/// Prints a line for each slot, and fails if any is left.
fn print_outcomes(
    outcomes: &[(ListedSlot, Outcome)],
    out: &mut dyn Write,
) -> Result<(), SetupError> {
    let mut left = 0;
    for (slot, outcome) in outcomes {
        let text = match outcome {
            Outcome::Dropped => "dropped",
            Outcome::Missing => "not there",
            Outcome::Foreign => "not created by this installation",
            Outcome::Left(cause) => {
                left += 1;
                writeln!(out, "{}", slot.left(cause))?;
                continue;
            }
        };
        writeln!(out, "{}: slot {:?}: {text}", slot.server, slot.slot)?;
    }
    out.flush()?;
    match left {
        0 => Ok(()),
        _ => Err(SetupError::SlotsLeft { left, total: outcomes.len() }),
    }
}

/// Names the slots that may remain, when no server could be asked.
fn warn_of_listed_slots(data_dir: &Path, user: &dyn User) {
    for slot in SlotList::read(data_dir).map(|list| list.slots).unwrap_or_default() {
        user.notify(&slot.left("it could not be checked, for the reason below").to_string());
    }
}

/// Stops the attempts to drop a removed server's slot.
///
/// # Errors
/// The server is still configured, or is not listed.
pub fn forget(config_file: &Path, server: &str, user: &dyn User) -> Result<(), SetupError> {
    let config = Configuration::load(config_file, &config::process_vars())?.daemon()?;
    user.confirm_for(&config, &format!("Leave its slot at {server} there for good?"))?;
    let forgotten = SlotList::forget(&config, server);
    audit(None, "source forget", server, &forgotten);
    forgotten.map_err(SetupError::other)
}
