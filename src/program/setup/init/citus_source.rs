//! Sets a Citus cluster up as a source. The user names its coordinator, which passes the role and
//! the publication on to the workers. Each node gets its own stream.

use super::context::Context;
use super::report::listed;
use crate::administrator::Administrator;
use crate::error::SetupError;
use untorn_pg_client::{CitusNode, Failure, Sql, literal};
use untorn_source::postgres::MIGRATION_HISTORIES;

const WORKERS: &str = "SELECT groupid, nodename, nodeport FROM pg_dist_node
    WHERE groupid <> 0 AND noderole = 'primary' ORDER BY groupid";

/// Adds the workers of each coordinator, with the coordinator's login. A worker that is on the
/// command line keeps its URL, so that the user can give another address or password.
pub(crate) async fn add_workers(sources: &mut Vec<Administrator>) -> Result<(), SetupError> {
    let mut workers = Vec::new();
    let coordinators =
        Vec::from_iter(sources.iter().filter(|it| it.citus_node == Some(CitusNode::Coordinator)));
    for coordinator in &coordinators {
        let rows = coordinator.sql.query_cached(WORKERS, &[]).await;
        for row in rows.map_err(|failure| coordinator.error(&failure.message))? {
            let group = row.get("groupid");
            let node = Some(CitusNode::Worker { group });
            if coordinators.len() == 1 && sources.iter().any(|given| given.citus_node == node) {
                continue;
            }
            let name = format!("{}-worker-{group}", coordinator.address.name);
            let address =
                coordinator.address.on_host(name, row.get("nodename"), row.get("nodeport"));
            let worker = Administrator::connect(address).await.map_err(|error| {
                SetupError::other(format!(
                    "{error}; if this Citus worker needs another address or login, add its URL to \
                     the command"
                ))
            })?;
            if sources.iter().all(|given| given.identity != worker.identity) {
                workers.push(worker);
            }
        }
    }
    sources.extend(workers);
    // A worker gets its role from its coordinator, which therefore comes first.
    sources.sort_by_key(Administrator::is_citus_worker);
    Ok(())
}

/// Returns an obstacle if a coordinator has replicated tables that Citus does not manage. Citus
/// commits a write to such a table and to one worker as two ordinary transactions, which nothing
/// connects. Migration histories are exempt, because DDL always uses two-phase commit.
pub(super) async fn unmanaged_tables(
    server: &mut Administrator,
    context: &Context<'_>,
) -> Result<Option<String>, SetupError> {
    if server.citus_node != Some(CitusNode::Coordinator) {
        return Ok(None);
    }
    let rows = server.sql.query(include_str!("citus_unmanaged.sql"), &[]).await;
    let rules = context.table_patterns.rules();
    let mut tables: Vec<String> = Vec::new();
    for row in rows.map_err(|failure| server.error(&failure.message))? {
        let name: &str = row.get("name");
        if !MIGRATION_HISTORIES.contains(&name) && rules.name_of(row.get("schema"), name).is_some()
        {
            tables.push(row.get("quoted"));
        }
    }
    if tables.is_empty() {
        return Ok(None);
    }
    let names: Vec<_> = tables.iter().map(|table| literal(table)).collect();
    Ok(Some(format!(
        "Citus does not manage the tables {}, and can commit their changes apart from the rest of \
         a transaction; exclude them, add --accept-unmanaged-tables, or run: SELECT \
         citus_add_local_table_to_metadata(name, true) FROM unnest(ARRAY[{}]) name;",
        listed(&tables),
        names.join(", ")
    )))
}

/// The columnar tables of a database. Citus rejects inserts into those that are published.
pub(super) struct Columnar {
    names: Vec<String>,
    /// Those that share their schema with a distributed table, whose future shards can be published
    /// only with the whole schema.
    in_the_way: Vec<String>,
    /// Everything else, as a list for CREATE PUBLICATION.
    pub(super) others: Option<String>,
}

impl Columnar {
    /// Returns `None` if there is no columnar table. The database must have Citus.
    pub(super) async fn read(sql: &mut Sql) -> Result<Option<Self>, Failure> {
        let Some(row) = sql.query(include_str!("columnar.sql"), &[]).await?.pop() else {
            return Ok(None);
        };
        Ok(Some(Self {
            names: row.try_get("names")?,
            in_the_way: row.try_get("in_the_way")?,
            others: row.try_get("others")?,
        }))
    }

    pub(super) fn obstacle(&self) -> Option<String> {
        (!self.in_the_way.is_empty()).then(|| {
            format!(
                "the columnar tables {} would reject inserts, because their schemas have \
                 distributed tables and must be published whole; move them to a schema of their \
                 own with ALTER TABLE … SET SCHEMA",
                listed(&self.in_the_way)
            )
        })
    }

    pub(super) fn warning(&self) -> String {
        format!(
            "the rows of the columnar tables {} cannot be replicated. The publication lists the \
             other schemas and tables, and you must add new ones to it",
            listed(&self.names)
        )
    }
}

/// Adds the tables of Citus that a stream needs to a publication that is not for all tables. Citus
/// does not pass this statement on, so it runs at every node.
pub(super) async fn publish_metadata(sql: &mut Sql, publication: &str) -> Result<(), Failure> {
    sql.text(&format!(
        "SET LOCAL citus.enable_ddl_propagation = off;
         ALTER PUBLICATION \"{publication}\" ADD TABLE pg_dist_placement, pg_dist_transaction"
    ))
    .await
    .map(drop)
}

/// Returns the condition under which [`publish_metadata`] is needed.
pub(super) fn lacks_metadata_sql(publication: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_publication p WHERE pubname = '{publication}' AND NOT puballtables
             AND NOT EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid
                 AND prrelid IN ('pg_dist_placement'::regclass, 'pg_dist_transaction'::regclass)))"
    )
}
