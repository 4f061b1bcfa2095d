//! Keeps `untorn.backfills`, and writes the values of new columns (rule "backfill").
//!
//! A backfill is recorded in the transaction that adds its columns, and its progress commits after
//! its values. So a crash or a failover of the server can only make it repeat a range. The columns
//! are hidden from the transaction that adds its record to the one that deletes it.

use crate::error::ReplicaError;
use crate::rows::changes::ColumnarRows;
use crate::rows::coalesce::Origin;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::sessions::take_over::{from_bigint, to_bigint};
use crate::state::table_parts::PartSwitch;
use crate::statements::sql::{key_condition, parameters, unnested};
use crate::tables::cache::Change;
use crate::tables::info::TableInfo;
use crate::tables::names::quoted;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use untorn_api::comparisons::{Backfill, RepairedRow};
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{Alteration, Step};
use untorn_core::record::{Cell, LogPosition, SourceTabletId, TableId};
use untorn_pg_client::limits::AUTOVACUUM_LOCK_TIMEOUT;
use untorn_pg_client::{Failure, Sql, quote};
use untorn_schema::{Backfills, UNFILLED_PREFIX};

const PUT: &str = "
    INSERT INTO untorn.backfills (table_id, stream, name, columns, position, resume, note)
    VALUES ($1, $2, $3, $4, $5, $6, $7)
    ON CONFLICT (table_id, stream) DO UPDATE
        SET name = $3, columns = $4, position = $5, resume = $6, note = $7";

const LOAD: &str =
    "SELECT *, pg_catalog.pg_postmaster_start_time()::text AS server_start FROM untorn.backfills";

/// Selects a backfill, unless it was altered or the server has restarted since it was read.
const IS_UNCHANGED: &str = "table_id = $1 AND stream = $2 AND position = $3
    AND pg_catalog.pg_postmaster_start_time() = $4::text::timestamptz";

/// A copy that precedes the migration lacks the columns.
const FORGET: &str = "
    DELETE FROM untorn.backfills b
    USING unnest($1::int8[], $2::int8[], $3::int8[]) AS switch (table_id, stream, position)
    WHERE (b.table_id, b.stream) = (switch.table_id, switch.stream) AND b.position < switch.position";

/// Returns the columns $2 of the table $1 in that order, with their present names and their types
/// without modifiers. $3 is the prefix of a private name.
const STORED: &str = "
    SELECT attname::text AS name, pg_catalog.format_type(atttypid, -1) AS type_name
    FROM pg_catalog.unnest($2::text[]) WITH ORDINALITY AS listed (real_name, place)
    JOIN pg_catalog.pg_attribute ON attrelid = $1::text::regclass
        AND attname::text IN (real_name, $3::text || real_name)
    ORDER BY place";

/// Returns the root of the partition $1.
const ROOT: &str = "
    SELECT nspname::text AS schema, relname::text AS name
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = pg_catalog.pg_partition_root(pg_catalog.to_regclass($1))";

fn from_row(row: &Row) -> Result<Backfill, Failure> {
    let id = |name| row.try_get::<_, i64>(name).map(|id| u32::try_from(id).unwrap_or(u32::MAX));
    Ok(Backfill {
        table: TableId(id("table_id")?),
        stream: SourceTabletId(id("stream")?),
        name: row.try_get("name")?,
        columns: row.try_get("columns")?,
        position: LogPosition(from_bigint(row.try_get("position")?)),
        resume: row.try_get("resume")?,
        note: row.try_get("note")?,
        server_start: row.try_get("server_start")?,
    })
}

/// Adds what one step means for the backfills. Returns `false` if they do not allow it.
fn follow_step(
    backfills: &mut Vec<Backfill>,
    (position, Alteration { table, mapping, .. }): &(LogPosition, Alteration),
    step: &Step,
) -> bool {
    if let Step::Backfill { stream, columns } = step {
        let is_same = |known: &mut Backfill| (known.table, known.stream) == (*table, *stream);
        let earlier = backfills.extract_if(.., is_same).flat_map(|known| known.columns);
        let columns = earlier.chain(columns.iter().cloned()).collect();
        let table = *table;
        let stream = *stream;
        let position = *position;
        backfills.push(Backfill { table, stream, columns, position, ..Backfill::default() });
    }
    for backfill in backfills.iter_mut().filter(|backfill| backfill.table == *table) {
        match step {
            // Rows would be looked up by values that they do not have yet.
            Step::ChangeKey => return false,
            Step::RenameColumn { from, to } | Step::SetColumnAside { from, to } => {
                for column in backfill.columns.iter_mut().filter(|column| *column == from) {
                    column.clone_from(to);
                    backfill.position = *position;
                }
            }
            _ => {}
        }
        backfill.name.clone_from(&mapping.name);
    }
    true
}

