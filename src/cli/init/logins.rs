//! `--with-logins`: lets the sources' users log in at the replica.

use super::report::listed;
use super::script::Script;
use std::collections::BTreeMap;
use untorn_pg_client::{Failure, Sql, literal, quote};
use untorn_schema::roles::SetupStep;

const MAY_READ_PASSWORDS: &str =
    "SELECT true WHERE has_column_privilege('pg_authid', 'rolpassword', 'SELECT')";

#[derive(PartialEq)]
struct Login {
    /// The password's verifier, if there is one and the administrator may read it.
    verifier: Option<String>,
    /// The expiry and the connection limit, as options of ALTER ROLE.
    limits: String,
}

#[derive(Default)]
pub(super) struct Logins {
    /// By the unquoted names of the roles.
    logins: BTreeMap<String, Login>,
    /// Whether they begin with those of the first source. Another shard's must not replace those.
    pub(super) has_first_source: bool,
}

impl Logins {
    /// Adds a server's logins, unless an earlier one has them. Returns whether their passwords are readable.
    pub(super) async fn read(&mut self, sql: &mut Sql) -> Result<bool, Failure> {
        let has_passwords = sql.text(MAY_READ_PASSWORDS).await?.is_some();
        let (verifier, catalog) =
            if has_passwords { ("rolpassword", "pg_authid") } else { ("NULL::text", "pg_roles") };
        let query = format!(
            "SELECT rolname::text, {verifier} AS verifier,
                format('VALID UNTIL %L CONNECTION LIMIT %s', coalesce(rolvaliduntil, 'infinity'), rolconnlimit) AS limits
             FROM {catalog} WHERE rolcanlogin"
        );
        for row in sql.query(&query, &[]).await? {
            let login =
                Login { verifier: row.try_get("verifier")?, limits: row.try_get("limits")? };
            self.logins.entry(row.try_get("rolname")?).or_insert(login);
        }
        Ok(has_passwords)
    }

    /// Gives these roles their logins if their flags allow it, and returns how many have changed.
    pub(super) async fn carry_over(
        &self,
        script: &mut Script<'_>,
        roles: &BTreeMap<String, bool>,
    ) -> Result<usize, Failure> {
        let mut at_replica = Self::default();
        let has_passwords = at_replica.read(script.sql).await?;
        let mut steps = Vec::new();
        let mut without_password = Vec::new();
        let mut withheld = Vec::new();
        for (role, is_untorns) in roles {
            let Some(login) = self.logins.get(role) else { continue };
            let is_outdated = |known: &Login| {
                known.limits != login.limits
                    || has_passwords && login.verifier.is_some() && known.verifier != login.verifier
            };
            match at_replica.logins.get(role) {
                None if *is_untorns => {}
                Some(known) if *is_untorns && self.has_first_source && is_outdated(known) => {}
                None => {
                    withheld.push(role);
                    continue;
                }
                Some(_) => continue,
            }
            let alter = format!("ALTER ROLE {} LOGIN {}", quote(role), login.limits);
            let mut step = SetupStep::new(format!("the login of role {role}"), format!("{alter};"));
            match &login.verifier {
                Some(verifier) => {
                    step.attempts = vec![format!("{alter} PASSWORD {};", literal(verifier))];
                    step.shown = format!("{alter} PASSWORD <the source's>;");
                }
                None => without_password.push(role),
            }
            steps.push(step);
        }
        if !without_password.is_empty() {
            script.report.warnings.push(format!(
                "the sources have no passwords that this user may read for {}; set them with ALTER ROLE, if \
                 they need any",
                listed(&without_password)
            ));
        }
        if !withheld.is_empty() {
            script.report.warnings.push(format!(
                "{} get no login, because untorn has not created them for this database; if they are the \
                 sources' users, give them one with ALTER ROLE",
                listed(&withheld)
            ));
        }
        script.steps(&steps).await
    }
}
