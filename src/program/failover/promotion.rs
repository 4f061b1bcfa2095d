//! Promotes the replica, for `untorn promote`.
//!
//! The daemon does the promotion itself. This module asks for it, and then does what needs other
//! logins than the daemon's sessions have: it closes the old primary, and takes the steps that are
//! left to an administrator.

use crate::gaps;
use std::io;
use std::path::Path;
use std::time::Duration;
use tokio::time::timeout;
use untorn_api::promotion::{PromoteAction, PromoteRequest, Report};
use untorn_control::admin::client::AdminClient;
use untorn_control::config::{self, Configuration, DaemonConfig};
use untorn_pg_client::Target;
use untorn_replica::side::Side;
use untorn_replica::{steps, way_back};
use untorn_service::client::ClientOptions;
use untorn_service::direction;
use untorn_service::limits::DIRECTION_READ_TIMEOUT;
use untorn_setup::SetupError;
use untorn_setup::address::Address;
use untorn_setup::administrator::Administrator;
use untorn_setup::{User, connect_confirmed};

pub struct PromoteOptions {
    pub action: PromoteAction,
    /// How far to move each sequence past its last known value after a loss. By default, that
    /// follows from its observed rate.
    pub sequence_margin: Option<u64>,
    /// The URLs of the replica's servers, with an administrator's login.
    pub administrators: Vec<String>,
    /// The IDs of the gaps to accept for good, in a check.
    pub acknowledge: Vec<String>,
    /// How long to wait for the backlog to be read, and to be applied.
    pub timeout: Duration,
    pub client: ClientOptions,
}

/// Performs the action, and passes the daemon's report to `print_report`. The report is printed
/// even if its contents then make the operation fail.
pub async fn promote(
    options: &PromoteOptions,
    user: &dyn User,
    print_report: impl FnOnce(&Report) -> io::Result<()>,
) -> Result<(), SetupError> {
    let only_checks = options.action == PromoteAction::Check;
    let ends_replication = !only_checks && options.action != PromoteAction::UpdateMissing;
    let mut client = if ends_replication {
        let question = "Promote its replica? Replication ends for good.";
        connect_confirmed(&options.client, user, question).await?
    } else {
        options.client.connect().await?
    };
    refuse_second_primary(&mut client, options).await?;

    let installation = client.identify().await?;
    let request = PromoteRequest {
        action: options.action.into(),
        sequence_margin: options.sequence_margin,
        ..PromoteRequest::default()
    };
    let mut report = client.promote_with(request, options.timeout).await?;
    if !options.acknowledge.is_empty() {
        let config = Box::pin(direction::load(&options.client.config_file)).await?;
        let replica = first_server(&config, &report).await?;
        gaps::acknowledge(&replica, &options.acknowledge, &mut report.gaps).await?;
        // This also makes the daemon read the list again.
        report = client.promote_with(request, options.timeout).await?;
    }
    let is_promoted = !report.promoted_at.is_empty();

    // Keep the application from writing to both sides. The promotion has already happened, so a
    // failure here is only a warning.
    if ends_replication && is_promoted && installation.has_way_back {
        let file = &options.client.config_file;
        let closed = Box::pin(close_sources(file, installation.reversals, &mut report)).await;
        if let Err(error) = closed {
            let warning = format!("the application is not locked out of the old primary: {error}");
            report.warnings.push(warning);
        }
    }

    // A wrong URL must not prevent the promotion, or hide its report.
    let finished = finish_as_administrator(&options.administrators, &mut report).await;
    print_report(&report)?;

    if !is_promoted && !only_checks {
        return Err(SetupError::other(
            "the replica was not promoted, because transactions may be lost; remove the causes \
             above, or run `untorn promote --accept-loss`",
        ));
    }
    finished.map_err(|error| {
        SetupError::other(format!("{error}; fix --administrator, and run this command again"))
    })?;
    if only_checks && !report.gaps.is_empty() {
        return Err(SetupError::other(
            "the application may not work on the replica; close the gaps above",
        ));
    }
    Ok(())
}

