//! Tests that a timeline either has the schema at its stream's position, or says that the schema is
//! unknown (rule "notes"). A simulated server supplies both inputs: *readings* of its catalog, and
//! transactions whose *notes* give the definitions that they have changed.

use super::notes::NotedObjects;
use super::*;
use crate::object::{Aspect, Id, Kind, Object};
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::{BTreeMap, VecDeque};
use untorn_core::record::XidSnapshot;
use untorn_core::timeline::{self, Note};

// Whether a transaction's notes give its definitions.
const DESCRIBED: bool = true;
const UNDESCRIBED: bool = false;

/// The OID of each table, and the names of its indexes.
type Tables = BTreeMap<u32, BTreeSet<u32>>;

/// Lists the tables and their indexes, each with its table's OID. Table 1 is called `t1`.
fn objects(tables: &Tables) -> Vec<(u32, Id, Object)> {
    let mut all = Vec::new();
    for (oid, indexes) in tables {
        let table = format!("t{oid}");
        all.push((*oid, Id::table(&table), Object::default()));
        let index = |name: &u32| Id::new(&table, Kind::Index, &name.to_string());
        all.extend(indexes.iter().map(|name| (*oid, index(name), Object::default())));
    }
    all
}

fn catalog(tables: &Tables) -> Arc<Catalog> {
    let mut catalog = Catalog::default();
    catalog.update(None, objects(tables));
    Arc::new(catalog)
}

struct Migration {
    xid: u32,
    notes: Option<Arc<[Note<NotedObjects>]>>,
}

impl Migration {
    fn ending_at(&self, end: u64) -> Transaction<'_, Catalog> {
        Transaction { xid: self.xid, end, notes: self.notes.as_ref() }
    }
}

/// A server on which each transaction adds an index that is named after it.
struct Server {
    tables: Tables,
    /// The current end of the WAL.
    wal: u64,
    next_xid: u32,
    /// The running transactions, oldest first, each with the OID of the table that it changes.
    open: Vec<(u32, Migration)>,
    /// What the stream has yet to send, with each end in the WAL and the tables after it.
    committed: VecDeque<(u64, Migration, Tables)>,
}

impl Server {
    /// Creates a server with the tables 1, 2 and 3.
    fn new() -> Self {
        let tables = (1..4).map(|oid| (oid, BTreeSet::new())).collect();
        Self { tables, wal: 1, next_xid: 100, open: Vec::new(), committed: VecDeque::new() }
    }

    fn snapshot(&self) -> XidSnapshot {
        let running: Vec<u32> = self.open.iter().map(|(_, open)| open.xid).collect();
        let xmin = running.first().copied().unwrap_or(self.next_xid);
        XidSnapshot { xmin, xmax: self.next_xid, running }
    }

    fn read(&self) -> Reading {
        Arc::new(timeline::Reading {
            definitions: catalog(&self.tables),
            snapshot: self.snapshot(),
            position: self.wal,
            wal_end: self.wal,
            has_notes: true,
            details: None,
        })
    }

    /// Begins a transaction that adds an index to a table. Its note is written at once, and so
    /// lacks the indexes of concurrent transactions.
    fn begin(&mut self, table: u32, is_described: bool) {
        let xid = self.next_xid;
        let mut indexes = self.tables[&table].clone();
        indexes.insert(xid);
        let objects = objects(&[(table, indexes)].into());
        let note = Note {
            began: self.wal,
            snapshot: self.snapshot(),
            units: vec![table],
            contents: NotedObjects(objects),
            bytes: 0,
        };
        let notes = is_described.then(|| Arc::from([note]));
        self.open.push((table, Migration { xid, notes }));
        self.next_xid += 1;
        self.wal += 2;
    }

    /// Commits the transaction at this position in `open`.
    fn commit(&mut self, index: usize) {
        let (table, transaction) = self.open.remove(index);
        self.tables.entry(table).or_default().insert(transaction.xid);
        self.wal += 2;
        self.committed.push_back((self.wal, transaction, self.tables.clone()));
    }

    /// Begins and commits a transaction, and passes it straight to the timeline.
    fn run(&mut self, timeline: &mut SourceSchema, table: u32, is_described: bool) -> Effect {
        self.begin(table, is_described);
        self.commit(self.open.len() - 1);
        let (end, transaction, _) = self.committed.pop_back().unwrap();
        timeline.add(transaction.ending_at(end))
    }
}

