//! Snapshots: the serialized state, which replaces the log up to its position.
//!
//! Each format version appends fields to the previous one, and only the newest is written. The order
//! of the fields below is part of the format.
//!
//! Every `VersionN` borrows its fields from the state with `of`, so writing a snapshot clones
//! nothing.

use super::bindings::{self, Bindings};
use super::snapshot_core::Core;
use crate::coordinator::State;
use crate::coordinator::log::{Adoption, JointCommitId, PartNote};
use crate::coordinator::parts::state::{Absence, Holds, Removals, TableIncidents};
use crate::coordinator::tables::{ColumnHistory, Mappings, Scope, SourceTable};
use crate::coordinator::transactions::state::{
    Disputes, Generation, Guess, Guesses, Incidents, LocalState, Markers, OpenBranchName,
    PartialTransactions, Span,
};
use crate::planted::{Bug, planted};
use crate::record::codec::{self, CodecError};
use crate::record::{
    HybridTime, LastCommit, LogPosition, ReplicaTabletId, SourceTabletId, TableId, TransactionId,
};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// The version byte of the newest snapshot format.
pub const SNAPSHOT_VERSION: u8 = 16;

/// Values by stream and table name.
type BySource<T> = BTreeMap<SourceTabletId, BTreeMap<String, T>>;

/// Collects one field of the servers' tables, where it is set.
fn by_source<T: Clone + Default + PartialEq>(
    state: &State,
    field: fn(&SourceTable) -> &T,
) -> BySource<T> {
    let mut all = BySource::new();
    for (stream, tables) in &state.tables.sources {
        for (name, source) in tables.iter().filter(|(_, source)| *field(source) != T::default()) {
            all.entry(*stream).or_default().insert(name.clone(), field(source).clone());
        }
    }
    all
}

fn restore_sources<T>(state: &mut State, all: BySource<T>, set: fn(&mut SourceTable, T)) {
    for (stream, tables) in all {
        for (name, value) in tables {
            state.tables.update_source(stream, &name, |source| set(source, value));
        }
    }
}

/// The oldest format that this build reads.
#[derive(Serialize, Deserialize)]
struct Version8<'a> {
    core: Core<'a>,
    joint_commits: Cow<'a, BTreeMap<ReplicaTabletId, JointCommitId>>,
    absences: Cow<'a, [Absence]>,
    open_names: Cow<'a, BTreeMap<SourceTabletId, VecDeque<OpenBranchName>>>,
    /// It is only read, because version 15 has the scopes now.
    scopes: BySource<String>,
    reverted_tables: Cow<'a, BTreeMap<TableId, u32>>,
}

/// Adds markers, and the state from [`crate::coordinator::CdcItem`]s.
#[derive(Serialize, Deserialize)]
struct Version9<'a> {
    base: Version8<'a>,
    generation: Cow<'a, Generation>,
    adopted: Cow<'a, BTreeMap<String, Adoption>>,
    disputes: Cow<'a, Disputes>,
    markers: Cow<'a, Markers>,
}

/// Adds local tables, and a CDC service's later column versions.
#[derive(Serialize, Deserialize)]
struct Version10<'a> {
    base: Version9<'a>,
    local: Cow<'a, LocalState>,
    source_versions: Cow<'a, BTreeMap<TableId, (u32, u32)>>,
}

/// Adds incidents.
#[derive(Serialize, Deserialize)]
struct Version11<'a> {
    base: Version10<'a>,
    last_commits: BTreeMap<SourceTabletId, LastCommit>,
    rewound: BTreeMap<SourceTabletId, String>,
    tables: Cow<'a, TableIncidents>,
    partial: Option<PartialTransactions>,
}

/// Adds holds, removed servers and dropped tables.
#[derive(Serialize, Deserialize)]
struct Version12<'a> {
    base: Version11<'a>,
    holds: Cow<'a, Holds>,
    removals: Cow<'a, Removals>,
}

/// Adds the bindings of untorn 0.3. It is only read.
#[derive(Deserialize)]
struct Version13<'a> {
    base: Version12<'a>,
    bound: BTreeMap<String, (Bindings, LogPosition)>,
    histories: BTreeMap<(SourceTabletId, String), bindings::ColumnHistory>,
}

