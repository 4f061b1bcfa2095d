//! The errors and warnings that the state machine reports to a client.

use crate::error::{SqlError, SqlState};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    Aborted,
    InBlock,
    NoBlock,
    NotStarted,
    ReadOnly,
    ReadAfterWrite,
    WriteAfterRead,
    SingleStatement,
    SubscribeOnly,
    SubscribeAfterRead,
}

impl From<Refusal> for SqlError {
    fn from(refusal: Refusal) -> Self {
        const MIX: &str = "To read and write in one transaction, SET transaction_rule = mixed.";
        const SUBSCRIBE: &str = "SUBSCRIBE must be the only query in its transaction";
        const SEPARATE: &str = "Run SUBSCRIBE in a separate transaction.";
        let (code, message, hint) = match refusal {
            Refusal::Aborted => {
                return Self::new(
                    SqlState::IN_FAILED_SQL_TRANSACTION,
                    "current transaction is aborted, commands ignored until end of transaction \
                     block",
                );
            }
            Refusal::NotStarted => {
                return Self::new(
                    SqlState::INTERNAL_ERROR,
                    "statement received outside a transaction",
                );
            }
            Refusal::InBlock => (
                SqlState::ACTIVE_SQL_TRANSACTION,
                "this statement cannot be run inside a transaction block",
                "Send it as a separate query, without BEGIN.",
            ),
            Refusal::NoBlock => (
                SqlState::NO_ACTIVE_SQL_TRANSACTION,
                "savepoints can only be used in transaction blocks",
                "Run BEGIN first.",
            ),
            Refusal::ReadOnly => (
                SqlState::READ_ONLY_SQL_TRANSACTION,
                "transaction in read-only mode",
                "Start the transaction with BEGIN READ WRITE.",
            ),
            Refusal::ReadAfterWrite => {
                (SqlState::INVALID_TRANSACTION_STATE, "transaction in write-only mode", MIX)
            }
            Refusal::WriteAfterRead => {
                (SqlState::READ_ONLY_SQL_TRANSACTION, "transaction in read-only mode", MIX)
            }
            Refusal::SingleStatement => (
                SqlState::INVALID_TRANSACTION_STATE,
                "this transaction can only execute a single statement",
                "CREATE, DROP and operator commands are deferred until COMMIT. Run each in a \
                 separate transaction.",
            ),
            Refusal::SubscribeOnly => (SqlState::INVALID_TRANSACTION_STATE, SUBSCRIBE, SEPARATE),
            Refusal::SubscribeAfterRead => {
                (SqlState::READ_ONLY_SQL_TRANSACTION, SUBSCRIBE, SEPARATE)
            }
        };
        Self::new(code, message).with_hint(hint)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Warning {
    InTransaction,
    NoTransaction,
}

impl From<Warning> for SqlError {
    fn from(warning: Warning) -> Self {
        match warning {
            Warning::InTransaction => Self::new(
                SqlState::ACTIVE_SQL_TRANSACTION,
                "there is already a transaction in progress",
            ),
            Warning::NoTransaction => Self::new(
                SqlState::NO_ACTIVE_SQL_TRANSACTION,
                "there is no transaction in progress",
            ),
        }
    }
}
