//! Replaces a table's rows with a copy by writing only those that differ.
//!
//! The copy is loaded into an UNLOGGED table, which writes no WAL, and the server compares the two.
//! This is only an optimization: if the server rejects anything, the table is emptied instead, and
//! loading it in the usual way finds the cause.

use super::CopyWriter;
use super::direct::{LoadedCopy, Rows};
use super::shared_keys::Selection;
use super::transfer::Transfer;
use crate::error::{ReplicaError, StatementError, is_refusal};
use crate::limits::{COMPARED_ROWS_MIN, COMPARED_TABLES_MAX};
use crate::sessions::all_servers::Sessions;
use crate::statements::source_column::{COLUMN, CURRENT, Scope};
use crate::statements::sql::key_of;
use crate::tables::info::TableInfo;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_api::tablet::VersionedRow;
use untorn_core::record::SourceTabletId;

/// The table into which a copy is loaded for comparison. It exists only within the transaction.
pub(super) const COPY: &str = "untorn.copied_rows";

/// The column of [`COPY`] with each row's stream, if the table has shared keys.
const STREAM: &str = "untorn_stream";

impl CopyWriter {
    /// Replaces or deletes the old rows in `scope`, in the open transaction. `streams` selects the
    /// copied parts; an entry of `None` stands for all streams.
    ///
    /// Returns `true` if the copy has been written. Returns `false` if the old rows were only
    /// deleted, so that the caller must write the copy.
    pub(super) async fn replace_rows(
        &self,
        session: &mut Sessions,
        info: &TableInfo,
        transfer: &Transfer,
        streams: &[Option<SourceTabletId>],
        scope: &Scope,
    ) -> Result<bool, ReplicaError> {
        let table = info.schema.table;
        let servers = info.sharding.servers();
        let mut compared = None;
        if is_worth_comparing(session, info).await? {
            session.run_on_all("SAVEPOINT compared").await?;
            compared =
                match Box::pin(self.write_differences(session, transfer, streams, scope)).await {
                    Err(ReplicaError::Server(error)) if is_refusal(&error.failure) => None,
                    result => result?,
                };
            if compared.is_none() {
                // The rollback also undoes any changes that lookups have made to the table.
                session.run_on_all("ROLLBACK TO compared").await?;
                self.tables.clear_cache();
            }
            session.run_on_all("RELEASE compared").await?;
        }

        // Update untorn's records of which streams have rows in the table, and forget what they say
        // about the old rows.
        let writers = compared.as_ref().map(|loaded| &loaded.writers);
        for &server in servers {
            let replica = session.at(server);
            let mut kept = replica.all_writers_of(table).await?;
            kept.retain(|writer| !scope.includes(info, *writer));
            replica.clear_writers_of(table).await?;
            let all_writers = kept.iter().chain(writers.into_iter().flatten()).copied().collect();
            replica.note_writers(info, &all_writers).await?;
            replica.forget_displaced(info, scope).await?;
            replica.forget_shared_keys(table).await?;
            if writers.is_none() {
                replica.delete_scope(info, scope).await?;
            }
        }

        // The new versions of shared keys can be written only now that the old ones are deleted.
        if let Some(Loaded { info: Some(info), has_streams: true, .. }) = &compared {
            for &server in servers {
                Box::pin(session.at(server).write_set_aside(info)).await?;
            }
        }
        Ok(compared.is_some())
    }

    /// Loads the copy, and makes the rows in `scope` equal to it. Returns `None` if the copy is
    /// empty, or if its rows have different schema versions.
    ///
    /// If several streams have the same key, only the first stream's row is written. The others are
    /// set aside for the caller.
    async fn write_differences(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        streams: &[Option<SourceTabletId>],
        scope: &Scope,
    ) -> Result<Option<Loaded>, ReplicaError> {
        let loaded = self.load_copy(session, transfer, streams).await?;
        let Some(Loaded { info: Some(info), has_streams, .. }) = &loaded else { return Ok(None) };
        if *has_streams {
            for &server in info.sharding.servers() {
                session.at(server).set_aside(info, later_versions(info)).await?;
            }
        }
        run_at_servers(session, info, &statements(info, scope)).await?;
        Ok(loaded)
    }

