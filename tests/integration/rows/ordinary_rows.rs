//! Rows in common real-world setups: keys that are not sent completely, partitions with their own
//! replica identity, rows that arrive with an attached partition, renamed enum labels. An embedded
//! replica must equal the source, and a stream that cannot continue must report a remedy.

use untorn_support::daemon::{Daemon, source_of, source_tablet};
use untorn_support::postgres::{Postgres, execute};

const TABLES: &str = "
    CREATE TYPE state AS ENUM ('ok', 'bad');
    CREATE TABLE codes (tenant int, code text, norm text GENERATED ALWAYS AS (lower(code)) STORED, v int, PRIMARY KEY (tenant, norm));
    CREATE TABLE parts (id int PRIMARY KEY, big text, note text) PARTITION BY RANGE (id);
    CREATE TABLE parts_1 PARTITION OF parts FOR VALUES FROM (0) TO (1000);
    ALTER TABLE parts ALTER big SET STORAGE EXTERNAL;
    ALTER TABLE parts_1 ALTER big SET STORAGE EXTERNAL;
    ALTER TABLE parts REPLICA IDENTITY FULL;
    CREATE TABLE events (id int, at date, body text) PARTITION BY RANGE (at);
    CREATE TABLE events_1 PARTITION OF events (PRIMARY KEY (id)) FOR VALUES FROM ('2020-01-01') TO ('2030-01-01');
    CREATE TABLE totals (s state PRIMARY KEY, n int);
    CREATE TABLE audit (id int PRIMARY KEY, of regclass, s state);
    CREATE TABLE keys (k text PRIMARY KEY, n int);
    INSERT INTO codes (tenant, code, v) VALUES (1, 'Alpha', 10), (1, 'Beta', 20), (2, 'Alpha', 30);
    INSERT INTO parts SELECT id, repeat('x', 9000), 'n' FROM generate_series(1, 5) id;
    INSERT INTO events SELECT id, '2021-01-01', 'b' FROM generate_series(1, 3) id;
    INSERT INTO totals VALUES ('ok', 1), ('bad', 2);
    INSERT INTO audit VALUES (1, 'totals', 'ok');
    CREATE PUBLICATION untorn FOR ALL TABLES WITH (publish_via_partition_root = true)";

/// Waits until the replica has the source's rows. `row` is the SQL expression that formats a row as
/// a CSV line.
async fn until_same(daemon: &Daemon, source: &Postgres, table: &str, row: &str) {
    let expected = source.execute(&format!("SELECT {row} FROM {table} ORDER BY 1")).await;
    let rows = || {
        let text = daemon.scan(&format!("public.{table}"), "latest", "csv").ok()?;
        let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
        lines.sort_unstable();
        (lines == expected).then_some(())
    };
    daemon.until(&format!("{table} as {expected:?}"), rows).await;
}

