//! Makes a database a replica, or brings one up to date: everything that needs an administrator, in
//! one transaction. `schema` creates the sources' objects afterward.
//!
//! Hosted services restrict their administrators in different ways, so most grants are simply
//! tried. A refusal becomes an *obstacle* in the report if replication needs the grant, and
//! otherwise a warning.

use super::citus_replica::{confine_functions, prepare_workers};
use super::context::Context;
use super::imitation::{State, imitate_sources, prepare_following};
use super::model::{Model, is_promoted};
use super::report::Report;
use super::script::{Mode, Script};
use crate::administrator::Administrator;
use crate::error::SetupError;
use untorn_pg_client::own_schema::{self, Version};
use untorn_pg_client::{Failure, Sql, literal, quote};
use untorn_replica::{Interleaving, locks, side};
use untorn_schema::roles::{SetupStep, passwords};
use untorn_schema::translation::record::{self, Verdict};
use untorn_schema::{extensions, own};

/// Whether something reads the database's changes, or `untorn init` has prepared it for that. A
/// hosted service may have provided the publication and the reader of the way back beforehand.
const IS_SOURCE: &str = "EXISTS (
    SELECT FROM pg_replication_slots WHERE database = current_database()
    UNION SELECT FROM pg_publication
        JOIN pg_roles ON rolname = pubname || '_reader' AND pubname !~ '_reverse$')";

/// Whether the role with this `oid` may set `session_replication_role`, or has it set at login.
const MAY_ACT_AS_REPLICA: &str = "
    has_parameter_privilege(oid, 'session_replication_role', 'SET') OR EXISTS (
        SELECT FROM pg_db_role_setting
        WHERE setrole = oid AND 'session_replication_role=replica' = ANY (setconfig)
            AND setdatabase IN (
                0, (SELECT d.oid FROM pg_database d WHERE datname = current_database())))";

/// How a database is to be set up as a replica.
#[derive(Clone, Copy)]
pub(super) struct Receiving<'a> {
    /// Whether its schema and roles follow now. Otherwise they are left as they are.
    pub(super) follows: bool,
    /// Its publication for the times when it is the primary, if there is a way back.
    pub(super) publication: Option<&'a str>,
    /// Its trigger for those times, if it is one of several servers.
    pub(super) interleaving: Option<&'a Interleaving>,
}

/// Finds out what earlier runs have made of the database, and refuses another installation's
/// replica.
async fn read_state(server: &mut Administrator, role: &str) -> Result<State, SetupError> {
    let query = "SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'untorn'";
    let Some(owner) = server.text(query).await? else { return Ok(State::New) };
    if owner != role {
        return Err(server.error(&format!(
            "schema untorn exists and belongs to {owner}; use a database that is not a replica \
             yet"
        )));
    }
    if is_promoted(server).await? { Ok(State::Promoted) } else { Ok(State::Replica) }
}

/// Sets a database up as a replica, or rehearses that.
pub(super) async fn set_up(
    server: &mut Administrator,
    receiving: Receiving<'_>,
    model: &Model,
    context: &Context<'_>,
    mode: Mode,
) -> Result<Report, SetupError> {
    let role = &context.writer;
    let state = read_state(server, role).await?;

    // Changing the owners of a database that is in use is intended only on the way back.
    let may_be_source = model.is_way_back || !receiving.follows;
    if state == State::New && !may_be_source && server.holds(IS_SOURCE).await? {
        return Err(server.error(
            "this database is a source of logical replication, so it cannot become a replica; \
             nothing was changed. Check the order of the URLs. To reverse the direction, use \
             `untorn switchover`",
        ));
    }

    // With a way back, the database also needs the objects that a switchover uses.
    let mut way_back_sql = None;
    if let Some(name) = receiving.publication
        && !server.holds(&side::is_installed_sql(name)).await?
    {
        if !receiving.follows && state == State::Replica {
            return Err(server.error(
                "this database is the replica of another installation, so it can have no way back",
            ));
        }
        way_back_sql = Some(side::install_sql(role, name, &format!("{name}_reader")));
    }

    let database = quote(&server.identity.database);
    let setup = ReplicaSetup { receiving, model, context, mode, state, database, way_back_sql };
    setup.run(&mut server.sql).await.map_err(|failure| {
        server.error(&format!(
            "{}; this server is unchanged, so fix that and run the command again",
            failure.message
        ))
    })
}

/// The transaction at one database that may become a replica.
struct ReplicaSetup<'a> {
    receiving: Receiving<'a>,
    model: &'a Model,
    context: &'a Context<'a>,
    mode: Mode,
    state: State,
    /// The database's quoted name.
    database: String,
    /// The statements that create the objects for a switchover, if those are needed and missing.
    way_back_sql: Option<String>,
}

