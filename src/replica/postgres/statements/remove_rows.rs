//! Deletes rows from tables without a key: one row for each row deleted on the source, matched by
//! all its values.
//!
//! Not every type has an `=` operator, but every type has a text form, and a whole row's text
//! distinguishes NULL from an empty value. Columns that support `=` are compared with it too, so
//! that few rows must be converted to text and an index can be used. If none helps, the table gets
//! a [`RowIndex`].
//!
//! A row that is not found may have other values in the columns that an ALTER has changed, so a
//! second attempt matches it by the other columns. If the schema follows, that concerns only the
//! columns that a source has dropped. Otherwise it concerns the added and retyped ones until the
//! table is recopied, and the added ones must be NULL or equal.
//!
//! While servers migrate, their rows may differ only in columns that a deleted row lacks. If its
//! server has yet to add such a column, the row with NULL there is the right one.

use super::row_index::RowIndex;
use super::source_column::{COLUMN, CURRENT};
use super::sql::{Unnested, parameters, unnested};
use crate::error::{DISTRIBUTED_WITHOUT_KEY, StatementError};
use crate::rows::array::Array;
use crate::rows::changes::ColumnarRows;
use crate::sessions::citus;
use crate::sessions::session::ReplicaSession;
use crate::tables::info::TableInfo;
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_core::record::SourceTabletId;
use untorn_pg_client::{Failure, quote};

/// Types whose values are compared with `=`, which can use an index.
const COMPARABLE_TYPES: [&str; 13] = [
    "pg_catalog.int2",
    "pg_catalog.int4",
    "pg_catalog.int8",
    "pg_catalog.text",
    "pg_catalog.\"varchar\"",
    "pg_catalog.uuid",
    "pg_catalog.date",
    "pg_catalog.timestamptz",
    "pg_catalog.\"timestamp\"",
    "pg_catalog.\"numeric\"",
    "pg_catalog.bpchar",
    "pg_catalog.bytea",
    "pg_catalog.inet",
];

/// Returns a table's columns other than those in `$2`. One that gets values by itself may be the
/// user's own, so it is included only if it is among the sources' columns in `$3`.
const OTHER_COLUMNS: &str = "
    SELECT attname::text AS name FROM pg_catalog.pg_attribute
    WHERE attrelid = $1::text::regclass AND attnum > 0 AND NOT attisdropped
      AND attname::text <> ALL ($2)
      AND (attname::text = ANY ($3) OR NOT atthasdef AND attidentity = '')
    ORDER BY attnum";

/// How stored rows are matched with deleted ones.
#[derive(Clone, Copy)]
struct Matching<'a> {
    /// The indexes of the columns that must be equal.
    columns: &'a [usize],
    /// The quoted names of the columns that the rows' server has yet to add. Rows with NULL in them
    /// are preferred.
    unadded: &'a [String],
    /// Whether only such rows match.
    requires_null: bool,
}

impl ReplicaSession {
    /// Deletes one matching row for each of `rows`, which these streams have deleted.
    pub(crate) async fn remove(
        &mut self,
        rows: &ColumnarRows,
        streams: &BTreeSet<SourceTabletId>,
    ) -> Result<(), StatementError> {
        self.refuse_distributed(rows)
            .await
            .map_err(|failure| StatementError { failure, statement: String::new() })?;
        if rows.info.columns.is_empty() {
            return self.remove_empty(rows).await.map_err(StatementError::at("DELETE"));
        }

        let info = &rows.info;
        let unadded =
            self.unadded_columns(info).await.map_err(StatementError::at("pg_attribute"))?;
        let mut all_columns: Vec<usize> = (0..info.columns.len()).collect();
        // A source that has dropped a column no longer says which value its row has there.
        if !info.partly_dropped.is_empty() && info.dropped.len() < all_columns.len() {
            all_columns.retain(|index| !info.dropped.contains(index));
        }
        // Where a dropped column's value has been lost with another server's delete, a row of a
        // server that is further ahead must not be taken merely because it has that value.
        let requires_null = !info.dropped.is_empty();
        let exact = Matching { columns: &all_columns, unadded: &unadded, requires_null };
        let (missing, statement) = self.remove_by(rows, exact).await?;
        if !missing.contains(&true) {
            return Ok(());
        }

        // Some rows were not found. They may predate an ALTER, so try again without the altered
        // columns. If the schema follows, old rows have the right values in all columns that remain.
        let is_altered = |index: &usize| {
            if info.follows_source {
                info.dropped.contains(index)
            } else {
                info.added.contains(index) || info.retyped.contains(index)
            }
        };
        let unaltered: Vec<usize> =
            all_columns.iter().filter(|index| !is_altered(index)).copied().collect();

        // An early transaction gets no second try. It may have waited for another transaction that
        // deleted the row, so it fails below, and is applied again after its decision.
        if unaltered.len() < all_columns.len() && !self.is_early() {
            let mut rest = rows.subset(&missing);
            if !unaltered.is_empty() {
                let loose = Matching { columns: &unaltered, requires_null: false, ..exact };
                rest = rest.subset(&self.remove_by(&rest, loose).await?.0);
            }
            let Some(content) = rest.keys().next() else { return Ok(()) };

            // The copy that follows the ALTER clears this record. Without one, the table stays
            // different.
            if !info.follows_source && !info.awaits_copy {
                for stream in streams {
                    self.note_missing_row(info, *stream, &content).await?;
                }
                return Ok(());
            }
        }

        if info.awaits_copy {
            return Ok(());
        }

        let trigger = if info.may_suppress_rows {
            " (a trigger or rule on this server may have changed or suppressed it)"
        } else {
            ""
        };
        let message = format!(
            "a row of {}, which has no primary key, was updated or deleted at its source, but no \
             row on the replica has its old values{trigger}",
            rows.info.quoted
        );
        Err(StatementError { failure: Failure::new(SqlState::NO_DATA.code(), message), statement })
    }

