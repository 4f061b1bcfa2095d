//! Makes a database a replica, or brings one up to date: everything that needs an administrator, in one
//! transaction. `schema` creates the sources' objects afterward.

use super::Setting;
use super::logins::Logins;
use super::report::{Report, counted, listed};
use super::script::{Mode, Script};
use super::servers::Servers;
use super::survey::Survey;
use crate::CommandError;
use crate::administrator::Administrator;
use untorn_pg_client::{Failure, literal, quote};
use untorn_replica::{locks, side};
use untorn_schema::roles::{Setup, SetupStep};
use untorn_schema::{Blueprint, Preview, extensions};

/// Whether something reads the database's changes, or `untorn init` has prepared it for that. A hosted service may
/// have provided the publication and the reader of the way back beforehand.
const IS_SOURCE: &str = "EXISTS (
    SELECT FROM pg_replication_slots WHERE database = current_database()
    UNION SELECT FROM pg_publication JOIN pg_roles ON rolname = pubname || '_reader' AND pubname !~ '_reverse$')";
/// Unlike `to_regclass`, it needs no privilege on the schema.
pub(super) const IS_PROMOTED: &str =
    "EXISTS (SELECT FROM pg_tables WHERE (schemaname, tablename) = ('untorn', 'promotion'))";

const MAY_ACT_AS_REPLICA: &str = "has_parameter_privilege(oid, 'session_replication_role', 'SET') OR EXISTS (
    SELECT FROM pg_db_role_setting WHERE setrole = oid AND 'session_replication_role=replica' = ANY (setconfig)
        AND setdatabase IN (0, (SELECT d.oid FROM pg_database d WHERE datname = current_database())))";

/// What earlier runs have made of the database.
#[derive(Clone, Copy, PartialEq)]
enum State {
    New,
    Replica,
    /// It must not get the roles of its former sources again.
    Promoted,
}

/// A database's part as a replica.
#[derive(Clone, Copy)]
pub(super) struct Receiving<'a> {
    /// Whether its schema and roles follow now. Otherwise they are left as they are.
    pub(super) follows: bool,
    /// With a way back: its publication for the times when it is the primary.
    pub(super) publication: Option<&'a str>,
}

/// What the replica is set up from.
pub(super) struct Model {
    pub(super) survey: Survey,
    /// Empty without `--with-logins`.
    pub(super) logins: Logins,
    /// Whether a source is a promoted replica, so that this may be the way back.
    pub(super) is_way_back: bool,
}

impl Model {
    pub(super) async fn read(
        servers: &mut Servers,
        setting: &Setting<'_>,
    ) -> Result<Self, CommandError> {
        let readers = servers.reverse_readers(setting)?;
        if !readers.is_empty()
            && let Some(primary) = servers.replicas.first_mut()
        {
            let mut logins = Logins::default();
            logins.has_first_source = true;
            logins
                .read(&mut primary.server.sql)
                .await
                .map_err(|failure| primary.server.error(&failure.message))?;
            return Ok(Self {
                survey: Survey::read(&readers, setting).await?,
                logins,
                is_way_back: true,
            });
        }
        let survey = Survey::read(&servers.surveyed().await, setting).await?;
        let mut model = Self { survey, logins: Logins::default(), is_way_back: false };
        for (index, target) in servers.all_sources.iter().enumerate() {
            let mut given = servers.sources.iter_mut();
            let Some(source) = given.find(|source| source.target.name() == target.name()) else {
                continue;
            };
            model.is_way_back |= source.holds(IS_PROMOTED).await?;
            if setting.has_logins() {
                let read = model.logins.read(&mut source.sql).await;
                read.map_err(|failure| source.error(&failure.message))?;
                model.logins.has_first_source |= index == 0;
            }
        }
        Ok(model)
    }
}

