//! `untorn uninstall`: removes what untorn has created on the servers, and keeps the replicated data.
//!
//! It plans on all servers before it changes any, and plans only from their catalogs. So after a failure
//! it can simply be run again, and it works without the configuration and the data directory.

mod configured;
mod log;
mod plan;
mod replica;
mod role;
mod server;
mod source;
mod way_back;

use super::CommandError;
use super::confirm::ask;
use crate::administrator::Address;
use crate::limits::{UNINSTALL_PASSES_MAX, UNINSTALL_RETRY_INTERVAL};
use clap::Args;
use configured::Configured;
use plan::Plan;
use server::{Server, Side};
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_pg_client::Failure;

/// `untorn uninstall`.
#[derive(Args, Debug)]
pub struct UninstallArgs {
    /// The source databases, with an administrator's login, and with NAME= as for `untorn init`
    #[arg(value_name = "SOURCE_URL", required_unless_present = "to")]
    sources: Vec<String>,
    /// The replica's database, with an administrator's login. Repeat it for each server
    #[arg(long, value_name = "REPLICA_URL")]
    to: Vec<String>,
    /// The configuration file, if it still exists. It names the slots and the transaction log
    #[arg(short, long, value_name = "FILE", default_value = "untorn.toml")]
    config: PathBuf,
    /// The name of the publication, and the prefix of the roles and slots
    #[arg(long, value_name = "NAME", default_value = "untorn")]
    prefix: String,
    /// How long to wait until the daemons and their sessions have ended
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = super::duration)]
    timeout: Duration,
    /// Only print the SQL, in full
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
}

pub(super) async fn uninstall(
    args: &UninstallArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let mut servers = Vec::new();
    for (number, url) in (1..).zip(&args.sources) {
        let address = Address::parse(url, &format!("source-{number}"))?;
        servers.push(Server::connect(address, Side::Source, &args.prefix).await?);
    }
    for address in crate::init::replica_addresses(&args.to)? {
        servers.push(Server::connect(address, Side::Replica, &args.prefix).await?);
    }
    let configured = Configured::read(&args.config, &mut servers)?;
    way_back::add(&mut servers, configured.has_way_back()).await?;
    if !args.dry_run {
        wait_for_daemons(&servers, &configured, args.timeout).await?;
    }

    let mut plans = Vec::new();
    for (index, server) in servers.iter().enumerate() {
        plans.push(plan(server, &servers[..index]).await?);
    }
    for (server, plan) in servers.iter().zip(&plans) {
        plan.show(server, args.dry_run, out)?;
    }
    for warning in &configured.warnings {
        writeln!(out, "-- warning: {warning}")?;
    }
    if plans.iter().all(Plan::is_empty) {
        return Ok(writeln!(out, "nothing to remove")?);
    }
    if args.dry_run {
        return Ok(());
    }
    out.flush()?;
    if !args.yes {
        if !io::stdin().is_terminal() {
            return Err(CommandError::of(
                "nothing was changed; without a terminal, confirm with --yes",
            ));
        }
        ask("Make these changes? Replicating again then needs a new copy.")?;
        wait_for_daemons(&servers, &configured, args.timeout).await?;
    }

    for (index, server) in servers.iter().enumerate() {
        clean(server, &servers[..index]).await.map_err(|error| {
            CommandError::of(format!("{error}\nrun the command again to finish"))
        })?;
        if servers[index + 1..].iter().all(|later| later.target.label() != server.target.label()) {
            writeln!(out, "{}: done", server.target.label())?;
        }
        out.flush()?;
    }
    if let Some(files) = configured.files() {
        writeln!(out, "{files}")?;
    }
    Ok(())
}

async fn wait_for_daemons(
    servers: &[Server],
    configured: &Configured,
    timeout: Duration,
) -> Result<(), CommandError> {
    let deadline = Instant::now() + timeout.min(Duration::from_secs(86_400));
    loop {
        let mut running = configured.daemon();
        for server in servers {
            running = running.or(server.daemon().await?);
        }
        let Some(running) = running else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(CommandError::of(format!("{running}; stop it first. Nothing was changed")));
        }
        sleep(UNINSTALL_RETRY_INTERVAL).await;
    }
}

/// `earlier` has the servers that are cleaned before this one.
async fn plan(server: &Server, earlier: &[Server]) -> Result<Plan, CommandError> {
    let cleaned: Vec<&str> = earlier
        .iter()
        .filter(|other| other.cluster == server.cluster && other.side == server.side)
        .map(|other| other.target.database())
        .collect();
    let plan = match server.side {
        Side::Source => source::plan(server, &cleaned).await,
        Side::Replica => replica::plan(server).await,
    };
    plan.map_err(|failure| server.error(&failure.message))
}

/// Plans again until nothing is left. As a member of untorn's role, the administrator may see more, and
/// the event triggers may set an identity until they are dropped.
async fn clean(server: &Server, earlier: &[Server]) -> Result<(), CommandError> {
    let failed = |failure: Failure| server.error(&failure.message);
    let mut has_joined = false;
    for _ in 0..UNINSTALL_PASSES_MAX {
        let plan = plan(server, earlier).await?;
        if plan.is_empty() {
            return if has_joined { role::leave(server).await.map_err(failed) } else { Ok(()) };
        }
        if let Some(join) = &plan.join
            && !has_joined
        {
            server.sql.shared_text(join).await.map_err(failed)?;
            has_joined = true;
        } else {
            plan.run(server).await.map_err(failed)?;
        }
    }
    Err(server.error("some statements had no effect; --dry-run shows them"))
}
