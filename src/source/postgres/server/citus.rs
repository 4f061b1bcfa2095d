//! The requirements that a Citus node must meet before its distributed tables can be read.
//!
//! `untorn check --connect` reports all unmet requirements. A copy or a stream stops at the first.

use crate::postgres::decoding::gid::GidPattern;
use crate::postgres::tables::published::{self, PublishedRelation};
use crate::postgres::tables::rules::TableRules;
use std::ops::RangeInclusive;
use tokio_postgres::error::SqlState;
use untorn_pg_client::login::Session;
use untorn_pg_client::{Failure, Sql, citus_version, quote};

/// The major versions whose catalog and gid format are supported.
const VERSIONS: RangeInclusive<u32> = 12..=14;

/// Returns a row if Citus's own decoder is on, and the user may not switch back to pgoutput.
const OTHER_DECODER: &str =
    "SELECT FROM pg_catalog.current_setting('citus.enable_change_data_capture', true) AS capture
     WHERE capture = 'on'
         AND NOT pg_catalog.has_parameter_privilege('dynamic_library_path', 'SET')";

/// Lists what a publication lacks. Shards are created and dropped, so their entire schema must be
/// published.
const UNPUBLISHED: &str = include_str!("citus_unpublished.sql");

/// Restores the standard pgoutput. Citus's change data capture replaces it with a decoder that
/// hides `pg_dist_transaction`. If the user lacks the privilege to undo that, [`setup_errors`]
/// reports it.
pub async fn use_plain_decoder(session: &mut impl Session) -> Result<(), Failure> {
    let captures = "SELECT pg_catalog.current_setting('citus.enable_change_data_capture', true)";
    if session.query_value(captures).await?.as_deref() != Some("on") {
        return Ok(());
    }
    // Not `set_config`, which also requires the privilege to read the setting.
    match session.query_value("SET dynamic_library_path = '$libdir'").await {
        Err(failure) if failure.code != SqlState::INSUFFICIENT_PRIVILEGE.code() => Err(failure),
        _ => Ok(()),
    }
}

/// Returns the replicated distributed tables.
pub async fn replicated(
    sql: &mut Sql,
    publication: &str,
    rules: &TableRules,
) -> Result<Vec<PublishedRelation>, Failure> {
    if citus_version(sql).await?.is_none() {
        return Ok(Vec::new());
    }
    let mut tables = published::list(sql, publication, rules).await?;
    tables.retain(|PublishedRelation { relation, distributed, .. }| {
        distributed.is_some() && rules.name_of(&relation.namespace, &relation.name).is_some()
    });
    Ok(tables)
}

/// Returns why the distributed tables among these cannot be replicated: each cause with the SQL
/// that fixes it, if any.
pub async fn setup_errors(
    sql: &mut Sql,
    publication: &str,
    gids: &GidPattern,
    tables: &[PublishedRelation],
) -> Result<Vec<(String, String)>, Failure> {
    let tables: Vec<_> = tables.iter().filter_map(|table| table.distributed.as_deref()).collect();
    if tables.is_empty() {
        return Ok(Vec::new());
    }
    let mut causes =
        Vec::from_iter(unknown_version(&citus_version(sql).await?.unwrap_or_default()));
    causes.extend(tables.iter().filter_map(|table| table.missing_shard()));

    // These sample gids are two branches of one transaction.
    if gids.transaction("citus_0_1_2_3") != gids.transaction("citus_0_1_2_4") {
        causes.push(
            "source.gid_pattern does not group Citus's gids by transaction; remove it".into(),
        );
    }
    if !sql.query(OTHER_DECODER, &[]).await?.is_empty() {
        let cause = "citus.enable_change_data_capture hides which branches belong to a \
                     transaction; turn it off and restart the server, or grant the user SET ON \
                     PARAMETER dynamic_library_path";
        causes.push(cause.into());
    }

    let mut errors: Vec<_> = causes.into_iter().map(|cause| (cause, String::new())).collect();
    let schemas: Vec<&str> = tables.iter().map(|table| table.shell.namespace.as_str()).collect();
    errors.extend(unpublished(sql, publication, &schemas).await?);
    Ok(errors)
}

/// Returns the error message for an unsupported version, or `None` if it is supported.
fn unknown_version(version: &str) -> Option<String> {
    let major = version.split('.').next().and_then(|major| major.parse().ok());
    let (oldest, newest) = VERSIONS.into_inner();
    major.is_none_or(|major| !VERSIONS.contains(&major)).then(|| {
        format!(
            "Citus {version} is not supported: this version of untorn supports {oldest} to \
             {newest}; upgrade Citus or untorn, or exclude the distributed tables"
        )
    })
}

/// Returns a cause and its fix if the publication omits shards, Citus's metadata, or some kinds of
/// changes.
async fn unpublished(
    sql: &mut Sql,
    publication: &str,
    schemas: &[&str],
) -> Result<Option<(String, String)>, Failure> {
    let missing = sql.query(UNPUBLISHED, &[&publication, &schemas]).await?;
    let all_kinds = "SELECT FROM pg_catalog.pg_publication
        WHERE pubname = $1 AND pubinsert AND pubupdate AND pubdelete";
    let change = match missing.first().and_then(|row| row.get::<_, Option<&str>>("missing")) {
        Some(missing) => format!("ADD {missing}"),
        None if sql.query(all_kinds, &[&publication]).await?.is_empty() => {
            "SET (publish = 'insert, update, delete, truncate')".to_owned()
        }
        None => return Ok(None),
    };

    let cause = format!(
        "publication {publication:?} does not publish all changes to Citus's shards, placements \
         or transactions"
    );
    let alter = format!("ALTER PUBLICATION {} {change}", quote(publication));
    // Citus does not propagate this statement for its own tables to other nodes.
    Ok(Some((
        cause,
        format!("BEGIN; SET LOCAL citus.enable_ddl_propagation = off; {alter}; COMMIT;"),
    )))
}