async fn state(
    server: &mut Administrator,
    role: &str,
    may_be_source: bool,
) -> Result<State, CommandError> {
    match server.text("SELECT nspowner::regrole FROM pg_namespace WHERE nspname = 'untorn'").await? {
        Some(owner) if owner != role => Err(server.error(&format!(
            "schema untorn exists and belongs to {owner}; use a database that is not a replica yet"
        ))),
        Some(_) if server.holds(IS_PROMOTED).await? => Ok(State::Promoted),
        Some(_) => Ok(State::Replica),
        // Changing the owners of a database that is in use is intended only on the way back.
        None if !may_be_source && server.holds(IS_SOURCE).await? => Err(server.error(
            "this database is a source of logical replication, so it cannot become a replica; nothing was \
             changed. Check the order of the URLs. To reverse the direction, use `untorn switchover`",
        )),
        None => Ok(State::New),
    }
}

pub(super) async fn set_up(
    server: &mut Administrator,
    Receiving { follows, publication }: Receiving<'_>,
    (model, setting): (&Model, &Setting<'_>),
    mode: Mode,
) -> Result<Report, CommandError> {
    let role = &setting.writer;
    let state = state(server, role, model.is_way_back || !follows).await?;
    let mut side_sql = None;
    if let Some(name) = publication
        && !server.holds(&side::is_installed_sql(name)).await?
    {
        if !follows && state == State::Replica {
            return Err(server.error(
                "this database is the replica of another installation, so it can have no way back",
            ));
        }
        side_sql = Some(side::install_sql(role, name, &format!("{name}_reader")));
    }
    let database = quote(&server.identity.database);
    let in_transaction = async {
        server.sql.adapt_to_citus().await?;
        let mut script = Script::begin(&mut server.sql, role).await?;
        if script.create_role(setting, role).await? && join_role(&mut script).await? {
            if state != State::Promoted || publication.is_some() {
                grant_privileges(&mut script, &database).await?;
            }
            if script.report.obstacles.is_empty() {
                create_own_objects(&mut script, state, follows).await?;
                if let Some(statements) = side_sql {
                    script.require(statements).await?;
                }
                script.describe(format!(
                    "set up role {role}, which writes the rows and runs the migrations"
                ));
                if !follows {
                    Box::pin(prepare_following(&mut script, &model.survey, setting)).await?;
                } else if state != State::Promoted {
                    Box::pin(imitate_sources(&mut script, (model, setting), state, mode)).await?;
                }
            }
        }
        let mut report = script.end(mode).await?;
        if server.sql.has_citus() && state == State::New {
            // Citus does not pass this on, and its workers know the role only now. The final check reports a failure.
            let grant = format!(
                "SELECT run_command_on_workers('GRANT SET ON PARAMETER session_replication_role TO {role}');"
            );
            if mode == Mode::Commit {
                server.sql.text(&grant).await.ok();
            }
            report.statements.push(grant);
        }
        Ok::<_, Failure>(report)
    };
    in_transaction.await.map_err(|failure| {
        server.error(&format!(
            "{}; this server is unchanged, so fix that and run the command again",
            failure.message
        ))
    })
}

/// Only a superuser can give objects to a role without being its member.
async fn join_role(script: &mut Script<'_>) -> Result<bool, Failure> {
    let role = script.role;
    let grants = [
        format!("GRANT {role} TO CURRENT_USER WITH INHERIT true, SET true;"),
        format!("GRANT {role} TO CURRENT_USER;"),
    ];
    let joined = script.ensure("pg_has_role(oid, 'USAGE')", &grants).await?;
    if let Err(reason) = &joined {
        script.report.obstacles.push(format!(
            "this user may not act as {role} ({reason}); log in as the administrator who created that role"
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
            "this user may not let {role} create schemas ({reason}); log in as the database's owner, or \
             name a database that does not exist yet"
        ));
    }
    let grants = [
        format!("GRANT SET ON PARAMETER session_replication_role TO {role};"),
        format!("ALTER ROLE {role} IN DATABASE {database} SET session_replication_role = replica;"),
    ];
    if let Err(reason) = script.ensure(MAY_ACT_AS_REPLICA, &grants).await? {
        let service = script.service.map_or("the service", |service| service.name);
        script.report.obstacles.push(format!(
            "this user may not let {role} set session_replication_role ({reason}), so triggers would fire \
             twice; unless a superuser or {service} grants SET on that parameter, this server cannot be a replica"
        ));
    }
    if let Err(reason) =
        script.ensure("rolbypassrls", &[format!("ALTER ROLE {role} BYPASSRLS;")]).await?
    {
        script.report.warnings.push(format!(
            "this user may not give {role} BYPASSRLS ({reason}), so a table with FORCE ROW LEVEL SECURITY \
             would stop replication"
        ));
    }
    Ok(())
}

/// Creates the schema `untorn`, and what the daemon needs to give way to readers, to name them, and to
/// change extensions.
async fn create_own_objects(
    script: &mut Script<'_>,
    state: State,
    follows: bool,
) -> Result<(), Failure> {
    let role = script.role;
    if state == State::New {
        script.require(format!("CREATE SCHEMA untorn AUTHORIZATION {role};")).await?;
    }
    if state == State::New && follows {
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
    if script
        .ensure("has_parameter_privilege(oid, 'deadlock_timeout', 'SET')", &[grant])
        .await?
        .is_err()
    {
        script.report.warnings.push(format!(
            "this user may not let {role} set deadlock_timeout, so a query can be the victim of a deadlock \
             with a migration"
        ));
    }
    for (is_installed, statements) in [
        (locks::IS_INSTALLED, locks::install_sql(role)),
        (extensions::IS_INSTALLED, extensions::install_sql(role)),
    ] {
        if !script.holds(is_installed).await? {
            script.require(statements).await?;
        }
    }
    Ok(())
}

/// Gives untorn's role what it needs to take the database's own objects over after a switchover.
async fn prepare_following(
    script: &mut Script<'_>,
    survey: &Survey,
    setting: &Setting<'_>,
) -> Result<(), Failure> {
    let role = script.role;
    let roles =
        Setup::plan(script.sql, &survey.described.roles, &survey.named_roles, role, false).await?;
    script.steps(&roles.new_stand_ins()).await?;
    script.describe("create a role for the administrator's objects");
    let blueprint = Blueprint::new(script.sql, &survey.described, &setting.schemas, role).await?;
    let mut owners = blueprint.owners();
    // A switchover asks for an administrator, who gives the other owners' objects to untorn's role.
    owners.retain(|owner| roles.may_trust(owner));
    let count = script.steps(&roles.trust(&owners).map_err(Failure::connection)?).await?;
    script.describe(format!(
        "let {role} act as {}, who can then run code as that role",
        counted(count, "owner")
    ));
    grant_extensions(script).await?;
    if let Some(function) = roles.function_sql() {
        script.require(function).await?;
        script.describe(format!("let {role} change the roles, and lock them out"));
    }
    Ok(())
}

/// Gives the database the sources' roles, extensions, settings and owner.
async fn imitate_sources(
    script: &mut Script<'_>,
    (Model { survey, logins, is_way_back }, setting): (&Model, &Setting<'_>),
    state: State,
    mode: Mode,
) -> Result<(), Failure> {
    let role = script.role;
    let Survey { described, named_roles, settings } = survey;
    let roles =
        Setup::plan(script.sql, &described.roles, named_roles, role, state == State::New).await?;
    script.report.warnings.extend(roles.locale_warnings());
    let withheld = Vec::from_iter(roles.withheld());
    if !withheld.is_empty() {
        script.report.warnings.push(format!(
            "other databases of this server use the same roles, so these are left as they are: {}",
            listed(&withheld)
        ));
    }
    let count = script.steps(&roles.new_roles()).await?;
    script.describe(format!("create {} of the sources", counted(count, "role")));
    if setting.has_logins() {
        let count = logins.carry_over(script, &roles.logins()).await?;
        script.describe(format!("let {} log in as at the sources", counted(count, "role")));
    }
    script.steps(&roles.memberships()).await?;
    script.describe("give the roles their memberships, attributes and CONNECT privileges");

    let blueprint = Blueprint::new(script.sql, described, &setting.schemas, role).await?;
    let count =
        script.steps(&roles.trust(&blueprint.owners()).map_err(Failure::connection)?).await?;
    script.describe(format!(
        "let {role} act as {}, who can then run code as that role",
        counted(count, "owner")
    ));
    create_extensions(script, &blueprint).await?;
    if let Some(function) = roles.function_sql() {
        script.require(function).await?;
        script.describe(format!("let {role} follow later changes of the roles"));
    }
    let count = script.steps(&roles.settings(settings)).await?;
    script.describe(format!("change {} of the database and its roles", counted(count, "setting")));
    if setting.has_logins() {
        let count = script.steps(&roles.creators()).await?;
        script
            .describe(format!("let {} create schemas, as at the sources", counted(count, "role")));
    }
    script.steps(&roles.database_owner()).await?;
    script.describe("give the database to the sources' owner");

    // A rehearsal must not keep the roles' ledger locked while it reads the schema.
    if mode == Mode::Commit {
        return roles.record(script.sql).await;
    }
    script.sql.text(&format!("SET LOCAL ROLE {role}")).await?;
    let preview = blueprint.preview(script.sql).await?;
    script.sql.text("RESET ROLE").await?;
    if state == State::New && !is_way_back && !setting.args.take_over {
        refuse_rows(script, &preview.occupied).await?;
    }
    describe_schema(script, preview);
    Ok(())
}

/// A database with rows in the sources' tables may be in use, and would lose its owners and definitions.
async fn refuse_rows(script: &mut Script<'_>, occupied: &[String]) -> Result<(), Failure> {
    for table in occupied {
        // It fails if there is a row, and also if this user may not look.
        let require_empty = format!(
            "SET LOCAL row_security = off; SELECT 1 / (1 - count(*)) FROM (SELECT FROM ONLY {table} LIMIT 1) AS first"
        );
        if script.probe(&require_empty).await?.is_err() {
            script.report.obstacles.push(format!(
                "table {table} has rows, so this database may be in use; check the order of the URLs, or name \
                 a new database. To replace its rows, owners and definitions, add --take-over"
            ));
            break;
        }
    }
    Ok(())
}

async fn create_extensions(
    script: &mut Script<'_>,
    blueprint: &Blueprint<'_>,
) -> Result<(), Failure> {
    let mut created = Vec::new();
    for (name, step) in blueprint.extensions() {
        let exists =
            format!("EXISTS (SELECT FROM pg_extension WHERE extname = {})", literal(&name));
        if !script.holds(&exists).await? && script.steps(&[step]).await? == 1 {
            created.push(name);
        }
    }
    script.describe(format!(
        "create {}: {}",
        counted(created.len(), "extension"),
        listed(&created)
    ));

    grant_extensions(script).await
}

async fn grant_extensions(script: &mut Script<'_>) -> Result<(), Failure> {
    let mut grants = Vec::new();
    for row in script.sql.query(include_str!("extension_grants.sql"), &[&script.role]).await? {
        let statement: String = row.try_get("statement")?;
        grants.push(SetupStep::new(format!("`{statement}`"), statement));
    }
    script.steps(&grants).await?;
    script.describe(format!("let {} write to the extensions' tables", script.role));
    Ok(())
}

fn describe_schema(
    script: &mut Script<'_>,
    Preview { tables, other_objects, statements, .. }: Preview,
) {
    if statements.is_empty() {
        return;
    }
    script.report.statements.push(
        "-- These follow in several transactions, and in the order of their dependencies.".into(),
    );
    script.report.statements.extend(statements);
    script.describe(match (tables, other_objects) {
        (0, 0) => "complete the schema".to_owned(),
        (0, others) => format!("create or change {}", counted(others, "object")),
        (tables, 0) => format!("create {}", counted(tables, "table")),
        (tables, others) => {
            format!("create {} and {}", counted(tables, "table"), counted(others, "other object"))
        }
    });
}
