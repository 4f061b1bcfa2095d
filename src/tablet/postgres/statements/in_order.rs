//! Tables whose triggers or rules fire here: an update of the source's is an update, an insert an insert, each of them once and in
//! its order. Which rows are there is asked ahead, for as many changes as do not touch what is asked; then these go to the server
//! one behind the other, and nobody waits for an answer in between.

use super::change::PutMode;
use super::sql::{delete, insert, parameters, present, same_key, update};
use crate::postgres::Failure;
use crate::postgres::raw::{RawText, given};
use crate::record::{Key, TableId};
use crate::tablet::postgres::error::StatementError;
use crate::tablet::postgres::rows::changes::{ColumnarRows, TableChanges};
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::sessions::session::ReplicaSession;
use futures::future::join_all;
use rustc_hash::FxHashSet;
use std::collections::{BTreeSet, VecDeque};
use tokio_postgres::Statement;
use tokio_postgres::types::ToSql;

/// Changes that are on their way together.
const AT_ONCE: usize = 1_024;

/// What is done to a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RowAction {
    Insert,
    Update,
    Delete,
}

/// A statement over one row.
struct RowStatement<'a> {
    act: RowAction,
    rows: &'a ColumnarRows,
    /// The row must be there: some of its cells were not sent.
    is_patch: bool,
}

impl<'a> RowStatement<'a> {
    fn sql(&self) -> String {
        match self.act {
            RowAction::Insert => insert(self.rows, false),
            RowAction::Update => update(self.rows),
            RowAction::Delete => delete(self.rows),
        }
    }

    fn parameters(&self) -> Vec<&'a (dyn ToSql + Sync)> {
        match self.act {
            RowAction::Delete => parameters(self.rows, self.rows.shape.key.iter().copied()),
            RowAction::Insert | RowAction::Update => parameters(self.rows, self.rows.places()),
        }
    }

    /// Whether its statement is that of another one.
    fn is_like(&self, other: &Self) -> bool {
        self.act == other.act && self.rows.is_like(other.rows)
    }
}

impl Sessions {
    /// Carries out changes one by one.
    pub(crate) async fn change_in_order(
        &mut self,
        single: Vec<TableChanges>,
        puts: PutMode,
    ) -> Result<(), StatementError> {
        if puts == PutMode::Replace && !single.is_empty() {
            // Values that move between rows meet on their way, and are looked at before the commit.
            let statement = "SET CONSTRAINTS ALL DEFERRED";
            let deferred = self.text(statement).await;
            deferred.map_err(|failure| StatementError { failure, statement: statement.to_owned() })?;
        }
        let mut rest = VecDeque::from(single);
        while !rest.is_empty() {
            let many = if puts == PutMode::Replace { 1 } else { apart(rest.iter()) };
            let mut now: Vec<TableChanges> = rest.drain(..many).collect();
            self.complete(&mut now).await?;
            let now = self.by_server(now);
            let done = join_all(self.each().zip(now).map(|(session, now)| session.change_each(now, puts))).await;
            self.all_done(done)?;
        }
        Ok(())
    }
}

impl ReplicaSession {
    async fn change_each(&mut self, mut changes: Vec<TableChanges>, puts: PutMode) -> Result<(), StatementError> {
        for change in &mut changes {
            if change.truncated {
                self.note_writers(&change.shape, &BTreeSet::new(), true).await?;
                self.run(&format!("DELETE FROM {}", change.shape.rows), &[]).await?;
            }
            for rows in &change.removes {
                self.remove(rows).await?;
            }
            let moved = std::mem::take(&mut change.moved);
            change.puts.extend(moved.first().and_then(|first| ColumnarRows::of_moved(&first.shape, &moved)));
            self.keep_same(change).await?;
        }
        let keyed = changes.iter().flat_map(|change| &change.puts).filter(|rows| !rows.shape.key.is_empty());
        let keyed: Vec<_> = keyed.collect();
        let is_there = self.are_there(&keyed).await?;
        for (rows, _) in keyed.iter().zip(&is_there).filter(|(rows, is_there)| **is_there && rows.inserted == [true]) {
            self.check_inserted_keys(rows).await?;
        }
        let mut is_there = is_there.into_iter();
        let mut all = Vec::with_capacity(changes.len());
        for TableChanges { deletes, puts: rows, patches, .. } in &changes {
            let one = |act, rows| RowStatement { act, rows, is_patch: false };
            let gone = deletes.iter().map(|rows| one(RowAction::Delete, rows));
            let put = rows.iter().map(|rows| {
                let is_update = !rows.shape.key.is_empty() && is_there.next().unwrap_or_default();
                one(if is_update { RowAction::Update } else { RowAction::Insert }, rows)
            });
            let patched = patches.iter().map(|rows| RowStatement { is_patch: true, ..one(RowAction::Update, rows) });
            // A row under another key than before may hold what is unique: the second time the old one goes first.
            if puts == PutMode::Replace {
                all.extend(gone.chain(put).chain(patched));
            } else {
                all.extend(put.chain(patched).chain(gone));
            }
        }
        let found = self.run_each(&all).await?;
        let is_missing =
            |one: &RowStatement<'_>, found: u64| one.is_patch && found == 0 && !one.rows.shape.may_lack_rows();
        let missing = all.iter().zip(found).find(|(one, found)| is_missing(one, *found));
        match missing {
            Some((one, _)) => Err(self.missing_row(one.rows, one.sql()).await),
            None => Ok(()),
        }
    }

