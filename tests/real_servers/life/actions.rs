//! Executes a single action and records it in the script.

use super::failure::{Failure, Kind};
use super::schedule::{Action, On, Publication};
use super::source::Source;
use super::untorn::State;
use super::world::{REPLICA, World, sessions};
use std::time::Duration;
use tokio_postgres::error::SqlState;
use untorn_support::postgres::execute;

/// The maximum number of sources at a time.
const MAX_SOURCES: usize = 3;

const DELETE_REMOVED_ROWS: &str = "--delete-removed-rows";

impl World {
    pub async fn act(&mut self, action: &Action) -> Result<(), Failure> {
        self.require_sound()?;
        match action {
            Action::Migrate(on, sql) => self.at_sources(*on, sql, true).await?,
            Action::Write(on, sql) => self.at_sources(*on, sql, false).await?,
            Action::AtReplica(sql) => self.at_replica(sql).await?,
            Action::Wait(milliseconds) => {
                self.note(format!("wait {milliseconds} ms"));
                tokio::time::sleep(Duration::from_millis(*milliseconds)).await;
            }
            Action::Command(line) => self.command(line),
            Action::Repair(table) => self.repair(table).await?,
            Action::Stop => self.stop().await,
            Action::Kill => {
                self.note("untorn gets SIGKILL");
                self.untorn.kill();
            }
            Action::Freeze => {
                self.note("untorn gets SIGSTOP");
                self.untorn.freeze();
            }
            Action::LockReplica => {
                self.note("replica: BEGIN; LOCK accounts");
                let session = self.replica.as_ref().expect("a PostgreSQL replica").connect().await;
                // If the lock fails, the scenario only tests less.
                let locked =
                    session.batch_execute("BEGIN; SET lock_timeout = '10s'; LOCK accounts").await;
                self.lock = locked.is_ok().then_some(session);
            }
            Action::Resume => self.resume().await,
            Action::CrashReplica => {
                self.note("replica: crashes and restarts");
                let replica = self.replica.as_mut().expect("a PostgreSQL replica");
                // Such a daemon exits if it cannot reach the log, and a supervisor would restart it.
                let may_exit = self.untorn.awaits_takeover();
                replica.kill();
                replica.start_server().await;
                if may_exit {
                    self.note("untorn is restarted");
                    self.untorn.kill();
                    self.untorn.resume();
                }
            }
            Action::Crash(source) => {
                self.restart(*source, "crashes and restarts", Source::crash).await
            }
            Action::TakeImage(source) => {
                let index = source % self.sources.len();
                self.sources[index].image_round = self.load.round();
                self.restart(*source, "an image is taken", Source::take_image).await
            }
            Action::Restore(source) => {
                let Source { number, image_round, .. } = self.sources[source % self.sources.len()];
                // The load may begin one more transfer before it is paused.
                self.reader.lose(number, image_round + 1..=self.load.round() + 1);
                self.restart(*source, "is restored from the image", Source::restore).await
            }
            Action::Promote(source) => {
                self.restart(*source, "fails over to a new timeline", Source::promote).await
            }
            Action::DropSlot(source) => {
                let source = &self.sources[source % self.sources.len()];
                let outcome =
                    if source.drop_slot().await { "is dropped" } else { "could not be dropped" };
                self.note(format!("{}: the slot {outcome}", source.name));
            }
            Action::LoseDataDirectory => self.lose_data_directory().await?,
            Action::AddServer => self.add_server().await,
            Action::RemoveServer(source) => self.remove_server(*source).await,
            Action::Finish | Action::Checkpoint => {
                unreachable!("the player handles the open events")
            }
        }
        Ok(())
    }

    pub async fn at_sources(
        &mut self,
        on: On,
        sql: &str,
        is_migration: bool,
    ) -> Result<(), Failure> {
        let chosen = self.chosen(on);
        let names: Vec<&str> =
            chosen.iter().map(|index| self.sources[*index].name.as_str()).collect();
        self.note(format!("{}: {sql}", names.join(", ")));
        for index in chosen {
            if self.run_sql(Some(index), sql).await? && is_migration {
                self.sources[index].migrations.push(sql.to_owned());
            }
        }
        Ok(())
    }

    async fn at_replica(&mut self, sql: &str) -> Result<(), Failure> {
        if self.replica.is_some() {
            self.note(format!("{REPLICA}: {sql}"));
            self.run_sql(None, sql).await?;
        }
        Ok(())
    }

