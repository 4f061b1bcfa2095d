//! `untorn init`: sets up the servers with administrators' logins, and writes the configuration.
//!
//! The command first *rehearses* on every server: it runs the set-up in a transaction, and rolls
//! that back. The result is a `Plan`. Once the user has confirmed the plan, the same code runs
//! again and commits. Each step adds only what is missing, so the command can be repeated after a
//! failure. With `--reconcile`, an existing configuration is first revised to match the options.
//!
//! The *way back* is the opposite direction of replication, which `--way-back` prepares for a later
//! switchover.

mod advice;
mod capacity;
mod citus_replica;
pub(crate) mod citus_source;
mod configuration;
mod context;
mod databases;
mod destination;
mod distribution;
mod given;
mod imitation;
pub(crate) mod installed;
mod keys;
mod logins;
mod model;
mod naming;
mod options;
mod outcome;
mod placement;
mod plan;
mod publication;
mod reconcile;
mod recovery;
mod replica;
mod report;
mod samples;
mod schema;
mod script;
mod secret;
mod selection;
mod servers;
mod shards;
mod source;
mod start;
mod survey;
mod way_back;

pub use options::{InitOptions, Removal};
pub use outcome::Outcome;
pub use selection::{Choice, ChoiceError};

use crate::error::SetupError;
use crate::files::{replace_file, write_configuration};
use crate::names::slot_name;
use crate::passwords::Passwords;
use crate::release::InstallationSecret;
use crate::slots::former;
use crate::user::User;
use context::Context;
use futures::future::LocalBoxFuture;
use installed::Installed;
use model::{Model, is_promoted};
use naming::Naming;
use plan::Plan;
use reconcile::Differences;
use report::print_first_warnings;
use script::Mode;
use servers::Servers;
use start::Start;
use std::io::Write;
use std::sync::Arc;
use untorn_control::config::inventory::{FormerSource, Inventory, Remains, RemovedRows};
use way_back::{set_up_replica, set_up_source};

/// Prints what the servers and the configuration lack, and adds it once the user has confirmed.
/// Returns `None` after a dry run. In a Kubernetes job, the files come from `secret`.
///
/// The caller should check the configuration before it finishes the run, because only that shows
/// whether the daemon's logins work.
pub fn init<'a, 'o>(
    options: &'a InitOptions,
    mut secret: Option<InstallationSecret>,
    user: &'a dyn User,
    out: &'o mut dyn Write,
) -> LocalBoxFuture<'o, Result<Option<Outcome<'a>>, SetupError>>
where
    'a: 'o,
{
    Box::pin(async move {
        let start = Box::pin(Start::read(options, secret.as_mut(), user, out)).await?;
        let mut run = Box::pin(Run::new(start, options, secret, user)).await?;
        let plan = run.rehearse().await?;
        if options.dry_run {
            // A dry run prints the SQL even if an obstacle then makes the command fail.
            plan.print_sql(&run.context, out)?;
            plan.check()?;
        } else {
            plan.check()?;
            plan.print_summary(out)?;
        }

        if !plan.has_changes() {
            writeln!(out, "nothing to change")?;
        } else if !options.dry_run {
            out.flush()?;
            user.confirm("Make these changes? (--dry-run prints their SQL)")?;
            Box::pin(run.carry_out(plan, out)).await?;
        }

        let mut outcome = run.into_outcome();
        if options.dry_run {
            Box::pin(outcome.clean_former_sources(out)).await?;
            return Ok(None);
        }
        outcome.write_inventory()?;
        Ok(Some(outcome))
    })
}

/// Combines the options with an existing configuration. The caller fills in `way_back`, which
/// depends on the state of the servers.
fn initial_context<'a>(
    options: &'a InitOptions,
    user: &'a dyn User,
    installed: Option<&Installed>,
) -> Result<Context<'a>, SetupError> {
    let reader = format!("{}_reader", options.prefix);
    let writer = format!("{}_writer", options.prefix);
    let mut roles = vec![reader.as_str()];
    if !options.to.is_empty() {
        roles.push(&writer);
    }
    let passwords = Passwords::load(&options.config, &roles)?;

    let mut schemas = match installed {
        Some(installed) => installed.schemas(),
        None => selection::schemas(&options.include, &options.exclude),
    };
    schemas.distribution = distribution::columns(options, installed)?;
    // A single server can distribute rows only if it is a Citus coordinator.
    if schemas.distribution.is_some() && options.to.len() == 1 {
        schemas.is_for_citus = true;
    }

    let table_patterns = match installed {
        Some(installed) => installed.table_patterns(),
        None => options.table_patterns(),
    };
    Ok(Context {
        options,
        user,
        reader,
        writer,
        passwords,
        replica_columns: schemas.distribution.clone(),
        schemas: Arc::new(schemas),
        table_patterns,
        naming: Naming::new(options, installed)?,
        owner: None,
        former_logins: Vec::new(),
        differences: Differences::default(),
        warnings: Vec::new(),
        hash: installed.map_or_else(|| options.hash.clone(), Installed::distribution_hash),
        way_back: None,
    })
}

