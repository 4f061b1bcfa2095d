//! `untorn source drop`: drops replication slots. It works without a daemon, including one that
//! will never run again.

pub(super) mod retire;

use super::components::postgres;
use super::data_dir::DataDirOwner;
use super::{CommandError, Format, SourceDropArgs};
use serde::Serialize;
use std::io::Write;
use untorn_api::access::audit;
use untorn_daemon::config::SourceConfig;
use untorn_source::postgres::DropOutcome;

/// The outcome of dropping one slot.
#[derive(Serialize)]
struct SlotReport<'a> {
    tablet: &'a str,
    slot: &'a str,
    outcome: &'static str,
    error: Option<String>,
}

/// Drops the slots of all configured source tablets, or of one, and prints the outcome for each.
///
/// # Errors
/// The configuration is invalid, there is no such tablet, or some slots could not be dropped. Every
/// slot is tried regardless.
pub async fn drop_slots(
    args: &SourceDropArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let config = crate::direction::load(&args.config.config).await?;
    let SourceConfig::Postgres(source) = &config.source else {
        return Err(CommandError::Failed(
            "only sources of kind \"postgres\" have replication slots".into(),
        ));
    };
    let mut sources = postgres(source)?;
    if let Some(tablet) = &args.tablet {
        sources.retain(|source| untorn_api::source::Source::name(source) == tablet);
        if sources.is_empty() {
            let names = source
                .tablets
                .iter()
                .map(|tablet| tablet.name.as_str())
                .collect::<Vec<_>>()
                .join(", ");
            return Err(CommandError::Failed(format!(
                "source server {tablet:?} does not exist; configured servers: {names}"
            )));
        }
    }
    // A running daemon needs its slot even while a stream is stopped or reconnecting, when the
    // server sees no reader. A slot named with `--server` is exempt, because the daemon may have
    // stopped precisely because that slot is not its own.
    let daemon =
        DataDirOwner::of(&config.data_dir).filter(|_| !args.force && args.tablet.is_none());
    if daemon.is_none() {
        let slots = args
            .tablet
            .as_ref()
            .map_or("all its slots".to_owned(), |server| format!("its slot at {server}"));
        args.confirm.ask_about(
            &config,
            &format!("Drop {slots}? Replicating again then needs a new copy."),
        )?;
    }
    let mut failed = 0;
    for source in &sources {
        let tablet = untorn_api::source::Source::name(source);
        let outcome = match &daemon {
            Some(daemon) => Err(format!(
                "{tablet}: untorn is running{daemon}: stop untorn first, or use --force"
            )),
            None => source.drop_slot(args.force).await.map_err(|error| error.to_string()),
        };
        // Audit it, so that the record of what an operator did to a server outlives the terminal
        // session.
        audit(None, "source drop", &format!("slot {} of {tablet}", source.slot()), &outcome);
        // A single slot is usually dropped to be created again.
        if outcome.is_ok() && args.tablet.is_none() {
            source.drop_event_triggers().await;
        }
        let outcome_text = match &outcome {
            Ok(DropOutcome::Dropped) => "dropped",
            Ok(DropOutcome::NotFound) => "not there",
            Err(_) => "stands",
        };
        failed += usize::from(outcome.is_err());
        let slot =
            SlotReport { tablet, slot: source.slot(), outcome: outcome_text, error: outcome.err() };
        match args.format {
            Format::Json => writeln!(out, "{}", serde_json::to_string(&slot)?)?,
            Format::Text => match &slot.error {
                None => writeln!(out, "{tablet}: slot {:?}: {outcome_text}", slot.slot)?,
                Some(error) => eprintln!("{error}"),
            },
        }
    }
    out.flush()?;
    if failed > 0 {
        Err(CommandError::Failed(format!("{failed} of {} slots were not dropped", sources.len())))
    } else {
        Ok(())
    }
}
