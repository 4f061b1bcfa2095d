//! The application's initial tables, and the roles as the manual describes them.
//!
//! Every table has a column `id`. Its millions digit is the number of the source that owns the row.

use super::schedule::{Publication, Replica, Setup};

/// The size of each source's ID range.
pub const IDS_PER_SOURCE: u64 = 1_000_000;
/// Tables that migrations alter. The load writes to the first two.
pub const MIGRATED: [&str; 4] = ["orders", "items", "settings", "notes"];
/// The columns of a plain table.
pub const COLUMNS: &str = "id bigint PRIMARY KEY, tenant int NOT NULL, n int";
/// The additional columns of a migrated table: some whose types can be widened, and some that can
/// be dropped.
const MORE_COLUMNS: &str =
    "price numeric(8,2), ratio real, day date, seen timestamp(0), note text, tag text";

/// Functions that write to any table.
pub const FUNCTIONS: &str = include_str!("functions.sql");
pub const SOURCE_ROLE: &str = "CREATE ROLE replicator LOGIN REPLICATION";

/// The table definitions, which are the same on the sources and on a PostgreSQL replica.
fn tables() -> String {
    let legs = untorn_support::legs::schema();
    let migrated =
        MIGRATED.map(|table| format!("CREATE TABLE {table} ({COLUMNS}, {MORE_COLUMNS});")).concat();
    format!(
        "{migrated}{legs}
         CREATE TABLE accounts ({COLUMNS});
         CREATE TABLE ledger ({COLUMNS});
         CREATE TABLE totals ({COLUMNS});
         CREATE TABLE visits (id bigint NOT NULL, tenant int NOT NULL, n int);
         ALTER TABLE visits REPLICA IDENTITY FULL;
         CREATE TABLE events (id bigint, month int DEFAULT 0, n int, PRIMARY KEY (id, month)) PARTITION BY LIST (month);
         CREATE TABLE events_0 PARTITION OF events FOR VALUES IN (0);"
    )
}

/// A source's schema, without rows and publication.
pub fn source() -> String {
    format!(
        "{}{FUNCTIONS}
         CREATE SCHEMA attic;
         GRANT SELECT ON ALL TABLES IN SCHEMA public TO replicator;
         ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO replicator;",
        tables()
    )
}

/// Creates the initial rows and the publication of the source with this number.
pub fn populate(number: u64, publication: Publication) -> String {
    let tables = match publication {
        Publication::Listed => "; SELECT lab.publish_all()",
        Publication::AllTables => " FOR ALL TABLES",
        Publication::Schema => " FOR TABLES IN SCHEMA public",
    };
    format!(
        "SELECT setval('lab.ids', {});
         SELECT lab.insert(name, 5) FROM lab.tables WHERE name !~ '^(amounts_|empty_|legs)';
         CREATE PUBLICATION untorn{tables}",
        number * IDS_PER_SOURCE
    )
}

/// A PostgreSQL replica's role and tables.
pub fn replica(setup: Setup) -> String {
    let role = "CREATE ROLE untorn LOGIN; CREATE SCHEMA untorn AUTHORIZATION untorn;
                GRANT SET ON PARAMETER session_replication_role TO untorn;";
    if setup.follow_schema {
        format!("{role} GRANT CREATE ON DATABASE postgres TO untorn; ALTER SCHEMA public OWNER TO untorn;
             ALTER ROLE untorn BYPASSRLS; CREATE ROLE replicator; SET ROLE untorn;
             SET search_path = public; {}", tables())
    } else if setup.replica == Replica::PostgresCreating {
        format!(
            "{role} GRANT CREATE ON SCHEMA public TO untorn; SET ROLE untorn; SET search_path = \
             public; {}",
            tables()
        )
    } else {
        format!(
            "{role} {} GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO \
             untorn",
            tables()
        )
    }
}
