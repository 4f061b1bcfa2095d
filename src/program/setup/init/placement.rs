//! Proposes, checks and lists the placement of each table, before anything is copied.

use super::context::Context;
use super::report::counted;
use super::servers::Servers;
use super::survey::Survey;
use crate::error::SetupError;
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_core::problem::Kind;
use untorn_core::record::{TableSchema, split_table_name};
use untorn_pg_client::Target;
use untorn_replica::servers::sharding::{HashKind, Sharding};
use untorn_replica::servers::{self as replica, Distribution, Placement, ServerTables};
use untorn_replica::way_back::{self, Contents};
use untorn_schema::distribution::{self, Effects, Place, PlacedTable};
use untorn_schema::placement::{DistributionColumns, matches_pattern};
use untorn_source::postgres::is_migration_history;

/// Adds the placements that the foreign keys suggest to the context.
pub(super) async fn propose(
    servers: &Servers,
    survey: &Survey,
    context: &mut Context<'_>,
) -> Result<(), SetupError> {
    let Some(catalog) = survey.described.catalogs.get(&servers.first_source_name()) else {
        return Ok(());
    };
    let mut proposed = distribution::propose(catalog, &context.schemas);

    // If all shards have the same rows, the application expects the table on every server.
    let mut complete = Vec::new();
    let shards = servers.shards();
    if shards.len() > 1
        && let Some(placements) = Placements::new(survey, context)
    {
        let tables: Vec<&TableSchema> = placements
            .on_all_sources()
            .filter(|table| proposed.iter().any(|proposal| proposal.lists(&table.name)))
            .collect();
        let contents = way_back::compare_contents(&shards, &tables).await?;
        let equal = tables.iter().zip(contents).filter(|(_, rows)| *rows == Contents::Equal);
        complete.extend(equal.map(|(table, _)| table.name.clone()));
    }
    for proposal in &mut proposed {
        if complete.iter().any(|table| proposal.lists(table)) {
            proposal.column = None;
        }
    }
    if let Some(columns) = &mut Arc::make_mut(&mut context.schemas).distribution {
        columns.declared.extend(proposed);
        context.replica_columns = Some(columns.clone());
    }
    Ok(())
}

/// Where the replicated tables go.
pub(super) struct Placements<'a> {
    columns: &'a DistributionColumns,
    effects: Effects,
    source_count: usize,
}

/// How the sources divide their rows among themselves.
#[derive(Default)]
pub(super) struct Division {
    /// The name of their hash, if it is not the replica's.
    pub(super) other_hash: Option<&'static str>,
    pub(super) warning: Option<String>,
}

fn refusal(reason: impl std::fmt::Display) -> SetupError {
    SetupError::other(format!("{reason}. Nothing was changed"))
}

/// Returns all hashes, beginning with the replica's.
fn hashes(context: &Context<'_>) -> [(&'static str, HashKind); 3] {
    let mut hashes = HashKind::NAMED;
    hashes.sort_by_key(|(name, _)| Some(*name) != context.hash.as_deref());
    hashes
}

impl<'a> Placements<'a> {
    /// Returns `None` if the replica is not distributed.
    pub(super) fn new(survey: &Survey, context: &'a Context<'_>) -> Option<Self> {
        let columns = context.schemas.distribution.as_ref()?;
        let catalogs = &survey.described.catalogs;
        let mut effects = distribution::effects(catalogs, &context.schemas);
        let rules = context.table_patterns.rules();
        effects.tables.retain(|name, _| {
            split_table_name(name).and_then(|(schema, name)| rules.name_of(&schema, name)).is_some()
        });
        Some(Self { columns, effects, source_count: catalogs.len() })
    }

    /// Returns the tables that every source has, without their partitions.
    fn on_all_sources(&self) -> impl Iterator<Item = &TableSchema> {
        let roots = self.effects.tables.values().filter(|table| table.parent.is_none());
        roots.filter(|table| table.source_count == self.source_count).map(|table| &table.schema)
    }

    pub(super) fn is_everywhere(&self, table: &str) -> bool {
        self.effects.tables.get(table).is_some_and(|table| table.place == Place::Everywhere)
    }

    pub(super) fn histories(&self) -> impl Iterator<Item = &String> {
        self.on_all_sources().map(|table| &table.name).filter(|table| is_migration_history(table))
    }

    pub(super) fn keyless_everywhere(&self) -> impl Iterator<Item = &String> {
        let keyless = self.on_all_sources().filter(|table| table.columns.iter().all(|it| !it.key));
        keyless.map(|table| &table.name).filter(|table| self.is_everywhere(table))
    }