    /// Returns the columns that other servers have added before this version's, while the table
    /// also has one that is being dropped. At other times, preferring the shortest row is enough.
    ///
    /// It asks the catalog, because rows of a later version may have added a column in this group.
    async fn unadded_columns(&mut self, info: &TableInfo) -> Result<Vec<String>, Failure> {
        if info.abandoned.is_empty() || !info.has_several_sources || info.sources.is_some() {
            return Ok(Vec::new());
        }
        let own = info.schema.columns.iter().map(|column| &column.name);
        let known = Vec::from_iter(own.chain(&info.abandoned));
        let absent = Vec::from_iter(&info.absent);
        let rows = self.sql.query_cached(OTHER_COLUMNS, &[&info.quoted, &known, &absent]).await?;
        Ok(rows.iter().map(|row| quote(row.get("name"))).collect())
    }

    /// Deletes rows that have no columns. They are all alike, unless another server's rows have
    /// values.
    async fn remove_empty(&mut self, rows: &ColumnarRows) -> Result<(), Failure> {
        let info = &rows.info;
        let count = rows.count;
        if self.all_writers_of(info.schema.table).await?.len() > 1 {
            let message = format!(
                "a row of {} was deleted at a source where the table has no columns, and \
                 cannot be told from the rows of other sources",
                info.quoted
            );
            return Err(Failure::new(SqlState::NO_DATA.code(), message));
        }
        let table = &info.relation_expr;
        let delete = format!(
            "DELETE FROM {table} WHERE ctid = ANY (ARRAY(SELECT ctid FROM {table} LIMIT {count}))"
        );
        self.sql.text(&delete).await.map(drop)
    }

    /// Refuses a distributed table: rows are deleted by `ctid`, which identifies a different row on
    /// another Citus node.
    async fn refuse_distributed(&mut self, rows: &ColumnarRows) -> Result<(), Failure> {
        let table = &rows.info.quoted;
        if !rows.info.has_citus || !citus::is_distributed(&mut self.sql, table).await? {
            return Ok(());
        }
        let message = format!(
            "Citus cannot update or delete one of the identical rows of {table}, which has no \
             primary key"
        );
        Err(Failure::new(DISTRIBUTED_WITHOUT_KEY, message))
    }

    /// Deletes the matching rows. Returns for each row whether no match was found, and the
    /// statement.
    async fn remove_by(
        &mut self,
        rows: &ColumnarRows,
        matching: Matching<'_>,
    ) -> Result<(Vec<bool>, String), StatementError> {
        let info = &rows.info;
        let index = self.row_index(info).await.map_err(StatementError::at("pg_index"))?;

        // The index is useless if its hash includes a column that is not compared.
        let index = index.filter(|index| index.is_within(matching.columns));
        let statement = statement(rows, matching, index.as_ref());
        let parameters = parameters(rows, rows.column_indexes());
        let found = async {
            if index.is_some() {
                return self.query(&statement, &parameters).await;
            }
            // Allow sequential scans: an unselective index would be scanned once per given row, and
            // the planner assumes that there are few of those.
            let before = self.allow_scans(info, true).await?;
            let found = self.query(&statement, &parameters).await?;
            let read = self.allow_scans(info, false).await? - before;
            self.note_search(info, read, rows.count).await?;
            Ok(found)
        };
        let found = Box::pin(found).await.map_err(StatementError::at(&statement))?;

        // The statement returns the 1-based number of each given row for which it has deleted a
        // match.
        let mut missing = vec![true; rows.count as usize];
        for row in found {
            let number: i64 = row.get("number");
            if let Some(missing) =
                usize::try_from(number - 1).ok().and_then(|number| missing.get_mut(number))
            {
                *missing = false;
            }
        }
        Ok((missing, statement))
    }
}

/// Formats each of these columns, separated by commas.
fn column_list(columns: &[usize], format_column: impl Fn(usize) -> String) -> String {
    columns.iter().map(|&index| format_column(index)).collect::<Vec<_>>().join(", ")
}

