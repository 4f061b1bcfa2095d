//! Plans the removal of untorn's role, as the last step of `untorn uninstall` in a database.
//!
//! All databases of a server share the role, so it is dropped only if no other one uses it. An
//! administrator who is not a superuser must first *join* the role, that is, become its member, to
//! take over its objects.
//!
//! A SECURITY DEFINER function would then run with the administrator's privileges. So a role that
//! owns one keeps all its objects, which those functions may use, and loses its name and login.

use super::plan::Plan;
use super::server::Server;
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, literal, quote};

/// The state of untorn's role, and what the administrator may do with it.
pub(super) struct Role {
    /// The quoted name.
    pub(super) name: String,
    /// Whether the administrator has the role's privileges. A superuser always does.
    pub(super) is_joined: bool,
    /// Whether the administrator may grant and drop the role.
    may_manage: bool,
    /// The administrator's quoted name.
    administrator: String,
    /// Whether the administrator must switch to this role in order to drop slots.
    pub(super) lends_replication: bool,
    /// The administrator's quoted name, if untorn's role is a member of the administrator's. That
    /// is the case if the administrator owns replicated objects.
    member_of: Option<String>,
    /// Whether `GRANT` accepts `INHERIT` and `SET`, as it does from PostgreSQL 16.
    has_options: bool,
    /// Whether the role has objects or privileges in this database.
    is_used_here: bool,
    /// The other databases that need it.
    pub(super) used_by: BTreeSet<String>,
    /// Its new name, which needs no quotes, if it keeps its objects.
    pub(super) kept_as: Option<String>,
    /// The statements that restore the shared objects and privileges that those databases need.
    give_back: Vec<String>,
    /// The statement that removes its settings for this database.
    reset: Option<String>,
    /// The statement that removes it from the initial privileges of extensions' objects.
    forget_initial_privileges: Option<String>,
    /// The statement that removes its password for the workers of a Citus cluster.
    forget_worker_password: Option<String>,
}

/// Returns `None` unless Citus stores a password of the role that the administrator may delete.
async fn forget_worker_password_sql(server: &Server) -> Result<Option<String>, Failure> {
    let may_delete = "SELECT true FROM to_regclass('pg_catalog.pg_dist_authinfo') AS stored
        WHERE has_table_privilege(stored, 'SELECT') AND has_table_privilege(stored, 'DELETE')";
    if server.sql.shared_text(may_delete).await?.is_none() {
        return Ok(None);
    }
    let entries = format!("FROM pg_dist_authinfo WHERE rolename = {}", literal(&server.role));
    let found = server.sql.shared_text(&format!("SELECT true {entries}")).await?;
    Ok(found.map(|_| format!("DELETE {entries};")))
}

impl Role {
    /// Reads the role, or returns `None` if it does not exist.
    pub(super) async fn read(server: &Server) -> Result<Option<Self>, Failure> {
        let rows = server.sql.query_cached(include_str!("role.sql"), &[&server.role]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        let mut databases = BTreeSet::from_iter(row.try_get::<_, Vec<String>>("databases")?);
        let is_used_here = databases.remove(server.target.database());
        let forget_worker_password = forget_worker_password_sql(server).await?;
        Ok(Some(Self {
            name: quote(&server.role),
            is_joined: row.try_get("is_joined")?,
            administrator: row.try_get("administrator")?,
            may_manage: row.try_get("may_manage")?,
            lends_replication: row.try_get("lends_replication")?,
            member_of: row.try_get("member_of")?,
            has_options: row.try_get("has_options")?,
            is_used_here,
            used_by: databases,
            kept_as: None,
            give_back: row.try_get("give_back")?,
            reset: row.try_get("reset")?,
            forget_initial_privileges: row.try_get("forget_initial_privileges")?,
            forget_worker_password,
        }))
    }

    /// Ends a plan. The role's objects go to the administrator, and it is dropped unless another
    /// database needs it.
    pub(super) fn plan(&self, plan: &mut Plan) -> Result<(), Failure> {
        let name = &self.name;
        let is_dropped = self.used_by.is_empty();
        // Citus 13 crashes if the new owner is written as CURRENT_USER.
        let administrator = &self.administrator;
        let release = format!("REASSIGN OWNED BY {name} TO {administrator}; DROP OWNED BY {name};");
        plan.add(self.forget_initial_privileges.clone());
        plan.add(self.forget_worker_password.clone());
        if is_dropped && let Some(owner) = &self.kept_as {
            plan.add(self.reset.clone());
            plan.add([format!(
                "ALTER ROLE {name} NOLOGIN PASSWORD NULL; COMMENT ON ROLE {name} IS NULL; \
                 ALTER ROLE {name} RENAME TO {owner};"
            )]);
            plan.notes.push(format!(
                "role {name} becomes {owner}, without a login, and keeps its objects, because its \
                 SECURITY DEFINER functions must not gain an administrator's privileges"
            ));
        } else if is_dropped {
            plan.add([format!("{release} DROP ROLE {name};")]);
        } else {
            let databases = Vec::from_iter(self.used_by.iter().map(String::as_str)).join(", ");
            plan.notes.push(format!("role {name} stays, because it is used in {databases}"));
            if self.is_used_here && self.kept_as.is_none() {
                // `release` also affects shared objects, such as databases. What the other
                // databases need is restored in the same transaction.
                let mut statements = vec![release];
                statements.extend_from_slice(&self.give_back);
                plan.add([statements.join(" ")]);
            }
            plan.add(self.reset.clone());
        }

        let needs_membership = !self.is_joined && !plan.is_empty();
        if !self.may_manage && (is_dropped || needs_membership) {
            return Err(Failure::connection(format!(
                "this user may not drop role {name}; use the administrator who ran `untorn init`"
            )));
        }
        if needs_membership {
            // Memberships cannot form a cycle.
            let revoke = match &self.member_of {
                Some(administrator) if is_dropped => {
                    format!("REVOKE {administrator} FROM {name}; ")
                }
                _ => String::new(),
            };
            let options = if self.has_options { " WITH INHERIT TRUE, SET TRUE" } else { "" };
            plan.join = Some(format!("{revoke}GRANT {name} TO CURRENT_USER{options};"));
        }
        Ok(())
    }
}

/// Ends the membership that [`Plan::join`] has begun, if the role stays.
pub(super) async fn leave(server: &Server) -> Result<(), Failure> {
    if let Some(role) = Role::read(server).await? {
        server.sql.shared_text(&format!("REVOKE {} FROM CURRENT_USER", role.name)).await?;
    }
    Ok(())
}
