//! Published tables: the server's description of them and their columns, and their layout in the
//! transaction log.

use super::row_identity::{RowIdentity, SentColumns, identify};
use super::rules::TableRules;
use super::shards::{CitusNode, DistributedTable, NodeTable, TableKind};
use super::traces;
use super::type_parts::TypeParts;
use crate::postgres::decoding::tuple::{ReplicaIdentity, TableLayout};
use crate::postgres::error::SourceFailure;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::HashMap;
use std::sync::Arc;
use tokio_postgres::types::Type;
use untorn_api::source::{Catalog, SourceError};
use untorn_core::coordinator::{GENERATED, PublishedColumn, PublishedTable, RelationInfo, Scope};
use untorn_core::problem::{Problem, Server};
use untorn_core::record::{Column, table_name};
use untorn_pg_client::triggers::generated;
use untorn_pg_client::{Failure, Sql, quote};

/// A column as the server describes it.
#[derive(Clone)]
pub struct RelationColumn {
    /// The column's `attnum`, or zero if it is known only from a RELATION message, which omits it.
    pub number: i16,
    /// Whether rows that predate the column may have a value in it, possibly from a default that
    /// was since dropped (an identity column is also NOT NULL). A RELATION message omits this too.
    pub filled: bool,
    pub name: String,
    /// The OID of its type.
    pub type_id: u32,
    /// The precision or length of its type, or -1 if there is none.
    pub modifier: i32,
    /// Whether it is part of what identifies a row.
    pub key: bool,
}

impl RelationColumn {
    /// Returns the column as the transaction log describes it. `names` is the result of
    /// [`type_names`].
    pub(super) fn to_column(&self, names: &HashMap<u32, String>) -> Column {
        // A type that has since been dropped is treated as text.
        let type_name = names.get(&self.type_id).cloned().unwrap_or_else(|| "text".into());
        Column { name: self.name.clone(), type_name, key: self.key }
    }
}

/// A table as the server describes it.
#[derive(Clone)]
pub struct Relation {
    /// The table's OID.
    pub id: u32,
    pub namespace: String,
    pub name: String,
    /// The table's `relreplident`: `d`, `i`, `f` or `n`.
    pub replident: u8,
    /// What updates and deletes carry of the old row.
    pub identity: ReplicaIdentity,
    /// See [`RowIdentity::unreadable`].
    pub unreadable: Option<Problem>,
    pub columns: Vec<RelationColumn>,
    /// Columns that the RELATION message does not have yet, because the stream is lagging.
    pub later_columns: Vec<RelationColumn>,
    /// The stream's names for its types, by OID, if the catalog may not show them yet.
    pub uncommitted_types: HashMap<u32, String>,
    /// Whether the catalog shows the transaction whose changes the stream describes.
    pub is_committed: bool,
}

impl Relation {
    /// Converts a RELATION message. Returns `None` for any other message.
    #[must_use]
    pub fn from_message(message: &Message) -> Option<Self> {
        let Message::Relation { relation_id, namespace, relation_name, replica_identity, columns } =
            message
        else {
            return None;
        };
        let described = |column: &pg_walstream::protocol::ColumnInfo| RelationColumn {
            number: 0,
            filled: false,
            name: column.name.to_string(),
            type_id: column.type_id,
            modifier: column.type_modifier,
            key: column.is_key(),
        };
        // An empty namespace means pg_catalog.
        let namespace = if namespace.is_empty() { "pg_catalog" } else { namespace };
        Some(Self {
            id: *relation_id,
            namespace: namespace.to_owned(),
            name: relation_name.to_string(),
            replident: *replica_identity,
            identity: ReplicaIdentity::Key,
            unreadable: None,
            columns: columns.iter().map(described).collect(),
            later_columns: Vec::new(),
            uncommitted_types: HashMap::new(),
            is_committed: false,
        })
    }

