//! `untorn source retire` and `untorn source forget`.

use crate::components::settings;
use crate::data_dir::DataDirOwner;
use crate::{CommandError, SourceForgetArgs, SourceRetireArgs};
use std::io::Write;
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_api::access::audit;
use untorn_daemon::config::{self, Configuration};
use untorn_daemon::slots::{self, Outcome, SlotList};

/// Drops the slots that this installation created, and prints the outcome for each.
///
/// # Errors
/// A slot may remain that nobody reads.
pub async fn retire(args: &SourceRetireArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let file = &args.config.config;
    let vars = config::process_vars();
    let data_dir = Configuration::data_dir(file, &vars)?;
    if let Some(slots) = &args.removed_slots {
        SlotList::restore(&data_dir, slots).map_err(CommandError::Failed)?;
    }
    // A daemon that never started, perhaps for lack of a password file, has created nothing.
    let config = Configuration::load(file, &vars).and_then(Configuration::daemon);
    let is_scratch = config.as_ref().is_ok_and(|config| config.staging.is_some());
    if !is_scratch && !data_dir.try_exists().map_err(CommandError::of)? {
        let data_dir = data_dir.display();
        return Ok(writeln!(out, "nothing to drop: untorn never ran in {data_dir}")?);
    }
    if let Ok(config) = &config {
        args.confirm
            .ask_about(config, "Drop all its slots? Replicating again then needs a new copy.")?;
    }
    let deadline = Instant::now() + args.timeout.min(Duration::from_secs(86_400));
    let outcomes = async {
        let config = crate::direction::current(&config?).await?;
        while let Some(owner) = DataDirOwner::of(&data_dir) {
            if Instant::now() >= deadline {
                return Err(CommandError::of(format!("untorn is running{owner}; stop it first")));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Box::pin(slots::retire(&config, settings(&config), deadline))
            .await
            .map_err(CommandError::of)
    };
    let outcomes = outcomes.await.inspect_err(|_| print_listed(&data_dir))?;
    let mut left = 0;
    for (slot, outcome) in &outcomes {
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
        _ => Err(CommandError::of(format!("{left} of {} slots were not dropped", outcomes.len()))),
    }
}

/// Names the slots that may remain, when no server could be asked.
fn print_listed(data_dir: &Path) {
    for slot in SlotList::read(data_dir).map(|list| list.slots).unwrap_or_default() {
        eprintln!("{}", slot.left("it could not be checked, for the reason below"));
    }
}

/// Stops the attempts to drop a removed server's slot.
///
/// # Errors
/// The server is still configured, or is not listed.
pub fn forget(args: &SourceForgetArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let config = Configuration::load(&args.config.config, &config::process_vars())?.daemon()?;
    args.confirm
        .ask_about(&config, &format!("Leave its slot at {} there for good?", args.server))?;
    let forgotten = SlotList::forget(&config, &args.server);
    audit(None, "source forget", &args.server, &forgotten);
    forgotten.map_err(CommandError::Failed)?;
    Ok(writeln!(out, "{}: forgotten; untorn will not drop its slot", args.server)?)
}
