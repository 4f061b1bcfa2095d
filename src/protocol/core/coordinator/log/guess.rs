//! Log items about transactions whose parts can only be guessed; see
//! `transactions/state/guesses.rs`.

use serde::{Deserialize, Serialize};

/// What the configuration declares about the applications' gids.
#[derive(Clone, Copy, Debug, Default, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub struct GidRules {
    /// Whether a gid that no other server has is a whole transaction.
    pub are_independent: bool,
    /// Whether all uses of a gid involve the same servers, so that they can be paired in order.
    pub are_reused_in_order: bool,
}

/// A log item that changes what a transaction must wait for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub enum GuessItem {
    /// These rules apply from this item on.
    Rules(GidRules),
    /// Memory is full, so what has committed by now waits for no further part. Readers are held.
    Forced,
    /// Every part that the forced transactions may have had is decided.
    Proved,
    /// An operator has given up the missing parts of the marked transaction with this number.
    PartsSkipped { number: u64 },
}
