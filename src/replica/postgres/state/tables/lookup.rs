//! Looks up tables on the servers, and combines the result with what is staged about them.
//!
//! The result is a `TableInfo`, which tells the code that writes rows how to write one schema
//! version of a table. A lookup runs in the caller's transaction, and may create or alter the table
//! if its `LookupPolicy` allows that.

use super::ReplicaTables;
use crate::error::ReplicaError;
use crate::servers::sharding::EVERYWHERE;
use crate::sessions::all_servers::Sessions;
use crate::state::table_parts::visible_tables;
use crate::tables::find::Lineage;
use crate::tables::info::{StreamKey, TableInfo, newest};
use crate::tables::names::{may_be_ambiguous, same_columns, same_table};
use crate::tables::policy::{CURRENT_VERSION, Emptying, LookupPolicy};
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_api::tablet::TabletError;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{Column, SourceTabletId, TableId, TableSchema};
use untorn_store::staging::CopyId;

impl ReplicaTables {
    /// Fails if two of a CDC service's tables or columns would be one at the replica.
    async fn check_names(&self, schema: &TableSchema) -> Result<(), TabletError> {
        let name = &schema.name;
        let mut clash = same_columns(&schema.columns)
            .map(|(one, other)| format!("the columns {one} and {other} of table {name}"));
        if clash.is_none() && may_be_ambiguous(name) {
            let known = self.staging.known_schemas().await?;
            let other = same_table(name, known.iter().map(|other| other.name.as_str()));
            clash = other.map(|other| format!("the tables {name} and {other}"));
        }
        let Some(clash) = clash else { return Ok(()) };
        let message = format!(
            "{clash} would be the same at the replica, which keeps 63 bytes of a name, and assumes \
             the schema public"
        );
        let problem = Problem::new(Kind::TableDefinition, message)
            .with_table(name)
            .with_remedy("make the service send other names, and reinitialize");
        Err(TabletError::Refused(problem))
    }

    /// Looks up tables on the servers and caches them. Each comes with a schema version, which may
    /// be [`CURRENT_VERSION`].
    pub(crate) async fn look_up(
        &self,
        session: &mut Sessions,
        tables: &[(TableId, u32)],
        policy: LookupPolicy,
    ) -> Result<Vec<Arc<TableInfo>>, ReplicaError> {
        let began_at = self.version();
        let mut ids: Vec<TableId> = tables.iter().map(|(table, _)| *table).collect();
        ids.sort_unstable();
        let schemas = self
            .staging
            .schemas_where(Box::new(move |table, _| ids.binary_search(&table).is_ok()))
            .await?;
        let create_types = self.create_types.lock().clone();

        // With a source column, the rows of removed servers outlast a copy.
        let sources = self.sources.current();
        let may_keep_rows = sources.has_column && sources.names.len() > sources.live.len();
        let emptying = if may_keep_rows && !policy.replaces_rows() {
            Emptying::Forbidden
        } else {
            Emptying::Allowed
        };
        let policy = LookupPolicy { emptying, ..policy };

        let mut all = Vec::new();
        for &(table, version) in tables {
            // Choose the schema version.
            let versions = schemas.iter().filter(|other| other.table == table);
            let stream_keys = self.stream_keys(&versions.clone().collect::<Vec<_>>()).await?;
            let Some(schema) = choose_schema(versions.clone(), version, &stream_keys, policy)
            else {
                let message = format!(
                    "a staged row belongs to table {table} version {version}, whose schema is \
                     unknown"
                );
                return Err(TabletError::Poisoned(message).into());
            };

            self.check_names(schema).await?;

            // Collect what is needed to create the table, and to decide which servers store it.
            let partition = self.partitions.lock().get(&schema.name).cloned();
            let exact = self.follower.as_ref().map(|follower| follower.column_types(schema));
            let lineage = Lineage::new(schema, &schemas, &create_types)
                .with_partition(partition)
                .with_types(exact.unwrap_or_default());
            let is_distributed = self.is_distributed(session, table, &schemas, policy).await?;
            let sharding = self.servers.sharding_as(schema, is_distributed)?;
            let mut result =
                session.look_up_table(schema, sharding.clone(), version, policy, &lineage).await;

            // Relax the table after the lookup, which may have created it, and look it up again if
            // it has changed. If the lookup has aborted the transaction, relaxing fails too, and
            // the lookup's error is the one to report.
            if let Some(follower) = &self.follower {
                match follower.relax(session, &schema.name).await {
                    Ok(true) => {
                        result =
                            session.look_up_table(schema, sharding, version, policy, &lineage).await
                    }
                    Ok(false) => {}
                    Err(failure) => result = result.and(Err(failure.into())),
                }
            }

            let mut found = result?;
            if !found.ancestors.is_empty() {
                found
                    .check_not_partition_of(self.visible_ancestors(&found, policy).await?.iter())
                    .map_err(|problem| TabletError::Refused(problem.at(session.label())))?;
            }

            // Complete the server's description with what is known about the sources.
            found.stream_keys = stream_keys;
            found.awaits_copy = self.incomplete.awaits_rows(table);
            self.add_source_details(&mut found, table, policy);
            found.compare_with(versions);
            self.track_row_origins(session, &mut found, table, policy).await?;
            let found = Arc::new(found);
            self.cache.insert(&found, began_at);
            all.push(found);
        }
        Ok(all)
    }

