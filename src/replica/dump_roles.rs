//! Lets the application's owners run `pg_dump`, which fails unless they can read untorn's own tables too.
//!
//! Some of those contain replicated values. So only an owner who can read every row of every other table
//! gets the privilege, and loses it when that changes. Nobody else could dump the database anyway.

use untorn_pg_client::{Failure, Sql};

/// A fingerprint of the roles, their memberships and the databases' owners.
pub(crate) const VERSION: &str = "
    SELECT pg_catalog.sum(pg_catalog.hashtextextended(entry, 0)) FROM (
        SELECT m::text FROM pg_catalog.pg_auth_members m
        UNION ALL SELECT (oid, rolname, rolsuper, rolinherit, rolbypassrls)::text FROM pg_catalog.pg_roles
        UNION ALL SELECT (oid, datdba)::text FROM pg_catalog.pg_database) AS entries (entry)";

/// Updates the privileges, in the open transaction. Returns a warning if that fails, because neither
/// replication nor a promotion depends on it.
pub(crate) async fn update(sql: &mut Sql) -> Result<Option<String>, Failure> {
    let Err(failure) = sql.attempt(include_str!("dump_roles.sql")).await? else { return Ok(None) };
    Ok(Some(format!(
        "could not update the owners' privileges on schema untorn, so pg_dump may need \
         --exclude-schema=untorn: {}",
        failure.message
    )))
}
