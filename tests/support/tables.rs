//! Compares a replica's tables with the source servers' tables.

use super::daemon::Daemon;
use super::postgres::Postgres;
use futures::TryStreamExt;

/// Returns a query for rows of an ID and 4 KiB of incompressible text. The texts are slices of one
/// random string, because generating one per row would take a minute.
pub fn noise(first: usize, last: usize) -> String {
    format!(
        "SELECT id, encode(substr(noise, 1 + (random() * 260000)::int, 2048), 'hex')
         FROM generate_series({first}, {last}) id,
              (SELECT decode(string_agg(md5(random()::text), ''), 'hex') AS noise FROM generate_series(1, 16384)) n"
    )
}

/// Returns a table's rows from all servers, sorted, in COPY's CSV format.
pub async fn source_rows(servers: &[Postgres], table: &str) -> Vec<String> {
    query_rows(servers, &format!("TABLE {table}")).await
}

/// Like [`source_rows`], for the result of a query.
pub async fn query_rows(servers: &[Postgres], query: &str) -> Vec<String> {
    let mut rows = Vec::new();
    for server in servers {
        let session = server.connect().await;
        let copy = session
            .copy_out(&format!("COPY ({query}) TO STDOUT (FORMAT csv)"))
            .await
            .expect("a copy should begin");
        let fragments: Vec<_> = copy.try_collect().await.expect("a copy should end");
        let text = String::from_utf8(fragments.concat()).expect("UTF-8");
        rows.extend(text.lines().map(str::to_owned));
    }
    rows.sort_unstable();
    rows
}

/// Whether exactly these rows of the replica's table are visible at a read point.
pub fn has_visible_rows(daemon: &Daemon, table: &str, at: &str, expected: &[String]) -> bool {
    let Ok(rows) = daemon.scan(table, at, "csv") else { return false };
    let mut rows: Vec<&str> = rows.lines().collect();
    rows.sort_unstable();
    rows == expected
}

/// Waits until the replica's table equals the servers' rows, at `safe` and at `latest`.
pub async fn until_equal(daemon: &Daemon, servers: &[Postgres], table: &str) {
    let expected = source_rows(servers, table).await;
    for at in ["safe", "latest"] {
        let what = format!("{table} matches the source servers at {at}");
        daemon.until(&what, || has_visible_rows(daemon, table, at, &expected).then_some(())).await;
    }
}
