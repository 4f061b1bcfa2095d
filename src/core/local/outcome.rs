//! The outcome of a local transaction.

use crate::record::HybridTime;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransactionOutcome {
    Open,
    Committed(HybridTime),
    Aborted,
    TooLongAgo,
}