    /// Loads the streams' rows into [`COPY`]. Returns `None` if they have different columns.
    pub(super) async fn load_copy(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        streams: &[Option<SourceTabletId>],
    ) -> Result<Option<Loaded>, ReplicaError> {
        let mut loaded = Loaded {
            info: None,
            writers: streams.iter().flatten().copied().collect(),
            has_streams: session.has_shared_keys(transfer.table).await?,
        };
        let mut parts = Vec::new();
        for &only in streams {
            parts.extend(self.parts(transfer, only).await?);
        }

        for part in parts {
            // A direct copy's unchanged rows are already on the servers.
            let mut copy = self.open_copy_table(session, transfer, &part).await?;
            if let Some(copy) = &mut copy {
                if !loaded.prepare(session, &copy.info, copy.id.stream).await? {
                    return Ok(None);
                }
                if copy.is_in_place {
                    copy.insert_into(session, COPY).await?;
                } else {
                    while let Some(rows) = copy.next_page(session, Rows::All).await? {
                        self.load_page(session, transfer, &rows, &mut loaded).await?;
                    }
                }
            }

            // Add the staged rows: the whole copy, or the changes since a direct copy.
            let mut next = Some(transfer.request(None));
            while let Some(request) = next {
                let mut page = self.read_copied(request, part.stream).await?;
                while !page.rows.is_empty() {
                    let rows =
                        LoadedCopy::take_filled(copy.as_mut(), session, &mut page.rows).await?;
                    if !self.load_page(session, transfer, &rows, &mut loaded).await? {
                        return Ok(None);
                    }
                }
                next = page.more_after.map(|after| transfer.request(Some(after)));
            }
        }
        Ok(Some(loaded))
    }

    /// Adds a page of rows to [`COPY`]. Returns whether all rows so far have the same columns.
    async fn load_page(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        page: &[VersionedRow],
        loaded: &mut Loaded,
    ) -> Result<bool, ReplicaError> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for found in page {
            let Some(row) = &found.row else { continue };
            groups.entry((found.stream, row.schema_version)).or_default().push((&found.key, row));
        }

        for ((stream, version), rows) in groups {
            let info = self.tables.info(session, transfer.table, version, transfer.policy).await?;
            if !loaded.prepare(session, &info, stream).await? {
                return Ok(false);
            }
            for (shard, &server) in info.sharding.servers().iter().enumerate() {
                let rows =
                    rows.iter().filter(|(key, row)| info.shards_of(key, row).contains(&shard));
                let rows: Vec<_> = rows.map(|(_, row)| *row).collect();
                session.at(server).set_source(&info, stream).await?;
                session.at(server).copy_rows(&info, COPY, rows.into_iter()).await?;
            }
        }
        Ok(true)
    }
}

/// What [`COPY`] contains.
pub(super) struct Loaded {
    /// The table's schema version that the rows have. `None` if there are no rows, in which case
    /// `COPY` has not been created.
    pub(super) info: Option<Arc<TableInfo>>,
    writers: BTreeSet<SourceTabletId>,
    /// Whether it has the column [`STREAM`].
    has_streams: bool,
}

impl Loaded {
    /// Prepares `COPY` for rows of `stream`, and creates it on the first call. Returns `false` if
    /// these rows have another schema version than the first rows.
    async fn prepare(
        &mut self,
        session: &mut Sessions,
        info: &Arc<TableInfo>,
        stream: SourceTabletId,
    ) -> Result<bool, StatementError> {
        self.writers.insert(stream);
        self.has_streams &= info.keeps_versions();

        // The rows do not contain their stream, so the column's default supplies it.
        let set_stream = format!("ALTER TABLE {COPY} ALTER {STREAM} SET DEFAULT {}", stream.0);
        if let Some(first) = &self.info {
            if self.has_streams {
                run_at_servers(session, info, &set_stream).await?;
            }
            return Ok(first.schema.version == info.schema.version);
        }

        let columns = column_list(info, "");
        let from = &info.relation_expr;
        let mut create =
            format!("CREATE UNLOGGED TABLE {COPY} AS SELECT {columns} FROM {from} WITH NO DATA");
        if info.sources.is_some() {
            create += &format!("; ALTER TABLE {COPY} ALTER {COLUMN} SET DEFAULT {CURRENT}");
        }
        if self.has_streams {
            create += &format!("; ALTER TABLE {COPY} ADD {STREAM} int8; {set_stream}");
        }

        self.info = Some(Arc::clone(info));
        run_at_servers(session, info, &create).await?;
        Ok(true)
    }
}

