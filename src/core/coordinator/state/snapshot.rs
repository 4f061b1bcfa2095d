//! Snapshots: the serialized state, which replaces the log up to its position.
//!
//! Each format version appends fields to the previous one. A snapshot is written in the oldest
//! version that can represent the state, so that older builds can read it if possible. The order of
//! the fields below is part of the format.
//!
//! Every `VersionN` borrows its fields from the state with `of`, so writing a snapshot clones
//! nothing. `is_needed_for` says whether any field that the version adds is in use.

use super::bindings::ColumnHistories;
use super::markers::Markers;
use super::{
    Absence, BoundTables, Disputes, Generation, Holds, Incidents, LocalState, OpenBranchName,
    Removals, State,
};
use crate::coordinator::log::{Adoption, JointCommitId};
use crate::planted::{Bug, planted};
use crate::record::codec::{self, CodecError};
use crate::record::{LogPosition, ReplicaTabletId, SourceTabletId, TableId};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

/// The version byte of the newest snapshot format.
pub const SNAPSHOT_VERSION: u8 = 14;

/// The oldest format that this build reads.
#[derive(Serialize, Deserialize)]
struct Version8<'a> {
    /// The fields that [`State`] serializes itself.
    state: Cow<'a, State>,
    joint_commits: Cow<'a, BTreeMap<ReplicaTabletId, JointCommitId>>,
    absences: Cow<'a, [Absence]>,
    open_names: Cow<'a, BTreeMap<SourceTabletId, VecDeque<OpenBranchName>>>,
    scopes: Cow<'a, BTreeMap<SourceTabletId, BTreeMap<String, String>>>,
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
    incidents: Cow<'a, Incidents>,
}

/// Adds holds, removed servers and dropped tables.
#[derive(Serialize, Deserialize)]
struct Version12<'a> {
    base: Version11<'a>,
    holds: Cow<'a, Holds>,
    removals: Cow<'a, Removals>,
}

/// Adds the bindings of tables that were altered without a copy.
#[derive(Serialize, Deserialize)]
struct Version13<'a> {
    base: Version12<'a>,
    bound: Cow<'a, BoundTables>,
    column_histories: Cow<'a, ColumnHistories>,
}

/// Adds the names of several partially visible transactions.
#[derive(Serialize, Deserialize)]
struct Version14<'a> {
    base: Version13<'a>,
    earlier_partials: Cow<'a, VecDeque<(String, String)>>,
}

impl<'a> Version8<'a> {
    fn of(state: &'a State) -> Self {
        Self {
            state: Cow::Borrowed(state),
            joint_commits: Cow::Borrowed(&state.joint_commits),
            absences: Cow::Borrowed(&state.absences),
            open_names: Cow::Borrowed(&state.open_names),
            scopes: Cow::Borrowed(&state.scopes),
            reverted_tables: Cow::Borrowed(&state.tables.reverted),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.state.into_owned();
        state.joint_commits = self.joint_commits.into_owned();
        state.absences = self.absences.into_owned();
        state.open_names = self.open_names.into_owned();
        state.scopes = self.scopes.into_owned();
        state.tables.reverted = self.reverted_tables.into_owned();
        state
    }
}

impl<'a> Version9<'a> {
    fn is_needed_for(state: &State) -> bool {
        state.generation != Generation::default()
            || !state.adopted.is_empty()
            || state.disputes != Disputes::default()
            || state.markers != Markers::default()
    }

    fn of(state: &'a State) -> Self {
        Self {
            base: Version8::of(state),
            generation: Cow::Borrowed(&state.generation),
            adopted: Cow::Borrowed(&state.adopted),
            disputes: Cow::Borrowed(&state.disputes),
            markers: Cow::Borrowed(&state.markers),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.generation = self.generation.into_owned();
        state.adopted = self.adopted.into_owned();
        state.disputes = self.disputes.into_owned();
        state.markers = self.markers.into_owned();
        state
    }
}

impl<'a> Version10<'a> {
    fn is_needed_for(state: &State) -> bool {
        state.local != LocalState::default() || !state.tables.source_versions.is_empty()
    }

