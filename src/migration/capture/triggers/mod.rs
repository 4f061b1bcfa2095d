//! Installs and inspects the event triggers at a source. They keep a replica [`identity`] on every
//! published table, and write [`notes`], which are logical messages, into each transaction that
//! changes the schema. DDL that rewrites a table also writes a note with the table's OID.
//! `VACUUM FULL`, `CLUSTER` and pg_repack write no such note.
//!
//! The triggers' schema contains only functions, with privileges granted only to PUBLIC. So it is
//! not published, any role can dump it, and the dump can be restored on any server.

pub mod generated;
pub mod identity;
pub mod notes;

use crate::published;
use notes::{
    COLUMNS_NOTE, DEFINITIONS_BYTES_MAX, DEFINITIONS_NOTE, DROP_NOTE, REWRITE_NOTE, Signer,
};
use sha2::{Digest, Sha256};
use tokio_postgres::types::Type;
use untorn_core::pg_text::scalar::hex;
use untorn_pg_client::catalog_changes::AFFECTED;
use untorn_pg_client::{Failure, Sql, literal, quote};

/// The suffixes of the triggers' names. Each name begins with the name of the triggers' schema.
const TRIGGERS: [&str; 6] = ["ddl", "drop", "rewrite", "identity_ddl", "identity_drop", "fill"];

/// Followed by the name of untorn's role, this gives both the name of the triggers' schema and the
/// prefix of their messages.
pub const PREFIX: &str = "untorn_notes_";
/// An expression for the name of the trigger that writes notes about rewrites for the session's
/// role.
pub const REWRITE_TRIGGER: &str = "('untorn_notes_' || session_user || '_rewrite')::name";
/// A query for the roles that may create event triggers: superusers, and the administrators of
/// hosted services. It ignores a service's role that untorn has copied to a replica, where the role
/// has no privileges.
pub const ADMINISTRATORS: &str = "SELECT r.oid FROM pg_catalog.pg_roles r WHERE rolsuper OR EXISTS (
    SELECT FROM pg_catalog.pg_roles g
    WHERE CASE WHEN g.rolname ~ '^(rds_superuser|(cloudsql|alloydb|neon_)superuser|azure_pg_admin)$'
        THEN pg_catalog.pg_has_role(r.oid, g.oid, 'USAGE')
            AND pg_catalog.starts_with(pg_catalog.shobj_description(g.oid, 'pg_authid'), 'created by untorn') IS NOT TRUE
        ELSE g.rolname = 'supabase_admin' AND g.rolsuper AND r.rolname = 'postgres' END)";

/// A statement that affects more objects is not described, because that would delay it noticeably.
/// A table counts with its indexes, constraints, defaults and types.
const UNITS_MAX: usize = 300;
/// The settings with which a catalog query uses indexes, whatever the user has set. Considering
/// fewer kinds of plan also shortens the planning.
const PLAN_SETTINGS: &str = "\n    SET enable_seqscan = off SET enable_indexscan = on SET enable_nestloop = on \
    SET jit = off SET max_parallel_workers_per_gather = 0\n    \
    SET enable_mergejoin = off SET enable_memoize = off SET constraint_exclusion = off";

/// Identifies the meaning of a note's definitions. Notes and stored definitions of an unknown
/// format are ignored, so change it only if an object's description changes, and not with the
/// queries.
pub const DEFINITIONS_FORMAT: &str = "format 5a1c0e7d93b4f286";
/// Like [`DEFINITIONS_FORMAT`], for the entries of published tables.
pub const ENTRIES_FORMAT: &str = "named fields 1";

/// The kind of object that nearly every migration changes.
const USUAL_KIND: &str = "relations";

/// The queries with which the triggers describe the objects whose OIDs are `$1`.
pub struct DescribeQueries {
    /// Returns the names of the kinds of object to describe, in the column `kind`.
    pub present: String,
    /// Each kind's name and query.
    pub kinds: Vec<(&'static str, String)>,
}

/// The SQL that installs the triggers, with placeholders for what differs between installations.
pub struct Template {
    text: String,
    revision: String,
}

impl Template {
    #[must_use]
    pub fn new(describe: &DescribeQueries) -> Self {
        let mut usual_query = String::new();
        let mut other_kinds = String::new();
        for (kind, query) in &describe.kinds {
            let query = query.replace("current_user", "':role'");
            // As a subquery of an aggregate, the planner would copy the whole query twice more.
            let rows = format!(
                "FOR found_object IN\n{query}LOOP\n\
                 found_objects := found_objects || to_json(found_object);\nEND LOOP;"
            );
            if *kind == USUAL_KIND {
                usual_query = rows;
            } else {
                other_kinds += &format!("WHEN '{kind}' THEN\n{rows}\n");
            }
        }
        let entries = published::plain_entries(":schema.types(a.types, made.xmin)");
        let rewritten_columns = include_str!("rewritten_columns.sql").trim_end();

        // The order matters, because some of the inserted texts have placeholders of their own.
        let text = include_str!("install.sql")
            .trim_end()
            .replace(":definitions", include_str!("definitions.sql").trim_end())
            .replace(":column_functions", include_str!("columns.sql").trim_end())
            .replace(":columns_note", COLUMNS_NOTE)
            .replace(":is_own(writer)", &published::is_own("writer"))
            .replace(":ignores_generated", &generated::are_ignored())
            .replace(":plan_settings", PLAN_SETTINGS)
            .replace(":units_max", &UNITS_MAX.to_string())
            .replace(":bytes_max", &DEFINITIONS_BYTES_MAX.to_string())
            .replace(":define", DEFINITIONS_NOTE)
            .replace(":format", DEFINITIONS_FORMAT)
            .replace(":entries_format", ENTRIES_FORMAT)
            .replace(":identity_query", &identity::trigger_query().replace('\n', "\n        "))
            .replace(":rewritten_columns", &rewritten_columns.replace('\n', "\n    "))
            .replace(":rewrite", REWRITE_NOTE)
            .replace(":dropped", DROP_NOTE)
            .replace(":is_plain", published::IS_PLAIN)
            .replace(":entries_query", &entries.replace("session_user", "':role'"))
            .replace(":types_query", &published::types("$1", "$2"))
            .replace(":affected_query", AFFECTED.trim_end())
            .replace(":present_query", describe.present.trim_end())
            .replace(":usual_kind", USUAL_KIND)
            .replace(":usual_query", &usual_query)
            .replace(":other_kinds", other_kinds.trim_end());
        let revision = hex(&Sha256::digest(&text)[..8]);
        Self { text: text.replace(":revision", &revision), revision }
    }
}

/// Whether a role's triggers are installed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum State {
    Current,
    /// Some of them are absent or disabled.
    Incomplete,
    Missing,
}

