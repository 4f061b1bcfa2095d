//! What the lookup of a table may create or change on a server. That depends on the configuration
//! ([`MissingPolicy`]), and on what is about to be written ([`LookupPolicy`]).

/// Stands for a table's newest schema version in use, in a lookup that needs no particular one.
/// Such a lookup may check only the table's key, which is enough for deletes.
pub(crate) const CURRENT_VERSION: u32 = 0;

/// The settings for tables and columns that the server lacks. Each is independent of the others.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MissingPolicy {
    /// Whether a missing table is created.
    pub create_tables: bool,
    /// Whether a table that is created rejects other clients' writes from the start.
    pub guards_tables: bool,
    /// Whether a missing column is added.
    pub add_columns: bool,
    /// Whether the replica follows the sources' schemas. What a lookup creates is then provisional,
    /// until the source's full definition arrives.
    pub follows: bool,
    /// Whether the tables are known to have the sources' rows before the first cut, as after a
    /// switchover.
    pub adopts_rows: bool,
}

/// What is about to be written to a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Incoming {
    /// Changes from the streams.
    Changes,
    /// One source's copy, beside the rows of other sources.
    AddedPart,
    /// A copy of all of the table's rows.
    FullCopy,
}

/// What becomes of the rows that were replicated to a table earlier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OldRows {
    /// The table is not known to have any.
    Absent,
    /// They will not be sent again. If the table was dropped, they are lost, so it is not recreated
    /// automatically.
    Kept,
    /// The incoming rows replace them.
    Replaced,
}

/// Whether a table whose old rows are replaced may be emptied in order to change its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Emptying {
    Allowed,
    /// Some rows outlast even a full copy: those of removed source servers, or those that the open
    /// transaction has already written.
    Forbidden,
}

/// The settings and the circumstances of one lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LookupPolicy {
    pub missing: MissingPolicy,
    pub incoming: Incoming,
    pub old_rows: OldRows,
    pub emptying: Emptying,
}

impl LookupPolicy {
    /// Returns a policy that assumes no old rows. `Sessions::look_up_table` corrects that from what
    /// the servers have recorded.
    pub fn new(missing: MissingPolicy, incoming: Incoming) -> Self {
        Self { missing, incoming, old_rows: OldRows::Absent, emptying: Emptying::Allowed }
    }

    /// Returns the policy for applying changes from the streams.
    pub fn for_changes(missing: MissingPolicy) -> Self {
        Self::new(missing, Incoming::Changes)
    }

    /// Returns a policy under which no table or column is created.
    pub fn create_nothing() -> Self {
        Self::for_changes(MissingPolicy::default())
    }

    /// Like [`Self::create_nothing`], but accepts what a lookup under `missing` would accept.
    pub fn inspect(missing: MissingPolicy) -> Self {
        Self::for_changes(MissingPolicy { follows: missing.follows, ..MissingPolicy::default() })
    }

    pub fn is_copy(self) -> bool {
        self.incoming != Incoming::Changes
    }

    pub fn is_full_copy(self) -> bool {
        self.incoming == Incoming::FullCopy
    }

    pub fn keeps_old_rows(self) -> bool {
        self.old_rows == OldRows::Kept
    }

    pub fn replaces_rows(self) -> bool {
        self.old_rows == OldRows::Replaced
    }

    /// Whether emptying the table would lose nothing.
    pub fn may_empty(self) -> bool {
        let has_lasting_rows = self.replaces_rows() && self.emptying == Emptying::Forbidden;
        self.is_full_copy() && !has_lasting_rows
    }
}