    /// Adds what the mappings and the source servers say about a table's rows.
    fn add_source_details(&self, info: &mut TableInfo, table: TableId, policy: LookupPolicy) {
        let mapping = self.staging.mappings().get(&table).cloned().unwrap_or_default();
        let columns = &info.schema.columns;
        let fill_of = |column: &Column| Some(mapping.fill_of(&column.name)?.value.clone());
        if mapping.fills().next().is_some() {
            info.fills = columns.iter().map(fill_of).collect();
        }
        let is_being_dropped = |index: &usize| mapping.is_being_dropped(&columns[*index].name);
        info.dropped = (0..columns.len()).filter(is_being_dropped).collect();
        info.abandoned = info.stored_columns.clone();
        info.abandoned.retain(|name| mapping.is_being_dropped(name));
        info.labels = mapping.replica_labels();

        let sources = self.sources.current();
        info.has_several_sources = sources.live.len() > 1;
        if info.has_several_sources && !sources.has_column {
            let in_use = mapping.columns.values().filter(|column| !column.is_dropped);
            let mut names = Vec::from_iter(in_use.map(|column| column.name.clone()));
            names.retain(|name| info.abandoned.contains(name));
            if !names.is_empty() && !self.history.is_copied_since_altered(table) {
                info.partly_dropped = names;
            }
        }
        info.marks_inserts = !sources.has_common_clock;
        info.follows_source = policy.missing.follows;
        info.preferred_stream = self
            .incomplete
            .rules
            .preferred_server(&info.schema.name)
            .and_then(|server| sources.stream_of(server));

        // Adopted rows were not copied, so nothing shows which of them several sources will delete.
        // Citus would send each key to all its shards.
        let has_unknown_versions = policy.missing.adopts_rows && info.has_several_sources;
        info.expects_old_rows = info.marks_inserts
            && !info.key.is_empty()
            && !info.may_lack_rows()
            && !info.has_citus
            && !has_unknown_versions;
    }

    /// Decides how a table tells the rows of different source servers apart: by a source column,
    /// which this adds if it is missing, by versions of shared keys, or not at all.
    async fn track_row_origins(
        &self,
        session: &mut Sessions,
        info: &mut TableInfo,
        table: TableId,
        policy: LookupPolicy,
    ) -> Result<(), ReplicaError> {
        let sources = self.sources.current();
        info.sources = sources.has_column.then_some(sources);
        if info.sources.is_some() {
            for &server in info.sharding.servers() {
                session.at(server).ensure_source_column(info, policy).await?;
            }
        }

        // A table that already has versions of shared keys keeps maintaining them, even if only one
        // source is left.
        let wants_versions = self.follower.is_some()
            || info.marks_inserts && info.has_several_sources
            || session.has_shared_keys(table).await?;
        let can_locate_rows =
            !info.sharding.is_outside_key() || info.has_several_sources && !info.is_order_sensitive;
        let supports_versions = info.sources.is_none() && can_locate_rows && !info.key.is_empty();
        info.shares_keys = wants_versions && supports_versions;
        Ok(())
    }

    /// Whether a table's rows are spread over the servers by the distribution column. A table that
    /// is stored on every server stays that way until all its rows are written again.
    async fn is_distributed(
        &self,
        session: &mut Sessions,
        table: TableId,
        schemas: &[TableSchema],
        policy: LookupPolicy,
    ) -> Result<bool, ReplicaError> {
        let Some(distribution) = self.servers.distribution() else { return Ok(false) };
        if let Some(cached) = newest(&self.cache(), table) {
            return Ok(!cached.sharding.is_everywhere());
        }

        let first = session.first();
        let keeps_rows = !policy.is_full_copy() || first.filled.contains(&table);
        let rule = first.shard_rule(table).await?;
        if keeps_rows && rule.as_deref() == Some(EVERYWHERE) {
            return Ok(false);
        }

        // The table may have lost the distribution column since it was placed. So if its rows are
        // being replaced, only the schema versions of the new copies count.
        let copied = if keeps_rows || rule.is_none() {
            Vec::new()
        } else {
            self.copied_versions(table).await?
        };
        let is_in_use = |schema: &&TableSchema| {
            schema.table == table && (copied.is_empty() || copied.contains(&schema.version))
        };
        Ok(schemas.iter().filter(is_in_use).any(|schema| distribution.columns.spreads(schema)))
    }

    /// Returns the schema version of each server's last copy of a table's rows.
    async fn copied_versions(&self, table: TableId) -> Result<Vec<u32>, TabletError> {
        let mut bases = BTreeMap::new();
        for (of, stream, switch) in self.history.row_switches(untorn_core::record::LogPosition(0)) {
            if of == table && self.sources.current().live.contains(&stream) {
                bases.insert(stream, switch.base);
            }
        }

        let mut versions = Vec::new();
        for (stream, base) in bases {
            if let Some(base) = base {
                versions.extend(self.staging.schema_of_copy(CopyId { table, stream, base }).await?);
            }
        }
        Ok(versions)
    }

