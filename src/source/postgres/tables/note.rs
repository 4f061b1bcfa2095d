//! How the notes of a source's event triggers change its published [`Tables`].

use super::described::{Described, Tables};
use super::entry::Entry;
use super::new_tables::Rules;
use super::rules::TableRules;
use super::type_parts::Names;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use untorn_capture::triggers::ENTRIES_FORMAT;
use untorn_core::record::HybridTime;
use untorn_core::timeline::{self, Definitions};

pub type Note = timeline::Note<NotedTables>;
pub type Reading = timeline::Reading<Tables>;

/// The tables among a note's units.
pub struct NotedTables {
    pub published: Vec<Arc<Described>>,
    /// The OIDs of those that exist, but are not published.
    pub unpublished: Vec<u32>,
}

/// The circumstances of a [`Reading`].
pub struct ReadingDetails {
    pub rules: Arc<Rules>,
    pub began_at: HybridTime,
    /// The number of the stream's connection before the reading began.
    pub connection: u64,
}

#[derive(Deserialize)]
struct Fields {
    published: Published,
}

#[derive(Deserialize)]
struct Published {
    format: String,
    publication: String,
    entries: Vec<Entry>,
    existing: Vec<u32>,
}

/// Parses a note. Returns `None` if it is malformed, or has another format or publication.
///
/// Also returns `None` if a table has a type such as `regclass`, whose values change when an
/// unrelated object is renamed, or if its name is too long for the replica. A reading reports that.
pub fn parse(json: &[u8], publication: &str, rules: &TableRules) -> Option<Note> {
    Note::parse(json, |Fields { published }| {
        let Published { format, publication: noted_for, mut entries, mut existing } = published;
        if format != ENTRIES_FORMAT
            || noted_for != publication
            || entries.iter().any(Names::are_needed_by)
            || entries.iter().any(|entry| rules.check_name(&entry.namespace, &entry.name).is_err())
        {
            return None;
        }
        for entry in &mut entries {
            entry.apply_rules(rules);
        }
        existing.retain(|oid| entries.iter().all(|entry| entry.oid != *oid));
        let published = entries.into_iter().map(|entry| Described::of_noted(entry, rules));
        Some(NotedTables { published: published.collect(), unpublished: existing })
    })
}

/// Returns the OIDs of all objects that these notes describe.
pub fn units_of(notes: &[Note]) -> BTreeSet<u32> {
    notes.iter().flat_map(|note| &note.units).copied().collect()
}

impl Definitions for Tables {
    type Noted = NotedTables;
    type Details = ReadingDetails;
    /// Each transaction may cost a report and a migration, so the rest of a longer backlog is read
    /// from the catalog at once.
    const NOTED_MAX: usize = 1000;

    fn after(self: &Arc<Self>, notes: &[Note]) -> Option<Arc<Self>> {
        let mut tables = self.replacing([], []);
        for Note { units, contents, .. } in notes {
            // The server is asked why a table that exists has left the publication.
            if contents.unpublished.iter().any(|oid| tables.get(*oid).is_some()) {
                return None;
            }
            tables = tables.replacing(units.iter().copied(), contents.published.iter().cloned());
        }

        // A change of a type can alter the text of existing values. Transactions that began after
        // the note may still have written the old text, which only a reading can account for.
        let has_other_values = tables.newer_than(self).any(|table| {
            self.get(table.entry.oid).is_some_and(|known| {
                known.relation.scope.have_values_changed(&table.relation.scope)
            })
        });
        (!has_other_values).then(|| self.with_units_of(&tables, &units_of(notes)))
    }

    fn dependencies(noted: &NotedTables) -> Vec<u32> {
        let types = noted.published.iter().flat_map(|table| &table.entry.types);
        types.flat_map(|types| types.ids()).collect()
    }

    fn affects_all_units(&self, _: &NotedTables) -> bool {
        false
    }

    fn with_units_of(self: &Arc<Self>, other: &Self, units: &BTreeSet<u32>) -> Arc<Self> {
        // Unchanged tables keep their `Arc`, by which `Tables::newer_than` skips them.
        let changed =
            Vec::from_iter(units.iter().copied().filter(|oid| !self.agrees_on(other, *oid)));
        if changed.is_empty() {
            return Arc::clone(self);
        }
        let described = changed.iter().filter_map(|oid| other.get(*oid)).cloned();
        Arc::new(self.replacing(changed.iter().copied(), described))
    }

    fn is_same(&self, other: &Self) -> bool {
        self.has_same_entries(other)
    }
}
