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
        const MIX: &str = "SET transaction_rule = mixed lets a transaction read and write.";
        const SUBSCRIBE: &str = "SUBSCRIBE in transactions must be the only read statement";
        const SEPARATE: &str = "Give SUBSCRIBE a transaction of its own.";
        let (code, message, hint) = match refusal {
            Refusal::Aborted => {
                return Self::new(
                    "25P02",
                    "current transaction is aborted, commands ignored until end of transaction \
                     block",
                );
            }
            Refusal::NotStarted => {
                return Self::new("XX000", "a statement came outside of every transaction");
            }
            Refusal::InBlock => (
                "25001",
                "this statement cannot be run inside a transaction block",
                "Send it by itself.",
            ),
            Refusal::NoBlock => {
                ("25P01", "savepoints can only be used in transaction blocks", "BEGIN first.")
            }
            Refusal::ReadOnly => {
                ("25006", "transaction in read-only mode", "Begin one with BEGIN READ WRITE.")
            }
            Refusal::ReadAfterWrite => ("25000", "transaction in write-only mode", MIX),
            Refusal::WriteAfterRead => ("25006", "transaction in read-only mode", MIX),
            Refusal::SingleStatement => (
                "25000",
                "this transaction can only execute a single statement",
                "CREATE, DROP and the operators' commands run at COMMIT: give each a transaction \
                 of its own.",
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
