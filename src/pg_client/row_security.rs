//! Keeps members of `pg_read_all_data` out of those of untorn's tables that contain replicated
//! values. They need no privilege, and would otherwise read there what row security hides from
//! them.

use crate::literal;

/// Returns a statement that enables row security on those of these tables that exist and belong to
/// the session's role. Whoever has been granted a privilege on one still sees all of its rows.
#[must_use]
pub fn enable_sql(tables: &[&str]) -> String {
    let tables: Vec<String> =
        tables.iter().map(|table| format!("pg_catalog.to_regclass({})", literal(table))).collect();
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
