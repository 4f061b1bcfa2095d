//! Determines which tables of a Citus node are shards, and of which distributed table.
//!
//! A distributed table exists on every node as an empty shell. Its shards are ordinary tables,
//! named after it with a shard ID. A shard with several placements, such as a reference table's, is
//! read from the lowest group that has one.
//!
//! A *group* is a primary node with its standbys, and a *placement* is a shard's copy in one group.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use tokio_postgres::Row;
use untorn_core::coordinator::Distribution;
use untorn_pg_client::{Failure, Sql, quote};

/// The schemas of Citus's internal tables, which `FOR ALL TABLES` publishes.
const INTERNAL_SCHEMAS: [&str; 4] = ["pg_catalog", "citus", "citus_internal", "columnar_internal"];
/// The ID that Citus assigns to its first shard.
const FIRST_SHARD: i64 = 102_008;
/// The maximum number of shards that Citus creates for a table. The shards of a split enter the
/// metadata only when the split ends, so IDs up to this far beyond the known ones may be in use.
const NEW_SHARDS_MAX: i64 = 64_000;
/// PostgreSQL's limit on the length of an identifier.
const NAME_BYTES_MAX: usize = 63;

const SHARDS: &str = include_str!("shards.sql");

/// Lists the tables whose names end with a number, as those of shards do.
const NUMBERED: &str = "
    SELECT c.oid, n.nspname::text, c.relname::text
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p') AND c.relname ~ '_[0-9]+$'";

/// A table of the node.
#[derive(Clone, Debug)]
pub struct NodeTable {
    pub id: u32,
    pub namespace: String,
    pub name: String,
}

impl NodeTable {
    fn from_row(row: &Row) -> Self {
        Self { id: row.get("oid"), namespace: row.get("nspname"), name: row.get("relname") }
    }

    pub fn quoted(&self) -> String {
        format!("{}.{}", quote(&self.namespace), quote(&self.name))
    }

    fn is_shard_of(&self, shell: &Self) -> bool {
        self.namespace == shell.namespace && is_named_after(&self.name, &shell.name)
    }
}

/// A shard that is read at this node.
#[derive(Debug)]
pub struct NodeShard {
    pub table: NodeTable,
    /// The inclusive hash range of its rows.
    hashes: Option<(i32, i32)>,
}

/// A table that Citus manages.
#[derive(Debug)]
pub struct DistributedTable {
    pub shell: NodeTable,
    /// Used instead of the relation's OID in the transaction log. It changes with every shard move,
    /// even one that is later reversed.
    pub identity: u32,
    pub distribution: Distribution,
    pub shards: Vec<NodeShard>,
    /// The ID of a shard that is placed here and does not exist, or is placed nowhere.
    missing: Option<i64>,
    /// The distribution column, if the table is distributed by hash.
    hashed_by: Option<String>,
}

impl DistributedTable {
    /// Builds the table from its rows in the result of [`SHARDS`]. `group` is this node's group,
    /// and `numbered` has the node's tables by the number at the end of their names.
    fn from_rows(
        rows: &[Row],
        group: u32,
        numbered: &HashMap<i64, Vec<NodeTable>>,
    ) -> Option<Self> {
        let first = rows.first()?;
        let shell = NodeTable::from_row(first);
        let hashed_by = first.get("hashed_by");

        // `placement` hashes where the shards are. `identity` hashes when their placements were
        // written, so it also changes if a shard moves away and back.
        let mut placement = crc32fast::Hasher::new();
        let mut identity = crc32fast::Hasher::new_with_initial(shell.id);
        let mut groups = BTreeSet::new();
        let mut shards = Vec::new();
        let mut missing = None;
        for row in rows {
            let Some(shard) = row.get::<_, Option<i64>>("shardid") else { continue };
            let shard_group: Option<u32> = row.get("groupid");
            let text = |column: &str| row.get::<_, Option<&str>>(column).unwrap_or_default();
            placement.update(format!("{shard} {} ", shard_group.unwrap_or(u32::MAX)).as_bytes());
            identity.update(format!("{shard} {} ", text("written")).as_bytes());
            groups.extend(shard_group);

            let mut candidates = numbered.get(&shard).into_iter().flatten();
            let local_table = candidates.find(|table| table.is_shard_of(&shell));
            match (shard_group, local_table) {
                // The shard is read at another node.
                (Some(shard_group), _) if shard_group != group => {}
                (Some(_), Some(table)) => {
                    let min = text("shardminvalue").parse().ok();
                    let max = text("shardmaxvalue").parse().ok();
                    shards.push(NodeShard { table: table.clone(), hashes: min.zip(max) });
                }
                _ => missing = Some(shard),
            }
        }

        let distribution = Distribution {
            placement: placement.finalize(),
            group,
            shard_groups: Vec::from_iter(groups),
        };
        Some(Self {
            shell,
            identity: identity.finalize().max(1),
            distribution,
            shards,
            missing,
            hashed_by,
        })
    }

