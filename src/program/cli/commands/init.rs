//! `untorn init`: sets the servers up, and then checks the result as the daemon would see it.

use super::check::print_findings;
use crate::args::{Expected, SecretArgs, duration};
use crate::error::CommandError;
use crate::terminal::Terminal;
use clap::Args;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;
use untorn_control::config::inventory::RemovedRows;
use untorn_control::config::{Vars, process_vars};
use untorn_core::naming::columns::ColumnPattern;
use untorn_core::problem::command;
use untorn_service::check::{CheckOptions, check};
use untorn_setup::init::{Choice, InitOptions, Removal};
use untorn_setup::limits::{DAEMON_EXIT_WAIT_MAX, INIT_WARNINGS_PRINTED};

/// `untorn init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// The source databases, with an administrator's login, as a URL or as 'host=db dbname=app'.
    /// Prefix that with NAME= to name the server. env:VARIABLE and file:PATH read it from there. A
    /// source that the configuration lacks is added
    #[arg(value_name = "SOURCE_URL", required = true)]
    sources: Vec<String>,
    /// The replica's database, with an administrator's login. It is created if it is missing. With
    /// --distribute-by, repeat it for each server, or name a Citus coordinator [default: embedded
    /// tablets]
    #[arg(long, value_name = "REPLICA_URL")]
    to: Vec<String>,
    /// Spread the tables that have this column over the replica's servers, and write the others to
    /// all of them
    #[arg(long, value_name = "COLUMN", requires = "to")]
    distribute_by: Option<String>,
    /// How that column's value selects a server [default: sha256]
    #[arg(
        long,
        value_name = "RULE",
        requires = "distribute_by",
        value_parser = ["sha256", "postgres", "modulo"]
    )]
    hash: Option<String>,
    /// Spread these tables by another column, as in public.tenants=id [default: as the foreign keys
    /// suggest]
    #[arg(long, value_name = "PATTERN=COLUMN", value_delimiter = ',', value_parser = placement)]
    #[arg(requires = "distribute_by")]
    place: Vec<(Choice, String)>,
    /// Write these tables to all servers, although they could be spread
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = Choice::parse)]
    #[arg(requires = "distribute_by")]
    everywhere: Vec<Choice>,
    /// The configuration file to write. The password files and the data directory go beside it
    #[arg(short, long, value_name = "FILE", default_value = "untorn.toml")]
    config: PathBuf,
    /// The name of the publication, and the prefix of the roles and slots
    #[arg(long, value_name = "NAME", default_value = "untorn", value_parser = prefix)]
    prefix: String,
    /// Replicate only these schemas or tables: SCHEMA or SCHEMA.TABLE, with * as a wildcard
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = Choice::parse)]
    include: Vec<Choice>,
    /// Omit these schemas, or the rows of these tables
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = Choice::parse)]
    exclude: Vec<Choice>,
    /// Replicate only the first source's rows of these tables, as for the migration histories of
    /// frameworks
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = Choice::parse)]
    shared: Vec<Choice>,
    /// Give each source its own schemas at the replica, which is then only for reading: NAME for
    /// its public, and NAME_audit for its audit. Sources with the same NAME= are shards
    #[arg(long, requires = "to", conflicts_with_all = ["distribute_by", "with_logins", "way_back"])]
    schema_per_source: bool,
    /// Create this schema, with a view over all sources' schemas for each table
    #[arg(long, value_name = "SCHEMA", requires = "schema_per_source")]
    union: Option<String>,
    /// Keep these columns out of the replica, under any later name: SCHEMA.TABLE.COLUMN or
    /// TABLE.COLUMN, with * as a wildcard
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = column)]
    #[arg(requires = "to", conflicts_with = "way_back")]
    exclude_column: Vec<ColumnPattern>,
    /// Keep every column and table that is added later out of the replica, until
    /// source.admit_columns names it
    #[arg(long, requires = "to", conflicts_with = "way_back")]
    withhold_new_columns: bool,
    /// Record each row's source in the column untorn_source, so that one shard can drop or truncate
    /// a table without reading the others
    #[arg(long, requires = "to", conflicts_with_all = ["distribute_by", "way_back"])]
    source_column: bool,
    /// Let the sources' users log in at the replica, with their passwords if those can be read
    #[arg(long, requires = "to")]
    with_logins: bool,
    /// Replace the key with which the sources sign their migrations. No password changes
    #[arg(long)]
    new_signing_key: bool,
    /// Also prepare the opposite direction, for `untorn switchover` and `untorn rejoin`. untorn's
    /// writing role then exists at the sources too. It implies --with-logins
    #[arg(long, requires = "to", conflicts_with = "local_log")]
    way_back: bool,
    /// Use a replica database that has rows in the sources' tables. They must be removed before the
    /// first copy
    #[arg(long, requires = "to")]
    take_over: bool,
    /// Set up sources that have large objects, although those are lost with their server
    #[arg(long)]
    accept_large_objects: bool,
    /// Set up a Citus source with tables that Citus does not manage, although their changes can
    /// appear apart from the rest of a transaction
    #[arg(long)]
    accept_unmanaged_tables: bool,
    /// Use a replica database whose locale differs from the sources', although it sorts text
    /// differently
    #[arg(long, requires = "to")]
    accept_other_locale: bool,
    /// The data directory in a new configuration [default: NAME-data, beside the file]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// Keep the transaction log and the staged rows in the data directory, not on the replica's
    /// server
    #[arg(long)]
    local_log: bool,
    /// Create no event triggers. A new table without a primary key then rejects UPDATE and DELETE
    /// at its source, and schema changes may become visible after their rows
    #[arg(long)]
    no_event_triggers: bool,
    /// Treat this command line as the whole installation: change the addresses and options that
    /// differ in the configuration, and refuse what cannot change
    #[arg(long)]
    reconcile: bool,
    /// Remove this source, and keep its rows at the replica. With its URL, a run after the daemon's
    /// restart also removes untorn from that server
    #[arg(long, value_name = "NAME[=URL]", requires = "reconcile")]
    remove: Vec<String>,
    /// Like --remove, but delete its rows. If other sources share its tables, a PostgreSQL replica
    /// is rebuilt for that
    #[arg(long, value_name = "NAME[=URL]", requires = "reconcile")]
    remove_with_rows: Vec<String>,
    /// Stop trying to clean this removed source, because its server no longer exists
    #[arg(long, value_name = "NAME", requires = "reconcile")]
    forget: Vec<String>,
    /// Give untorn's roles new passwords if their files are missing
    #[arg(long)]
    reset_passwords: bool,
    /// For the Helm chart: how long the daemon may take to drop the slots of removed sources
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = duration, hide = true)]
    await_removals: Duration,
    /// For the Helm chart: this command line is that of an earlier revision
    #[arg(long, requires = "reconcile", hide = true)]
    rollback: bool,
    /// For the Helm chart: the values that this command line stands for
    #[arg(long, value_name = "LINES", env = "UNTORN_VALUES", hide = true)]
    values: Option<String>,
    /// Only print the SQL and the configuration
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
    #[command(flatten)]
    secret: SecretArgs,
}