/// Returns the timeline of a new process, whose stream continues after a position.
fn opened(past: Past, after: u64) -> SourceSchema {
    let mut timeline = SourceSchema::default();
    timeline.restore(past);
    timeline.restart(after);
    timeline.open();
    timeline
}

/// The effect of adding an index to a table while the schema is known.
fn changed(table: &str) -> Effect {
    Effect::Known { names: Some([table.to_owned()].into()), affects_rows: false }
}

#[test]
fn a_transaction_without_definitions_needs_a_later_reading() {
    let mut server = Server::new();
    let mut timeline = opened(Past::default(), 0);

    // Notes alone do not give the whole schema.
    assert_eq!(server.run(&mut timeline, 1, DESCRIBED), Effect::Unknown);

    // The first reading does. Any object may have changed until then, but from the next transaction
    // on, the changes are exact.
    timeline.add_reading(&server.read());
    assert_eq!(
        server.run(&mut timeline, 1, DESCRIBED),
        Effect::Known { names: None, affects_rows: true }
    );
    assert_eq!(server.run(&mut timeline, 2, DESCRIBED), changed("t2"));

    // After a transaction without definitions, neither an earlier reading nor later notes help.
    timeline.add_reading(&server.read());
    assert_eq!(server.run(&mut timeline, 1, UNDESCRIBED), Effect::Unknown);
    assert_eq!(server.run(&mut timeline, 2, DESCRIBED), Effect::Unknown);

    // The schema is known again once the stream has passed a later reading.
    timeline.add_reading(&server.read());
    timeline.advance(server.wal);
    assert_eq!(timeline.catalog(), Some(catalog(&server.tables)));
    assert_eq!(server.run(&mut timeline, 3, DESCRIBED), changed("t3"));

    // If changes may go unannounced, no schema can be tied to a position.
    let mut unannounced = server.read();
    Arc::get_mut(&mut unannounced).unwrap().has_notes = false;
    timeline.add_reading(&unannounced);
    assert_eq!(server.run(&mut timeline, 3, DESCRIBED), Effect::Unknown);
}

#[test]
fn only_changes_of_logged_tables_and_of_types_affect_rows() {
    let catalog_of = |extra: &[(&str, Kind, &str)]| {
        let mut catalog = Catalog::default();
        let object = |&(parent, kind, name): &(&str, Kind, &str)| {
            let aspect = if kind == Kind::Property { Aspect::Unlogged } else { Aspect::Itself };
            (1, Id::about(parent, kind, aspect, name), Object::default())
        };
        catalog.update(None, extra.iter().map(object));
        catalog
    };

    // An object is written as its parent, kind and name.
    let table = ("", Kind::Table, "t");
    let column = ("t", Kind::Column, "c");
    let unlogged = ("t", Kind::Property, "");

    for (before, after, expected) in [
        (&[][..], &[table][..], true),
        (&[table], &[table, column], true),
        (&[table], &[table, unlogged], true),
        (&[table], &[table, ("t", Kind::Trigger, "g")], false),
        // An unlogged table sends no rows.
        (&[], &[table, unlogged], false),
        (&[table, unlogged], &[], false),
        // No row depends on a new type or a dropped function.
        (&[], &[("", Kind::Type, "e")], false),
        (&[("", Kind::Function, "f")], &[], false),
        // A value of a type such as `regproc` may name the renamed function.
        (&[("", Kind::Function, "f")], &[("", Kind::Function, "g")], true),
    ] {
        assert_eq!(
            affects_rows(&catalog_of(before), &catalog_of(after)),
            expected,
            "{before:?} {after:?}"
        );
    }
}

#[test]
fn a_new_process_continues_from_the_schema_at_its_checkpoint() {
    let mut server = Server::new();
    let mut timeline = opened(Past::default(), 0);
    timeline.add_reading(&server.read());
    server.run(&mut timeline, 1, DESCRIBED);
    let checkpoint = server.wal;
    let expected = catalog(&server.tables);

    // The schema becomes unknown, but only for a process that resumes after this transaction.
    server.run(&mut timeline, 2, UNDESCRIBED);
    assert_eq!(opened(timeline.past().clone(), checkpoint).catalog(), Some(expected));
    assert_eq!(opened(timeline.past().clone(), server.wal).catalog(), None);

    // Advancing past a new reading forgets the old checkpoint, and makes the schema known again.
    timeline.add_reading(&server.read());
    timeline.advance(server.wal);
    assert_eq!(opened(timeline.past().clone(), checkpoint).catalog(), None);
    let mut timeline = opened(timeline.past().clone(), server.wal);
    assert_eq!(server.run(&mut timeline, 3, DESCRIBED), changed("t3"));
}

