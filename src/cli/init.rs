//! `untorn init`: from administrators' URLs to a working installation.
//!
//! It rehearses on all servers before it commits on any, and does only what is missing. So after a failure
//! it can simply be run again.

mod databases;
mod distribution;
mod files;
mod installed;
mod logins;
mod passwords;
mod plan;
mod publication;
mod replica;
mod report;
mod schema;
mod script;
mod selection;
mod servers;
mod shards;
mod source;
mod survey;
mod way_back;

use super::check::check_briefly;
use super::confirm::ask;
use super::{CheckArgs, CommandError, ConfigArgs, Format};
use crate::limits::INIT_WARNINGS_PRINTED;
use clap::Args;
use installed::Installed;
use passwords::Passwords;
pub(super) use passwords::new_password;
use plan::Plan;
use replica::Model;
use script::Mode;
use selection::Choice;
pub(super) use servers::replica_addresses;
use servers::{Following, Servers};
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
pub(super) use survey::read_catalog;
use untorn_core::problem::command;
use untorn_schema::Selection;
use way_back::WayBack;
pub(super) use way_back::reverse_name;

/// `untorn init`.
#[derive(Args, Debug)]
pub struct InitArgs {
    /// The source databases, with an administrator's login. Prefix a URL with NAME= to name the server.
    /// env:VARIABLE and file:PATH read a URL from there. A source that the configuration lacks is added
    #[arg(value_name = "SOURCE_URL", required = true)]
    sources: Vec<String>,
    /// The replica's database, with an administrator's login. It is created if it is missing.
    /// With --distribute-by, repeat it for each server, or name a Citus coordinator [default: embedded tablets]
    #[arg(long, value_name = "REPLICA_URL")]
    to: Vec<String>,
    /// Spread the tables that have this column over the replica's servers, and write the others to all of them
    #[arg(long, value_name = "COLUMN", requires = "to")]
    distribute_by: Option<String>,
    /// How that column's value selects a server [default: sha256]
    #[arg(long, value_name = "RULE", requires = "distribute_by", value_parser = ["sha256", "postgres", "modulo"])]
    hash: Option<String>,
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
    /// Replicate only the first source's rows of these tables, as for the migration histories of frameworks
    #[arg(long, value_name = "PATTERN", value_delimiter = ',', value_parser = Choice::parse)]
    shared: Vec<Choice>,
    /// Let the sources' users log in at the replica, with their passwords if those can be read
    #[arg(long, requires = "to")]
    with_logins: bool,
    /// Also prepare the opposite direction, for `untorn switchover` and `untorn rejoin`. untorn's writing role then
    /// exists at the sources too. It implies --with-logins
    #[arg(long, requires = "to", conflicts_with = "local_log")]
    way_back: bool,
    /// Use a replica database that has rows in the sources' tables. They must be removed before the first copy
    #[arg(long, requires = "to")]
    take_over: bool,
    /// The data directory in a new configuration [default: NAME-data, beside the file]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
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

impl InitArgs {
    /// Returns the values of `source.include` and `source.exclude`.
    fn table_patterns(&self) -> [Vec<String>; 2] {
        [&self.include, &self.exclude].map(|choices| choices.iter().map(Choice::pattern).collect())
    }
}

/// What all steps of one run have in common. An existing configuration wins over the options.
struct Setting<'a> {
    args: &'a InitArgs,
    /// untorn's roles at the sources and at the replica.
    reader: String,
    writer: String,
    passwords: Passwords,
    schemas: Arc<Selection>,
    /// See [`InitArgs::table_patterns`].
    table_patterns: [Vec<String>; 2],
    way_back: Option<WayBack>,
}

impl<'a> Setting<'a> {
    fn new(args: &'a InitArgs, installed: Option<&Installed>) -> Result<Self, CommandError> {
        let reader = format!("{}_reader", args.prefix);
        let writer = format!("{}_writer", args.prefix);
        let mut roles = vec![&*reader];
        if !args.to.is_empty() {
            roles.push(&writer);
        }
        let passwords = Passwords::load(&args.config, &roles)?;
        let mut schemas = installed
            .map_or_else(|| selection::schemas(&args.include, &args.exclude), Installed::schemas);
        schemas.distribution_column = distribution::column(args, installed)?;
        schemas.is_for_citus |= schemas.distribution_column.is_some() && args.to.len() == 1;
        let table_patterns =
            installed.map_or_else(|| args.table_patterns(), Installed::table_patterns);
        Ok(Self {
            args,
            reader,
            writer,
            passwords,
            schemas: Arc::new(schemas),
            table_patterns,
            way_back: None,
        })
    }

    fn has_logins(&self) -> bool {
        self.args.with_logins || self.way_back.is_some()
    }

    /// Whether the configured replica is the primary now.
    fn is_reversed(&self) -> bool {
        self.way_back.as_ref().is_some_and(|way_back| way_back.is_reversed)
    }
}

/// One run, after it has connected to all servers.
struct Run<'a> {
    setting: Setting<'a>,
    installed: Option<Installed>,
    servers: Servers,
    /// `None` without a PostgreSQL replica.
    model: Option<Model>,
}

