//! The ways in which a life fails.

use std::fmt::{Display, Formatter};

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// The sides differ under a green status, and stay so.
    Wrong,
    /// The sides differed under a green status, which untorn then withdrew or made true.
    GreenTooEarly,
    /// Printed SQL or a printed command failed.
    RemedyFailed,
    /// The remedies succeed, and the trouble comes back.
    RemedyUseless,
    /// Not green, and nothing is left to follow.
    Stuck,
    /// An administrator's statement waits for a lock although untorn is free to run.
    Blocked,
    /// The daemon ended by itself.
    Ended,
}

#[derive(Clone, Debug)]
pub struct Failure {
    pub kind: Kind,
    pub what: String,
    /// What was done until then, a line for each action and remedy.
    pub script: Vec<String>,
    /// The status and the end of the log at that moment.
    pub evidence: String,
    /// The index of the event during which it was noticed.
    pub event: usize,
}

impl Display for Failure {
    fn fmt(&self, to: &mut Formatter<'_>) -> std::fmt::Result {
        let kind = match self.kind {
            Kind::Wrong => "wrong rows under a green status",
            Kind::GreenTooEarly => "green too early",
            Kind::RemedyFailed => "a remedy fails",
            Kind::RemedyUseless => "the remedies do not lead to green",
            Kind::Stuck => "not green, and no remedy",
            Kind::Blocked => "a statement is blocked",
            Kind::Ended => "untorn ended by itself",
        };
        write!(to, "{kind}: {}", self.what)
    }
}