#[test]
fn a_note_must_have_seen_the_commits_before_a_restart() {
    let mut server = Server::new();
    let mut timeline = opened(Past::default(), 0);
    timeline.add_reading(&server.read());
    server.begin(1, DESCRIBED);
    let before_commit = server.snapshot();
    server.commit(0);
    let (end, first, _) = server.committed.pop_front().unwrap();
    timeline.add(first.ending_at(end));

    // That commit is in the WAL, but still waits for a standby.
    server.begin(1, DESCRIBED);
    let (_, mut second) = server.open.remove(0);
    second.notes.as_mut().and_then(Arc::get_mut).unwrap()[0].snapshot = before_commit;

    // The second note has not seen the first transaction, so a new process must not trust it.
    assert_eq!(
        opened(timeline.past().clone(), end).add(second.ending_at(end + 9)),
        Effect::Unknown
    );
}

#[test]
fn a_new_process_undoes_nothing_that_was_taken_from_a_reading() {
    let mut server = Server::new();
    let mut timeline = opened(Past::default(), 0);
    timeline.add_reading(&server.read());
    timeline.advance(server.wal);
    let old = catalog(&server.tables);

    // The event triggers are off for this change.
    server.begin(1, DESCRIBED);
    server.commit(0);

    // The replica gets the change from a reading that is ahead of the stream.
    timeline.add_reading(&server.read());
    timeline.mark_used();
    assert_eq!(timeline.overtaken(&old, 1), Some(["t1".to_owned()].into()));

    // The old schema would undo that change, so a new process knows neither the schema nor which
    // objects are ahead of it.
    let successor = opened(timeline.past().clone(), server.wal);
    assert_eq!(successor.catalog(), None);
    assert_eq!(successor.overtaken(&old, 1), None);

    // Once the stream has passed the reading, the stored schema includes the change.
    timeline.advance(server.wal);
    let successor = opened(timeline.past().clone(), server.wal);
    assert_eq!(successor.catalog(), Some(catalog(&server.tables)));
}

proptest! {
    #[test]
    fn a_known_schema_is_the_one_at_the_position_of_the_stream(
        steps in vec((0..10, 0..12_u32), 0..80),
    ) {
        let mut server = Server::new();
        let mut timeline = opened(Past::default(), 0);
        timeline.add_reading(&server.read());

        // How many of the committed transactions the stream has sent, and how many it will not
        // repeat.
        let mut sent = 0;
        let mut reported = 0;

        // `step` chooses an action, and `number` is its argument.
        for (step, number) in steps {
            let end_of =
                |count: usize| count.checked_sub(1).map_or(1, |last| server.committed[last].0);
            match step {
                0 | 1 => server.begin(1 + number % 3, number > 0),
                2..=4 if !server.open.is_empty() => {
                    server.commit(number as usize % server.open.len());
                }
                5 => timeline.add_reading(&server.read()),
                // The checkpoint advances.
                6 => {
                    reported = sent.min(reported + number as usize);
                    timeline.advance(end_of(reported));
                }
                // The process restarts, and the stream returns to its checkpoint.
                7 => {
                    reported = sent.min(reported + number as usize % 3);
                    sent = reported;
                    timeline = opened(timeline.past().clone(), end_of(reported));
                }
                // The stream sends the next transaction.
                _ => if let Some((end, transaction, _)) = server.committed.get(sent) {
                    sent += 1;
                    let effect = timeline.add(transaction.ending_at(*end));
                    prop_assert!(effect == Effect::Unknown || timeline.is_known());
                },
            }

            let tables = sent
                .checked_sub(1)
                .map_or(Server::new().tables, |last| server.committed[last].2.clone());
            prop_assert!(timeline.catalog().is_none_or(|known| known == catalog(&tables)));
        }
    }
}
