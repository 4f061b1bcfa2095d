//! The errors and warnings that the state machine reports to a client.

use crate::error::SqlError;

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
                    "25P02",
                    "current transaction is aborted, commands ignored until end of transaction \
                     block",
                );
            }
            Refusal::NotStarted => {
                return Self::new("XX000", "statement received outside a transaction");
            }
            Refusal::InBlock => (
                "25001",
                "this statement cannot be run inside a transaction block",
                "Send it as a separate query, without BEGIN.",
            ),
            Refusal::NoBlock => {
                ("25P01", "savepoints can only be used in transaction blocks", "Run BEGIN first.")
            }
            Refusal::ReadOnly => (
                "25006",
                "transaction in read-only mode",
                "Start the transaction with BEGIN READ WRITE.",
            ),
            Refusal::ReadAfterWrite => ("25000", "transaction in write-only mode", MIX),
            Refusal::WriteAfterRead => ("25006", "transaction in read-only mode", MIX),
            Refusal::SingleStatement => (
                "25000",
                "this transaction can only execute a single statement",
                "CREATE, DROP and operator commands are deferred until COMMIT. Run each in a \
                 separate transaction.",
            ),
            Refusal::SubscribeOnly => ("25000", SUBSCRIBE, SEPARATE),
            Refusal::SubscribeAfterRead => ("25006", SUBSCRIBE, SEPARATE),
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
            Warning::InTransaction => {
                Self::new("25001", "there is already a transaction in progress")
            }
            Warning::NoTransaction => Self::new("25P01", "there is no transaction in progress"),
        }
    }
}
