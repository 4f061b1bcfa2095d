//! The state machine for tables. It takes a source's description of a table, and answers with a
//! `Verdict`: keep the rows, alter the table, or copy it for a reason.
//!
//! A description is either a *reading* of a server's catalog, or a stream's list of columns before
//! its rows. This machine knows nothing about transactions, and of a copy only how far it has come
//! (`PartStatus`). It changes no state itself: `parts` acts on a verdict, and logs its items.
//!
//! | subject | files |
//! |---|---|
//! | the descriptions | `published`, `scope`, `text_forms`, `traces`, `distribution` |
//! | the state | `state`, `mapping`, `history`, `labels` |
//! | the answers | `verdict`, `alteration` |
//! | judging a reading | `renaming`, then `reading` with `columns/`, `relabeling` and `keys` |
//! | judging a stream's or a copy's columns | `sent`, `attribution` |

mod alteration;
mod attribution;
mod backfill;
mod columns;
mod distribution;
mod history;
mod keys;
mod labels;
mod mapping;
mod published;
mod reading;
mod relabeling;
mod renaming;
mod scope;
mod sent;
mod state;
mod text_forms;
mod traces;
mod verdict;

pub use alteration::{Alteration, Step};
pub use distribution::Distribution;
pub use history::{ColumnHistory, DropNote, MigrationWindow};
pub use labels::{Labels, Shape};
pub use mapping::{
    Attribute, ChangedKey, ColumnId, Fill, MappedColumn, Mappings, TableMapping, TableNames,
};
pub use published::{
    ColumnDetails, CopiedRelation, OldValue, PassedDrops, PublishedColumn, PublishedTable,
    RelationInfo,
};
pub use scope::{File, Scope};
pub use state::{TableItem, Tables};
pub use text_forms::{CompositeForm, EnumForm, TextForms};
pub use traces::{OwnedRow, Storage, Traces};

pub(super) use reading::Reading;
pub(super) use renaming::Renames;
pub(super) use state::{SourceTable, Table};
pub(super) use verdict::{CopyNeed, Damage, Obstacle, Reason, Search, Verdict};

use crate::record::{HybridTime, OpId, SourceTabletId};

/// How far the copy of one server's rows of a table has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Progress {
    Requested,
    Begun,
    /// The replica has the rows, and only their keys are being read again.
    ReadingKeys,
    Complete,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PartStatus {
    pub(super) progress: Progress,
    /// Whether the copy reads nothing, because the stream carries all rows of a new table.
    pub(super) is_empty_copy: bool,
    pub(super) has_joined: bool,
    pub(super) visible_base: Option<HybridTime>,
    /// Whether any copy of it has ever been visible.
    pub(super) was_visible: bool,
}

/// All that this machine asks of the others.
pub(super) trait Surroundings {
    /// Returns the position that a stream has reached, or `None` if it has left.
    fn stream_head(&self, stream: SourceTabletId) -> Option<OpId>;
    fn part(&self, stream: SourceTabletId, table: &str) -> Option<PartStatus>;
    /// Whether an operator may have to act on a table, under this name.
    fn needs_attention(&self, table: &str) -> bool;
}

/// What the replica is able to do.
#[derive(Clone, Copy, Debug)]
pub(super) struct Abilities {
    /// Whether it follows the sources' schemas.
    pub(super) follows: bool,
    /// Whether it is a server that has its first cut, and so has tables to alter.
    pub(super) has_tables: bool,
    pub(super) changes_keys: bool,
    pub(super) backfills: bool,
    pub(super) renames_labels: bool,
}

/// Judges descriptions against the current state.
pub(super) struct Judge<'a> {
    pub(super) tables: &'a Tables,
    pub(super) others: &'a dyn Surroundings,
    pub(super) replica: Abilities,
}

impl<'a> Judge<'a> {
    /// Returns a table at each server whose stream has not left.
    fn sources(&self, table: &str) -> impl Iterator<Item = (SourceTabletId, &'a SourceTable)> {
        self.tables
            .sources_of(table)
            .filter(|(stream, _)| self.others.stream_head(*stream).is_some())
    }

    fn progress(&self, stream: SourceTabletId, table: &str) -> Progress {
        self.others.part(stream, table).map_or(Progress::Requested, |part| part.progress)
    }

    /// Whether a table's columns are identified by their attribute numbers. Otherwise a column is
    /// its name, and a change of names needs a copy.
    fn numbers_columns(&self, table: &str) -> bool {
        self.replica.follows
            && self.sources(table).all(|(_, source)| !source.is_read() || source.scope().is_plain())
    }

    /// Whether the replica has the table, and can alter it. Before its first copy, that copy gives
    /// it its definition.
    fn can_alter(&self, table: &str) -> bool {
        let mut parts =
            self.tables.sources_of(table).filter_map(|(stream, _)| self.others.part(stream, table));
        self.replica.has_tables && self.numbers_columns(table) && parts.any(|part| part.was_visible)
    }

    fn has_passed(&self, stream: SourceTabletId, window: &MigrationWindow) -> bool {
        self.others.stream_head(stream).is_none_or(|head| head >= window.until)
    }

    /// Returns a table's history without the migrations that its stream has passed.
    fn current_history(&self, stream: SourceTabletId, source: &SourceTable) -> ColumnHistory {
        let mut history = source.history.clone();
        if self.has_passed(stream, &history.window) {
            history.window = MigrationWindow::default();
            history
                .drop_notes
                .retain(|number, _| !source.scope().traces.dropped_columns.contains(number));
        }
        history
    }
}
