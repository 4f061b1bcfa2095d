//! The operators' commands. Their tags are fixed, so that they can wait for `COMMIT`; what they did stands in a journal.

use super::daemon::{Daemon, not_here};
use super::error::{Result, SqlError};
use super::statement::Command;
use crate::access::{Peer, Role, audit};
use crate::admin::RecopyError;
use crate::applier::{Retried, Skipped};
use crate::limits::CONSOLE_COMMANDS_KEPT;
use crate::tablet::Trimmed;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// A command that has run.
#[derive(Clone)]
pub struct Entry {
    pub at_micros: u64,
    pub who: String,
    pub tag: &'static str,
    pub subject: String,
    pub outcome: Result<String>,
}

/// The last commands, the oldest first.
#[derive(Default)]
pub struct Journal(Mutex<VecDeque<Entry>>);

impl Journal {
    pub fn entries(&self) -> Vec<Entry> {
        self.0.lock().iter().cloned().collect()
    }

    fn add(&self, entry: Entry) {
        let mut entries = self.0.lock();
        if entries.len() >= CONSOLE_COMMANDS_KEPT {
            entries.pop_front();
        }
        entries.push_back(entry);
    }
}

impl Command {
    pub(super) const fn tag(&self) -> &'static str {
        match self {
            Self::Retry => "RETRY",
            Self::Skip(_) => "SKIP",
            Self::Recopy { .. } => "RECOPY",
            Self::Trim => "TRIM",
        }
    }

    pub(super) const fn needs(&self) -> Role {
        match self {
            Self::Retry | Self::Recopy { .. } | Self::Trim => Role::Operator,
            Self::Skip(_) => Role::Admin,
        }
    }

    /// Answers what it did, for people.
    pub(super) async fn run(&self, daemon: &Daemon, who: &Peer) -> Result<String> {
        let (what, subject, outcome) = match self {
            Self::Retry => {
                let outcome = async {
                    daemon.must_lead()?;
                    Ok(retried(daemon.inspect.retry().await))
                };
                ("retry", String::new(), outcome.await)
            }
            Self::Skip(id) => ("skip", id.clone(), daemon.inspect.skip(id).await.map(skipped).map_err(not_here)),
            Self::Recopy { server, table } => {
                let subject: Vec<&str> = server.iter().chain(table).map(String::as_str).collect();
                ("recopy", subject.join(" "), recopy(daemon, server.as_deref(), table.as_deref()).await)
            }
            Self::Trim => ("trim", String::new(), daemon.inspect.trim().await.map(trimmed).map_err(not_here)),
        };
        let told = [subject.as_str()].into_iter().chain(outcome.as_deref().ok()).filter(|part| !part.is_empty());
        audit(Some(who), what, &told.collect::<Vec<_>>().join(": "), &outcome);
        let (at_micros, who, tag) = (super::now_micros(), who.to_string(), self.tag());
        daemon.journal.add(Entry { at_micros, who, tag, subject, outcome: outcome.clone() });
        outcome
    }
}

fn retried(Retried { tablets, streams, copies }: Retried) -> String {
    let names = [tablets, streams, copies].concat();
    if names.is_empty() {
        "nothing waits to be tried again".into()
    } else {
        format!("tried again: {}", names.join(", "))
    }
}

fn skipped(Skipped { transaction, dependents, left_out, was_shown }: Skipped) -> String {
    if was_shown {
        return format!("accepted: {}", transaction.source_id);
    }
    let dependents = dependents.iter().map(|later| format!("{} wrote its rows later", later.transaction));
    let left_out = left_out.iter().map(|part| format!("left out at {part}"));
    let parts = [format!("{} is given up", transaction.transaction)].into_iter().chain(left_out).chain(dependents);
    parts.collect::<Vec<_>>().join("; ")
}

fn trimmed(Trimmed { versions, bytes, recent, pinned, pinned_by }: Trimmed) -> String {
    let by = if pinned_by.is_empty() { String::new() } else { format!(" by {}", pinned_by.join(", ")) };
    format!("collected {versions} versions, {bytes} bytes; {recent} recent ones stay, and {pinned} are pinned{by}")
}

async fn recopy(daemon: &Daemon, server: Option<&str>, table: Option<&str>) -> Result<String> {
    let copies = daemon.inspect.recopy(server, table).await.map_err(|error| match error {
        RecopyError::Refused(why) => SqlError::new("22023", why),
        RecopyError::NotHere(why) => not_here(why),
    })?;
    let copies: Vec<_> = copies.iter().map(|(server, table)| format!("{table} of {server}")).collect();
    Ok(format!("to be copied again: {}", copies.join(", ")))
}
