//! Follows a change of a table's key without a copy.
//!
//! Readers are held until the stream has passed the reading that shows the new key. All rows with
//! earlier keys are therefore in one transaction of the replica, which applies them first
//! (`replica/follow/keys.rs`). That would reorder them with other servers' rows, so a table of
//! several servers is copied.
//!
//! For example, the primary key changes from `(id)` to `(tenant, id)`. Earlier deletes name only
//! `id`, and later inserts may repeat an `id`. So the replica applies the earlier rows, drops the
//! index of the old key, and then applies the later rows (rule "one key at a time").

use super::Coordinator;
use super::binding::all_parts;
use crate::coordinator::log::{Bindings, ChangedKey, PublishedTable, RelationInfo, Scope};
use crate::record::{SourceTabletId, TableId};

impl Coordinator {
    /// If a reading shows a new key that can be followed without a copy, returns the part's logged
    /// scope with that key in it.
    pub(super) fn rekeyed_scope(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
    ) -> Option<String> {
        let state = self.state();
        let known = Scope::parse(state.scope(stream, &table.name));
        let newer = Scope::parse(&table.scope);
        let is_followed = known.is_rekeyed(&newer)
            && known.omitted_operations() == 0
            && self.settled_part(stream, &table.name).is_some()
            && all_parts(state, &table.name).count() == 1
            && !state.removals.has_source_column
            && !self.needs_attention(&table.name);
        is_followed.then(|| known.rekeyed_as(&newer))
    }

    /// Returns the key in a reading, under the replica's column names. The reading's renamed
    /// columns must already be in `bindings`.
    pub(super) fn changed_key(
        &self,
        stream: SourceTabletId,
        table: &PublishedTable,
        bindings: &Bindings,
    ) -> Option<ChangedKey> {
        let numbers = Scope::parse(&table.scope).key()?;
        let columns = table.columns.iter().filter(|column| numbers.contains(&column.number));
        Some(ChangedKey {
            stream,
            base: self.state().table_copy(stream, &table.name)?.visible_base?,
            columns: columns.map(|column| bindings.column(&column.name).to_owned()).collect(),
        })
    }

    /// Returns whether the replica can apply rows with this version's key. Returns `None` if no
    /// change of the key has been followed since the part's copy.
    pub(super) fn accepts_key(
        &self,
        stream: SourceTabletId,
        name: &str,
        (table, version): (TableId, u32),
        info: &RelationInfo,
    ) -> Option<bool> {
        let state = self.state();
        let changed = state.bound.get(name)?.key.as_ref()?;

        // The changed key belongs to one copy of one part. A later copy brings its own key.
        if changed.stream != stream
            || state.table_copy(stream, name)?.visible_base != Some(changed.base)
        {
            return None;
        }

        let is_current = self.bound_key(table, version) == self.copied_key(stream, name);
        let is_changing =
            state.pending_history(stream, name).is_some_and(|history| history.has_new_key);
        if !is_changing {
            return Some(is_current);
        }
        // Until the stream has passed the reading, rows may have an earlier key. They must have
        // committed before the reading, or they might be decided after the hold has ended.
        Some(info.is_key_sent && (is_current || info.is_read))
    }
}
