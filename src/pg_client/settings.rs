//! The settings that every session sets, regardless of role, database or server defaults: all those
//! that affect the text form of a value or the behavior of untorn's statements. A source's
//! expressions run under [`crate::source_settings`] instead.

use super::abandon::CONNECTION_CHECK;
use super::error::Failure;
use super::limits::{BRIEF_LOCK_TIMEOUT_MS, CONNECTION_CHECK_INTERVAL};
use super::literal;
use super::sql::Sql;
use sha2::{Digest, Sha256};
use untorn_core::pg_text::scalar::hex;

/// The settings for sources and replicas and for both kinds of session, so that copied, streamed
/// and written rows have the same text form. Settings that a server's version does not have are
/// skipped.
const COMMON: [(&str, &str); 22] = [
    // A fixed format for money: another locale reads 12,50 as 1250, without an error.
    ("lc_monetary", "C"),
    ("array_nulls", "on"),
    ("xmloption", "content"),
    ("datestyle", "ISO, MDY"),
    ("intervalstyle", "postgres"),
    ("timezone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    // Standard SQL syntax and semantics.
    ("standard_conforming_strings", "on"),
    ("transform_null_equals", "off"),
    ("quote_all_identifiers", "off"),
    // Each statement sees what was committed before it, and never waits for a safe snapshot.
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_deferrable", "off"),
    // Warnings carry information that is needed to read a stream.
    ("client_min_messages", "notice"),
    ("exit_on_error", "off"),
    // The cost estimates of catalog queries are high enough to trigger JIT compilation, which takes
    // far longer than the queries themselves.
    ("jit", "off"),
    // Otherwise a GIN index scan may return only some of the matching rows.
    ("gin_fuzzy_search_limit", "0"),
    // A copy may take hours, in one transaction that sometimes waits for the replica. Code that
    // waits for a lock sets its own timeout.
    ("lock_timeout", "0"),
    ("statement_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("transaction_timeout", "0"),
];

/// Returns the value that every session has for a setting, if there is one.
#[must_use]
pub fn fixed(setting: &str) -> Option<&'static str> {
    COMMON.iter().find(|(name, _)| name.eq_ignore_ascii_case(setting)).map(|(_, value)| *value)
}

/// Returns the SHA-256 digest of a setting's value, in hexadecimal.
#[must_use]
pub fn digest(value: &str) -> String {
    hex(&Sha256::digest(value))
}

/// Text is exchanged as UTF-8, except with a `SQL_ASCII` database, which accepts any bytes and
/// returns them unchanged.
const ENCODING: &str = "CASE pg_catalog.current_setting('server_encoding') WHEN 'SQL_ASCII' THEN \
     'SQL_ASCII' ELSE 'UTF8' END";

/// Whether the server can check its client's connection. On other platforms, such as Windows, it
/// rejects any interval but zero.
const HAS_CONNECTION_CHECK: &str = "pg_catalog.version() ~ 'linux|darwin|bsd'";

/// Makes values that name a table, type or function (`regclass` and similar) schema-qualified,
/// because the search path may differ on another server.
pub const QUALIFIED_NAMES: (&str, &str) = ("search_path", "");

/// Lets a session with [`QUALIFIED_NAMES`] compare these columns of a table, by adding the schemas
/// of their types to the search path: an extension's types have their operators in the extension's
/// schema.
pub async fn add_operator_schemas(
    sql: &mut Sql,
    table: &str,
    columns: &[&str],
) -> Result<(), Failure> {
    sql.query(include_str!("operator_schemas.sql"), &[&table, &columns]).await?;
    Ok(())
}

/// Ends the transaction of a session with [`QUALIFIED_NAMES`], and undoes
/// [`add_operator_schemas`], so that the session can read another table.
pub async fn finish_read(sql: &mut Sql) -> Result<(), Failure> {
    let (name, value) = QUALIFIED_NAMES;
    let restore = format!("SELECT pg_catalog.set_config('{name}', {}, false)", literal(value));
    sql.text(&format!("COMMIT; {restore}")).await.map(drop)
}

/// Builds the statement that applies all these settings, and `overrides`, which take precedence.
#[must_use]
pub fn statement(overrides: &[(&str, &str)]) -> String {
    let is_overridden = |name: &str| overrides.iter().any(|(more, _)| *more == name);
    let all = COMMON.iter().filter(|(name, _)| !is_overridden(name)).chain(overrides);
    let mut rows: Vec<String> =
        all.map(|(name, value)| format!("('{name}', {})", literal(value))).collect();
    if !is_overridden(CONNECTION_CHECK) {
        rows.push(format!(
            "('{CONNECTION_CHECK}',
              CASE WHEN {HAS_CONNECTION_CHECK} THEN '{CONNECTION_CHECK_INTERVAL}' ELSE '0' END)"
        ));
    }
    // A setting that already has the value is set too, or a reload of the server's configuration
    // would change it.
    // Request English messages if the role may set that, both for users and for the code that
    // parses them.
    format!(
        "SELECT pg_catalog.set_config(name, value, false) FROM (VALUES {}) AS s (name, value)
         WHERE pg_catalog.current_setting(name, true) IS NOT NULL
         UNION ALL SELECT pg_catalog.set_config('client_encoding', {ENCODING}, false)
         UNION ALL SELECT pg_catalog.set_config('lc_messages', 'C', false)
         WHERE pg_catalog.current_setting('is_superuser') = 'on'",
        rows.join(", ")
    )
}

/// A statement that keeps triggers and foreign keys from firing. On some hosted services, a role
/// cannot set `session_replication_role`, but can have it as a default. The statement then does
/// nothing.
pub const ACT_AS_REPLICA: &str =
    "SELECT pg_catalog.set_config('session_replication_role', 'replica', false)
    WHERE pg_catalog.has_parameter_privilege('session_replication_role', 'SET')
        OR pg_catalog.current_setting('session_replication_role') <> 'replica'";

/// A setting with which a session overrides the timeout of [`briefly`].
pub const DDL_LOCK_TIMEOUT: &str = "untorn.ddl_lock_timeout";

/// Prefixes DDL with a short `lock_timeout`. The timeout applies to the rest of the transaction,
/// because any later wait would also delay the readers that the DDL's locks block.
///
/// The prefix also forces a flush of the statistics, so that catalog watchers see the DDL as soon
/// as it has committed.
#[must_use]
pub fn briefly(statements: &str) -> String {
    format!(
        "SELECT pg_catalog.set_config('lock_timeout',
            coalesce(nullif(pg_catalog.current_setting('{DDL_LOCK_TIMEOUT}', true), ''),
                 '{BRIEF_LOCK_TIMEOUT_MS}'), true),
            pg_catalog.pg_stat_force_next_flush();
         {statements}"
    )
}

/// The `application_name` of the sessions of `untorn switchover`. A switchover ignores these
/// sessions when it waits for clients.
pub const SWITCHOVER_NAME: &str = "untorn switchover";
