//! Works out and prints what one run of `untorn init` will change.
//!
//! Each server's set-up is *rehearsed*: it runs in a transaction that is rolled back, and yields a
//! `Report`. A `Plan` combines those reports with the changes to the configuration file.

use super::advice::{suggestions, unlogged_tables};
use super::capacity;
use super::citus_source::unmanaged_tables;
use super::configuration::{Additions, Entry, SharedTables};
use super::context::Context;
use super::databases::LogDatabase;
use super::destination;
use super::installed::Installed;
use super::keys::{Merging, Verdict};
use super::model::Model;
use super::placement::Placements;
use super::report::{self, Report, listed};
use super::samples;
use super::script::Mode;
use super::selection::Choice;
use super::servers::Servers;
use super::shards::Shards;
use super::survey::unmatched_patterns;
use super::way_back::{set_up_replica, set_up_source};
use crate::address::Address;
use crate::error::SetupError;
use crate::limits::INIT_OMISSIONS_PRINTED;
use std::collections::BTreeSet;
use std::io::{self, Write};
use untorn_core::naming::SchemaMapping;
use untorn_core::problem::Server;
use untorn_core::record::split_table_name;
use untorn_pg_client::Target;
use untorn_schema::translation::omissions;
use untorn_source::postgres::{Pattern, TableRules};

#[derive(Default)]
pub(super) struct Plan {
    /// The line that says where the rows go.
    destination: String,
    /// The rehearsal at each source, in the order of [`Servers::sources`].
    pub(super) sources: Vec<(Server, Report)>,
    /// The rehearsal at each of the replica's servers.
    pub(super) replicas: Vec<(Server, Report)>,
    /// The lines of [`Placements::describe`].
    distribution: Vec<String>,
    /// The sources' objects that the replica will not get.
    omissions: Vec<String>,
    /// `None` if this run does not place the transaction log on the replica's server.
    pub(super) log: Option<LogDatabase>,
    /// What to write or append to the configuration.
    pub(super) configuration: String,
    /// The configuration's text before that, if this run has revised it.
    pub(super) revised: Option<String>,
    /// The lines that describe that change in the summary.
    file_changes: Vec<String>,
    /// The warnings that concern no single server.
    warnings: Vec<String>,
    /// The obstacles that concern no single server.
    obstacles: Vec<String>,
}

/// Whether any of the patterns matches a qualified table name.
fn is_among(table: &str, patterns: &[String]) -> bool {
    let Some((schema, name)) = split_table_name(table) else { return false };
    patterns
        .iter()
        .any(|text| Pattern::parse(text).is_ok_and(|pattern| pattern.matches(&schema, name)))
}

/// Returns the patterns of `--shared` and the migration histories, unless they are `configured`.
fn new_shared_tables(
    histories: Vec<String>,
    configured: &[String],
    context: &Context<'_>,
) -> Vec<String> {
    let mut added: Vec<String> = context.options.shared.iter().map(Choice::pattern).collect();
    added.retain(|pattern| !configured.contains(pattern));
    for table in histories {
        if !is_among(&table, configured) && !is_among(&table, &added) {
            added.push(table);
        }
    }
    added
}

/// Sources whose tables merge, and among which there is a new one.
struct GroupKeys<'a> {
    group: &'a [Target],
    servers: &'a Servers,
    installed: Option<&'a Installed>,
    context: &'a Context<'a>,
}

