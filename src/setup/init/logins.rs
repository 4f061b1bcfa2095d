//! `--with-logins`: lets the sources' users log in at the replica.
//!
//! Passwords are copied as *verifiers*, the hashes that PostgreSQL stores in `pg_authid`. If the
//! administrator may not read that catalog, the roles get no password, and the user is warned.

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

impl Login {
    /// Returns the step that gives this login to a role. The verifier is never shown.
    fn step(&self, role: &str) -> SetupStep {
        let alter = format!("ALTER ROLE {} LOGIN {}", quote(role), self.limits);
        let mut step = SetupStep::new(format!("the login of role {role}"), format!("{alter};"));
        if let Some(verifier) = &self.verifier {
            step.attempts = vec![format!("{alter} PASSWORD {};", literal(verifier))];
            step.shown = format!("{alter} PASSWORD <the source's>;");
            step.has_secret = true;
        }
        step
    }
}

/// The roles that can log in at one or more servers.
#[derive(Default)]
pub(super) struct Logins {
    /// The logins, by the unquoted names of their roles.
    logins: BTreeMap<String, Login>,
    /// Whether the first source's logins were read. Otherwise the replica's existing logins are
    /// kept, because another shard's must not replace them.
    pub(super) has_first_source: bool,
}

impl Logins {
    /// Adds a server's logins, except for roles that an earlier server has provided. Returns
    /// whether this session may read the passwords.
    pub(super) async fn read(&mut self, sql: &mut Sql) -> Result<bool, Failure> {
        let has_passwords = sql.text(MAY_READ_PASSWORDS).await?.is_some();
        let catalog = if has_passwords { "pg_authid" } else { "pg_roles" };
        let verifier = if has_passwords { "rolpassword" } else { "NULL::text" };
        let query = format!(
            "SELECT rolname::text, {verifier} AS verifier,
                format('VALID UNTIL %L CONNECTION LIMIT %s',
                    coalesce(rolvaliduntil, 'infinity'), rolconnlimit) AS limits
             FROM {catalog} WHERE rolcanlogin"
        );
        for row in sql.query(&query, &[]).await? {
            let login =
                Login { verifier: row.try_get("verifier")?, limits: row.try_get("limits")? };
            self.logins.entry(row.try_get("rolname")?).or_insert(login);
        }
        Ok(has_passwords)
    }

    /// Gives roles at the replica their logins, and returns how many have changed. `roles` says for
    /// each one whether untorn has created it; the others are left as they are.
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
            let existing = at_replica.logins.get(role);

            // A role that untorn has not created may be an unrelated user with the same name.
            if !is_untorns {
                if existing.is_none() {
                    withheld.push(role);
                }
                continue;
            }
            if let Some(existing) = existing {
                // The passwords can be compared only if they are readable on both sides.
                let has_other_password = has_passwords
                    && login.verifier.is_some()
                    && existing.verifier != login.verifier;
                let is_outdated = existing.limits != login.limits || has_other_password;
                if !is_outdated || !self.has_first_source {
                    continue;
                }
            }

            if login.verifier.is_none() {
                without_password.push(role);
            }
            steps.push(login.step(role));
        }

        if !without_password.is_empty() {
            script.report.warnings.push(format!(
                "the sources have no passwords that this user may read for {}; set them with \
                 ALTER ROLE, if they need any",
                listed(&without_password)
            ));
        }
        if !withheld.is_empty() {
            script.report.warnings.push(format!(
                "{} get no login, because untorn has not created them for this database; if they \
                 are the sources' users, give them one with ALTER ROLE",
                listed(&withheld)
            ));
        }
        script.steps(&steps).await
    }
}