impl ReplicaSetup<'_> {
    async fn run(&self, sql: &mut Sql) -> Result<Report, Failure> {
        let role = &self.context.writer;
        sql.adapt_to_citus().await?;
        let mut script = Script::begin(sql, role).await?;
        self.take_steps(&mut script).await?;
        if script.sql.has_citus() && script.report.obstacles.is_empty() {
            confine_functions(&mut script).await?;
        }
        let mut report = script.end(self.mode).await?;

        if !sql.has_citus() || self.state == State::Promoted {
            return Ok(report);
        }
        // The workers know a new role only after the commit.
        if self.mode == Mode::Commit || self.state != State::New {
            prepare_workers(sql, self.context, self.mode, &mut report).await?;
        } else {
            report.changes.push(format!(
                "prepare the workers for {role}; if they ask for its password, store that in \
                 pg_dist_authinfo"
            ));
            if !self.context.has_logins() {
                let warning = "Citus moves shards as their owners, so a rebalance needs \
                               --with-logins";
                report.warnings.push(warning.to_owned());
            }
        }
        Ok(report)
    }

    /// Installs what lets the application move to this database and away from it.
    async fn prepare_switchover(&self, script: &mut Script<'_>) -> Result<(), Failure> {
        let Some(publication) = self.receiving.publication else { return Ok(()) };
        if !script.holds(side::HAS_READ_ONLY_SWITCH).await? {
            script
                .require(side::read_only_sql(script.role, &format!("{publication}_reader")))
                .await?;
            script
                .describe("let a switchover make this database read-only while it is the replica");
        }
        // An existing replica may have users with tables of their own.
        if self.state == State::New && self.receiving.follows {
            let step =
                SetupStep::new("the read-only mode".to_owned(), side::MAKE_READ_ONLY.to_owned());
            script.steps(&[step]).await?;
            script.describe("make it read-only now, so that clients can tell it from the primary");
        }
        if let Some(trigger) = self.receiving.interleaving
            && !self.context.options.no_event_triggers
            && !script.holds(&trigger.is_installed_sql()).await?
        {
            let subject = "the event trigger that interleaves new sequences";
            script.steps(&[SetupStep::new(subject.to_owned(), trigger.install_sql())]).await?;
            script.describe(format!("create {subject} after a switchover"));
        }
        Ok(())
    }

    /// Runs the steps of the set-up. If an obstacle prevents the later steps, it returns `Ok`
    /// early, with the obstacle in the script's report.
    async fn take_steps(&self, script: &mut Script<'_>) -> Result<(), Failure> {
        let Self { receiving, model, context, mode, state, .. } = *self;
        let role = script.role;
        let has_role = script.create_role(context, role).await?;
        if !has_role {
            return Ok(());
        }
        let is_member = join_role(script).await?;
        if !is_member {
            return Ok(());
        }

        // A promoted database becomes a replica again only if there is a way back.
        if state != State::Promoted || receiving.publication.is_some() {
            grant_privileges(script, &self.database).await?;
        }
        if !script.report.obstacles.is_empty() {
            return Ok(());
        }

        create_own_objects(script, state, receiving).await?;
        // At a primary, tables that its owners cannot read would only make their dumps fail.
        if receiving.follows && state != State::Promoted {
            migrate_own_schema(script).await?;
        }
        record_schemas(script, context).await?;
        if let Some(statements) = &self.way_back_sql {
            script.require(statements.clone()).await?;
        }
        script
            .describe(format!("set up role {role}, which writes the rows and runs the migrations"));

        self.prepare_switchover(script).await?;
        if !receiving.follows {
            Box::pin(prepare_following(script, &model.survey, context)).await?;
            model.logins.record(script, |_| true).await?;
        } else if state != State::Promoted {
            Box::pin(imitate_sources(script, model, context, state, mode)).await?;
        }
        Ok(())
    }
}

/// Records each source's schema, or reports that the replica has other ones.
async fn record_schemas(script: &mut Script<'_>, context: &Context<'_>) -> Result<(), Failure> {
    match record::compare(script.sql, &context.schemas).await? {
        Verdict::Recorded => {}
        Verdict::Mismatch(cause) => script.report.obstacles.push(cause),
        Verdict::Incomplete(statement) => script.require(statement).await?,
    }
    Ok(())
}

