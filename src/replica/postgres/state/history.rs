//! Queries over the switches and alterations that the staging store has recorded.
//!
//! A *part* is a table's rows from one stream. A *switch* either makes a copy of a part visible, or
//! hides the part. In the first case the switch has a *base*, the time that identifies the copy. An
//! *alteration* changes a table without a copy.

use super::sources::KnownSources;
use super::table_parts::PartSwitch;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_core::coordinator::{Alteration, Step};
use untorn_core::mvcc::SwitchAt;
use untorn_core::record::{LogPosition, SourceTabletId, TableId};
use untorn_store::staging::Staging;

/// The log positions `(from, to)` that one server transaction applies. `from` is exclusive, and
/// `to` is inclusive.
pub(crate) type Span = (LogPosition, LogPosition);

/// Answers which copies and alterations the tables have within a span of the transaction log.
pub(crate) struct TableHistory {
    staging: Arc<dyn Staging>,
    sources: Arc<KnownSources>,
}

impl TableHistory {
    pub(crate) fn new(staging: &Arc<dyn Staging>, sources: &Arc<KnownSources>) -> Self {
        Self { staging: Arc::clone(staging), sources: Arc::clone(sources) }
    }

    /// Returns the copies after `after` that contain only keys (rule "only keys"), each with the
    /// position of its switch. Copies that are already durable on the server may be missing from
    /// the result.
    pub(crate) fn key_copies(
        &self,
        after: LogPosition,
    ) -> BTreeSet<(TableId, SourceTabletId, LogPosition)> {
        let mut copies = BTreeSet::new();
        for (position, Alteration { table, steps, .. }) in
            self.staging.alterations(after, LogPosition(u64::MAX))
        {
            for step in steps {
                if let Step::KeepKeys { streams, .. } = step {
                    copies.extend(streams.into_iter().map(|stream| (table, stream, position)));
                }
            }
        }
        copies
    }

    /// Returns all switches, except those of [`Self::key_copies`].
    pub(crate) fn row_switches(
        &self,
        after: LogPosition,
    ) -> Vec<(TableId, SourceTabletId, SwitchAt)> {
        let key_copies = self.key_copies(after);
        let mut switches = self.staging.switches();
        switches.retain(|(table, stream, switch)| {
            !key_copies.contains(&(*table, *stream, switch.position))
        });
        switches
    }

    /// Returns the tables that keep none of their rows through a span, because each part of a live
    /// stream is copied again or hidden.
    pub(crate) fn replaced_tables(&self, (from, to): Span) -> BTreeSet<TableId> {
        // A part's switches come oldest first, so its last switch up to `to` decides.
        let mut keeps_rows = BTreeMap::new();
        for (table, stream, switch) in self.row_switches(from) {
            if switch.position <= to {
                let is_earlier_copy = switch.base.is_some() && switch.position <= from;
                keeps_rows.insert((table, stream), is_earlier_copy);
            }
        }

        let live = &self.sources.current().live;
        let mut tables: BTreeSet<TableId> = keeps_rows.keys().map(|(table, _)| *table).collect();
        for ((table, stream), keeps) in keeps_rows {
            if keeps && live.contains(&stream) {
                tables.remove(&table);
            }
        }
        tables
    }

    /// Whether copies replace all rows of a table after its last alteration.
    pub(crate) fn is_copied_since_altered(&self, table: TableId) -> bool {
        let end = LogPosition(u64::MAX);
        let alterations = self.staging.alterations(LogPosition(0), end);
        let last = alterations.iter().rfind(|(_, alteration)| alteration.table == table);
        let before = last.map_or(0, |(position, _)| position.0.saturating_sub(1));
        self.replaced_tables((LogPosition(before), end)).contains(&table)
    }

    /// Returns the alterations within a span that change more than the mappings.
    pub(crate) fn alterations_with_steps(
        &self,
        (from, to): Span,
    ) -> Vec<(LogPosition, Alteration)> {
        let mut alterations = self.staging.alterations(from, to);
        alterations.retain(|(_, alteration)| !alteration.steps.is_empty());
        alterations
    }

    /// Returns the dropped tables whose names other tables take within a span.
    pub(crate) fn displaced_tables(&self, (from, to): Span) -> BTreeSet<TableId> {
        let mut alterations = self.staging.alterations(from, to);
        alterations.retain(|(_, alteration)| alteration.gives_up_name());
        alterations.iter().map(|(_, alteration)| alteration.table).collect()
    }

    /// Returns the parts that have a [`Step::DeleteRows`] within a span.
    pub(crate) fn deleted_parts(&self, (from, to): Span) -> Vec<(TableId, SourceTabletId)> {
        let mut parts = Vec::new();
        for (_, Alteration { table, steps, .. }) in self.staging.alterations(from, to) {
            for step in steps {
                if let Step::DeleteRows { stream } = step {
                    parts.push((table, stream));
                }
            }
        }
        parts
    }

    /// Whether the first cut will rename an enum label. A value that is loaded before then could
    /// get another meaning.
    pub(crate) fn will_rename_labels(&self) -> bool {
        let alterations = self.staging.alterations(LogPosition(0), LogPosition(u64::MAX));
        let mut steps = alterations.iter().flat_map(|(_, alteration)| &alteration.steps);
        steps.any(|step| matches!(step, Step::RenameLabel { .. }))
    }

    /// Whether the transaction leader has asked that this copy replace only the rows that have its
    /// keys. See `copies::reconcile`.
    pub(crate) fn is_upsert(&self, part: PartSwitch) -> bool {
        let before = LogPosition(part.position.0.saturating_sub(1));
        let alterations = self.staging.alterations(before, part.position);
        let own = alterations.iter().filter(|(_, alteration)| alteration.table == part.table);
        let mut steps = own.flat_map(|(_, alteration)| &alteration.steps);
        steps.any(|step| matches!(step, Step::Upsert { stream, .. } if *stream == part.stream))
    }
}
