//! Everything that one run changes, as the rehearsals on all servers have found it.

use super::Setting;
use super::databases::LogDatabase;
use super::distribution;
use super::files::{Additions, Entry};
use super::installed::Installed;
use super::replica::Model;
use super::report::{self, Report};
use super::script::Mode;
use super::selection::{self, Choice};
use super::servers::Servers;
use super::shards::Shards;
use super::way_back::{set_up_replica, set_up_source};
use crate::CommandError;
use std::io::{self, Write};
use untorn_core::problem::Server;
use untorn_core::record::split_table_name;
use untorn_source::postgres::{Pattern, TableRules};

pub(super) struct Plan {
    /// In the order of [`Servers::sources`].
    pub(super) sources: Vec<(Server, Report)>,
    pub(super) replicas: Vec<(Server, Report)>,
    /// The lines of [`distribution::describe`].
    distribution: Vec<String>,
    pub(super) log: Option<LogDatabase>,
    /// What to write or append to the configuration, and the same in words.
    pub(super) configuration: String,
    file_changes: Vec<String>,
    /// Those that concern no single server.
    warnings: Vec<String>,
}

/// Returns the rules that select the tables with these patterns. The daemon reports an invalid one.
fn rules(include: &[String], exclude: &[String]) -> TableRules {
    let parse =
        |texts: &[String]| texts.iter().filter_map(|text| Pattern::parse(text).ok()).collect();
    TableRules { include: parse(include), exclude: parse(exclude), ..TableRules::default() }
}

fn is_among(table: &str, patterns: &[String]) -> bool {
    let Some((schema, name)) = split_table_name(table) else { return false };
    patterns
        .iter()
        .any(|text| Pattern::parse(text).is_ok_and(|pattern| pattern.matches(&schema, name)))
}

impl Plan {
    pub(super) async fn rehearse(
        servers: &mut Servers,
        model: Option<&Model>,
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) -> Result<Self, CommandError> {
        let mut plan = Self {
            sources: Vec::new(),
            replicas: Vec::new(),
            distribution: Vec::new(),
            log: None,
            configuration: String::new(),
            file_changes: Vec::new(),
            warnings: Vec::new(),
        };
        // One after the other, because the databases of one server share its roles.
        for server in &mut servers.sources {
            let report = Box::pin(set_up_source(server, model, setting, Mode::Rehearsal)).await?;
            plan.sources.push((server.target.label(), report));
        }
        if let Some(model) = model {
            Box::pin(plan.rehearse_replica(servers, model, installed, setting)).await?;
        }
        plan.configure(servers, installed, setting).await?;
        Ok(plan)
    }

    async fn rehearse_replica(
        &mut self,
        servers: &mut Servers,
        model: &Model,
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) -> Result<(), CommandError> {
        let wants_log =
            servers.is_replica_apart() && cfg!(feature = "postgres") && !setting.args.local_log;
        let is_joint = servers.replicas.len() > 1;
        for replica in &mut servers.replicas {
            let mut report = if replica.exists {
                set_up_replica(&mut replica.server, model, setting, Mode::Rehearsal).await?
            } else {
                replica.creation_report(model.survey.locale(), setting)
            };
            if is_joint
                && replica
                    .server
                    .holds("current_setting('max_prepared_transactions') = '0'")
                    .await?
            {
                report.obstacles.push("several servers commit together by two-phase commit; raise max_prepared_transactions, and restart the server".to_owned());
            }
            self.replicas.push((replica.target.label(), report));
        }
        if installed.is_none() || setting.args.dry_run {
            self.distribution = distribution::describe(&model.survey, setting)?;
        }
        let Some((replica, (_, report))) =
            servers.replicas.first_mut().zip(self.replicas.first_mut())
        else {
            return Ok(());
        };
        if wants_log {
            self.log = LogDatabase::plan(replica, setting).await?;
            if self.log.is_none() && installed.is_none() {
                report.warnings.push(format!(
                    "this user may not create or use the database {}_log, so untorn keeps its own state in its \
                     data directory, which must be persistent",
                    setting.args.prefix
                ));
            }
        }
        self.log.take_if(|log| installed.is_some_and(|installed| !installed.has_log(&log.url)));
        if let Some(log) = &self.log {
            log.creation.describe(report);
        }
        if setting.way_back.is_some()
            && !installed.map_or(self.log.is_some(), Installed::stages_in_log)
        {
            report.obstacles.push(
                "a way back needs the transaction log and the staged rows on this server; see docs/reference/transaction-log.md".to_owned(),
            );
            return Err(replica.server.error(&report.obstacles.join("\n")));
        }

        Ok(())
    }