    /// Returns the schemas of the visible tables that are named like one of a partition's
    /// ancestors.
    async fn visible_ancestors(
        &self,
        partition: &TableInfo,
        policy: LookupPolicy,
    ) -> Result<Vec<TableSchema>, TabletError> {
        let names = partition.ancestors.clone();
        let is_ancestor = move |_, name: &str| names.iter().any(|ancestor| ancestor == name);
        let mut ancestors = self.staging.schemas_where(Box::new(is_ancestor)).await?;
        // There usually are none, and listing the visible tables for each partition is expensive.
        if ancestors.is_empty() {
            return Ok(ancestors);
        }
        let mut visible = visible_tables(&*self.staging);
        // After the first cut, ignore the tables that the server has not received yet. Such a table
        // may take a name that still belongs to a partitioned table.
        if policy.missing.follows && !self.copied_bases.lock().is_empty() {
            let bases = self.copied_bases.lock();
            visible.retain(|other| {
                let mut parts = bases.range((*other, SourceTabletId(0))..);
                parts.next().is_some_and(|((table, _), _)| table == other)
            });
        }
        ancestors.retain(|schema| visible.contains(&schema.table));
        Ok(ancestors)
    }

    /// Returns the key that each stream uses, or an empty map if all versions have the same key. A
    /// stream uses the key of its copy, unless the mappings record a later change of key. See
    /// [`TableInfo::stream_keys`].
    async fn stream_keys(
        &self,
        versions: &[&TableSchema],
    ) -> Result<BTreeMap<SourceTabletId, StreamKey>, TabletError> {
        let all = Vec::from_iter(versions.iter().copied().map(StreamKey::of));
        let mut keys = BTreeMap::new();
        if all.iter().all(|key| key.columns == all[0].columns) {
            return Ok(keys);
        }

        let table = versions[0].table;
        for stream in self.staging.streams_of(table) {
            let Some(base) = self.copied_bases.lock().get(&(table, stream)).copied() else {
                continue;
            };
            let version = self.staging.schema_of_copy(CopyId { table, stream, base }).await?;
            let copied = all.iter().find(|key| Some(key.version) == version);
            let mappings = self.staging.mappings();
            let changed = mappings.get(&table).and_then(|mapping| {
                let key =
                    mapping.key.as_ref().filter(|key| key.stream == stream && key.base == base)?;
                Some(mapping.names_of(&key.columns))
            });
            // While a key is being changed, the writes with an earlier key are applied first.
            let earlier = all.iter().find(|key| self.selection.lock().is_ahead(table, key.version));
            let columns = earlier
                .map(|key| &key.columns)
                .or(changed.as_ref())
                .or(copied.map(|key| &key.columns));
            let newest = all.iter().rfind(|key| Some(&key.columns) == columns);
            if let Some(key) = newest {
                keys.insert(stream, key.clone());
            }
        }
        Ok(keys)
    }

    /// Returns the information about a table version, looking it up if it is not cached.
    pub(crate) async fn info(
        &self,
        session: &mut Sessions,
        table: TableId,
        version: u32,
        policy: LookupPolicy,
    ) -> Result<Arc<TableInfo>, ReplicaError> {
        if let Some(cached) = self.cache().get(&(table, version)) {
            return Ok(Arc::clone(cached));
        }
        let found = self.look_up(session, &[(table, version)], policy).await?.pop();
        let not_found = || {
            TabletError::Poisoned(format!(
                "the schema of table {table} version {version} is missing"
            ))
        };
        Ok(found.ok_or_else(not_found)?)
    }

    /// Returns the newest cached information about a table, or else looks up this version.
    pub(crate) async fn any_info(
        &self,
        session: &mut Sessions,
        table: TableId,
        version: u32,
        policy: LookupPolicy,
    ) -> Result<Arc<TableInfo>, ReplicaError> {
        let cached = newest(&self.cache(), table).cloned();
        match cached {
            Some(cached) => Ok(cached),
            None => self.info(session, table, version, policy).await,
        }
    }
}

/// Picks the schema for the `requested` version from a table's `versions`, and resolves
/// `CURRENT_VERSION` to an actual version.
fn choose_schema<'a>(
    versions: impl Iterator<Item = &'a TableSchema>,
    requested: u32,
    stream_keys: &BTreeMap<SourceTabletId, StreamKey>,
    policy: LookupPolicy,
) -> Option<&'a TableSchema> {
    if requested != CURRENT_VERSION {
        return versions.filter(|schema| schema.version == requested).last();
    }

    // A new key is not in use before its copy, and the rows may not satisfy it until then.
    if !policy.is_copy()
        && let Some(in_use) = stream_keys.values().map(|key| key.version).max()
    {
        return versions.filter(|schema| schema.version == in_use).last();
    }
    versions.max_by_key(|schema| schema.version)
}
