//! Removals of rows without a key that are owed. `operations/removal.rs` has the rule.

use super::copies::{TablePart, part_of};
use super::keyspace::scan;
use super::lookup::Lookup;
use crate::limits::REMOVAL_HINTS_MAX;
use crate::record::{HybridTime, SourceTabletId, TableId};
use crate::tablet::keys::{self, KeyKind};
use crate::tablet::store::{Space, Store, StoreBatch};
use crate::tablet::{Result, TabletError};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;

/// What is known in memory of removals.
#[derive(Default, Debug)]
pub(crate) struct Removals {
    /// How many are owed, by table and stream; none of them is zero.
    owed: BTreeMap<TablePart, u64>,
    /// The row of each content that was removed last. Those before it are mostly gone: without this, removing many
    /// identical rows one by one would look at every one that is gone already.
    last: FxHashMap<(TableId, Vec<u8>), Vec<u8>>,
}

impl Removals {
    pub(crate) fn recover<S: Store>(store: &S) -> Result<Self> {
        let mut removals = Self::default();
        for entry in scan(store, KeyKind::Owed) {
            removals.owe(part_of(entry?.0.as_ref())?.0);
        }
        Ok(removals)
    }

    pub(crate) fn owe(&mut self, part: TablePart) {
        *self.owed.entry(part).or_default() += 1;
    }

    pub(crate) fn owes(&self, part: TablePart) -> bool {
        self.owed.contains_key(&part)
    }

    /// Refuses a stream that removed a row which is not here.
    pub(crate) fn check<S: Store>(&self, lookup: &Lookup<'_, S>, stream: SourceTabletId) -> Result {
        let owed = self.owed.keys().find(|(table, of)| *of == stream && !lookup.may_come((*table, stream)));
        let Some((table, _)) = owed else { return Ok(()) };
        let name = lookup.schemas.name(*table);
        Err(TabletError::Refused(format!(
            "stream {stream} removed a row of table {name}, which has no primary key, and no such row is here: a column of \
             it came and went in between, or rows were lost; untorn recopy --table {name} copies it anew, and the stream goes on"
        ).into()))
    }

    /// The key of a row of this content that is there at a time.
    pub(crate) fn standing<S: Store>(
        &mut self,
        lookup: &Lookup<'_, S>,
        part: TablePart,
        content: &[u8],
        at: HybridTime,
    ) -> Result<Option<Vec<u8>>> {
        let (first, below) = keys::content_versions(part.0, content);
        let hint = (part.0, content.to_vec());
        let last = self.last.get(&hint).map(|last| keys::past_row(part.0, last));
        let mut found = None;
        if let Some(from) = &last {
            found = lookup.first_standing(part, from, &below, at)?;
        }
        if found.is_none() {
            found = lookup.first_standing(part, &first, &below, at)?;
        }
        if let Some(found) = &found {
            if self.last.len() >= REMOVAL_HINTS_MAX {
                self.last.clear();
            }
            self.last.insert(hint, found.clone());
        }
        Ok(found)
    }

    /// What readers see of a stream's part of the table is another copy from here on: nothing is owed to it.
    pub(crate) fn forget_part<S: Store>(&mut self, store: &S, batch: &mut StoreBatch, part: TablePart) -> Result {
        if !self.owes(part) {
            return Ok(());
        }
        let (from, below) = keys::all_owed(part);
        self.forget(store, batch, part, &from, &below)
    }

    pub(crate) fn forget<S: Store>(
        &mut self,
        store: &S,
        batch: &mut StoreBatch,
        of: TablePart,
        from: &[u8],
        below: &[u8],
    ) -> Result {
        for entry in store.scan(Space::Undecided, from, below) {
            batch.delete(Space::Undecided, entry?.0.as_ref().to_vec());
            self.settled_one(of);
        }
        Ok(())
    }

    pub(crate) fn settled_one(&mut self, of: TablePart) {
        if let Some(owed) = self.owed.get_mut(&of) {
            *owed -= 1;
            if *owed == 0 {
                self.owed.remove(&of);
            }
        }
    }
}