impl GroupKeys<'_> {
    /// Returns the replica's names of the tables with seed rows, and why the sources are refused,
    /// if they are. `colliding` has the tables whose sequences overlap.
    async fn judge(
        &self,
        mut colliding: Vec<&String>,
        is_shared: impl Fn(&str) -> bool,
    ) -> Result<(Vec<String>, Option<String>), SetupError> {
        let &Self { group, servers, installed, context } = self;
        let base = group.first().and_then(|first| context.naming.schemas.get(first.name()));
        let schemas = SchemaMapping { base: base.cloned(), ..SchemaMapping::default() };
        let renaming = TableRules { schemas, ..TableRules::default() };
        let at_replica = |table: &str| {
            let name = split_table_name(table);
            name.and_then(|(schema, name)| renaming.name_of(&schema, name)).unwrap_or_default()
        };
        let merging = if servers.replicas.is_empty() || context.naming.has_source_column {
            Merging::EqualRows
        } else {
            Merging::SeedRows
        };

        let rules = installed.map(Installed::shared_key_rules).unwrap_or_default();
        let has_no_rule =
            |table: &str| !is_shared(table) && rules.preferred_server(&at_replica(table)).is_none();
        colliding.retain(|table| has_no_rule(table));
        let is_new = |it: &Target| servers.new_sources.iter().any(|new| new.name == it.name());
        let overlaps = samples::compare(group, is_new, has_no_rule, context).await?;
        let is_seeded = |table: &str| rules.is_seeded(&at_replica(table));
        let verdict = Verdict::new(&colliding, &overlaps, merging, is_seeded);
        let seeded = verdict.seeded.iter().map(|table| at_replica(table)).collect();
        Ok((seeded, verdict.refusal(context)))
    }
}

impl Plan {
    /// Sets every server up in a transaction that is rolled back, and records what that took.
    pub(super) async fn rehearse(
        servers: &mut Servers,
        model: Option<&Model>,
        installed: Option<&Installed>,
        context: &Context<'_>,
    ) -> Result<Self, SetupError> {
        let destination = destination::describe(servers, installed, context)?;
        let mut plan = Self { destination, ..Self::default() };
        // The sources are rehearsed one after the other, because the databases of one server share
        // its roles.
        for server in &mut servers.sources {
            let mut report =
                Box::pin(set_up_source(server, model, context, Mode::Rehearsal)).await?;
            let is_new = servers.new_sources.iter().any(|new| new.name == server.target.name());
            if is_new
                && !context.options.accept_large_objects
                && server.holds("EXISTS (SELECT FROM pg_catalog.pg_largeobject_metadata)").await?
            {
                report.obstacles.push(
                    "this database has large objects, which PostgreSQL does not replicate, so they \
                     are lost with their server; store them as bytea, or add --accept-large-objects"
                        .to_owned(),
                );
            }
            if is_new && !context.options.accept_unmanaged_tables {
                report.obstacles.extend(unmanaged_tables(server, context).await?);
            }
            if is_new {
                report.warnings.extend(unlogged_tables(server, context).await?);
            }
            plan.sources.push((server.target.label(), report));
        }
        capacity::check(servers, &mut plan.sources, context).await?;
        plan.warnings.clone_from(&context.differences.warnings);
        plan.warnings.extend_from_slice(&context.warnings);
        if let Some(model) = model {
            Box::pin(plan.rehearse_replica(servers, model, installed, context)).await?;
            if installed.is_none() {
                let groups = context.naming.groups(&servers.shards());
                plan.warnings.extend(suggestions(&groups, &model.survey, context));
                let omitted = omissions(&model.survey.described.catalogs, &context.schemas);
                plan.omissions = omitted.iter().map(ToString::to_string).collect();
            }
        }
        let placements = model.and_then(|model| Placements::new(&model.survey, context));
        if let Some(placements) = &placements {
            if installed.is_none() {
                placements.check(context)?;
            }
            if installed.is_none() || context.options.dry_run {
                plan.distribution = placements.describe();
            }
        }
        Box::pin(plan.configure(servers, installed, placements.as_ref(), context)).await?;
        Ok(plan)
    }

    async fn rehearse_replica(
        &mut self,
        servers: &mut Servers,
        model: &Model,
        installed: Option<&Installed>,
        context: &Context<'_>,
    ) -> Result<(), SetupError> {
        let needs_two_phase = servers.replicas.len() > 1;
        for (index, replica) in servers.replicas.iter_mut().enumerate() {
            let mut report = if replica.exists {
                set_up_replica(&mut replica.server, index, model, context, Mode::Rehearsal).await?
            } else {
                replica.creation_report(model.survey.locale(), context)
            };
            let lacks_two_phase = "current_setting('max_prepared_transactions') = '0'";
            if needs_two_phase && replica.server.holds(lacks_two_phase).await? {
                report.obstacles.push(
                    "several servers commit together by two-phase commit; raise \
                     max_prepared_transactions, and restart the server"
                        .to_owned(),
                );
            }
            self.replicas.push((replica.target.label(), report));
        }

        self.plan_log(servers, installed, context).await
    }