pub(crate) async fn load_backfills(sql: &Sql) -> Result<Vec<Backfill>, Failure> {
    sql.query_cached(LOAD, &[]).await?.iter().map(from_row).collect()
}

/// Returns the quoted name of a partition's root.
async fn root_of(sql: &Sql, table: &str) -> Result<Option<String>, Failure> {
    let rows = sql.query_cached(ROOT, &[&quoted(table)]).await?;
    let Some(root) = rows.first() else { return Ok(None) };
    Ok(Some(format!("{}.{}", quote(root.try_get("schema")?), quote(root.try_get("name")?))))
}

async fn columns_of(sql: &Sql, backfills: Vec<Backfill>) -> Result<Backfills, Failure> {
    let mut tables = Backfills::default();
    for Backfill { name, columns, .. } in backfills {
        for name in root_of(sql, &name).await?.into_iter().chain([quoted(&name)]) {
            tables.0.entry(name).or_default().extend(columns.iter().map(|column| quote(column)));
        }
    }
    Ok(tables)
}

pub(crate) async fn backfilled_columns(sql: &Sql) -> Result<Backfills, Failure> {
    columns_of(sql, load_backfills(sql).await?).await
}

/// Hides the backfilled columns that the open transaction has added or exposed. Returns whether it
/// has renamed any.
pub(crate) async fn hide_added(sql: &mut Sql) -> Result<bool, Failure> {
    let columns = backfilled_columns(sql).await?;
    Ok(!columns.0.is_empty() && columns.hide(sql).await?)
}

/// Only a replica of one server has backfills.
impl Sessions {
    async fn hide_only(&mut self, backfills: Vec<Backfill>) -> Result<(), Failure> {
        let sql = &mut self.first().sql;
        let columns = columns_of(sql, backfills).await?;
        if columns.hide(sql).await? {
            self.note_change(&Change::Anything);
        }
        Ok(())
    }

    /// Hides exactly the columns with a recorded backfill.
    pub(crate) async fn hide_unfilled(&mut self) -> Result<(), Failure> {
        let backfills = load_backfills(&self.first().sql).await?;
        self.hide_only(backfills).await
    }

    /// Like [`Self::hide_unfilled`] if no backfill has ended, which is much cheaper without any.
    pub(crate) async fn hide_added(&mut self) -> Result<(), Failure> {
        if hide_added(&mut self.first().sql).await? {
            self.note_change(&Change::Anything);
        }
        Ok(())
    }

    /// Restores the real names in the tables whose columns these alterations are about to rename.
    pub(crate) async fn reveal_renamed(
        &mut self,
        alterations: &[(LogPosition, Alteration)],
    ) -> Result<(), Failure> {
        let is_rename =
            |step: &Step| matches!(step, Step::RenameColumn { .. } | Step::SetColumnAside { .. });
        let renaming = alterations.iter().filter(|(_, it)| it.steps.iter().any(is_rename));
        let tables = Vec::from_iter(renaming.map(|(_, alteration)| alteration.table));
        if tables.is_empty() {
            return Ok(());
        }
        let mut backfills = load_backfills(&self.first().sql).await?;
        let count = backfills.len();
        backfills.retain(|backfill| !tables.contains(&backfill.table));
        if backfills.len() < count {
            self.hide_only(backfills).await?;
        }
        Ok(())
    }

    /// Forgets the backfills of parts that leave, or that copies replace.
    pub(crate) async fn forget_backfills(&mut self, parts: &[PartSwitch]) -> Result<(), Failure> {
        let column = |of: fn(&PartSwitch) -> i64| Vec::from_iter(parts.iter().map(of));
        let tables = column(|part| i64::from(part.table.0));
        let streams = column(|part| i64::from(part.stream.0));
        let positions = column(|part| to_bigint(part.position.0));
        if !tables.is_empty()
            && self.first().execute(FORGET, &[&tables, &streams, &positions]).await? > 0
        {
            self.first().records.are_findings_known = false;
            self.hide_unfilled().await?;
        }
        Ok(())
    }
}