/// One run, after it has connected to all servers.
struct Run<'a> {
    context: Context<'a>,
    /// The existing configuration file, if there is one.
    installed: Option<Installed>,
    inventory: Inventory,
    secret: Option<InstallationSecret>,
    servers: Servers,
    /// What the replica copies from the primary. `None` without a PostgreSQL replica.
    model: Option<Model>,
}

impl<'a> Run<'a> {
    async fn new(
        start: Start,
        options: &'a InitOptions,
        secret: Option<InstallationSecret>,
        user: &'a dyn User,
    ) -> Result<Self, SetupError> {
        let Start { given, installed, inventory, differences } = start;
        let mut context = initial_context(options, user, installed.as_ref())?;
        context.differences = differences;
        let login = |source| former::login(source, &options.config).ok();
        context.former_logins = inventory.former_sources.iter().filter_map(login).collect();
        if options.reconcile {
            context.owner = secret.as_ref().map(|secret| secret.owner.clone());
        }
        let mut servers = Servers::place(given, installed.as_ref(), &context).await?;
        servers.refuse_former_names(&inventory, options)?;
        for new in &servers.new_sources {
            if inventory.former(&new.name).is_some_and(|it| it.rows == Some(RemovedRows::Keep)) {
                let warning =
                    format!("the copy of {} replaces the rows that were kept of it", new.name);
                context.differences.warnings.push(warning);
            }
        }
        distribution::check_citus(&servers, &context).await?;

        context.way_back = way_back::read(&mut servers, installed.as_ref(), options).await?;
        if context.is_reversed() && !context.differences.removed.is_empty() {
            return Err(SetupError::other(
                "the sources are the replica now; switch back before you remove one",
            ));
        }
        if context.is_reversed() && servers.all_sources.len() == 1 {
            // The only configured source is the replica now, so it gets all rows.
            Arc::make_mut(&mut context.schemas).distribution = None;
        }

        let mut model = if servers.replicas.is_empty() {
            None
        } else {
            Some(Model::read(&mut servers, &context).await?)
        };
        if let Some(model) = &mut model
            && !context.is_reversed()
        {
            let is_new = installed.is_none();
            let settled = naming::settle(&servers, &mut model.survey, &mut context, is_new);
            context.warnings = Box::pin(settled).await?;
        } else if context.naming.is_per_source {
            return Err(SetupError::other("the sources' schemas need their replica; add --to"));
        }
        if installed.is_none()
            && let Some(model) = &model
        {
            Box::pin(placement::propose(&servers, &model.survey, &mut context)).await?;
        }
        Ok(Self { context, installed, inventory, secret, servers, model })
    }

