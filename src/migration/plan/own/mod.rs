//! Keeps the replica's own objects through migrations (rule "own objects").
//!
//! PostgreSQL cannot change the type of a column that a view uses, and `DROP … CASCADE` takes any
//! dependent along. So a migration first *sets aside* the own objects that a statement would
//! destroy: it saves their definitions, and drops them. At its end, it creates them again.
//!
//! An object that does not fit the new schema is *suspended*. Its definition stays saved, and is
//! tried again by later migrations. A view or a policy gets a *placeholder*, which raises an error.
//!
//! untorn's role may not act as an analyst, so the work is done by the functions of `install.sql`.
//! They run as the administrator who has run `untorn init`. Without `init`, the daemon installs
//! them, and they can keep only what its role may create.
//!
//! `dependents` finds the objects, and `migrate::own_objects` decides what happens to them.

pub(crate) mod dependents;

use crate::differences::Difference;
use crate::object::{Id, Kind, Object};
use crate::steps::{Build, BuildStatement};
use crate::unreadable::IS_REFRESH;
use serde::Deserialize;
use untorn_pg_client::{Failure, Sql, quote};

const SAVED: &str = include_str!("saved.sql");

/// A condition on the row of untorn's role in `pg_roles`: whether an administrator has run
/// this version's [`install_sql`], or must not run it now, because that would drop saved objects.
pub const IS_INSTALLED: &str = "EXISTS (
    SELECT FROM pg_catalog.pg_proc JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    WHERE nspname = 'untorn_notes_own' AND (proname ^@ 'saved_'
        OR proname = 'check_operators' AND nspowner <> pg_roles.oid
        AND pg_catalog.has_schema_privilege(pg_roles.oid, n.oid, 'USAGE')))";

/// Returns what an administrator runs for untorn's role, whose name must need no quotes.
#[must_use]
pub fn install_sql(role: &str) -> String {
    let mut sql = include_str!("install.sql").trim_end().replace(" :role;", &format!(" {role};"));
    for (placeholder, text) in [
        ("\n:saved\n", SAVED),
        ("\n:dependents\n", dependents::QUERY),
        ("\n:describe\n", include_str!("describe.sql")),
        ("\n:create\n", include_str!("create.sql")),
    ] {
        sql = sql.replace(placeholder, &format!("\n{text}"));
    }
    sql
}

/// Installs the functions for the session's own role, unless they exist. Replaces those that an
/// earlier version has installed in this way, unless that would drop saved objects.
pub(crate) async fn install_if_missing(sql: &mut Sql) -> Result<(), Failure> {
    let lacking_role = "SELECT current_user WHERE NOT EXISTS (
        SELECT FROM pg_catalog.pg_namespace n
        WHERE nspname = 'untorn_notes_own' AND (pg_catalog.pg_get_userbyid(nspowner) <> current_user
            OR EXISTS (SELECT FROM pg_catalog.pg_proc WHERE pronamespace = n.oid
                AND (proname = 'check_operators' OR proname ^@ 'saved_'))))";
    if let Some(role) = sql.text(lacking_role).await? {
        // After a failure, the steps that need the functions fail too, and are reported.
        crate::attempt(sql, &install_sql(&quote(&role))).await?.ok();
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum State {
    /// It has been set aside in the open transaction.
    Dropped,
    Suspended,
    /// It is a materialized view that has been created again, and has yet to be refreshed.
    Empty,
    /// That refresh has failed.
    Unfilled,
}

/// An own object whose definition is saved.
#[derive(Deserialize)]
pub(crate) struct Saved {
    #[serde(skip)]
    pub(crate) number: i32,
    pub(crate) state: State,
    description: String,
    name: String,
    owner: String,
    /// The followed object whose change has set it aside.
    pub(crate) cause: String,
    /// The number that it had before, if it was suspended already.
    pub(crate) replaces: Option<i32>,
    #[serde(default)]
    pub(crate) error: String,
    #[serde(default)]
    has_placeholder: bool,
    head: String,
    body: String,
}

impl Saved {
    pub(crate) async fn load(sql: &Sql) -> Result<Vec<Self>, Failure> {
        let query = format!("SELECT number, saved::text FROM ({SAVED}) AS s ORDER BY number DESC");
        let mut all = Vec::new();
        for row in sql.query_cached(&query, &[]).await? {
            let saved: Self =
                serde_json::from_str(row.try_get("saved")?).map_err(Failure::connection)?;
            all.push(Self { number: row.try_get("number")?, ..saved });
        }
        Ok(all)
    }

    pub(crate) fn subject(&self) -> String {
        subject(&self.description, Some(&self.owner))
    }

    /// Returns the background work that gives an empty materialized view its rows.
    pub(crate) fn refill(&self) -> Option<Build> {
        let refill = format!(
            "SELECT untorn_notes_own.refill({})
             WHERE pg_catalog.set_config('{IS_REFRESH}', 'on', true) IS NOT NULL",
            self.number
        );
        (self.state == State::Empty).then(|| Build {
            id: Id::new("", Kind::MaterializedView, &self.name),
            object: Object::default(),
            statements: vec![BuildStatement::Locking(refill)],
            cleanup: BuildStatement::Locking(String::new()),
        })
    }

    pub(crate) fn difference(&self) -> Option<Difference> {
        let Self { number, name, cause, error, head, body, .. } = self;
        let refresh = format!("REFRESH MATERIALIZED VIEW {name};");
        let (cause, sql) = match self.state {
            State::Dropped => return None,
            State::Empty => ("is empty until untorn has refreshed it".to_owned(), refresh),
            State::Unfilled => (
                format!("is empty, because it could not be refreshed after a migration: {error}"),
                refresh,
            ),
            State::Suspended => {
                let remedy = if self.has_placeholder {
                    "replace or drop it".to_owned()
                } else {
                    format!("create it again, or run DROP FUNCTION untorn_notes_own.saved_{number}")
                };
                let cause = format!(
                    "is suspended, because it does not fit a migration of {cause}: {error}; {remedy}"
                );
                (cause, format!("{head}{body};"))
            }
        };
        let object = self.subject();
        Some(Difference { object, cause, sql: Some(sql), is_own: true, ..Difference::default() })
    }
}

/// Names an own object in a message.
pub(crate) fn subject(description: &str, owner: Option<&str>) -> String {
    match owner {
        Some(owner) => format!("the replica's {description} (owner {owner})"),
        None => format!("the replica's {description}"),
    }
}
