//! Writes that keep an invariant in every state of the sources. The watcher checks those in every
//! state of the replica.
//!
//! - The legs in `ledger` add up to zero, and none is void, because those are rolled back.
//! - No role can read the row of `notes` that is hidden from it.
//! - `cache` is never empty, although it is unlogged at times.

use super::environment::{Gids, Members, Publication, Unlogged};
use super::history::{ADMINISTRATOR, APPLICATION, Step};
use super::operations::publish;
use super::writer::Writer;
use rand::seq::SliceRandom;

/// Creates the tables, and so many roles that can lose their membership.
pub fn create(writer: &mut Writer, members: usize) {
    writer.run("CREATE TABLE ledger (n int PRIMARY KEY, amount int, is_void bool)");
    publish(writer, "ledger");
    if writer.environment.members == Members::Leaving {
        writer.session = ADMINISTRATOR;
        writer.run("CREATE ROLE staff");
        for member in 1..=members {
            writer.run(format!("CREATE ROLE member_{member} LOGIN IN ROLE staff"));
        }
        writer.session = APPLICATION;
        writer.run("CREATE TABLE notes (n int PRIMARY KEY, hidden_from text)");
        writer.run("GRANT SELECT ON notes TO staff");
        publish(writer, "notes");
    }
    if writer.environment.unlogged != Unlogged::Never {
        writer.run("CREATE UNLOGGED TABLE cache (n int PRIMARY KEY)");
        writer.run("CREATE VIEW plain_cache AS TABLE cache");
        writer.is_cache_logged = writer.environment.unlogged == Unlogged::Later;
        if writer.is_cache_logged {
            writer.run("ALTER TABLE cache SET LOGGED");
        }
        write_cache(writer);
    }
}

fn write_cache(writer: &mut Writer) {
    for source in writer.sources() {
        let row = writer.new_rows(1).start;
        writer.run_at(source, format!("INSERT INTO cache VALUES ({row})"));
    }
}

/// Writes to `cache`, perhaps after switching its logging.
pub fn change_cache(writer: &mut Writer) {
    if writer.environment.unlogged == Unlogged::Never {
        return;
    }
    // PostgreSQL keeps a table logged while a publication lists it.
    let is_listed =
        writer.is_cache_logged && writer.environment.publication != Publication::AllTables;
    if !is_listed && writer.chance(0.3) {
        writer.is_cache_logged = !writer.is_cache_logged;
        if writer.is_cache_logged {
            writer.run("ALTER TABLE cache SET LOGGED");
            publish(writer, "cache");
        } else {
            writer.run("ALTER TABLE cache SET UNLOGGED");
        }
    }
    write_cache(writer);
}

/// Takes a role out of its group, in the transaction that writes a row for the others. It never
/// returns, because untorn may apply a grant before earlier rows.
pub fn remove_member(writer: &mut Writer, member: usize) {
    if writer.environment.members == Members::Absent {
        return;
    }
    writer.session = ADMINISTRATOR;
    for source in writer.sources() {
        let row = writer.new_rows(1).start;
        let insert = format!("INSERT INTO notes VALUES ({row}, 'member_{member}')");
        writer.run_at(source, format!("REVOKE staff FROM member_{member}; {insert}"));
    }
    writer.session = APPLICATION;
}

/// A transfer within the transactions that all sources have open.
pub struct Transfer {
    number: u32,
    is_prepared: bool,
    commits: bool,
    /// Whether each source has one of the two legs, instead of both.
    is_split: bool,
}

impl Transfer {
    /// Writes the first leg.
    pub fn begin(writer: &mut Writer, is_prepared: bool, commits: bool) -> Self {
        let has_both = writer.sources().len() == 2 && !writer.lacks_source;
        let is_marked = has_both && !is_prepared && writer.environment.gids == Gids::Markers;
        let is_split = is_marked || (has_both && is_prepared);
        let transfer = Self { number: writer.serial(), is_prepared, commits, is_split };
        for source in writer.sources() {
            if is_marked {
                let marker =
                    format!(r#"{{"id":{},"part":{},"of":2}}"#, transfer.number, source + 1);
                let emit =
                    format!("SELECT pg_logical_emit_message(true, 'untorn.part', '{marker}')");
                writer.run_at(source, emit);
            }
            if !is_split || source == 0 {
                transfer.write_leg(writer, source, '-');
            }
        }
        transfer
    }

    fn write_leg(&self, writer: &mut Writer, source: usize, sign: char) {
        let row = writer.new_rows(1).start;
        let values = format!("{row}, {sign}{}, {}", self.number, !self.commits);
        writer.run_at(source, format!("INSERT INTO ledger VALUES ({values})"));
    }

    /// Writes the second leg, and prepares the transactions if they have two phases.
    pub fn prepare(&self, writer: &mut Writer) {
        for source in writer.sources() {
            if !self.is_split || source == 1 {
                self.write_leg(writer, source, '+');
            }
            if self.is_prepared {
                let gid = self.gid(writer, source);
                writer.run_at(source, format!("PREPARE TRANSACTION '{gid}'"));
            }
        }
    }

    fn gid(&self, writer: &Writer, source: usize) -> String {
        match writer.environment.gids {
            Gids::Equal | Gids::Markers => format!("transfer-{}", self.number),
            Gids::Reused => format!("session-{}", writer.session),
            Gids::Unmatched => format!("_sa_{source}{}", self.number),
            Gids::PgDog => format!("__pgdog_2pc_{}_{source}", self.number),
        }
    }

    /// Ends the transactions in any order, and leaves untorn time to show one alone.
    pub fn end(&self, writer: &mut Writer) {
        let mut sources = Vec::from_iter(writer.sources());
        sources.shuffle(&mut writer.random);
        for (ended, source) in sources.into_iter().enumerate() {
            if ended > 0 && self.is_split && self.commits {
                writer.steps.push(Step::Linger);
            }
            let mut end = if self.commits { "COMMIT" } else { "ROLLBACK" }.to_owned();
            if self.is_prepared {
                end += &format!(" PREPARED '{}'", self.gid(writer, source));
            }
            writer.run_at(source, end);
        }
    }
}

/// Draws a transfer that is all that its transactions do, so that no migration delays it.
pub fn transfer(writer: &mut Writer) {
    writer.run("BEGIN");
    let is_prepared = writer.environment.gids != Gids::Markers;
    let transfer = Transfer::begin(writer, is_prepared, true);
    transfer.prepare(writer);
    transfer.end(writer);
    if writer.environment.gids == Gids::Reused && writer.sources().len() == 2 {
        collide(writer);
    }
}

/// Lets two unrelated transactions have one gid. One commits, and the other is rolled back later.
fn collide(writer: &mut Writer) {
    let loser = usize::from(writer.chance(0.5));
    for source in writer.sources() {
        let values = format!("{}, 0, {}", writer.new_rows(1).start, source == loser);
        let insert = format!("INSERT INTO ledger VALUES ({values})");
        writer.run_at(source, format!("BEGIN; {insert}; PREPARE TRANSACTION 'tx-1'"));
    }
    writer.run_at(1 - loser, "COMMIT PREPARED 'tx-1'");
    writer.steps.push(Step::Linger);
    writer.run_at(loser, "ROLLBACK PREPARED 'tx-1'");
}
