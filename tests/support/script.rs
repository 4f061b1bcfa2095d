//! Scripts that run on both ends of a replication, and their rendering for psql.

use std::fmt::{Display, Formatter};

/// One step of a script.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A statement at the source.
    Source(String),
    /// A statement at a PostgreSQL replica.
    Replica(String),
    /// A statement for both. It runs on the replica only if the source accepted it.
    Both(String),
    /// A statement that runs on a PostgreSQL replica if the source accepted the previous statement
    /// or transaction.
    Follow(String),
    /// Starts replication.
    Start,
    /// Waits until the replicas have everything that is committed.
    Settle,
    /// Kills and restarts the daemons.
    Restart,
}

/// A script, which runs in its own databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Script {
    /// The options of CREATE DATABASE on the source.
    pub source: String,
    /// The options of CREATE DATABASE on the replica.
    pub replica: String,
    pub acts: Vec<Action>,
    /// The SQL names of the relations that are compared separately from the others.
    pub apart: Vec<String>,
    /// The SQL names of relations that must become equal although they are not published.
    pub unpublished: Vec<String>,
}

/// Formats the script for psql, with the URLs of the two databases in `:source` and `:replica`.
impl Display for Script {
    fn fmt(&self, to: &mut Formatter<'_>) -> std::fmt::Result {
        for (end, options) in [("source", &self.source), ("replica", &self.replica)] {
            if !options.is_empty() {
                writeln!(
                    to,
                    "-- the {end}'s database: CREATE DATABASE … TEMPLATE template0 {options}"
                )?;
            }
        }
        let mut now = "";
        let mut at = |to: &mut Formatter<'_>, end: &'static str| -> std::fmt::Result {
            if now != end {
                writeln!(to, "\\connect :{end}")?;
            }
            now = end;
            Ok(())
        };
        let mut rest = self.acts.as_slice();
        while let [action, after @ ..] = rest {
            rest = after;
            match action {
                Action::Source(sql) => {
                    at(to, "source")?;
                    writeln!(to, "{sql};")?;
                }
                Action::Replica(sql) | Action::Follow(sql) => {
                    at(to, "replica")?;
                    writeln!(to, "{sql};")?;
                }
                Action::Both(_) => {
                    // Consecutive statements are written as one group for each end.
                    let both: Vec<&String> = std::iter::once(action)
                        .chain(after)
                        .map_while(
                            |action| if let Action::Both(sql) = action { Some(sql) } else { None },
                        )
                        .collect();
                    rest = &after[both.len() - 1..];
                    for end in ["replica", "source"] {
                        at(to, end)?;
                        both.iter().try_for_each(|sql| writeln!(to, "{sql};"))?;
                    }
                }
                Action::Start => {
                    writeln!(to, "\\prompt 'start untorn and wait until it is ready: ' go")?
                }
                Action::Settle => writeln!(to, "\\prompt 'wait until the replica is as far: ' go")?,
                Action::Restart => writeln!(to, "\\prompt 'kill untorn and start it again: ' go")?,
            }
        }
        Ok(())
    }
}
