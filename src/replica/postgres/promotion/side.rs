//! The operations that `untorn switchover` and `untorn rejoin` run on one database.
//!
//! With a prepared *way back*, replication can run in either direction, so each database is a
//! *side* that can be the primary or the replica.
//!
//! Every operation may be repeated, so that an interrupted command can be run again. All run as
//! untorn's writing role. Those that need more privileges call the functions that an administrator
//! has installed from `side.sql`.

use super::way_back::forget;
use super::{guard, jobs, migrate_primary, open_for_writes, problem_at, steps};
use crate::limits::WRITERS_WAIT_MAX;
use crate::sessions::take_over::{LOCK_TIMEOUT, PROMOTED_FORMAT};
use crate::tables::names::quoted;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};
use untorn_api::promotion::RemainingStep;
use untorn_capture::triggers::identity;
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::table_name;
use untorn_pg_client::catalog_changes::Fingerprints;
use untorn_pg_client::settings::{ACT_AS_REPLICA, SWITCHOVER_NAME};
use untorn_pg_client::{Failure, Sql, Target, literal, own_schema};
use untorn_schema::failover::Step;
use untorn_schema::roles::Roles;
use untorn_schema::roles::lock_out::{self, LockOut};
use untorn_schema::{Catalog, Describer, Selection};

/// Returns a condition: whether [`install_sql`] has been run with this publication.
#[must_use]
pub fn is_installed_sql(publication: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_catalog.pg_proc WHERE proname = 'set_publishing'
             AND pronamespace = pg_catalog.to_regnamespace('untorn')
             AND pg_catalog.strpos(prosrc, {}) > 0)",
        literal(&literal(publication))
    )
}

/// Finds an open transaction of another role that has written.
const WRITER: &str = "
    SELECT 'process ' || pid FROM pg_catalog.pg_stat_activity
    WHERE datname = pg_catalog.current_database()
      AND backend_xid IS NOT NULL AND usename <> session_user";

/// The permanent tables that may have rows, each with the root of its partition tree. An extension
/// decides itself which of its tables matter.
const OCCUPIED: &str = include_str!("occupied_tables.sql");

/// The statements with which an administrator can end this database's prepared transactions.
const PREPARED: &str = "
    SELECT pg_catalog.string_agg(
        pg_catalog.format('ROLLBACK PREPARED %1$L; -- or COMMIT PREPARED %1$L;', gid), E'\\n')
    FROM pg_catalog.pg_prepared_xacts WHERE database = pg_catalog.current_database()";

/// Returns the SQL with which an administrator prepares this database. `publication` and the role
/// `reader` are used while it is the primary. The names are inserted as they are, so none may need
/// quotes.
#[must_use]
pub fn install_sql(writer: &str, publication: &str, reader: &str) -> String {
    include_str!("side.sql")
        .trim_end()
        .replace(":writer", writer)
        .replace(":publication", publication)
        .replace(":reader", reader)
        .replace(":application", SWITCHOVER_NAME)
}

/// A condition: whether [`read_only_sql`] has been run.
pub const HAS_READ_ONLY_SWITCH: &str =
    "pg_catalog.to_regprocedure('untorn.set_read_only(boolean)') IS NOT NULL";
pub const MAKE_READ_ONLY: &str = "SELECT untorn.set_read_only(true);";

/// Like [`install_sql`], for the function that switches the database's read-only mode.
#[must_use]
pub fn read_only_sql(writer: &str, reader: &str) -> String {
    include_str!("read_only.sql")
        .trim_end()
        .replace(":writer", writer)
        .replace(":reader", reader)
        .replace(":application", SWITCHOVER_NAME)
}

/// Ends the read-only mode, if the database has one, and returns a warning about the sessions that
/// keep it. The session must be in no transaction.
pub(super) async fn end_read_only(sql: &mut Sql) -> Result<Option<String>, Failure> {
    if sql.text(&format!("SELECT true WHERE {HAS_READ_ONLY_SWITCH}")).await?.is_none() {
        return Ok(None);
    }
    let ended = sql.text("SELECT true WHERE untorn.set_read_only(false)").await;
    let with_remedy = |mut failure: Failure| {
        failure.message += "; run ALTER DATABASE … RESET default_transaction_read_only there";
        failure
    };
    if ended.map_err(with_remedy)?.is_none() {
        return Ok(None);
    }
    let remaining = sql.text("SELECT nullif(untorn.end_idle_sessions(), 0)").await?;
    Ok(remaining.map(|count| format!("sessions that are read-only until they reconnect: {count}")))
}

