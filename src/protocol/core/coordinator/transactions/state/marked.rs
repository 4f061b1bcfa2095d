//! Marked transactions, and errors in their markers.
//!
//! An application without two-phase commit can write a *marker* such as "part 1 of 2 of transaction
//! X" in each server's transaction. untorn then makes those parts visible together. `markers`
//! tracks their arrival.

use crate::record::{OpId, SourceTabletId, TransactionId};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;
use std::fmt;

/// The single-server transactions that an application marked with one ID, as far as they have
/// arrived.
#[derive(Clone, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marked {
    /// `None` if the marker is unreadable, in which case no other part can be matched to it.
    pub id: Option<String>,
    /// The largest part count that any part declared.
    pub expected_parts: u32,
    /// The parts that have arrived, in order of arrival.
    pub parts: SmallVec<MarkedPart, 2>,
}

/// One server's transaction, as a part of a marked transaction.
#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkedPart {
    /// The part's number according to its marker, from 1.
    pub number: u32,
    pub transaction: TransactionId,
    pub stream: SourceTabletId,
    /// Its commit position in that stream.
    pub at: OpId,
}

impl Marked {
    pub(crate) fn is_complete(&self) -> bool {
        self.id.is_some() && self.parts.len() >= self.expected_parts as usize
    }

    pub(super) fn has_part(&self, number: u32) -> bool {
        self.parts.iter().any(|part| part.number == number)
    }

    /// Returns its ID or, if the marker is unreadable, untorn's ID of the transaction that has it.
    pub(crate) fn name(&self) -> String {
        let first_part = || Some(self.parts.first()?.transaction.to_string());
        self.id.clone().or_else(first_part).unwrap_or_default()
    }

    /// Describes the missing parts in a sentence.
    pub(crate) fn describe_missing(&self) -> String {
        let Some(id) = &self.id else { return "a marker is unreadable".into() };
        let numbers = Vec::from_iter(
            (1..=self.expected_parts)
                .filter(|number| !self.has_part(*number))
                .map(|number| number.to_string()),
        );
        format!(
            "marked transaction {id:?} is missing part {} of {}",
            numbers.join(", "),
            self.expected_parts
        )
    }
}

/// Why a marked transaction may be partially visible.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum MarkerError {
    /// A part was abandoned.
    GivenUp,
    /// A part arrived after it was abandoned.
    Late,
    /// A part's number was repeated, or the ID of a complete transaction was used again.
    Twice,
    /// The marker is unreadable, or its numbers contradict each other.
    Wrong,
    /// The marker was used where it has no effect.
    Ignored,
}

impl MarkerError {
    pub const ALL: [Self; 5] = [Self::GivenUp, Self::Late, Self::Twice, Self::Wrong, Self::Ignored];
}

impl fmt::Display for MarkerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}
