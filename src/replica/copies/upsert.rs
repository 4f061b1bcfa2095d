//! Replaces one server's rows with its copy, in a table whose rows do not record their server.
//!
//! The transaction leader asks for this ([`Step::Upsert`]) if the server's migration has kept its
//! keys. The server's old rows are then those that have a key of the copy, and those that it has
//! updated or deleted since the replica's position. Its changes since then are not applied, because
//! they may have other columns and the copy contains them. One transaction therefore does the
//! following:
//!
//! 1. It deletes the rows that those changes have replaced. That comes first, because another
//!    server may have taken over their keys or unique values.
//! 2. It applies the other servers' changes as usual.
//! 3. It checks that the table has exactly those of the copy's keys that the server has not written
//!    meanwhile, and writes the rows that differ.
//!
//! Of a key that other servers have too, these steps delete and write only this server's version.
//!
//! If the check fails, the replica stays where it is until all servers' copies have arrived.
//!
//! For example, the replica has a server's keys 1 and 2, and the server deletes 2 and inserts 3
//! before its copy. Step 1 deletes row 2. Step 3 expects to find key 1 but not key 3, rewrites row
//! 1 if it differs, and inserts row 3.

use super::CopyWriter;
use super::differences::{COPY, column_list};
use super::direct::scan;
use super::recopy_cause::RecopyCause;
use super::shared_keys::{Selection, texts};
use super::transfer::Transfer;
use crate::error::{ReplicaError, is_refusal};
use crate::follow::UnalteredTables;
use crate::limits::REPLICA_RUN_BYTES;
use crate::options::ReplicaOptions;
use crate::promotion::jobs;
use crate::rows::versions::Action;
use crate::runs::next_held;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::shared::Shared;
use crate::state::history::TableHistory;
use crate::state::table_parts::PartSwitch;
use crate::state::tables::ReplicaTables;
use crate::statements::shared_keys::is_shared;
use crate::statements::sql::{key_condition, key_of};
use crate::tables::catalog::read_table;
use crate::tables::info::TableInfo;
use crate::tables::names::relation_expr;
use crate::tables::policy::{CURRENT_VERSION, LookupPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_api::tablet::{Decided, TabletError};
use untorn_core::coordinator::ColumnId;
use untorn_core::coordinator::{Alteration, Step};
use untorn_core::problem::Kind;
use untorn_core::record::{LogPosition, SourceTabletId, TableId};
use untorn_pg_client::{Failure, Sql, quote};
use untorn_store::format::StoredOp;
use untorn_store::staging::{Cursor, StagedWrites, Staging};

/// The table of the keys that the skipped changes have written, in the encoding of
/// `untorn_core::record::Key`. The changes are read in numbered runs. A key has one row for each
/// run that writes it, which says whether its first change in that run is an insert. The table
/// exists only within the transaction.
const WRITTEN: &str = "untorn.written_keys";

/// The columns of table $1 that are not generated.
const STORED_COLUMNS: &str = "SELECT attname::text AS name FROM pg_catalog.pg_attribute
    WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''";

type Part = (TableId, SourceTabletId);

/// The keys that one run writes to each part, each with whether its first change creates it.
type WrittenKeys = BTreeMap<Part, BTreeMap<Vec<u8>, bool>>;

/// The result of writing a copy by its keys.
enum UpsertOutcome {
    Written,
    /// The keys cannot identify the server's old rows, so every server's part must be copied.
    NeedsAllCopies(RecopyCause),
}

/// The parts whose rows one transaction replaces by their keys.
#[derive(Default)]
pub(crate) struct Upserts {
    /// The position of each part's last copy, for all tables in which any part is replaced by key.
    last_copies: BTreeMap<Part, LogPosition>,
    /// Whether the table `WRITTEN` has been created.
    has_written_keys: bool,
}

impl Upserts {
    /// Whether a later copy replaces this one. The changes between the two are not applied, so the
    /// rows of the earlier one could not all be found by the keys of the later one.
    pub(crate) fn is_superseded(&self, part: &PartSwitch) -> bool {
        self.last_copies.get(&(part.table, part.stream)).is_some_and(|last| part.position < *last)
    }

    /// Drops the table of written keys. Must precede the commit.
    pub(crate) async fn finish(self, session: &mut Sessions) -> Result<(), Failure> {
        if self.has_written_keys {
            session.run_on_all(&format!("DROP TABLE {WRITTEN}")).await?;
        }
        Ok(())
    }
}

/// Returns the expression for a row's key in [`WRITTEN`]. `concat` prints a value as the stream
/// does.
pub(super) fn encoded_key(columns: impl Iterator<Item = String>) -> String {
    let encode =
        |column| format!("pg_catalog.textsend(pg_catalog.concat({column})) || '\\x0001'::bytea");
    columns.map(encode).collect::<Vec<_>>().join(" || ")
}

/// Returns a FROM item with a WHERE clause that selects one part's written keys.
fn of_part((table, stream): Part) -> String {
    format!("{WRITTEN} WHERE table_id = {} AND stream = {}", table.0, stream.0)
}

/// Collects the keys that a run writes to these parts before their copies become visible.
fn written_keys(
    staged: &[StagedWrites<'_>],
    work: &[Decided],
    copies: &BTreeMap<Part, LogPosition>,
) -> WrittenKeys {
    let mut keys = WrittenKeys::new();
    for StagedWrites { decision, stream, writes } in staged {
        let position = work.get(*decision).map(|decided| &decided.position);
        for write in writes {
            let part = (write.table, *stream);
            // `None` sorts first, so this also skips the parts that have no copy.
            if copies.get(&part) >= position {
                // An update that moves a row from another key creates this key too.
                let is_insert =
                    matches!(write.op, StoredOp::Insert(_) | StoredOp::Fill { from: Some(_), .. });
                keys.entry(part).or_default().entry(write.key.0.to_vec()).or_insert(is_insert);
            }
        }
    }
    keys
}

/// Writes one source server's copy in place of the rows that have its keys.
pub(crate) struct UpsertWriter {
    staging: Arc<dyn Staging>,
    options: ReplicaOptions,
    history: Arc<TableHistory>,
    tables: Arc<ReplicaTables>,
    unaltered: Arc<UnalteredTables>,
    copy_writer: Arc<CopyWriter>,
}

impl UpsertWriter {
    pub(crate) fn new(shared: &Shared, copy_writer: &Arc<CopyWriter>) -> Self {
        Self {
            staging: Arc::clone(&shared.staging),
            options: shared.options.clone(),
            history: Arc::clone(&shared.history),
            tables: Arc::clone(&shared.tables),
            unaltered: Arc::clone(&shared.unaltered),
            copy_writer: Arc::clone(copy_writer),
        }
    }

    /// Runs step 1: deletes the rows that the skipped changes have replaced. Call it in the
    /// transaction that advances the server from `from` to `to`, before the other servers' changes
    /// are applied.
    pub(crate) async fn begin_upserts(
        &self,
        session: &mut Sessions,
        (from, to): (LogPosition, LogPosition),
    ) -> Result<Upserts, ReplicaError> {
        let keys = self.requested_upserts(from, to);

        let mut upserts = Upserts::default();
        if keys.is_empty() || session.first().sql.has_citus() {
            return Ok(upserts);
        }
        let tables: BTreeSet<TableId> = keys.keys().map(|(table, _)| *table).collect();

        // This transaction may change a column's type, which must not look like somebody else's
        // migration.
        let names: Vec<String> =
            tables.iter().map(|table| bound_name(&*self.staging, *table)).collect();
        session.forget_layouts(&names).await?;

        for (table, stream, switch) in self.history.row_switches(from) {
            let is_within = from < switch.position && switch.position <= to;
            if is_within && switch.base.is_some() && tables.contains(&table) {
                upserts.last_copies.insert((table, stream), switch.position);
            }
        }

        // Nothing needs to be deleted by key if the part has no rows yet, or if the whole table is
        // replaced anyway.
        let replaced = self.history.replaced_tables((from, to));
        let mut copies = BTreeMap::new();
        for (&(table, stream), &position) in &upserts.last_copies {
            let has_rows = session.first().is_writer(table, stream).await?;
            if has_rows && keys.contains_key(&(table, stream)) && !replaced.contains(&table) {
                copies.insert((table, stream), position);
            }
        }

        // Step 3 reads this table too, so it is created even if it stays empty.
        let create = format!(
            "CREATE UNLOGGED TABLE {WRITTEN} (table_id int8, stream int8, run int8, key bytea, \
             is_insert boolean)"
        );
        session.run_on_all(&create).await?;
        upserts.has_written_keys = true;
        let written = self.store_written_keys(session, from, copies).await?;
        for (part, key) in keys.iter().filter(|(part, _)| written.contains(part)) {
            for server in 0..session.count() {
                let deleted = Box::pin(self.delete_written_rows(session, server, *part, key)).await;
                deleted.map_err(|error| {
                    blame_table(&*self.staging, session.current_session(), part.0, error)
                })?;
            }
        }
        Ok(upserts)
    }

    /// Returns the key columns of each part that has a [`Step::Upsert`] between two positions.
    fn requested_upserts(
        &self,
        from: LogPosition,
        to: LogPosition,
    ) -> BTreeMap<Part, Vec<ColumnId>> {
        let mut keys = BTreeMap::new();
        for (_, Alteration { table, steps, .. }) in self.staging.alterations(from, to) {
            for step in steps {
                if let Step::Upsert { stream, key } = step {
                    keys.insert((table, stream), key);
                }
            }
        }
        keys
    }

    /// Fills [`WRITTEN`], and returns the parts that have keys in it.
    async fn store_written_keys(
        &self,
        session: &mut Sessions,
        mut from: LogPosition,
        copies: BTreeMap<Part, LogPosition>,
    ) -> Result<BTreeSet<Part>, ReplicaError> {
        let to = copies.values().copied().max().unwrap_or(from);
        let copies = Arc::new(copies);
        let insert = format!(
            "INSERT INTO {WRITTEN} SELECT $1, $2, $3, pg_catalog.unnest($4::bytea[]), \
             pg_catalog.unnest($5::boolean[])"
        );
        let mut written = BTreeSet::new();
        let mut run = 0_i64;
        while let Some(work) = next_held(&*self.staging, &mut from, to).await? {
            let mut at = Cursor::default();
            while at.decision < work.len() {
                let decisions = Arc::clone(&work);
                let copies = Arc::clone(&copies);
                let collect = move |staged: &[StagedWrites<'_>]| {
                    Ok(written_keys(staged, &decisions, &copies))
                };
                let (found, next) = self
                    .staging
                    .read_staged(Arc::clone(&work), at, work.len(), REPLICA_RUN_BYTES, collect)
                    .await?;
                for ((table, stream), keys) in found {
                    let (keys, inserts): (Vec<Vec<u8>>, Vec<bool>) = keys.into_iter().unzip();
                    let table_id = i64::from(table.0);
                    let stream_id = i64::from(stream.0);
                    for server in 0..session.count() {
                        session
                            .at(server)
                            .sql
                            .query(&insert, &[&table_id, &stream_id, &run, &keys, &inserts])
                            .await?;
                    }
                    written.insert((table, stream));
                }
                at = next;
                run += 1;
            }
        }
        Ok(written)
    }

    /// Deletes the rows that a part's skipped changes have updated or deleted. A key whose first
    /// change is an insert is left alone, because it may belong to another server until then. Keys
    /// are compared as text, because the newer ones may not fit the column's type yet.
    async fn delete_written_rows(
        &self,
        sessions: &mut Sessions,
        server: usize,
        part @ (table, stream): Part,
        key: &[ColumnId],
    ) -> Result<(), ReplicaError> {
        let all = self.staging.mappings();
        let Some(mapping) = all.get(&table) else { return Ok(()) };
        let session = sessions.at(server);
        let name = jobs::stored_in(&mut session.sql, &mapping.name).await?;
        // If the table is missing, writing the copy reports that.
        let Some(found) = read_table(&mut session.sql, &name).await? else { return Ok(()) };
        let relation = relation_expr(&name, found.partitioned);
        let key =
            Vec::from_iter(key.iter().map(|name| format!("t.{}", quote(&mapping.name_of(name)))));

        // Each key's earliest run tells whether the server had the row before its skipped changes.
        let written = format!(
            "(SELECT DISTINCT ON (key) key, is_insert FROM {} ORDER BY key, run) AS w
             WHERE NOT w.is_insert AND w.key = {}",
            of_part(part),
            encoded_key(key.iter().cloned()),
        );
        let delete = format!("DELETE FROM {relation} AS t USING {written}");
        if !session.has_shared_keys(table).await? {
            return Ok(scan(&mut session.sql, &delete).await?);
        }

        // A row whose key another server has too must stay, and loses only this server's version.
        let is_shared = is_shared(table, &key);
        scan(&mut session.sql, &format!("{delete} AND NOT {is_shared}")).await?;
        let policy = LookupPolicy::for_changes(self.options.missing);
        let info = self.tables.info(sessions, table, CURRENT_VERSION, policy).await?;
        let remaining = format!(
            "SELECT {}::int8 AS stream, false AS is_inserted, {} AS texts FROM {relation} AS t, \
             {written}",
            stream.0,
            texts(info.columns.iter().map(|column| format!("t.{}", column.name)))
        );
        sessions.at(server).write_queried(&info, Action::Delete, &remaining).await
    }

    /// Runs step 3: writes a stream's copy in place of the rows that have its keys. If the keys do
    /// not match, requests copies from all source servers, and fails.
    pub(super) async fn upsert_part(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        stream: SourceTabletId,
    ) -> Result<(), ReplicaError> {
        let Transfer { table, position, .. } = *transfer;
        match self.write_by_key(session, transfer, stream).await {
            Ok(UpsertOutcome::Written) => Ok(()),
            Ok(UpsertOutcome::NeedsAllCopies(cause)) => {
                let cause = cause.to_string();
                let name = bound_name(&*self.staging, table);
                self.unaltered.copy_instead((table, position), &name, &cause);
                Err(refusal(&*self.staging, session.current_session(), table, &cause))
            }
            Err(error) => Err(blame_table(&*self.staging, session.current_session(), table, error)),
        }
    }

    /// Loads a stream's copy, checks its keys, and writes the rows that differ.
    async fn write_by_key(
        &self,
        session: &mut Sessions,
        transfer: &Transfer,
        stream: SourceTabletId,
    ) -> Result<UpsertOutcome, ReplicaError> {
        if session.first().sql.has_citus() {
            return Ok(UpsertOutcome::NeedsAllCopies(RecopyCause::Citus));
        }
        let Some(loaded) = self.copy_writer.load_copy(session, transfer, &[Some(stream)]).await?
        else {
            return Ok(UpsertOutcome::NeedsAllCopies(RecopyCause::ColumnsChanged));
        };
        session.first().compared_tables += 1;

        // If the copy is empty, step 1 has already deleted the server's rows.
        let Some(info) = loaded.info else { return Ok(UpsertOutcome::Written) };
        if info.key.is_empty() {
            return Ok(UpsertOutcome::NeedsAllCopies(RecopyCause::CopyWithoutKey));
        }

        for &server in info.sharding.servers() {
            let session = session.at(server);
            let stored = session.sql.query(STORED_COLUMNS, &[&info.quoted]).await?;
            let mut lacking: Vec<String> =
                stored.iter().map(|row| quote(row.get("name"))).collect();
            lacking.retain(|name| info.columns.iter().all(|column| column.name != *name));
            let Statements { find_stray_key, shared, write } =
                Statements::new(&info, stream, &lacking);

            // An unexpected key may be one that another server has too. Such rows are set aside and
            // written as versions. If a stray key remains after that, the keys have changed.
            let shares_keys = session.has_shared_keys(transfer.table).await?
                || has_rows(&mut session.sql, &find_stray_key).await?;
            if shares_keys {
                session.set_aside(&info, shared).await?;
                if !info.keeps_versions() || has_rows(&mut session.sql, &find_stray_key).await? {
                    return Ok(UpsertOutcome::NeedsAllCopies(RecopyCause::KeysChanged));
                }
            }

            scan(&mut session.sql, &write).await?;
            if shares_keys {
                Box::pin(session.write_set_aside(&info)).await?;
            }
        }
        Ok(UpsertOutcome::Written)
    }
}

/// Returns a table's name according to its current mappings, or an empty string if it has none.
pub(super) fn bound_name(staging: &dyn Staging, table: TableId) -> String {
    let mappings = staging.mappings();
    mappings.get(&table).map(|mapping| mapping.name.clone()).unwrap_or_default()
}

/// Attributes a rejection to the table, so that its schema is adapted or all servers are copied.
pub(super) fn blame_table(
    staging: &dyn Staging,
    session: &ReplicaSession,
    table: TableId,
    error: ReplicaError,
) -> ReplicaError {
    match error {
        ReplicaError::Server(error) if is_refusal(&error.failure) => {
            refusal(staging, session, table, &error.failure.message)
        }
        error => error,
    }
}

/// Returns the error for a table in which one source server's rows could not be replaced.
pub(super) fn refusal(
    staging: &dyn Staging,
    session: &ReplicaSession,
    table: TableId,
    cause: &str,
) -> ReplicaError {
    let name = bound_name(staging, table);
    let message = format!("could not replace one server's rows of table {name}: {cause}");
    let problem = session.label().problem(Kind::TableDefinition, message).with_table(&name);
    TabletError::Refused(problem).into()
}

/// Whether a query that may scan its tables returns any row.
pub(super) async fn has_rows(sql: &mut Sql, query: &str) -> Result<bool, Failure> {
    // `scan` returns no rows, so the query is planned there as a cursor, and fetched afterward.
    scan(sql, &format!("DECLARE stray NO SCROLL CURSOR FOR {query}")).await?;
    let first = sql.query("FETCH 1 FROM stray", &[]).await?;
    sql.text("CLOSE stray").await?;
    Ok(!first.is_empty())
}

/// The SQL for step 3, which runs once [`COPY`] is loaded.
struct Statements {
    /// Finds a copied key that contradicts the skipped changes. A key that they did not write must
    /// be in the table. A key that they wrote must not be, unless another server has it.
    find_stray_key: String,
    /// Selects the copied rows whose keys another server has too. A key that the skipped changes
    /// wrote counts as inserted, because this server has no version of it after step 1.
    shared: Selection,
    /// Deletes the rows that differ from the copy, inserts the missing rows, and drops `COPY`.
    write: String,
}

impl Statements {
    /// Builds the statements for a stream's copy. `lacking` are the table's other columns. A row
    /// that has a value in one is written again, because its server may have dropped that column.
    fn new(info: &TableInfo, stream: SourceTabletId, lacking: &[String]) -> Self {
        let key: Vec<(usize, String)> = info
            .key
            .iter()
            .map(|&index| (index, format!("c.{}", info.columns[index].name)))
            .collect();
        let same_key = key_condition(info, &key);
        let encoded = encoded_key(key.into_iter().map(|(_, column)| column));
        let table = &info.relation_expr;
        let name = &info.quoted;
        let written = of_part((info.schema.table, stream));
        let names = column_list(info, "");
        let old = column_list(info, "t.");
        let new = column_list(info, "c.");
        let has_value = |column| format!(" OR pg_catalog.num_nulls(t.{column}) = 0");
        let has_values: String = lacking.iter().map(has_value).collect();
        let is_shared = is_shared(info.schema.table, &key_of(info, "t"));
        let stored = encoded_key(key_of(info, "t").into_iter());

        Self {
            shared: Selection {
                rows: format!(
                    "USING {table} AS t
                     LEFT JOIN (SELECT DISTINCT key FROM {written}) AS w ON w.key = {stored}
                     WHERE {same_key} AND (w.key IS NOT NULL OR {is_shared})"
                ),
                stream: stream.0.to_string(),
                is_inserted: "w.key IS NOT NULL".to_owned(),
            },
            find_stray_key: format!(
                "SELECT FROM {COPY} AS c LEFT JOIN {table} AS t ON {same_key}
                 LEFT JOIN (SELECT DISTINCT key FROM {written}) AS w ON w.key = {encoded}
                 WHERE (t.ctid IS NULL) = (w.key IS NULL)"
            ),
            write: format!(
                "DELETE FROM {table} AS t USING {COPY} AS c
                 WHERE {same_key} AND (ROW({old})::text <> ROW({new})::text{has_values});
                 INSERT INTO {name} ({names}) OVERRIDING SYSTEM VALUE SELECT {new} FROM {COPY} AS c
                 WHERE NOT EXISTS (SELECT FROM {table} AS t WHERE {same_key});
                 DROP TABLE {COPY}"
            ),
        }
    }
}
