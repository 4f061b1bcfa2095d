//! Copies the sources' large objects with their OIDs, owners and privileges, for a promotion.
//!
//! `ALTER LARGE OBJECT` and `lo_unlink` lock their object until the commit, and a transaction has
//! room for only a few thousand locks. So objects are created as their owners, and a former
//! primary's old versions are deleted beforehand, in small transactions.

use super::Session;
use super::unsent::{Mode, Obstacle, Source};
use crate::limits::{LARGE_OBJECT_PAGES_AT_ONCE, LARGE_OBJECTS_AT_ONCE};
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::own_schema;
use untorn_pg_client::{Failure, Sql, literal, quote};

const EXISTING: &str = "SELECT oid, pg_catalog.pg_has_role(lomowner, 'USAGE') AS may_delete
    FROM pg_catalog.pg_largeobject_metadata";

/// Returns a row if the role $1 exists, with whether the session can create its objects.
const OWNER: &str = "
    SELECT pg_catalog.pg_has_role(oid, 'USAGE') AND pg_catalog.pg_has_role(oid,
        CASE WHEN pg_catalog.current_setting('server_version_num')::int < 160000
        THEN 'MEMBER' ELSE 'SET' END) AS may_act
    FROM pg_catalog.pg_roles WHERE rolname = $1";

const CREATE: &str =
    "SELECT pg_catalog.count(pg_catalog.lo_create(oid)) FROM pg_catalog.unnest($1::oid[]) AS oid";
const DELETE: &str =
    "SELECT pg_catalog.count(pg_catalog.lo_unlink(oid)) FROM pg_catalog.unnest($1::oid[]) AS oid";
const WRITE: &str = "SELECT pg_catalog.count(pg_catalog.lo_put(loid, start, data))
    FROM ROWS FROM (pg_catalog.unnest($1::oid[]), pg_catalog.unnest($2::int8[]),
        pg_catalog.unnest($3::bytea[])) AS pages (loid, start, data)";

/// Large objects with the same owner and privileges.
struct Group {
    oids: Vec<u32>,
    /// The role that creates them, or `None` for untorn's.
    creator: Option<String>,
    /// Statements in which `%s` stands for an OID.
    grants: Vec<String>,
}