impl<'a> Run<'a> {
    async fn connect(args: &'a InitArgs) -> Result<Self, CommandError> {
        let installed = Installed::read(&args.config)?;
        let mut setting = Setting::new(args, installed.as_ref())?;
        let mut servers = Servers::connect(installed.as_ref(), &setting).await?;
        distribution::check_citus(&servers, &setting).await?;
        setting.way_back = WayBack::read(&mut servers, installed.as_ref(), args).await?;
        if setting.is_reversed() && servers.all_sources.len() == 1 {
            Arc::make_mut(&mut setting.schemas).distribution_column = None;
        }
        let mut model = None;
        if !servers.replicas.is_empty() {
            model = Some(Model::read(&mut servers, &setting).await?);
        }
        Ok(Self { setting, installed, servers, model })
    }

    async fn rehearse(&mut self) -> Result<Plan, CommandError> {
        let Self { setting, installed, servers, model } = self;
        Box::pin(Plan::rehearse(servers, model.as_ref(), installed.as_ref(), setting)).await
    }

    /// Creates the replica's missing databases, and returns the plan of a rehearsal in them. If that
    /// fails, they are dropped again.
    async fn create_database(&mut self) -> Result<Option<Plan>, CommandError> {
        let mut created = Vec::new();
        let create_and_rehearse = async {
            let locale = self.model.as_ref().and_then(|model| model.survey.locale());
            for (index, replica) in self.servers.replicas.iter_mut().enumerate() {
                if !replica.exists {
                    created.push((index, replica.create(locale).await?));
                }
            }
            if created.is_empty() {
                return Ok(None);
            }
            let plan = self.rehearse().await?;
            plan.check().map(|()| Some(plan))
        };
        let plan = Box::pin(create_and_rehearse).await;
        if plan.is_err() {
            for (index, session) in created {
                self.servers.replicas[index].drop_again(session).await?;
            }
        }
        plan
    }

    /// Returns warnings of what the replica lacks.
    async fn apply(&mut self, plan: &Plan) -> Result<Vec<String>, CommandError> {
        let Self { setting, servers, model, .. } = self;
        setting.passwords.write()?;
        // The replica comes first, because no application depends on it yet.
        let is_changed = plan.replicas.iter().any(|(_, report)| report.has_changes());
        if is_changed && let Some(model) = model.as_ref() {
            for replica in &mut servers.replicas {
                Box::pin(way_back::set_up_replica(
                    &mut replica.server,
                    model,
                    setting,
                    Mode::Commit,
                ))
                .await?;
            }
            if let Some((log, first)) = plan.log.as_ref().zip(servers.replicas.first_mut()) {
                log.creation.run(&mut first.server).await?;
            }
        }
        for (server, (_, report)) in servers.sources.iter_mut().zip(&plan.sources) {
            if report.has_changes() {
                Box::pin(way_back::set_up_source(server, model.as_ref(), setting, Mode::Commit))
                    .await?;
            }
        }
        let mut warnings = Vec::new();
        if is_changed || setting.is_reversed() {
            for Following { server, readers, writer } in servers.following(setting)? {
                if !server.holds(replica::IS_PROMOTED).await? {
                    let mut own = schema::build(server, (&readers, &writer), setting).await?;
                    own.retain(|warning| !warnings.contains(warning));
                    warnings.extend(own);
                }
            }
        }
        // It comes last, so that no daemon starts with servers that are not ready.
        files::write_configuration(&setting.args.config, &plan.configuration)?;
        Ok(warnings)
    }
}

pub(super) async fn init(
    args: &InitArgs,
    out: &mut (impl Write + Send),
) -> Result<(), CommandError> {
    let mut run = Box::pin(Run::connect(args)).await?;
    let mut plan = run.rehearse().await?;
    if args.dry_run {
        plan.print_sql(&run.setting, out)?;
    }
    plan.check()?;
    if !args.dry_run {
        plan.print_summary(out)?;
    }
    if !plan.has_changes() {
        writeln!(out, "nothing to change")?;
    } else if !args.dry_run {
        out.flush()?;
        if !args.yes {
            confirm()?;
        }
        if let Some(complete) = run.create_database().await? {
            let mut warnings = complete.warnings();
            let printed = plan.warnings();
            warnings.retain(|warning| !printed.contains(warning));
            print_warnings(&warnings, "untorn init --dry-run", out)?;
            plan = complete;
        }
        let warnings = Box::pin(run.apply(&plan)).await?;
        print_warnings(&warnings, "untorn verify --schema", out)?;
    }
    if args.dry_run {
        return Ok(());
    }
    drop(run);

    let config = ConfigArgs { config: args.config.clone() };
    let check = CheckArgs {
        config,
        connect: true,
        daemon: None,
        timeout: Duration::ZERO,
        format: Format::Text,
    };
    check_briefly(&check, INIT_WARNINGS_PRINTED, out).await?;
    Ok(writeln!(out, "to start: {}", command("run --config", &args.config.to_string_lossy()))?)
}

fn print_warnings(warnings: &[String], command: &str, out: &mut impl Write) -> io::Result<()> {
    report::first_warnings(warnings, command).iter().try_for_each(|line| writeln!(out, "{line}"))
}

fn confirm() -> Result<(), CommandError> {
    if !io::stdin().is_terminal() {
        return Err(CommandError::of(
            "nothing was changed; without a terminal, confirm with --yes",
        ));
    }
    ask("Make these changes? (--dry-run prints their SQL)")
}
