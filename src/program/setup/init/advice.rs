//! Recognizes the situations for which `untorn init` has a better option than its defaults.

use super::context::Context;
use super::report::listed;
use super::survey::Survey;
use crate::administrator::Administrator;
use crate::error::SetupError;
use std::collections::BTreeSet;
use untorn_pg_client::Target;

/// Returns the suggestions for a new installation. `groups` has the sources whose tables merge.
pub(super) fn suggestions(
    groups: &[Vec<Target>],
    survey: &Survey,
    context: &Context<'_>,
) -> Vec<String> {
    // Neither option suits a replica that is spread over servers, or that changes sides.
    if context.way_back.is_some() || context.schemas.distribution.is_some() {
        return Vec::new();
    }

    let mut suggestions = Vec::new();
    let mut partitioned = BTreeSet::new();
    for group in groups {
        let tables_of = |source: &Target| {
            let catalog = survey.described.catalogs.get(source.name());
            BTreeSet::from_iter(catalog.into_iter().flat_map(|catalog| catalog.root_tables()))
        };
        let [first, others @ ..] = &group[..] else { continue };
        let first_tables = tables_of(first);
        let mut unrelated = None;
        for other in others {
            let tables = tables_of(other);
            let common = Vec::from_iter(tables.intersection(&first_tables));
            partitioned.extend(common.iter().filter(|(_, is_so)| *is_so).map(|(name, _)| *name));
            // An empty database is a shard that has yet to be migrated.
            let is_either_empty = tables.is_empty() || first_tables.is_empty();
            if !is_either_empty && common.len() * 2 < tables.union(&first_tables).count() {
                unrelated.get_or_insert(other);
            }
        }
        if let Some(other) = unrelated
            && !context.naming.is_per_source
        {
            suggestions.push(format!(
                "most tables of {} and {} differ, and those with equal names would merge. If they \
                 are not shards of one application, use --schema-per-source",
                first.name(),
                other.name()
            ));
        }
    }

    if !partitioned.is_empty() && !context.naming.has_source_column {
        suggestions.push(format!(
            "when one shard drops or truncates a partition of {}, the replica waits while untorn \
             reads that partition's keys from all other shards. --source-column avoids that",
            listed(&Vec::from_iter(partitioned))
        ));
    }
    suggestions
}

/// Returns a warning if a source has unlogged tables that are not excluded.
pub(super) async fn unlogged_tables(
    server: &mut Administrator,
    context: &Context<'_>,
) -> Result<Option<String>, SetupError> {
    let rows = server.sql.query(include_str!("unlogged.sql"), &[]).await;
    let rules = context.table_patterns.rules();
    let mut tables: Vec<String> = Vec::new();
    for row in rows.map_err(|failure| server.error(&failure.message))? {
        if rules.name_of(row.get("schema"), row.get("name")).is_some() {
            tables.push(row.get("quoted"));
        }
    }
    if tables.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!(
        "PostgreSQL does not replicate unlogged tables, so the replica cannot answer queries that \
         read {}, also through a view or policy; `ALTER TABLE … SET LOGGED` changes that",
        listed(&tables)
    )))
}

/// Returns the lines that tell how to read a replica whose sources have schemas of their own.
pub(super) fn reporting_role(replica: &Target) -> String {
    let database = untorn_pg_client::quote(replica.database());
    format!(
        "a role that reads all schemas can be created at the replica:\n  CREATE ROLE reports LOGIN \
         BYPASSRLS PASSWORD '…' IN ROLE pg_read_all_data;\n  GRANT CONNECT ON DATABASE {database} \
         TO reports;"
    )
}
