//! Publishes a source's tables, for `untorn init`.
//!
//! PostgreSQL rejects updates and deletes on a published table that has no replica identity. The
//! application keeps running, so the order matters: first come the event triggers, which give
//! future tables an identity, then the identities of the existing tables, and the publication last.
//!
//! `Publication::plan` finds out what is missing, `prepare` runs in the set-up's transaction, and
//! `apply` runs after its commit. A *dormant* publication publishes nothing until a switchover.

use super::citus_source::Columnar;
use super::options::InitOptions;
use super::report::{counted, listed};
use super::script::Script;
use crate::lock_wait::{LockWait, after_canceling_autovacuum};
use crate::user::User;
use untorn_capture::triggers::identity::{self, Unsuitable};
use untorn_capture::triggers::{ADMINISTRATORS, State, Template, Triggers, generated};
use untorn_pg_client::{Failure, Sql, citus_version, literal, quote};

/// Lists the transactions that may be creating or altering a permanent table. An uncommitted table
/// is not visible in `pg_class`, so a transaction that creates a temporary table is listed too.
const MIGRATIONS: &str = "
    SELECT DISTINCT virtualtransaction AS id,
        coalesce('process ' || pid, 'a prepared transaction') AS description
    FROM pg_locks WHERE mode = 'AccessExclusiveLock' AND locktype = 'relation'
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
        AND NOT EXISTS (
            SELECT FROM pg_class WHERE oid = relation AND (relkind <> 'r' OR relpersistence = 't'))";

/// Those of the tables $1 that this user may not alter.
const FOREIGN_TABLES: &str = "
    SELECT oid::regclass::text AS name FROM pg_class
    WHERE oid = ANY ($1) AND NOT pg_has_role(relowner, 'USAGE') ORDER BY name";

/// The clause with which a publication publishes nothing. Only its owner can turn it on later, so
/// the clause is omitted from statements that somebody else must run.
const DORMANT: &str = " WITH (publish = '')";

/// How a database is to publish its tables.
#[derive(Clone, Copy)]
pub(super) struct Publishing<'a> {
    /// The name of the publication, and the prefix of its reader.
    pub(super) name: &'a str,
    /// Whether it becomes a source only with a switchover.
    pub(super) is_dormant: bool,
}

/// What happens to a source's event triggers.
enum TriggerPlan {
    /// The existing ones are good enough.
    Keep,
    /// This SQL creates or replaces them.
    Install(String),
    /// There will be no working ones.
    Missing { reason: String },
}

impl TriggerPlan {
    async fn new(
        sql: &mut Sql,
        publishing: Publishing<'_>,
        role: &str,
        options: &InitOptions,
    ) -> Result<Self, Failure> {
        let triggers = Triggers::read(sql, role).await?;
        let is_administrator = format!(
            "SELECT true FROM pg_roles WHERE rolname = current_user AND oid IN ({ADMINISTRATORS})"
        );
        let may_install =
            !options.no_event_triggers && sql.text(&is_administrator).await?.is_some();

        // A dormant source's triggers are disabled, which makes them appear incomplete.
        let are_installed = triggers.state == State::Current
            || (publishing.is_dormant && triggers.state == State::Incomplete);
        let template = Template::new(&untorn_schema::trigger_queries());
        let are_up_to_date = triggers.are_from(&template);
        // Without the privilege to replace them, complete triggers of another revision still work.
        if are_installed && (are_up_to_date || !may_install) {
            return Ok(Self::Keep);
        }

        let missing = |reason: &str| Self::Missing { reason: reason.to_owned() };
        if options.no_event_triggers {
            return Ok(missing("--no-event-triggers is given"));
        }
        if !may_install {
            return Ok(missing("this user may not create them"));
        }
        if citus_version(sql).await?.is_some() {
            return Ok(missing("Citus would send their functions to its workers"));
        }

        let mut statements = triggers.install_sql(sql, publishing.name, &template).await?;
        if publishing.is_dormant {
            statements.push('\n');
            statements.push_str(&triggers.disable_sql());
        }
        Ok(Self::Install(statements))
    }
}

/// What a source lacks to publish its tables.
pub(super) struct Publication {
    name: String,
    is_new: bool,
    is_dormant: bool,
    triggers: TriggerPlan,
    /// The tables that lack a usable replica identity.
    tables: Vec<Unsuitable>,
    /// The statements that create or alter the publication.
    definition: Vec<String>,
    /// What only the owner of an existing publication can run.
    left_to_owner: Option<String>,
    /// The tables that a new publication must leave out.
    columnar: Option<Columnar>,
    /// Whether the options ask for no event triggers, although there are some.
    keeps_unwanted_triggers: bool,
}