    fn of(state: &'a State) -> Self {
        Self {
            base: Version9::of(state),
            local: Cow::Borrowed(&state.local),
            source_versions: Cow::Borrowed(&state.tables.source_versions),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.local = self.local.into_owned();
        state.tables.source_versions = self.source_versions.into_owned();
        state
    }
}

impl<'a> Version11<'a> {
    fn is_needed_for(state: &State) -> bool {
        state.incidents != Incidents::default()
    }

    fn of(state: &'a State) -> Self {
        Self { base: Version10::of(state), incidents: Cow::Borrowed(&state.incidents) }
    }

    fn into_state(self) -> State {
        State { incidents: self.incidents.into_owned(), ..self.base.into_state() }
    }
}

impl<'a> Version12<'a> {
    fn is_needed_for(state: &State) -> bool {
        state.holds != Holds::default() || state.removals != Removals::default()
    }

    fn of(state: &'a State) -> Self {
        Self {
            base: Version11::of(state),
            holds: Cow::Borrowed(&state.holds),
            removals: Cow::Borrowed(&state.removals),
        }
    }

    fn into_state(self) -> State {
        State {
            holds: self.holds.into_owned(),
            removals: self.removals.into_owned(),
            ..self.base.into_state()
        }
    }
}

impl<'a> Version13<'a> {
    fn is_needed_for(state: &State) -> bool {
        state.bound != BoundTables::default() || !state.column_histories.is_empty()
    }

    fn of(state: &'a State) -> Self {
        Self {
            base: Version12::of(state),
            bound: Cow::Borrowed(&state.bound),
            column_histories: Cow::Borrowed(&state.column_histories),
        }
    }

    fn into_state(self) -> State {
        State {
            bound: self.bound.into_owned(),
            column_histories: self.column_histories.into_owned(),
            ..self.base.into_state()
        }
    }
}

impl<'a> Version14<'a> {
    fn is_needed_for(state: &State) -> bool {
        !state.incidents.earlier_partials.is_empty()
    }

    fn of(state: &'a State) -> Self {
        Self {
            base: Version13::of(state),
            earlier_partials: Cow::Borrowed(&state.incidents.earlier_partials),
        }
    }

    fn into_state(self) -> State {
        let mut state = self.base.into_state();
        state.incidents.earlier_partials = self.earlier_partials.into_owned();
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
            _ => codec::decode::<Version14<'_>>(SNAPSHOT_VERSION, bytes)?.into_state(),
        };
        if planted(Bug::SnapshotWithoutUndecided) {
            for stream in &mut state.streams {
                stream.cut_queue.clear();
            }
            state.undecided.clear();
        }

        if planted(Bug::SnapshotWithoutUnproved) {
            state.discovery.unproved.clear();
        }
        if state.position != position {
            let found = state.position;
            return Err(CodecError::Damaged(format!(
                "the snapshot at {position} contains the state at {found}"
            )));
        }
        Ok(state)
    }

