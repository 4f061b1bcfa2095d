//! Keeps the passwords that `untorn init` has copied, and their expiry, equal to the sources'.
//!
//! The daemon cannot read the replica's passwords. So `untorn init` records a *fingerprint* of each
//! source password that it knows the replica to have. A fingerprint is derived from the salt alone,
//! which the server sends to anybody who tries to log in.

use super::Secret;
use super::follow::attempt_request;
use serde_json::json;
use std::collections::BTreeMap;
use tracing::info;
use untorn_pg_client::{Failure, Sql, literal, own_schema, quote};

/// The fingerprints by unquoted role name. That of a role without a password is empty.
pub type Fingerprints = BTreeMap<String, String>;

const MAY_READ: &str = "SELECT true WHERE pg_catalog.has_column_privilege('pg_catalog.pg_authid', 'rolpassword', 'SELECT')";

/// The fingerprint of a row of `pg_authid`.
pub(super) const FINGERPRINT: &str = "coalesce(pg_catalog.left(pg_catalog.encode(pg_catalog.sha256(
    pg_catalog.textsend(pg_catalog.split_part(rolpassword, '$', 2))), 'hex'), 8), '')";

/// The fingerprint of every MD5 password, which has no salt.
const UNSALTED: &str = "e3b0c442";

/// A role's expiry, in a form that depends on no setting.
const EXPIRY: &str =
    "pg_catalog.to_json(coalesce(rolvaliduntil, 'infinity') AT TIME ZONE 'UTC') #>> '{}'";

const HASH: &str = "SELECT pg_catalog.sum(pg_catalog.hashtextextended(
        (rolname, rolpassword, rolvaliduntil)::text, 0))::text AS hash
    FROM pg_catalog.pg_authid WHERE rolcanlogin";

/// The password of a role that can log in.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Password {
    fingerprint: String,
    /// What the server stores instead of the password.
    verifier: Option<Secret>,
    expiry: String,
}

/// The passwords by unquoted role name.
pub(crate) type Passwords = BTreeMap<String, Password>;

/// Returns a text that changes with the result of [`read_all`].
pub(crate) async fn hash(sql: &Sql) -> Result<Option<String>, Failure> {
    let rows = sql.query_cached(HASH, &[]).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    Ok(row.try_get("hash")?)
}

/// Reads a server's passwords, which the session must be allowed to.
pub(crate) async fn read_all(sql: &Sql) -> Result<Passwords, Failure> {
    let query = format!(
        "SELECT rolname::text AS role, {FINGERPRINT} AS fingerprint, rolpassword AS verifier,
             {EXPIRY} AS expiry
         FROM pg_catalog.pg_authid WHERE rolcanlogin"
    );
    let mut passwords = Passwords::new();
    for row in sql.query_typed(&query, &[]).await? {
        let password = Password {
            fingerprint: row.try_get("fingerprint")?,
            verifier: row.try_get::<_, Option<String>>("verifier")?.map(Secret),
            expiry: row.try_get("expiry")?,
        };
        passwords.insert(row.try_get("role")?, password);
    }
    Ok(passwords)
}

/// Replaces the replica's recorded passwords that a source has changed, in the open transaction. A
/// password that cannot be replaced keeps its record, and so is reported as a gap.
pub(super) async fn follow(sql: &mut Sql, at_source: &Passwords) -> Result<(), Failure> {
    if at_source.is_empty() || !own_schema::has_table(sql, "logins").await? {
        return Ok(());
    }
    let copied = format!(
        "SELECT role, fingerprint, {EXPIRY} AS expiry
         FROM untorn.logins JOIN pg_catalog.pg_roles ON rolname = role
         WHERE fingerprint <> '' AND rolcanlogin"
    );
    for row in sql.query_typed(&copied, &[]).await? {
        let role: String = row.try_get("role")?;
        let recorded: &str = row.try_get("fingerprint")?;
        let known_expiry: &str = row.try_get("expiry")?;
        let Some(Password { fingerprint, verifier, expiry }) = at_source.get(&role) else {
            continue;
        };
        let has_changed = fingerprint != recorded || expiry != known_expiry;
        if !has_changed && fingerprint != UNSALTED {
            continue;
        }

        let verifier = verifier.as_ref().map(|verifier| &verifier.0);
        let details = json!({ "replaces": recorded, "verifier": verifier, "expiry": expiry });
        let result = attempt_request(sql, &format!("PASSWORD {details}"), &quote(&role)).await?;
        if result.is_ok() && has_changed {
            info!(parent: None, role, "changed a password or its expiry at the replica");
            sql.text(&record_sql(&[(role, fingerprint.clone())].into())).await?;
        }
    }
    Ok(())
}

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
    let query =
        format!("SELECT rolname, {FINGERPRINT} FROM pg_catalog.pg_authid WHERE rolcanlogin");
    read(sql, &query).await.map(Some)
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
