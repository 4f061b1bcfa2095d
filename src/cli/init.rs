//! `untorn init`: from administrators' URLs to a working installation.
//!
//! It plans everything before it changes anything, and plans only what is missing. So after a failure
//! it can simply be run again.

mod dump;
mod files;
mod publication;
mod server;

use super::confirm::ask;
use super::{CheckArgs, CommandError, ConfigArgs, Format};
use clap::Args;
use files::Files;
use server::Server;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::time::Duration;
use untorn_core::problem::command;

/// `untorn init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// The source databases, with a superuser's login. Prefix a URL with NAME= to name the server
    #[arg(value_name = "SOURCE_URL", required = true)]
    sources: Vec<String>,
    /// The replica's database, with a superuser's login [default: embedded tablets]
    #[arg(long, value_name = "REPLICA_URL")]
    to: Option<String>,
    /// The configuration file to write. The password files and the data directory go beside it
    #[arg(short, long, value_name = "FILE", default_value = "untorn.toml")]
    config: PathBuf,
    /// The name of the publication, and the prefix of the roles and slots
    #[arg(long, value_name = "NAME", default_value = "untorn", value_parser = prefix)]
    prefix: String,
    /// Keep the transaction log and the staged rows in the data directory, not on the replica's server
    #[arg(long)]
    local_log: bool,
    /// Create no event triggers. A new table without a primary key then rejects UPDATE and DELETE at its
    /// source, and schema changes may become visible after their rows
    #[arg(long)]
    no_event_triggers: bool,
    /// Only print the SQL and the configuration
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
}

fn prefix(text: &str) -> Result<String, &'static str> {
    let is_valid = text.len() <= 20
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    is_valid.then(|| text.to_owned()).ok_or(
        "expected up to 20 lowercase letters, digits and underscores, beginning with a letter",
    )
}

pub(super) async fn init(
    args: &InitArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let mut sources = Vec::new();
    for (number, url) in (1..).zip(&args.sources) {
        sources.push(
            Server::connect(url, &format!("source-{number}"), format!("{}_reader", args.prefix))
                .await?,
        );
    }
    let mut replica = match &args.to {
        Some(url) => {
            Some(Server::connect(url, "replica", format!("{}_writer", args.prefix)).await?)
        }
        None => None,
    };
    // On a source's server, the log's own WAL would keep the stream busy.
    let is_apart =
        |replica: &Server| sources.iter().all(|source| source.cluster != replica.cluster);
    if let Some(replica) = replica.as_mut().filter(|replica| is_apart(replica))
        && cfg!(feature = "postgres")
        && !args.local_log
    {
        replica.plan_log(&format!("{}_log", args.prefix), &args.config).await?;
    }
    let files = Files::plan(args, &sources, replica.as_ref())?;
    let (mut databases, mut roles) = (BTreeSet::new(), BTreeSet::new());
    for server in sources.iter_mut().chain(&mut replica) {
        if !databases.insert((server.cluster.clone(), server.target.database().to_owned())) {
            return Err(server.error("this database is given twice"));
        }
        // The databases of one server share its roles.
        if roles.insert((server.cluster.clone(), server.role.clone())) {
            server.plan_role(&files).await?;
        }
    }
    let mut obstacles = Vec::new();
    for source in &mut sources {
        obstacles.extend(source.plan_source(&args.prefix, !args.no_event_triggers).await?);
    }
    if !obstacles.is_empty() {
        return Err(CommandError::of(format!(
            "{}\nnothing was changed; run this command again afterward",
            obstacles.join("\n")
        )));
    }
    if let Some(replica) = &mut replica {
        replica.plan_replica(&mut sources).await?;
    }

    let risks: Vec<String> = sources.iter().filter_map(Server::risk).collect();
    let mut changed: Vec<_> =
        sources.into_iter().chain(replica).filter(|server| !server.script().is_empty()).collect();
    for server in &changed {
        writeln!(out, "-- On {}:\n{}\n", server.target.label(), server.script())?;
    }
    files.describe(out)?;
    risks.iter().try_for_each(|risk| writeln!(out, "-- warning: {risk}"))?;
    if changed.is_empty() && files.exist() {
        writeln!(out, "nothing to change")?;
    } else if !args.dry_run {
        out.flush()?;
        if !args.yes {
            confirm()?;
        }
        files.write()?;
        for server in &mut changed {
            server.apply(&files).await?;
        }
    }
    if args.dry_run {
        return Ok(());
    }

    let config = ConfigArgs { config: args.config.clone() };
    super::check(
        &CheckArgs {
            config,
            connect: true,
            daemon: None,
            timeout: Duration::ZERO,
            format: Format::Text,
        },
        out,
    )
    .await?;
    Ok(writeln!(out, "to start: {}", command("run --config", &args.config.to_string_lossy()))?)
}

fn confirm() -> Result<(), CommandError> {
    if !io::stdin().is_terminal() {
        return Err(CommandError::of(
            "nothing was changed; without a terminal, confirm with --yes",
        ));
    }
    ask("Make these changes?")
}
