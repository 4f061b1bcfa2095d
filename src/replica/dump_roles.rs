//! Lets the application's owners run `pg_dump`, which fails unless they can read untorn's own tables too.
//!
//! Some of those contain replicated values. So only an owner who can read every row of every other table
//! gets the privilege, and loses it when that changes. Nobody else could dump the database anyway.

use untorn_pg_client::{Failure, Sql};

/// Updates the privileges, in the open transaction or in one of its own.
pub(crate) async fn update(sql: &mut Sql) -> Result<(), Failure> {
    sql.text(include_str!("dump_roles.sql")).await.map(drop)
}