    /// Replaces a shard's OID and name with those of its distributed table.
    pub fn map_to_shell(&mut self, shell: &NodeTable) {
        NodeTable { id: self.id, namespace: self.namespace, name: self.name } = shell.clone();
        // A shard that is being moved gets its rows before its key.
        if self.replident == b'd' && self.columns.iter().all(|column| !column.key) {
            self.replident = b'n';
        }
    }

    /// Reads the table's row identity from the catalog, because a RELATION message only reports the
    /// server's notion of the key. If rows are matched by all columns, also reads which columns may
    /// be filled and which were added later (none if the publication has a column list). A table
    /// that has since been dropped keeps the message's key, or has none if it logged full rows.
    pub async fn load_key(&mut self, sql: &mut Sql, publication: &str) -> Result<(), Failure> {
        let sent = self.columns.iter().map(|column| column.name.as_str()).collect();
        let identified = identify(
            sql,
            &[SentColumns { table: self.id, sent, was_full: self.replident == b'f' }],
        )
        .await?
        .remove(&self.id);
        let Some(identified) = identified else { return Ok(()) };
        let flagged =
            |column: &RelationColumn| column.key == identified.declared.contains(&column.name);
        // The table's key may have changed since this point in the stream. In that case the
        // message's own flags apply.
        if matches!(self.replident, b'f' | b'n') || self.columns.iter().all(flagged) {
            self.set_row_identity(identified);
        }
        if !self.is_matched_by_content() {
            return Ok(());
        }
        let rows = sql
            .query(
                "SELECT a.attname::text, a.atthasdef OR a.atthasmissing OR a.attnotnull, a.attnum,
                    a.atttypid, a.attgenerated <> '' OR EXISTS (
                        SELECT FROM pg_catalog.pg_publication_rel r JOIN pg_catalog.pg_publication p ON p.oid = r.prpubid
                        WHERE r.prrelid = a.attrelid AND p.pubname = $2 AND r.prattrs IS NOT NULL), a.atttypmod
                 FROM pg_catalog.pg_attribute a
                 WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped",
                &[&self.id, &publication],
            )
            .await?;
        let known: HashMap<String, (bool, i16)> =
            rows.iter().map(|row| (row.get(0), (row.get(1), row.get(2)))).collect();
        for column in &mut self.columns {
            (column.filled, column.number) = known.get(&column.name).copied().unwrap_or_default();
        }
        let is_later = |row: &&tokio_postgres::Row| {
            let name: &str = row.get(0);
            !row.get::<_, bool>(4) && self.columns.iter().all(|column| column.name != name)
        };
        let later = rows.iter().filter(is_later).map(|row| RelationColumn {
            number: row.get(2),
            filled: row.get(1),
            name: row.get(0),
            type_id: row.get(3),
            modifier: row.get(5),
            key: false,
        });
        self.later_columns = later.collect();
        Ok(())
    }

    /// Removes the [generated] columns that the publication sends only for the server's sake, and returns
    /// their positions.
    pub async fn remove_ignored_columns(
        &mut self,
        sql: &mut Sql,
        publication: &str,
    ) -> Result<Vec<usize>, Failure> {
        let query = format!(
            "SELECT attname::text FROM pg_catalog.pg_attribute, pg_catalog.pg_publication b
             WHERE attrelid = $1 AND attgenerated <> '' AND pubname = $2 AND {}",
            generated::are_ignored()
        );
        let rows = sql.query(&query, &[&self.id, &publication]).await?;
        let is_ignored =
            |column: &RelationColumn| rows.iter().any(|row| row.get::<_, &str>(0) == column.name);
        let positions =
            (0..self.columns.len()).filter(|at| is_ignored(&self.columns[*at])).collect();
        self.columns.retain(|column| !is_ignored(column));
        Ok(positions)
    }