/// The row of `untorn.direction`. Every database has one. They may differ after an interruption, in
/// which case the greatest counts, so the order of the fields matters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Direction {
    /// How often the direction has been reversed. If the number is even, rows flow as the
    /// configuration says.
    pub reversals: u32,
    /// Whether the command that last reversed the direction has finished.
    pub is_finished: bool,
    /// Whether the replica's rows may have differed from the primary's at the last reversal.
    pub needs_rebuild: bool,
}

impl Direction {
    pub const INITIAL: Self = Self { reversals: 0, is_finished: true, needs_rebuild: false };

    pub async fn read(sql: &Sql) -> Result<Self, Failure> {
        let query = "SELECT reversals, is_finished, needs_rebuild FROM untorn.direction";
        let rows = sql.query_cached(query, &[]).await.map_err(|mut failure| {
            if failure.is_undefined_table() {
                failure.message =
                    "the way back is not prepared there; run `untorn init` again".to_owned();
            }
            failure
        })?;
        let Some(row) = rows.first() else { return Ok(Self::INITIAL) };
        Ok(Self {
            reversals: row.try_get::<_, i32>("reversals")?.cast_unsigned(),
            is_finished: row.try_get("is_finished")?,
            needs_rebuild: row.try_get("needs_rebuild")?,
        })
    }
}

/// A session of untorn's writing role.
pub struct Side {
    pub target: Target,
    pub(super) sql: Sql,
    describer: Describer,
    /// The catalog's fingerprints at the last call of `has_catalog_changed`.
    fingerprints: Fingerprints,
}

impl Side {
    pub async fn connect(target: Target) -> Result<Self, Problem> {
        let settings = [
            ("application_name", SWITCHOVER_NAME),
            ("search_path", ""),
            ("lock_timeout", LOCK_TIMEOUT),
            ("synchronous_commit", "on"),
            ("default_transaction_read_only", "off"),
        ];
        let sql =
            target.sql_with(&settings).await.map_err(|failure| problem_at(&target, failure))?;
        let mut side = Self {
            target,
            sql,
            describer: Describer::of_replica(),
            fingerprints: Fingerprints::default(),
        };
        side.text(ACT_AS_REPLICA).await?;
        Ok(side)
    }

    pub(super) fn check<T>(&self, result: Result<T, Failure>) -> Result<T, Problem> {
        result.map_err(|failure| self.target.label().problem(Kind::Other, failure.message))
    }

    /// Runs statements, and returns the first column of the last row.
    pub async fn text(&mut self, statements: &str) -> Result<Option<String>, Problem> {
        self.check(self.sql.shared_text(statements).await)
    }

    /// Ends the open transaction according to the result of its work.
    async fn end<T>(&mut self, result: Result<T, Failure>) -> Result<T, Problem> {
        let ended = self.text(if result.is_ok() { "COMMIT" } else { "ROLLBACK" }).await;

        // The work's error takes precedence over an error of the rollback.
        let value = self.check(result)?;
        ended?;
        Ok(value)
    }

    /// Takes an advisory lock that keeps a second command out while this session lasts. It waits up
    /// to the lock timeout, because a killed command's session needs a moment to end.
    pub async fn claim(&mut self) -> Result<(), Problem> {
        let lock = format!("SELECT pg_advisory_lock(hashtextextended('{SWITCHOVER_NAME}', 0))");
        match self.sql.text(&lock).await {
            Err(failure) if failure.is_lock_conflict() => Err(self
                .target
                .label()
                .problem(Kind::Other, "another switchover or rejoin is running")),
            result => self.check(result).map(drop),
        }
    }

    pub async fn direction(&self) -> Result<Direction, Problem> {
        self.check(Direction::read(&self.sql).await)
    }

    /// Stores the direction in this database.
    pub async fn record(
        &mut self,
        Direction { reversals, is_finished, needs_rebuild }: Direction,
    ) -> Result<(), Problem> {
        let record = format!(
            "DELETE FROM untorn.direction;
             INSERT INTO untorn.direction (reversals, is_finished, needs_rebuild)
             VALUES ({reversals}, {is_finished}, {needs_rebuild})"
        );
        self.text(&record).await?;
        Ok(())
    }

    /// Describes the database's schema. Returns the same `Arc` while the schema is unchanged.
    pub async fn describe(&mut self) -> Result<Arc<Catalog>, Problem> {
        self.text("BEGIN ISOLATION LEVEL REPEATABLE READ; SET LOCAL lock_timeout = '300ms'")
            .await?;
        let catalog = self.describer.describe(&mut self.sql).await;
        self.end(catalog).await
    }

    /// Whether any object has been changed or rewritten since the last call.
    pub async fn has_catalog_changed(&mut self) -> Result<bool, Problem> {
        let Some(changes) = self.check(self.fingerprints.changes(&self.sql).await)? else {
            return Ok(false);
        };
        self.fingerprints = changes.fingerprints;
        Ok(true)
    }

