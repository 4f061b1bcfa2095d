//! Deletes the rows of a server that has dropped or truncated a table whose rows do not record
//! their server.
//!
//! The transaction leader has the other servers' keys copied ([`Step::KeepKeys`]). Those copies
//! replace nothing, so their streams' changes are applied as usual. At the copies' position, the
//! rows and [versions](crate::statements::shared_keys) that none of them accounts for are deleted.
//!
//! Keys are compared as text. If a copied key has no row in the table, the comparison cannot be
//! trusted, and the replica stays at its position until all servers' rows have been copied.
//!
//! For example, server A has the keys 1 and 2, and server B, which has key 3, truncates the table.
//! Only A's keys are copied, and row 3 is deleted because it is not among them.

use super::CopyWriter;
use super::direct::{LoadedCopy, Rows, scan};
use super::recopy_cause::RecopyCause;
use super::shared_keys::texts;
use super::transfer::Transfer;
use super::upsert::{blame_table, bound_name, encoded_key, refusal};
use crate::error::ReplicaError;
use crate::follow::UnalteredTables;
use crate::options::ReplicaOptions;
use crate::promotion::jobs;
use crate::rows::versions::Action;
use crate::servers::sharding::EVERYWHERE;
use crate::sessions::all_servers::Sessions;
use crate::shared::Shared;
use crate::state::incomplete::IncompleteTables;
use crate::state::table_parts::PartSwitch;
use crate::state::tables::ReplicaTables;
use crate::statements::change::PutMode;
use crate::statements::shared_keys::is_version_of;
use crate::statements::sql::key_of;
use crate::tables::catalog::read_table;
use crate::tables::names::relation_expr;
use crate::tables::policy::{CURRENT_VERSION, LookupPolicy};
use std::sync::Arc;
use untorn_core::coordinator::{Alteration, Step};
use untorn_core::record::{LogPosition, SourceTabletId, TableId};
use untorn_pg_client::{Failure, Sql, quote};
use untorn_store::staging::{Staging, placeholder};

/// Creates or empties the table of the keys that stay. The keys are in the encoding of
/// `untorn_core::record::Key`. The table exists only within the transaction, and one serves all
/// copies, to save locks.
const PREPARE: &str = "
    CREATE UNLOGGED TABLE IF NOT EXISTS untorn.kept_keys (stream int8, key bytea);
    TRUNCATE untorn.kept_keys";
const ADD: &str = "INSERT INTO untorn.kept_keys SELECT $1, pg_catalog.unnest($2::bytea[])";
/// Returns a row if one source server's row has replaced another's in table $1.
const OVERLAPS: &str = "SELECT FROM untorn.key_overlaps WHERE table_id = $1";

/// A stream whose rows stay. The servers' keys differ while a migration changes the key.
struct KeptPart {
    stream: SourceTabletId,
    /// The key's columns of the row `t`.
    key: Vec<String>,
}

/// Applies the copies that have only keys, by deleting the rows that they lack.
pub(crate) struct KeyCopies {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    incomplete: Arc<IncompleteTables>,
    tables: Arc<ReplicaTables>,
    unaltered: Arc<UnalteredTables>,
    copy_writer: Arc<CopyWriter>,
}

