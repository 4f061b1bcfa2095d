//! The steps of a history. Their text has one line for each, and can be edited and run again.

use std::fmt::{Display, Formatter};

/// The session of a source's superuser.
pub const ADMINISTRATOR: usize = 0;
/// The application's first session. Those with higher numbers work during its transactions.
pub const APPLICATION: usize = 1;

#[derive(Clone, PartialEq, Debug)]
pub enum Step {
    /// Its text is `0.1: SQL` for session 1 of the first source.
    Sql {
        source: usize,
        session: usize,
        sql: String,
    },
    /// Lets a source send what it has written, also of open transactions.
    Pause {
        source: usize,
    },
    /// Leaves untorn time to show what it must not show yet.
    Linger,
    /// Sets the offset of the last source's clock.
    Clock {
        seconds: i32,
    },
    /// Runs `untorn init` for the first so many sources, and starts the daemon anew.
    Install {
        sources: usize,
    },
    Stop,
    Start,
    /// Kills the daemon, and starts it again.
    Kill,
    UpgradeReplica,
    /// Admits each of the sources' columns except the secrets, and starts the daemon anew.
    Admit,
    /// Waits for the first copy, which must end even if the status cannot become green.
    UntilReadable,
    /// Waits for a green status, and compares what readers see.
    Compare,
    /// Requires that no rows were copied between the last two comparisons.
    ExpectNoCopy,
}

const WORDS: [(&str, Step); 9] = [
    ("linger", Step::Linger),
    ("stop", Step::Stop),
    ("start", Step::Start),
    ("kill", Step::Kill),
    ("upgrade-replica", Step::UpgradeReplica),
    ("admit", Step::Admit),
    ("until-readable", Step::UntilReadable),
    ("compare", Step::Compare),
    ("expect-no-copy", Step::ExpectNoCopy),
];

impl Step {
    /// Returns the source at which the step takes place, if any.
    pub fn source(&self) -> Option<usize> {
        match self {
            Self::Sql { source, .. } | Self::Pause { source } => Some(*source),
            _ => None,
        }
    }

    pub fn parse(line: &str) -> Option<Self> {
        if let Some((place, sql)) = line.split_once(": ") {
            let (source, session) = place.split_once('.')?;
            let source = source.parse().ok()?;
            return Some(Self::Sql { source, session: session.parse().ok()?, sql: sql.to_owned() });
        }
        match line.split_once(' ') {
            Some(("pause", source)) => Some(Self::Pause { source: source.parse().ok()? }),
            Some(("clock", seconds)) => Some(Self::Clock { seconds: seconds.parse().ok()? }),
            Some(("install", sources)) => Some(Self::Install { sources: sources.parse().ok()? }),
            _ => WORDS.into_iter().find(|(word, _)| *word == line).map(|(_, step)| step),
        }
    }
}

impl Display for Step {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Sql { source, session, sql } => write!(f, "{source}.{session}: {sql}"),
            Self::Pause { source } => write!(f, "pause {source}"),
            Self::Clock { seconds } => write!(f, "clock {seconds}"),
            Self::Install { sources } => write!(f, "install {sources}"),
            _ => f.write_str(WORDS.iter().find(|(_, step)| step == self).unwrap().0),
        }
    }
}