/// Adds to version 12 the IDs of columns, the names of several partially visible transactions, and
/// spans.
#[derive(Serialize, Deserialize)]
struct Version14<'a> {
    base: Version12<'a>,
    mappings: Cow<'a, Mappings>,
    histories: BySource<ColumnHistory>,
    notes: Cow<'a, BTreeMap<(SourceTabletId, String), PartNote>>,
    earlier_partials: Cow<'a, VecDeque<(String, String)>>,
    left_relations: Cow<'a, BTreeMap<(SourceTabletId, String), u32>>,
    spans: BTreeMap<TransactionId, Cow<'a, Span>>,
}

/// Adds the scopes with their fields, instead of their text.
#[derive(Serialize, Deserialize)]
struct Version15<'a> {
    base: Version14<'a>,
    scopes: BySource<Arc<Scope>>,
}

/// Adds the guesses about gids, and when the tables appeared.
#[derive(Serialize, Deserialize)]
struct Version16<'a> {
    base: Version15<'a>,
    guesses: Cow<'a, Guesses>,
    by_transaction: BTreeMap<TransactionId, Cow<'a, Guess>>,
    appeared: Cow<'a, BTreeMap<TableId, (LogPosition, HybridTime)>>,
}

impl<'a> Version8<'a> {
    fn of(state: &'a State) -> Self {
        Self {
            core: Core::of(state),
            joint_commits: Cow::Borrowed(&state.commits.joint_commits),
            absences: Cow::Borrowed(&state.parts.absences),
            open_names: Cow::Borrowed(&state.commits.open_names),
            scopes: BySource::new(),
            reverted_tables: Cow::Borrowed(&state.tables.reverted),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.core.into_state();
        state.commits.joint_commits = self.joint_commits.into_owned();
        state.parts.absences = self.absences.into_owned();
        state.commits.open_names = self.open_names.into_owned();
        restore_sources(&mut state, self.scopes, |source, text| {
            source.read.scope = Scope::from(text.as_str()).into();
        });
        state.tables.reverted = self.reverted_tables.into_owned();
        state
    }
}

impl<'a> Version9<'a> {
    fn of(state: &'a State) -> Self {
        Self {
            base: Version8::of(state),
            generation: Cow::Borrowed(&state.commits.generation),
            adopted: Cow::Borrowed(&state.commits.adopted),
            disputes: Cow::Borrowed(&state.commits.disputes),
            markers: Cow::Borrowed(&state.commits.markers),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.commits.generation = self.generation.into_owned();
        state.commits.adopted = self.adopted.into_owned();
        state.commits.disputes = self.disputes.into_owned();
        state.commits.markers = self.markers.into_owned();
        state
    }
}

impl<'a> Version10<'a> {
    fn of(state: &'a State) -> Self {
        Self {
            base: Version9::of(state),
            local: Cow::Borrowed(&state.commits.local),
            source_versions: Cow::Borrowed(&state.tables.source_versions),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.commits.local = self.local.into_owned();
        state.tables.source_versions = self.source_versions.into_owned();
        state
    }
}

impl<'a> Version11<'a> {
    fn of(state: &'a State) -> Self {
        let Incidents { last_commits, rewound, partial, .. } = state.commits.incidents.clone();
        let tables = Cow::Borrowed(&state.parts.incidents);
        Self { base: Version10::of(state), last_commits, rewound, tables, partial }
    }