    /// A key that is written otherwise and means the same is that of one row, which stays.
    async fn keep_same(&mut self, change: &mut TableChanges) -> Result<(), StatementError> {
        let (Some(old), Some(new)) = (&change.deletes, change.puts.first()) else { return Ok(()) };
        if change.shape.loose.is_empty() {
            return Ok(());
        }
        let keys = [old, new].into_iter().filter_map(|rows| rows.keys().next()?.columns()).flatten();
        let texts: Vec<RawText> = keys.map(RawText).collect();
        let statement = same_key(&change.shape);
        let found = self.query(&statement, &given(&texts)).await;
        if !found.map_err(|failure| StatementError { failure, statement })?.is_empty() {
            change.deletes = None;
        }
        Ok(())
    }

    /// Whether each of these rows is there, asked once for all that are alike.
    async fn are_there(&mut self, all: &[&ColumnarRows]) -> Result<Vec<bool>, StatementError> {
        let mut there = Vec::with_capacity(all.len());
        for alike in all.chunk_by(|one, next| one.is_like(next)) {
            let mut found = vec![false; alike.len()];
            let keys = ColumnarRows::keys_of(alike).ok_or_else(|| StatementError {
                failure: Failure::lost("a key is too long"),
                statement: String::new(),
            })?;
            let statement = present(&keys);
            let rows = self.query(&statement, &parameters(&keys, keys.places())).await;
            for row in rows.map_err(|failure| StatementError { failure, statement })? {
                let number: i64 = row.get(0);
                if let Some(found) = usize::try_from(number - 1).ok().and_then(|number| found.get_mut(number)) {
                    *found = true;
                }
            }
            there.extend(found);
        }
        Ok(there)
    }

    /// Runs statements one behind the other, and answers how many rows each of them found.
    async fn run_each(&mut self, all: &[RowStatement<'_>]) -> Result<Vec<u64>, StatementError> {
        let refused = |failure: Failure, one: &RowStatement<'_>| StatementError { failure, statement: one.sql() };
        let mut prepared: Vec<(Statement, _)> = Vec::with_capacity(all.len());
        for (place, one) in all.iter().enumerate() {
            let before = place.checked_sub(1).filter(|&before| all[before].is_like(one));
            let statement = match before {
                // To write it down takes longer than to run it.
                Some(before) => prepared[before].0.clone(),
                None => self.prepared(&one.sql()).await.map_err(|failure| refused(failure, one))?,
            };
            prepared.push((statement, one.parameters()));
        }
        let answers = self.sql.execute_each(&prepared).await;
        let answers = answers.map_err(|failure| StatementError { failure, statement: String::new() })?;
        answers.into_iter().zip(all).map(|(answer, one)| answer.map_err(|failure| refused(failure, one))).collect()
    }
}

/// How many of these changes can be looked at together: none of them needs to know a row that one before it touches.
fn apart<'a>(changes: impl Iterator<Item = &'a TableChanges>) -> usize {
    let mut touched: FxHashSet<(TableId, Key)> = FxHashSet::default();
    // Tables whose keys may be written otherwise and mean the same: which of them a deleted row had is not known here.
    let mut gone: FxHashSet<TableId> = FxHashSet::default();
    let mut many = 0;
    for TableChanges { shape, truncated, moved, deletes, removes, puts, patches, .. } in changes.take(AT_ONCE) {
        if *truncated || !removes.is_empty() {
            return many.max(1);
        }
        if shape.key.is_empty() {
            many += 1;
            continue;
        }
        if gone.contains(&shape.schema.table) && !(puts.is_empty() && moved.is_empty()) {
            return many;
        }
        if deletes.is_some() && !shape.loose.is_empty() {
            gone.insert(shape.schema.table);
        }
        let place = |key: Key| (shape.schema.table, key);
        let from = moved.iter().map(|row| Key::from_columns(row.from.iter().map(Vec::as_slice)));
        let to = moved.iter().map(|row| {
            let cells = row.shape.key.iter().map(|&place| row.cells.get(place).cloned().flatten().flatten());
            Key::from_columns(cells.map(Option::unwrap_or_default).collect::<Vec<_>>().iter().map(Vec::as_slice))
        });
        let asked: Vec<_> = puts.iter().flat_map(ColumnarRows::keys).chain(from).chain(to).map(place).collect();
        if asked.iter().any(|key| touched.contains(key)) {
            return many;
        }
        touched.extend(asked);
        touched.extend(deletes.iter().chain(patches).flat_map(ColumnarRows::keys).map(place));
        many += 1;
    }
    many
}
