//! Copies the rows of an unlogged table from the sources, for a promotion.

use super::unsent::{Mode, Obstacle, Source};
use std::collections::{BTreeMap, BTreeSet};
use untorn_pg_client::{Failure, Sql, literal, quote};

/// The condition on `pg_attribute` for the columns that can be written.
const IS_WRITABLE: &str = "attnum > 0 AND NOT attisdropped AND attgenerated = ''";

const UNLOGGED: &str = "SELECT name FROM pg_catalog.unnest($1::text[]) AS name
    JOIN pg_catalog.pg_class ON oid = pg_catalog.to_regclass(name) AND relpersistence = 'u'";

/// Returns those of these quoted tables that are unlogged.
pub(super) async fn among(
    sql: &mut Sql,
    tables: &BTreeSet<String>,
) -> Result<Vec<String>, Failure> {
    let rows = sql.query(UNLOGGED, &[&Vec::from_iter(tables)]).await?;
    Ok(rows.iter().map(|row| row.try_get("name")).collect::<Result<_, _>>()?)
}

async fn columns_of(sql: &Sql, table: &str) -> Result<BTreeSet<String>, Failure> {
    let query = format!(
        "SELECT attname::text AS name FROM pg_catalog.pg_attribute
         WHERE attrelid = $1::text::regclass AND {IS_WRITABLE}"
    );
    let rows = sql.query_cached(&query, &[&table]).await?;
    Ok(rows.iter().map(|row| row.try_get("name").map(quote)).collect::<Result<_, _>>()?)
}

/// The tables that have rows, each with its columns. All names are quoted.
pub(super) type Filled = BTreeMap<String, BTreeSet<String>>;

/// Examines these quoted tables in one round trip, because the application may be waiting.
pub(super) async fn filled(sql: &Sql, tables: &[String]) -> Result<Filled, Failure> {
    let query = |table: &String| {
        let name = literal(table);
        format!(
            "SELECT {name}, attname FROM (SELECT 1 FROM ONLY {table} LIMIT 1) AS first_row
             LEFT JOIN pg_catalog.pg_attribute ON attrelid = {name}::regclass AND {IS_WRITABLE};"
        )
    };
    let mut filled = Filled::new();
    for row in sql.rows(&String::from_iter(tables.iter().map(query))).await? {
        if let [Some(table), column] = &row[..] {
            filled.entry(table.clone()).or_default().extend(column.as_deref().map(quote));
        }
    }
    Ok(filled)
}

pub(super) struct Table<'a> {
    /// The quoted name.
    pub(super) name: &'a str,
    /// The indexes of the sources at which it is unlogged.
    pub(super) holders: &'a [usize],
    /// Why the replica's table cannot take any rows.
    pub(super) refusal: Option<&'static str>,
}

impl Table<'_> {
    /// Replaces the replica's rows with those of all sources, in the open transaction.
    pub(super) async fn copy(
        &self,
        replica: &mut Sql,
        sources: &mut [Source<'_>],
        mode: Mode,
    ) -> Result<(), Obstacle> {
        let name = self.name;
        let mut refusal = self.refusal;
        if refusal.is_none() {
            // A table of the replica's own may have the name.
            let followed =
                untorn_schema::unreadable::followed(replica, &[name.to_owned()].into()).await?;
            if followed.is_empty() {
                refusal = Some("the replica does not have it");
            } else if mode == Mode::Copy {
                replica.text(&format!("DELETE FROM ONLY {name}")).await?;
            }
        }

        for &index in self.holders {
            let source = &mut sources[index];
            let columns = match &mut source.filled {
                Some(all) => all.remove(name),
                None => filled(&source.sql, &[name.to_owned()]).await?.remove(name),
            };
            let Some(columns) = columns else { continue };
            if let Some(refusal) = refusal {
                return Err(Obstacle::Refused(refusal.to_owned()));
            }
            if mode == Mode::Copy {
                transfer(source, replica, name, &columns).await?;
            }
        }
        Ok(())
    }
}

async fn transfer(
    source: &mut Source<'_>,
    replica: &mut Sql,
    table: &str,
    columns: &BTreeSet<String>,
) -> Result<(), Failure> {
    // The replica lacks the excluded columns, and may have further ones.
    let columns = columns & &columns_of(replica, table).await?;
    let mut list = Vec::from_iter(columns).join(", ");
    // With `COPY table`, Citus's workers would print the values under their own settings.
    let read = format!("COPY (SELECT {list} FROM ONLY {table}) TO STDOUT");
    if !list.is_empty() {
        list = format!("({list})");
    }
    // This is the default of the source column.
    replica.text(&format!("SET LOCAL untorn.source = {}", literal(&source.data.server))).await?;

    let mut input = replica.copy_in(&format!("COPY {table} {list} FROM STDIN")).await?;
    let mut output = source.sql.copy_out(&read).await?;
    while let Some(data) = source.sql.next_copy_data(&mut output).await? {
        replica.send_copy_data(&mut input, data).await?;
    }
    replica.finish_copy(&mut input).await.map(drop)
}