    /// Whether `ALTER TYPE` can change the text that identifies a row.
    pub async fn has_alterable_identity(&self, sql: &mut Sql) -> Result<bool, Failure> {
        let has_key = self.columns.iter().any(|column| column.key);
        let types = self
            .columns
            .iter()
            .filter(|column| column.key || !has_key)
            .map(|column| column.type_id);
        let types: Vec<u32> = types.filter(|id| *id >= super::type_parts::FIRST_USER_OID).collect();
        let query = "SELECT FROM pg_catalog.pg_type WHERE oid = ANY ($1) AND typcategory IN ('A', 'C', 'E', 'R')";
        Ok(!types.is_empty() && !sql.query(query, &[&types]).await?.is_empty())
    }

    fn set_row_identity(&mut self, RowIdentity { key, identity, unreadable, .. }: RowIdentity) {
        self.columns.iter_mut().for_each(|column| column.key = key.contains(&column.name));
        (self.identity, self.unreadable) = (identity, unreadable);
    }

    /// Whether its rows have no key, and are matched by all columns.
    fn is_matched_by_content(&self) -> bool {
        self.identity == ReplicaIdentity::Full && !self.columns.iter().any(|column| column.key)
    }

    fn describe_columns(columns: &[RelationColumn]) -> Vec<PublishedColumn> {
        let column = |column: &RelationColumn| PublishedColumn {
            number: column.number,
            name: column.name.clone(),
            type_id: column.type_id,
            filled: column.filled,
        };
        columns.iter().map(column).collect()
    }

    /// See [`RelationInfo::content`].
    fn content(&self) -> Vec<PublishedColumn> {
        let all = || {
            [Self::describe_columns(&self.columns), Self::describe_columns(&self.later_columns)]
                .concat()
        };
        if self.is_matched_by_content() { all() } else { Vec::new() }
    }

    /// Returns the table's layout in the transaction log. `relation` is its OID if changes of it
    /// are about to be sent.
    pub async fn layout(
        self,
        sql: &mut Sql,
        server: &Server,
        catalog: &dyn Catalog,
        relation: Option<u32>,
    ) -> Result<TableLayout, SourceError> {
        let types: Vec<u32> = self.columns.iter().map(|column| column.type_id).collect();
        let mut names = self.uncommitted_types.clone();
        names.extend(
            type_names(sql, &types).await.map_err(|failure| failure.to_source_error(server))?,
        );
        let columns = self.columns.iter().map(|column| column.to_column(&names)).collect();
        let relation_info = relation.map(|relation| RelationInfo {
            relation,
            content: self.content(),
            is_read: self.is_committed,
        });
        let schema = catalog.table(&self.name(), columns, relation_info).await?;
        Ok(TableLayout { schema, identity: self.identity, unreadable: self.unreadable })
    }

    /// Returns the table's name as used in the transaction log and by users.
    #[must_use]
    pub fn name(&self) -> String {
        table_name(&self.namespace, &self.name)
    }

    /// Returns the table's name, quoted for SQL.
    #[must_use]
    pub fn quoted(&self) -> String {
        format!("{}.{}", quote(&self.namespace), quote(&self.name))
    }
}

/// Returns the transaction log's names for these types, by OID. Only user-defined types are
/// queried.
pub(super) async fn type_names(
    sql: &mut Sql,
    types: &[u32],
) -> Result<HashMap<u32, String>, Failure> {
    let mut names = HashMap::new();
    let mut user_defined = Vec::new();
    for &oid in types {
        match Type::from_oid(oid) {
            Some(known) => drop(names.insert(oid, known.name().to_owned())),
            None => user_defined.push(oid),
        }
    }
    if user_defined.is_empty() {
        return Ok(names);
    }
    // A domain's values have the same format as its base type's.
    let query = "WITH RECURSIVE based(oid, base) AS (
            SELECT oid, oid FROM pg_catalog.pg_type WHERE oid = ANY ($1)
            UNION ALL SELECT b.oid, t.typbasetype FROM based b JOIN pg_catalog.pg_type t ON t.oid = b.base
            WHERE t.typtype = 'd')
         SELECT b.oid, t.typname::text FROM based b JOIN pg_catalog.pg_type t ON t.oid = b.base WHERE t.typtype <> 'd'";
    let rows = sql.query(query, &[&user_defined]).await?;
    names.extend(rows.iter().map(|row| (row.get(0), row.get(1))));
    Ok(names)
}

