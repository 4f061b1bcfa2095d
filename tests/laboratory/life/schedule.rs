//! What a seed determines: the installation, and the events of its scenario.
//!
//! Any subset of a schedule's events is also a valid schedule, so shrinking only needs to remove
//! events.

use super::events::{self, Draw};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::fmt::{Display, Formatter};

/// The number of rounds in a scenario. Each ends with a checkpoint.
const ROUNDS: usize = 4;
/// The maximum number of events per round, not counting those that pause untorn.
const MAX_EVENTS: usize = 4;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Replica {
    Embedded,
    /// Stops at missing tables and columns, which is the default.
    Postgres,
    /// Creates missing tables, and adds missing columns.
    PostgresCreating,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Publication {
    Listed,
    AllTables,
    Schema,
}

#[derive(Clone, Copy, Debug)]
pub struct Setup {
    pub replica: Replica,
    pub publication: Publication,
    /// Copies take seconds, so that events happen during them.
    pub slow_copies: bool,
    /// Rows record their source server.
    pub source_column: bool,
    pub follow_schema: bool,
    pub event_triggers: bool,
    /// Whether the transaction log and the staged rows are on the replica's server.
    pub is_diskless: bool,
    /// Whether even the smallest tables are copied directly.
    pub direct_copies: bool,
}

/// Selects sources. An index is taken modulo the number of sources that exist at the time.
#[derive(Clone, Copy, Debug)]
pub enum On {
    All,
    One(usize),
    AllBut(usize),
}

#[derive(Clone, Debug)]
pub enum Action {
    /// Statements in one transaction. They are run again on a source that loses them in a restore.
    Migrate(On, String),
    /// Like `Migrate`, but a restore loses them permanently.
    Write(On, String),
    /// Statements at a PostgreSQL replica.
    AtReplica(String),
    Wait(u64),
    /// An operator's command, which untorn may refuse.
    Command(String),
    /// Deletes a row of this table on a PostgreSQL replica, and requests a recopy.
    Repair(String),
    Stop,
    Kill,
    Freeze,
    LockReplica,
    /// Undoes the four above.
    Resume,
    Crash(usize),
    CrashReplica,
    TakeImage(usize),
    Restore(usize),
    Promote(usize),
    DropSlot(usize),
    /// Kills untorn, and deletes its data directory.
    LoseDataDirectory,
    AddServer,
    RemoveServer(usize),
    /// Runs the second halves of all open events, the latest first.
    Finish,
    Checkpoint,
}

#[derive(Clone, Debug, Default)]
pub struct Event {
    pub kind: &'static str,
    /// Usually a table. An open event with the same subject is finished first, or the sources would
    /// end up with different schemas.
    pub subject: String,
    pub now: Vec<Action>,
    /// The event's second half. Until it runs, the event is open and others may happen.
    pub later: Vec<Action>,
    /// Whether the event happens before untorn's first start.
    pub early: bool,
}

#[derive(Clone, Debug)]
pub struct Schedule {
    pub setup: Setup,
    /// The events. A checkpoint implicitly follows the last one.
    pub events: Vec<Event>,
}

impl Schedule {
    /// With `only`, each round has one event of that kind.
    pub fn draw(seed: u64, only: Option<&str>) -> Self {
        let mut rng = SmallRng::seed_from_u64(seed);
        // Rotate through the kinds, so that a few scenarios cover them all.
        let replica =
            [Replica::Embedded, Replica::Postgres, Replica::PostgresCreating][(seed % 3) as usize];
        let publications = [Publication::Listed, Publication::AllTables, Publication::Schema];
        let publication = publications[((seed + seed.div_ceil(3)) % 3) as usize];
        let setup = Setup {
            replica,
            publication,
            slow_copies: seed % 4 == 2,
            source_column: replica != Replica::Embedded && matches!(seed % 5, 0 | 3 | 4),
            follow_schema: replica == Replica::PostgresCreating && seed % 8 >= 4,
            event_triggers: replica == Replica::PostgresCreating && seed % 8 >= 4 && seed % 13 >= 4,
            is_diskless: replica != Replica::Embedded && seed % 7 >= 4,
            direct_copies: replica != Replica::Embedded && seed % 11 >= 3,
        };
        let mut events = Vec::new();
        let mut draw = Draw::new(SmallRng::seed_from_u64(rng.random()), setup);
        if rng.random_bool(0.5) {
            events.extend(draw.early(only));
        }
        for round in 0..ROUNDS {
            if round > 0 {
                events.push(Event::simple("checkpoint", Action::Checkpoint));
            }
            let count = if only.is_some() { 1 } else { rng.random_range(1..=MAX_EVENTS) };
            let mut group: Vec<Event> = (0..count).map(|_| draw.event(only)).collect();
            let mut extras = Vec::new();
            if rng.random_bool(0.6) {
                extras.push(draw.hold());
            }
            if rng.random_bool(0.4) {
                extras.push(Event::simple("wait", Action::Wait(rng.random_range(200..3_000))));
            }
            if rng.random_bool(0.3) {
                extras.push(Event::simple("finish", Action::Finish));
            }
            for extra in extras {
                group.insert(rng.random_range(0..=group.len()), extra);
            }
            events.extend(group);
        }
        Self { setup, events }
    }
}

impl Event {
    fn simple(kind: &'static str, action: Action) -> Self {
        Self { kind, now: vec![action], ..Self::default() }
    }

    pub fn is_checkpoint(&self) -> bool {
        matches!(self.now[..], [Action::Checkpoint])
    }
}

impl Display for Schedule {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        let name = |event: &Event| match event.subject.as_str() {
            "" | events::UNTORN => event.kind.to_owned(),
            subject => format!("{}({subject})", event.kind),
        };
        let names: Vec<String> = self.events.iter().map(name).collect();
        let Setup {
            replica,
            publication,
            slow_copies,
            source_column,
            follow_schema,
            is_diskless,
            direct_copies,
            event_triggers,
        } = self.setup;
        write!(
            f,
            "{replica:?}, {publication:?}{}{}{}{}{}{}: {}",
            if slow_copies { ", slow copies" } else { "" },
            if source_column { ", source column" } else { "" },
            if follow_schema { ", schema follows" } else { "" },
            if event_triggers { " by event triggers" } else { "" },
            if is_diskless { ", no data directory" } else { "" },
            if direct_copies { ", direct copies" } else { "" },
            names.join(", ")
        )
    }
}
