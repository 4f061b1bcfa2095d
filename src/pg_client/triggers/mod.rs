//! The event triggers at a source. They keep a replica [`identity`] on every published table, and write
//! a **note** into each transaction that changes the schema.
//!
//! A note is a logical message that says only that. It contains a token, which tells it from an
//! application's messages. The token is no secret, because any role can cause a note with DDL that needs no
//! privilege, such as `ALTER DEFAULT PRIVILEGES`. A statement that rewrites a table also writes a note with
//! that table's OID, which `VACUUM FULL`, `CLUSTER` and pg_repack do not.
//!
//! The triggers' schema contains only functions, with privileges granted only to PUBLIC. So it is not
//! published, any role can dump it, and the dump can be restored on any server.

pub mod generated;
pub mod identity;

use crate::{Failure, Sql, literal, quote};

/// Followed by untorn's role, it names the triggers' schema, and is the prefix of their messages.
pub const PREFIX: &str = "untorn_notes_";
/// Followed by a table's OID, it is the note that a statement has rewritten that table.
/// `rewritten_columns.sql` appends which columns that may have changed.
pub const REWRITE_NOTE: &str = "rewrite ";
/// An expression for the name of the trigger that writes those notes for the session's role.
pub const REWRITE_TRIGGER: &str = "('untorn_notes_' || session_user || '_rewrite')::name";
/// The roles that may create event triggers.
pub const ADMINISTRATORS: &str = "SELECT r.oid FROM pg_catalog.pg_roles r WHERE rolsuper OR EXISTS (
    SELECT FROM pg_catalog.pg_roles g WHERE g.rolname = 'rds_superuser' AND pg_catalog.pg_has_role(r.oid, g.oid, 'USAGE'))";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Current,
    /// They are those of version 0.2.0, which only write notes.
    Outdated,
    /// Some of them were dropped or disabled.
    Incomplete,
    Missing,
}

/// The triggers for one of untorn's roles, as the catalog shows them.
pub struct Triggers {
    role: String,
    pub state: State,
    token: Option<String>,
}

impl Triggers {
    /// Ignores a schema that no administrator created, because its owner could run code in this session.
    pub async fn read(sql: &mut Sql, role: &str) -> Result<Self, Failure> {
        let query = format!(
            "SELECT EXISTS (SELECT FROM pg_catalog.pg_class WHERE relname = 'secret' AND relnamespace = n.oid),
                (SELECT pg_catalog.count(*) FROM pg_catalog.pg_event_trigger WHERE evtenabled = 'A'
                    AND n.oid = (SELECT pronamespace FROM pg_catalog.pg_proc WHERE oid = evtfoid)),
                (SELECT pg_catalog.substring(prosrc, '[-0-9a-f]{{36}}') FROM pg_catalog.pg_proc
                 WHERE proname = 'write_note' AND pronamespace = n.oid)
             FROM pg_catalog.pg_namespace n WHERE nspname = {} AND nspowner IN ({ADMINISTRATORS})",
            literal(&format!("{PREFIX}{role}"))
        );
        let mut triggers = Self { role: role.to_owned(), state: State::Missing, token: None };
        if let Some([has_view, enabled, token]) = sql.rows(&query).await?.first().map(Vec::as_slice)
        {
            triggers.token.clone_from(token);
            triggers.state = match (has_view.as_deref(), enabled.as_deref()) {
                (Some("t"), _) => State::Outdated,
                (_, Some("5")) => State::Current,
                _ => State::Incomplete,
            };
        }
        Ok(triggers)
    }

    fn schema(&self) -> String {
        format!("{PREFIX}{}", self.role)
    }

    /// Returns what their notes contain.
    pub async fn token(&self, sql: &mut Sql) -> Result<Option<String>, Failure> {
        if self.state != State::Outdated {
            return Ok(self.token.clone());
        }
        let schema = quote(&self.schema());
        sql.text(&format!("SET LOCAL lock_timeout = '100ms'; TABLE {schema}.secret")).await
    }

    /// Returns the SQL with which the session's user creates or replaces them. The role's name must need
    /// no quotes.
    pub async fn install_sql(&self, sql: &mut Sql, publication: &str) -> Result<String, Failure> {
        // The notes in a backlog stay valid. An old view cannot be read if it was restored without data.
        let token = match self.token(sql).await {
            Ok(Some(token)) => token,
            _ => sql.text("SELECT pg_catalog.gen_random_uuid()").await?.unwrap_or_default(),
        };
        // Another administrator may not alter every table, but whoever runs DDL on a table may.
        let is_superuser = sql.text("SHOW is_superuser").await?.as_deref() == Some("on");
        let rewritten_columns = include_str!("rewritten_columns.sql").trim_end();
        Ok(include_str!("install.sql")
            .trim_end()
            .replace(":identity_query", &identity::trigger_query().replace('\n', "\n        "))
            .replace(":rewritten_columns", &rewritten_columns.replace('\n', "\n        "))
            .replace(":security", if is_superuser { "DEFINER" } else { "INVOKER" })
            .replace(":publication", &literal(publication))
            .replace(":schema", &self.schema())
            .replace(":rewrite", REWRITE_NOTE)
            .replace(":role", &self.role)
            .replace("':token'", &literal(&token)))
    }

    /// Stops the notes. The other triggers disappear with the publication.
    pub async fn uninstall(&self, sql: &mut Sql) -> Result<(), Failure> {
        if self.state != State::Missing {
            let schema = quote(&self.schema());
            sql.text(&format!("SET TRANSACTION READ WRITE; SELECT {schema}.uninstall()")).await?;
        }
        Ok(())
    }
}
