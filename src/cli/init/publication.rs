//! Publishes a source's tables in an order in which none of them ever rejects an update: first the event
//! triggers for future tables, then the replica identities of the existing ones, and the publication last.

use crate::limits::{INIT_RETRY_INTERVAL, INIT_WAIT_MAX};
use tokio::time::{Instant, sleep};
use untorn_pg_client::limits::{AUTOVACUUM_LOCK_TIMEOUT, BRIEF_LOCK_TIMEOUT_MS};
use untorn_pg_client::triggers::identity::{self, Unsuitable};
use untorn_pg_client::triggers::{ADMINISTRATORS, State, Triggers, generated};
use untorn_pg_client::{Failure, Sql, citus_version, literal, quote};

/// The transactions that may be creating or altering a permanent table, each with a description. A
/// transaction's own lock on a temporary table cannot be told apart until that table is committed.
const MIGRATIONS: &str = "
    SELECT DISTINCT virtualtransaction, coalesce('process ' || pid, 'a prepared transaction') FROM pg_locks
    WHERE mode = 'AccessExclusiveLock' AND locktype = 'relation'
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND NOT EXISTS (SELECT FROM pg_class WHERE oid = relation AND (relkind <> 'r' OR relpersistence = 't'))";

pub(super) struct Publication {
    name: String,
    is_new: bool,
    /// The SQL that creates or replaces the event triggers. The caller runs it before [`Self::apply`].
    pub(super) triggers: Option<String>,
    /// Why there will be no working event triggers.
    lacks_triggers: Option<&'static str>,
    tables: Vec<Unsuitable>,
    /// The statements that create or alter the publication.
    definition: Vec<String>,
}

impl Publication {
    pub(super) async fn plan(
        sql: &mut Sql,
        name: &str,
        role: &str,
        wants_triggers: bool,
    ) -> Result<Self, Failure> {
        let exists = format!("SELECT true FROM pg_publication WHERE pubname = {}", literal(name));
        let mut plan = Self {
            name: name.to_owned(),
            is_new: sql.text(&exists).await?.is_none(),
            triggers: None,
            lacks_triggers: None,
            tables: identity::planned(sql, name).await?,
            definition: Vec::new(),
        };
        if plan.is_new {
            plan.definition.push(format!("CREATE PUBLICATION {} FOR ALL TABLES;", quote(name)));
        }
        plan.definition.extend(generated::publish_sql(sql, name).await?);

        let triggers = Triggers::read(sql, role).await?;
        let is_administrator = format!(
            "SELECT true FROM pg_roles WHERE rolname = current_user AND oid IN ({ADMINISTRATORS})"
        );
        let describe = untorn_schema::describe_query();
        let is_current = triggers.state == State::Current;
        // Without the privilege to replace them, triggers of another version are still of use.
        let may_install = wants_triggers && sql.text(&is_administrator).await?.is_some();
        if is_current && (!may_install || triggers.format.as_deref() == Some(describe.format())) {
            return Ok(plan);
        } else if !wants_triggers {
            plan.lacks_triggers = Some("--no-event-triggers is given");
        } else if !may_install {
            plan.lacks_triggers = Some("this user may not create them");
        } else if citus_version(sql).await?.is_some() {
            plan.lacks_triggers = Some("Citus would send their functions to its workers");
        } else {
            plan.triggers = Some(triggers.install_sql(sql, name, describe).await?);
        }
        Ok(plan)
    }

    /// Returns the tables that a new publication would break.
    pub(super) fn obstacles(&self) -> impl Iterator<Item = String> {
        self.tables.iter().filter(|table| self.is_new && table.fix.is_none()).map(|Unsuitable { table, .. }| {
            format!(
                "once {table} is published, the server would reject its updates and deletes, because it has \
                 a virtual generated column and no usable key; add a primary key that is not deferrable, use \
                 REPLICA IDENTITY USING INDEX, or make the column STORED"
            )
        })
    }

    pub(super) fn risk(&self) -> Option<String> {
        Some(format!(
            "there will be no event triggers, because {}. A table that is created without a primary key, or \
             loses it, will reject UPDATE and DELETE until you give it a replica identity",
            self.lacks_triggers?
        ))
    }

    /// Returns what [`Self::apply`] runs.
    pub(super) fn statements(&self) -> Vec<String> {
        self.tables
            .iter()
            .filter_map(|table| table.fix.clone())
            .chain(self.definition.clone())
            .collect()
    }

    pub(super) async fn apply(mut self, sql: &mut Sql) -> Result<(), Failure> {
        if self.is_new {
            wait_for_migrations(sql).await?;
        } else {
            // FULL needs the generated columns.
            self.define(sql).await?;
        }
        self.set_identities(sql).await?;
        if let Some(obstacle) = self.obstacles().next() {
            return Err(Failure::connection(obstacle));
        }
        self.define(sql).await
    }

    async fn define(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        sql.text(&std::mem::take(&mut self.definition).concat()).await.map(drop)
    }

    /// Alters one table at a time, so that it holds no lock while it waits for another.
    async fn set_identities(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        let mut deadline = Instant::now() + INIT_WAIT_MAX;
        let mut announced = None;
        loop {
            self.tables = identity::planned(sql, &self.name).await?;
            let mut locked = None;
            for Unsuitable { table, fix, .. } in &self.tables {
                let Some(fix) = fix else { continue };
                let alter = format!(
                    "SET LOCAL lock_timeout = '{AUTOVACUUM_LOCK_TIMEOUT}';
                     LOCK ONLY {table} IN SHARE UPDATE EXCLUSIVE MODE;
                     SET LOCAL lock_timeout = {BRIEF_LOCK_TIMEOUT_MS}; {fix}"
                );
                match sql.text(&alter).await {
                    Ok(_) => deadline = Instant::now() + INIT_WAIT_MAX,
                    Err(failure) if failure.is_lock_conflict() || failure.is_undefined_table() => {
                        locked = Some(table)
                    }
                    Err(failure) => return Err(failure),
                }
            }
            let Some(table) = locked else { return Ok(()) };
            let holder =
                "SELECT min(pid) FROM pg_locks WHERE relation = to_regclass($1) AND granted";
            let holder = sql
                .query(holder, &[table])
                .await?
                .first()
                .and_then(|row| row.get::<_, Option<i32>>(0));
            let holder =
                holder.map_or("other transactions".to_owned(), |pid| format!("process {pid}"));
            pause(deadline, format!("{holder} to release table {table}"), &mut announced).await?;
        }
    }
}

/// Waits for the migrations that began before the event triggers existed.
async fn wait_for_migrations(sql: &mut Sql) -> Result<(), Failure> {
    let deadline = Instant::now() + INIT_WAIT_MAX;
    let mut announced = None;
    let mut open = sql.rows(MIGRATIONS).await?;
    while let Some([_, Some(who)]) = open.first().map(Vec::as_slice) {
        pause(deadline, format!("{who} to finish changing a table"), &mut announced).await?;
        let current = sql.rows(MIGRATIONS).await?;
        open.retain(|transaction| current.contains(transaction));
    }
    Ok(())
}

async fn pause(
    deadline: Instant,
    awaited: String,
    announced: &mut Option<String>,
) -> Result<(), Failure> {
    if Instant::now() >= deadline {
        return Err(Failure::connection(format!("timed out waiting for {awaited}")));
    }
    if announced.as_ref() != Some(&awaited) {
        eprintln!("waiting for {}", announced.insert(awaited));
    }
    sleep(INIT_RETRY_INTERVAL).await;
    Ok(())
}
