//! Sends each change to the server that has its source's row, in a table whose key does not
//! determine the server, and that several sources write (rule "colliding keys").
//!
//! The [holders](crate::rows::holders) of a key that several sources have are recorded in
//! `untorn.key_holders` on the first server. If two of them are on one server, that server keeps
//! both [versions](super::shared_keys).

use super::sql::existing_keys;
use crate::error::StatementError;
use crate::rows::changes::{ColumnarRows, TableChanges};
use crate::rows::coalesce::Origin;
use crate::rows::holders::{Holder, Holders};
use crate::sessions::all_servers::Sessions;
use crate::tables::info::TableInfo;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::record::{Key, SourceTabletId};

const READ: &str = "SELECT key, stream, server FROM pg_catalog.unnest($2::bytea[]) AS key
    JOIN untorn.key_holders ON table_id = $1 AND key_hash = pg_catalog.sha256(key)";
const DELETE: &str = "DELETE FROM untorn.key_holders USING pg_catalog.unnest($2::bytea[]) AS key
    WHERE table_id = $1 AND key_hash = pg_catalog.sha256(key)";
const INSERT: &str = "INSERT INTO untorn.key_holders
    SELECT $1, pg_catalog.sha256(key), stream, server
    FROM unnest($2::bytea[], $3::int8[], $4::int8[]) AS holder (key, stream, server)";

/// Stands for an unknown stream in the table's primary key.
const UNKNOWN_STREAM: i64 = -1;

/// The net effect of one stream's writes on where its row of a key is.
#[derive(Default)]
struct Move {
    is_inserted: bool,
    /// The server that had the row.
    from: Option<usize>,
    /// The server that gets the row, or `None` if it is deleted.
    to: Option<usize>,
}

type Moves = BTreeMap<(Key, SourceTabletId), Move>;

fn moves_of(at_servers: &[TableChanges]) -> Moves {
    let mut moves = Moves::new();
    let mut add = |key, origin: &Origin, to: Option<usize>| {
        let entry = moves.entry((key, origin.stream)).or_default();
        entry.is_inserted = origin.is_inserted;
        entry.to = entry.to.or(to);
    };
    for changes in at_servers {
        let puts = changes.puts.iter().map(|rows| (rows, Some(changes.server)));
        for (rows, to) in puts.chain(changes.deletes.iter().map(|rows| (rows, None))) {
            for (key, origin) in rows.keys().zip(&rows.origins) {
                add(key, origin, to);
            }
        }
        for row in &changes.moved {
            add(row.new_key(), &row.origin.unwrap_or_default(), Some(changes.server));
        }
    }
    moves
}

/// Keeps only the deletes of rows that leave this server, and makes inserts of those that arrive.
fn narrow(changes: &mut TableChanges, moves: &Moves) {
    let here = Some(changes.server);
    if let Some(deletes) = changes.deletes.take() {
        let is_needed = |(key, origin): (Key, &Origin)| {
            // The delete of a row that no server has stays, so that the row is reported as missing.
            moves.get(&(key, origin.stream)).is_some_and(|Move { from, to, .. }| {
                *to != here && (*from == here || from.is_none() && origin.must_exist)
            })
        };
        let mask = Vec::from_iter(deletes.keys().zip(&deletes.origins).map(is_needed));
        changes.deletes = mask.contains(&true).then(|| deletes.subset(&mask));
    }

    let mark_arrival = |key: Key, origin: &mut Origin| {
        let from = moves.get(&(key, origin.stream)).and_then(|found| found.from);
        if from.is_some() && from != here {
            origin.is_inserted = true;
            origin.must_exist = false;
        }
    };
    for rows in &mut changes.puts {
        for (key, origin) in Vec::from_iter(rows.keys()).into_iter().zip(&mut rows.origins) {
            mark_arrival(key, origin);
        }
    }
    for row in &mut changes.moved {
        let key = row.new_key();
        if let Some(origin) = &mut row.origin {
            mark_arrival(key, origin);
        }
    }
}

fn as_bytes<'a>(keys: impl IntoIterator<Item = &'a Key>) -> Vec<&'a [u8]> {
    keys.into_iter().map(|key| &key.0[..]).collect()
}