    /// Places the transaction log on the replica's first server, if that is wanted and possible.
    async fn plan_log(
        &mut self,
        servers: &mut Servers,
        installed: Option<&Installed>,
        context: &Context<'_>,
    ) -> Result<(), SetupError> {
        let wants_log =
            servers.is_replica_apart() && cfg!(feature = "postgres") && !context.options.local_log;
        let Some(replica) = servers.replicas.first_mut() else { return Ok(()) };
        let Some((_, report)) = self.replicas.first_mut() else { return Ok(()) };
        if wants_log {
            self.log = LogDatabase::plan(replica, context).await?;
            if self.log.is_none() && installed.is_none() {
                report.warnings.push(format!(
                    "this user may not create or use the database {}_log, so untorn keeps its own \
                     state in its data directory, which must be persistent",
                    context.options.prefix
                ));
            }
        }

        if let Some(log) = &self.log {
            if installed.is_none_or(|installed| installed.has_log(&log.url)) {
                log.creation.describe(report);
            } else {
                // An existing configuration keeps its log where it is.
                self.log = None;
                if context.options.reconcile {
                    self.warnings.push(
                        "the transaction log stays where it is, as with --local-log; `untorn log \
                         copy` moves it"
                            .to_owned(),
                    );
                }
            }
        }

        // After a failover, the log and the staged rows must be on the side that survives
        // (rule "one primary").
        let stages_in_log = match installed {
            Some(installed) => installed.stages_in_log(),
            None => self.log.is_some(),
        };
        if context.way_back.is_some() && !stages_in_log {
            report.obstacles.push(
                "a way back needs the transaction log and the staged rows on this server; see \
                 docs/reference/transaction-log.md"
                    .to_owned(),
            );
            return Err(replica.server.error(&report.obstacles.join("\n")));
        }

        Ok(())
    }

    /// Plans the changes to the configuration file.
    async fn configure(
        &mut self,
        servers: &Servers,
        installed: Option<&Installed>,
        placements: Option<&Placements<'_>>,
        context: &Context<'_>,
    ) -> Result<(), SetupError> {
        let options = context.options;
        let adds_way_back =
            context.way_back.is_some() && !installed.is_some_and(Installed::has_way_back);
        let mut additions = Additions {
            sources: servers.new_sources.clone(),
            replicas: Vec::new(),
            log: self.log.as_ref().map(|log| log.section.clone()),
            has_way_back: adds_way_back,
            source_hash: None,
            shared: Vec::new(),
            seeded: Vec::new(),
        };
        for group in context.naming.groups(&servers.shards()) {
            self.plan_shards(&group, servers, installed, placements, context, &mut additions)
                .await?;
        }
        for pattern in unmatched_patterns(&servers.all_sources, options).await? {
            self.warnings.push(format!(
                "the pattern {pattern} matches nothing at the sources; case matters"
            ));
        }
        self.warn_about_options(servers, installed, context);

        let replicas = servers.replicas.iter().map(|replica| Entry {
            name: replica.address.name.clone(),
            url: replica.url_as(&context.writer),
        });
        additions.replicas = replicas.collect();
        self.configuration = additions.text(installed, context)?;
        self.file_changes = additions.describe(installed, context);
        if let Some(installed) = installed
            && std::fs::read_to_string(&options.config).ok().as_ref() != Some(&installed.text)
        {
            self.revised = Some(installed.text.clone());
        }
        Ok(())
    }

