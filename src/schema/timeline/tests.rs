use super::*;
use proptest::collection::vec;
use proptest::prelude::*;

/// The OID of each table, and the names of its indexes.
type Tables = BTreeMap<u32, BTreeSet<u32>>;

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

/// A server on which each transaction adds an index that is named after it.
struct Server {
    tables: Tables,
    wal: u64,
    next_xid: u32,
    open: Vec<(u32, Transaction)>,
    /// What the stream has yet to send, with each end in the WAL and the tables after it.
    committed: VecDeque<(u64, Transaction, Tables)>,
}

impl Server {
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
        let (catalog, snapshot) = (catalog(&self.tables), self.snapshot());
        Reading { catalog, snapshot, wal: self.wal, has_notes: true }
    }

    fn begin(&mut self, table: u32, is_described: bool) {
        let xid = self.next_xid;
        let mut indexes = self.tables[&table].clone();
        indexes.insert(xid);
        let objects = objects(&[(table, indexes)].into());
        let note = Note { began: self.wal, snapshot: self.snapshot(), units: vec![table], objects };
        let notes = is_described.then(|| vec![note]);
        self.open.push((table, Transaction { xid, notes, bytes: 0 }));
        self.next_xid += 1;
        self.wal += 2;
    }

    fn commit(&mut self, index: usize) {
        let (table, transaction) = self.open.remove(index);
        self.tables.entry(table).or_default().insert(transaction.xid);
        self.wal += 2;
        self.committed.push_back((self.wal, transaction, self.tables.clone()));
    }

    fn run(&mut self, timeline: &mut Timeline, table: u32, is_described: bool) -> Effect {
        self.begin(table, is_described);
        self.commit(self.open.len() - 1);
        let (end, transaction, _) = self.committed.pop_back().unwrap();
        timeline.add(end, transaction)
    }
}

fn changed(table: &str) -> Effect {
    Effect::Known { names: Some([table.to_owned()].into()), affects_rows: false }
}

#[test]
fn a_transaction_without_definitions_needs_a_later_reading() {
    let (mut server, mut timeline) = (Server::new(), Timeline::default());
    assert_eq!(server.run(&mut timeline, 1, true), Effect::Unknown);
    timeline.add_reading(&server.read());
    assert_eq!(
        server.run(&mut timeline, 1, true),
        Effect::Known { names: None, affects_rows: true }
    );
    assert_eq!(server.run(&mut timeline, 2, true), changed("t2"));

    timeline.add_reading(&server.read());
    assert_eq!(server.run(&mut timeline, 1, false), Effect::Unknown);
    assert_eq!(server.run(&mut timeline, 2, true), Effect::Unknown);
    timeline.add_reading(&server.read());
    assert_eq!(timeline.catalog(server.wal), Some(catalog(&server.tables)));
    assert_eq!(server.run(&mut timeline, 3, true), changed("t3"));

    timeline.add_reading(&Reading { has_notes: false, ..server.read() });
    assert_eq!(server.run(&mut timeline, 3, true), Effect::Unknown);
}

#[test]
fn only_changes_of_logged_tables_and_of_types_affect_rows() {
    let with = |extra: &[(&str, Kind, &str)]| {
        let mut catalog = Catalog::default();
        let object = |&(parent, kind, name): &(&str, Kind, &str)| {
            (1, Id::new(parent, kind, name), Object::default())
        };
        catalog.update(None, extra.iter().map(object));
        catalog
    };
    let (table, column) = (("", Kind::Table, "t"), ("t", Kind::Column, "c"));
    let unlogged = ("t", Kind::Property, "UNLOGGED");
    for (before, after, expected) in [
        (&[][..], &[table][..], true),
        (&[table], &[table, column], true),
        (&[table], &[table, unlogged], true),
        (&[table], &[table, ("t", Kind::Trigger, "g")], false),
        (&[], &[table, unlogged], false),
        (&[table, unlogged], &[], false),
        (&[], &[("", Kind::Type, "e")], false),
        (&[("", Kind::Function, "f")], &[], false),
        (&[("", Kind::Function, "f")], &[("", Kind::Function, "g")], true),
    ] {
        assert_eq!(affects_rows(&with(before), &with(after)), expected, "{before:?} {after:?}");
    }
}

proptest! {
    #[test]
    fn a_known_schema_is_the_one_at_the_position_of_the_stream(steps in vec((0..8, 0..12_u32), 0..80)) {
        let (mut server, mut timeline) = (Server::new(), Timeline::default());
        timeline.add_reading(&server.read());
        for (step, number) in steps {
            match step {
                0 | 1 => server.begin(1 + number % 3, number > 0),
                2..=4 if !server.open.is_empty() => server.commit(number as usize % server.open.len()),
                5 => timeline.add_reading(&server.read()),
                _ => if let Some((end, transaction, tables)) = server.committed.pop_front() {
                    let effect = timeline.add(end, transaction);
                    let known = timeline.catalog(end);
                    prop_assert!(effect == Effect::Unknown || known.is_some());
                    prop_assert!(known.is_none_or(|known| known == catalog(&tables)));
                },
            }
        }
    }
}
