//! A source's expressions run under that source's settings, and its values still arrive exactly.

use crate::migrations::follow_schema::{Site, until_followed};
use untorn_support::installation::init;
use untorn_support::postgres::Postgres;
use untorn_support::schema::listed_differences;

/// The function is declared immutable, although every part of its result depends on a setting.
pub const EVENTS: &str = "
    CREATE FUNCTION shown(at timestamptz) RETURNS text IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        RETURN concat_ws(' ', at, interval '1 day 2 hours', 1 / 3::float8, 'x'::bytea,
            to_tsvector('cats'), current_setting('app.unit', true));
    END $$;
    CREATE TABLE events (at timestamptz PRIMARY KEY, span interval, ratio float8, n int,
        label text GENERATED ALWAYS AS (shown(at)) STORED, CHECK (extract(hour FROM at) = 3));
    CREATE INDEX ON events (shown(at));
    CREATE MATERIALIZED VIEW first_event AS SELECT min(at)::text FROM events";

/// Inserts events with values that a server misreads or rounds under other settings than untorn's.
pub fn insert_sql(first: u32, last: u32) -> String {
    format!(
        "INSERT INTO events SELECT timestamptz '2026-01-02 03:00' + n * interval '1 day',
             make_interval(days => -n, hours => 2), n / 7::float8, n
         FROM generate_series({first}, {last}) AS n"
    )
}

const ROWS: &str = "SELECT count(*), md5(string_agg(concat(extract(epoch FROM at),
    extract(epoch FROM span), encode(float8send(ratio), 'hex'), label), ' ' ORDER BY at))
    FROM events";

/// Counts the rows that the index finds under the text that their generated column has.
const INDEXED: &str = "SET enable_seqscan = off; SET enable_hashjoin = off;
    SET enable_mergejoin = off;
    SELECT count(*) FROM events a, LATERAL (SELECT FROM events WHERE shown(at) = a.label OFFSET 0) b";

const SERVER_WIDE: &[&str] = &[
    "timezone=Asia/Tokyo",
    "intervalstyle=sql_standard",
    "default_toast_compression=lz4",
    "default_text_search_config=pg_catalog.simple",
    "app.unit=cm",
];