/// Applies the missing migrations of the schema `untorn`. They run as untorn's role, so that it owns
/// the tables, and the administrator's default privileges do not apply to them.
async fn migrate_own_schema(script: &mut Script<'_>) -> Result<(), Failure> {
    if Version::read(script.sql).await? == Version::LATEST {
        return Ok(());
    }
    let role = script.role;
    let former_role = script.sql.text("SHOW role").await?.unwrap_or_default();
    // SET ROLE considers only the role that has logged in, and not a superuser that it has assumed.
    let needs_grant = !script.holds("pg_has_role(session_user, oid, 'MEMBER')").await?
        && script.holds("current_setting('is_superuser')::boolean").await?;
    if needs_grant {
        script.sql.text(&format!("GRANT {role} TO SESSION_USER")).await?;
    }
    script.sql.text(&format!("SET LOCAL ROLE {role}")).await?;
    own_schema::migrate_in_transaction(script.sql).await?;
    script.sql.text(&format!("SET LOCAL ROLE {}", literal(&former_role))).await?;
    if needs_grant {
        script.sql.text(&format!("REVOKE {role} FROM SESSION_USER")).await?;
    }
    let summary = format!("-- Here, {role} creates or upgrades its tables in the schema untorn.");
    script.report.statements.push(summary);
    Ok(())
}

/// Makes the administrator a member of untorn's role, and returns whether that worked. Only a
/// superuser can give objects to a role without being its member.
async fn join_role(script: &mut Script<'_>) -> Result<bool, Failure> {
    let role = script.role;
    // The first form needs PostgreSQL 16.
    let grants = [
        format!("GRANT {role} TO CURRENT_USER WITH INHERIT true, SET true;"),
        format!("GRANT {role} TO CURRENT_USER;"),
    ];
    let joined = script.ensure("pg_has_role(oid, 'USAGE')", &grants).await?;
    if let Err(reason) = &joined {
        script.report.obstacles.push(format!(
            "this user may not act as {role} ({reason}); log in as the administrator who created \
             that role"
        ));
    }
    Ok(joined.is_ok())
}

async fn grant_privileges(script: &mut Script<'_>, database: &str) -> Result<(), Failure> {
    let role = script.role;
    let may_create = "has_database_privilege(oid, current_database(), 'CREATE')";
    let grant = format!("GRANT CREATE ON DATABASE {database} TO {role};");
    if let Err(reason) = script.ensure(may_create, &[grant]).await? {
        script.report.obstacles.push(format!(
            "this user may not let {role} create schemas ({reason}); log in as the database's \
             owner, or name a database that does not exist yet"
        ));
    }

    // If the role may not set the parameter itself, a default for its sessions is enough.
    let grants = [
        format!("GRANT SET ON PARAMETER session_replication_role TO {role};"),
        format!("ALTER ROLE {role} IN DATABASE {database} SET session_replication_role = replica;"),
    ];
    if let Err(reason) = script.ensure(MAY_ACT_AS_REPLICA, &grants).await? {
        let service = script.service.map_or("the service", |service| service.name);
        script.report.obstacles.push(format!(
            "this user may not let {role} set session_replication_role ({reason}), so triggers \
             would fire twice; unless a superuser or {service} grants SET on that parameter, this \
             server cannot be a replica"
        ));
    }

    if let Err(reason) =
        script.ensure("rolbypassrls", &[format!("ALTER ROLE {role} BYPASSRLS;")]).await?
    {
        script.report.warnings.push(format!(
            "this user may not give {role} BYPASSRLS ({reason}), so a table with FORCE ROW LEVEL \
             SECURITY would stop replication"
        ));
    }
    Ok(())
}

/// Creates the schema `untorn`, and what the daemon needs to give way to readers, to name them, and
/// to change extensions and the replica's own objects.
async fn create_own_objects(
    script: &mut Script<'_>,
    state: State,
    receiving: Receiving<'_>,
) -> Result<(), Failure> {
    let role = script.role;
    if state == State::New {
        script.require(format!("CREATE SCHEMA untorn AUTHORIZATION {role};")).await?;
        script.require(passwords::create_sql(role)).await?;
    }
    if state == State::New && receiving.follows {
        // The administrator may create a table by hand, as for an extension.
        for privileges in [
            "USAGE ON SCHEMAS",
            "SELECT, INSERT, UPDATE, DELETE ON TABLES",
            "SELECT, UPDATE ON SEQUENCES",
        ] {
            script
                .require(format!("ALTER DEFAULT PRIVILEGES GRANT {privileges} TO {role};"))
                .await?;
        }
    }

    let grant = format!("GRANT SET ON PARAMETER deadlock_timeout TO {role};");
    let may_set_timeout = "has_parameter_privilege(oid, 'deadlock_timeout', 'SET')";
    if script.ensure(may_set_timeout, &[grant]).await?.is_err() {
        script.report.warnings.push(format!(
            "this user may not let {role} set deadlock_timeout, so a query can be the victim of a \
             deadlock with a migration"
        ));
    }

    if !script.holds(locks::IS_INSTALLED).await? {
        script.require(locks::install_sql(role)).await?;
    }
    if !script.holds(extensions::IS_INSTALLED).await? {
        script.require(extensions::install_sql(role)).await?;
    }
    if !script.holds(own::IS_INSTALLED).await? {
        script.require(own::install_sql(role)).await?;
    }
    Ok(())
}