    fn into_outcome(self) -> Outcome<'a> {
        let Self { context, mut inventory, secret, servers, .. } = self;
        let is_configured = |name| servers.all_sources.iter().any(|source| source.name() == name);
        inventory.former_sources.retain(|source| !is_configured(source.name.clone()));
        inventory.values.clone_from(&context.options.values);
        let Context { options, user, differences, .. } = context;
        Outcome { options, user, servers, secret, inventory, removed: differences.removed }
    }

    /// Makes the changes of a confirmed plan.
    async fn carry_out(&mut self, mut plan: Plan, out: &mut dyn Write) -> Result<(), SetupError> {
        // Nothing could be rehearsed in a missing database, so the second plan may have new warnings.
        if let Some(complete_plan) = self.create_databases().await? {
            let printed = plan.warnings();
            let mut warnings = complete_plan.warnings();
            warnings.retain(|warning| !printed.contains(warning));
            print_first_warnings(&warnings, "untorn init --dry-run", out)?;
            plan = complete_plan;
        }

        self.record_new_sources().await?;
        let warnings = Box::pin(self.apply(&plan)).await?;
        print_first_warnings(&warnings, "untorn verify --schema", out)?;
        if let Some(replica) = self.servers.replicas.first()
            && self.context.naming.is_per_source
            && self.installed.is_none()
        {
            writeln!(out, "{}", advice::reporting_role(&replica.target))?;
        }
        Ok(())
    }

    /// Adds the new sources to the inventory before they are touched, because this run may never
    /// get to write the configuration (rule "no orphans").
    async fn record_new_sources(&mut self) -> Result<(), SetupError> {
        let Context { options, reader, .. } = &self.context;
        if !options.reconcile {
            return Ok(());
        }
        let mut touched = Vec::new();
        for new in &self.servers.new_sources {
            let known = self.inventory.former(&new.name);
            touched.push(FormerSource {
                name: new.name.clone(),
                slot: slot_name(&options.prefix, &new.name),
                url: Some(new.url.clone()),
                password_file: Some(format!("{reader}.password").into()),
                remains: match known.map(|known| known.remains) {
                    Some(Remains::Slot) => Remains::Slot,
                    _ => Remains::Objects,
                },
                rows: known.and_then(|known| known.rows),
            });
        }

        // The running daemon acts on the stored inventory, so that gets no other change yet.
        if let Some(secret) = &mut self.secret
            && !touched.is_empty()
        {
            let stored = Inventory::read(&options.config).map_err(SetupError::other)?;
            let mut stored = stored.unwrap_or_default();
            touched.iter().for_each(|source| stored.set_former(source.clone()));
            secret.store_inventory(&stored).await?;
        }
        touched.into_iter().for_each(|source| self.inventory.set_former(source));
        outcome::write_inventory(&self.inventory, options)
    }

    async fn rehearse(&mut self) -> Result<Plan, SetupError> {
        let Self { context, installed, servers, model, .. } = self;
        Box::pin(Plan::rehearse(servers, model.as_ref(), installed.as_ref(), context)).await
    }

    /// Creates the replica's missing databases, rehearses again, and returns the new plan. Returns
    /// `None` if no database was missing. On failure, the new databases are dropped again.
    async fn create_databases(&mut self) -> Result<Option<Plan>, SetupError> {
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
            plan.check()?;
            Ok(Some(plan))
        };

        let plan = Box::pin(create_and_rehearse).await;
        let error = match plan {
            Err(error) if !created.is_empty() => error,
            plan => return plan,
        };
        for (index, session) in created {
            self.servers.replicas[index].drop_again(session).await?;
        }
        // Only the plan's obstacles have remedies.
        let SetupError::Other(obstacles) = error else { return Err(error) };
        Err(SetupError::other(format!(
            "{obstacles}\nif a remedy must run in the replica's database, create that database first"
        )))
    }

    /// Makes the changes, and returns warnings about what the replica's schema still lacks.
    async fn apply(&mut self, plan: &Plan) -> Result<Vec<String>, SetupError> {
        // The passwords are saved before any role has them, because a repeated run never replaces a
        // role's password.
        self.context.passwords.write()?;

        // The replica comes first, because no application depends on it yet.
        let changes_replica = plan.replicas.iter().any(|(_, report)| report.has_changes());
        if changes_replica {
            self.apply_at_replica(plan).await?;
        }
        let model = self.model.as_ref();
        for (server, (_, report)) in self.servers.sources.iter_mut().zip(&plan.sources) {
            // What a worker needs may depend on what its coordinator has just done.
            if report.has_changes() || server.is_citus_worker() {
                Box::pin(set_up_source(server, model, &self.context, Mode::Commit)).await?;
            }
        }

        // The schema is built with the daemon's login, and only once all its logins work.
        let warnings = if changes_replica || self.context.is_reversed() {
            self.build_schemas().await?
        } else {
            Vec::new()
        };

        // The configuration comes last, so that no daemon starts with servers that are not ready.
        let file = &self.context.options.config;
        match &plan.revised {
            Some(revised) => replace_file(file, &format!("{revised}{}", plan.configuration))?,
            None => write_configuration(file, &plan.configuration)?,
        }
        Ok(warnings)
    }

    async fn apply_at_replica(&mut self, plan: &Plan) -> Result<(), SetupError> {
        let Some(model) = &self.model else { return Ok(()) };
        for (index, replica) in self.servers.replicas.iter_mut().enumerate() {
            Box::pin(set_up_replica(
                &mut replica.server,
                index,
                model,
                &self.context,
                Mode::Commit,
            ))
            .await?;
        }

        // The log's database is owned by the writing role, which the loop above has created.
        if let Some(log) = &plan.log
            && let Some(first) = self.servers.replicas.first_mut()
        {
            log.creation.run(&mut first.server).await?;
        }
        Ok(())
    }

    /// Creates the primary's objects on each server that follows it. A warning that several servers
    /// have is returned once.
    async fn build_schemas(&mut self) -> Result<Vec<String>, SetupError> {
        let mut warnings = Vec::new();
        let Some(model) = &mut self.model else { return Ok(warnings) };
        for following in self.servers.following(&self.context)? {
            // A promoted database no longer follows its former sources.
            if is_promoted(following.server).await? {
                continue;
            }
            let mut at_server = schema::build(following, &mut model.survey, &self.context).await?;
            at_server.retain(|warning| !warnings.contains(warning));
            warnings.extend(at_server);
        }
        if let Some(writer) = self.servers.writers.first() {
            Box::pin(naming::save_exclusions(writer, &self.context)).await?;
        }
        Ok(warnings)
    }
}