impl Publication {
    pub(super) async fn plan(
        sql: &mut Sql,
        publishing: Publishing<'_>,
        role: &str,
        options: &InitOptions,
    ) -> Result<Self, Failure> {
        let Publishing { name, is_dormant } = publishing;
        let exists = format!("SELECT true FROM pg_publication WHERE pubname = {}", literal(name));
        let is_new = sql.text(&exists).await?.is_none();
        let mut tables = identity::planned(sql, name).await?;

        let columnar = if is_new && sql.has_citus() { Columnar::read(sql).await? } else { None };
        let mut definition = Vec::new();
        if is_new {
            let parameters = if is_dormant { DORMANT } else { "" };
            let members = match &columnar {
                None => " FOR ALL TABLES".to_owned(),
                Some(Columnar { others: Some(others), .. }) => format!(" FOR {others}"),
                Some(_) => String::new(),
            };
            definition.push(format!("CREATE PUBLICATION {}{members}{parameters};", quote(name)));
        }

        // The publication may also have to be altered to include generated columns.
        let mut left_to_owner = None;
        if let Some(statements) = generated::publish_sql(sql, name).await? {
            let is_foreign = format!("{exists} AND NOT pg_has_role(pubowner, 'USAGE')");
            if sql.text(&is_foreign).await?.is_some() {
                left_to_owner = Some(statements);
                tables = identity::unsuitable(sql, name).await?;
            } else {
                definition.push(statements);
            }
        }
        if is_dormant {
            // A dormant publication needs no identities. A switchover sets them.
            tables.clear();
        }

        let triggers = TriggerPlan::new(sql, publishing, role, options).await?;
        Ok(Self {
            name: name.to_owned(),
            is_new,
            is_dormant,
            keeps_unwanted_triggers: options.no_event_triggers
                && matches!(triggers, TriggerPlan::Keep),
            triggers,
            tables,
            definition,
            left_to_owner,
            columnar,
        })
    }

    /// Returns what must be fixed first: tables whose updates a new publication would break, and
    /// statements that the publication's owner must run before the event triggers are installed.
    fn obstacles(&self) -> Vec<String> {
        let mut obstacles = Vec::from_iter(self.columnar.as_ref().and_then(Columnar::obstacle));
        for Unsuitable { table, fix, .. } in &self.tables {
            if self.is_new && fix.is_none() {
                obstacles.push(format!(
                    "once {table} is published, the server would reject its updates and deletes, \
                     because it has a virtual generated column and no usable key; add a primary \
                     key that is not deferrable, use REPLICA IDENTITY USING INDEX, or make the \
                     column STORED"
                ));
            }
        }
        if let Some(statements) = &self.left_to_owner
            && matches!(self.triggers, TriggerPlan::Install(_))
        {
            obstacles
                .push(format!("the owner of publication {} must run:\n{statements}", self.name));
        }
        obstacles
    }

    /// Creates the event triggers in the script's transaction, and finds out whether
    /// [`Self::apply`] can succeed afterward. It locks no table.
    pub(super) async fn prepare(&mut self, script: &mut Script<'_>) -> Result<(), Failure> {
        if let TriggerPlan::Install(statements) = &self.triggers {
            let installed = script.attempt(statements).await?;
            if let Err(refusal) = installed {
                let reason = format!("this user may not create them ({refusal})");
                self.triggers = TriggerPlan::Missing { reason };
            }
        }
        script.describe(
            "create event triggers, which announce migrations and keep new tables writable",
        );
        if let TriggerPlan::Missing { reason } = &self.triggers {
            script.report.warnings.push(format!(
                "there will be no event triggers, because {reason}. A table that is created \
                 without a primary key, or loses it, will reject UPDATE and DELETE until you give \
                 it a replica identity"
            ));
        }
        if self.keeps_unwanted_triggers {
            let warning = "--no-event-triggers has no effect, because the event triggers exist";
            script.report.warnings.push(warning.to_owned());
        }

        script.report.warnings.extend(self.columnar.as_ref().map(Columnar::warning));
        script.report.obstacles.extend(self.obstacles());
        self.prepare_identities(script).await?;
        self.prepare_definition(script).await
    }