    /// Lists the tables that may have rows, and that replicating `tables` would leave behind.
    pub async fn data_outside(
        &mut self,
        tables: &BTreeSet<String>,
    ) -> Result<Vec<String>, Problem> {
        let mut found = Vec::new();
        for row in self.check(self.sql.query_cached(OCCUPIED, &[]).await)? {
            let name = table_name(row.get("schema"), row.get("name"));
            if !tables.contains(&name)
                && !tables.contains(&table_name(row.get("root_schema"), row.get("root")))
            {
                found.push(name);
            }
        }
        Ok(found)
    }

    /// Moves a table into untorn's schema, where it neither follows nor is replicated. Returns its
    /// new name.
    pub async fn set_aside(&mut self, quoted_name: &str) -> Result<String, Problem> {
        let oid = self
            .text(&format!("SELECT {}::regclass::oid", literal(quoted_name)))
            .await?
            .unwrap_or_default();
        self.text(&include_str!("set_aside.sql").replace(":oid", &oid)).await?;
        Ok(format!("untorn.missing_table_{oid}"))
    }

    /// Returns the former primary's tables that never arrived here. See
    /// [`untorn_schema::never_arrived`]. This must be the new primary.
    pub async fn never_received(
        &mut self,
        former: &Catalog,
        schemas: &Selection,
    ) -> Result<Vec<String>, Problem> {
        // An older version may have promoted this database.
        let migrated = migrate_primary(&mut self.sql).await;
        self.check(migrated)?;
        let own = self.describe().await?;
        let tables = untorn_schema::never_arrived(&mut self.sql, former, &own, schemas).await;
        self.check(tables)
    }

    pub async fn is_promoted(&mut self) -> Result<bool, Problem> {
        self.check(own_schema::has_table(&self.sql, "promotion").await)
    }

    /// Whether a promotion has ended replication to this server. It waits for one that is under
    /// way.
    pub async fn is_fenced(&mut self) -> Result<bool, Problem> {
        let format = self.text("SELECT format FROM untorn.progress FOR KEY SHARE").await?;
        Ok(format == Some(PROMOTED_FORMAT.to_string()))
    }

    /// Whether the guard triggers are set to reject writes.
    pub async fn rejects_writes(&mut self) -> Result<bool, Problem> {
        let rejects = guard::rejects_writes(&self.sql).await;
        self.check(rejects)
    }

    /// Keeps the application's roles from connecting. See [`lock_out::begin`].
    pub async fn lock_out(&mut self) -> Result<(), Problem> {
        self.text("BEGIN").await?;
        let result = lock_out::begin(&mut self.sql).await;
        self.end(result).await
    }

    pub async fn is_locked_out(&mut self) -> Result<bool, Problem> {
        let lock_out = LockOut::read(&mut self.sql).await;
        Ok(!self.check(lock_out)?.is_empty())
    }

    /// Ends all sessions but untorn's own. Some may still be exiting afterward.
    pub async fn end_sessions(&mut self) -> Result<(), Problem> {
        self.text("SELECT untorn.end_sessions()").await?;
        Ok(())
    }

    /// Lets the application's roles connect again, and returns warnings. See [`lock_out::lift`].
    pub async fn lift_lock_out(&mut self) -> Result<Vec<String>, Problem> {
        self.text("BEGIN").await?;
        let result = lock_out::lift(&mut self.sql, false).await;
        self.end(result).await
    }

    /// See [`lock_out::adopt`].
    pub async fn adopt_lock_out(&mut self, successor: &mut Self) -> Result<(), Problem> {
        let roles = Roles::read(&mut successor.sql).await;
        let result = lock_out::adopt(&mut self.sql, &successor.check(roles)?).await;
        self.check(result)
    }

    /// Runs the steps that need no administrator, and returns the remaining ones. See
    /// [`steps::run_ordinary`].
    pub async fn run(&mut self, steps: &[Step]) -> Result<Vec<RemainingStep>, Problem> {
        let remaining = steps::run_ordinary(&mut self.sql, steps).await;
        self.check(remaining)
    }

    /// Returns the steps without which a table would reject updates once it is published.
    pub async fn identity_steps(&mut self, publication: &str) -> Result<Vec<Step>, Problem> {
        let has_all = format!(
            "SELECT true FROM pg_publication WHERE puballtables AND pubname = {}",
            literal(publication)
        );
        let mut steps = Vec::new();

        // A publication that is not `FOR ALL TABLES` is left to its owner, who has chosen its
        // tables.
        if self.text(&has_all).await?.is_none() {
            return Ok(steps);
        }

        // Pass an empty name, which stands for all tables. The real publication is still switched
        // off, and would seem to need no replica identities.
        let tables = self.check(identity::planned(&self.sql, "").await)?;
        for table in tables {
            let consequence =
                format!("table {} would reject updates once it is published", table.table);
            let Some(fix) = table.fix else {
                return Err(self
                    .target
                    .label()
                    .problem(Kind::Other, consequence)
                    .with_remedy("give it a primary key"));
            };
            steps.push(Step { consequence: Some(consequence), ..Step::ordinary(fix) });
        }
        Ok(steps)
    }