    /// Plans the shared tables of sources whose tables merge, and checks their keys.
    async fn plan_shards(
        &mut self,
        group: &[Target],
        servers: &Servers,
        installed: Option<&Installed>,
        placements: Option<&Placements<'_>>,
        context: &Context<'_>,
        additions: &mut Additions,
    ) -> Result<(), SetupError> {
        let Some(first) = group.first() else { return Ok(()) };
        // After a switchover, the replica's servers are shards that send their rows back.
        let future_shards = if additions.has_way_back { placements } else { None };

        let schemas = &context.naming.schemas;
        let is_in_group = |server: &str| schemas.get(server) == schemas.get(first.name());
        let mut configured = Vec::new();
        for (pattern, server) in installed.iter().flat_map(|file| file.shared_patterns()) {
            if is_in_group(server) {
                configured.push(pattern.clone());
            }
        }
        let shards = Shards::read(group, &context.table_patterns.rules()).await?;
        let count = servers.all_sources.iter().filter(|source| is_in_group(source.name())).count();
        let has_new_shards = servers.new_sources.iter().any(|new| is_in_group(&new.name));
        let mut histories =
            Vec::from_iter(future_shards.into_iter().flat_map(Placements::histories).cloned());
        // Migration histories are added only together with new shards, so that a rule that the user
        // has removed does not come back with every run.
        if has_new_shards {
            histories.extend(shards.histories(count));
        }
        let mut shared = new_shared_tables(histories, &configured, context);
        if let Some(placements) = future_shards {
            let exempt = [configured.clone(), shared.clone()].concat();
            let division = placements.check_sources(&servers.all_sources, &exempt, context).await?;
            additions.source_hash = division.other_hash;
            self.warnings.extend(division.warning);
            // These have just been found equal, so no row is lost. Without a key, the copies of a
            // row from several servers could not be recognized.
            let keyless = placements.keyless_everywhere();
            shared.extend(keyless.filter(|table| !is_among(table, &exempt)).cloned());
        }

        let is_shared = |table: &str| is_among(table, &configured) || is_among(table, &shared);
        let is_everywhere = |table: &str| placements.is_some_and(|all| all.is_everywhere(table));
        let mut colliding = shards.colliding(|_| true);
        let is_filled_in_step = |table: &str| context.way_back.is_some() && is_everywhere(table);
        colliding.retain(|table| !is_shared(table) && !is_filled_in_step(table));
        let mut is_refused = false;
        if has_new_shards && group.len() > 1 {
            let is_new = |server: &str| servers.new_sources.iter().any(|new| new.name == server);
            let mut with_new = shards.colliding(is_new);
            with_new.retain(|table| colliding.contains(table));
            let keys = GroupKeys { group, servers, installed, context };
            let (seeded, refusal) = Box::pin(keys.judge(with_new, is_shared)).await?;
            additions.seeded.extend(seeded);
            is_refused = refusal.is_some();
            self.obstacles.extend(refusal);
        }
        if !colliding.is_empty() && !is_refused {
            self.warnings.push(format!(
                "the shards' sequences give out the same keys for {}. If two shards get different \
                 rows with one key, the replica waits until you correct them",
                listed(&colliding)
            ));
        }
        self.warnings.extend(shards.keyless_warning(is_shared));
        if !shared.is_empty() {
            additions.shared.push(SharedTables { tables: shared, server: first.name().to_owned() });
        }
        Ok(())
    }

    fn warn_about_options(
        &mut self,
        servers: &Servers,
        installed: Option<&Installed>,
        context: &Context<'_>,
    ) {
        let options = context.options;
        let file = options.config.display();
        let given = options.table_patterns();
        if !given.is_empty() && given != context.table_patterns {
            self.warnings.push(format!(
                "{file} keeps its own selection of tables; to change that, edit source.include, \
                 source.exclude, replica.include_schemas and replica.exclude_schemas there, or add \
                 --reconcile"
            ));
        }
        for option in installed.iter().flat_map(|installed| installed.ignored_options(options)) {
            self.warnings.push(format!("{file} does not follow {option}"));
        }

        if context.way_back.as_ref().is_some_and(|way_back| way_back.has_shards)
            && !installed.is_some_and(Installed::has_way_back)
        {
            self.warnings.push(format!(
                "before a switchover, state in {file} how the rows are divided among the shards: \
                 see [[way_back.sharded]]"
            ));
        }

        if installed.is_none() {
            self.warn_about_logins(servers, context);
        }
    }

