//! The commands that show what a running daemon is doing: `status`, `top`, `explain`,
//! `log-level` and `token`.

use crate::args::{AdminArgs, duration};
use crate::error::CommandError;
use clap::Args;
use std::io::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use untorn_api::proto::admin::StatusRequest;
use untorn_control::terminal::Format;
use untorn_control::terminal::top::Top;
use untorn_service::wait::until_running;

/// `untorn status`.
#[derive(Args, Debug)]
pub struct WaitArgs {
    #[command(flatten)]
    status: StatusArgs,
    /// Wait until every stream is running and earlier commits are visible to readers; meanwhile,
    /// print what is missing to standard error
    #[arg(long)]
    wait: bool,
    /// With --wait: exit with 1 after this time, such as 30s or 5m. Without a timeout, --wait keeps
    /// waiting even while a stream is stopped at an error
    #[arg(long, value_name = "DURATION", requires = "wait", value_parser = duration)]
    timeout: Option<Duration>,
}

/// The arguments of `untorn top`, which `untorn status` and `untorn trim` share.
#[derive(Args, Debug)]
pub struct StatusArgs {
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format: text, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    pub format: Format,
}

/// Prints the daemon's status.
///
/// # Errors
/// The daemon does not respond, or `--wait` times out. Otherwise, a daemon that is not ready is not
/// an error.
pub async fn status(args: &WaitArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let WaitArgs { status: args, wait, timeout } = args;
    let daemon = args.admin.options().daemon()?;
    let fetch_status = async |request| daemon.connect().await?.status_with(request).await;
    let status = if *wait {
        until_running(fetch_status, *timeout, |missing| eprintln!("waiting: {missing}")).await?
    } else {
        fetch_status(StatusRequest::default()).await?
    };

    match args.format {
        Format::Text => {
            write!(out, "{status}")?;
            // The status is worth having even if the daemon has stopped since.
            let link = async { daemon.connect().await?.page_link(&daemon.address).await };
            if let Ok(link) = link.await {
                writeln!(out, "\nstatus page: {link}")?;
            }
        }
        Format::Json => writeln!(out, "{}", serde_json::to_string(&status)?)?,
    }
    Ok(out.flush()?)
}

/// Displays the daemon's status once a second, until the user quits or standard output is closed.
///
/// # Errors
/// The daemon does not respond. Once the screen is active, it waits for the daemon instead.
pub async fn top(args: &StatusArgs) -> Result<(), CommandError> {
    let daemon = args.admin.options().daemon()?;

    // Fail before taking over the screen if no daemon responds.
    daemon.connect().await?;
    Ok(Top::new(daemon.address, args.format).run().await?)
}

/// `untorn explain`.
#[derive(Args, Debug)]
pub struct ExplainArgs {
    /// untorn's ID, the source's ID (a gid), or SERVER:xid; all matching transactions are printed
    #[arg(value_name = "TXN")]
    transaction: String,
    #[command(flatten)]
    admin: AdminArgs,
    /// Output format: text, or one JSON object per line
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

/// Explains every transaction that matches.
///
/// # Errors
/// None matches, or the daemon does not respond.
pub async fn explain(args: &ExplainArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let explanations = args.admin.connect().await?.explain(&args.transaction).await?;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = u64::try_from(now.as_micros()).unwrap_or_default();

    for (i, explanation) in explanations.iter().enumerate() {
        match args.format {
            Format::Text => {
                if i > 0 {
                    writeln!(out)?;
                }
                write!(out, "{}", explanation.format_at(now))?;
            }
            Format::Json => writeln!(out, "{}", serde_json::to_string(explanation)?)?,
        }
    }
    Ok(out.flush()?)
}

/// `untorn log-level`.
#[derive(Args, Debug)]
pub struct LogLevelArgs {
    /// The new log filter, such as info,untorn::source=debug; lasts until the daemon stops. If
    /// omitted, print the current filter
    #[arg(value_name = "FILTER")]
    filter: Option<String>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Sets the daemon's log filter if one is given, and prints the filter in effect.
///
/// # Errors
/// The filter is invalid, or the daemon does not respond.
pub async fn log_level(args: &LogLevelArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let mut client = args.admin.connect().await?;
    writeln!(out, "{}", client.log_filter(args.filter.as_deref()).await?)?;
    Ok(out.flush()?)
}

/// Prints the token that the other commands would present. The daemon need not be running.
///
/// # Errors
/// This user cannot read a token.
pub fn token(args: &AdminArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let Some(token) = args.options().token()? else {
        return Err(CommandError::other(
            "could not read a token; the daemon creates it in its data_dir when it starts, so \
             run this command afterward, as the daemon's user and with its --config",
        ));
    };
    writeln!(out, "{}", token.expose())?;
    Ok(out.flush()?)
}