/// Selects the rows whose keys an earlier stream has too.
fn later_versions(info: &TableInfo) -> Selection {
    let key = key_of(info, "t").join(", ");
    Selection {
        rows: format!(
            "WHERE c.ctid = ANY (ARRAY(SELECT at FROM (
                 SELECT t.ctid AS at,
                        row_number() OVER (PARTITION BY {key} ORDER BY {STREAM}) AS nth
                 FROM {COPY} AS t) AS numbered WHERE nth > 1))"
        ),
        stream: STREAM.to_owned(),
        is_inserted: "true".to_owned(),
    }
}

/// Whether a table can be compared, and has enough rows to make that worthwhile. If so, the table
/// is counted toward the transaction's limit of compared tables.
async fn is_worth_comparing(
    session: &mut Sessions,
    info: &TableInfo,
) -> Result<bool, ReplicaError> {
    // A comparison on each server would miss a key that two sources have put on different ones.
    if info.columns.is_empty() || info.may_hide_overlap() {
        return Ok(false);
    }
    // Citus cannot match rows by `ctid`, and rules are not allowed in a WITH query.
    if info.has_citus || info.is_order_sensitive {
        return Ok(false);
    }

    let Some(&server) = info.sharding.servers().first() else { return Ok(false) };
    let replica = session.at(server);
    let has_many =
        format!("SELECT true FROM {} OFFSET {COMPARED_ROWS_MIN} LIMIT 1", info.relation_expr);
    let is_worth = replica.compared_tables < COMPARED_TABLES_MAX
        && replica.sql.text(&has_many).await?.is_some();
    if is_worth {
        replica.compared_tables += 1;
    }
    Ok(is_worth)
}

/// Runs a statement on each server that has the table.
async fn run_at_servers(
    session: &mut Sessions,
    info: &TableInfo,
    statement: &str,
) -> Result<(), StatementError> {
    for &server in info.sharding.servers() {
        let result = session.at(server).sql.text(statement).await;
        result.map_err(|failure| StatementError { failure, statement: statement.to_owned() })?;
    }
    Ok(())
}

/// Lists a table's columns, including any source column, each after `prefix`.
pub(super) fn column_list(info: &TableInfo, prefix: &str) -> String {
    let names = info
        .columns
        .iter()
        .map(|column| &*column.name)
        .chain(info.sources.as_ref().map(|_| COLUMN));
    let names: Vec<_> = names.map(|name| format!("{prefix}{name}")).collect();
    names.join(", ")
}

/// Builds the statements that make the table equal to the copy. Rows are compared by their text,
/// because not every type has `=`. Identical rows are numbered, and paired by their numbers. The
/// INSERT depends on the DELETE's result, so that the old row of a key is gone first.
fn statements(info: &TableInfo, scope: &Scope) -> String {
    let names = column_list(info, "");
    let values = column_list(info, "t.");
    let table = &info.relation_expr;
    let name = &info.quoted;
    let scope = scope.condition();
    let numbered = |from: &str| {
        format!(
            "SELECT *, row_number() OVER (PARTITION BY digest) AS nth FROM (
                 SELECT t.tableoid AS part, t.ctid AS at,
                        pg_catalog.sha256(pg_catalog.textsend(ROW({values})::text)) AS digest
                 FROM {from} AS t WHERE {scope}) AS t"
        )
    };
    let old = numbered(table);
    let new = numbered(COPY);
    format!(
        "SET LOCAL enable_seqscan = on;
         WITH different AS MATERIALIZED (
                  SELECT o.part, o.at AS old_at, n.at AS new_at
                  FROM ({old}) AS o FULL JOIN ({new}) AS n USING (digest, nth)
                  WHERE o.at IS NULL OR n.at IS NULL),
              deleted AS (
                  DELETE FROM {table} AS t USING different AS d
                  WHERE t.tableoid = d.part AND t.ctid = d.old_at RETURNING 1)
         INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE
         SELECT {values} FROM {COPY} AS t JOIN different AS d ON t.ctid = d.new_at
         WHERE (SELECT pg_catalog.count(*) FROM deleted) >= 0;
         DROP TABLE {COPY};
         SET LOCAL enable_seqscan = off"
    )
}
