//! Saves and restores the tables, so that a new process knows them as of its checkpoint. There is
//! one record for each table, and a header with the place in the server's history.
//!
//! The records are saved after the transaction leader has acted on the tables, so a crash may leave
//! older ones. Whoever restores them must therefore compare the tables with the transaction log.

use super::Reporter;
use crate::postgres::tables::described::{Described, Tables};
use crate::postgres::tables::entry::Entry;
use crate::postgres::tables::rules::TableRules;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use untorn_api::source::publication::RecordChanges;
use untorn_capture::triggers::ENTRIES_FORMAT;
use untorn_core::timeline::Place;
use untorn_pg_client::catalog_changes::Summary;

/// The key of the [`Header`]. The others are the tables' OIDs.
const HEADER: u64 = u64::MAX;

/// The record that makes the tables' records usable.
#[derive(Serialize, Deserialize)]
struct Header {
    /// The format of the entries, which may differ between versions of untorn.
    format: String,
    server: String,
    place: Place,
    /// `None` unless a reading has shown the same tables.
    #[serde(default)]
    read_at: Option<Version>,
}

/// Everything that the tables of a reading depend on.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Version {
    /// The publication's name, and the rules that affect the entries.
    pub selection: String,
    pub catalog: Summary,
}

/// The tables that a reading of the catalog has shown.
#[derive(Clone)]
pub struct ReadTables {
    pub version: Version,
    pub tables: Arc<Tables>,
}

/// What has been saved, so that the next save writes only the differences.
#[derive(Clone, Default)]
pub struct Saved {
    /// See [`Reporter::changes`]. It is `None` if no header is saved.
    changes: Option<u64>,
    tables: Arc<Tables>,
    /// The keys of records that could not be used.
    others: BTreeSet<u64>,
    version: Option<Version>,
}

impl Saved {
    /// Returns the changes that turn the saved tables' records into those of `tables`.
    fn changes_to(&self, tables: &Tables) -> RecordChanges {
        let mut changes = RecordChanges::new();
        let saved_keys = self.tables.iter().map(|table| u64::from(table.entry.oid));
        for key in saved_keys.chain(self.others.iter().copied()) {
            // The header's key is too large for an OID, so it is never deleted here.
            let is_gone = u32::try_from(key).is_ok_and(|oid| tables.get(oid).is_none());
            if is_gone {
                changes.push((key, None));
            }
        }

        for table in tables.newer_than(&self.tables) {
            // Equality of entries ignores some values that are part of the scope.
            let is_saved = self.tables.get(table.entry.oid).is_some_and(|saved| {
                saved.entry == table.entry && saved.relation.scope == table.relation.scope
            });
            if !is_saved {
                changes.push((table.entry.oid.into(), to_record(&table.entry)));
            }
        }
        changes
    }
}

/// Returns the contents of these records, or `None` if the header is missing, the format is another
/// one, or any record is unreadable.
fn parse(records: &BTreeMap<u64, Bytes>, rules: &TableRules) -> Option<(Header, Arc<Tables>)> {
    let header: Header = serde_json::from_slice(records.get(&HEADER)?).ok()?;
    if header.format != ENTRIES_FORMAT {
        return None;
    }

    let mut described = Vec::new();
    for (_, record) in records.range(..HEADER) {
        let entry: Entry = serde_json::from_slice(record).ok()?;
        described.push(Described::of_noted(entry, rules));
    }
    let tables = Arc::new(Tables::default().replacing([], described));
    Some((header, tables))
}

fn to_record(value: &impl Serialize) -> Option<Bytes> {
    serde_json::to_vec(value).ok().map(Bytes::from)
}

impl Reporter {
    /// Makes the reporter use notes from now on, starting with the tables in these records. Returns
    /// those tables, or `None` if the records are unusable.
    pub fn restore(
        &mut self,
        records: &BTreeMap<u64, Bytes>,
        rules: &TableRules,
    ) -> Option<Arc<Tables>> {
        self.follows_notes = true;
        self.forget();

        // If the records are unusable, the next save needs their keys to delete them.
        self.saved = Saved { others: records.keys().copied().collect(), ..Saved::default() };
        let (Header { server, place, read_at: version, .. }, tables) = parse(records, rules)?;
        self.follow_server(&server);
        self.add_unreported(place.end);
        self.timeline.restore(Some(Arc::clone(&tables)), place);
        self.read =
            version.clone().map(|version| ReadTables { version, tables: Arc::clone(&tables) });
        self.saved = Saved {
            changes: Some(self.changes),
            tables: Arc::clone(&tables),
            others: BTreeSet::new(),
            version,
        };
        Some(tables)
    }

    /// Whether the saved records are outdated.
    pub fn has_unsaved(&self) -> bool {
        self.saved.changes != self.is_current().then_some(self.changes)
            || self.saved.version != self.version()
    }

    /// Returns the version of the catalog that has the current tables, if a reading has shown one.
    fn version(&self) -> Option<Version> {
        let read = self.read.as_ref()?;
        self.current()?.has_same_entries(&read.tables).then(|| read.version.clone())
    }

    /// Returns how the records must change, and what to pass to [`Self::on_saved`] afterward.
    pub fn unsaved(&self) -> (RecordChanges, Saved) {
        // Tables that are not current must not be restored. Deleting the header is enough for that,
        // and most of the other records will be needed again.
        let Some(tables) = self.current() else {
            return (
                vec![(HEADER, None)],
                Saved { changes: None, version: None, ..self.saved.clone() },
            );
        };

        let mut changes = self.saved.changes_to(tables);
        let version = self.version();
        let header = Header {
            format: ENTRIES_FORMAT.to_owned(),
            server: self.server.clone(),
            place: self.timeline.place(),
            read_at: version.clone(),
        };
        changes.push((HEADER, to_record(&header)));
        let saved = Saved {
            changes: Some(self.changes),
            tables: Arc::clone(tables),
            others: BTreeSet::new(),
            version,
        };
        (changes, saved)
    }

    pub fn on_saved(&mut self, saved: Saved) {
        self.saved = saved;
    }
}
