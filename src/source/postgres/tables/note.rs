//! The entries of published tables in a source's notes. The trigger runs the query with which
//! `publication_watch` reads them.

use super::described::Described;
use super::entry::Entry;
use super::rules::TableRules;
use super::type_parts::Names;
use serde::Deserialize;
use std::sync::Arc;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::triggers::entries_format;

/// What one statement has left of the objects that it may have changed.
pub struct Note {
    /// The end of the WAL, and the transactions that had committed, before they were described.
    pub began: u64,
    pub snapshot: XidSnapshot,
    /// The OIDs of those objects.
    pub units: Vec<u32>,
    /// The published tables among them.
    pub tables: Vec<Arc<Described>>,
    /// The tables among them that exist, whether or not they are published.
    pub existing: Vec<u32>,
}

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
    /// Parses a note. Returns `None` if its entries have another format or publication, or if a
    /// table has values that name objects, because a change of any object could alter those.
    pub fn parse(json: &[u8], publication: &str, rules: &TableRules) -> Option<Self> {
        let Json { began, snapshot, units, published } = serde_json::from_slice(json).ok()?;
        let Published { format, publication: noted_for, entries, existing } = published?;
        if format != entries_format()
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

    /// Whether it says that this table exists, and is not published.
    pub fn lacks(&self, oid: u32) -> bool {
        self.existing.contains(&oid) && self.tables.iter().all(|table| table.entry.oid != oid)
    }

    /// Whether it may describe something differently than it would after a change of these objects.
    pub fn depends_on(&self, units: &[u32]) -> bool {
        let types = self.tables.iter().flat_map(|table| &table.entry.types);
        let mut used = self.units.iter().copied().chain(types.flat_map(|types| types.ids()));
        used.any(|oid| units.contains(&oid))
    }
}