    /// Returns the error message for a missing shard, if there is one.
    pub fn missing_shard(&self) -> Option<String> {
        let shard = self.missing?;
        let table = self.shell.quoted();
        Some(format!(
            "shard {shard} of table {table} is missing: it is not on this node, and \
             pg_dist_placement lists no other; restore it, or exclude the table"
        ))
    }

    /// Returns the error message for a shard with a row that belongs in another shard. Every key
    /// includes the distribution column, so only such a row can exist in two shards.
    pub async fn misplaced_row(&self, sql: &Sql) -> Result<Option<String>, Failure> {
        let Some(column) = self.hashed_by.as_deref().map(quote) else { return Ok(None) };
        for NodeShard { table, hashes } in &self.shards {
            let Some((first, last)) = hashes else { continue };
            let shard = table.quoted();
            let rows = format!(
                "SELECT * FROM {shard} WHERE worker_hash({column}) NOT BETWEEN {first} AND {last}"
            );
            if sql.shared_text(&format!("SELECT EXISTS ({rows})")).await?.as_deref() == Some("t") {
                return Ok(Some(format!(
                    "shard {shard} contains rows that belong in another shard, so a row may exist \
                     in both; remove them from it. To list them, run: {rows};"
                )));
            }
        }
        Ok(None)
    }
}

/// A table's role in Citus.
#[derive(Clone, Debug)]
pub enum TableKind {
    /// A table that Citus does not manage.
    Ordinary,
    /// The empty table that represents a distributed table.
    Shell(Arc<DistributedTable>),
    /// A shard that is read at this node.
    Shard(Arc<DistributedTable>),
    /// A shard that is read elsewhere: a second placement, or one that a move is creating or has
    /// left behind.
    Spare,
    /// An internal table of Citus.
    Internal,
}

/// A database with Citus installed.
pub struct CitusNode {
    /// Shells, and all tables whose names end with a number.
    tables: HashMap<u32, (NodeTable, TableKind)>,
    /// Tables that are assumed to be shards only because of their names.
    pub unlisted: Vec<NodeTable>,
    pub group: u32,
}

impl CitusNode {
    /// Reads the node's metadata. Returns `None` if Citus is not installed.
    pub async fn load(sql: &Sql) -> Result<Option<Self>, Failure> {
        if untorn_pg_client::citus_version(sql).await?.is_none() {
            return Ok(None);
        }
        let group = sql
            .query_cached("SELECT groupid::oid FROM pg_catalog.pg_dist_local_group", &[])
            .await?;
        let group = group.first().map_or(0, |row| row.get("groupid"));

        // A shard's table is created before its placement. Reading the placements first thus keeps
        // a new shard from appearing to be missing.
        let rows = sql.query_cached(SHARDS, &[]).await?;
        let mut numbered: HashMap<i64, Vec<NodeTable>> = HashMap::new();
        for table in sql.query_cached(NUMBERED, &[]).await?.iter().map(NodeTable::from_row) {
            numbered.entry(shard_id(&table.name).unwrap_or_default()).or_default().push(table);
        }

        let mut node = Self { tables: HashMap::new(), unlisted: Vec::new(), group };
        let by_table =
            rows.chunk_by(|one, next| one.get::<_, u32>("oid") == next.get::<_, u32>("oid"));
        for rows in by_table {
            let Some(table) = DistributedTable::from_rows(rows, group, &numbered) else { continue };
            let table = Arc::new(table);
            for shard in &table.shards {
                node.add(&shard.table, TableKind::Shard(Arc::clone(&table)));
            }
            node.add(&table.shell, TableKind::Shell(Arc::clone(&table)));
        }

        let mut shells = HashMap::new();
        for row in &rows {
            if let Some(shard) = row.get::<_, Option<i64>>("shardid") {
                shells.insert(shard, NodeTable::from_row(row));
            }
        }
        node.add_others(&numbered, &shells);
        Ok(Some(node))
    }

