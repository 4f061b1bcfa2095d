//! Why inputs are refused.

use crate::coordinator::log::Dispute;
use crate::problem::{Kind, Problem};
use crate::record::{Epoch, OpId};

/// Why an input was refused. Nothing of it was taken.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// It does not follow what is held.
    #[error("the log holds {held}, the report follows {follows}")]
    OutOfOrder {
        held: OpId,
        /// What the report follows.
        follows: OpId,
    },
    /// A higher puller epoch was given out for the stream.
    #[error("fenced: puller epoch {held} has this stream")]
    Fenced { held: Epoch },
    /// It cannot be true (rules "gate", "any order"): the stream stops by name.
    #[error("{0}")]
    Damage(String),
    /// The same, of one transaction of a CDC service: there are ways on from it.
    #[error("{0}")]
    Disputed(String, Box<Dispute>),
    /// No such stream, or it left.
    #[error("no stream {0} takes part: the configuration of the transaction leader does not name it")]
    UnknownStream(String),
    /// A copy was asked for again since it was said that it may begin: the next look says from when on it may.
    #[error("table {0} is to be copied from later on")]
    AskedAgain(String),
    /// Whether a copy has changes that are to be left out is known once it is done.
    #[error("table {0} is being copied, and its stream waits for that")]
    StillCopied(String),
    /// This log has not made it.
    #[error("{0}; {remedy}", remedy = .0.remedy())]
    ForeignSlot(ForeignSlot),
}

/// A slot that stands at a stream's server, and that this log has not made.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForeignSlot {
    pub stream: String,
    /// What stands there, for people.
    pub found: String,
    /// The folder of this log; empty where it has none.
    pub data_dir: String,
    /// No stream of this log was ever taken.
    pub is_new: bool,
}

impl std::fmt::Display for ForeignSlot {
    /// Why the stream may not use it.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { stream, found, data_dir, is_new } = self;
        let data = if data_dir.is_empty() { "its log".to_owned() } else { format!("its data in {data_dir}") };
        let unknown = if *is_new { "is new" } else { "does not know the slot" };
        write!(f, "{stream}: {found} was not made by this untorn: {data} {unknown}")
    }
}

impl ForeignSlot {
    #[must_use]
    pub fn problem(&self) -> Problem {
        Problem::new(Kind::SlotForeign, self.to_string()).with_remedy(self.remedy())
    }

    /// What to do, the harmless first: a living untorn may own the slot.
    #[must_use]
    pub fn remedy(&self) -> String {
        format!(
            "the slot probably belongs to the data of another folder: start untorn where its data is. Only if nobody needs the \
             slot, drop it: untorn source drop --config FILE --server {}",
            self.stream
        )
    }
}
