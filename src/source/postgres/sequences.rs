//! Reads the values of a server's sequences.

use super::PostgresSource;
use crate::limits::SEQUENCES_AT_ONCE;
use untorn_api::promotion::SequenceValue;
use untorn_api::source::SourceError;
use untorn_core::record::table_name;
use untorn_pg_client::quote;

impl PostgresSource {
    pub(super) async fn read_sequences(&self) -> Result<Vec<SequenceValue>, SourceError> {
        let (mut values, mut after) = (Vec::new(), "0".to_owned());
        loop {
            let query = format!(
                "SELECT s.oid, nspname, relname, is_readable, seqincrement
                 FROM (SELECT c.oid, relname, relnamespace, seqincrement
                     FROM pg_catalog.pg_sequence JOIN pg_catalog.pg_class c ON c.oid = seqrelid
                     WHERE seqrelid > {after}::oid AND relpersistence <> 't'
                     ORDER BY seqrelid LIMIT {SEQUENCES_AT_ONCE}) AS s
                 JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace,
                     LATERAL (SELECT pg_catalog.has_sequence_privilege(s.oid, 'SELECT')
                         AND pg_catalog.has_schema_privilege(n.oid, 'USAGE')) AS p (is_readable)
                 ORDER BY s.oid"
            );
            let rows = self.query_followed(async |sql| sql.rows(&query).await).await?;
            let mut reads = Vec::new();
            for row in &rows {
                let [Some(oid), Some(schema), Some(name), Some(is_readable), Some(step)] = &row[..]
                else {
                    continue;
                };
                after.clone_from(oid);
                let (is_readable, index) = (is_readable == "t", values.len());
                // After a RESTART, `last_value` is the next value, and `pg_sequences` has NULL.
                reads.extend(is_readable.then(|| format!("SELECT {index}, last_value::numeric - CASE WHEN is_called THEN 0 ELSE {step} END \
                         FROM {}.{}", quote(schema), quote(name))));
                let name = self
                    .options
                    .tables
                    .name_of(schema, name)
                    .unwrap_or_else(|| table_name(schema, name));
                values.push(SequenceValue { name, last: None, is_readable });
            }
            // An open ALTER SEQUENCE must not delay discovery, which uses the same session.
            let reads =
                format!("BEGIN; SET LOCAL lock_timeout = '20ms'; {}; COMMIT", reads.join("; "));
            for row in self.query_followed(async |sql| sql.rows(&reads).await).await? {
                if let [Some(index), Some(last)] = &row[..]
                    && let Some(value) =
                        index.parse().ok().and_then(|index: usize| values.get_mut(index))
                {
                    value.last = last.parse().ok();
                }
            }
            if rows.len() < SEQUENCES_AT_ONCE {
                return Ok(values);
            }
        }
    }
}
