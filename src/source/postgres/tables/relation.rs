//! Published tables: the server's description of them and their columns, and their layout in the
//! transaction log.

use super::entry::Entry;
use super::row_identity::{Keys, RowIdentity, SentColumns, sends_key};
use super::rules::TableRules;
use super::shards::{CitusNode, DistributedTable, NodeTable, TableKind};
use super::type_parts::Names;
use crate::postgres::decoding::tuple::{ReplicaIdentity, TableLayout};
use crate::postgres::error::SourceFailure;
use futures::future::try_join;
use pg_walstream::protocol::LogicalReplicationMessage as Message;
use std::collections::HashMap;
use std::sync::Arc;
use tokio_postgres::types::Type;
use untorn_api::source::{Catalog, SourceError};
use untorn_core::coordinator::{PassedDrops, PublishedColumn, PublishedTable, RelationInfo};
use untorn_core::problem::{Problem, Server};
use untorn_core::record::{Column, table_name};
use untorn_pg_client::published::{ALL_ENTRIES, SOME_ENTRIES};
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
        let type_name = type_name(names, self.type_id).unwrap_or_else(|| "text".into());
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
    /// See [`RelationInfo::is_reported`].
    pub is_reported: bool,
    pub passed_drops: PassedDrops,
}

impl Relation {
    pub(super) fn new(
        id: u32,
        namespace: &str,
        name: &str,
        replident: u8,
        columns: Vec<RelationColumn>,
    ) -> Self {
        Self {
            id,
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            replident,
            identity: ReplicaIdentity::Key,
            unreadable: None,
            columns,
            later_columns: Vec::new(),
            uncommitted_types: HashMap::new(),
            is_committed: false,
            is_reported: false,
            passed_drops: PassedDrops::default(),
        }
    }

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
        let columns = columns.iter().map(described).collect();
        Some(Self::new(*relation_id, namespace, relation_name, *replica_identity, columns))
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
        self.set_streamed_key(Keys::load(sql, self.id).await?.as_ref());
        if !self.is_matched_by_content() {
            return Ok(());
        }
        let rows = sql
            .query_cached(
                "SELECT a.attname::text, a.atthasdef OR a.atthasmissing OR a.attnotnull AS filled, a.attnum,
                    a.atttypid, a.attgenerated <> '' OR EXISTS (
                        SELECT FROM pg_catalog.pg_publication_rel r JOIN pg_catalog.pg_publication p ON p.oid = r.prpubid
                        WHERE r.prrelid = a.attrelid AND p.pubname = $2 AND r.prattrs IS NOT NULL) AS is_omitted, a.atttypmod
                 FROM pg_catalog.pg_attribute a
                 WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped",
                &[&self.id, &publication],
            )
            .await?;
        let column = |row: &tokio_postgres::Row| {
            let column = RelationColumn {
                number: row.get("attnum"),
                filled: row.get("filled"),
                name: row.get("attname"),
                type_id: row.get("atttypid"),
                modifier: row.get("atttypmod"),
                key: false,
            };
            (column, !row.get::<_, bool>("is_omitted"))
        };
        self.set_content_columns(rows.iter().map(column));
        Ok(())
    }

    /// Like [`Self::remove_ignored_columns`] and [`Self::load_key`], with an entry instead of the catalog. It is
    /// `None` if the table has been dropped.
    pub fn complete_from(&mut self, entry: Option<&Entry>) -> Vec<usize> {
        let columns = entry.map_or(&[][..], |entry| &entry.columns);
        let ignored = columns.iter().filter(|column| column.is_ignored);
        let positions = self.remove_columns(&Vec::from_iter(ignored.map(|column| &*column.name)));
        self.set_streamed_key(entry.map(|entry| &entry.keys));
        if self.is_matched_by_content() {
            let has_list = entry.is_some_and(|entry| entry.column_list.is_some());
            self.set_content_columns(
                columns
                    .iter()
                    .map(|column| (column.to_relation_column(), column.is_sent && !has_list)),
            );
        }
        positions
    }

    /// Whether an entry has all that [`Self::type_names`] and [`Self::has_alterable_identity`] would look up.
    pub fn has_only_types_of(&self, entry: Option<&Entry>) -> bool {
        let known = entry.map_or(&[][..], |entry| &entry.columns);
        let mut types = self.columns.iter().map(|column| column.type_id);
        types.all(|id| {
            Type::from_oid(id).is_some() || known.iter().any(|column| column.type_id == id)
        })
    }

    fn sent_columns(&self, was_full: bool) -> SentColumns<'_> {
        SentColumns {
            sent: self.columns.iter().map(|column| column.name.as_str()).collect(),
            was_full,
        }
    }

    /// For a table that was read from the catalog together with its keys.
    pub(super) fn set_published_key(&mut self, keys: &Keys) {
        self.set_row_identity(keys.identify(&self.sent_columns(false)));
    }

    /// For a RELATION message, whose table may have other keys by now, or have been dropped.
    fn set_streamed_key(&mut self, keys: Option<&Keys>) {
        let was_full = self.replident == b'f';
        let dropped = was_full.then(Keys::default);
        let Some(keys) = keys.or(dropped.as_ref()) else { return };
        let identified = keys.identify(&self.sent_columns(was_full));
        let flagged =
            |column: &RelationColumn| column.key == identified.declared.contains(&column.name);
        // If the key has changed since this point in the stream, the message's own flags apply.
        if !sends_key(self.replident) || self.columns.iter().all(flagged) {
            self.set_row_identity(identified);
        }
    }

    /// `current` has the table's columns, each with whether rows get it from now on.
    fn set_content_columns(&mut self, current: impl Iterator<Item = (RelationColumn, bool)>) {
        for (known, is_sent) in current {
            match self.columns.iter_mut().find(|column| column.name == known.name) {
                Some(column) => {
                    column.filled = known.filled;
                    column.number = known.number;
                }
                None if is_sent => self.later_columns.push(known),
                None => {}
            }
        }
    }

    /// Removes the columns of these names, and returns their positions.
    fn remove_columns(&mut self, names: &[&str]) -> Vec<usize> {
        let is_named = |column: &RelationColumn| names.contains(&column.name.as_str());
        let positions = (0..self.columns.len()).filter(|at| is_named(&self.columns[*at])).collect();
        self.columns.retain(|column| !is_named(column));
        positions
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
        let rows = sql.query_cached(&query, &[&self.id, &publication]).await?;
        Ok(self.remove_columns(&Vec::from_iter(rows.iter().map(|row| row.get::<_, &str>(0)))))
    }

    /// Returns the types of the columns that identify a row.
    pub fn identity_types(&self) -> impl Iterator<Item = u32> {
        let has_key = self.columns.iter().any(|column| column.key);
        let columns = self.columns.iter().filter(move |column| column.key || !has_key);
        columns.map(|column| column.type_id)
    }

    /// Whether `ALTER TYPE` can change the text that identifies a row.
    pub async fn has_alterable_identity(&self, sql: &Sql) -> Result<bool, Failure> {
        let is_user_defined = |id: &u32| *id >= super::type_parts::FIRST_USER_OID;
        let types: Vec<u32> = self.identity_types().filter(is_user_defined).collect();
        let query = "SELECT FROM pg_catalog.pg_type WHERE oid = ANY ($1) AND typcategory IN ('A', 'C', 'E', 'R')";
        Ok(!types.is_empty() && !sql.query_cached(query, &[&types]).await?.is_empty())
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
        let names =
            self.type_names(sql).await.map_err(|failure| failure.to_source_error(server))?;
        self.register(&names, catalog, relation).await
    }

    /// Returns the names of its columns' user-defined types, by OID.
    pub async fn type_names(&self, sql: &Sql) -> Result<HashMap<u32, String>, Failure> {
        let types: Vec<u32> = self.columns.iter().map(|column| column.type_id).collect();
        let mut names = self.uncommitted_types.clone();
        names.extend(type_names(sql, &types).await?);
        Ok(names)
    }

    /// Like [`Self::layout`], given the result of [`Self::type_names`].
    pub async fn register(
        self,
        names: &HashMap<u32, String>,
        catalog: &dyn Catalog,
        relation: Option<u32>,
    ) -> Result<TableLayout, SourceError> {
        let columns = self.columns.iter().map(|column| column.to_column(names)).collect();
        let relation_info = relation.map(|relation| RelationInfo {
            relation,
            content: self.content(),
            is_read: self.is_committed,
            is_reported: self.is_reported,
            is_key_sent: sends_key(self.replident) || self.columns.iter().all(|column| !column.key),
            passed_drops: self.passed_drops.clone(),
        });
        let schema = catalog.table(&self.name(), columns, relation_info).await?;
        Ok(TableLayout {
            schema,
            identity: self.identity,
            unreadable: self.unreadable,
            versions_deletes: catalog.follows_schema(),
        })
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

/// Returns the transaction log's name for a type. `names` is the result of [`type_names`].
fn type_name(names: &HashMap<u32, String>, id: u32) -> Option<String> {
    Type::from_oid(id).map(|known| known.name().to_owned()).or_else(|| names.get(&id).cloned())
}

/// Returns the transaction log's names for the user-defined ones of these types, by OID.
pub(super) async fn type_names(sql: &Sql, types: &[u32]) -> Result<HashMap<u32, String>, Failure> {
    let user_defined: Vec<u32> =
        types.iter().copied().filter(|id| Type::from_oid(*id).is_none()).collect();
    if user_defined.is_empty() {
        return Ok(HashMap::new());
    }
    // A domain's values have the same format as its base type's.
    let query = "WITH RECURSIVE based(oid, base) AS (
            SELECT oid, oid FROM pg_catalog.pg_type WHERE oid = ANY ($1)
            UNION ALL SELECT b.oid, t.typbasetype FROM based b JOIN pg_catalog.pg_type t ON t.oid = b.base
            WHERE t.typtype = 'd')
         SELECT b.oid, t.typname::text FROM based b JOIN pg_catalog.pg_type t ON t.oid = b.base WHERE t.typtype <> 'd'";
    let rows = sql.query_cached(query, &[&user_defined]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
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

/// Returns the tables of a publication, sorted by name.
pub async fn published(
    sql: &mut Sql,
    publication: &str,
) -> Result<Vec<PublishedRelation>, Failure> {
    published_among(sql, publication, None).await
}

/// Like [`published`], but only those of these OIDs, if there are any.
pub(in crate::postgres) async fn published_among(
    sql: &Sql,
    publication: &str,
    oids: Option<&[u32]>,
) -> Result<Vec<PublishedRelation>, Failure> {
    Ok(entries(sql, publication, oids).await?.into_iter().map(|(_, table)| table).collect())
}

/// Returns the published table that has this name on the replica.
pub async fn published_as(
    sql: &Sql,
    publication: &str,
    rules: &TableRules,
    name: &str,
) -> Result<Option<PublishedRelation>, Failure> {
    let all = "SELECT c.oid, nspname::text, relname::text FROM pg_catalog.pg_class c
        JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'f')";
    let mut rows = sql.query_cached(all, &[]).await?;
    rows.retain(|row| {
        rules.name_of(row.get("nspname"), row.get("relname")).as_deref() == Some(name)
    });
    let oids: Vec<u32> = rows.iter().map(|row| row.get("oid")).collect();
    Ok(published_among(sql, publication, Some(&oids)).await?.into_iter().next())
}

/// Like [`published_among`], with their entries. Citus's distributed tables stand for their shards.
pub(super) async fn entries(
    sql: &Sql,
    publication: &str,
    oids: Option<&[u32]>,
) -> Result<Vec<(Entry, PublishedRelation)>, Failure> {
    if oids.is_some_and(<[u32]>::is_empty) {
        return Ok(Vec::new());
    }
    let listed = async {
        match oids {
            Some(oids) => sql.query_cached(&SOME_ENTRIES, &[&publication, &oids]).await,
            None => sql.query_cached(&ALL_ENTRIES, &[&publication]).await,
        }
    };
    let (rows, citus) = try_join(listed, CitusNode::load(sql)).await?;
    let parse = |row: &tokio_postgres::Row| {
        serde_json::from_str(row.try_get("entry")?).map_err(|error| {
            Failure::connection(format!("could not read a published table's description: {error}"))
        })
    };
    let mut entries: Vec<Entry> = rows.iter().map(parse).collect::<Result<_, _>>()?;
    entries.sort_by(|one, other| (&one.namespace, &one.name).cmp(&(&other.namespace, &other.name)));
    let names = Names::load(sql, &entries).await?;
    let estimates: HashMap<u32, Option<u64>> =
        entries.iter().map(|entry| (entry.oid, entry.estimate())).collect();
    let describe = |entry: Entry| {
        let kind = citus.as_ref().map(|node| node.kind(entry.oid, &entry.namespace, &entry.name));
        let table = match kind {
            None | Some(TableKind::Ordinary) => entry.to_relation(&names, None),
            Some(TableKind::Shell(distributed)) => PublishedRelation {
                estimate: distributed
                    .shards
                    .iter()
                    .map(|shard| *estimates.get(&shard.table.id)?)
                    .sum(),
                ..entry.to_relation(&names, Some(Arc::clone(&distributed)))
            },
            Some(TableKind::Shard(_) | TableKind::Spare | TableKind::Internal) => return None,
        };
        Some((entry, table))
    };
    Ok(entries.into_iter().filter_map(describe).collect())
}

/// Returns a publication's OID, which changes when it is dropped and recreated.
pub async fn publication_id(sql: &Sql, publication: &str) -> Result<Option<u32>, Failure> {
    let rows = sql
        .query_cached(
            "SELECT oid FROM pg_catalog.pg_publication WHERE pubname = $1",
            &[&publication],
        )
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
