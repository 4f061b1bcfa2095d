//! Tests that the sources' schemas are saved incrementally, and restored exactly or not at all.
//!
//! A *unit* is a group of objects that a catalog keeps under one OID. A *due schema* is one that
//! the replica must apply when it reaches a position in the transaction log.

use super::format::decode;
use super::*;
use bytes::Bytes;
use futures::executor::block_on;
use serde_json::{Value, json};
use untorn_api::tablet::TabletLeader;
use untorn_core::record::ReplicaTabletId;
use untorn_follow::notes::{Names, Pending};
use untorn_schema::{ArrivingTable, Past};
use untorn_store::engine::{Engine, TabletOptions};
use untorn_store::memory::{self, MemoryStore};
use untorn_store::staging::SchemaRecords;

const SERVER: &str = "a";
const WRITER: &str = "untorn";

/// The collections of records in the staging store. The tests identify a record by an index into
/// this array and an ID.
const MAPS: [(&str, RecordKind); 4] = [
    (ALL, RecordKind::Header),
    (ALL, RecordKind::DueSchemas),
    (ALL, RecordKind::PublishedTable),
    (SERVER, RecordKind::Unit),
];
/// The index of the header's collection in `MAPS`.
const HEADER_MAP: usize = 0;

/// A process with one source.
struct Process {
    staging: Engine<MemoryStore>,
    /// What the process believes to be stored.
    contents: Contents,
    notes: Notes,
}

impl Process {
    fn new() -> Self {
        let (staging, workers) =
            memory::open(MemoryStore::default(), TabletOptions::default()).unwrap();
        for worker in workers {
            std::thread::spawn(|| worker.run());
        }
        let notes = Notes::new([SERVER.to_owned()].into_iter());
        Self { staging, contents: Contents::default(), notes }
    }

    fn records(&self) -> BTreeMap<(usize, u64), Bytes> {
        let mut all = BTreeMap::new();
        for (map, (server, kind)) in MAPS.into_iter().enumerate() {
            let records = block_on(self.staging.load_records(server, kind)).unwrap();
            all.extend(records.into_iter().map(|(id, record)| ((map, id), record)));
        }
        all
    }

    /// Overwrites a record without the process's knowledge. `None` deletes it.
    fn set(&self, (map, id): (usize, u64), record: Option<Vec<u8>>) {
        let mut changes = RecordChanges::default();
        let (server, kind) = MAPS[map];
        changes.set(server, kind, id, record);
        block_on(self.staging.save_records(changes)).unwrap();
    }

    /// Returns the changes since the last call, as the store's owner in epoch 1.
    fn changes(&mut self) -> RecordChanges {
        self.contents.update(&self.notes, Epoch(1), Some(RoleState::new(WRITER)))
    }

    /// Saves the changes. Returns the number of new and changed records, not counting deletions.
    fn save(&mut self) -> usize {
        let before = self.records();
        let changes = self.changes();
        block_on(self.staging.save_records(changes)).unwrap();
        self.records().iter().filter(|(key, record)| before.get(key) != Some(record)).count()
    }

    /// Restores the notes as a new process with these source servers would.
    fn restore_for(&self, servers: &[String]) -> Result<Restored, load::RestoreError> {
        block_on(Records::read(&self.staging, servers)).unwrap().restore(WRITER)
    }

    fn restore(&self) -> Result<Restored, load::RestoreError> {
        self.restore_for(&[SERVER.to_owned()])
    }

    /// Makes a catalog the current one, and due at a position.
    fn migrate(&mut self, position: u64, catalog: &Catalog) {
        let catalog = Arc::new(catalog.clone());
        let milestone = json!({"end": position, "catalog": 0, "read_at": position, "recent": [7]});
        let past: Past<u64> =
            serde_json::from_value(json!({"milestones": [milestone], "used_at": 1})).unwrap();
        self.notes.schema(SERVER).unwrap().restore(past.map(|_| Some(Arc::clone(&catalog))));

        // The previous schema is valid only until just before this one.
        for due in self.notes.due.values_mut() {
            due.until.get_or_insert(LogPosition(position - 1));
        }
        let noted = Noted {
            position: LogPosition(position),
            until: None,
            catalogs: [(SERVER.to_owned(), catalog)].into(),
            reached: [(SERVER.to_owned(), position)].into(),
            names: Names::Only(["t".to_owned()].into()),
            published: Arc::new([(format!("t{position}"), ArrivingTable::default())].into()),
        };
        self.notes.due.insert(position, noted);
    }
}

/// Returns the JSON of a unit that consists of one view.
fn unit(oid: u32, definition: &str) -> Value {
    json!([[
        {"parent": "", "kind": "view", "aspect": "itself", "name": format!("v{oid}")},
        {"definition": definition, "removal": "", "facts": {"of": "none"},
         "owner": "", "origin": "", "rank": 0}
    ]])
}

/// Creates or replaces the view with this OID.
fn define(catalog: &mut Catalog, oid: u32, definition: &str) {
    catalog.set(oid, Some(serde_json::from_value(unit(oid, definition)).unwrap()));
}