    /// Classifies the numbered tables that are not read as shards. `shells` maps each shard ID to
    /// its distributed table.
    fn add_others(
        &mut self,
        numbered: &HashMap<i64, Vec<NodeTable>>,
        shells: &HashMap<i64, NodeTable>,
    ) {
        let possible =
            FIRST_SHARD..shells.keys().max().map_or(0, |last| last.saturating_add(NEW_SHARDS_MAX));
        for (shard, table) in
            numbered.iter().flat_map(|(number, all)| all.iter().map(move |table| (number, table)))
        {
            if self.tables.contains_key(&table.id) {
                continue;
            }

            // A known shard that is not read here is a spare. So is a table that has a shard's name
            // and a plausible ID, because Citus may be creating or dropping it.
            if shells.get(shard).is_some_and(|shell| table.is_shard_of(shell)) {
                self.add(table, TableKind::Spare);
            } else if possible.contains(shard)
                && shells.values().any(|shell| table.is_shard_of(shell))
            {
                self.add(table, TableKind::Spare);
                self.unlisted.push(table.clone());
            } else {
                self.add(table, TableKind::Ordinary);
            }
        }
    }

    fn add(&mut self, table: &NodeTable, kind: TableKind) {
        self.tables.insert(table.id, (table.clone(), kind));
    }

    /// Classifies a table. One that is named like a shard but did not exist when the metadata was
    /// read is not replicated.
    pub fn kind(&self, id: u32, namespace: &str, name: &str) -> TableKind {
        match self.tables.get(&id) {
            Some((_, kind)) => kind.clone(),
            None if INTERNAL_SCHEMAS.contains(&namespace) => TableKind::Internal,
            None if may_be_shard(name) => TableKind::Spare,
            None => TableKind::Ordinary,
        }
    }

    /// Whether reading the metadata again could classify the table differently, because it is new
    /// or was renamed.
    pub fn may_be_stale(&self, id: u32, namespace: &str, name: &str) -> bool {
        let known = self.tables.get(&id);
        known.map_or_else(
            || may_be_shard(name),
            |(known, _)| known.namespace != namespace || known.name != name,
        )
    }
}

/// Returns a fingerprint that changes whenever a placement does. Empty without Citus.
pub async fn placement_fingerprint(sql: &Sql) -> Result<String, Failure> {
    if untorn_pg_client::citus_version(sql).await?.is_none() {
        return Ok(String::new());
    }
    let all = "SELECT ' ' || pg_catalog.sum(pg_catalog.hashint8extended(shardid, xmin::text::int8))
               FROM pg_catalog.pg_dist_placement";
    Ok(sql.shared_text(all).await?.unwrap_or_default())
}

/// Returns the number after the last underscore of a name.
fn shard_id(name: &str) -> Option<i64> {
    let (_, suffix) = name.rsplit_once('_')?;
    if !suffix.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    suffix.parse().ok()
}

fn may_be_shard(name: &str) -> bool {
    shard_id(name).is_some_and(|shard| shard >= FIRST_SHARD)
}

/// A shard is named `table_id`, or `prefix_hash_id` if that would be too long.
fn is_named_after(shard: &str, table: &str) -> bool {
    let Some((stem, number)) = shard.rsplit_once('_') else { return false };
    if table.len() + number.len() < NAME_BYTES_MAX {
        return stem == table;
    }
    stem.rsplit_once('_').is_some_and(|(prefix, hash)| hash.len() == 8 && table.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shards_are_known_by_their_names() {
        assert!(
            is_named_after("orders_2024_102008", "orders_2024")
                && !is_named_after("orders_2024_102008", "orders")
        );
        let name = |bytes| "x".repeat(bytes);
        let shortened = format!("{}_0a1b2c3d_102008", name(47));
        assert!(is_named_after(&format!("{}_102008", name(56)), &name(56)));
        assert!(is_named_after(&shortened, &name(57)) && !is_named_after(&shortened, &name(56)));
        assert!(
            may_be_shard("orders_102008")
                && !may_be_shard("orders_2024")
                && !may_be_shard("orders_+102008")
        );
    }
}