    /// Encodes the state in the oldest version that can represent it.
    pub(crate) fn snapshot(&self) -> Result<Vec<u8>, CodecError> {
        if Version14::is_needed_for(self) {
            codec::encode(SNAPSHOT_VERSION, &Version14::of(self))
        } else if Version13::is_needed_for(self) {
            codec::encode(13, &Version13::of(self))
        } else if Version12::is_needed_for(self) {
            codec::encode(12, &Version12::of(self))
        } else if Version11::is_needed_for(self) {
            codec::encode(11, &Version11::of(self))
        } else if Version10::is_needed_for(self) {
            codec::encode(10, &Version10::of(self))
        } else if Version9::is_needed_for(self) {
            codec::encode(9, &Version9::of(self))
        } else {
            codec::encode(8, &Version8::of(self))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::log::{CdcItem, IncidentItem, Item, LocalItem};
    use crate::coordinator::state::{Branch, MarkedPart, Transaction};
    use crate::coordinator::{
        Alteration, Awaited, BindingItem, Bindings, ChangedKey, ColumnHistory, DropNote, Fill,
        HoldItem, KeptKeys, Labels, ReusedName, Shape, Step,
    };
    use crate::pg_text::scalar::{from_hex, hex};
    use crate::record::{
        Epoch, HybridTime, LocalTransactionId, Marker, OpId, SourceTransactionId, TransactionId,
    };

    const STREAM: SourceTabletId = SourceTabletId(0);
    const POSITION: LogPosition = LogPosition(5);

    /// The snapshots of [`state_of`] versions 8 to 14. Existing logs contain these formats, so the
    /// bytes must never change.
    const GOLDEN: [&str; 7] = [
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
        "0e80efabe4000000050400000100016100000000000000000001000000000000000000000000000003000105\
         080116060001740175010101610162020163016e017301760301640173040001016b051b0165016c016d0175\
         010174010001740101610162010172020162010163016e017301760100010162010202000103001b0165011b\
         01016c016d01016c01001e01016b0000000000000001010203010006070100010761626f7274656400090a80\
         80a0cb980101000101740173010b0c00000000000000010001056368696c64016100000107736b6970706564\
         000001010101016d0201010d000e0f01016d0100010d01010100000000000000000000051201101112000001\
         13141500010001720001020171067365636f6e64010101740401040000000000000101740162000001017501\
         75010174010001740101610162010172020162010163016e017301760100010162010202000103001b016501\
         1b01016c016d01016c01001e01016b00050100017517183201000138010138011d3801000101780134010101\
         010170056669727374",
    ];

    fn time(time: u64) -> HybridTime {
        HybridTime::from_u64(time)
    }

    fn source(id: &str) -> SourceTransactionId {
        SourceTransactionId::first(id.as_bytes())
    }

    type Change = fn(&mut State);

    /// Changes that each set one field, with the version that introduced the field.
    const CHANGES: [(u8, Change); 17] = [
        (8, |state| {
            let joint_commit = JointCommitId { epoch: Epoch(2), number: 3 };
            state.joint_commits.insert(ReplicaTabletId(1), joint_commit);
        }),
        (8, |state| state.absences.push(Absence { stream: STREAM, from: time(6), until: time(7) })),
        (8, |state| {
            let mut aborted = Transaction::new(TransactionId(1), source("aborted"), time(8));
            aborted.branches.push(Branch::new(STREAM, OpId::new(9, 10)));
            state.retain_branch_names(&aborted);
        }),
        (8, |state| {
            state.apply(&Item::Scoped { stream: STREAM, table: "t".into(), scope: "s".into() })
        }),
        (8, |state| state.apply(&Item::CurrentColumns { table: TableId(11), version: 12 })),
        (9, |state| state.apply_cdc(&CdcItem::WriteLost)),
        (9, |state| {
            state.adopted.insert("child".into(), Adoption { root: "a".into(), child: None });
        }),
        (9, |state| state.apply_cdc(&CdcItem::GivenUp { transaction: source("skipped") })),
        (9, |state| {
            let marker = Marker::Part { id: "m".into(), number: 1, of: 2 };
            let transaction = TransactionId(13);
            let at = OpId::new(14, 15);
            let part = MarkedPart { number: 0, transaction, stream: STREAM, at };
            state.markers.add_part(&marker, part, &mut state.agenda);
        }),
        (10, |state| {
            let transaction = LocalTransactionId { time: time(16), node: Epoch(17) };
            state.apply_local(&LocalItem::Committed {
                transaction,
                time: time(18),
                records: vec![],
            });
        }),
        (10, |state| _ = state.tables.source_versions.insert(TableId(19), (20, 21))),
        (11, |state| {
            state.apply_incident(&IncidentItem::Rewound { stream: STREAM, message: "r".into() });
        }),
        (12, |state| {
            state.apply(&Item::Hold(HoldItem::Began { read_directly: false }));
            state.apply(&Item::Hold(HoldItem::Awaits(Awaited::Table("t".into()))));
        }),
        (12, |state| _ = state.removals.kept_rows.insert(("t".into(), "b".into()))),
        (13, |state| {
            let mut bindings = Bindings::new("u");
            bindings.former_names.insert("t".into());
            bindings.source_names.insert(STREAM, "t".into());
            bindings.aliases.insert("a".into(), "b".into());
            bindings.reused.push(ReusedName {
                name: "r".into(),
                through_version: 2,
                column: "b".into(),
            });
            let fill = Fill { type_name: "n".into(), sql_type: "s".into(), value: "v".into() };
            bindings.fills.insert("c".into(), fill.clone());
            let mut labels = Labels::new(STREAM);
            let label = Shape::Enum { id: 27, name: "e".into() };
            let fields = Shape::Fields(vec![None, Some(Shape::Range(Box::new(label)))]);
            labels.shapes.insert("b".into(), Shape::Array(Box::new(fields)));
            labels.former.entry(27).or_default().rename("l", "m");
            bindings.labels = Some(labels);
            bindings.key =
                Some(ChangedKey { stream: STREAM, base: time(30), columns: vec!["k".into()] });
            let steps = vec![
                Step::RenameTable { from: "t".into(), to: "u".into(), with_schema: true },
                Step::RenameColumn { from: "a".into(), to: "b".into() },
                Step::AddColumn { name: "c".into(), fill },
                Step::AddNullColumn { name: "d".into(), sql_type: "s".into() },
                Step::Upsert { stream: STREAM, key: vec!["k".into()] },
                Step::RenameLabel {
                    id: 27,
                    type_name: "e".into(),
                    from: "l".into(),
                    to: "m".into(),
                },
            ];
            let alteration = Alteration { table: TableId(22), steps, bindings };
            state.apply(&Item::Binding(BindingItem::Altered(vec![alteration])));
        }),
        (13, |state| {
            let history = ColumnHistory {
                until: OpId::new(23, 24),
                highest_before: 25,
                has_new_names: true,
                has_new_key: false,
                dropped: [28].into(),
                is_numbered: true,
                drop_notes: [(28, DropNote::parse("29 28 t"))].into(),
                unexplained: ["x".to_owned()].into(),
                unadded: [26].into(),
                has_new_file: true,
                upsert: Some(KeptKeys::Proved),
            };
            let item = BindingItem::History { stream: STREAM, table: "u".into(), history };
            state.apply(&Item::Binding(item));
        }),
        (14, |state| {
            state.incidents.record_partial("p".into(), "first".into());
            state.incidents.record_partial("q".into(), "second".into());
        }),
    ];

    fn with_one_stream() -> State {
        let mut state = State::default();
        state.begin_entry(POSITION, time(4));
        state.apply(&Item::StreamJoined { stream: STREAM, name: "a".into(), at: time(1) });
        state
    }

    /// Returns a state in which every field of this format version is set.
    fn state_of(version: u8) -> State {
        let mut state = with_one_stream();
        let changes = CHANGES.iter().filter(|(since, _)| *since <= version);
        for (_, change) in changes {
            change(&mut state);
        }
        state
    }

    #[test]
    fn every_version_keeps_its_bytes() {
        for (version, golden) in (8..=SNAPSHOT_VERSION).zip(GOLDEN) {
            let state = state_of(version);
            assert_eq!(hex(&state.snapshot().unwrap()), golden, "version {version}");
            assert_eq!(State::restore(POSITION, &from_hex(golden).unwrap()), Ok(state));
        }
    }

    #[test]
    fn the_oldest_sufficient_version_is_written() {
        for (version, change) in CHANGES {
            let mut state = with_one_stream();
            change(&mut state);
            assert_ne!(state, with_one_stream());
            let bytes = state.snapshot().unwrap();
            assert_eq!(bytes[0], version);
            assert_eq!(State::restore(POSITION, &bytes), Ok(state));
        }
    }

    #[test]
    fn other_versions_and_positions_are_rejected() {
        let restore = |version| State::restore(POSITION, &codec::encode(version, &()).unwrap());
        assert_eq!(restore(7), Err(CodecError::Older { found: 7, oldest: 8 }));
        assert_eq!(restore(15), Err(CodecError::Newer { found: 15, known: 14 }));
        let bytes = with_one_stream().snapshot().unwrap();
        assert!(matches!(State::restore(POSITION.next(), &bytes), Err(CodecError::Damaged(_))));
    }
}