#[test]
fn only_changes_are_written_and_every_due_schema_is_restored() {
    let mut process = Process::new();
    let mut catalog = Catalog::default();

    // The first save writes every unit, the header, one published table and one due schema.
    (0..300).for_each(|oid| define(&mut catalog, oid, "first"));
    process.migrate(10, &catalog);
    assert_eq!(process.save(), 300 + 3);

    // Each of seven migrations redefines one view and drops another.
    for step in 2..9 {
        define(&mut catalog, 0, &step.to_string());
        catalog.set(step, None);
        process.migrate(u64::from(step) * 10, &catalog);
        // The header, and two records each of units, published tables and due schemas.
        assert_eq!(process.save(), 7);

        // Midway, the replica reaches position 30, so the schemas up to there are forgotten.
        if step == 5 {
            process.notes.due_between(LogPosition(30), LogPosition(30));
            process.save();
        }

        let Restored { contents, mut notes, .. } = process.restore().unwrap();
        assert!(notes.schema(SERVER).unwrap().catalog().as_deref() == Some(&catalog));
        assert!(notes.due.keys().eq(process.notes.due.keys()));
        for (found, expected) in notes.due.values().zip(process.notes.due.values()) {
            assert!(found.catalogs == expected.catalogs && found.published == expected.published);
            assert_eq!((found.position, found.until), (expected.position, expected.until));
        }

        // Every other step continues as the restored process. Neither has anything left to save.
        if step % 2 == 0 {
            process.contents = contents;
            process.notes = notes;
        }
        assert!(process.changes().is_empty());
    }

    // Without due schemas, only the surviving units, the header and one published table remain.
    process.notes.due.clear();
    process.save();
    assert_eq!(process.records().len(), 300 - 7 + 2);
}

#[test]
fn nothing_is_restored_from_doubtful_records() {
    let mut process = Process::new();
    let mut catalog = Catalog::default();
    for (position, definition) in [(10, "first"), (20, "second")] {
        define(&mut catalog, 1, definition);
        process.migrate(position, &catalog);
        process.save();
    }

    // Any single record that is missing or damaged must prevent the restore.
    let records = process.records();
    for (key, record) in &records {
        let mut damaged = record.to_vec();
        let digit = damaged.iter().rposition(u8::is_ascii_digit).unwrap();
        damaged[digit] ^= 1;
        for replacement in [None, Some(damaged)] {
            process.set(*key, replacement);
            assert!(process.restore().is_err(), "{key:?}");
        }
        process.set(*key, Some(record.to_vec()));
    }

    // The due schemas lack an added server's objects, so applying them would drop those.
    let with_another = process.restore_for(&[SERVER.to_owned(), "b".to_owned()]).unwrap();
    assert!(with_another.notes.due.is_empty());

    // The records are from epoch 1. A later owner may have consumed notes without saving them.
    let announce = |owner| block_on(process.staging.announce("log", ReplicaTabletId(0), owner));
    announce(Epoch(1)).unwrap();
    assert_eq!(process.restore().unwrap().notes.due.len(), 2);
    announce(Epoch(2)).unwrap();
    assert!(process.restore().is_err_and(|cause| cause.to_string().starts_with("another process")));

    // Another version's format is recognized even if the rest of its header does not parse.
    process.set((HEADER_MAP, HEADER_ID), Some(encode(&json!({"format": "2"}))));
    assert!(process.restore().is_err_and(|cause| cause.to_string().starts_with("another version")));

    // Records that cannot be restored can still be deleted.
    let found = block_on(Records::read(&process.staging, &[SERVER.to_owned()])).unwrap();
    block_on(process.staging.save_records(found.deletions())).unwrap();
    assert!(process.records().is_empty());
}

/// Pins the stored format. If this fails, increase `FORMAT`.
#[test]
fn golden_records() {
    let mut process = Process::new();
    let mut catalog = Catalog::default();
    define(&mut catalog, 5, "SELECT");
    process.migrate(10, &catalog);
    process.notes.servers.get_mut(SERVER).unwrap().pending = Pending::Tables;
    process.save();
    let found: Vec<Value> =
        process.records().values().map(|record| decode(record).unwrap()).collect();

    let roles = json!({
        "writer": "\"untorn\"", "stand_ins": {}, "are_shared": false, "untorns": [], "excess": [],
        "lacking": [], "has_excess_bypass": false, "has_unchecked_readers": false,
        "has_excess_login": false, "lacks_function": false, "revocations": [], "has_changes": false
    });
    let past = json!({
        "milestones": [{"end": 10, "catalog": 1, "read_at": 10, "recent": [7]}], "used_at": 1
    });
    let one = json!({"count": 1, "next_id": 1});
    let header = json!({
        "format": format!("1 {}", untorn_capture::triggers::DEFINITIONS_FORMAT),
        "owner": 1, "roles": roles,
        "servers": {"a": {"past": past, "pending": "Tables", "units": one}},
        "names": null, "published": null, "published_tables": one, "due_count": 1
    });
    let due = json!({
        "position": 10, "until": null, "catalogs": {"a": 1}, "reached": {"a": 10},
        "names": ["t"], "published": 1
    });
    let table = json!(["t10", {"columns": [], "keys": []}]);
    assert_eq!(found, [header, due, table, json!([5, unit(5, "SELECT")])]);
}