impl ReplicaSession {
    /// Records the backfills that these alterations begin or change. Returns the tables that must be
    /// copied instead, each with the position of the alteration that needs that.
    pub(crate) async fn alter_backfills(
        &mut self,
        alterations: &[(LogPosition, Alteration)],
    ) -> Result<BTreeMap<TableId, LogPosition>, Failure> {
        let before = load_backfills(&self.sql).await?;
        let mut backfills = before.clone();
        let mut refused = BTreeMap::new();
        for entry @ (position, alteration) in alterations {
            if !alteration.steps.iter().all(|step| follow_step(&mut backfills, entry, step)) {
                refused.entry(alteration.table).or_insert(*position);
            }
        }

        for changed in backfills.iter().filter(|backfill| !before.contains(backfill)) {
            let Backfill { table, stream, name, columns, position, resume, note, .. } = changed;
            let table = i64::from(table.0);
            let stream = i64::from(stream.0);
            let position = to_bigint(position.0);
            self.execute(PUT, &[&table, &stream, name, columns, &position, resume, note]).await?;
            self.records.are_findings_known = false;
        }
        Ok(refused)
    }

    /// Stores a backfill's progress, or deletes it, after which the caller must reveal its columns.
    /// Does nothing if it is outdated.
    pub(super) async fn save_backfill(
        &mut self,
        Backfill { table, stream, name, position, resume, note, server_start, .. }: &Backfill,
        is_finished: bool,
    ) -> Result<(), Failure> {
        let table = i64::from(table.0);
        let stream = i64::from(stream.0);
        let position = to_bigint(position.0);
        self.records.are_findings_known = false;
        if is_finished {
            let delete = format!("DELETE FROM untorn.backfills WHERE {IS_UNCHANGED}");
            self.execute(&delete, &[&table, &stream, &position, server_start]).await?;
            // Autovacuum is probably cleaning up after the backfill, and gives way only after a while.
            // No reader queues behind this request, unlike behind the rename's.
            let lock = format!(
                "SET LOCAL lock_timeout = '{AUTOVACUUM_LOCK_TIMEOUT}';
                 LOCK {} IN SHARE UPDATE EXCLUSIVE MODE",
                root_of(&self.sql, name).await?.unwrap_or_else(|| quoted(name))
            );
            return match self.sql.attempt(&lock).await? {
                Err(failure) if failure.is_lock_conflict() => Err(failure),
                // The table may be gone.
                _ => Ok(()),
            };
        }
        let update =
            format!("UPDATE untorn.backfills SET resume = $5, note = $6 WHERE {IS_UNCHANGED}");
        self.execute(&update, &[&table, &stream, &position, server_start, resume, note])
            .await
            .map(drop)
    }
}

/// Sets these columns of existing rows, and leaves all others as they are.
pub(super) async fn write(
    session: &mut ReplicaSession,
    info: &Arc<TableInfo>,
    columns: &[String],
    rows: &[&RepairedRow],
) -> Result<(), ReplicaError> {
    let origin = Origin::insert_by(SourceTabletId::default());
    let Some(keys) = ColumnarRows::from_keys(info, rows.iter().map(|row| &row.key), origin) else {
        return Ok(());
    };
    // The stream's rows may predate the columns, so `info` may lack them.
    let stored = session.query(STORED, &[&info.quoted, &columns, &UNFILLED_PREFIX]).await?;
    if stored.len() != columns.len() {
        let cause = format!("table {} lacks a new column", info.quoted);
        return Err(TabletError::Indeterminate(cause.into()).into());
    }

    let found = unnested(&keys, keys.column_indexes());
    let mut arrays = found.arrays;
    let mut names = found.names;
    let mut assignments = Vec::new();
    let mut values = Vec::new();
    for (index, column) in stored.iter().enumerate() {
        arrays.push(format!("${}::pg_catalog.text[]", arrays.len() + 1));
        names += &format!(", v{index}");
        let type_name: &str = column.get("type_name");
        assignments.push(format!("{} = u.v{index}::{type_name}", quote(column.get("name"))));
        values.push(Vec::from_iter(rows.iter().map(|row| {
            match row.row.as_ref().and_then(|(_, cells)| cells.get(index)) {
                Some(Cell::Text(text)) => Some(String::from_utf8_lossy(text)),
                _ => None,
            }
        })));
    }

    let update = format!(
        "UPDATE {} AS t SET {} FROM unnest({}) AS u ({names}) WHERE {}",
        info.relation_expr,
        assignments.join(", "),
        arrays.join(", "),
        key_condition(info, &found.columns)
    );
    let mut all = parameters(&keys, keys.column_indexes());
    all.extend(values.iter().map(|column| column as &(dyn ToSql + Sync)));
    session.run(&update, &all).await?;
    Ok(())
}
