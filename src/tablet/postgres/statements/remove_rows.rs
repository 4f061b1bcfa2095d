//! Removing rows of tables without a key: one for each removed row of the source's, found by all that it held.
//!
//! Not all types have an `=`, but all have a text, and that of a whole row tells NULL from nothing. Columns that can be compared are,
//! so that few rows' texts are needed, and an index serves.
//!
//! A row from before its table was altered may hold something else in the columns that were: until the table is copied again, it is
//! found by the others, and has nothing in those that were added, or the same.

use super::sql::{Unnested, parameters, unnested};
use crate::postgres::Failure;
use crate::tablet::postgres::error::{DISTRIBUTED_WITHOUT_KEY, NO_ROW, StatementError};
use crate::tablet::postgres::rows::array::Array;
use crate::tablet::postgres::rows::changes::ColumnarRows;
use crate::tablet::postgres::sessions::citus;
use crate::tablet::postgres::sessions::session::ReplicaSession;

/// Types whose values are compared by `=`, and found by an index.
const COMPARED: [&str; 8] = [
    "pg_catalog.int2",
    "pg_catalog.int4",
    "pg_catalog.int8",
    "pg_catalog.text",
    "pg_catalog.\"varchar\"",
    "pg_catalog.uuid",
    "pg_catalog.date",
    "pg_catalog.timestamptz",
];

impl ReplicaSession {
    /// Removes a row for each of these.
    pub(crate) async fn remove(&mut self, rows: &ColumnarRows) -> Result<(), StatementError> {
        self.refuse_distributed(rows).await.map_err(|failure| StatementError { failure, statement: String::new() })?;
        let every: Vec<usize> = (0..rows.shape.columns.len()).collect();
        let (missing, statement) = self.remove_by(rows, &every).await?;
        if !missing.contains(&true) || rows.shape.awaited {
            return Ok(());
        }
        let shape = &rows.shape;
        let is_altered = |place: &usize| shape.added.contains(place) || shape.retyped.contains(place);
        let unaltered: Vec<usize> = every.iter().filter(|place| !is_altered(place)).copied().collect();
        // What is written early may have waited for whoever took the row: it is written anew.
        if unaltered.len() < every.len() && !self.is_early {
            if !unaltered.is_empty() {
                self.remove_by(&rows.only(&missing), &unaltered).await?;
            }
            // What is not found by them either goes with the next copy.
            return Ok(());
        }
        let trigger =
            if shape.leaves_out { " (a trigger or rule here may have changed it, or left it out)" } else { "" };
        let message = format!(
            "a row of {}, which has no primary key, was updated or deleted at its source, and no row here has its old values{trigger}",
            rows.shape.quoted
        );
        Err(StatementError { failure: Failure::new(NO_ROW, message), statement })
    }

    /// A row is removed by its place in its file, and at another node of Citus another row has that place.
    async fn refuse_distributed(&mut self, rows: &ColumnarRows) -> Result<(), Failure> {
        let table = &rows.shape.quoted;
        if !rows.shape.at_citus || !citus::is_distributed(&mut self.sql, table).await? {
            return Ok(());
        }
        let message =
            format!("Citus cannot update or delete one of the equal rows of {table}, which has no primary key");
        Err(Failure::new(DISTRIBUTED_WITHOUT_KEY, message))
    }

    /// Removes by these columns; answers of each row whether none was found for it.
    async fn remove_by(
        &mut self,
        rows: &ColumnarRows,
        places: &[usize],
    ) -> Result<(Vec<bool>, String), StatementError> {
        let statement = statement(rows, places);
        // An index that tells few rows apart would be gone through for each row that is given, and the planner takes those for few.
        let refused = |failure| StatementError { failure, statement: statement.clone() };
        self.sql.text("SET LOCAL enable_seqscan = on").await.map_err(refused)?;
        let found = self.query(&statement, &parameters(rows, rows.places())).await.map_err(refused)?;
        self.sql.text("SET LOCAL enable_seqscan = off").await.map_err(refused)?;
        let mut missing = vec![true; rows.count as usize];
        for row in found {
            let number: i64 = row.get(0);
            if let Some(missing) = usize::try_from(number - 1).ok().and_then(|number| missing.get_mut(number)) {
                *missing = false;
            }
        }
        Ok((missing, statement))
    }
}

/// What is said of each of these columns, with commas between.
fn listed(places: &[usize], said: impl Fn(usize) -> String) -> String {
    places.iter().map(|&place| said(place)).collect::<Vec<_>>().join(", ")
}

/// Equal rows of both sides are numbered, and those of one number belong together. The planner takes the arrays for short, so nothing
/// here may be joined by trying every row with every other.
fn statement(rows: &ColumnarRows, places: &[usize]) -> String {
    let shape = &rows.shape;
    let Unnested { arrays, names, .. } = unnested(rows, rows.places());
    let arrays = arrays.join(", ");
    let every: Vec<usize> = (0..shape.columns.len()).collect();
    // As the server's columns hold it: with their precision, and their length.
    let given = listed(&every, |place| format!("u.c{place}::{} AS c{place}", shape.exact[place]));
    let (here, there) = (|place: usize| format!("h.{}", shape.columns[place].0), |place| format!("c{place}"));
    let (held, by) = (listed(places, here), listed(places, there));
    let is_compared = |place: &usize| {
        let has_null = rows.texts.get(*place).is_none_or(Array::has_null);
        COMPARED.contains(&shape.columns[*place].1.as_str()) && !has_null
    };
    let compared: Vec<usize> = places.iter().copied().filter(is_compared).collect();
    let candidates = if compared.is_empty() {
        format!("ROW({held})::text IN (SELECT content FROM gone)")
    } else {
        format!("({}) IN (SELECT {} FROM gone)", listed(&compared, here), listed(&compared, there))
    };
    let added = shape.added.iter().filter(|place| !places.contains(place));
    let known = |&place: &usize| {
        let name = &shape.columns[place].0;
        format!(" AND (h.{name} IS NULL OR h.{name}::text IN (SELECT c{place}::text FROM gone))")
    };
    let known: String = added.map(known).collect();
    let table = &shape.rows;
    format!(
        "WITH given AS (SELECT u.number, {given} FROM unnest({arrays}) WITH ORDINALITY AS u({names}, number)),
         gone AS (SELECT *, ROW({by})::text AS content, row_number() OVER (PARTITION BY ROW({by})::text) AS nth FROM given),
         found AS (SELECT h.tableoid AS part, h.ctid AS at, ROW({held})::text AS content,
                          row_number() OVER (PARTITION BY ROW({held})::text ORDER BY length(ROW(h.*)::text)) AS nth
                   FROM {table} AS h WHERE {candidates}{known}),
         pair AS (SELECT max(number) AS number, max(part) AS part, max(at) AS at
                  FROM (SELECT content, nth, number, NULL::oid AS part, NULL::tid AS at FROM gone
                        UNION ALL SELECT content, nth, NULL, part, at FROM found) AS side
                  GROUP BY content, nth HAVING count(*) = 2)
         DELETE FROM {table} AS t USING pair WHERE t.tableoid = pair.part AND t.ctid = pair.at RETURNING pair.number"
    )
}
