//! Tells whether a replica's logins still have the sources' passwords.
//!
//! The daemon cannot read the replica's passwords. So `untorn init` records a *fingerprint* of each
//! source password that it knows the replica to have. A fingerprint is derived from the salt alone,
//! which the server sends to anybody who tries to log in.

use std::collections::BTreeMap;
use untorn_pg_client::{Failure, Sql, literal, own_schema};

/// The fingerprints by unquoted role name. That of a role without a password is empty.
pub type Fingerprints = BTreeMap<String, String>;

const MAY_READ: &str = "SELECT true WHERE pg_catalog.has_column_privilege('pg_catalog.pg_authid', 'rolpassword', 'SELECT')";

const ACTUAL: &str = "SELECT rolname, coalesce(pg_catalog.left(pg_catalog.encode(pg_catalog.sha256(
        pg_catalog.textsend(pg_catalog.split_part(rolpassword, '$', 2))), 'hex'), 8), '')
    FROM pg_catalog.pg_authid WHERE rolcanlogin";

async fn read(sql: &Sql, query: &str) -> Result<Fingerprints, Failure> {
    let pair = |row: Vec<Option<String>>| match <[_; 2]>::try_from(row) {
        Ok([role, fingerprint]) => role.zip(fingerprint),
        Err(_) => None,
    };
    Ok(sql.rows(query).await?.into_iter().filter_map(pair).collect())
}

/// Returns a server's own fingerprints, or `None` if this role may not read them.
pub async fn actual(sql: &Sql) -> Result<Option<Fingerprints>, Failure> {
    if sql.shared_text(MAY_READ).await?.is_none() {
        return Ok(None);
    }
    read(sql, ACTUAL).await.map(Some)
}

/// Returns what `untorn init` has recorded at a replica, or `None` if the replica was set up by
/// hand or before version 0.4.0.
pub async fn recorded(sql: &Sql) -> Result<Option<Fingerprints>, Failure> {
    if !own_schema::has_table(sql, "logins").await? {
        return Ok(None);
    }
    read(sql, "TABLE untorn.logins").await.map(Some)
}

/// `writer` must need no quotes.
#[must_use]
pub fn create_sql(writer: &str) -> String {
    format!(
        "CREATE TABLE untorn.logins (role text PRIMARY KEY, fingerprint text NOT NULL);\n\
         ALTER TABLE untorn.logins OWNER TO {writer};\n\
         GRANT SELECT ON untorn.logins TO PUBLIC;"
    )
}

/// There must be at least one fingerprint.
#[must_use]
pub fn record_sql(fingerprints: &Fingerprints) -> String {
    let row =
        |(role, value): (&String, &String)| format!("({}, {})", literal(role), literal(value));
    format!(
        "INSERT INTO untorn.logins VALUES {} \
         ON CONFLICT (role) DO UPDATE SET fingerprint = excluded.fingerprint;",
        Vec::from_iter(fingerprints.iter().map(row)).join(", ")
    )
}
