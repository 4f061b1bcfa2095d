//! Checks which changes and tables are published, and whether each table can be copied and its rows
//! identified.

use super::Findings;
use crate::postgres::tables::privileges;
use crate::postgres::tables::published::{self, PublishedRelation};
use crate::postgres::tables::rules::TableRules;
use untorn_pg_client::{Failure, Sql, Target, quote};

/// The maximum number of table names in a summary.
const SUMMARY_TABLES_MAX: usize = 10;

/// Warns of a publication that omits some kinds of changes, which makes the replica diverge, or
/// that has no tables.
pub(super) async fn check_publication(
    sql: &mut Sql,
    publication: &str,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let query = "SELECT FROM pg_catalog.pg_publication
         WHERE pubname = $1 AND NOT (pubinsert AND pubupdate AND pubdelete AND pubtruncate)";
    if !sql.query(query, &[&publication]).await?.is_empty() {
        let set = format!(
            "ALTER PUBLICATION {} SET (publish = 'insert, update, delete, truncate');",
            quote(publication)
        );
        findings.warning(format!("publication {publication:?} omits some kinds of changes"), set);
    }

    // An empty publication `FOR ALL TABLES` is fine, because it covers future tables.
    let query = "SELECT FROM pg_catalog.pg_publication p WHERE pubname = $1 AND NOT puballtables
         AND NOT EXISTS (SELECT FROM pg_catalog.pg_publication_tables t
             WHERE t.pubname = p.pubname)";
    if !sql.query(query, &[&publication]).await?.is_empty() {
        let add = format!("ALTER PUBLICATION {} ADD TABLES IN SCHEMA public;", quote(publication));
        findings.warning(format!("publication {publication:?} publishes no tables"), add);
    }
    Ok(())
}

/// Retains only the replicated tables. Warns of rules that match no table, which are probably
/// misspelled.
pub(super) fn apply_rules(
    published: &mut Vec<PublishedRelation>,
    rules: &TableRules,
    findings: &mut Findings,
) {
    let names: Vec<(&str, &str)> = published
        .iter()
        .map(|table| (table.relation.namespace.as_str(), table.relation.name.as_str()))
        .collect();
    for (key, rule) in rules.unused(&names) {
        findings.warning(format!("`{key}` has {rule:?}, which matches no published table"), "");
    }
    if let Err(clash) = published::retain_replicated(published, rules) {
        findings.error(clash.to_string(), "");
    }
}

/// Returns a human-readable list of the tables.
pub(super) fn list(tables: &[PublishedRelation]) -> String {
    let names = tables
        .iter()
        .take(SUMMARY_TABLES_MAX)
        .map(|table| table.relation.quoted())
        .collect::<Vec<_>>()
        .join(", ");
    match tables.len() {
        0 => "no tables".to_owned(),
        1 => format!("1 table: {names}"),
        count if count > SUMMARY_TABLES_MAX => format!("{count} tables: {names}, …"),
        count => format!("{count} tables: {names}"),
    }
}

/// Checks that the tables can be copied and their rows identified.
pub(super) async fn check(
    sql: &mut Sql,
    target: &Target,
    publication: &str,
    tables: &[PublishedRelation],
    findings: &mut Findings,
) -> Result<(), Failure> {
    let privileges = privileges::load(sql, tables).await?;
    for table in tables {
        // A table that has since been dropped need not be copied.
        if let Some(privileges) = privileges.get(&table.relation.id) {
            for (text, grant) in privileges.missing(target, table) {
                findings.error(text, grant);
                findings.unreadable_tables += 1;
            }
            check_identity(sql, publication, table, findings).await?;
        }
    }
    Ok(())
}

/// Checks how updates and deletes identify the table's rows.
async fn check_identity(
    sql: &mut Sql,
    publication: &str,
    table: &PublishedRelation,
    findings: &mut Findings,
) -> Result<(), Failure> {
    let relation = &table.relation;
    let name = relation.quoted();
    let keyless = !relation.columns.iter().any(|column| column.key);
    let published: Vec<&str> = relation.columns.iter().map(|column| column.name.as_str()).collect();
    let generated = include_str!("unpublished_generated.sql");

    // The server may send changes whose row untorn cannot identify. That is an error only if
    // updates or deletes are published.
    if let Some(problem) = &relation.unreadable {
        let changes =
            "SELECT FROM pg_catalog.pg_publication WHERE pubname = $1 AND (pubupdate OR pubdelete)";
        let cause = &problem.message;
        let fix = problem.sql.clone().unwrap_or_default();
        if sql.query(changes, &[&publication]).await?.is_empty() {
            let text =
                format!("table {name} has no published key: {cause}; duplicate rows are kept");
            findings.warning(text, "");
        } else {
            let text = format!(
                "the first UPDATE or DELETE of table {name} will stop the stream, because its row \
                 cannot be identified: {cause}"
            );
            findings.error(text, fix);
        }
        return Ok(());
    }

    // The remaining cases do not stop the stream, so they are warnings. In `replident`, `f` stands
    // for FULL and `n` for NOTHING.
    if relation.replident == b'f'
        && !sql.query(generated, &[&relation.id, &published, &publication]).await?.is_empty()
    {
        let text = format!(
            "table {name} has REPLICA IDENTITY FULL and generated columns that are not \
             published: the server rejects its updates and deletes"
        );
        let key = format!("ALTER TABLE {name} REPLICA IDENTITY DEFAULT;");
        findings.warning(text, if keyless { suggest_key(sql, table).await? } else { key });
        return Ok(());
    }
    match relation.replident {
        b'f' if keyless => findings.advice(
            format!(
                "table {name} has no primary key: its rows are matched by all columns, which is \
                 slower, and more kinds of migration copy it again"
            ),
            suggest_key(sql, table).await?,
        ),
        b'n' => findings.warning(
            format!(
                "table {name} has REPLICA IDENTITY NOTHING: the server rejects its updates and \
                 deletes"
            ),
            format!("ALTER TABLE {name} REPLICA IDENTITY DEFAULT;"),
        ),
        _ if keyless => findings.warning(
            format!("table {name} has no primary key: the server rejects its updates and deletes"),
            format!(
                "{}\nALTER TABLE {name} REPLICA IDENTITY FULL; -- or this, where rows may be \
                 identical",
                suggest_key(sql, table).await?
            ),
        ),
        _ => {}
    }
    Ok(())
}

/// Returns SQL that gives the table a key: an existing unique index as its replica identity, or a
/// new primary key column.
async fn suggest_key(sql: &mut Sql, table: &PublishedRelation) -> Result<String, Failure> {
    let name = table.relation.quoted();
    let query = include_str!("identity_index.sql");
    Ok(match sql.query(query, &[&table.relation.id]).await?.first() {
        Some(row) => {
            format!(
                "ALTER TABLE {name} REPLICA IDENTITY USING INDEX {};",
                quote(row.get("relname"))
            )
        }
        // Citus refuses a key without the distribution column.
        None if table.distributed.is_some() => String::new(),
        // A sequence would give out the same keys on every shard, and their rows would overlap.
        None => format!(
            "ALTER TABLE {name} ADD COLUMN row_id uuid PRIMARY KEY DEFAULT gen_random_uuid();"
        ),
    })
}
