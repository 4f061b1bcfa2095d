//! Changes extensions. Any role with CREATE on the database may create a trusted one, but its
//! members belong to a superuser, and so does an extension that `untorn init` has created. `init`
//! therefore installs a function that changes trusted extensions for untorn's role.

use crate::object::Object;
use untorn_pg_client::literal;

/// A condition: whether [`install_sql`] has been run.
pub const IS_INSTALLED: &str = "pg_catalog.to_regproc('untorn.change_extension') IS NOT NULL";

/// Returns what an administrator runs for untorn's role, whose name must need no quotes.
#[must_use]
pub fn install_sql(role: &str) -> String {
    include_str!("extensions.sql").trim_end().replace(":role", role)
}

/// A change to an existing extension.
#[derive(Clone, Copy)]
pub(crate) enum Change<'a> {
    /// Moves it to the schema with this quoted name.
    Move(&'a str),
    /// Updates it to this version.
    Update(&'a str),
    Drop,
}

impl Change<'_> {
    /// Returns the statement for a role that may run it.
    pub(crate) fn plain_sql(self, extension: &str) -> String {
        match self {
            Self::Move(schema) => format!("ALTER EXTENSION {extension} SET SCHEMA {schema}"),
            Self::Update(version) => {
                format!("ALTER EXTENSION {extension} UPDATE TO {}", literal(version))
            }
            Self::Drop => format!("DROP EXTENSION {extension}"),
        }
    }

    /// Returns a statement that uses the installed function if it can, so that a failure has one
    /// cause.
    pub(crate) fn sql(self, extension: &str) -> String {
        let unquoted = |name| format!("(pg_catalog.parse_ident({}))[1]", literal(name));
        let arguments = match self {
            Self::Move(schema) => format!("'move', {}", unquoted(schema)),
            Self::Update(version) => format!("'update', {}", literal(version)),
            Self::Drop => "'drop', NULL".to_owned(),
        };
        let block = format!(
            "BEGIN
                IF {IS_INSTALLED} THEN
                    IF untorn.change_extension({}, {arguments}) THEN RETURN; END IF;
                END IF;
                {};
            END",
            unquoted(extension),
            self.plain_sql(extension)
        );
        format!("DO {}", literal(&block))
    }
}

/// Returns the statement that creates an extension as its owner at the source, because no statement
/// can change that later. Only a trusted extension has an ordinary owner. The role keeps no
/// privilege that it lacked.
pub(crate) fn create_as_owner_sql(extension: &Object) -> String {
    let Object { owner, definition, .. } = extension;
    let name = literal(owner);
    let block = format!(
        "DECLARE
             lacks boolean := NOT pg_catalog.has_database_privilege(
                 {name}::regrole, pg_catalog.current_database(), 'CREATE');
             privilege text :=
                 pg_catalog.format('CREATE ON DATABASE %I', pg_catalog.current_database());
         BEGIN
             IF lacks THEN EXECUTE 'GRANT ' || privilege || ' TO ' || {name}; END IF;
             SET LOCAL ROLE {owner}; {definition}; RESET ROLE;
             IF lacks THEN EXECUTE 'REVOKE ' || privilege || ' FROM ' || {name}; END IF;
         END"
    );
    format!("DO {}", literal(&block))
}