async fn until_stopped(daemon: &Daemon, phrases: &[&str]) -> String {
    let stopped =
        daemon.until_status("stopped", |status| status["streams"][0]["state"] == "stopped").await;
    let cause = stopped["streams"][0]["cause"].as_str().unwrap().to_owned();
    assert!(phrases.iter().all(|phrase| cause.contains(phrase)), "{cause}");
    cause
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_replica_equals_its_source_in_common_setups() {
    let servers = [Postgres::start().await];
    let [source] = &servers;
    source.execute(TABLES).await;
    let mut daemon = Daemon::new(&source_of(&servers));
    let checked = daemon.config_command(&["check", "--connect"]);
    let checked = String::from_utf8_lossy(&[checked.stdout, checked.stderr].concat()).into_owned();
    for phrases in [
        "\"public\".\"codes\" will stop the stream",
        "ALTER TABLE public.events_1 REPLICA IDENTITY FULL;",
    ] {
        assert!(checked.contains(phrases), "{checked}");
    }
    daemon.start();
    daemon.until_ready().await;
    let codes = "concat_ws(',', tenant, code, v)";
    source.execute("INSERT INTO codes (tenant, code, v) VALUES (1, 'Gamma', 40)").await;
    until_same(&daemon, source, "codes", codes).await;
    // The partitioned table has REPLICA IDENTITY FULL, but its partition logs only keys.
    let parts = "concat_ws(',', id, big, note)";
    source.execute("UPDATE parts SET id = 101 WHERE id = 1; DELETE FROM parts WHERE id = 2").await;
    until_same(&daemon, source, "parts", parts).await;
    // The rows of an attached partition were never streamed.
    source
        .execute(
            "CREATE TABLE parts_2 (LIKE parts INCLUDING ALL);
             INSERT INTO parts_2 SELECT id, repeat('y', 9000), 'n' FROM generate_series(1000, 1004) id;
             ALTER TABLE parts ATTACH PARTITION parts_2 FOR VALUES FROM (1000) TO (2000);
             UPDATE parts SET note = 'u' WHERE id = 1001",
        )
        .await;
    until_same(&daemon, source, "parts", parts).await;
    // An enum label in a key is renamed, which changes the key's text.
    source.execute("ALTER TYPE state RENAME VALUE 'ok' TO 'fine'").await;
    source
        .execute("UPDATE totals SET n = 3 WHERE s = 'fine'; DELETE FROM totals WHERE s = 'bad'")
        .await;
    until_same(&daemon, source, "totals", "concat_ws(',', s, n)").await;
    // So does renaming a table in a `regclass` value. Rows may also arrive with a label that was
    // renamed before the daemon saw it.
    source.execute("ALTER TYPE state ADD VALUE 'new'").await;
    source.execute("INSERT INTO audit VALUES (2, 'audit', 'new')").await;
    source
        .execute(
            "ALTER TYPE state RENAME VALUE 'new' TO 'newer'; ALTER TABLE audit RENAME TO audits",
        )
        .await;
    until_same(&daemon, source, "audits", "concat_ws(',', id, 'public.' || of, s)").await;

    // A change whose row cannot be identified stops the stream with an explicit error, and the
    // reported remedy restarts it.
    source.execute("DELETE FROM codes WHERE v = 10").await;
    let phrases = [
        "\"norm\"",
        "ALTER TABLE public.codes REPLICA IDENTITY FULL;",
        "untorn recopy --table public.codes",
    ];
    until_stopped(&daemon, &phrases).await;
    source.execute("ALTER TABLE codes REPLICA IDENTITY FULL").await;
    assert!(daemon.admin_command(&["recopy", "--table", "public.codes"]).status.success());
    until_same(&daemon, source, "codes", codes).await;
    source.execute("DELETE FROM codes WHERE v = 20").await;
    until_same(&daemon, source, "codes", codes).await;
    // A row that cannot be stored holds readers, until the row is deleted.
    source.execute("INSERT INTO keys VALUES (repeat('k', 100000), 1); INSERT INTO keys VALUES ('short', 2)").await;
    let names_the_row = |status: &serde_json::Value| {
        status["streams"][0]["copy"]["cause"]
            .as_str()
            .is_some_and(|c| c.contains("public.keys") && c.contains("kkkk"))
    };
    daemon.until_status("the row is named", names_the_row).await;
    source.execute("UPDATE codes SET v = 41 WHERE v = 40").await;
    assert_eq!(daemon.status().unwrap()["hold"]["is_held"], true);
    assert!(daemon.scan("public.codes", "latest", "csv").unwrap().contains("Gamma,40"));
    source.execute("DELETE FROM keys WHERE n = 1").await;
    until_same(&daemon, source, "codes", codes).await;
    until_same(&daemon, source, "keys", "concat_ws(',', k, n)").await;
    assert!(daemon.admin_command(&["verify"]).status.success());
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn bytes_without_an_encoding_and_branches_without_a_common_gid() {
    let server = Postgres::start().await;
    let databases = ["one", "two"];
    for database in databases {
        server
            .execute(&format!(
                "CREATE DATABASE {database} ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0"
            ))
            .await;
        let tables = "CREATE TABLE names (id int PRIMARY KEY, name text); CREATE PUBLICATION untorn FOR \
             ALL TABLES";
        execute(&server.connect_to(database).await, tables).await;
    }
    let [one, two] = [server.connect_to("one").await, server.connect_to("two").await];
    execute(&one, "INSERT INTO names VALUES (1, E'Zo\\xeb')").await;
    let tablets = databases.map(|database| source_tablet(database, &server.url(database)));
    let mut daemon = Daemon::new(&format!("[source]\nkind = \"postgres\"\n{}", tablets.concat()));
    daemon.start();
    daemon.until_ready().await;
    execute(&one, "INSERT INTO names VALUES (2, E'\\xff')").await;
    let rows = |expected: &[&[u8]]| {
        let output = daemon.admin_command(&[
            "scan",
            "--table",
            "public.names",
            "--at",
            "latest",
            "--format",
            "csv",
        ]);
        let mut lines: Vec<&[u8]> =
            output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).collect();
        lines.sort_unstable();
        (lines == expected).then_some(())
    };
    daemon.until("both rows", || rows(&[b"1,Zo\xeb", b"2,\xff"])).await;

    // PgDog's gids end with the shard's number.
    for (client, id, shard) in [(&one, 10, 0), (&two, 11, 1)] {
        let prepare = format!("PREPARE TRANSACTION '__pgdog_2pc_7f_9_{shard}'");
        execute(client, &format!("BEGIN; INSERT INTO names VALUES ({id}, 'x'); {prepare}")).await;
    }
    execute(&one, "COMMIT PREPARED '__pgdog_2pc_7f_9_0'").await;
    execute(&one, "INSERT INTO names VALUES (3, 'later')").await;
    daemon.until_finished("__pgdog_2pc_7f_9").await;
    daemon
        .until("both parts", || rows(&[b"1,Zo\xeb", b"10,x", b"11,x", b"2,\xff", b"3,later"]))
        .await;
    let parts = daemon.explain("__pgdog_2pc_7f_9");
    assert!(
        parts
            .iter()
            .all(|found| found["involved"].as_array().is_some_and(|involved| involved.len() == 2)),
        "{parts:?}"
    );
    execute(&two, "COMMIT PREPARED '__pgdog_2pc_7f_9_1'").await;
}
