//! Publishes a source's tables in an order in which none of them ever rejects an update: first the event
//! triggers for future tables, then the replica identities of the existing ones, and the publication last.

use super::report::{counted, listed};
use super::script::Script;
use super::source::Publishing;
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

/// Those of the tables $1 that this user may not alter.
const FOREIGN_TABLES: &str = "
    SELECT oid::regclass::text AS name FROM pg_class WHERE oid = ANY ($1) AND NOT pg_has_role(relowner, 'USAGE') ORDER BY name";

/// Only a publication's owner can turn it on. So one that somebody else must create is always on.
const DORMANT: &str = " WITH (publish = '')";

pub(super) struct Publication {
    name: String,
    is_new: bool,
    is_dormant: bool,
    /// The SQL that creates or replaces the event triggers.
    triggers: Option<String>,
    /// Why there will be no working event triggers.
    lacks_triggers: Option<&'static str>,
    tables: Vec<Unsuitable>,
    /// The statements that create or alter the publication.
    definition: Vec<String>,
    /// What only the owner of an existing publication can run.
    left_to_owner: Option<String>,
}

impl Publication {
    pub(super) async fn plan(
        sql: &mut Sql,
        Publishing { name, is_dormant }: Publishing<'_>,
        role: &str,
        wants_triggers: bool,
    ) -> Result<Self, Failure> {
        let exists = format!("SELECT true FROM pg_publication WHERE pubname = {}", literal(name));
        let mut plan = Self {
            name: name.to_owned(),
            is_new: sql.text(&exists).await?.is_none(),
            is_dormant,
            triggers: None,
            lacks_triggers: None,
            tables: identity::planned(sql, name).await?,
            definition: Vec::new(),
            left_to_owner: None,
        };
        if plan.is_new {
            let options = if is_dormant { DORMANT } else { "" };
            plan.definition
                .push(format!("CREATE PUBLICATION {} FOR ALL TABLES{options};", quote(name)));
        }
        let is_foreign = format!("{exists} AND NOT pg_has_role(pubowner, 'USAGE')");
        match generated::publish_sql(sql, name).await? {
            Some(statements) if sql.text(&is_foreign).await?.is_some() => {
                plan.left_to_owner = Some(statements);
                plan.tables = identity::unsuitable(sql, name).await?;
            }
            statements => plan.definition.extend(statements),
        }

        if is_dormant {
            plan.tables.clear();
        }
        let triggers = Triggers::read(sql, role).await?;
        let is_administrator = format!(
            "SELECT true FROM pg_roles WHERE rolname = current_user AND oid IN ({ADMINISTRATORS})"
        );
        let describe = untorn_schema::describe_query();
        let is_current =
            triggers.state == State::Current || is_dormant && triggers.state == State::Incomplete;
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
            let install = triggers.install_sql(sql, name, describe).await?;
            plan.triggers = Some(if is_dormant {
                format!("{install}\n{}", triggers.disable_sql())
            } else {
                install
            });
        }
        Ok(plan)
    }

    /// Returns the tables that a new publication would break, and what new event triggers rely on.
    fn obstacles(&self) -> impl Iterator<Item = String> {
        let needed = match (&self.left_to_owner, &self.triggers) {
            (Some(statements), Some(_)) => {
                Some(format!("the owner of publication {} must run:\n{statements}", self.name))
            }
            _ => None,
        };
        let broken = self.tables.iter().filter(|table| self.is_new && table.fix.is_none()).map(|Unsuitable { table, .. }| {
            format!(
                "once {table} is published, the server would reject its updates and deletes, because it has \
                 a virtual generated column and no usable key; add a primary key that is not deferrable, use \
                 REPLICA IDENTITY USING INDEX, or make the column STORED"
            )
        });
        broken.chain(needed)
    }

    /// Creates the event triggers in the script's transaction, and finds out whether [`Self::apply`] can
    /// succeed afterward. It locks no table.
    pub(super) async fn prepare(&mut self, script: &mut Script<'_>) -> Result<(), Failure> {
        let mut lacks_triggers = self.lacks_triggers.map(str::to_owned);
        if let Some(triggers) = &self.triggers
            && let Err(reason) = script.attempt(triggers).await?
        {
            lacks_triggers = Some(format!("this user may not create them ({reason})"));
            self.triggers = None;
        }
        script.describe(
            "create event triggers, which announce migrations and keep new tables writable",
        );
        script.report.warnings.extend(lacks_triggers.map(|reason| {
            format!(
                "there will be no event triggers, because {reason}. A table that is created without a primary \
                 key, or loses it, will reject UPDATE and DELETE until you give it a replica identity"
            )
        }));
        script.report.obstacles.extend(self.obstacles());
        self.prepare_identities(script).await?;
        self.prepare_definition(script).await
    }

    async fn prepare_identities(&self, script: &mut Script<'_>) -> Result<(), Failure> {
        let fixable = || self.tables.iter().filter(|table| table.fix.is_some());
        let names: Vec<&str> = fixable().map(|table| &*table.table).collect();
        script.report.statements.extend(fixable().filter_map(|table| table.fix.clone()));
        let tables = counted(names.len(), "table");
        script.describe(format!("set the replica identity of {tables}: {}", listed(&names)));

        let oids: Vec<u32> = fixable().map(|table| table.oid).collect();
        let mut foreign: Vec<String> = Vec::new();
        for row in script.sql.query(FOREIGN_TABLES, &[&oids]).await? {
            foreign.push(row.try_get("name")?);
        }
        if !foreign.is_empty() {
            script.report.obstacles.push(format!(
                "{} would reject updates and deletes once published, and this user may not alter them; \
                 have their owners set REPLICA IDENTITY FULL, or add primary keys",
                listed(&foreign)
            ));
        }
        Ok(())
    }

    async fn prepare_definition(&self, script: &mut Script<'_>) -> Result<(), Failure> {
        let name = &self.name;
        if let Err(reason) = script.probe(&self.definition.concat()).await? {
            // Publishing a table before it has an identity would break its updates.
            let fixes = self.tables.iter().filter_map(|table| table.fix.as_deref());
            let statements: Vec<&str> =
                fixes.chain(self.definition.iter().map(String::as_str)).collect();
            script.report.obstacles.push(format!(
                "this user may not publish all tables ({reason}). You can create publication {name} with a list \
                 of tables that have keys, and add each new table to it. Or have a superuser or the service run \
                 these, in this order:\n{}",
                statements.join("\n").replace(DORMANT, "")
            ));
        }
        script.report.statements.extend(self.definition.iter().cloned());
        let verb = if self.is_new { "create" } else { "update" };
        script.describe(format!("{verb} publication {name}, for all tables"));
        Ok(())
    }

    pub(super) async fn apply(mut self, sql: &mut Sql) -> Result<(), Failure> {
        if self.is_dormant {
            return self.define(sql).await;
        }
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
            self.tables = match self.left_to_owner {
                None => identity::planned(sql, &self.name).await?,
                Some(_) => identity::unsuitable(sql, &self.name).await?,
            };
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