    /// Runs statements on a source, or on the replica if `source` is `None`. Returns whether they
    /// succeeded; an earlier event may make them fail.
    async fn run_sql(&mut self, source: Option<usize>, sql: &str) -> Result<bool, Failure> {
        for lock_timeout in ["2s", "60s"] {
            let (name, server) = match source {
                Some(index) => (self.sources[index].name.as_str(), &self.sources[index].server),
                None => (REPLICA, self.replica.as_ref().expect("a PostgreSQL replica")),
            };
            let session = server.connect().await;
            execute(&session, &format!("SET lock_timeout = '{lock_timeout}'")).await;
            let Err(error) = session.batch_execute(sql).await else { return Ok(true) };
            let error = error.as_db_error().unwrap_or_else(|| panic!("{sql}: {error:?}"));
            if ![SqlState::LOCK_NOT_AVAILABLE, SqlState::T_R_DEADLOCK_DETECTED]
                .contains(error.code())
            {
                self.note(format!("  -- {name} returned an error: {}", error.message()));
                self.count("refused_by_a_server");
                return Ok(false);
            }
            // A paused untorn keeps its locks, so resume it.
            if self.untorn.state() != State::Down {
                self.resume().await;
            }
        }
        Err(self.failure(Kind::Blocked, sql.to_owned()))
    }

    /// Lets a command that copies tables delete the rows of removed servers, if it would.
    pub fn consenting(&self, line: &str) -> String {
        let deletes = line.contains("recopy --")
            && (line.contains("--all") || !self.setup.source_column)
            && !self.removed.is_empty();
        if deletes && !line.contains(DELETE_REMOVED_ROWS) {
            format!("{line} {DELETE_REMOVED_ROWS}")
        } else {
            line.to_owned()
        }
    }

    fn command(&mut self, line: &str) {
        if self.untorn.state() == State::Running {
            let line = self.consenting(line);
            let refusal = self.untorn.run(&line).err().map(|error| format!("  -- failed: {error}"));
            self.note(format!("untorn {line}{}", refusal.unwrap_or_default()));
        }
    }

    async fn repair(&mut self, table: &str) -> Result<(), Failure> {
        let delete = format!("DELETE FROM {table} WHERE id = (SELECT min(id) FROM {table})");
        self.at_replica(&format!("{}; {delete}", untorn_support::postgres::AS_REPLICA)).await?;
        let line = self.consenting(&format!("recopy --table public.{table}"));
        self.note(format!("untorn {line}"));
        self.untorn.run(&line).map(drop).map_err(|error| self.failure(Kind::RemedyFailed, error))
    }

    /// Applies a change that ends a source's sessions, and reconnects the load.
    async fn restart(
        &mut self,
        source: usize,
        description: &str,
        change: impl AsyncFnOnce(&mut Source),
    ) {
        let index = source % self.sources.len();
        self.note(format!("{}: {description}", self.sources[index].name));
        let mut load = self.load.pause().await;
        change(&mut self.sources[index]).await;
        *load = sessions(&self.sources).await;
    }

    async fn lose_data_directory(&mut self) -> Result<(), Failure> {
        self.note("untorn gets SIGKILL, and its data directory is deleted");
        self.untorn.kill();
        std::fs::remove_dir_all(self.untorn.daemon().data()).expect("a data directory");
        if self.setup.publication == Publication::Listed {
            // untorn no longer knows that a table used to be published.
            self.at_sources(On::All, "SELECT lab.publish_all()", false).await?;
        }
        Ok(())
    }

    async fn add_server(&mut self) {
        if self.sources.len() == MAX_SOURCES {
            return;
        }
        let number = (self.sources.len() + self.removed.len() + 1) as u64;
        let source = Source::start(number, &self.sources[0].dump_schema(), self.setup).await;
        self.stop().await;
        self.note(format!(
            "{}: is added, with the schema of {}",
            source.name, self.sources[0].name
        ));
        // Its final check misses the other sources, so its errors mean nothing.
        self.init(std::slice::from_ref(&source));
        self.sources.push(source);
        self.reconfigure().await;
    }

    /// Removes a source, following the steps in docs/guides/operations.md.
    async fn remove_server(&mut self, source: usize) {
        if self.sources.len() == 1 {
            return;
        }
        self.stop().await;
        let source = self.sources.remove(source % self.sources.len());
        let line = format!("source drop --config FILE --server {}", source.name);
        let refusal = self.untorn.run(&line).err().map(|error| format!("  -- failed: {error}"));
        self.note(format!("untorn {line}{}", refusal.unwrap_or_default()));
        self.note(format!("{}: is removed", source.name));
        self.untorn.remove_source(&source.name);
        self.removed.push(source.number);
        self.reader.remove(source.number);
        self.reconfigure().await;
    }

    /// Updates the load and untorn after the set of sources has changed.
    async fn reconfigure(&mut self) {
        *self.load.pause().await = sessions(&self.sources).await;
        self.configure();
        self.resume().await;
    }
}