impl InitArgs {
    fn options(&self) -> InitOptions {
        InitOptions {
            sources: self.sources.clone(),
            to: self.to.clone(),
            distribute_by: self.distribute_by.clone(),
            hash: self.hash.clone(),
            place: self.place.clone(),
            everywhere: self.everywhere.clone(),
            config: self.config.clone(),
            prefix: self.prefix.clone(),
            include: self.include.clone(),
            exclude: self.exclude.clone(),
            shared: self.shared.clone(),
            schema_per_source: self.schema_per_source,
            union: self.union.clone(),
            exclude_column: self.exclude_column.clone(),
            withhold_new_columns: self.withhold_new_columns,
            source_column: self.source_column,
            data_dir: self.data_dir.clone(),
            with_logins: self.with_logins,
            new_signing_key: self.new_signing_key,
            way_back: self.way_back,
            take_over: self.take_over,
            accept_large_objects: self.accept_large_objects,
            accept_unmanaged_tables: self.accept_unmanaged_tables,
            accept_other_locale: self.accept_other_locale,
            local_log: self.local_log,
            no_event_triggers: self.no_event_triggers,
            dry_run: self.dry_run,
            reconcile: self.reconcile,
            removals: self.removals(),
            forget: self.forget.clone(),
            reset_passwords: self.reset_passwords,
            await_removals: self.await_removals.min(DAEMON_EXIT_WAIT_MAX),
            is_rollback: self.rollback,
            values: self.values.clone(),
            daemon_vars: daemon_vars(),
        }
    }

    fn removals(&self) -> Vec<Removal> {
        let kept = self.remove.iter().map(|it| Removal::new(it, RemovedRows::Keep));
        let deleted = self.remove_with_rows.iter().map(|it| Removal::new(it, RemovedRows::Delete));
        kept.chain(deleted).collect()
    }
}

/// Returns the daemon's variables. The Helm chart passes them under other names, because they refer
/// to things that only the daemon's pod has.
fn daemon_vars() -> Vars {
    let mut vars = Vars::new();
    for (name, value) in process_vars() {
        if let Some(name) = name.strip_prefix("DAEMON_").filter(|name| name.starts_with("UNTORN_"))
        {
            vars.insert(name.to_uppercase(), value);
        }
    }
    vars
}

/// Parses `--place`.
fn placement(text: &str) -> Result<(Choice, String), Expected> {
    let expected = || Expected("SCHEMA.TABLE=COLUMN");
    let (tables, column) = text.rsplit_once('=').ok_or_else(expected)?;
    Ok((Choice::parse(tables.trim()).map_err(|_| expected())?, column.trim().to_owned()))
}

/// Parses `--exclude-column`.
fn column(text: &str) -> Result<ColumnPattern, Expected> {
    ColumnPattern::parse(text).map_err(|_| {
        Expected("SCHEMA.TABLE.COLUMN or TABLE.COLUMN, with at most one * in each name")
    })
}

/// Parses `--prefix`. The value is used in SQL without quotes, and in the names of slots.
fn prefix(text: &str) -> Result<String, Expected> {
    let is_valid = text.len() <= 20
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_');
    if !is_valid {
        return Err(Expected(
            "up to 20 lowercase letters, digits and underscores, beginning with a letter",
        ));
    }
    Ok(text.to_owned())
}

pub async fn init(args: &InitArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let options = args.options();
    let secret = args.secret.read().await?;
    let terminal = if args.yes { Terminal::NeverAsks } else { Terminal::RequiresAnswer };
    let Some(outcome) = untorn_setup::init::init(&options, secret, &terminal, out).await? else {
        return Ok(());
    };

    // Only a check with the written configuration shows whether the daemon's logins work.
    let check_options = CheckOptions {
        config_file: &args.config,
        connect: true,
        with_advice: false,
        ignores_lost_slots: args.reconcile,
        daemon: None,
        timeout: Duration::ZERO,
    };
    let mut findings = check(&check_options).await;
    findings.summary = Some("the servers are ready".to_owned());
    print_findings(&findings, INIT_WARNINGS_PRINTED, out)?;
    out.flush()?;
    findings.errors.or(())?;
    outcome.finish(out).await?;
    if args.values.is_none() {
        writeln!(out, "to start: {}", command("run --config", &args.config.to_string_lossy()))?;
    }
    Ok(())
}