/// A published table, with the information needed to copy it.
#[derive(Clone)]
pub struct PublishedRelation {
    /// The table's name on the replica.
    pub name: String,
    pub relation: Relation,
    /// Whether it is partitioned, in which case its rows are read from its partitions.
    pub partitioned: bool,
    /// The estimated row count.
    pub estimate: Option<u64>,
    /// The publication's row filter, if it has one.
    pub filter: Option<String>,
    /// See [`PublishedTable::scope`].
    pub scope: String,
    /// Its shards, if Citus manages it.
    pub distributed: Option<Arc<DistributedTable>>,
}

impl PublishedRelation {
    /// Returns the OID and quoted name of each table that stores its rows on this server.
    #[must_use]
    pub fn stored_in(&self) -> Vec<(u32, String)> {
        match &self.distributed {
            Some(table) => {
                table.shards.iter().map(|shard| (shard.table.id, shard.table.quoted())).collect()
            }
            None => vec![(self.relation.id, self.relation.quoted())],
        }
    }

    /// Returns the table as the transaction log stores it.
    #[must_use]
    pub fn to_published_table(&self) -> PublishedTable {
        PublishedTable {
            name: self.name.clone(),
            relation: self.distributed.as_ref().map_or(self.relation.id, |table| table.identity),
            columns: Relation::describe_columns(&self.relation.columns),
            scope: self.scope.clone(),
            is_new: false,
            details: None,
        }
    }
}

/// Lists the published tables and their columns. Per-table values are computed once, because this
/// runs every two seconds. It avoids pg_partition_tree(), which would lock every partition for as
/// long as a copy's snapshot is held.
const PUBLISHED: &str =
    "WITH t AS MATERIALIZED (
         SELECT c.oid, n.nspname, c.relname, c.relreplident, c.relkind, c.reltuples, p.rowfilter, p.attnames, r.prattrs,
                b.oid AS publication, :ignores_generated AS ignores_generated,
                pg_catalog.concat_ws('.', b.pubinsert, b.pubupdate, b.pubdelete, b.pubtruncate,
                    coalesce(r.oid::text,
                        (SELECT s.oid::text FROM pg_catalog.pg_publication_namespace s
                         WHERE s.pnpubid = b.oid AND s.pnnspid = c.relnamespace),
                        (SELECT pg_catalog.string_agg(m.oid::text, '.' ORDER BY m.oid)
                         FROM pg_catalog.pg_publication_rel m
                         WHERE m.prpubid = b.oid
                           AND m.prrelid = ANY (ARRAY(SELECT relid FROM pg_catalog.pg_partition_ancestors(c.oid))))
                        || '.' || (SELECT pg_catalog.sum(h.xmin::text::int8)
                                   FROM pg_catalog.pg_inherits h WHERE h.inhrelid = c.oid))) AS since,
                (SELECT pg_catalog.sum(d.xmin::text::int8) FROM pg_catalog.pg_attribute d
                 WHERE d.attrelid = c.oid AND d.attnum > 0) AS altered,
                (SELECT pg_catalog.string_agg(d.attnum::text, '.' ORDER BY d.attnum) FROM pg_catalog.pg_attribute d
                 WHERE d.attrelid = c.oid AND d.attnum > 0 AND d.attgenerated <> '') AS generated,
                (WITH RECURSIVE tree(part) AS (
                     SELECT c.oid UNION ALL
                     SELECT i.inhrelid FROM tree JOIN pg_catalog.pg_inherits i ON i.inhparent = part)
                 SELECT f.oid || ':' || f.relfilenode FROM pg_catalog.pg_class f
                 -- As an array: the server would walk all of pg_class for each table to join them.
                 WHERE f.oid = ANY (ARRAY(SELECT part FROM tree)) AND f.relfilenode <> 0
                 ORDER BY f.oid LIMIT 1) AS file
         FROM pg_catalog.pg_publication_tables p
         JOIN pg_catalog.pg_namespace n ON n.nspname = p.schemaname
         JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = p.tablename
         JOIN pg_catalog.pg_publication b ON b.pubname = p.pubname
         LEFT JOIN pg_catalog.pg_publication_rel r ON r.prpubid = b.oid AND r.prrelid = c.oid
         WHERE p.pubname = $1 AND ($2::oid[] IS NULL OR c.oid = ANY ($2)))
     SELECT t.oid, t.nspname::text, t.relname::text, t.relreplident, t.relkind = 'p', t.reltuples::float8,
            t.rowfilter::text, a.attname::text, a.atttypid, a.attnum, a.atthasdef OR a.atthasmissing OR a.attnotnull, t.prattrs::text,
            t.publication::text, t.since, t.altered::text, t.file, a.atttypmod, t.generated
     FROM t LEFT JOIN pg_catalog.pg_attribute a ON a.attrelid = t.oid AND a.attname = ANY (t.attnames)
          -- Before 18 they are listed, and never sent.
          AND (a.attgenerated = '' OR pg_catalog.current_setting('server_version_num')::int >= 180000
               AND NOT t.ignores_generated)
     ORDER BY 2, 3, a.attnum";

