//! Reads the values of a server's sequences. The stream does not carry them, and a replica needs
//! them when it is promoted.
//!
//! Each sequence is normally read with a SELECT, like a table. `pg_sequence_last_value` is ten
//! times as fast, but it returns NULL after a RESTART, and its lock conflicts with that of
//! `ALTER SEQUENCE`. So it is tried only while the database has no clients, as in the pause of a
//! switchover.

use super::PostgresSource;
use crate::limits::{SEQUENCE_LISTINGS_MAX, SEQUENCES_AT_ONCE, SEQUENCES_PER_UNION};
use std::collections::BTreeSet;
use tokio_postgres::error::SqlState;
use untorn_api::promotion::SequenceValue;
use untorn_api::source::SourceError;
use untorn_api::source::wal::Wal;
use untorn_core::record::table_name;
use untorn_pg_client::{Failure, Sql, quote};

/// Lists the sequences after an OID, without locking any.
const LIST: &str = "
    SELECT c.oid, nspname::text, relname::text, seqincrement,
        coalesce(pg_catalog.has_sequence_privilege(c.oid, 'SELECT')
            AND pg_catalog.has_schema_privilege(n.oid, 'USAGE'), false) AS is_readable,
        EXISTS (SELECT FROM pg_catalog.pg_extension WHERE extname = 'citus') AS has_citus
    FROM pg_catalog.pg_sequence JOIN pg_catalog.pg_class c ON c.oid = seqrelid
    JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace
    WHERE seqrelid > $1 AND relpersistence <> 't' ORDER BY seqrelid";

/// At a Citus worker: the relations that are copies of the coordinator's, and the sequences of
/// their identity columns.
const WORKER_COPIES: &str = "
    SELECT coalesce(d.objid, o.objid) AS objid
    FROM pg_catalog.pg_dist_local_group, pg_catalog.pg_dist_object o
    LEFT JOIN pg_catalog.pg_depend d
        ON (d.classid, refclassid, refobjid, deptype) = (o.classid, o.classid, o.objid, 'i')
    WHERE groupid <> 0 AND o.classid = 'pg_catalog.pg_class'::regclass";

struct Sequence {
    oid: u32,
    schema: String,
    name: String,
    /// The increment, which is negative for a descending sequence.
    step: i64,
    is_readable: bool,
    is_workers_copy: bool,
}

impl PostgresSource {
    /// Reads all sequences in batches, in the order of their OIDs. If one has been dropped or
    /// renamed meanwhile, those that have not been read yet are listed again.
    pub(super) async fn read_sequences(&self) -> Result<Vec<SequenceValue>, SourceError> {
        let mut values = Vec::new();
        let mut after = 0;
        let mut listings = 0;
        'list: loop {
            let listed = self.query_followed(async |sql| list(sql, after).await).await?;
            listings += 1;

            // The extra query for clients is made only if there are many sequences.
            let has_no_clients =
                listed.len() > SEQUENCES_AT_ONCE && self.other_clients().await?.is_empty();
            // Discovery uses the same session, and gets its turn between the batches.
            for batch in listed.chunks(SEQUENCES_AT_ONCE) {
                let read =
                    self.query_followed(async |sql| match read(sql, batch, has_no_clients).await {
                        Err(failure) if is_gone(&failure) && listings < SEQUENCE_LISTINGS_MAX => {
                            Ok(None)
                        }
                        result => result.map(Some),
                    });
                let Some(read) = read.await? else { continue 'list };
                for (Sequence { oid, schema, name, is_readable, is_workers_copy, .. }, last) in
                    batch.iter().zip(read)
                {
                    // Citus exhausts a worker's copy of a sequence, or gives it a range far above
                    // the coordinator's. A promoted replica continues in the coordinator's range.
                    let last = if *is_workers_copy { Some(0) } else { last };
                    let renamed = self.options.tables.name_of(schema, name);
                    let name = renamed.unwrap_or_else(|| table_name(schema, name));
                    values.push(SequenceValue { name, last, is_readable: *is_readable });
                    after = *oid;
                }
            }
            return Ok(values);
        }
    }
}

