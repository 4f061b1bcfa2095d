//! A session's transaction as a pure machine. PostgreSQL's protocol, HTTP and WebSocket all go through [`step`].
//!
//! A handler sends [`Event::Start`] before each statement, [`Event::Error`] after every error, a refusal too, and [`Event::End`] when
//! a request is over. `tests.rs` checks every state that can be reached.

#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod merge;
#[cfg(test)]
mod tests;
mod words;

pub use merge::{Kind, Operation, Rule};
pub use words::{Refusal, Warning};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Status {
    /// No transaction.
    #[default]
    Default,
    /// One statement without `BEGIN`, or those of the extended protocol up to their Sync.
    Started,
    /// After `BEGIN`.
    InTransaction,
    /// Several statements in one string, without `BEGIN`.
    InTransactionImplicit,
    /// After `BEGIN` and an error.
    Failed,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct State {
    pub status: Status,
    pub operation: Operation,
    /// A query has run, so the transaction's modes are fixed.
    pub has_queried: bool,
}

impl State {
    /// The letter of ReadyForQuery.
    #[must_use]
    pub const fn readiness(self) -> u8 {
        match self.status {
            Status::InTransaction => b'T',
            Status::Failed => b'E',
            Status::Default | Status::Started | Status::InTransactionImplicit => b'I',
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Event {
    /// A statement comes, alone or as one of several in a string.
    Start {
        is_alone: bool,
    },
    /// A statement other than `COMMIT` and `ROLLBACK [TO]` is to be planned or bound.
    Prepare {
        is_query: bool,
    },
    Statement {
        kind: Kind,
        rule: Rule,
        is_read_only: bool,
    },
    Begin,
    Commit,
    Rollback,
    /// `SAVEPOINT` or `RELEASE`.
    Savepoint,
    /// To a savepoint, before which the transaction had done this.
    RollbackTo(Operation),
    Error,
    /// The string is over, or a Sync has come.
    End,
}

/// What the handler has to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    Nothing,
    /// A transaction begins.
    Open,
    Run,
    /// Run the statement and send [`Event::End`]: it cannot be rolled back, so nothing may share its fate.
    RunAndEnd,
    /// Keep the statement, and answer its tag.
    Record,
    /// Run the kept statement as one that came alone. Its error is that of the `COMMIT`.
    RunRecorded,
    Commit,
    RollBack,
    /// Roll back, unless there is a savepoint to return to.
    Fail,
    Refuse(Refusal),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Step {
    pub state: State,
    pub effect: Effect,
    pub warning: Option<Warning>,
}

#[must_use]
pub fn step(state: State, event: Event) -> Step {
    use Status::{Default, Failed, InTransaction, InTransactionImplicit, Started};
    let go = |state, effect| Step { state, effect, warning: None };
    let anew = |status, effect| go(State { status, ..State::default() }, effect);
    let stay = |effect| go(state, effect);
    let warned = |step, warning| Step { warning: Some(warning), ..step };
    let is_recorded = state.operation == Operation::SingleStatement;
    match (state.status, event) {
        (Default, Event::Start { is_alone: true }) => anew(Started, Effect::Open),
        (Default, Event::Start { is_alone: false }) => anew(InTransactionImplicit, Effect::Open),
        (Started, Event::Start { is_alone: false }) => {
            go(State { status: InTransactionImplicit, ..state }, Effect::Nothing)
        }
        (_, Event::Start { .. }) | (Default | Failed, Event::Error) => stay(Effect::Nothing),
        (Default | InTransaction | Failed, Event::End) => stay(Effect::Nothing),
        (Default, _) => stay(Effect::Refuse(Refusal::NotStarted)),

        (Failed, Event::Commit | Event::Rollback) | (InTransaction, Event::Rollback) => anew(Default, Effect::RollBack),
        (InTransaction | Failed, Event::RollbackTo(operation)) => {
            go(State { status: InTransaction, operation, has_queried: true }, Effect::Nothing)
        }
        (Failed, _) => stay(Effect::Refuse(Refusal::Aborted)),

        (_, Event::Prepare { is_query: true }) if is_recorded => stay(Effect::Refuse(Refusal::SingleStatement)),
        (_, Event::Prepare { .. }) => stay(Effect::Nothing),
        (_, Event::Statement { kind, rule, is_read_only }) => match statement(state, kind, rule, is_read_only) {
            Ok((state, effect)) => go(state, effect),
            Err(refusal) => stay(Effect::Refuse(refusal)),
        },

        (InTransaction, Event::Begin) => warned(stay(Effect::Nothing), Warning::InTransaction),
        (InTransaction, Event::Commit) if is_recorded => anew(Default, Effect::RunRecorded),
        (InTransaction, Event::Commit) => anew(Default, Effect::Commit),
        (InTransaction, Event::Error) => anew(Failed, Effect::Fail),
        (InTransaction, Event::Savepoint) => stay(Effect::Nothing),

        (Started | InTransactionImplicit, event) => match event {
            Event::Begin => go(State { status: InTransaction, ..state }, Effect::Nothing),
            Event::Commit => warned(anew(Default, Effect::Commit), Warning::NoTransaction),
            Event::Rollback => warned(anew(Default, Effect::RollBack), Warning::NoTransaction),
            Event::Savepoint | Event::RollbackTo(_) => stay(Effect::Refuse(Refusal::NoBlock)),
            Event::End => anew(Default, Effect::Commit),
            _ => anew(Default, Effect::RollBack),
        },
    }
}

fn statement(state: State, kind: Kind, rule: Rule, is_read_only: bool) -> Result<(State, Effect), Refusal> {
    if is_read_only && matches!(kind, Kind::Write | Kind::Single) {
        return Err(Refusal::ReadOnly);
    }
    let is_final = kind == Kind::Alone || (kind == Kind::Single && state.status != Status::InTransaction);
    if is_final {
        // Reads that came before it in a pipeline have nothing to lose.
        let is_free = state.status == Status::Started && matches!(state.operation, Operation::None | Operation::Peeks);
        return if is_free { Ok((state, Effect::RunAndEnd)) } else { Err(Refusal::InBlock) };
    }
    let operation = merge::merge(rule, state.operation, kind)?;
    let has_queried = state.has_queried || !matches!(kind, Kind::Handle | Kind::Setting);
    Ok((State { operation, has_queried, ..state }, if kind == Kind::Single { Effect::Record } else { Effect::Run }))
}
