//! The schema `untorn` at a PostgreSQL replica: its numbered migrations, and its [`Version`].
//!
//! `untorn init` and the daemon's takeover apply the missing migrations, so other code expects the
//! latest form. It calls [`has_table`] only for an optional table, or at a server that may not have
//! been migrated, such as the primary of a way back.
//!
//! The version is the body of the function `untorn.schema_version`. Any role can read that from the
//! catalog, in one query that also works without the schema. Unlike a table, it is not published
//! when the database is a source too.

use crate::{Failure, Sql, literal};
use tokio_postgres::error::SqlState;

/// The Nth file leads from version N - 1 to version N. A released file never changes.
const MIGRATIONS: &[&str] = &[
    include_str!("0001_tables.sql"),
    include_str!("0002_progress_index.sql"),
    include_str!("0003_ledger_rows.sql"),
    include_str!("0004_ledger_aspects.sql"),
    include_str!("0005_cron_jobs.sql"),
    include_str!("0006_merged_tables.sql"),
];

const READ_VERSION: &str = "SELECT prosrc FROM pg_catalog.pg_proc
    JOIN pg_catalog.pg_namespace n ON n.oid = pronamespace
    WHERE proname = 'schema_version' AND nspname = 'untorn'";

/// Lets one session migrate at a time. The first key is "unto" in ASCII.
const LOCK: &str = "SELECT pg_catalog.pg_advisory_xact_lock(1970173039, 6)";

/// Even with IF NOT EXISTS, CREATE SCHEMA requires the privilege to create a schema.
const CREATE_SCHEMA: &str = "DO $$ BEGIN
    IF pg_catalog.to_regnamespace('untorn') IS NULL THEN CREATE SCHEMA untorn; END IF;
END $$";

/// How many migrations a server has had. It is 0 without the schema, and for one that version 0.5.0
/// or an earlier one has left.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Version(usize);

impl Version {
    /// The form that this program works with.
    pub const LATEST: Self = Self(MIGRATIONS.len());

    pub async fn read(sql: &Sql) -> Result<Self, Failure> {
        let Some(body) = sql.shared_text(READ_VERSION).await? else { return Ok(Self(0)) };
        match body.strip_prefix("SELECT ").map(str::parse) {
            Some(Ok(number)) => Ok(Self(number)),
            _ => Err(Failure::new(
                SqlState::INVALID_FUNCTION_DEFINITION.code(),
                "untorn.schema_version has been changed; restore that function from a backup",
            )),
        }
    }

    /// Returns why this program must not use the server, if a newer one has migrated it.
    #[must_use]
    pub fn refusal(self) -> Option<String> {
        let latest = Self::LATEST.0;
        (self.0 > latest).then(|| {
            format!(
                "the schema untorn has version {}, but this program knows only the versions up to \
                 {latest}; run the newer untorn that has upgraded it",
                self.0
            )
        })
    }
}

/// Applies the missing migrations in a transaction of their own. An up-to-date server gets only one
/// query. The session must have untorn's role.
///
/// # Errors
/// Also if the schema is newer than this program.
pub async fn migrate(sql: &mut Sql) -> Result<(), Failure> {
    if Version::read(sql).await? == Version::LATEST {
        return Ok(());
    }
    sql.text("BEGIN ISOLATION LEVEL READ COMMITTED").await?;
    let result = migrate_in_transaction(sql).await;
    let ended = sql.text(if result.is_ok() { "COMMIT" } else { "ROLLBACK" }).await;
    result.and(ended.map(drop))
}

/// Like [`migrate`], in the caller's transaction.
pub async fn migrate_in_transaction(sql: &mut Sql) -> Result<(), Failure> {
    // Another session may have migrated the schema while this one waited for the lock.
    sql.text(LOCK).await?;
    let version = Version::read(sql).await?;
    if let Some(refusal) = version.refusal() {
        return Err(Failure::new(SqlState::FEATURE_NOT_SUPPORTED.code(), refusal));
    }
    if version == Version::LATEST {
        return Ok(());
    }

    if version == Version(0) && is_used_by_older_daemon(sql).await? {
        return Err(Failure::new(
            SqlState::OBJECT_IN_USE.code(),
            "a daemon older than 0.5.0 is using the schema untorn; first stop that daemon, or \
             upgrade it",
        ));
    }

    let migrations = MIGRATIONS[version.0..].concat();
    let latest = Version::LATEST.0;
    let script = format!(
        "{CREATE_SCHEMA}; {};
         {migrations}
         CREATE OR REPLACE FUNCTION untorn.schema_version() RETURNS integer LANGUAGE sql
             AS 'SELECT {latest}';
         {}",
        citus_propagation_sql("off"),
        citus_propagation_sql("on")
    );
    sql.text(&script).await.map(drop).map_err(|mut failure| {
        failure.message = format!("could not set up the schema untorn: {}", failure.message);
        if failure.code == SqlState::LOCK_NOT_AVAILABLE.code() {
            failure.message += "; a transaction, such as a dump, uses its tables (see pg_locks): \
                                wait for that transaction, or end it";
        }
        failure
    })
}

/// Whether a daemon older than 0.5.0 owns the replica. It could not go on with the migrated schema,
/// as one of 0.5.0 can.
async fn is_used_by_older_daemon(sql: &Sql) -> Result<bool, Failure> {
    // Version 0.5.0 has added `comparisons`.
    if !has_table(sql, "progress").await? || has_table(sql, "comparisons").await? {
        return Ok(false);
    }
    let owner = "SELECT true FROM pg_catalog.pg_stat_activity a JOIN untorn.progress p
        ON a.pid = p.backend AND a.backend_start = p.backend_start";
    Ok(sql.shared_text(owner).await?.is_some())
}

/// Citus would create the functions at its workers too, which may not know untorn's role yet.
fn citus_propagation_sql(state: &str) -> String {
    format!(
        "SELECT pg_catalog.set_config('citus.enable_ddl_propagation', '{state}', true)
         FROM pg_catalog.pg_extension WHERE extname = 'citus'"
    )
}

/// Returns a condition: whether the schema has this table. Unlike `to_regclass`, it needs no
/// privilege on the schema.
#[must_use]
pub fn has_table_sql(name: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_catalog.pg_class
             JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
             WHERE nspname = 'untorn' AND relname = {})",
        literal(name)
    )
}

/// Whether the schema has this table.
pub async fn has_table(sql: &Sql, name: &str) -> Result<bool, Failure> {
    Ok(sql.shared_text(&format!("SELECT true WHERE {}", has_table_sql(name))).await?.is_some())
}

/// Whether the schema has this table, and the table has a row. `name` must need no quotes.
pub async fn has_rows(sql: &Sql, name: &str) -> Result<bool, Failure> {
    if !has_table(sql, name).await? {
        return Ok(false);
    }
    Ok(sql.shared_text(&format!("SELECT true FROM untorn.{name} LIMIT 1")).await?.is_some())
}