    /// Reports the statements that will set the replica identities, without running them.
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
                "{} would reject updates and deletes once published, and this user may not alter \
                 them; have their owners set REPLICA IDENTITY FULL, or add primary keys",
                listed(&foreign)
            ));
        }
        Ok(())
    }

    /// Tests whether this user may define the publication, and reports the statements.
    async fn prepare_definition(&self, script: &mut Script<'_>) -> Result<(), Failure> {
        let name = &self.name;
        if let Err(reason) = script.probe(&self.definition.concat()).await? {
            // Publishing a table before it has an identity would break its updates.
            let fixes = self.tables.iter().filter_map(|table| table.fix.as_deref());
            let statements: Vec<&str> =
                fixes.chain(self.definition.iter().map(String::as_str)).collect();
            script.report.obstacles.push(format!(
                "this user may not publish all tables ({reason}). You can create publication \
                 {name} with a list of tables that have keys, and add each new table to it. Or \
                 have a superuser or the service run these, in this order:\n{}",
                statements.join("\n").replace(DORMANT, "")
            ));
        }
        script.report.statements.extend(self.definition.iter().cloned());
        let verb = if self.is_new { "create" } else { "update" };
        let exception = if self.columnar.is_some() { " but the columnar ones" } else { "" };
        script.describe(format!("{verb} publication {name}, for all tables{exception}"));
        Ok(())
    }

    /// Sets the replica identities and defines the publication, after the script's transaction has
    /// committed.
    pub(super) async fn apply(mut self, sql: &mut Sql, user: &dyn User) -> Result<(), Failure> {
        if self.is_dormant {
            return self.define(sql).await;
        }
        if self.is_new {
            // A migration that began before the event triggers existed may still commit a table
            // without an identity.
            wait_for_migrations(sql, user).await?;
        } else {
            // REPLICA IDENTITY FULL requires that the generated columns are published first.
            self.define(sql).await?;
        }
        self.set_identities(sql, user).await?;

        // The tables have been read again, and may now include one that cannot be given an
        // identity.
        if let Some(obstacle) = self.obstacles().first() {
            return Err(Failure::connection(obstacle));
        }
        self.define(sql).await
    }

    /// Creates or alters the publication. A second call changes nothing.
    async fn define(&mut self, sql: &mut Sql) -> Result<(), Failure> {
        let statements = std::mem::take(&mut self.definition);
        sql.text(&statements.concat()).await?;
        Ok(())
    }

    /// Sets the replica identities. It alters one table at a time, so that it holds no lock while
    /// it waits for another.
    async fn set_identities(&mut self, sql: &mut Sql, user: &dyn User) -> Result<(), Failure> {
        let mut wait = LockWait::new(user);
        loop {
            // Migrations may have changed the tables since the last attempt.
            self.tables = match self.left_to_owner {
                None => identity::planned(sql, &self.name).await?,
                Some(_) => identity::unsuitable(sql, &self.name).await?,
            };

            let mut blocked_table = None;
            for Unsuitable { table, fix, .. } in &self.tables {
                let Some(fix) = fix else { continue };
                match sql.text(&after_canceling_autovacuum(table, fix)).await {
                    Ok(_) => wait.record_progress(),
                    // The table is busy, or was just dropped or renamed. The next round looks
                    // again.
                    Err(failure) if failure.is_lock_conflict() || failure.is_undefined_table() => {
                        blocked_table = Some(table);
                    }
                    Err(failure) => return Err(failure),
                }
            }

            let Some(table) = blocked_table else { return Ok(()) };
            let holder = describe_lock_holder(sql, table).await?;
            wait.pause(format!("{holder} to release table {table}")).await?;
        }
    }
}

async fn describe_lock_holder(sql: &mut Sql, table: &str) -> Result<String, Failure> {
    let query = "SELECT min(pid) AS pid FROM pg_locks WHERE relation = to_regclass($1) AND granted
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    let rows = sql.query(query, &[&table]).await?;
    if let Some(row) = rows.first()
        && let Some(pid) = row.try_get::<_, Option<i32>>("pid")?
    {
        return Ok(format!("process {pid}"));
    }
    Ok("other transactions".to_owned())
}

/// An open transaction that may be changing a table.
#[derive(PartialEq)]
struct Migration {
    id: String,
    description: String,
}

async fn open_migrations(sql: &mut Sql) -> Result<Vec<Migration>, Failure> {
    let mut migrations = Vec::new();
    for row in sql.query(MIGRATIONS, &[]).await? {
        migrations
            .push(Migration { id: row.try_get("id")?, description: row.try_get("description")? });
    }
    Ok(migrations)
}

/// Waits for the migrations that began before the event triggers existed.
async fn wait_for_migrations(sql: &mut Sql, user: &dyn User) -> Result<(), Failure> {
    let mut wait = LockWait::new(user);
    let mut awaited = open_migrations(sql).await?;
    while let Some(Migration { description, .. }) = awaited.first() {
        wait.pause(format!("{description} to finish changing a table")).await?;
        let still_open = open_migrations(sql).await?;
        awaited.retain(|migration| still_open.contains(migration));
    }
    Ok(())
}
