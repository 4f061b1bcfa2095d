//! Gives a replica what only an administrator can copy from the sources: their roles, extensions,
//! parameters and owner. These steps run in the transaction that `replica` has begun.
//!
//! The replica's tables are not created here. A rehearsal, whose transaction is rolled back, only
//! previews them for the report. The `schema` module builds them after the commit.

use super::context::Context;
use super::model::Model;
use super::report::{counted, listed};
use super::script::{Mode, Script};
use super::survey::Survey;
use untorn_pg_client::{Failure, literal};
use untorn_schema::roles::{Setup, SetupStep};
use untorn_schema::{Blueprint, Preview};

/// What earlier runs have made of the database.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum State {
    /// The database has no schema `untorn` yet.
    New,
    Replica,
    /// A former replica, which must not get the roles of its former sources again.
    Promoted,
}

/// Gives the database the sources' roles, extensions, settings and owner.
pub(super) async fn imitate_sources(
    script: &mut Script<'_>,
    model: &Model,
    context: &Context<'_>,
    state: State,
    mode: Mode,
) -> Result<(), Failure> {
    let role = script.role;
    let Survey { described, named_roles, settings, .. } = &model.survey;
    let roles =
        Setup::plan(script.sql, &described.roles, named_roles, role, state == State::New).await?;
    script.report.warnings.extend(roles.locale_warnings());
    if state == State::New
        && !roles.has_locale_of_a_source()
        && !context.options.accept_other_locale
    {
        script.report.obstacles.push(
            "this database has another locale than the sources, so queries that compare text would \
             return other rows; name a database that does not exist, which init then creates, or \
             add --accept-other-locale"
                .to_owned(),
        );
    }
    let withheld = Vec::from_iter(roles.withheld());
    if !withheld.is_empty() {
        script.report.warnings.push(format!(
            "other databases of this server use the same roles, so these are left as they are: {}",
            listed(&withheld)
        ));
    }

    // The roles come first, because the later steps refer to them.
    let count = script.steps(&roles.new_roles()).await?;
    script.describe(format!("create {} of the sources", counted(count, "role")));
    let logins = if context.has_logins() { roles.logins() } else { Default::default() };
    model.logins.carry_over(script, &logins).await?;
    script.steps(&roles.memberships()).await?;
    script.describe("give the roles their memberships, attributes and CONNECT privileges");

    // To run migrations, untorn's role needs the privileges of the objects' owners.
    let blueprint = Blueprint::new(script.sql, described, &context.schemas, role).await?;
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
    if context.has_logins() {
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

    // The preview runs as untorn's role, which will also build the schema.
    let has_assumed_superuser = "SELECT true FROM pg_roles
        WHERE rolname = current_user AND rolname <> session_user AND rolsuper";
    if script.sql.text(has_assumed_superuser).await?.is_some() {
        // SET ROLE considers only the role that has logged in. The rehearsal rolls this back.
        script.sql.text(&format!("GRANT {role} TO SESSION_USER")).await?;
    }
    script.sql.text(&format!("SET LOCAL ROLE {role}")).await?;
    let preview = blueprint.preview(script.sql).await?;
    script.sql.text("RESET ROLE").await?;
    if state == State::New && !model.is_way_back && !context.options.take_over {
        refuse_rows(script, &preview.occupied).await?;
    }
    describe_schema(script, preview);
    Ok(())
}

/// Prepares a database whose schema does not follow now. untorn's role gets the privileges to take
/// over the database's objects after a switchover.
pub(super) async fn prepare_following(
    script: &mut Script<'_>,
    survey: &Survey,
    context: &Context<'_>,
) -> Result<(), Failure> {
    let role = script.role;
    let roles =
        Setup::plan(script.sql, &survey.described.roles, &survey.named_roles, role, false).await?;
    script.steps(&roles.new_stand_ins()).await?;
    script.describe("create a role for the administrator's objects");

    let blueprint = Blueprint::new(script.sql, &survey.described, &context.schemas, role).await?;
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

/// Reports an obstacle if one of the `occupied` tables has rows. Such a database may be in use, and
/// would lose its owners and definitions.
async fn refuse_rows(script: &mut Script<'_>, occupied: &[String]) -> Result<(), Failure> {
    for table in occupied {
        // The query divides by zero if there is a row. It also fails if this user may not read the
        // table.
        let require_empty = format!(
            "SET LOCAL row_security = off; SELECT 1 / (1 - count(*)) FROM (SELECT FROM ONLY \
             {table} LIMIT 1) AS first"
        );
        if script.probe(&require_empty).await?.is_err() {
            script.report.obstacles.push(format!(
                "table {table} has rows, so this database may be in use; check the order of the \
                 URLs, or name a new database. To replace its rows, owners and definitions, add \
                 --take-over"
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
        if script.holds(&exists).await? {
            continue;
        }
        let steps_taken = script.steps(&[step]).await?;
        if steps_taken == 1 {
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

/// Adds to the report what `schema` will create after this transaction.
fn describe_schema(script: &mut Script<'_>, preview: Preview) {
    let Preview { tables, other_objects, statements, .. } = preview;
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
