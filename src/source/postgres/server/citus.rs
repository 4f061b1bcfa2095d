//! What a node of a Citus cluster needs before its distributed tables can be read.

use crate::postgres::login::Session;
use crate::postgres::{Failure, Sql, citus_version, quote};
use crate::source::postgres::decoding::gid::GidPattern;
use crate::source::postgres::tables::relation::{self, PublishedRelation};
use crate::source::postgres::tables::rules::TableRules;
use std::ops::RangeInclusive;

/// The major versions whose catalog and gids are known.
const VERSIONS: RangeInclusive<u32> = 12..=14;

const OTHER_DECODER: &str =
    "SELECT FROM pg_catalog.current_setting('citus.enable_change_data_capture', true) AS capture
     WHERE capture = 'on' AND NOT pg_catalog.has_parameter_privilege('dynamic_library_path', 'SET')";

/// What a publication lacks. Shards come and go, so only their whole schema will do.
const UNPUBLISHED: &str = "
    SELECT pg_catalog.string_agg(lacks, ', ' ORDER BY lacks) FROM pg_catalog.pg_publication p, LATERAL (
        SELECT pg_catalog.format('TABLES IN SCHEMA %I', n.nspname) FROM pg_catalog.pg_namespace n
        WHERE n.nspname = ANY ($2) AND NOT EXISTS (
            SELECT FROM pg_catalog.pg_publication_namespace WHERE pnpubid = p.oid AND pnnspid = n.oid)
        UNION ALL SELECT 'TABLE ' || own FROM (VALUES ('pg_dist_placement'), ('pg_dist_transaction')) AS t (own)
        WHERE NOT EXISTS (
            SELECT FROM pg_catalog.pg_publication_rel WHERE prpubid = p.oid AND prrelid = own::regclass AND prqual IS NULL)
    ) AS l (lacks)
    WHERE p.pubname = $1 AND NOT p.puballtables";

/// Citus's change data capture puts its own decoder in pgoutput's place, which hides `pg_dist_transaction`. Without the right to
/// undo that, [`faults`] says so.
///
/// # Errors
/// What the server said.
pub async fn use_plain_decoder(session: &mut impl Session) -> Result<(), Failure> {
    let captures = "SELECT pg_catalog.current_setting('citus.enable_change_data_capture', true)";
    if session.ask(captures).await?.as_deref() != Some("on") {
        return Ok(());
    }
    // Not by set_config, which also needs the right to read it.
    match session.ask("SET dynamic_library_path = '$libdir'").await {
        Err(failure) if failure.code != "42501" => Err(failure),
        _ => Ok(()),
    }
}

/// The distributed tables that are replicated.
///
/// # Errors
/// What the server said.
pub async fn replicated(
    sql: &mut Sql,
    publication: &str,
    rules: &TableRules,
) -> Result<Vec<PublishedRelation>, Failure> {
    if citus_version(sql).await?.is_none() {
        return Ok(Vec::new());
    }
    let mut tables = relation::published(sql, publication).await?;
    tables.retain(|PublishedRelation { relation, distributed, .. }| {
        distributed.is_some() && rules.name_of(&relation.namespace, &relation.name).is_some()
    });
    Ok(tables)
}

/// Why the distributed ones among these tables cannot be replicated: each cause with the SQL that mends it, if any does.
///
/// # Errors
/// What the server said.
pub async fn faults(
    sql: &mut Sql,
    publication: &str,
    gids: &GidPattern,
    tables: &[PublishedRelation],
) -> Result<Vec<(String, String)>, Failure> {
    let tables: Vec<_> = tables.iter().filter_map(|table| table.distributed.as_deref()).collect();
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let mut causes = Vec::from_iter(unknown_version(&citus_version(sql).await?.unwrap_or_default()));
    causes.extend(tables.iter().filter_map(|table| table.missing_shard()));
    if gids.transaction("citus_0_1_2_3") != gids.transaction("citus_0_1_2_4") {
        causes.push("source.gid_pattern does not join the gids of Citus; remove it".into());
    }
    if !sql.query(OTHER_DECODER, &[]).await?.is_empty() {
        let cause = "citus.enable_change_data_capture hides which parts make a transaction; turn it off and restart the server, \
                     or grant the user SET ON PARAMETER dynamic_library_path";
        causes.push(cause.into());
    }
    let mut faults: Vec<_> = causes.into_iter().map(|cause| (cause, String::new())).collect();
    let schemas: Vec<&str> = tables.iter().map(|table| table.shell.namespace.as_str()).collect();
    faults.extend(unpublished(sql, publication, &schemas).await?);
    Ok(faults)
}

fn unknown_version(version: &str) -> Option<String> {
    let major = version.split('.').next().and_then(|major| major.parse().ok());
    let (oldest, newest) = VERSIONS.into_inner();
    major.is_none_or(|major| !VERSIONS.contains(&major)).then(|| {
        format!(
            "its Citus is of version {version}, and this untorn knows {oldest} to {newest}; upgrade the older of the two, or \
             exclude the distributed tables"
        )
    })
}

async fn unpublished(sql: &mut Sql, publication: &str, schemas: &[&str]) -> Result<Option<(String, String)>, Failure> {
    let lacks = sql.query(UNPUBLISHED, &[&publication, &schemas]).await?;
    let all_kinds =
        "SELECT FROM pg_catalog.pg_publication WHERE pubname = $1 AND pubinsert AND pubupdate AND pubdelete";
    let change = match lacks.first().and_then(|row| row.get::<_, Option<&str>>(0)) {
        Some(lacks) => format!("ADD {lacks}"),
        None if sql.query(all_kinds, &[&publication]).await?.is_empty() => {
            "SET (publish = 'insert, update, delete, truncate')".to_owned()
        }
        None => return Ok(None),
    };
    let cause = format!("publication {publication:?} lacks changes of Citus's shards, placements or transactions");
    let alter = format!("ALTER PUBLICATION {} {change}", quote(publication));
    // Citus does not pass its own tables on to other nodes.
    Ok(Some((cause, format!("BEGIN; SET LOCAL citus.enable_ddl_propagation = off; {alter}; COMMIT;"))))
}