impl KeyCopies {
    pub(crate) fn new(shared: &Shared, copy_writer: &Arc<CopyWriter>) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            incomplete: Arc::clone(&shared.incomplete),
            tables: Arc::clone(&shared.tables),
            unaltered: Arc::clone(&shared.unaltered),
            copy_writer: Arc::clone(copy_writer),
        }
    }

    /// Applies the copies in `parts` that have only keys, and removes them from `parts`. All of
    /// `parts` must have the same position.
    pub(super) async fn take_key_copies(
        &self,
        session: &mut Sessions,
        parts: &mut Vec<PartSwitch>,
    ) -> Result<(), ReplicaError> {
        let Some(position) = parts.first().map(|part| part.position) else { return Ok(()) };
        let before = LogPosition(position.0.saturating_sub(1));
        let mut has_loaded = false;
        for (_, Alteration { table, steps, .. }) in self.staging.alterations(before, position) {
            let mut kept = Vec::new();
            for step in steps {
                let Step::KeepKeys { streams, key } = step else { continue };
                let names =
                    self.staging.mappings().get(&table).map(|mapping| mapping.names_of(&key));
                let key =
                    Vec::from_iter(names.iter().flatten().map(|name| format!("t.{}", quote(name))));
                let own = parts
                    .extract_if(.., |part| part.table == table && streams.contains(&part.stream));
                kept.extend(own.map(|part| KeptPart { stream: part.stream, key: key.clone() }));
            }
            // A hidden part will be replaced by a later copy in this transaction. Its recent
            // changes were skipped, so its rows need not match its keys, and are not kept.
            let hidden = self.incomplete.hidden();
            kept.retain(|part| !hidden.contains(&(table, part.stream)));
            let mut gone = session.first().all_writers_of(table).await?;
            gone.retain(|stream| kept.iter().all(|part| part.stream != *stream));
            // If no part stays, the next copy replaces all rows.
            if kept.is_empty() || gone.is_empty() {
                continue;
            }

            has_loaded = true;
            let deleted = self.delete_other_rows(session, table, position, &kept).await;
            let replica = session.current_session();
            if let Err(cause) =
                deleted.map_err(|error| blame_table(&*self.staging, replica, table, error))?
            {
                let cause = cause.to_string();
                let name = bound_name(&*self.staging, table);
                self.unaltered.copy_instead((table, position), &name, &cause);
                return Err(refusal(&*self.staging, replica, table, &cause));
            }

            // Record which streams have rows in the table now.
            for server in 0..session.count() {
                for stream in &gone {
                    session.at(server).remove_writer(table, *stream).await?;
                }
                for KeptPart { stream, .. } in &kept {
                    session.at(server).add_writer(table, *stream).await?;
                }
            }

            // The copy of a server that has replaced the table may change a column's type.
            if parts.iter().any(|part| part.table == table) {
                session.forget_layouts(&[bound_name(&*self.staging, table)]).await?;
            }
        }
        if has_loaded {
            session.run_on_all("DROP TABLE untorn.kept_keys").await?;
            LoadedCopy::close_all(session).await?;
        }
        Ok(())
    }

    /// Deletes the rows and versions that none of the `kept` streams has. The inner error means
    /// that keys are not enough, and the table must be copied from all source servers.
    async fn delete_other_rows(
        &self,
        session: &mut Sessions,
        table: TableId,
        position: LogPosition,
        kept: &[KeptPart],
    ) -> Result<Result<(), RecopyCause>, ReplicaError> {
        if session.first().sql.has_citus() {
            return Ok(Err(RecopyCause::Citus));
        }
        let all = self.staging.mappings();
        let Some(mapping) = all.get(&table) else { return Ok(Err(RecopyCause::NameUnknown)) };
        if kept.iter().any(|part| part.key.is_empty()) {
            return Ok(Err(RecopyCause::TableWithoutKey));
        }

        // After an overlap, the row under a kept key may have the departed server's values.
        for server in 0..session.count() {
            if !session.at(server).sql.query(OVERLAPS, &[&i64::from(table.0)]).await?.is_empty() {
                return Ok(Err(RecopyCause::Overlap));
            }
        }

        let sql = &mut session.first().sql;
        let name = jobs::stored_in(sql, &mapping.name).await?;
        let Some(found) = read_table(sql, &name).await? else {
            return Ok(Err(RecopyCause::TableMissing));
        };
        let relation = relation_expr(&name, found.partitioned);

        session.run_on_all(PREPARE).await?;
        let policy = LookupPolicy::for_changes(self.options.missing);
        let transfer =
            Transfer { table, position, policy, put_mode: PutMode::Merge, may_overlap: false };
        for part in kept {
            self.load_keys(session, &transfer, part.stream).await?;
        }

        // If several streams have the same key, its row stays, but the departed streams' versions
        // must go.
        if session.has_shared_keys(table).await? {
            let info = self.tables.info(session, table, CURRENT_VERSION, policy).await?;
            let key = key_of(&info, "t");
            if !info.keeps_versions() || kept.iter().any(|part| part.key != key) {
                return Ok(Err(RecopyCause::DifferentKeys));
            }
            let versions = format!(
                include_str!("foreign_versions.sql"),
                relation = relation,
                key = encoded_key(key.iter().cloned()),
                is_version = is_version_of(table, &key),
                texts = texts(info.columns.iter().map(|column| format!("t.{}", column.name))),
                // A key's first version has no known stream. It is removed by a delete from any
                // stream without a version, such as this unused ID (rule "shared keys").
                anonymous = u32::MAX,
            );
            for server in 0..session.count() {
                session.at(server).write_queried(&info, Action::Delete, &versions).await?;
            }
        }

        Self::delete_unlisted_rows(session, table, &relation, kept).await
    }

    /// Deletes the rows whose keys are not in `untorn.kept_keys`, and checks that each of those
    /// keys has a row.
    async fn delete_unlisted_rows(
        session: &mut Sessions,
        table: TableId,
        relation: &str,
        kept: &[KeptPart],
    ) -> Result<Result<(), RecopyCause>, ReplicaError> {
        let mut unlisted = Vec::new();
        let mut counts = Vec::new();
        for parts in kept.chunk_by(|one, next| one.key == next.key) {
            let streams =
                Vec::from_iter(parts.iter().map(|part| part.stream.0.to_string())).join(", ");
            let listed = format!("untorn.kept_keys AS k WHERE k.stream IN ({streams})");
            let is_same = format!("k.key = {}", encoded_key(parts[0].key.iter().cloned()));
            unlisted.push(format!("NOT EXISTS (SELECT FROM {listed} AND {is_same})"));
            counts.push(format!(
                "(SELECT pg_catalog.count(*) FROM {listed}
                  AND EXISTS (SELECT FROM {relation} AS t WHERE {is_same}))"
            ));
        }
        let delete = format!("DELETE FROM {relation} AS t WHERE {}", unlisted.join(" AND "));
        let count_found = format!("SELECT {} AS count", counts.join(" + "));
        let mut found = 0;
        for server in 0..session.count() {
            let sql = &mut session.at(server).sql;
            scan(sql, &delete).await?;
            found += count(sql, &count_found).await?;
        }

        // In a table that is stored on every server, each key is found once per server.
        let is_everywhere = session.first().shard_rule(table).await?.as_deref() == Some(EVERYWHERE);
        let copies = if is_everywhere { session.count() as i64 } else { 1 };
        let count_kept = "SELECT pg_catalog.count(*) FROM untorn.kept_keys";
        let expected = copies * count(&mut session.first().sql, count_kept).await?;
        if found < expected {
            return Ok(Err(RecopyCause::KeyMissing));
        }
        Ok(Ok(()))
    }

    /// Adds the keys of a stream's copy to `untorn.kept_keys`.
    async fn load_keys(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        stream: SourceTabletId,
    ) -> Result<(), ReplicaError> {
        let id = i64::from(stream.0);
        for part in self.copy_writer.parts(transfer, Some(stream)).await? {
            let Some(mut copy) = self.copy_writer.open_copy_table(session, transfer, &part).await?
            else {
                continue;
            };

            // With several servers, the keys are read back so that each server gets all of them. A
            // single server can insert them by itself.
            if session.count() > 1 {
                while let Some(rows) = copy.next_page(session, Rows::All).await? {
                    add_keys(session, id, rows.iter().map(|row| &row.key.0[..]).collect()).await?;
                }
            } else if let Some(table) = copy.tables.get(&0) {
                let keys = table.unchanged_keys();
                let insert = format!(
                    "INSERT INTO untorn.kept_keys SELECT {id}, key FROM ({keys}) AS copied"
                );
                scan(&mut session.first().sql, &insert).await?;
            }
        }

        // Add the staged keys: the whole copy, or the changes since a direct copy.
        let placeholder = placeholder::key(stream);
        let mut next = Some(transfer.request(None));
        while let Some(request) = next {
            let page = self.staging.read_copied(request, Some(stream)).await?;
            let rows = page.rows.iter().filter(|row| row.row.is_some() && row.key != placeholder);
            let keys = Vec::from_iter(rows.map(|row| &row.key.0[..]));
            add_keys(session, id, keys).await?;
            next = page.more_after.map(|after| transfer.request(Some(after)));
        }
        Ok(())
    }
}

/// Runs a query that returns one number, and may scan its tables.
async fn count(sql: &mut Sql, query: &str) -> Result<i64, Failure> {
    // `scan` returns no rows, so the query is planned there as a cursor, and fetched afterward.
    scan(sql, &format!("DECLARE counted NO SCROLL CURSOR FOR {query}")).await?;
    let rows = sql.query("FETCH 1 FROM counted", &[]).await?;
    sql.text("CLOSE counted").await?;
    let Some(row) = rows.first() else { return Ok(0) };
    Ok(row.try_get("count")?)
}

/// Adds a stream's keys to `untorn.kept_keys`. Every server gets all keys, because a key may not
/// tell where its row is.
async fn add_keys(session: &mut Sessions, stream: i64, keys: Vec<&[u8]>) -> Result<(), Failure> {
    for server in 0..session.count() {
        session.at(server).sql.query(ADD, &[&stream, &keys]).await?;
    }
    Ok(())
}