/// The triggers for one of untorn's roles, as the catalog shows them.
pub struct Triggers {
    role: String,
    pub state: State,
    /// The UUID with which the triggers mark each DDL statement.
    token: Option<String>,
    /// Whether their notes have definitions.
    has_definitions: bool,
    /// The digest of the [`Template`] that has installed them.
    revision: Option<String>,
}

impl Triggers {
    /// Reads the state of a role's triggers. A schema that no administrator created is ignored,
    /// because its owner could run code in this session.
    pub async fn read(sql: &Sql, role: &str) -> Result<Self, Failure> {
        let query = include_str!("state.sql").replace(":administrators", ADMINISTRATORS);
        let schema = format!("{PREFIX}{role}");
        let rows = sql.query_typed(&query, &[(&schema, Type::TEXT)]).await?;
        let role = role.to_owned();
        let Some(row) = rows.first() else {
            return Ok(Self {
                role,
                state: State::Missing,
                token: None,
                has_definitions: false,
                revision: None,
            });
        };

        let enabled_triggers: i64 = row.try_get("enabled_triggers")?;
        let are_complete = enabled_triggers == TRIGGERS.len() as i64;
        Ok(Self {
            role,
            state: if are_complete { State::Current } else { State::Incomplete },
            token: row.try_get("token")?,
            has_definitions: row.try_get("has_definitions")?,
            revision: row.try_get("revision")?,
        })
    }

    /// Whether the session's role has triggers that can sign notes. That includes incomplete ones,
    /// so that a column without a note is withheld.
    pub async fn write_history(sql: &Sql, role: &str) -> Result<bool, Failure> {
        let triggers = Self::read(sql, role).await?;
        Ok(triggers.signer(sql).await?.key.is_some())
    }

    /// Whether installing this template would give the same functions.
    #[must_use]
    pub fn are_from(&self, template: &Template) -> bool {
        self.revision.as_ref() == Some(&template.revision)
    }

    /// Whether the signing key may be in the server's log or statistics. Versions up to 0.3.0 have
    /// sent the role's verifier as a part of a statement.
    #[must_use]
    pub fn has_exposed_key(&self) -> bool {
        self.state != State::Missing && self.revision.is_none()
    }

    fn schema(&self) -> String {
        format!("{PREFIX}{}", self.role)
    }

    /// Reads the token and the key that identify the triggers' notes. The session must belong to
    /// untorn's role.
    pub async fn signer(&self, sql: &Sql) -> Result<Signer, Failure> {
        let mut signer = Signer { token: self.token.clone(), key: None };
        if self.has_definitions {
            let query = format!("SELECT {}.signing_key() AS key", quote(&self.schema()));
            if let Some(row) = sql.query_typed(&query, &[]).await?.first() {
                signer.key = row.try_get("key")?;
            }
        }
        Ok(signer)
    }

    /// Returns the SQL with which the session's user creates or replaces the triggers. The name of
    /// untorn's role must need no quotes.
    pub async fn install_sql(
        &self,
        sql: &mut Sql,
        publication: &str,
        template: &Template,
    ) -> Result<String, Failure> {
        // Keep the token, so that the notes which are still in the WAL stay valid.
        let token = match &self.token {
            Some(token) => token.clone(),
            None => sql.text("SELECT pg_catalog.gen_random_uuid()").await?.unwrap_or_default(),
        };

        // A superuser's function runs as its definer. Other administrators cannot alter every
        // table, so their function runs as the user who issued the DDL.
        let is_superuser = sql.text("SHOW is_superuser").await?.as_deref() == Some("on");
        Ok(template
            .text
            .replace(":security", if is_superuser { "DEFINER" } else { "INVOKER" })
            .replace(":schema", &self.schema())
            .replace(":role", &self.role)
            .replace("':token'", &literal(&token))
            .replace(":publication", &literal(publication)))
    }

    /// Returns the statements that disable the triggers, for a database that is not a source yet.
    #[must_use]
    pub fn disable_sql(&self) -> String {
        let schema = self.schema();
        TRIGGERS.map(|name| format!("ALTER EVENT TRIGGER {schema}_{name} DISABLE;")).join("\n")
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