    async fn configure(
        &mut self,
        servers: &Servers,
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) -> Result<(), CommandError> {
        let args = setting.args;
        let [include, exclude] = &setting.table_patterns;
        let shards = Shards::read(&servers.all_sources, &rules(include, exclude)).await?;
        let mut known: Vec<String> =
            installed.iter().flat_map(|file| file.shared_patterns()).cloned().collect();
        let mut shared: Vec<String> = args.shared.iter().map(Choice::pattern).collect();
        shared.retain(|pattern| !known.contains(pattern));
        known.extend(shared.iter().cloned());
        // A rule that the user has removed comes back only with another shard.
        if !servers.new_sources.is_empty() {
            let histories = shards.histories(servers.all_sources.len());
            shared.extend(histories.filter(|table| !is_among(table, &known)).cloned());
        }
        known.extend(shared.iter().cloned());
        self.warnings.extend(shards.collision_warning(|table| is_among(table, &known)));
        self.warnings.extend(shards.keyless_warning(|table| is_among(table, &known)));
        for pattern in selection::unmatched(&servers.all_sources, args).await? {
            self.warnings.push(format!(
                "the pattern {pattern} matches nothing at the sources; case matters"
            ));
        }
        self.warn_about_options(servers, installed, setting);

        let additions = Additions {
            sources: servers.new_sources.clone(),
            replicas: servers
                .replicas
                .iter()
                .map(|replica| Entry {
                    name: replica.address.name.clone(),
                    url: replica.url_as(&setting.writer),
                })
                .collect(),
            log: self.log.as_ref().map(|log| log.section.clone()),
            has_way_back: setting.way_back.is_some()
                && !installed.is_some_and(Installed::has_way_back),
            shared,
            first_source: servers
                .all_sources
                .first()
                .map(|first| first.name().to_owned())
                .unwrap_or_default(),
        };
        self.configuration = additions.text(installed, setting)?;
        self.file_changes = additions.describe(installed.is_none(), &args.config);
        Ok(())
    }

    fn warn_about_options(
        &mut self,
        servers: &Servers,
        installed: Option<&Installed>,
        setting: &Setting<'_>,
    ) {
        let args = setting.args;
        let file = args.config.display();
        let given = args.table_patterns();
        if given.iter().any(|patterns| !patterns.is_empty()) && given != setting.table_patterns {
            self.warnings.push(format!(
                "{file} keeps its own selection of tables; to change that, edit source.include, source.exclude, \
                 replica.include_schemas and replica.exclude_schemas there"
            ));
        }
        if setting.way_back.as_ref().is_some_and(|way_back| way_back.has_shards)
            && !installed.is_some_and(Installed::has_way_back)
        {
            self.warnings.push(format!(
                "before a switchover, state in {file} how the rows are divided among the shards: see [[way_back.sharded]]"
            ));
        }
        let replica = servers.replicas.iter().map(|replica| &replica.address);
        let mut addresses = servers.sources.iter().map(|source| &source.address).chain(replica);
        if installed.is_none() && addresses.any(|address| address.has_client_certificate()) {
            self.warnings.push(format!(
                "untorn does not get the administrator's client certificate; if its roles need one, add sslcert \
                 and sslkey to their URLs in {file}, and run this command again"
            ));
        }
    }

    fn reports(&self) -> Vec<(&Server, &Report)> {
        self.sources.iter().chain(&self.replicas).map(|(server, report)| (server, report)).collect()
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.configuration.is_empty()
            || self.reports().iter().any(|(_, report)| report.has_changes())
    }

    /// Fails if any server cannot be set up.
    pub(super) fn check(&self) -> Result<(), CommandError> {
        let obstacles = report::collect(&self.reports(), |report| &report.obstacles);
        if obstacles.is_empty() {
            return Ok(());
        }
        let obstacles = obstacles.join("\n");
        Err(CommandError::of(format!(
            "{obstacles}\nnothing was changed; run this command again afterward"
        )))
    }

    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.clone();
        warnings.extend(report::collect(&self.reports(), |report| &report.warnings));
        warnings
    }

    /// Prints all statements and warnings, as a script with comments.
    pub(super) fn print_sql(&self, setting: &Setting<'_>, out: &mut impl Write) -> io::Result<()> {
        report::print_sql(&self.reports(), out)?;
        for line in &self.distribution {
            writeln!(out, "-- {}", line.replace('\n', "\n-- "))?;
        }
        if !self.configuration.is_empty() {
            writeln!(out, "-- {}:", setting.args.config.display())?;
            self.configuration.lines().try_for_each(|line| writeln!(out, "--   {line}"))?;
        }
        self.warnings()
            .iter()
            .try_for_each(|warning| writeln!(out, "-- warning: {}", warning.replace('\n', "\n-- ")))
    }

    pub(super) fn print_summary(&self, out: &mut impl Write) -> io::Result<()> {
        let mut lines = report::summary(&self.reports());
        lines.extend(self.distribution.iter().cloned());
        lines.extend(self.file_changes.iter().cloned());
        lines.extend(report::first_warnings(&self.warnings(), "untorn init --dry-run"));
        lines.iter().try_for_each(|line| writeln!(out, "{line}"))
    }
}
