//! The workloads of `race`. They are deterministic, so every run changes the same rows.

use clap::ValueEnum;

/// Rows in the table before a workload starts.
const INITIAL_ROWS: u64 = 100_000;

/// A workload.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum RaceWorkload {
    /// Independent transactions with two updates each.
    Small,
    /// Transactions with two updates each, all on the same ten rows.
    Hot,
    /// Transactions with 1,000 updates each.
    Rows,
    /// A single transaction that inserts all rows.
    Single,
    /// Transactions with 100 inserts each.
    Inserts,
    /// A single transaction that inserts 1 KiB rows; a million rows are a gigabyte.
    Wide,
}

impl RaceWorkload {
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Small => "small",
            Self::Hot => "hot",
            Self::Rows => "rows",
            Self::Single => "single",
            Self::Inserts => "inserts",
            Self::Wide => "wide",
        }
    }

    /// How many rows one transaction changes.
    #[must_use]
    pub const fn rows_per_transaction(self, rows: u64) -> u64 {
        match self {
            Self::Small | Self::Hot => 2,
            Self::Rows => 1_000,
            Self::Inserts => 100,
            Self::Single | Self::Wide => rows,
        }
    }

    /// How many transactions the workload has.
    #[must_use]
    pub const fn transactions(self, rows: u64) -> u64 {
        rows.div_ceil(self.rows_per_transaction(rows))
    }

    /// Returns the SQL that runs the workload at the source, and a final transaction that marks its
    /// end.
    #[must_use]
    pub fn sql(self, rows: u64) -> [String; 2] {
        let transactions = self.transactions(rows);
        let each = self.rows_per_transaction(rows);
        let update = UPDATE;
        let body = match self {
            Self::Small => two_updates(),
            Self::Hot => format!("{update} = 1 + t % 10; {update} = 1 + (t + 5) % 10;"),
            Self::Rows => {
                format!(
                    "{update} IN (SELECT 1 + (t::int8 * 7919 + s * 31) % {INITIAL_ROWS} FROM \
                     generate_series(1, {each}) s);"
                )
            }
            Self::Inserts | Self::Single => format!(
                "INSERT INTO race SELECT {INITIAL_ROWS} + t::int8 * {each} + s, s, md5(s::text), \
                 now() FROM generate_series(1, {each}) s;"
            ),
            Self::Wide => format!(
                "INSERT INTO race SELECT {INITIAL_ROWS} + s, s, repeat(md5(s::text), 32), now() \
                 FROM generate_series(1, {each}) s;"
            ),
        };
        let workload = format!(
            "DO $$ BEGIN \
             FOR t IN 1..{transactions} LOOP {body} COMMIT; END LOOP; END $$"
        );
        [workload, "INSERT INTO over VALUES (1)".to_owned()]
    }
}

/// The beginning of an update. The caller appends the rest of the condition, such as `= 1`.
const UPDATE: &str = "UPDATE race SET n = n + 1, changed = changed + interval '1 s' WHERE id";

/// The updates of transaction `t`. They use a formula instead of `random()`, because a volatile
/// condition is evaluated for every row of the table.
fn two_updates() -> String {
    format!(
        "{UPDATE} = 1 + t::int8 * 7919 % {INITIAL_ROWS}; {UPDATE} = 1 + (t::int8 * 6113 + 31) % \
         {INITIAL_ROWS};"
    )
}

/// Returns the SQL that commits [`RaceWorkload::Small`] transactions at the given rate for the
/// given time.
#[must_use]
pub fn paced(transactions_per_second: u64, seconds: u64) -> String {
    let transactions = transactions_per_second * seconds;
    format!(
        "DO $$ DECLARE begun timestamptz := clock_timestamp(); BEGIN
             FOR t IN 1..{transactions} LOOP
                 {body}
                 COMMIT;
                 PERFORM pg_sleep(t::float8 / {transactions_per_second}
                                  - extract(epoch FROM clock_timestamp() - begun));
             END LOOP;
         END $$",
        body = two_updates()
    )
}

/// The SQL that creates the tables, at both source and replica. A row in `over` marks the end of a
/// workload, and `probe` receives the commits whose latency is measured.
pub const TABLES: &str =
    "CREATE TABLE race (id int8 PRIMARY KEY, n int8, body text, changed timestamptz);
    CREATE TABLE over (id int PRIMARY KEY); CREATE TABLE probe (id serial PRIMARY KEY)";

/// Returns the SQL that inserts the initial rows.
#[must_use]
pub fn initial_rows() -> String {
    format!(
        "INSERT INTO race SELECT s, 0, md5(s::text), timestamptz '2026-01-01 00:00:00Z' + s * \
         interval '1 ms' FROM generate_series(1, {INITIAL_ROWS}) s"
    )
}
