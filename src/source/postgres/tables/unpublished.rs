//! Determines why tables have left the publication.

use super::rules::TableRules;
use std::collections::BTreeMap;
use untorn_api::source::tables::Absence;
use untorn_core::problem::{Kind, Server, command};
use untorn_core::record::{split_table_name, table_name};
use untorn_pg_client::{Failure, Sql, quote};

/// The tables with the names $2, or all, and whether its rows are sent: under its own name, that of its root, or those of
/// its partitions.
const TABLES: &str = "
    WITH published AS MATERIALIZED (SELECT relid FROM pg_catalog.pg_get_publication_tables($1)),
    above AS MATERIALIZED (SELECT a.relid::oid FROM published p, pg_catalog.pg_partition_ancestors(p.relid) a)
    SELECT n.nspname::text, c.relname::text, c.relpersistence = 'u',
           c.oid IN (SELECT relid FROM published) OR c.oid IN (SELECT relid FROM above) OR c.relispartition AND EXISTS (
               SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) a WHERE a.relid::oid IN (SELECT relid FROM published)),
           b.puballtables OR EXISTS (SELECT FROM pg_catalog.pg_publication_namespace s WHERE pnpubid = b.oid AND pnnspid = n.oid),
           c.relkind = 'p'
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace, pg_catalog.pg_publication b
    WHERE b.pubname = $1 AND c.oid >= 16384 AND c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
        AND ($2::text[] IS NULL OR c.relname = ANY ($2))";

/// Returns the reason for each of these names.
pub async fn absences(
    sql: &mut Sql,
    server: &Server,
    publication: &str,
    rules: &TableRules,
    names: &[String],
) -> Result<BTreeMap<String, Absence>, Failure> {
    let mut found: BTreeMap<_, _> =
        names.iter().map(|name| (name.clone(), Absence::Dropped)).collect();
    // With a rule, a table may have any name at the source.
    let mut unqualified: Option<Vec<&str>> = None;
    if rules.rename.is_empty() {
        unqualified = names.iter().map(|name| Some(split_table_name(name)?.1)).collect();
    }
    for row in sql.query_cached(TABLES, &[&publication, &unqualified]).await? {
        let schema: &str = row.get(0);
        let table: &str = row.get(1);
        let is_unlogged: bool = row.get(2);
        let is_sent: bool = row.get(3);
        let is_covered: bool = row.get(4);
        let replicated = rules.name_of(schema, table);
        let name = replicated.clone().unwrap_or_else(|| table_name(schema, table));
        let Some(absence) = found.get_mut(&name) else { continue };
        // A partitioned table has no rows to send until it has a partition.
        let awaits_partitions = is_covered && row.get::<_, bool>(5);
        if replicated.is_none() || is_sent || awaits_partitions {
            *absence = Absence::Intended;
            continue;
        }
        let quoted = format!("{}.{}", quote(schema), quote(table));
        let logged = is_unlogged.then(|| format!("ALTER TABLE {quoted} SET LOGGED;"));
        let added = (!is_covered)
            .then(|| format!("ALTER PUBLICATION {} ADD TABLE {quoted};", quote(publication)));
        let message = format!(
            "table {quoted} is no longer in publication {publication:?}, so its changes are not \
             replicated"
        );
        let problem = server
            .problem(Kind::TableUnpublished, message)
            .with_remedy(format!(
                "if that is intended, confirm it with `{}`; otherwise publish it",
                command("skip --table", &name)
            ))
            .with_sql(logged.into_iter().chain(added).collect::<Vec<_>>().join("\n"))
            .with_table(name);
        *absence = Absence::Unpublished(problem);
    }
    Ok(found)
}
