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
pub const SOURCE_ROLE: &str = "CREATE ROLE untorn_reader LOGIN REPLICATION";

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
pub fn source(setup: Setup) -> String {
    let schema = format!("{}{FUNCTIONS} CREATE SCHEMA attic;", tables());
    if setup.follows_schema() {
        return schema;
    }
    format!(
        "{schema} {SOURCE_ROLE};
         GRANT SELECT ON ALL TABLES IN SCHEMA public TO untorn_reader;
         ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT SELECT ON TABLES TO untorn_reader;"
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

/// The role and the tables of a PostgreSQL replica that is set up by hand.
pub fn replica(setup: Setup) -> String {
    let role = "CREATE ROLE untorn_writer LOGIN; CREATE SCHEMA untorn AUTHORIZATION untorn_writer;
                GRANT SET ON PARAMETER session_replication_role TO untorn_writer;";
    if setup.replica == Replica::PostgresCreating {
        format!(
            "{role} GRANT CREATE ON SCHEMA public TO untorn_writer; SET ROLE untorn_writer; SET search_path = \
             public; {}",
            tables()
        )
    } else {
        format!(
            "{role} {} GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON ALL TABLES IN SCHEMA public TO \
             untorn_writer",
            tables()
        )
    }
}