    fn into_state(self) -> State {
        let Self { base, last_commits, rewound, tables, partial } = self;
        let mut state = base.into_state();
        state.commits.incidents =
            Incidents { last_commits, rewound, partial, ..Incidents::default() };
        state.parts.incidents = tables.into_owned();
        state
    }
}

impl<'a> Version12<'a> {
    fn of(state: &'a State) -> Self {
        Self {
            base: Version11::of(state),
            holds: Cow::Borrowed(&state.parts.holds),
            removals: Cow::Borrowed(&state.parts.removals),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.parts.holds = self.holds.into_owned();
        state.parts.removals = self.removals.into_owned();
        state
    }
}

impl Version13<'_> {
    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        for (name, (bindings, position)) in self.bound {
            state.tables.mappings.tables.insert(name, (Arc::new(bindings.into()), position));
        }
        for ((stream, table), history) in self.histories {
            let (history, note) = history.convert(&table);
            state.tables.update_source(stream, &table, |source| source.history = history);
            state.parts.notes.insert((stream, table), note);
        }
        state
    }
}

impl<'a> Version14<'a> {
    fn of(state: &'a State) -> Self {
        Self {
            base: Version12::of(state),
            mappings: Cow::Borrowed(&state.tables.mappings),
            histories: by_source(state, |source| &source.history),
            notes: Cow::Borrowed(&state.parts.notes),
            spans: state
                .commits
                .transactions
                .spans()
                .map(|(id, span)| (id, Cow::Borrowed(span)))
                .collect(),
            left_relations: Cow::Borrowed(&state.parts.incidents.relations),
            earlier_partials: Cow::Borrowed(&state.commits.incidents.earlier_partials),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.tables.mappings = self.mappings.into_owned();
        restore_sources(&mut state, self.histories, |source, history| source.history = history);
        state.parts.notes = self.notes.into_owned();
        state.parts.incidents.relations = self.left_relations.into_owned();
        state.commits.incidents.earlier_partials = self.earlier_partials.into_owned();
        for (id, span) in self.spans.into_iter().filter(|_| !planted(Bug::SnapshotWithoutSpans)) {
            state.commits.transactions.set_span(id, span.into_owned());
        }
        state
    }
}

impl<'a> Version15<'a> {
    fn of(state: &'a State) -> Self {
        Self { base: Version14::of(state), scopes: by_source(state, |source| &source.read.scope) }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        restore_sources(&mut state, self.scopes, |source, scope| source.read.scope = scope);
        state
    }
}

impl<'a> Version16<'a> {
    fn of(state: &'a State) -> Self {
        let guessed = state.commits.transactions.guesses();
        Self {
            base: Version15::of(state),
            guesses: Cow::Borrowed(&state.commits.guesses),
            by_transaction: guessed.map(|(id, guess)| (id, Cow::Borrowed(guess))).collect(),
            appeared: Cow::Borrowed(&state.parts.appeared),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.commits.guesses = self.guesses.into_owned();
        state.parts.appeared = self.appeared.into_owned();
        for (id, guess) in self.by_transaction {
            state.commits.transactions.set_guess(id, guess.into_owned());
        }
        state
    }
}

impl State {
    /// Restores the state from a snapshot.
    ///
    /// # Errors
    /// The bytes are corrupt, newer than this build, or older than it supports.
    pub(crate) fn restore(position: LogPosition, bytes: &[u8]) -> Result<Self, CodecError> {
        // The first byte is the version. Unsupported versions go to the oldest or the newest
        // decoder, which reports them as too old or too new.
        let mut state = match bytes.first() {
            Some(..=8) => codec::decode::<Version8<'_>>(8, bytes)?.into_state(),
            Some(9) => codec::decode::<Version9<'_>>(9, bytes)?.into_state(),
            Some(10) => codec::decode::<Version10<'_>>(10, bytes)?.into_state(),
            Some(11) => codec::decode::<Version11<'_>>(11, bytes)?.into_state(),
            Some(12) => codec::decode::<Version12<'_>>(12, bytes)?.into_state(),
            Some(13) => codec::decode::<Version13<'_>>(13, bytes)?.into_state(),
            Some(14) => codec::decode::<Version14<'_>>(14, bytes)?.into_state(),
            Some(15) => codec::decode::<Version15<'_>>(15, bytes)?.into_state(),
            _ => codec::decode::<Version16<'_>>(SNAPSHOT_VERSION, bytes)?.into_state(),
        };
        if planted(Bug::SnapshotWithoutUndecided) {
            for stream in &mut state.commits.streams {
                stream.cut_queue.clear();
            }
            state.commits.undecided.clear();
        }

        if planted(Bug::SnapshotWithoutUnproved) {
            state.commits.discovery.unproved.clear();
        }
        if state.commits.position != position {
            let found = state.commits.position;
            return Err(CodecError::Damaged(format!(
                "the snapshot at {position} contains the state at {found}"
            )));
        }

        // Table parts are kept by stream, so two records of one stream would share theirs.
        let mut streams = BTreeSet::new();
        for record in &state.commits.streams {
            if !streams.insert(record.stream) {
                let message = format!("the snapshot contains stream {} twice", record.stream);
                return Err(CodecError::Damaged(message));
            }
        }
        Ok(state)
    }

