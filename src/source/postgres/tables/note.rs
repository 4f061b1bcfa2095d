//! Parses the descriptions of published tables in a source's notes.
//!
//! A *note* is a message that an event trigger writes into the WAL after a DDL statement. The
//! trigger runs the same query as `publication_watch`, so the timeline can use a note in place of a
//! reading of the catalog.

use super::described::Described;
use super::entry::Entry;
use super::rules::TableRules;
use super::type_parts::Names;
use serde::Deserialize;
use std::sync::Arc;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::triggers::ENTRIES_FORMAT;

/// The state, after one statement, of the objects that the statement may have changed.
pub struct Note {
    /// The end of the WAL before the trigger described the objects.
    pub began: u64,
    /// The transactions that had committed by then.
    pub snapshot: XidSnapshot,
    /// The OIDs of the objects that the statement may have changed.
    pub units: Vec<u32>,
    /// The published tables among `units`.
    pub tables: Vec<Arc<Described>>,
    /// The tables among `units` that exist, whether or not they are published.
    pub existing: Vec<u32>,
}

/// The fields of a note's JSON that are needed here.
#[derive(Deserialize)]
struct Json {
    began: String,
    snapshot: String,
    units: Vec<u32>,
    published: Option<Published>,
}

#[derive(Deserialize)]
struct Published {
    format: String,
    publication: String,
    entries: Vec<Entry>,
    existing: Vec<u32>,
}

impl Note {
    /// Parses a note. Returns `None` if it is malformed, or has another format or publication.
    ///
    /// Also returns `None` if a table has a type such as `regclass`, whose values change when an
    /// unrelated object is renamed.
    pub fn parse(json: &[u8], publication: &str, rules: &TableRules) -> Option<Self> {
        let Json { began, snapshot, units, published } = serde_json::from_slice(json).ok()?;
        let Published { format, publication: noted_for, entries, existing } = published?;
        if format != ENTRIES_FORMAT
            || noted_for != publication
            || entries.iter().any(Names::are_needed_by)
        {
            return None;
        }
        let describe = |entry| Described::of_noted(entry, rules);
        Some(Self {
            began: parse_lsn(&began)?,
            snapshot: XidSnapshot::parse(&snapshot)?,
            units,
            tables: entries.into_iter().map(describe).collect(),
            existing,
        })
    }

    /// Whether the note says that this table exists, but is not published.
    pub fn lacks(&self, oid: u32) -> bool {
        self.existing.contains(&oid) && self.tables.iter().all(|table| table.entry.oid != oid)
    }

    /// Whether a change of these objects could make the note outdated.
    pub fn depends_on(&self, units: &[u32]) -> bool {
        let types = self.tables.iter().flat_map(|table| &table.entry.types);
        let mut used = self.units.iter().copied().chain(types.flat_map(|types| types.ids()));
        used.any(|oid| units.contains(&oid))
    }
}
