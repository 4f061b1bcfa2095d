//! The kinds of event, and how one is drawn.

mod columns;
mod operations;
mod publications;
mod tables;

use super::schedule::{Action, Event, On, Publication, Replica, Setup};
use super::schema::MIGRATED;
use rand::Rng;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

/// The subject of the events that hold untorn up.
pub const UNTORN: &str = "untorn";

/// A name for `--only`, and what draws such an event.
type Kind = (&'static str, fn(&mut Draw) -> Event);

/// Kinds that may come before untorn's first start. Others rely on untorn having seen the state before them.
const EARLY: [&str; 4] = ["new-table", "empty-table", "function-index", "check-function"];

fn kinds() -> Vec<Kind> {
    [columns::KINDS, tables::KINDS, publications::KINDS, operations::KINDS].concat()
}

pub fn names() -> Vec<&'static str> {
    kinds().iter().map(|(name, _)| *name).collect()
}

pub struct Draw {
    rng: SmallRng,
    setup: Setup,
    /// Makes the names of new things unique.
    number: u32,
}

impl Draw {
    pub fn new(rng: SmallRng, setup: Setup) -> Self {
        Self { rng, setup, number: 0 }
    }

    pub fn event(&mut self, only: Option<&str>) -> Event {
        let mut kinds = kinds();
        kinds.retain(|(name, _)| only.is_none_or(|only| only == *name));
        self.one_of(&kinds)
    }

    pub fn early(&mut self, only: Option<&str>) -> Option<Event> {
        let kind = only.unwrap_or_else(|| self.pick(&EARLY));
        EARLY.contains(&kind).then(|| Event { early: true, ..self.event(Some(kind)) })
    }

    /// An event that stops untorn, or lets it fall behind.
    pub fn hold(&mut self) -> Event {
        self.one_of(operations::HOLDS)
    }

    fn one_of(&mut self, kinds: &[Kind]) -> Event {
        let (kind, draw) = self.pick(kinds);
        self.number += 1;
        Event { kind, ..draw(self) }
    }

    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        *among.choose(&mut self.rng).expect("something to choose")
    }

    fn coin(&mut self) -> bool {
        self.rng.random()
    }

    fn table(&mut self) -> &'static str {
        self.pick(&MIGRATED)
    }

    fn name(&self, stem: &str) -> String {
        format!("{stem}_{}", self.number)
    }

    fn source(&mut self) -> usize {
        self.rng.random_range(0..6)
    }

    fn one_or_all(&mut self) -> On {
        if self.rng.random_bool(0.7) { On::One(self.source()) } else { On::All }
    }

    /// Either too short for untorn to look at the publication, or long enough.
    fn pause(&mut self) -> Action {
        Action::Wait(self.pick(&[100, 3_000]))
    }

    fn lists_tables(&self) -> bool {
        self.setup.publication == Publication::Listed
    }

    /// What follows a `CREATE TABLE` at a source, so that the table is published.
    fn publish(&self, table: &str) -> String {
        if self.lists_tables() { format!("; ALTER PUBLICATION untorn ADD TABLE {table}") } else { String::new() }
    }

    /// Creates a table at a PostgreSQL replica, with the rights that untorn needs.
    fn create_at_replica(&self, table: &str, sql: &str) -> Action {
        Action::AtReplica(match self.setup.replica {
            Replica::PostgresCreating => format!("{sql}; ALTER TABLE {table} OWNER TO untorn"),
            _ => format!("{sql}; GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO untorn"),
        })
    }

    /// A migration of all sources: at once, or of one now and of the others later.
    fn roll_out(&mut self, table: &str, sql: String) -> Event {
        if self.coin() {
            return event(table, [Action::Migrate(On::All, sql)], []);
        }
        let first = self.source();
        event(table, [Action::Migrate(On::One(first), sql.clone())], [Action::Migrate(On::AllBut(first), sql)])
    }

    /// A change, a write to the table under its name meanwhile, and the way back: in one transaction, or with time between.
    fn away_and_back(&mut self, subject: &str, away: String, meanwhile: &str, back: String) -> Event {
        let on = self.one_or_all();
        if self.coin() {
            return event(subject, [Action::Migrate(on, format!("{away}; {}; {back}", writing(meanwhile)))], []);
        }
        event(subject, [Action::Migrate(on, away), write(on, meanwhile), self.pause()], [Action::Migrate(on, back)])
    }
}

fn event(subject: &str, now: impl Into<Vec<Action>>, later: impl Into<Vec<Action>>) -> Event {
    Event { subject: subject.to_owned(), now: now.into(), later: later.into(), ..Event::default() }
}

/// A statement that updates, deletes and inserts rows.
fn writing(table: &str) -> String {
    format!("SELECT lab.write('{table}')")
}

fn write(on: On, table: &str) -> Action {
    Action::Write(on, writing(table))
}