    pub async fn set_publishing(&mut self, is_on: bool) -> Result<(), Problem> {
        self.text(&format!("SELECT untorn.set_publishing({is_on})")).await?;
        Ok(())
    }

    pub async fn set_event_triggers(&mut self, is_on: bool) -> Result<(), Problem> {
        self.text(&format!("SELECT untorn.set_event_triggers({is_on})")).await?;
        Ok(())
    }

    /// Lets the application connect and write. Returns warnings.
    pub async fn open(&mut self) -> Result<Vec<String>, Problem> {
        let ended = end_read_only(&mut self.sql).await;
        let mut warnings = Vec::from_iter(self.check(ended)?);
        self.text("BEGIN").await?;
        let result = open_for_writes(&mut self.sql).await;
        warnings.extend(self.end(result).await?);
        Ok(warnings)
    }

    /// Makes the existing guard triggers reject writes. A database has them if it was the replica
    /// before.
    pub async fn close(&mut self) -> Result<(), Problem> {
        let switch = guard::switch_sql(&mut self.sql, guard::Writes::Rejected).await;
        match self.check(switch)? {
            Some(switch) => self.text(&switch).await.map(drop),
            None => Ok(()),
        }
    }

    /// Makes new sessions read-only by default.
    pub async fn make_read_only(&mut self) -> Result<(), Problem> {
        let remedy = "for clients that list both servers, run `untorn init` again as the \
                      database's owner";
        self.text(MAKE_READ_ONLY).await.map(drop).map_err(|problem| {
            let message = format!("could not make the database read-only: {}", problem.message);
            problem.with_message(message).with_remedy(remedy)
        })
    }

    /// Records the sequences as they are, so that a later promotion can restore their steps.
    pub async fn remember_sequences(&mut self) -> Result<(), Problem> {
        self.text(include_str!("remember_sequences.sql")).await.map(drop)
    }

    /// Refuses a former primary with transactions whose outcome only an administrator can decide.
    pub async fn require_none_prepared(&mut self) -> Result<(), Problem> {
        let Some(statements) = self.text(PREPARED).await? else { return Ok(()) };
        let problem = self.target.label().problem(Kind::Other, "transactions are still prepared");
        Err(problem.with_remedy("end each as its coordinator has decided").with_sql(statements))
    }

    /// Makes these tables reject writes, and waits for the transactions that have already written.
    pub async fn guard(&mut self, tables: &BTreeSet<String>) -> Result<(), Problem> {
        self.close().await?;

        let names: Vec<String> = tables
            .iter()
            .filter(|table| *table != jobs::TABLE)
            .map(|table| quoted(table))
            .collect();
        let guard = async {
            let oids = guard::find_tables(&mut self.sql, &names).await?;
            let guard::Unguarded { denied, busy } =
                guard::create_triggers(&mut self.sql, &oids).await?;
            match busy.into_iter().next() {
                Some((_, failure)) => Err(failure),
                None => Ok(denied),
            }
        };
        let denied = guard.await;
        if let Some(table) = self.check(denied)?.first() {
            let problem = self
                .target
                .label()
                .problem(Kind::Other, format!("untorn's role may not change table {table}"));
            return Err(problem.with_remedy("run `untorn init` again"));
        }

        // The triggers stop only new statements. A transaction that has already written could still
        // commit.
        let deadline = Instant::now() + WRITERS_WAIT_MAX;
        while let Some(writer) = self.text(WRITER).await? {
            if Instant::now() >= deadline {
                return Err(self
                    .target
                    .label()
                    .problem(Kind::Other, format!("{writer} is still writing; end it")));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        self.require_none_prepared().await
    }

    /// Removes the state from this database's earlier time as the replica. If `untorn.missing` has
    /// rows, it is renamed to `missing_<number>`, because the next promotion would overwrite it.
    pub async fn reset(&mut self, number: u32) -> Result<(), Problem> {
        let forgotten = forget(&mut self.sql, "true").await;
        self.check(forgotten)?;
        if self.check(own_schema::has_rows(&self.sql, "missing").await)? {
            self.text(&format!("ALTER TABLE untorn.missing RENAME TO missing_{number}")).await?;
        }
        Ok(())
    }
}