    /// Warns about the parts of the administrators' logins that untorn's roles may miss.
    fn warn_about_logins(&mut self, servers: &Servers, context: &Context<'_>) {
        let file = context.options.config.display();
        let replica = servers.replicas.iter().map(|replica| &replica.address);
        let mut addresses = servers.sources.iter().map(|source| &source.address).chain(replica);
        let withheld = BTreeSet::from_iter(addresses.clone().flat_map(Address::withheld_options));
        if !withheld.is_empty() {
            self.warnings.push(format!(
                "untorn does not get the administrator's options {}; if its roles need one, add \
                 it to their URLs in {file}",
                Vec::from_iter(withheld).join(", ")
            ));
        }
        if addresses.any(Address::has_client_certificate) {
            self.warnings.push(format!(
                "untorn does not get the administrator's client certificate; if its roles need \
                 one, add sslcert and sslkey to their URLs in {file}, and run this command again"
            ));
        }
    }

    fn reports(&self) -> Vec<(&Server, &Report)> {
        self.sources.iter().chain(&self.replicas).map(|(server, report)| (server, report)).collect()
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.configuration.is_empty()
            || self.revised.is_some()
            || !self.file_changes.is_empty()
            || self.reports().iter().any(|(_, report)| report.has_changes())
    }

    /// Fails if any server cannot be set up.
    pub(super) fn check(&self) -> Result<(), SetupError> {
        let mut obstacles = report::collect(&self.reports(), |report| &report.obstacles);
        obstacles.extend_from_slice(&self.obstacles);
        if obstacles.is_empty() {
            return Ok(());
        }
        let obstacles = obstacles.join("\n");
        Err(SetupError::other(format!(
            "{obstacles}\nnothing was changed; run this command again afterward"
        )))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        warnings.extend(report::collect(&self.reports(), |report| &report.warnings));
        warnings
    }

    /// Prints all statements and warnings, as a script with comments.
    pub(super) fn print_sql(&self, context: &Context<'_>, out: &mut dyn Write) -> io::Result<()> {
        if self.has_changes() {
            writeln!(out, "-- {}", self.destination)?;
        }
        report::print_sql(&self.reports(), out)?;
        for line in self.distribution.iter().chain(&self.omissions) {
            writeln!(out, "-- {}", line.replace('\n', "\n-- "))?;
        }
        let changes = &context.differences.changes;
        if !self.configuration.is_empty() || !changes.is_empty() {
            writeln!(out, "-- {}:", context.options.config.display())?;
            for change in changes {
                writeln!(out, "--   # {}", change.replace('\n', " "))?;
            }
            for line in self.configuration.lines() {
                writeln!(out, "--   {line}")?;
            }
        }
        for warning in self.warnings() {
            writeln!(out, "-- warning: {}", warning.replace('\n', "\n-- "))?;
        }
        Ok(())
    }

    pub(super) fn print_summary(&self, out: &mut dyn Write) -> io::Result<()> {
        if self.has_changes() {
            writeln!(out, "{}", self.destination)?;
        }
        report::print_summary(&self.reports(), out)?;
        for line in self.distribution.iter().chain(&self.file_changes) {
            writeln!(out, "{line}")?;
        }
        for line in self.omissions.iter().take(INIT_OMISSIONS_PRINTED) {
            writeln!(out, "{line}")?;
        }
        if self.omissions.len() > INIT_OMISSIONS_PRINTED {
            let count = self.omissions.len();
            writeln!(out, "{count} objects are left out; `untorn init --dry-run` lists all")?;
        }
        report::print_first_warnings(&self.warnings(), "untorn init --dry-run", out)
    }
}
