//! More digits after the decimal point need no copy, and no value is rounded or padded meanwhile.

use crate::migrations::follow_schema::{POLLING, Site, until_followed};

const TABLES: &str = "
    CREATE TABLE t (id int PRIMARY KEY, at timestamp(0), zoned timestamptz(1), clock time(0), span interval(0),
        amount numeric(4, 1), price numeric(6, 2)) PARTITION BY LIST (id);
    CREATE TABLE t_all PARTITION OF t DEFAULT; CREATE TABLE keyless (LIKE t);
    INSERT INTO t VALUES (inet_server_port(), '2020-06-01', '2020-06-01', '1:02', '1 day', 1.5, 2.5);
    INSERT INTO keyless TABLE t; CREATE VIEW ids AS SELECT id FROM t";

/// The column, its new type, and a value that its old type would change.
const CHANGES: [(&str, &str, &str); 6] = [
    ("at", "timestamp(6)", "2020-06-01 12:00:00.654321"),
    ("zoned", "timestamptz(3)", "2020-06-01 12:00:00.125+02"),
    ("clock", "time", "1:02:03.4"),
    ("span", "interval", "1.5 seconds"),
    ("amount", "numeric", "1.25"),
    ("price", "numeric", "3"),
];

fn migration((column, sql_type, value): (&str, &str, &str)) -> String {
    let change = |table| {
        format!(
            "ALTER TABLE {table} ALTER {column} TYPE {sql_type}; UPDATE {table} SET {column} = '{value}';"
        )
    };
    ["t", "keyless"].map(change).concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn more_digits_are_rolled_over_servers() {
    more_digits_need_no_copy(Site::start(2, TABLES).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn more_digits_arrive_before_their_definition() {
    more_digits_need_no_copy(Site::start_with(1, TABLES, POLLING).await).await;
}

async fn more_digits_need_no_copy(site: Site) {
    let before = site.copies();
    let files = "SELECT pg_relation_filenode('t_all'), pg_relation_filenode('keyless')";
    let unchanged = site.replica.execute(files).await;

    for source in &site.sources {
        for change @ (column, sql_type, value) in CHANGES {
            source.execute(&migration(change)).await;
            let arrived = format!(
                "SELECT 1 FROM t WHERE id = {} AND {column} = '{value}'::{sql_type}",
                source.port()
            );
            site.replica.until_rows(&arrived).await;
            site.assert_rows(column).await;
        }
    }

    until_followed(&site.daemon).await;
    site.assert_no_copy(before, "more digits");
    assert_eq!(site.replica.execute(files).await, unchanged);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backlog_is_copied_only_if_values_may_have_been_rounded() {
    let mut site = Site::start(1, TABLES).await;
    let before = site.copies();

    site.daemon.kill();
    for change in &CHANGES[1..] {
        site.sources[0].execute(&migration(*change)).await;
    }
    site.sources[0].execute("ALTER TABLE t RENAME amount TO total").await;
    site.daemon.start();
    until_followed(&site.daemon).await;
    site.assert_rows("the backlog").await;
    site.assert_no_copy(before, "the backlog");

    // Imitate version 0.2.0, which checked no digits. A replica whose schema does not follow checks
    // none either.
    site.daemon.kill();
    site.replica
        .execute("UPDATE untorn.layouts SET layout = layout::jsonb - 'are_digits_checked'")
        .await;
    site.sources[0].execute(&migration(CHANGES[0])).await;
    site.daemon.start();
    site.until_logged("may have rounded values").await;
    until_followed(&site.daemon).await;
    site.assert_rows("after an upgrade").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_with_different_scales_keep_their_digits() {
    // The parts are large enough for direct copies.
    let tables = "CREATE TABLE t (id int PRIMARY KEY, amount numeric(6, 2), at timestamp(3), filler text);
        INSERT INTO t SELECT inet_server_port() * 2000 + i, 1.25, '2020-06-01 12:00:00.125', repeat('x', 600)
        FROM generate_series(1, 2000) i";
    let site = Site::start(2, tables).await;

    for change in [
        "ALTER amount TYPE numeric(8, 3)",
        "ALTER amount TYPE numeric(4, 1), ALTER at TYPE timestamp(0)",
    ] {
        let before = site.copies();
        for source in &site.sources {
            source.execute(&format!("ALTER TABLE t {change}")).await;
            for writer in &site.sources {
                writer.execute("UPDATE t SET amount = amount + 1.111 WHERE id % 1000 = 0").await;
            }
            site.daemon.until_green();
            site.assert_rows(change).await;
        }
        until_followed(&site.daemon).await;
        assert_eq!(site.copies() - before, 2, "{change}\n{}", site.daemon.log());
    }
}
