//! Noticing that two source servers had the same key.
//!
//! The replica holds one row for a key, and does not know its server. So the last write wins, and either server's delete
//! removes the row. An INSERT that finds its key taken is the evidence: it is stored in `untorn.key_overlaps` by the same
//! transaction, and stays there until a copy replaces the table.

use super::change::not_locked;
use super::sql::{delete, parameters, present};
use crate::postgres::Failure;
use crate::problem::{Kind, Problem};
use crate::record::Key;
use crate::tablet::postgres::error::StatementError;
use crate::tablet::postgres::rows::changes::ColumnarRows;
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::sessions::session::ReplicaSession;
use crate::tablet::postgres::tables::shape::TableShape;
use crate::tablet::schema::TableProblems;
use std::sync::Arc;

impl ReplicaSession {
    /// Looks for the keys that a source has inserted. Call it before these rows are written.
    pub(crate) async fn check_inserted_keys(&mut self, rows: &ColumnarRows) -> Result<(), StatementError> {
        let shape = &rows.shape;
        // Citus would send every key to every shard.
        if !rows.inserted.contains(&true) || self.writers_of(shape.schema.table) < 2 || shape.at_citus {
            return Ok(());
        }
        let some = rows.inserted.contains(&false).then(|| rows.only(&rows.inserted));
        let rows = some.as_ref().unwrap_or(rows);
        let statement = format!("{} LIMIT 1", present(rows));
        let found = self.query(&statement, &parameters(rows, shape.key.iter().copied())).await;
        let found = found.map_err(|failure| StatementError { failure, statement })?;
        let index = found.first().and_then(|row| usize::try_from(row.get::<_, i64>(0) - 1).ok());
        match index.and_then(|index| rows.keys().nth(index)) {
            Some(key) => self.note_overlap(shape, &key).await,
            None => Ok(()),
        }
    }

    /// Deletes the rows that another server's copy has put under these keys, and notes that there were any.
    pub(crate) async fn free_keys<'a>(
        &mut self,
        shape: &Arc<TableShape>,
        keys: impl Iterator<Item = &'a Key>,
    ) -> Result<(), StatementError> {
        let Some(keys) = ColumnarRows::of_inserted_keys(shape, keys).filter(|_| !shape.at_citus) else { return Ok(()) };
        self.check_inserted_keys(&keys).await?;
        self.run(&delete(&keys), &parameters(&keys, keys.places())).await.map(drop)
    }

    /// A source has inserted a key that the table had already.
    pub(crate) async fn note_overlap(&mut self, shape: &TableShape, key: &Key) -> Result<(), StatementError> {
        if self.writers_of(shape.schema.table) < 2 {
            return Ok(());
        }
        let statement =
            "INSERT INTO untorn.key_overlaps VALUES ($1, $2, pg_catalog.left($3, 200)) ON CONFLICT DO NOTHING";
        if self.is_early {
            // An earlier transaction that is not applied yet may delete the row.
            return Err(not_locked(statement.to_owned()));
        }
        self.are_overlaps_known = false;
        // In ASCII, which every server encoding has.
        let key: String = format!("{key:?}").chars().map(|c| if c.is_ascii() { c } else { '?' }).collect();
        self.run(statement, &[&i64::from(shape.schema.table.0), &shape.schema.name, &key]).await.map(drop)
    }
}

impl Sessions {
    /// The tables in which keys have overlapped, unless they are the same as at the last call.
    pub(crate) async fn changed_overlaps(&mut self) -> Result<Option<TableProblems>, Failure> {
        if self.each().all(|session| session.are_overlaps_known) {
            return Ok(None);
        }
        let mut problems = TableProblems::new();
        for session in self.each() {
            for row in session.query("SELECT name, key FROM untorn.key_overlaps", &[]).await? {
                problems.insert(row.get(0), problem(row.get(0), row.get(1)));
            }
        }
        self.each().for_each(|session| session.are_overlaps_known = true);
        Ok(Some(problems))
    }
}

fn problem(table: &str, key: &str) -> Problem {
    let message = format!(
        "a source server inserted key {key} into table {table} while another had it, so rows may be overwritten or missing"
    );
    Problem::new(Kind::KeyOverlap, message)
        .with_remedy(
            "first see that each key is on one server only, or exclude the table on all servers but one; then copy it again",
        )
        .with_recopy(table)
}