/// Returns the tables of a publication, sorted by name.
pub async fn published(
    sql: &mut Sql,
    publication: &str,
) -> Result<Vec<PublishedRelation>, Failure> {
    published_among(sql, publication, None).await
}

/// Like [`published`], but only those of these OIDs, if there are any.
pub(super) async fn published_among(
    sql: &mut Sql,
    publication: &str,
    oids: Option<&[u32]>,
) -> Result<Vec<PublishedRelation>, Failure> {
    let query = PUBLISHED.replace(":ignores_generated", &generated::are_ignored());
    let rows = sql.query(&query, &[&publication, &oids]).await?;
    let mut tables: Vec<PublishedRelation> = Vec::new();
    let mut generated = HashMap::new();
    for row in rows {
        let id: u32 = row.get(0);
        if tables.last().is_none_or(|last| last.relation.id != id) {
            let estimate: f64 = row.get(5);
            generated.extend(
                row.get::<_, Option<&str>>(17)
                    .map(|numbers| (id, format!(",{GENERATED}:{numbers}"))),
            );
            let (namespace, name): (String, String) = (row.get(1), row.get(2));
            let (filter, listed): (Option<String>, Option<String>) = (row.get(6), row.get(11));
            let sent = [
                listed.map(|numbers| format!("columns {numbers}")),
                filter.as_ref().map(|rows| format!("rows {rows}")),
            ];
            let sent = sent.into_iter().flatten().collect::<Vec<_>>().join(", ");
            let text = |column: usize| row.get::<_, Option<&str>>(column).unwrap_or_default();
            let (publication, since, columns, file) = (text(12), text(13), text(14), text(15));
            // The types' components are not known yet.
            let scope =
                Scope { publication, since, columns, types: "", file, sent: &sent }.to_string();
            tables.push(PublishedRelation {
                name: format!("{namespace}.{name}"),
                relation: Relation {
                    id,
                    namespace,
                    name,
                    replident: row.get::<_, i8>(3).cast_unsigned(),
                    identity: ReplicaIdentity::Key,
                    unreadable: None,
                    columns: Vec::new(),
                    later_columns: Vec::new(),
                    uncommitted_types: HashMap::new(),
                    is_committed: false,
                },
                partitioned: row.get(4),
                // -1 means that the table was never analyzed.
                estimate: (estimate >= 0.0).then_some(estimate as u64),
                filter,
                scope,
                distributed: None,
            });
        }
        if let (Some(table), Some(name)) = (tables.last_mut(), row.get::<_, Option<String>>(7)) {
            let (number, filled) = (row.get(9), row.get(10));
            table.relation.columns.push(RelationColumn {
                number,
                filled,
                modifier: row.get(16),
                name,
                type_id: row.get(8),
                key: false,
            });
        }
    }
    if let Some(node) = CitusNode::load(sql).await? {
        gather_shards(&mut tables, &node);
    }
    let requests = tables.iter().map(|PublishedRelation { relation, .. }| SentColumns {
        was_full: false,
        table: relation.id,
        sent: relation.columns.iter().map(|column| column.name.as_str()).collect(),
    });
    let mut identified = identify(sql, &requests.collect::<Vec<_>>()).await?;
    for PublishedRelation { relation, .. } in &mut tables {
        if let Some(identified) = identified.remove(&relation.id) {
            relation.set_row_identity(identified);
        }
    }
    let types_of = |table: &PublishedRelation| {
        table.relation.columns.iter().map(|column| column.type_id).collect::<Vec<_>>()
    };
    let mut traces = traces::load(sql, publication, &tables).await?;
    let parts = TypeParts::load(sql, tables.iter().flat_map(types_of)).await?;
    for table in &mut tables {
        let key =
            table.relation.columns.iter().filter(|column| column.key).map(|column| column.number);
        let mut types = parts.scope_text(types_of(table).into_iter(), key);
        types.extend(generated.remove(&table.relation.id));
        types.extend(table.distributed.iter().map(|table| format!(",{}", table.distribution)));
        types.extend(traces.remove(&table.relation.id).filter(|_| table.distributed.is_none()));
        table.scope = Scope { types: &types, ..Scope::parse(&table.scope) }.to_string();
    }
    Ok(tables)
}