/// Builds the DELETE. Identical rows are numbered on both sides, and rows with the same number are
/// paired. The planner assumes that the arrays are short, so the query must not allow a nested-loop
/// join of all rows.
fn statement(rows: &ColumnarRows, matching: Matching<'_>, row_index: Option<&RowIndex>) -> String {
    let Matching { columns, unadded, requires_null } = matching;
    let info = &rows.info;
    let Unnested { arrays, names, .. } = unnested(rows, rows.column_indexes());
    let arrays = arrays.join(", ");
    let all_columns: Vec<usize> = (0..info.columns.len()).collect();
    // Cast to the exact types of the server's columns, with their precision and length.
    let given = column_list(&all_columns, |index| {
        format!("u.c{index}::{} AS c{index}", info.exact_types[index])
    });
    let stored_column = |index: usize| format!("h.{}", info.columns[index].name);
    let given_column = |place| format!("c{place}");
    let stored_list = column_list(columns, stored_column);
    let given_list = column_list(columns, given_column);

    // `=` never matches NULL, so it is used only for columns in which all given rows have a value.
    let is_compared = |index: &usize| {
        let has_null = rows.parameter(*index).is_none_or(Array::has_null);
        COMPARABLE_TYPES.contains(&info.columns[*index].type_name.as_str()) && !has_null
    };
    let compared: Vec<usize> = columns.iter().copied().filter(is_compared).collect();

    // Narrow the table down to candidates in the cheapest available way. The exact match is made
    // afterward, on the rows' text.
    let candidates = if let Some(index) = row_index {
        format!(
            "{} = ANY (ARRAY(SELECT {} FROM gone))",
            index.hash(stored_column),
            index.hash(given_column)
        )
    } else if compared.is_empty() {
        format!("ROW({stored_list})::text IN (SELECT content FROM gone)")
    } else {
        format!(
            "({}) IN (SELECT {} FROM gone)",
            column_list(&compared, stored_column),
            column_list(&compared, given_column)
        )
    };
    let mut conditions = candidates;

    // An added column that is not compared must be NULL, or have one of the given values. A dropped
    // column may have any value.
    let is_restricted = |index: &&usize| !columns.contains(index) && !info.dropped.contains(index);
    for &index in info.added.iter().filter(is_restricted) {
        let name = &info.columns[index].name;
        conditions += &format!(
            " AND (h.{name} IS NULL OR h.{name}::text IN (SELECT c{index}::text FROM gone))"
        );
    }

    // IS NULL would also be true for a composite value whose fields are NULL.
    let mut preference = String::new();
    for name in unadded {
        preference += &format!("num_nonnulls(h.{name}), ");
        if requires_null {
            conditions += &format!(" AND num_nonnulls(h.{name}) = 0");
        }
    }

    if info.sources.is_some() {
        conditions += &format!(" AND h.{COLUMN} = {CURRENT}");
    }

    // Equal rows that differ in a partly dropped column may belong to different sources. Deleting
    // the wrong one would change a value that the other source still has. So none of them matches,
    // and the table is copied.
    let mut is_certain = "true".to_owned();
    for name in &info.partly_dropped {
        let value = format!("ROW(h.{})::text COLLATE \"C\"", info.stored_name(name));
        let among_equal = format!("OVER (PARTITION BY ROW({stored_list})::text)");
        is_certain += &format!(" AND min({value}) {among_equal} = max({value}) {among_equal}");
    }

    // `gone` has the rows that the source deleted, and `found` the table's candidates. If a row was
    // deleted twice and is stored three times, only `nth` 1 and 2 are on both sides and form pairs.
    let table = &info.relation_expr;
    format!(
        "WITH given AS (
             SELECT u.number, {given}
             FROM unnest({arrays}) WITH ORDINALITY AS u({names}, number)
         ), gone AS (
             SELECT *, ROW({given_list})::text AS content,
                    row_number() OVER (PARTITION BY ROW({given_list})::text) AS nth
             FROM given
         ), found AS (
             SELECT h.tableoid AS part, h.ctid AS at, ROW({stored_list})::text AS content,
                    row_number() OVER (PARTITION BY ROW({stored_list})::text
                                       ORDER BY {preference}length(ROW(h.*)::text)) AS nth,
                    {is_certain} AS is_certain
             FROM {table} AS h
             WHERE {conditions}
         ), pair AS (
             SELECT max(number) AS number, max(part) AS part, max(at) AS at
             FROM (SELECT content, nth, number, NULL::oid AS part, NULL::tid AS at FROM gone
                   UNION ALL SELECT content, nth, NULL, part, at FROM found WHERE is_certain) AS side
             GROUP BY content, nth HAVING count(*) = 2
         )
         DELETE FROM {table} AS t USING pair
         WHERE t.tableoid = pair.part AND t.ctid = pair.at
         RETURNING pair.number"
    )
}