    /// Refuses placements that the tables' definitions rule out.
    pub(super) fn check(&self, context: &Context<'_>) -> Result<(), SetupError> {
        let tables = &self.effects.tables;
        let options = context.options;
        let given = options.place.iter().map(|(choice, _)| choice).chain(&options.everywhere);
        for pattern in given.map(|choice| choice.pattern()) {
            if !tables.keys().any(|table| matches_pattern(&pattern, table)) {
                return Err(refusal(format!(
                    "no replicated table matches {pattern}; write SCHEMA.TABLE, in which case \
                     matters"
                )));
            }
        }
        for table in tables.values() {
            self.check_table(table, context)?;
        }

        if !tables.is_empty() && !tables.values().any(|table| self.columns.spreads(&table.schema)) {
            return Err(refusal(format!(
                "no table has a column {:?}; check --distribute-by, in which case matters",
                self.columns.default
            )));
        }
        Ok(())
    }

    fn check_table(&self, table: &PlacedTable, context: &Context<'_>) -> Result<(), SetupError> {
        let name = &table.schema.name;
        let is_for_citus = context.schemas.is_for_citus;
        if let Some(parent) = &table.parent
            && self.columns.of(parent) != self.columns.of(name)
            && !is_for_citus
        {
            return Err(refusal(format!(
                "partition {name} would be placed differently from {parent}; use a pattern that \
                 also matches all its partitions, such as {parent}*"
            )));
        }

        let Some(column) = self.columns.of(name) else { return Ok(()) };
        if table.place != Place::Spread && self.columns.declaration_of(name).is_some() {
            let cause = if self.columns.spreads(&table.schema) {
                "Citus needs it in the primary key, no inheritance, and no policy with a subquery"
            } else {
                "the table has no such column, or generates it"
            };
            return Err(refusal(format!(
                "{column:?} cannot spread table {name}, because {cause}; fix --place, or add \
                 --everywhere {name}"
            )));
        }
        let [(_, hash), ..] = hashes(context);
        match Sharding::distributed(&table.schema, &[], column, hash) {
            Ok(_) => Ok(()),
            Err(error) => Err(refusal(format!("{error}, so choose another --hash"))),
        }
    }

    /// Checks that the way back could place the sources' rows where they are, as a switchover will.
    /// Only one source's rows count in the `shared` tables.
    pub(super) async fn check_sources(
        &self,
        sources: &[Target],
        shared: &[String],
        context: &Context<'_>,
    ) -> Result<Division, SetupError> {
        if sources.len() == 1 {
            return Ok(Division::default());
        }
        let tables: Vec<TableSchema> = self.on_all_sources().cloned().collect();
        let as_replica = |hash| {
            let servers = sources.iter().map(|it| (it.name().to_owned(), ServerTables::Rest));
            let placement = Placement {
                key: "source.servers".to_owned(),
                servers: servers.collect(),
                sharded: Vec::new(),
                shared: shared.to_vec(),
                distribution: Some(Distribution { columns: self.columns.clone(), hash }),
            };
            replica::Servers::new(sources.to_vec(), placement)
        };
        let misplaced_row = async |hash| {
            way_back::check_placement(&as_replica(hash), sources, &tables, |_, _| false).await.err()
        };

        let [(_, hash), others @ ..] = hashes(context);
        way_back::check_undistributed(&as_replica(hash), sources, &tables)
            .await
            .map_err(refusal)?;
        let Some(problem) = misplaced_row(hash).await else { return Ok(Division::default()) };
        if problem.kind != Kind::TableDefinition {
            return Err(problem.into());
        }
        for (name, hash) in others {
            if misplaced_row(hash).await.is_none() {
                return Ok(Division { other_hash: Some(name), warning: None });
            }
        }
        // The rules for this case can be written only once the configuration exists.
        let remedy = "check the order of the sources, or state the application's rule in \
                      [[way_back.sharded]] before a switchover";
        Ok(Division { other_hash: None, warning: Some(problem.with_remedy(remedy).to_string()) })
    }

    /// Returns the summary's lines, which list every table except for partitions.
    pub(super) fn describe(&self) -> Vec<String> {
        let mut by_place: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (name, table) in self.effects.tables.iter().filter(|(_, it)| it.parent.is_none()) {
            let place = match table.place {
                Place::Spread => format!("spread by {}", self.columns.of(name).unwrap_or_default()),
                Place::Everywhere => "on every server".to_owned(),
                Place::Coordinator => "only on the coordinator".to_owned(),
            };
            by_place.entry(place).or_default().push(name);
        }

        let mut lines = vec!["placement (change it with --place and --everywhere):".to_owned()];
        for (place, tables) in by_place.iter().rev() {
            lines.push(format!("  {} {place}:", counted(tables.len(), "table")));
            lines.extend(tables.iter().map(|table| format!("    {table}")));
        }
        lines.extend(self.effects.notes.iter().map(|sentence| format!("  {sentence}")));
        lines
    }
}
