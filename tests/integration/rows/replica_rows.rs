//! How a change finds its row at a PostgreSQL replica: keys that are equal but spelled differently,
//! rows that were never sent, and text in a database without an encoding.

use untorn_support::daemon::{Daemon, source_of};
use untorn_support::installation::init;
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{by_hand, until_equal};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_that_is_written_otherwise_is_that_of_one_row() {
    let servers = [Postgres::start().await];
    let replica = Postgres::start_replica().await;
    let [source] = &servers;
    let tables = "CREATE EXTENSION citext;
                  CREATE TABLE names (name citext, version numeric, body text, n int, PRIMARY KEY (name, version));
                  ALTER TABLE names ALTER body SET STORAGE EXTERNAL; CREATE TABLE seen_names (LIKE names INCLUDING ALL)";
    let names = "SELECT name, n, repeat('x', 9000), n FROM unnest('{Ada,Bea,Cid,Dan,Eve}'::text[]) WITH \
         ORDINALITY AS u (name, n)";
    source
        .execute(&format!(
            "{tables}; INSERT INTO names {names}; INSERT INTO seen_names {names}; CREATE \
             PUBLICATION untorn FOR ALL TABLES"
        ))
        .await;
    let mut daemon = init(&servers, &replica);
    // One table has triggers that fire, so its changes are applied one at a time.
    replica
        .execute(
"CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NEW; END $$;
             CREATE TRIGGER see BEFORE INSERT OR UPDATE ON seen_names FOR EACH ROW EXECUTE FUNCTION see();
             ALTER TABLE seen_names ENABLE ALWAYS TRIGGER see")
        .await;

    daemon.start();
    daemon.until_ready().await;
    for table in ["names", "seen_names"] {
        source
            .execute(&format!(
                "UPDATE {table} SET name = 'ADA' WHERE n = 1; UPDATE {table} SET version = 2.00, n = 12 WHERE n = 2;
                 BEGIN; DELETE FROM {table} WHERE n = 3; INSERT INTO {table} VALUES ('CID', 3.0, 'new', 13);
                 UPDATE {table} SET name = 'dan' WHERE n = 4; UPDATE {table} SET name = 'DAN' WHERE n = 4; COMMIT;
                 UPDATE {table} SET name = 'Eva' WHERE n = 5"
            ))
            .await;
    }
    until_equal(&daemon, &replica, &servers, &["names", "seen_names"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_that_were_never_sent_come_with_a_copy() {
    let servers = [Postgres::start().await];
    let replica = Postgres::start().await;
    let [source] = &servers;
    let tables = "CREATE TABLE parts (id int PRIMARY KEY, big text, note text) PARTITION BY RANGE (id);
                  CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM (0) TO (1000);
                  CREATE TABLE few (id int PRIMARY KEY, big text, note text); ALTER TABLE few ALTER big SET STORAGE EXTERNAL;
                  CREATE TABLE lines (a int, b text); ALTER TABLE lines REPLICA IDENTITY FULL";
    source
        .execute(&format!(
            "{tables}; CREATE TABLE parts_2 (LIKE parts INCLUDING ALL); ALTER TABLE parts_2 ALTER big SET STORAGE EXTERNAL;
             INSERT INTO parts_2 SELECT id, repeat('y', 9000), 'n' FROM generate_series(1000, 1009) id;
             INSERT INTO parts VALUES (1, 'b', 'n'); INSERT INTO few SELECT id, repeat('y', 9000), 'n' FROM generate_series(1, 20) id;
             INSERT INTO lines VALUES (1, 'x'), (2, 'x'), (3, 'x');
             CREATE PUBLICATION untorn FOR TABLE parts, lines, few WHERE (id > 10) WITH (publish_via_partition_root)"
        ))
        .await;
    replica
        .execute(&format!(
            "{tables}; CREATE TABLE parts_2 PARTITION OF parts FOR VALUES FROM (1000) TO (2000)"
        ))
        .await;
    let mut daemon = Daemon::new(&by_hand(&replica, &servers, ""));
    daemon.start();
    daemon.until_ready().await;
    source
        .execute("ALTER TABLE parts ATTACH PARTITION parts_2 FOR VALUES FROM (1000) TO (2000)")
        .await;
    source
        .execute(
            "UPDATE parts SET note = 'u' WHERE id IN (1, 1001); UPDATE parts SET id = 1500 WHERE \
             id = 1002",
        )
        .await;
    source.execute("ALTER PUBLICATION untorn SET TABLE parts, lines, few").await;
    source.execute("UPDATE few SET note = 'u' WHERE id % 2 = 0").await;
    until_equal(&daemon, &replica, &servers, &["parts", "few"]).await;
    // A row that was deleted at the replica does not stop the stream either.
    replica.tamper("DELETE FROM lines WHERE a = 1; DELETE FROM few WHERE id = 12").await;
    source
        .execute("UPDATE lines SET b = 'y' WHERE a < 3; UPDATE few SET note = 'v' WHERE id = 12")
        .await;
    until_equal(&daemon, &replica, &servers, &["parts", "few", "lines"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn texts_without_an_encoding_move_and_are_verified() {
    let server = Postgres::start().await;
    let replica = Postgres::start().await;
    let tables = "CREATE TABLE names (name text PRIMARY KEY, body text, n int); ALTER TABLE names ALTER \
         body SET STORAGE EXTERNAL";
    for server in [&server, &replica] {
        server
            .execute("CREATE DATABASE bytes ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
            .await;
        execute(&server.connect_to("bytes").await, tables).await;
    }
    let source = server.connect_to("bytes").await;
    let rows = "INSERT INTO names SELECT E'\\xe4' || n, repeat(E'\\xf6', 9000), n FROM \
         generate_series(1, 9) n";
    execute(&source, &format!("{rows}; CREATE PUBLICATION untorn FOR ALL TABLES")).await;
    let sections = format!(
        "{}[replica]\nkind = \"postgres\"\n[[replica.tablets]]\nname = \"reports\"\nurl = \"{}\"\n",
        source_of(std::slice::from_ref(&server))
            .replace(&server.url("postgres"), &server.url("bytes")),
        replica.url("bytes")
    );
    let mut daemon = Daemon::new(&sections);
    daemon.start();
    daemon.until_ready().await;
    execute(
        &source,
        "UPDATE names SET name = E'\\xfc' WHERE n = 1; UPDATE names SET n = 22 WHERE n = 2",
    )
    .await;
    let copy = replica.connect_to("bytes").await;
    let expected = execute(
        &source,
        "SELECT md5(string_agg(n::text || md5(name) || md5(body), ',' ORDER BY n)) FROM names",
    )
    .await;
    let deadline = std::time::Instant::now() + untorn_support::daemon::WAIT_TIMEOUT;
    while execute(
        &copy,
        "SELECT md5(string_agg(n::text || md5(name) || md5(body), ',' ORDER BY n)) FROM names",
    )
    .await
        != expected
    {
        assert!(std::time::Instant::now() < deadline, "{:?}\n{}", daemon.status(), daemon.log());
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    let verified = daemon.admin_command(&["verify"]);
    assert!(verified.status.success(), "{verified:?}");
    assert!(daemon.terminate().success(), "{}", daemon.log());
}
