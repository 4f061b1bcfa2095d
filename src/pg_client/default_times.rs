//! Recognizes the columns whose defaults call a function for the current time.

/// The condition that the column `pg_attribute` has such a default in `pg_attrdef`.
///
/// `pg_get_expr` would lock the table, so this looks for the calls in the stored expression. The
/// first nine SQL value functions are CURRENT_DATE to LOCALTIMESTAMP.
pub const IS_DEFAULT_TIME: &str = "
    (SELECT typcategory = 'D' FROM pg_catalog.pg_type WHERE pg_type.oid = atttypid)
    AND adbin::text ~ pg_catalog.format('(SQLVALUEFUNCTION :op [0-8]|:funcid (%s|%s|%s|%s)) ',
        'pg_catalog.now'::regproc::oid, 'pg_catalog.transaction_timestamp'::regproc::oid,
        'pg_catalog.statement_timestamp'::regproc::oid,
        'pg_catalog.clock_timestamp'::regproc::oid)";
