//! One change of the replica's roles, and its two forms in SQL: a plain statement for an
//! administrator, and a function call for the daemon.
//!
//! The daemon's role must not have CREATEROLE, which before version 16 is nearly a superuser's
//! power. It calls `untorn.change_role`, which `untorn init` installs, and which changes only the
//! sources' roles.

use super::settings::alter_sql;
use super::{Fact, PUBLIC, Roles};
use std::fmt;
use untorn_pg_client::{literal, quote};

/// A change to one role. The variants are in the order in which changes are made.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Change {
    Create(String),
    Revoke(Fact),
    Grant(Fact),
    Drop(String),
}

impl Change {
    pub(super) fn role(&self) -> &str {
        match self {
            Self::Create(role) | Self::Drop(role) => role,
            Self::Revoke(fact) | Self::Grant(fact) => fact.role(),
        }
    }

    pub(super) fn fact(&self) -> Option<&Fact> {
        match self {
            Self::Revoke(fact) | Self::Grant(fact) => Some(fact),
            Self::Create(_) | Self::Drop(_) => None,
        }
    }

    /// Returns the name under which `untorn.change_role` knows the change.
    fn keywords(&self) -> &'static str {
        match self {
            Self::Create(_) => "CREATE",
            Self::Drop(_) => "DROP",
            Self::Grant(Fact::NoInherit(_)) => "NOINHERIT",
            Self::Revoke(Fact::NoInherit(_)) => "INHERIT",
            Self::Grant(Fact::BypassRls(_)) => "BYPASSRLS",
            Self::Revoke(Fact::BypassRls(_)) => "NOBYPASSRLS",
            Self::Grant(Fact::Member { .. }) => "GRANT",
            Self::Revoke(Fact::Member { .. }) => "REVOKE",
            Self::Grant(Fact::Connect(_)) => "GRANT CONNECT",
            Self::Revoke(Fact::Connect(_)) => "REVOKE CONNECT",
            Self::Grant(Fact::Login(_)) => "LOGIN",
            Self::Revoke(Fact::Login(_)) => "NOLOGIN",
            Self::Grant(Fact::Setting { .. }) => "SET",
            Self::Revoke(Fact::Setting { .. }) => "RESET",
            Self::Grant(Fact::OwnsDatabase(_)) | Self::Revoke(Fact::OwnsDatabase(_)) => "OWNER TO",
        }
    }

    /// Returns the statements that an administrator runs. A setting's value is shown as a
    /// placeholder, because only its digest is known.
    pub(super) fn plain_sql(&self, replica: &Roles) -> String {
        let role = self.role();
        let database = quote(&replica.database);
        match self {
            // The comment marks the role as created by untorn, which may therefore drop it later.
            Self::Create(_) => {
                format!(
                    "CREATE ROLE {role} NOLOGIN; COMMENT ON ROLE {role} IS {};",
                    literal(&replica.mark)
                )
            }
            Self::Drop(_) => format!("DROP ROLE {role};"),
            Self::Grant(Fact::Member { group, inherit, set, .. }) if replica.has_options => {
                format!("GRANT {group} TO {role} WITH INHERIT {inherit}, SET {set};")
            }
            Self::Grant(Fact::Member { group, .. }) => format!("GRANT {group} TO {role};"),
            Self::Revoke(Fact::Member { group, .. }) => {
                format!("REVOKE {group} FROM {role} CASCADE;")
            }
            Self::Grant(Fact::Connect(_)) => {
                format!("GRANT CONNECT ON DATABASE {database} TO {role};")
            }
            Self::Revoke(Fact::Connect(_)) => {
                format!("REVOKE CONNECT ON DATABASE {database} FROM {role} CASCADE;")
            }
            Self::Grant(Fact::Setting { name, .. }) => {
                let altered = alter_sql(role, &replica.database);
                format!("{altered} SET {} = <the source's value>;", quote(name))
            }
            Self::Revoke(Fact::Setting { name, .. }) => {
                format!("{} RESET {};", alter_sql(role, &replica.database), quote(name))
            }
            Self::Grant(Fact::OwnsDatabase(_)) => {
                format!("ALTER DATABASE {database} OWNER TO {role};")
            }
            Self::Revoke(Fact::OwnsDatabase(_)) => {
                format!("ALTER DATABASE {database} OWNER TO CURRENT_USER;")
            }
            // The remaining facts are role attributes, such as LOGIN.
            Self::Grant(_) | Self::Revoke(_) => format!("ALTER ROLE {role} {};", self.keywords()),
        }
    }

    /// Returns the call of `untorn.change_role`.
    pub(crate) fn call_sql(&self) -> String {
        // The last three arguments are the group and the options of a membership.
        let membership = match self {
            Self::Grant(Fact::Member { group, inherit, set, .. })
            | Self::Revoke(Fact::Member { group, inherit, set, .. }) => {
                format!("{}, {inherit}, {set}", literal(group))
            }
            _ => "NULL, NULL, NULL".to_owned(),
        };
        format!(
            "SELECT untorn.change_role('{}', {}, {membership})",
            self.keywords(),
            literal(self.role())
        )
    }
}

/// Names what is changed.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = self.role();
        let Some(fact) = self.fact() else {
            return write!(f, "role {role}");
        };
        match fact {
            Fact::NoInherit(_) => write!(f, "NOINHERIT of role {role}"),
            Fact::BypassRls(_) => write!(f, "BYPASSRLS of role {role}"),
            Fact::Member { group, .. } => write!(f, "the membership of {role} in {group}"),
            Fact::Connect(_) => write!(f, "CONNECT for {role}"),
            Fact::Login(_) => write!(f, "LOGIN of role {role}"),
            Fact::Setting { name, .. } if role == PUBLIC => {
                write!(f, "the setting {name} of the database")
            }
            Fact::Setting { name, .. } => write!(f, "the setting {name} of role {role}"),
            Fact::OwnsDatabase(_) => write!(f, "the ownership of the database by {role}"),
        }
    }
}