/// Fails if the administrator's database has been promoted and the daemon's replica has not, which
/// means that they are different databases.
async fn refuse_second_primary(
    client: &mut AdminClient,
    options: &PromoteOptions,
) -> Result<(), SetupError> {
    let Some(url) = options.administrators.first() else { return Ok(()) };
    if !is_promoted(url).await {
        return Ok(());
    }
    let report = client.promote(PromoteAction::Check, options.timeout).await?;
    if report.promoted_at.is_empty() {
        return Err(SetupError::other(
            "nothing was changed: the database of --administrator is a primary, and this would \
             promote another one",
        ));
    }
    Ok(())
}

/// Whether an administrator's URL leads to a database that has been promoted.
async fn is_promoted(url: &str) -> bool {
    let Ok(address) = Address::parse(url, "administrator") else { return false };
    let Ok(target) = address.target() else { return false };
    let answer = timeout(DIRECTION_READ_TIMEOUT, way_back::is_promoted(&target)).await;
    matches!(answer, Ok(Ok(true)))
}

/// Whether a database is the replica of this transaction log, or was until its promotion.
pub(crate) async fn belongs_to_log(target: &Target, log_id: &str) -> Result<bool, SetupError> {
    Ok(way_back::progress(target).await?.is_some_and(|(found, _)| found == log_id))
}

/// Returns the first server of the configuration's replica, which must be the reporting daemon's.
async fn first_server(config: &DaemonConfig, report: &Report) -> Result<Target, SetupError> {
    match direction::writers(config)?.into_iter().next() {
        Some(server) if belongs_to_log(&server, &report.log_id).await? => Ok(server),
        _ => {
            let file = config.file.clone().unwrap_or_default();
            Err(SetupError::other(format!("the daemon does not run {}", file.display())))
        }
    }
}

/// Locks the application out of the sources that still respond. Only an installation with a way
/// back has a role there that can do so.
async fn close_sources(file: &Path, reversals: u32, report: &mut Report) -> Result<(), SetupError> {
    let configured = Box::new(Configuration::load(file, &config::process_vars())?.daemon()?);
    first_server(&direction::after(&configured, reversals)?, report).await?;

    // The sources are the replica of the opposite direction.
    for target in direction::writers(&direction::after(&configured, reversals + 1)?)? {
        let name = target.name().to_owned();
        let Ok(Ok(mut side)) = timeout(DIRECTION_READ_TIMEOUT, Side::connect(target)).await else {
            continue;
        };
        // An error at one shard must not leave the later ones open.
        if let Err(error) = close_source(&mut side).await {
            report.warnings.push(format!("the application is not locked out of {name}: {error}"));
            continue;
        }

        // The daemon's warning about this server is no longer true.
        report
            .warnings
            .retain(|warning| !warning.starts_with(&format!("{name} still accepts writes")));
        report.warnings.push(format!(
            "locked the application out of {name}; `untorn rejoin` makes it the replica"
        ));
    }
    Ok(())
}

async fn close_source(side: &mut Side) -> Result<(), SetupError> {
    side.lock_out().await?;
    side.end_sessions().await?;
    side.close().await?;
    Ok(())
}

/// Runs the report's remaining steps with the administrators' logins. Afterward, the report lists
/// only the steps that failed, and the gaps that an administrator's step does not close.
async fn finish_as_administrator(urls: &[String], report: &mut Report) -> Result<(), SetupError> {
    if urls.is_empty() {
        return Ok(());
    }
    let mut remaining = Vec::new();
    for url in urls {
        let mut server = Administrator::connect(Address::parse(url, "administrator")?).await?;
        if !belongs_to_log(&server.target, &report.log_id).await? {
            return Err(server.error("this database is not the daemon's replica"));
        }
        let failed = steps::run(&mut server.sql, &report.remaining_steps).await;
        remaining.extend(failed.map_err(|failure| server.error(&failure.message))?);
    }

    report.remaining_steps = remaining;
    report.gaps.retain(|gap| {
        !gap.has_step || report.remaining_steps.iter().any(|step| step.sql == gap.sql)
    });
    Ok(())
}