    /// Encodes the state in the newest format.
    pub(crate) fn snapshot(&self) -> Result<Vec<u8>, CodecError> {
        codec::encode(SNAPSHOT_VERSION, &Version16::of(self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::log::{
        Awaited, CdcItem, GidRules, GuessItem, HoldItem, IncidentItem, Item, KeptKeys, LocalItem,
    };
    use crate::coordinator::tables::{
        Alteration, Attribute, DropNote, Fill, MappedColumn, MigrationWindow, Step, TableItem,
        TableMapping,
    };
    use crate::coordinator::transactions::state::{Branch, MarkedPart, Transaction, WorkItem};
    use crate::pg_text::scalar::{from_hex, hex};
    use crate::record::{
        Column, Epoch, HybridTime, LocalTransactionId, Marker, OpId, SourceTransactionId,
        TableSchema, TransactionId,
    };

    const STREAM: SourceTabletId = SourceTabletId(0);
    const POSITION: LogPosition = LogPosition(5);

    /// The snapshots of [`state_of`] versions 8 to 16. Existing logs contain these formats, so the
    /// bytes must never change.
    const GOLDEN: [&str; 9] = [
        "08db8f1e44000000050400000100016100000000000000000001000000000000000000000000000003000000\
         000000000001010203010006070100010761626f7274656400090a8080a0cb980101000101740173010b0c",
        "09f5ac2970000000050400000100016100000000000000000001000000000000000000000000000003000000\
         000000000001010203010006070100010761626f7274656400090a8080a0cb980101000101740173010b0c00\
         000000000000010001056368696c64016100000107736b6970706564000001010101016d0201010d000e0f01\
         016d0100010d0101010000",
        "0a664154cc000000050400000100016100000000000000000001000000000000000000000000000003000000\
         000000000001010203010006070100010761626f7274656400090a8080a0cb980101000101740173010b0c00\
         000000000000010001056368696c64016100000107736b6970706564000001010101016d0201010d000e0f01\
         016d0100010d01010100000000000000000000051201101112000001131415",
        "0b3a2bed4b000000050400000100016100000000000000000001000000000000000000000000000003000000\
         000000000001010203010006070100010761626f7274656400090a8080a0cb980101000101740173010b0c00\
         000000000000010001056368696c64016100000107736b6970706564000001010101016d0201010d000e0f01\
         016d0100010d0101010000000000000000000005120110111200000113141500010001720000",
        "0c560bd00a000000050400000100016100000000000000000001000000000000000000000000000003000000\
         000000000001010203010006070100010761626f7274656400090a8080a0cb980101000101740173010b0c00\
         000000000000010001056368696c64016100000107736b6970706564000001010101016d0201010d000e0f01\
         016d0100010d0101010000000000000000000005120110111200000113141500010001720000010101740401\
         0400000000000001017401620000",
        "0dd38b3f4b000000050400000100016100000000000000000001000000000000000000000000000003000105\
         080116060001740175010101610162020163016e017301760301640173040001016b051b0165016c016d0175\
         010174010001740101610162010172020162010163016e017301760100010162010202000103001b0165011b\
         01016c016d01016c01001e01016b0000000000000001010203010006070100010761626f7274656400090a80\
         80a0cb980101000101740173010b0c00000000000000010001056368696c64016100000107736b6970706564\
         000001010101016d0201010d000e0f01016d0100010d01010100000000000000000000051201101112000001\
         1314150001000172000001010174040104000000000000010174016200000101750175010174010001740101\
         610162010172020162010163016e017301760100010162010202000103001b0165011b01016c016d01016c01\
         001e01016b00050100017517183201000138010138011d3801000101780134010101",
        "0ed937e73e000000050400000100016100000000000000000001000000000000000000000000000003000105\
         0801ffffffff0f160101016101620175000001036123320162010162010004010161000001016e0173017600\
         0100010161011e000000000000000000000001010203010006070100010761626f7274656400090a8080a0cb\
         980101000101740173010b0c00000000000000010001056368696c64016100000107736b6970706564000001\
         010101016d0201010d000e0f01016d0100010d01010100000000000000000000051201101112000001131415\
         00010001720001020171067365636f6e64010101740401040000000000000101740162000001017501750000\
         01036123320162010162010004010161000001016e01730176000100010161011e0000000000050100010175\
         17180000013800000138011d3801000101017801320178013401010001751f20010101010170056669727374\
         0000",
        "0f0dbe84e6000000050400000100016100000000000000000001000000000000000000000000000003000105\
         0801ffffffff0f160101016101620175000001036123320162010162010004010161000001016e0173017600\
         0100010161011e000000000000000000000001010203010006070100010761626f7274656400090a8080a0cb\
         980100010b0c00000000000000010001056368696c64016100000107736b6970706564000001010101016d02\
         01010d000e0f01016d0100010d01010100000000000000000000051201101112000001131415000100017200\
         01020171067365636f6e64010101740401040000000000000101740162000001017501750000010361233201\
         62010162010004010161000001016e01730176000100010161011e0000000000050100010175171800000138\
         00000138011d3801000101017801320178013401010001751f20010101010170056669727374000001000101\
         7401070201000151017301120103050101020108012801a20301010161019a0101ab01013203010217010201\
         05636c6173730107ab010103010506010c0109010102010a03373631010a0135010501001000010103312d37\
         010103332e340116010a01060104170104070102090108",
        "10cf22880f000000050400000100016100000000000000000001000000000000000000000000000003000105\
         0801ffffffff0f160101016101620175000001036123320162010162010004010161000001016e0173017600\
         0100010161011e000000000000000000000001010203010006070100010761626f7274656400090a8080a0cb\
         980100010b0c00000000000000010001056368696c64016100000107736b6970706564000001010101016d02\
         01010d000e0f01016d0100010d01010100000000000000000000051201101112000001131415000100017200\
         01020171067365636f6e64010101740401040000000000000101740162000001017501750000010361233201\
         62010162010004010161000001016e01730176000100010161011e0000000000050100010175171800000138\
         00000138011d3801000101017801320178013401010001751f20010101010170056669727374000001000101\
         7401070201000151017301120103050101020108012801a20301010161019a0101ab01013203010217010201\
         05636c6173730107ab010103010506010c0109010102010a03373631010a0135010501001000010103312d37\
         010103332e340116010a010601041701040701020901080100010501000001162122",
    ];

    fn time(time: u64) -> HybridTime {
        HybridTime::from_u64(time)
    }

    fn source(id: &str) -> SourceTransactionId {
        SourceTransactionId::first(id.as_bytes())
    }

    /// A scope in which every field is set.
    const FULL_SCOPE: &str = "#7 t.f.81 9/40.77:00ab,40.l:l61.,40:e01a2,50.n:2.,50:c1.2.23,\
        names-class:7.ab,renames:3,now:5.6,key:1,generated:4,shards:9.1.2,trace-options:10.761,\
        trace-name:10.5,trace-schema:5,trace-storage:0.16.f,trace-partitions:1-7+,trace-trigger:3.4,\
        trace-namespace:22,trace-numbers:5.3,trace-bases:2-23,trace-missing:2-7,trace-cleared:1-9,\
        trace-key:8,open:12 3:5 s";

    fn set_scope(state: &mut State, text: &str) {
        state.apply(&Item::Scoped { stream: STREAM, table: "t".into(), scope: text.into() });
    }

    type Change = fn(&mut State);

    /// Changes that each set one field, with the version that introduced the field.
    const CHANGES: [(u8, Change); 21] = [
        (8, |state| {
            let joint_commit = JointCommitId { epoch: Epoch(2), number: 3 };
            state.commits.joint_commits.insert(ReplicaTabletId(1), joint_commit);
        }),
        (8, |state| {
            state.parts.absences.push(Absence { stream: STREAM, from: time(6), until: time(7) })
        }),
        (8, |state| {
            let mut aborted = Transaction::new(TransactionId(1), source("aborted"), time(8));
            aborted.branches.push(Branch::new(STREAM, OpId::new(9, 10)));
            state.commits.retain_branch_names(&aborted);
        }),
        (8, |state| state.apply(&Item::CurrentColumns { table: TableId(11), version: 12 })),
        (9, |state| state.commits.apply_cdc(&CdcItem::WriteLost)),
        (9, |state| {
            state
                .commits
                .adopted
                .insert("child".into(), Adoption { root: "a".into(), child: None });
        }),
        (9, |state| state.commits.apply_cdc(&CdcItem::GivenUp { transaction: source("skipped") })),
        (9, |state| {
            let marker = Marker::Part { id: "m".into(), number: 1, of: 2 };
            let transaction = TransactionId(13);
            let at = OpId::new(14, 15);
            let part = MarkedPart { number: 0, transaction, stream: STREAM, at };
            state.commits.markers.add_part(&marker, part, true, &mut state.commits.agenda);
        }),
        (10, |state| {
            let transaction = LocalTransactionId { time: time(16), node: Epoch(17) };
            state.commits.apply_local(&LocalItem::Committed {
                transaction,
                time: time(18),
                records: vec![],
            });
        }),
        (10, |state| _ = state.tables.source_versions.insert(TableId(19), (20, 21))),
        (11, |state| {
            state
                .commits
                .apply_incident(&IncidentItem::Rewound { stream: STREAM, message: "r".into() });
        }),
        (12, |state| {
            state.apply(&Item::Hold(HoldItem::Began { read_directly: false }));
            state.apply(&Item::Hold(HoldItem::Awaits(Awaited::Table("t".into()))));
        }),
        (12, |state| _ = state.parts.removals.kept_rows.insert(("t".into(), "b".into()))),
        (14, |state| {
            let fill = Fill { type_name: "n".into(), sql_type: "s".into(), value: "v".into() };
            let column = MappedColumn {
                attributes: [(STREAM, Attribute { number: 2, name: Some("a".into()) })].into(),
                fill: Some(fill),
                retyped_at: [STREAM].into(),
                repeats: Some("a".into()),
                guessed_at: Some(time(30)),
                ..MappedColumn::named("b")
            };
            let mapping =
                TableMapping { columns: [("a#2".into(), column)].into(), ..TableMapping::new("u") };
            let steps = vec![Step::RenameColumn { from: "a".into(), to: "b".into() }];
            let alteration = Alteration { table: TableId(22), steps, mapping };
            state.apply(&Item::Tables(TableItem::Altered(vec![alteration])));
        }),
        (14, |state| {
            let history = Box::new(ColumnHistory {
                window: MigrationWindow {
                    until: OpId::new(23, 24),
                    dropped: [28].into(),
                    ..MigrationWindow::default()
                },
                drop_notes: [(28, DropNote::parse("29 28 t"))].into(),
                unexplained: Some(vec!["x".into()]),
                assumed: [(25, "x".into())].into(),
                unadded: [26].into(),
                has_unplaced_rows: true,
            });
            state.apply(&Item::Tables(TableItem::History {
                stream: STREAM,
                table: "u".into(),
                history,
            }));
        }),
        (14, |state| {
            let note = PartNote {
                until: OpId::new(31, 32),
                has_new_file: true,
                kept_keys: Some(KeptKeys::Proved),
            };
            state.apply(&Item::PartNoted { stream: STREAM, table: "u".into(), note });
        }),
        (14, |state| {
            state.commits.incidents.record_partial("p".into(), "first".into());
            state.commits.incidents.record_partial("q".into(), "second".into());
        }),
        (15, |state| set_scope(state, FULL_SCOPE)),
        (16, |state| {
            let rules = GidRules { are_independent: true, are_reused_in_order: false };
            state.apply(&Item::Guess(GuessItem::Rules(rules)));
        }),
        (16, |state| state.apply(&Item::Guess(GuessItem::Forced))),
        (16, |state| {
            state.parts.appeared.insert(TableId(22), (LogPosition(33), time(34)));
        }),
    ];

    fn with_one_stream() -> State {
        let mut state = State::default();
        state.commits.begin_entry(POSITION, time(4));
        state.apply(&Item::StreamJoined { stream: STREAM, name: "a".into(), at: time(1) });
        state
    }

    /// Returns a state in which every field of this format version is set.
    fn state_of(version: u8) -> State {
        let mut state = with_one_stream();
        set_scope(&mut state, "s");
        let changes = CHANGES.iter().filter(|(since, _)| *since <= version);
        for (_, change) in changes {
            change(&mut state);
        }
        state
    }

    #[test]
    fn every_version_keeps_its_bytes() {
        for (version, golden) in
            (8..=SNAPSHOT_VERSION).zip(GOLDEN).filter(|(version, _)| *version != 13)
        {
            let state = state_of(version);
            if version == SNAPSHOT_VERSION {
                assert_eq!(hex(&state.snapshot().unwrap()), golden);
            }
            assert_eq!(
                State::restore(POSITION, &from_hex(golden).unwrap()),
                Ok(state),
                "{version}"
            );
        }
    }

    #[test]
    fn every_field_is_restored() {
        for (_, change) in CHANGES {
            let mut state = with_one_stream();
            change(&mut state);
            assert_ne!(state, with_one_stream());
            let bytes = state.snapshot().unwrap();
            assert_eq!(State::restore(POSITION, &bytes), Ok(state));
        }
    }

    #[test]
    fn other_versions_and_positions_are_rejected() {
        let restore = |version| State::restore(POSITION, &codec::encode(version, &()).unwrap());
        assert_eq!(restore(7), Err(CodecError::Older { found: 7, oldest: 8 }));
        assert_eq!(restore(17), Err(CodecError::Newer { found: 17, known: 16 }));
        let bytes = with_one_stream().snapshot().unwrap();
        assert!(matches!(State::restore(POSITION.next(), &bytes), Err(CodecError::Damaged(_))));
    }

    #[test]
    fn a_snapshot_that_has_a_stream_twice_is_damaged() {
        let mut state = with_one_stream();
        state.commits.streams.push(state.commits.streams[0].clone());
        let bytes = state.snapshot().unwrap();
        assert!(matches!(State::restore(POSITION, &bytes), Err(CodecError::Damaged(_))));
    }

    #[test]
    fn the_bindings_of_version_13_become_column_ids() {
        let state = State::restore(POSITION, &from_hex(GOLDEN[13 - 8]).unwrap()).unwrap();
        let mapping = state.tables.mappings.get("u").unwrap();
        let names = |version, stored: &str| {
            let columns = vec![Column { name: stored.into(), type_name: "n".into(), key: false }];
            let bound = mapping.bind(&TableSchema {
                table: TableId(22),
                name: "t".into(),
                version,
                columns,
            });
            Vec::from_iter(bound.columns.into_iter().map(|column| column.name))
        };
        assert_eq!(names(1, "a"), ["b", "c"], "an alias, and a fill");
        assert_eq!([names(2, "r"), names(3, "r")], [["b", "c"], ["r", "c"]], "a reused name");
        assert_eq!(state.note(STREAM, "u").kept_keys, Some(KeptKeys::Proved));
        assert_eq!(state.tables.source(STREAM, "u").unwrap().history.window.dropped, [28].into());
        let Some((_, WorkItem::Alter(queued))) = state.commits.work.all().front() else { panic!() };
        assert_eq!(queued[0].mapping, *mapping);
        assert_eq!(State::restore(POSITION, &state.snapshot().unwrap()).as_ref(), Ok(&state));
    }
}
