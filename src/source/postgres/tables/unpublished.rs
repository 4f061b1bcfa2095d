//! Determines why tables have left the publication.
//!
//! A table may have been dropped or deliberately excluded. But if it still exists and is merely no
//! longer published, the replica would silently fall behind, so the operator must be told.

use super::rules::TableRules;
use std::collections::BTreeMap;
use untorn_api::source::tables::Absence;
use untorn_core::problem::{Kind, Server, command};
use untorn_core::record::{split_table_name, table_name};
use untorn_pg_client::{Failure, Sql, quote};

const TABLES: &str = include_str!("unpublished.sql");

/// Returns why each table is absent. `tables` has their names on the replica, and their OIDs.
pub async fn absences(
    sql: &mut Sql,
    server: &Server,
    publication: &str,
    rules: &TableRules,
    tables: &[(String, u32)],
) -> Result<BTreeMap<String, Absence>, Failure> {
    let (names, relations): (Vec<String>, Vec<u32>) = tables.iter().cloned().unzip();
    let by_relation = BTreeMap::from_iter(relations.iter().zip(&names));

    // A table counts as dropped unless the query finds it.
    let mut found: BTreeMap<_, _> =
        names.iter().map(|name| (name.clone(), Absence::Dropped)).collect();

    // With a rename rule, a table may have any name at the source, so all tables are listed.
    let mut unqualified: Option<Vec<&str>> = None;
    if rules.rename.is_empty() {
        unqualified = names.iter().map(|name| Some(split_table_name(name)?.1)).collect();
    }

    for row in sql.query_cached(TABLES, &[&publication, &unqualified, &relations]).await? {
        let schema: &str = row.get("nspname");
        let table: &str = row.get("relname");
        let is_unlogged: bool = row.get("is_unlogged");
        let is_sent: bool = row.get("is_sent");
        let is_covered: bool = row.get("is_covered");
        let replicated = rules.name_of(schema, table);
        let mut name = replicated.clone().unwrap_or_else(|| table_name(schema, table));

        // The table may have been renamed too. If it is still sent, it is copied under its new
        // name.
        if !is_sent
            && replicated.is_some()
            && let Some(former) = by_relation.get(&row.get::<_, u32>("oid"))
        {
            name.clone_from(former);
        }
        let Some(absence) = found.get_mut(&name) else { continue };
        // A partitioned table has no rows to send until it has a partition.
        let awaits_partitions = is_covered && row.get::<_, bool>("is_partitioned");
        if replicated.is_none() || is_sent || awaits_partitions {
            *absence = Absence::Intended;
            continue;
        }

        let quoted = format!("{}.{}", quote(schema), quote(table));
        let mut fixes = Vec::new();
        if is_unlogged {
            fixes.push(format!("ALTER TABLE {quoted} SET LOGGED;"));
        }
        if !is_covered {
            fixes.push(format!("ALTER PUBLICATION {} ADD TABLE {quoted};", quote(publication)));
        }
        let message = format!(
            "table {quoted} is not in publication {publication:?}, so its changes are not \
             replicated"
        );
        let problem = server
            .problem(Kind::TableUnpublished, message)
            .with_remedy(format!(
                "if that is intended, confirm it with `{}`; otherwise publish it",
                command("skip --table", &name)
            ))
            .with_sql(fixes.join("\n"))
            .with_table(name);
        *absence = Absence::Unpublished(problem);
    }
    Ok(found)
}
