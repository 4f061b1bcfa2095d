//! The kinds of event, and how one is drawn.

mod columns;
mod operations;
mod publications;
mod tables;

use super::schedule::{Action, Event, On, Publication, Replica, Setup};
use super::schema::MIGRATED;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;

/// The subject of the events that stop or pause untorn.
pub const UNTORN: &str = "untorn";

/// A name for `--only`, and the function that generates such an event.
type Kind = (&'static str, fn(&mut Draw) -> Event);

/// Kinds that may come before untorn's first start. Others rely on untorn having seen the state
/// before them.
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
    /// A counter that makes generated names unique.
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

    /// Returns an event that stops untorn or makes it lag.
    pub fn hold(&mut self) -> Event {
        self.one_of(operations::HOLDS)
    }

    fn one_of(&mut self, kinds: &[Kind]) -> Event {
        let (kind, draw) = self.pick(kinds);
        self.number += 1;
        Event { kind, ..draw(self) }
    }

    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        *among.choose(&mut self.rng).expect("there should be something to choose from")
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

    /// Returns a wait that is either too short for untorn to check the publication, or long enough.
    fn pause(&mut self) -> Action {
        Action::Wait(self.pick(&[100, 3_000]))
    }

    fn lists_tables(&self) -> bool {
        self.setup.publication == Publication::Listed
    }

    /// Returns the SQL that must follow a `CREATE TABLE` on a source for the table to be published.
    fn publish(&self, table: &str) -> String {
        if self.lists_tables() {
            format!("; ALTER PUBLICATION untorn ADD TABLE {table}")
        } else {
            String::new()
        }
    }

    /// Creates a table on a PostgreSQL replica, with the privileges that untorn needs.
    fn create_at_replica(&self, table: &str, sql: &str) -> Action {
        Action::AtReplica(match self.setup.replica {
            Replica::PostgresCreating | Replica::Following(_) => {
                format!("{sql}; ALTER TABLE {table} OWNER TO untorn_writer")
            }
            _ => format!(
                "{sql}; GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON {table} TO untorn_writer"
            ),
        })
    }

    /// Migrates all sources: either at once, or one now and the others later.
    fn roll_out(&mut self, table: &str, sql: String) -> Event {
        if self.coin() {
            return event(table, [Action::Migrate(On::All, sql)], []);
        }
        let first = self.source();
        event(
            table,
            [Action::Migrate(On::One(first), sql.clone())],
            [Action::Migrate(On::AllBut(first), sql)],
        )
    }

    /// Makes a change, writes to the table under its temporary name, and reverts the change: either
    /// in one transaction, or with time in between.
    fn change_and_revert(
        &mut self,
        subject: &str,
        change: String,
        meanwhile: &str,
        revert: String,
    ) -> Event {
        let on = self.one_or_all();
        if self.coin() {
            return event(
                subject,
                [Action::Migrate(on, format!("{change}; {}; {revert}", write_sql(meanwhile)))],
                [],
            );
        }
        event(
            subject,
            [Action::Migrate(on, change), write(on, meanwhile), self.pause()],
            [Action::Migrate(on, revert)],
        )
    }
}

fn event(subject: &str, now: impl Into<Vec<Action>>, later: impl Into<Vec<Action>>) -> Event {
    Event { subject: subject.to_owned(), now: now.into(), later: later.into(), ..Event::default() }
}

/// A statement that updates, deletes and inserts rows.
fn write_sql(table: &str) -> String {
    format!("SELECT lab.write('{table}')")
}

fn write(on: On, table: &str) -> Action {
    Action::Write(on, write_sql(table))
}
