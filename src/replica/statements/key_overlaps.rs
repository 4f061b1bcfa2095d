//! Detects that two source servers had the same key.
//!
//! Unless rows record their source server ([`super::source_column`]), the last write wins, and a
//! delete from either server removes the row. The evidence is an INSERT whose key already exists:
//! it is recorded in `untorn.key_overlaps` by the same transaction, and stays there until a copy
//! replaces the table.

use super::change::not_locked;
use super::sql::{delete, existing_keys, parameters};
use crate::error::StatementError;
use crate::rows::changes::ColumnarRows;
use crate::sessions::all_servers::Sessions;
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use std::sync::Arc;
use untorn_api::tablet::Sources;
use untorn_api::tablet::schema::TableProblems;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::Key;
use untorn_core::record::SourceTabletId;
use untorn_pg_client::Failure;

impl ReplicaSession {
    /// Checks whether any key that a source inserted already exists. Call it before these rows are
    /// written.
    pub(crate) async fn check_inserted_keys(
        &mut self,
        rows: &ColumnarRows,
    ) -> Result<(), StatementError> {
        let info = &rows.info;
        // Citus would send every key to every shard.
        if !rows.inserted.contains(&true)
            || self.writer_count(info.schema.table) < 2
            || info.has_citus
            || info.sources.is_some()
        {
            return Ok(());
        }
        let inserted_rows = rows.inserted.contains(&false).then(|| rows.subset(&rows.inserted));
        let rows = inserted_rows.as_ref().unwrap_or(rows);
        let statement = format!("{} LIMIT 1", existing_keys(rows));
        let found = self.query(&statement, &parameters(rows, info.key.iter().copied())).await;
        let found = found.map_err(|failure| StatementError { failure, statement })?;
        let index = found.first().and_then(|row| usize::try_from(row.get::<_, i64>(0) - 1).ok());
        match index.and_then(|index| rows.keys().nth(index)) {
            Some(key) => self.note_overlap(info, &key).await,
            None => Ok(()),
        }
    }

    /// Deletes the rows that another source server's copy has written under these keys, and records
    /// the overlap if there were any.
    pub(crate) async fn free_keys<'a>(
        &mut self,
        info: &Arc<TableInfo>,
        stream: SourceTabletId,
        keys: impl Iterator<Item = &'a Key>,
    ) -> Result<(), StatementError> {
        let Some(keys) = ColumnarRows::from_inserted_keys(info, keys) else {
            return Ok(());
        };
        if info.sources.is_some() {
            return self.claim(info, stream, vec![&keys]).await;
        }
        self.check_inserted_keys(&keys).await?;
        self.run(&delete(&keys), &parameters(&keys, keys.column_indexes())).await.map(drop)
    }

    /// Records that a source inserted a key that the table already had.
    pub(crate) async fn note_overlap(
        &mut self,
        info: &TableInfo,
        key: &Key,
    ) -> Result<(), StatementError> {
        if self.writer_count(info.schema.table) < 2 || info.sources.is_some() {
            return Ok(());
        }
        let statement = "INSERT INTO untorn.key_overlaps VALUES ($1, $2, pg_catalog.left($3, 200)) ON \
             CONFLICT DO NOTHING";
        if self.is_early {
            // An earlier transaction that is not applied yet may still delete the row.
            return Err(not_locked(statement.to_owned()));
        }
        self.are_overlaps_known = false;
        // Use only ASCII, which every server encoding supports.
        let key: String =
            format!("{key:?}").chars().map(|c| if c.is_ascii() { c } else { '?' }).collect();
        self.run(statement, &[&i64::from(info.schema.table.0), &info.schema.name, &key])
            .await
            .map(drop)
    }
}

impl Sessions {
    /// Returns the tables with key overlaps, or `None` if nothing has changed since the last call.
    pub(crate) async fn changed_overlaps(
        &mut self,
        sources: &Sources,
    ) -> Result<Option<TableProblems>, Failure> {
        if self.iter_mut().all(|session| session.are_overlaps_known) {
            return Ok(None);
        }
        let mut problems = TableProblems::new();
        for session in self.iter_mut() {
            if sources.has_column {
                problems.extend(session.displaced_problems(sources).await?);
            }
            for row in session.query("SELECT name, key FROM untorn.key_overlaps", &[]).await? {
                problems.insert(row.get(0), problem(row.get(0), row.get(1)));
            }
        }
        self.iter_mut().for_each(|session| session.are_overlaps_known = true);
        Ok(Some(problems))
    }
}

fn problem(table: &str, key: &str) -> Problem {
    let message = format!(
        "a source server inserted key {key} into table {table} while another had it, so rows may \
         be overwritten or missing"
    );
    Problem::new(Kind::KeyOverlap, message)
        .with_remedy(
            "first make sure that each key is on only one server, or exclude the table on all \
             servers but one (replica.source_column = true lets rows move between servers); then \
             copy it again",
        )
        .with_recopy(table)
}