/// Whether a sequence or its schema was dropped or renamed after it was listed.
fn is_gone(failure: &Failure) -> bool {
    [SqlState::UNDEFINED_TABLE, SqlState::INVALID_SCHEMA_NAME]
        .contains(&SqlState::from_code(&failure.code))
}

async fn list(sql: &mut Sql, after: u32) -> Result<Vec<Sequence>, Failure> {
    let mut listed = Vec::new();
    let rows = sql.query(LIST, &[&after]).await?;
    let mut copies = BTreeSet::<u32>::new();
    if rows.first().is_some_and(|row| row.get("has_citus")) {
        copies.extend(
            sql.query(WORKER_COPIES, &[]).await?.iter().map(|row| row.get::<_, u32>("objid")),
        );
    }
    for row in rows {
        listed.push(Sequence {
            is_workers_copy: copies.contains(&row.try_get("oid")?),
            oid: row.try_get("oid")?,
            schema: row.try_get("nspname")?,
            name: row.try_get("relname")?,
            step: row.try_get("seqincrement")?,
            is_readable: row.try_get("is_readable")?,
        });
    }
    Ok(listed)
}

/// Returns the last value of each sequence that is readable and has been used.
async fn last_values(sql: &mut Sql, batch: &[Sequence]) -> Result<Vec<Option<i64>>, Failure> {
    let oids: Vec<Option<u32>> =
        batch.iter().map(|listed| listed.is_readable.then_some(listed.oid)).collect();
    let query =
        "SELECT ARRAY(SELECT pg_catalog.pg_sequence_last_value(pg_catalog.unnest($1::oid[])))
            AS last_values
        FROM pg_catalog.set_config('lock_timeout', '20ms', true)";
    match sql.query_cached(query, &[&oids]).await?.first() {
        Some(row) => Ok(row.try_get("last_values")?),
        None => Ok(Vec::new()),
    }
}

/// Returns for each sequence the value before its next one, if it is readable.
async fn read(
    sql: &mut Sql,
    batch: &[Sequence],
    has_no_clients: bool,
) -> Result<Vec<Option<i64>>, Failure> {
    // Errors of the fast path are ignored. If a sequence is dropped or locked, the SELECT below
    // fails too, with an error that the caller recognizes.
    let mut values =
        if has_no_clients { last_values(sql, batch).await.unwrap_or_default() } else { Vec::new() };
    values.resize(batch.len(), None);

    // Read the sequences for which the fast path gave no value.
    let mut selects = Vec::new();
    for (index, sequence) in batch.iter().enumerate() {
        if sequence.is_readable && values[index].is_none() {
            let schema = quote(&sequence.schema);
            let name = quote(&sequence.name);
            selects.push(format!("SELECT {index}, last_value, is_called FROM {schema}.{name}"));
        }
    }
    if selects.is_empty() {
        return Ok(values);
    }

    // OFFSET keeps the planner from merging the unions.
    let unions: Vec<_> = selects
        .chunks(SEQUENCES_PER_UNION)
        .map(|selects| format!("({} OFFSET 0)", selects.join(" UNION ALL ")))
        .collect();

    // An open migration must not delay discovery. The statements of one message are one
    // transaction.
    let statements = format!("SET LOCAL lock_timeout = '20ms'; {}", unions.join(" UNION ALL "));
    for row in sql.rows(&statements).await? {
        if let [Some(index), Some(last), Some(is_called)] = &row[..]
            && let Ok(index) = index.parse::<usize>()
            && let Ok(last) = last.parse::<i64>()
            && let Some((value, listed)) = values.get_mut(index).zip(batch.get(index))
        {
            // After a RESTART, `last_value` is the next value.
            *value = if is_called == "t" { Some(last) } else { last.checked_sub(listed.step) };
        }
    }
    Ok(values)
}
