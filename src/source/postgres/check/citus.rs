//! Checks a Citus node's requirements, and that the source includes all other nodes of its cluster.
//!
//! Citus places each shard in a *group*, which is a primary node with its standbys. Every group
//! with shards of a replicated table must be read by exactly one source server.

use super::Findings;
use crate::postgres::server::citus;
use crate::postgres::source::SourceOptions;
use crate::postgres::tables::published::PublishedRelation;
use crate::postgres::tables::shards::CitusNode;
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::{Failure, Sql};

/// A node's role in its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CitusMember {
    /// The ID of the node's own group.
    group: u32,
    /// The distributed tables that are replicated from this node, each with the groups that its
    /// shards are read from.
    tables: BTreeMap<String, Vec<u32>>,
    /// Each group's `host:port`.
    addresses: BTreeMap<u32, String>,
}

impl CitusMember {
    /// Returns each distributed table with each group that its shards are read from.
    fn shard_groups(&self) -> impl Iterator<Item = (&String, &u32)> {
        self.tables
            .iter()
            .flat_map(|(table, groups)| groups.iter().map(move |group| (table, group)))
    }

    /// Finds the nodes that are missing or duplicated among these named source servers. Returns an
    /// error and a remedy for each.
    #[must_use]
    pub fn compare(servers: &[(&str, &Self)]) -> Vec<(String, &'static str)> {
        let mut errors = Vec::new();
        let mut reported = BTreeSet::new();
        for (_, member) in servers {
            for (table, group) in member.shard_groups() {
                let providers = servers
                    .iter()
                    .filter(|(_, of)| of.group == *group && of.tables.contains_key(table));
                let providers: Vec<&str> = providers.map(|(name, _)| *name).collect();
                let address = member.addresses.get(group).map_or("unknown", String::as_str);
                // Each node is reported once, however many tables are affected.
                if providers.len() == 1 || reported.contains(address) {
                    continue;
                }
                reported.insert(address);

                let shards = format!("the shards of {table} in Citus group {group} ({address})");
                errors.push(match &providers[..] {
                    [] => (
                        format!("no source server provides {shards}"),
                        "add that node, with the same tables; it needs Citus's metadata \
                         (start_metadata_sync_to_all_nodes)",
                    ),
                    several => {
                        (format!("{} all provide {shards}", several.join(", ")), "keep one of them")
                    }
                });
            }
        }
        errors
    }
}

/// Checks the node. Returns `None` if no distributed table is replicated.
pub(super) async fn check(
    sql: &mut Sql,
    options: &SourceOptions,
    tables: &[PublishedRelation],
    findings: &mut Findings,
) -> Result<Option<CitusMember>, Failure> {
    for (cause, fix) in
        citus::setup_errors(sql, &options.publication, &options.gids, tables).await?
    {
        findings.error(cause, fix);
    }

    let Some(node) = CitusNode::load(sql).await? else { return Ok(None) };
    for table in &node.unlisted {
        let message = "looks like a shard that Citus is creating or dropping, so it is not \
                       replicated; rename it if it is an ordinary table";
        findings.warning(format!("table {} {message}", table.quoted()), "");
    }

    let groups_of = |table: &PublishedRelation| {
        Some((table.name.clone(), table.distributed.as_ref()?.distribution.shard_groups.clone()))
    };
    let tables: BTreeMap<_, _> = tables.iter().filter_map(groups_of).collect();
    if tables.is_empty() {
        return Ok(None);
    }

    // `compare` uses the addresses to tell the operator which node is missing.
    let nodes = "SELECT groupid::oid, nodename || ':' || nodeport AS address
        FROM pg_catalog.pg_dist_node WHERE noderole = 'primary'";
    let addresses = sql
        .query(nodes, &[])
        .await?
        .iter()
        .map(|row| (row.get("groupid"), row.get("address")))
        .collect();
    Ok(Some(CitusMember { group: node.group, tables, addresses }))
}
