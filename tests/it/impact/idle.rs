//! untorn keeps few connections to an idle source, and runs few statements there.

use super::{Setup, Site, open_transaction};
use crate::green::until_true;
use untorn_support::postgres::{Postgres, execute};

/// Waits until the replica has recorded this value of a sequence.
async fn until_recorded(site: &Site, sequence: &str, value: i64) {
    let query = format!(
        "SELECT EXISTS (SELECT FROM untorn.sequences
            WHERE name = '\"public\".\"{sequence}\"' AND last_value = {value})"
    );
    until_true(site.replica(), &query).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reading_of_the_sequences_takes_few_statements() {
    let mut site = Site::new(Setup::default()).await;
    site.sources[0] = Postgres::start_with(&["shared_preload_libraries=pg_stat_statements"]).await;
    site.at_source("CREATE DATABASE statistics").await;
    let statistics = site.sources[0].connect_to("statistics").await;
    execute(&statistics, "CREATE EXTENSION pg_stat_statements").await;
    let sequences: String = (1..=520).map(|n| format!("CREATE SEQUENCE s{n};")).collect();
    site.at_source(&format!("CREATE TABLE t (id int PRIMARY KEY); {sequences}")).await;
    site.start();
    site.green("the first copy").await;

    // An open ALTER SEQUENCE blocks `pg_sequence_last_value`, and must not block a reading.
    let _open = open_transaction(&site.sources[0], "ALTER SEQUENCE s2 RESTART 5").await;
    site.at_source("SELECT setval('s1', 11), setval('s520', 22, false); INSERT INTO t VALUES (1)")
        .await;
    until_recorded(&site, "s1", 11).await;
    until_recorded(&site, "s520", 21).await;

    let reads = "SELECT count(*) FROM pg_stat_statements WHERE query ~ 'is_called'";
    assert_eq!(execute(&statistics, reads).await, ["2"]);
}