/// Creates the sources' large objects in the session's open transaction.
pub(super) async fn copy(
    session: &mut Session<'_>,
    sources: &mut [Source<'_>],
    mode: Mode,
    warnings: &mut Vec<String>,
) -> Result<(), Obstacle> {
    let mut groups = Vec::new();
    let mut holders = BTreeMap::new();
    for source in sources.iter_mut().filter(|source| source.data.has_large_objects) {
        let data = source.data;
        for group in plan(source, session, warnings).await? {
            for &oid in &group.oids {
                if let Some(other) = holders.insert(oid, &data.server) {
                    return Err(Obstacle::Refused(format!(
                        "both {other} and {} have one with the OID {oid}; store them as bytea",
                        data.server
                    )));
                }
            }
            groups.push(group);
        }
    }
    let outdated = outdated(session, &holders.into_keys().collect(), warnings).await?;
    if mode == Mode::Check {
        return Ok(());
    }

    if !outdated.is_empty() {
        let mut sql = session.target.sql_with(&[]).await?;
        for oids in outdated.chunks(LARGE_OBJECTS_AT_ONCE) {
            sql.query(DELETE, &[&oids]).await?;
        }
    }
    for group in &groups {
        create(&mut session.sql, group).await?;
    }
    for source in sources.iter_mut().filter(|source| source.data.has_large_objects) {
        transfer(&mut source.sql, &mut session.sql).await?;
    }
    Ok(())
}

/// Reads a source's large objects, and decides who creates them.
async fn plan(
    source: &mut Source<'_>,
    session: &mut Session<'_>,
    warnings: &mut Vec<String>,
) -> Result<Vec<Group>, Obstacle> {
    let lacking_role = "SELECT pg_catalog.quote_ident(current_user)
        WHERE NOT pg_catalog.has_table_privilege('pg_catalog.pg_largeobject', 'SELECT')";
    if let Some(reader) = source.sql.text(lacking_role).await? {
        return Err(Obstacle::Refused(format!(
            "untorn may not read them; run GRANT pg_read_all_data TO {reader} at {}",
            source.data.server
        )));
    }

    let writer = session.target.user();
    let mut groups = Vec::new();
    for row in source.sql.query(include_str!("large_objects.sql"), &[&writer]).await? {
        let mut group =
            Group { oids: row.get("oids"), creator: row.get("owner"), grants: row.get("grants") };
        if let Some(owner) = group.creator.clone() {
            let role = quote(&owner);
            let Some(found) = session.sql.query(OWNER, &[&owner]).await?.pop() else {
                return Err(Obstacle::Refused(format!(
                    "their owner is missing; run CREATE ROLE {role} at the replica"
                )));
            };
            if !found.get::<_, bool>("may_act") {
                warnings.push(format!(
                    "{role} can read and write its large objects, but cannot delete them until an \
                     administrator runs ALTER LARGE OBJECT … OWNER TO {role}"
                ));
                group.creator = None;
                let grantee = role.replace('%', "%%");
                group.grants.push(format!("GRANT ALL ON LARGE OBJECT %s TO {grantee}"));
            }
        }
        groups.push(group);
    }
    Ok(groups)
}

/// Returns those of these OIDs that the replica has from its time as the primary.
async fn outdated(
    session: &mut Session<'_>,
    oids: &BTreeSet<u32>,
    warnings: &mut Vec<String>,
) -> Result<Vec<u32>, Obstacle> {
    let sql = &mut session.sql;
    let was_primary = own_schema::has_table(sql, "direction").await?
        && sql.text("SELECT true FROM untorn.direction WHERE reversals > 0").await?.is_some();
    let existing = sql.query(EXISTING, &[]).await?;
    let mut outdated = Vec::new();
    for row in &existing {
        let oid: u32 = row.get("oid");
        if !oids.contains(&oid) {
            continue;
        }
        if !was_primary || !row.get::<_, bool>("may_delete") {
            return Err(Obstacle::Refused(format!(
                "the replica has one with the OID {oid}, which untorn may not replace; delete \
                 such objects there, as with SELECT lo_unlink({oid})"
            )));
        }
        outdated.push(oid);
    }

    // They may have been deleted since, but may also be the only copies, as after a failover.
    if was_primary && existing.len() > outdated.len() {
        let count = existing.len() - outdated.len();
        warnings.push(format!(
            "large objects that only the new primary has: {count}; vacuumlo deletes unused ones"
        ));
    }
    Ok(outdated)
}

async fn create(sql: &mut Sql, Group { oids, creator, grants }: &Group) -> Result<(), Failure> {
    if let Some(role) = creator {
        sql.text(&format!("SET LOCAL ROLE {}", quote(role))).await?;
    }
    for oids in oids.chunks(LARGE_OBJECTS_AT_ONCE) {
        sql.query(CREATE, &[&oids]).await?;
        for grant in grants {
            let list = Vec::from_iter(oids.iter().map(u32::to_string)).join(", ");
            let block =
                format!("BEGIN EXECUTE pg_catalog.format({}, '{list}'); END", literal(grant));
            sql.text(&format!("DO {}", literal(&block))).await?;
        }
    }
    sql.text("SET LOCAL ROLE NONE").await.map(drop)
}

/// Copies the pages that exist, so that a sparse object stays sparse.
async fn transfer(source: &mut Sql, replica: &mut Sql) -> Result<(), Failure> {
    let query = include_str!("large_object_pages.sql");
    let mut last_oid = 0_u32;
    let mut last_page = -1_i32;
    loop {
        let pages = source
            .query_cached(query, &[&last_oid, &last_page, &LARGE_OBJECT_PAGES_AT_ONCE])
            .await?;
        let Some(last) = pages.last() else { return Ok(()) };
        last_oid = last.try_get("loid")?;
        last_page = last.try_get("pageno")?;

        let oids: Vec<u32> = pages.iter().map(|page| page.get("loid")).collect();
        let starts: Vec<i64> = pages.iter().map(|page| page.get("start")).collect();
        let data: Vec<&[u8]> = pages.iter().map(|page| page.get("data")).collect();
        replica.query_cached(WRITE, &[&oids, &starts, &data]).await?;
    }
}
