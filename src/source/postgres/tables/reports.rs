//! Turns what the `reporter` finds due into reports for the transaction leader, and tells the
//! stream what the last one contained.
//!
//! A *report* lists all replicated tables. The stream compares each RELATION message with the last
//! report, to find out whether the leader already knows the table in that form.

use super::column_watch::ColumnWatch;
use super::described::Tables;
use super::new_tables::NewTables;
use super::reporter::{Due, Reporter, Saved};
use super::schema_watch::SchemaWatch;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use untorn_api::source::publication::{RecordChanges, Report};
use untorn_core::definition::TableDefinition;
use untorn_core::record::OpId;

/// The state of the published tables that a source shares with its stream.
#[derive(Default)]
pub struct Reports {
    reporter: Mutex<Reporter>,
    pub columns: ColumnWatch,
    pub new_tables: NewTables,
    pub schemas: SchemaWatch,
    /// The tables of the last report.
    last: Mutex<Option<Arc<Tables>>>,
    /// What will have been saved once the last result of [`Self::unsaved`] is durable.
    saving: Mutex<Option<Saved>>,
}

impl Reports {
    pub fn reporter(&self) -> MutexGuard<'_, Reporter> {
        self.reporter.lock()
    }

    pub fn last_definitions(&self) -> Option<Arc<[TableDefinition]>> {
        let last = self.last.lock().clone()?;
        Some(last.definitions())
    }

    /// Builds the report of these tables, and remembers it as the last one.
    pub fn make(&self, Due { tables, created, until, reading }: Due) -> Report {
        let before = self.last.lock().replace(Arc::clone(&tables)).unwrap_or_default();
        let rules = reading.as_ref().map(|reading| &*reading.details.rules);
        let new = self.new_tables.update(&tables, rules, &created);
        self.schemas.note_report(&tables, until);
        self.columns
            .note_published(tables.newer_than(&before).map(|table| &table.relation.relation));
        self.columns.retain(tables.iter().map(|table| table.entry.oid));

        // The leader does not copy a table that is marked as new.
        let mut published = tables.published();
        for table in &mut published {
            table.is_new = new.contains(&table.relation);
        }
        Report {
            tables: published,
            definitions: Some(tables.definitions()),
            until: OpId::end_of_term(until),
            read_at: reading.map(|reading| reading.details.began_at),
        }
    }

    /// Returns the changes that bring the saved tables up to date, or `None` if there are none.
    pub fn unsaved(&self) -> Option<RecordChanges> {
        let reporter = self.reporter();
        if !reporter.has_unsaved() {
            return None;
        }
        let (changes, saved) = reporter.unsaved();
        *self.saving.lock() = Some(saved);
        Some(changes)
    }

    /// Records that the last result of `unsaved` is durable.
    pub fn on_saved(&self) {
        let saved = self.saving.lock().take();
        if let Some(saved) = saved {
            self.reporter().on_saved(saved);
        }
    }
}
