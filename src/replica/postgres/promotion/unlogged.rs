//! Copies the rows of an unlogged table from the sources, for a promotion.

use super::unsent::{Mode, Obstacle, Source};
use std::collections::BTreeSet;
use untorn_pg_client::{Failure, Sql, literal, quote};

/// Returns the columns of the table $1 that can be written.
const COLUMNS: &str = "SELECT attname::text AS name FROM pg_catalog.pg_attribute
    WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped AND attgenerated = ''";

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

async fn columns_of(sql: &mut Sql, table: &str) -> Result<BTreeSet<String>, Failure> {
    let rows = sql.query(COLUMNS, &[&table]).await?;
    Ok(rows.iter().map(|row| row.try_get("name").map(quote)).collect::<Result<_, _>>()?)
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
            if source.sql.text(&format!("SELECT true FROM ONLY {name} LIMIT 1")).await?.is_none() {
                continue;
            }
            if let Some(refusal) = refusal {
                return Err(Obstacle::Refused(refusal.to_owned()));
            }
            if mode == Mode::Copy {
                transfer(source, replica, name).await?;
            }
        }
        Ok(())
    }
}

async fn transfer(source: &mut Source<'_>, replica: &mut Sql, table: &str) -> Result<(), Failure> {
    // The replica lacks the excluded columns, and may have further ones.
    let columns = &columns_of(&mut source.sql, table).await? & &columns_of(replica, table).await?;
    let mut list = Vec::from_iter(columns).join(", ");
    if !list.is_empty() {
        list = format!("({list})");
    }
    // This is the default of the source column.
    replica.text(&format!("SET LOCAL untorn.source = {}", literal(&source.data.server))).await?;

    let mut input = replica.copy_in(&format!("COPY {table} {list} FROM STDIN")).await?;
    let mut output = source.sql.copy_out(&format!("COPY {table} {list} TO STDOUT")).await?;
    while let Some(data) = source.sql.next_copy_data(&mut output).await? {
        replica.send_copy_data(&mut input, data).await?;
    }
    replica.finish_copy(&mut input).await.map(drop)
}