/// Replaces shards with their distributed tables.
fn gather_shards(tables: &mut Vec<PublishedRelation>, node: &CitusNode) {
    let estimates: HashMap<u32, Option<u64>> =
        tables.iter().map(|table| (table.relation.id, table.estimate)).collect();
    tables.retain_mut(|table| {
        match node.kind(table.relation.id, &table.relation.namespace, &table.relation.name) {
            TableKind::Ordinary => true,
            TableKind::Shell(distributed) => {
                table.estimate =
                    distributed.shards.iter().map(|shard| *estimates.get(&shard.table.id)?).sum();
                table.distributed = Some(distributed);
                true
            }
            TableKind::Shard(_) | TableKind::Spare | TableKind::Internal => false,
        }
    });
}

/// Returns a publication's OID, which changes when it is dropped and recreated.
pub async fn publication_id(sql: &mut Sql, publication: &str) -> Result<Option<u32>, Failure> {
    let rows = sql
        .query("SELECT oid FROM pg_catalog.pg_publication WHERE pubname = $1", &[&publication])
        .await?;
    Ok(rows.first().map(|row| row.get(0)))
}

/// Retains only the replicated tables, and gives them their names on the replica.
///
/// # Errors
/// Two tables would have the same name on the replica.
pub fn retain_replicated(
    tables: &mut Vec<PublishedRelation>,
    rules: &TableRules,
) -> Result<(), String> {
    let clash = name_clash(&Vec::from_iter(tables.iter()), rules);
    tables.retain_mut(|table| {
        let name = rules.name_of(&table.relation.namespace, &table.relation.name);
        name.map(|name| table.name = name).is_some()
    });
    clash.map_or(Ok(()), Err)
}

/// Returns the error for two tables that would have the same name on the replica, if there are any.
pub(super) fn name_clash(tables: &[&PublishedRelation], rules: &TableRules) -> Option<String> {
    let mut names: HashMap<String, &Relation> = HashMap::new();
    for PublishedRelation { relation, .. } in tables {
        let Some(name) = rules.name_of(&relation.namespace, &relation.name) else { continue };
        if let Some(other) = names.insert(name.clone(), relation) {
            return Some(format!(
                "tables {} and {} would both be named {name}; correct `rename`, or exclude one of them",
                other.quoted(),
                relation.quoted()
            ));
        }
    }
    None
}
