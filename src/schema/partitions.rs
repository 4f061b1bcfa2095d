//! Attaches a partition so that no reader misses the rows that move into it.

use untorn_pg_client::literal;

/// Returns the PL/pgSQL statement that must precede `ATTACH PARTITION` on this quoted table.
///
/// That command locks the default partition, but not the table. A reader that waits for the default
/// partition has already listed the others, and would miss the rows that moved from it to the new one.
/// Without a default partition, readers are not blocked at all.
#[must_use]
pub fn lock_before_attaching(parent: &str) -> String {
    format!(
        "IF EXISTS (SELECT FROM pg_catalog.pg_partitioned_table \
         WHERE partrelid = pg_catalog.to_regclass({}) AND partdefid <> 0) \
         THEN LOCK TABLE ONLY {parent} IN ACCESS EXCLUSIVE MODE; END IF;",
        literal(parent)
    )
}
