//! Finds what an application would miss at a promoted replica: logins, privileges on the database,
//! and the sources' locale. A replica may lack these on purpose, so they are reported as obstacles
//! to a promotion. This module is pure.

use super::ledger::RoleLedger;
use super::lock_out::LockOut;
use super::plan::Planner;
use super::{Change, Fact, PUBLIC, Roles};
use std::sync::Arc;
use untorn_pg_client::quote;

/// Why an application would not work at the replica.
pub struct Obstacle {
    pub description: String,
    pub remedy: &'static str,
    /// The statement to which `remedy` refers, if SQL can help.
    pub sql: Option<String>,
}

/// Lists what would keep an application from working after a promotion. `lock_out` is the
/// replica's, which a promotion lifts.
#[must_use]
pub fn obstacles(
    sources: &[Arc<Roles>],
    replica: &Roles,
    lock_out: &LockOut,
    writer: &str,
) -> Vec<Obstacle> {
    // Judge the roles as they will be once the lock-out is lifted.
    let mut promoted = replica.clone();
    promoted.facts.extend(lock_out.0.iter().cloned());
    let planner = Planner::new(sources, promoted, RoleLedger::default(), writer);
    let mut found = Vec::new();
    for role in planner.relevant() {
        let login = Fact::Login(role.clone());
        let is_stand_in = planner.stand_ins.values().any(|stand_in| *stand_in == role);
        if !planner.is_wanted(&login) || !replica.is_ordinary(&role) || is_stand_in {
            continue;
        }
        if !planner.replica.facts.contains(&login) {
            found.push(Obstacle {
                description: format!("role {role} cannot log in at the replica"),
                remedy: "run `untorn init` again with --with-logins, or run this and set its \
                         password",
                sql: Some(Change::Grant(login).plain_sql(replica)),
            });
        }
        let connects_to_sources = planner.sources.iter().all(|source| source.may_connect(&role));
        if connects_to_sources && !planner.replica.may_connect(&role) {
            found.push(Obstacle {
                description: format!("role {role} may not connect to the replica's database"),
                remedy: "run this there",
                sql: Some(Change::Grant(Fact::Connect(role)).plain_sql(replica)),
            });
        }
    }

    for role in planner.missing_creators() {
        found.push(Obstacle {
            description: format!("{role} may not create schemas and extensions at the replica"),
            remedy: "run `untorn init` again with --with-logins, or run this there",
            sql: Some(replica.allow_creating_sql(&role)),
        });
    }
    for (object, cause) in planner.locale_differences() {
        found.push(Obstacle {
            description: format!("{object} {cause}"),
            remedy: "replicate into a database that `untorn init` creates",
            sql: None,
        });
    }
    found
}

impl Roles {
    /// Whether a role has CONNECT directly, through a group, or through PUBLIC.
    fn may_connect(&self, role: &str) -> bool {
        let grantees = self.with_groups([role.to_owned(), PUBLIC.to_owned()].into());
        grantees.into_iter().any(|grantee| self.facts.contains(&Fact::Connect(grantee)))
    }

    pub(super) fn allow_creating_sql(&self, role: &str) -> String {
        format!("GRANT CREATE ON DATABASE {} TO {role};", quote(&self.database))
    }
}

impl Planner {
    /// Returns the grantees that have CREATE on the database at all sources, and not at the
    /// replica. An owner gets it with the database.
    pub(super) fn missing_creators(&self) -> Vec<String> {
        let is_missing = |role: &String| {
            self.sources.iter().all(|source| source.creators.contains(role))
                && !self.replica.creators.contains(role)
                && !self.is_wanted(&Fact::OwnsDatabase(role.clone()))
        };
        self.relevant().into_iter().chain([PUBLIC.to_owned()]).filter(is_missing).collect()
    }
}