impl Site {
    async fn assert_same_events(&self, case: &str) {
        until_followed(&self.daemon).await;
        for query in [ROWS, INDEXED] {
            let expected = self.sources[0].execute(query).await;
            assert_eq!(self.replica.execute(query).await, expected, "{case}: {query}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_path_writes_under_the_sources_settings() {
    let sources = vec![Postgres::start_with(SERVER_WIDE).await];
    let replica = Postgres::start_replica().await;
    let for_database = "ALTER DATABASE postgres SET datestyle = 'SQL, DMY';
        ALTER DATABASE postgres SET extra_float_digits = -3;
        ALTER DATABASE postgres SET bytea_output = escape";
    sources[0].execute(for_database).await;
    let pages = "CREATE TABLE pages (url text PRIMARY KEY)";
    sources[0].execute(&format!("{EVENTS}; {pages}; {}", insert_sql(1, 30_000))).await;
    let mut daemon = init(&sources, &replica);
    daemon.start();
    let mut site = Site { daemon, sources, replica };
    site.assert_same_events("first copy").await;

    let long_url = "INSERT INTO pages
         SELECT repeat(string_agg(encode(sha256(n::text::bytea), 'base64'), ''), 2)
         FROM generate_series(1, 50) AS n";
    for change in [
        &insert_sql(30_001, 30_002),
        &insert_sql(31_000, 33_000),
        "UPDATE events SET at = at - interval '100 years' WHERE n IN (30001, 30002)",
        "UPDATE events SET ratio = ratio / 3 WHERE n < 200",
        long_url,
        "ALTER TABLE events ALTER ratio TYPE numeric; ALTER TABLE events ALTER ratio TYPE float8",
        "DROP INDEX events_shown_idx; CREATE INDEX other ON events (shown(at), n)",
        "ALTER TABLE events DROP label;
         ALTER TABLE events ADD label text GENERATED ALWAYS AS (shown(at)) STORED;
         REFRESH MATERIALIZED VIEW first_event",
    ] {
        site.sources[0].execute(change).await;
        site.assert_same_events(change).await;
    }
    let first = site.sources[0].execute("TABLE first_event").await;
    let is_refreshed = format!("SELECT 1 FROM first_event WHERE min = '{}'", first[0]);
    site.replica.until_rows(&is_refreshed).await;
    assert!(!site.daemon.log().contains("adapted the replica's schema"));

    // A copy repairs the generated values that an earlier version has written.
    let spoil = "SET session_replication_role = replica; ALTER FUNCTION shown SET app.unit = 'mm';
        UPDATE events SET at = at WHERE n < 10; ALTER FUNCTION shown RESET ALL";
    site.replica.execute(spoil).await;
    assert!(site.daemon.admin_command(&["recopy", "--table", "public.events"]).status.success());
    site.assert_same_events("recopy").await;

    // The time zone changes while the daemon runs, and then while it is stopped.
    let unchecked = "ALTER TABLE events DROP CONSTRAINT events_at_check";
    site.sources[0].execute(unchecked).await;
    for (index, zone) in ["America/Lima", "Europe/Oslo"].into_iter().enumerate() {
        let is_running = index == 0;
        if !is_running {
            site.daemon.terminate();
        }
        site.sources[0].execute(&format!("ALTER DATABASE postgres SET timezone = '{zone}'")).await;
        if is_running {
            site.daemon.until_green();
        }
        let n = 40_000 + index as u32;
        site.sources[0].execute(&insert_sql(n, n)).await;
        if !is_running {
            site.daemon.start();
        }
        site.daemon.until_green();
        let expected = site.sources[0].execute(ROWS).await;
        assert_eq!(site.replica.execute(ROWS).await, expected, "{zone}");
    }

    // No remedy helps with a setting of one session, so none is repeated.
    site.sources[0].execute("ALTER DATABASE postgres SET default_toast_compression = pglz").await;
    site.daemon.until_green();
    let other_url = long_url.replace("1, 50", "2, 51");
    site.sources[0].execute(&format!("SET default_toast_compression = lz4; {other_url}")).await;
    let is_refused = |status: &serde_json::Value| status.to_string().contains("index row");
    site.daemon.until_status("the refusal", is_refused).await;
    let has_remedy = |status: &serde_json::Value| status.to_string().contains("another method");
    site.daemon.until_status("its remedy", has_remedy).await;
    assert!(site.daemon.log().matches("adapted the replica's schema").count() < 5);
    site.sources[0].execute("ALTER DATABASE postgres RESET default_toast_compression").await;
    site.replica.until_rows("SELECT 1 FROM pages HAVING count(*) = 2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_with_different_settings_are_reported() {
    let site = Site::start(2, EVENTS).await;
    site.sources[1].execute("ALTER SYSTEM SET extra_float_digits = 0").await;
    site.sources[1].execute("SELECT pg_reload_conf()").await;
    let is_reported = |line: &String| {
        line.contains("extra_float_digits: differs between the sources") && line.contains("shown")
    };
    let find = || listed_differences(&site.daemon)?.into_iter().find(is_reported);
    site.daemon.until("the difference", find).await;
    site.until_gap("extra_float_digits").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_is_filled_under_the_sources_settings() {
    let mut sources = Vec::new();
    for shard in 1..=2 {
        let source = Postgres::start_with(SERVER_WIDE).await;
        let events = format!(
            "CREATE FUNCTION shown(timestamptz) RETURNS text IMMUTABLE LANGUAGE plpgsql
                 AS 'BEGIN RETURN $1; END';
             CREATE TABLE events (id int PRIMARY KEY, at timestamptz CHECK (extract(hour FROM at) = 3),
                 label text GENERATED ALWAYS AS (shown(at)) STORED) PARTITION BY RANGE (id);
             CREATE TABLE early PARTITION OF events FOR VALUES FROM (0) TO ({shard}0);
             INSERT INTO events VALUES ({shard}, '2026-01-02 03:00')"
        );
        source.execute(&events).await;
        sources.push(source);
    }
    let replica = Postgres::start_replica().await;
    let mut daemon = init(&sources, &replica);
    daemon.start();
    daemon.until_green();
    assert_eq!(replica.execute("SELECT label FROM events").await, ["2026-01-02 03:00:00+09"; 2]);
}