impl Sessions {
    /// Restricts a run's changes to their own sources' rows. Moved rows must already be complete.
    pub(super) async fn locate_rows(
        &mut self,
        tables: &mut [TableChanges],
    ) -> Result<(), StatementError> {
        let table_of = |changes: &TableChanges| changes.info.schema.table;
        for at_servers in tables.chunk_by_mut(|one, next| table_of(one) == table_of(next)) {
            let info = Arc::clone(&at_servers[0].info);
            if info.tracks_holders() {
                let mut moves = moves_of(at_servers);
                self.follow_moves(&info, &mut moves, at_servers[0].truncated).await?;
                at_servers.iter_mut().for_each(|changes| narrow(changes, &moves));
            }
        }
        Ok(())
    }

    /// Records the collisions of copied keys, each of which is about to be written to its server.
    pub(crate) async fn locate_copied_rows(
        &mut self,
        info: &Arc<TableInfo>,
        stream: SourceTabletId,
        keys: Vec<(Key, usize)>,
    ) -> Result<(), StatementError> {
        let insert = |(key, server)| {
            ((key, stream), Move { is_inserted: true, from: None, to: Some(server) })
        };
        let mut moves = keys.into_iter().map(insert).collect();
        self.follow_moves(info, &mut moves, false).await
    }

    /// Returns the holders of those keys that several sources have.
    pub(super) async fn recorded_holders(
        &mut self,
        info: &TableInfo,
        keys: &BTreeSet<Key>,
    ) -> Result<BTreeMap<Key, Holders>, StatementError> {
        let table = i64::from(info.schema.table.0);
        let keys = as_bytes(keys);
        let rows = self.first().query(READ, &[&table, &keys]).await;
        let mut holders: BTreeMap<Key, Holders> = BTreeMap::new();
        for row in rows.map_err(StatementError::at(READ))? {
            let holder = Holder {
                stream: u32::try_from(row.get::<_, i64>("stream")).ok().map(SourceTabletId),
                server: row.get::<_, i64>("server") as usize,
            };
            holders.entry(Key(row.get::<_, Vec<u8>>("key").into())).or_default().0.push(holder);
        }
        Ok(holders)
    }

    /// Finds where each move begins, and records the keys that collide afterward.
    async fn follow_moves(
        &mut self,
        info: &Arc<TableInfo>,
        moves: &mut Moves,
        is_truncated: bool,
    ) -> Result<(), StatementError> {
        let keys: BTreeSet<Key> = moves.keys().map(|(key, _)| key.clone()).collect();
        let Some(rows) = ColumnarRows::from_keys(info, keys.iter(), Origin::default()) else {
            return Ok(());
        };
        let mut holders = self.recorded_holders(info, &keys).await?;
        let recorded: Vec<Key> = holders.keys().cloned().collect();

        let query = existing_keys(&rows);
        let found = join_all(self.iter_mut().map(|one| one.find_rows(&rows, &query))).await;
        for (server, exists) in self.first_error(found)?.into_iter().enumerate() {
            for (key, _) in keys.iter().zip(exists).filter(|(_, exists)| *exists) {
                if recorded.binary_search(key).is_ok() {
                    continue;
                }
                let unknown = Holder { stream: None, server };
                if holders.insert(key.clone(), Holders(vec![unknown])).is_some() {
                    // The collision arose in another way, so nothing says whose rows these are.
                    self.first().note_overlap(info, key).await?;
                }
            }
        }
        if is_truncated {
            holders.clear();
        }

        for ((key, stream), change) in moves {
            let holders = holders.entry(key.clone()).or_default();
            if !change.is_inserted {
                change.from = holders.take(*stream);
            }
            if let Some(server) = change.to {
                holders.add(*stream, server);
            }
        }
        holders.retain(|_, holders| holders.collide());
        self.replace_holders(info, &recorded, &holders).await
    }

    async fn replace_holders(
        &mut self,
        info: &TableInfo,
        outdated: &[Key],
        colliding: &BTreeMap<Key, Holders>,
    ) -> Result<(), StatementError> {
        let table = i64::from(info.schema.table.0);
        let first = self.first();
        if !outdated.is_empty() {
            first.run(DELETE, &[&table, &as_bytes(outdated)]).await?;
        }
        let Some(example) = colliding.keys().next() else { return Ok(()) };
        let mut keys = Vec::new();
        let mut streams = Vec::new();
        let mut servers = Vec::new();
        for (key, holders) in colliding {
            for Holder { stream, server } in &holders.0 {
                keys.push(&key.0[..]);
                streams.push(stream.map_or(UNKNOWN_STREAM, |stream| stream.0.into()));
                servers.push(*server as i64);
            }
        }
        first.run(INSERT, &[&table, &keys, &streams, &servers]).await?;
        first.record_overlap(info, example).await
    }
}
