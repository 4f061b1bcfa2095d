//! Protects untorn's own tables that contain replicated values.
//!
//! Members of `pg_read_all_data` need no privilege on a table, so they could read values there that
//! the application's policies hide. Row security does apply to them. The policy created here shows
//! rows only to roles with an explicit privilege.

use crate::literal;

/// Returns a statement that enables row security on `tables`. It skips a table that is missing, or
/// whose owner the session's role cannot act as.
#[must_use]
pub fn enable_sql(tables: &[&str]) -> String {
    let tables: Vec<String> =
        tables.iter().map(|table| format!("pg_catalog.to_regclass({})", literal(table))).collect();

    // In an ACL, the grantee 0 stands for PUBLIC.
    let block = format!(
        "DECLARE target regclass;
        BEGIN
            FOR target IN SELECT oid FROM pg_catalog.pg_class
                WHERE oid IN ({}) AND NOT relrowsecurity AND pg_catalog.pg_has_role(relowner, 'USAGE')
            LOOP
                EXECUTE pg_catalog.format($$
                    ALTER TABLE %1$s ENABLE ROW LEVEL SECURITY;
                    DROP POLICY IF EXISTS granted ON %1$s;
                    CREATE POLICY granted ON %1$s USING (EXISTS (
                        SELECT FROM pg_catalog.pg_class c, pg_catalog.aclexplode(relacl) WHERE c.oid = %1$L::regclass
                            AND (grantee = 0 OR pg_catalog.pg_has_role(grantee, 'USAGE'))))$$, target);
            END LOOP;
        END",
        tables.join(", ")
    );
    format!("DO {}", literal(&block))
}
