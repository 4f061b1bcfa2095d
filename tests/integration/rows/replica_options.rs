//! What untorn does, depending on its configuration, when a PostgreSQL replica lacks, rejects or
//! loses something.

use std::time::Duration;
use tokio::time::{Instant, sleep};
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, binary, isolate_in};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{by_hand, refused, until_equal, until_stream};
use untorn_support::small_disk::SmallDisk;

const DOCUMENTS: &str = "CREATE TABLE documents (id int8 PRIMARY KEY, body text);
    INSERT INTO documents SELECT id, md5(id::text) FROM generate_series(1, 100) id;
    CREATE PUBLICATION untorn FOR ALL TABLES";

/// Waits until the replica has a table.
async fn until_created(daemon: &Daemon, replica: &Postgres, table: &str) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while replica
        .execute(&format!("SELECT FROM pg_class WHERE relname = '{table}'"))
        .await
        .is_empty()
    {
        assert!(Instant::now() < deadline, "{table} was not created\n{}", daemon.log());
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn asynchronous_commits_lose_nothing_and_what_is_missing_is_created() {
    let servers = [Postgres::start().await];
    let [source] = &servers;
    source.execute(DOCUMENTS).await;
    let mut replica = Postgres::start_with(&["wal_writer_delay=10s", "fsync=on"]).await;
    let options =
        "synchronous_commit = false\nmissing_tables = \"create\"\nmissing_columns = \"add\"\n";
    let mut daemon = Daemon::new(&by_hand(&replica, &servers, options));
    daemon.start();
    daemon.until_ready().await;
    until_created(&daemon, &replica, "documents").await;
    until_equal(&daemon, &replica, &servers, &["documents"]).await;
    // The first cut contains copied rows and no decision. It must not be lost either, once those
    // rows are no longer staged.
    sleep(Duration::from_secs(1)).await;
    replica.kill();
    replica.start_server().await;
    until_created(&daemon, &replica, "documents").await;
    until_equal(&daemon, &replica, &servers, &["documents"]).await;
    // New rows (written by COPY), existing rows, and both in one run.
    for round in 1..=5 {
        let from = round * 1_000;
        let to = round * 1_000 + 999;
        source
            .execute(&format!(
                "INSERT INTO documents SELECT id, 'a\\b' FROM generate_series({from}, {to}) id"
            ))
            .await;
        source
            .execute(&format!("UPDATE documents SET body = body || '{round}' WHERE id % 3 = 0"))
            .await;
        source.execute(&format!("DELETE FROM documents WHERE id = {from}")).await;
        if round % 2 == 0 {
            // The crash loses what the server had committed but not flushed.
            replica.kill();
            replica.start_server().await;
        }
    }
    // The table's creation may have been lost too.
    until_created(&daemon, &replica, "documents").await;
    until_equal(&daemon, &replica, &servers, &["documents"]).await;
    source
        .execute(
            "CREATE TABLE late (a text, b int, n numeric, PRIMARY KEY (a, b)); INSERT INTO late \
             VALUES ('x', 1, 2.50)",
        )
        .await;
    source.execute("ALTER TABLE documents ADD COLUMN more timestamptz").await;
    source.execute("UPDATE documents SET more = '2026-01-01 00:00:00Z' WHERE id < 50").await;
    until_created(&daemon, &replica, "late").await;
    until_equal(&daemon, &replica, &servers, &["late", "documents"]).await;
    // A replica that stores no commit times returns null for them.
    let output = daemon.admin_command(&[
        "scan",
        "--table",
        "public.late",
        "--with-time",
        "--format",
        "json",
    ]);
    let scanned = String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(scanned, "{\"a\":\"x\",\"b\":1,\"n\":\"2.50\",\"_hybrid_time\":null}\n");
    // Everything is durable after a clean shutdown too: the server crashes while the daemon is
    // down.
    assert!(daemon.terminate().success(), "{}", daemon.log());
    replica.kill();
    replica.start_server().await;
    daemon.start();
    source.execute("DELETE FROM documents WHERE id = 1").await;
    until_equal(&daemon, &replica, &servers, &["late", "documents"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "needs root: tests/prove long"]
async fn a_full_server_other_types_and_a_session_of_an_owner_that_was_killed() {
    let servers = [Postgres::start().await];
    let [source] = &servers;
    source.execute(DOCUMENTS).await;
    source
        .execute(
            "CREATE TABLE names (name text PRIMARY KEY); INSERT INTO names VALUES ('a'), ('A')",
        )
        .await;
    let replica = Postgres::start().await;
    replica
        .execute(
            "CREATE COLLATION blind (provider = icu, locale = 'und-u-ks-level2', deterministic = false);
             CREATE TABLE names (name text COLLATE blind PRIMARY KEY)",
        )
        .await;
    // The table is stored on a small disk of its own.
    let disk = SmallDisk::mount(replica.socket_dir().join("small"), "8m");
    disk.chown("postgres");
    replica
        .execute(&format!(
            "CREATE TABLESPACE small LOCATION '{}'",
            replica.socket_dir().join("small").display()
        ))
        .await;
    replica
        .execute(
            "CREATE TABLE documents (id int4 PRIMARY KEY, body varchar(10000)) TABLESPACE small",
        )
        .await;
    let sections = by_hand(&replica, &servers, "");
    let mut daemon = Daemon::new(&sections);
    let check = daemon.config_command(&["check", "--connect"]);
    let report = String::from_utf8_lossy(&check.stderr).into_owned();
    let remedy = "ALTER TABLE \"public\".\"documents\" ALTER COLUMN \"id\" TYPE \"int8\"";
    assert!(
        !check.status.success() && report.contains("int4 in key column") && report.contains(remedy),
        "{report}"
    );
    let collate =
        "ALTER TABLE \"public\".\"names\" ALTER COLUMN \"name\" TYPE \"text\" COLLATE \"C\";";
    assert!(report.contains("nondeterministic collation") && report.contains(collate), "{report}");
    replica.execute(collate).await;
    // The daemon reports the same problem, and resumes once it is fixed.
    daemon.start();
    let stopped = |log: &str| log.contains(remedy);
    daemon.until("the status names the type", || stopped(&daemon.log()).then_some(())).await;
    replica.execute("ALTER TABLE documents ALTER COLUMN id TYPE int8").await;
    until_equal(&daemon, &replica, &servers, &["documents", "names"]).await;

    // A value that does not fit.
    source.execute("INSERT INTO documents VALUES (1000, repeat('x', 20000))").await;
    until_stream(&daemon, "stopped", "value too long").await;
    let transaction = refused(&daemon);
    assert!(daemon.admin_command(&["skip", &transaction]).status.success());
    source.execute("DELETE FROM documents WHERE id = 1000").await;
    until_equal(&daemon, &replica, &servers, &["documents"]).await;

    source
        .execute(
            "INSERT INTO documents SELECT id, repeat(md5(id::text), 100) FROM \
             generate_series(2000, 6000) id",
        )
        .await;
    source
        .execute(
            "UPDATE documents SET body = (SELECT string_agg(md5(random()::text), '') FROM \
         generate_series(1, 100) WHERE documents.id > 0) WHERE id >= 2000",
        )
        .await;
    until_stream(&daemon, "waiting", "disk is full").await;
    disk.resize("200m");
    until_equal(&daemon, &replica, &servers, &["documents"]).await;

    // An owner is killed while its session waits for a lock. The next owner terminates that
    // session.
    let locker = replica.connect().await;
    execute(&locker, "BEGIN; LOCK TABLE documents IN SHARE MODE").await;
    source.execute("UPDATE documents SET body = 'after' WHERE id < 10").await;
    let waiting =
        "SELECT pid FROM pg_locks JOIN untorn.progress ON pid = backend WHERE NOT granted";
    let old = loop {
        if let [pid] = &replica.execute(waiting).await[..] {
            break pid.clone();
        }
        sleep(Duration::from_millis(20)).await;
    };
    daemon.kill();
    daemon.start();
    let old_session = format!("SELECT pid FROM pg_stat_activity WHERE pid = {old}");
    let owner_backend = "SELECT backend FROM untorn.progress";
    while replica.execute(owner_backend).await == [old.clone()] {
        sleep(Duration::from_millis(20)).await;
    }
    assert!(
        replica.execute(&old_session).await.is_empty(),
        "the previous owner's session survived the takeover"
    );
    execute(&locker, "COMMIT").await;
    until_equal(&daemon, &replica, &servers, &["documents"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn check_names_what_a_replica_server_lacks_and_its_statements_fix_it() {
    let servers = [Postgres::start().await];
    servers[0].execute(DOCUMENTS).await;
    servers[0].execute("CREATE TABLE late (a text, b int, PRIMARY KEY (a, b))").await;
    servers[0]
        .execute(
            "CREATE TABLE events (id int8 GENERATED ALWAYS AS IDENTITY PRIMARY KEY, number int8)",
        )
        .await;
    let replica = Postgres::start().await;
    replica
        .execute(
            "CREATE ROLE applier LOGIN; CREATE TABLE documents (id int8 PRIMARY KEY);
             CREATE TABLE events (id int8 GENERATED ALWAYS AS IDENTITY PRIMARY KEY, number int8 GENERATED ALWAYS AS IDENTITY);
             ALTER TABLE events ENABLE ROW LEVEL SECURITY; ALTER TABLE events ADD here serial; INSERT INTO events DEFAULT VALUES;
             ALTER TABLE documents ADD event int8 REFERENCES events, REPLICA IDENTITY NOTHING; CREATE PUBLICATION onward FOR TABLE documents;
             DO $$ DECLARE t name; BEGIN
                 SELECT tgname INTO t FROM pg_trigger WHERE tgrelid = 'documents'::regclass AND tgisinternal LIMIT 1;
                 EXECUTE format('ALTER TABLE documents ENABLE ALWAYS TRIGGER %I', t);
             END $$",
        )
        .await;
    let sections = by_hand(&replica, &servers, "").replace(
        &replica.url("postgres"),
        &replica.url("postgres").replace("postgres@", "applier@"),
    );
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("untorn.toml");
    std::fs::write(&file, format!("data_dir = {:?}\n{sections}", dir.path().join("data"))).unwrap();
    let mut messages = Vec::new();
    let mut rounds = 0;
    loop {
        let mut command = binary();
        isolate_in(
            command.args(["check", "--connect", "--format", "json", "--config"]).arg(&file),
            dir.path(),
        );
        let output = tokio::task::block_in_place(|| command.output()).unwrap();
        let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let errors = report["faults"].as_array().unwrap();
        if errors.is_empty() {
            let summary = report["servers"][1].as_str().unwrap();
            assert!(
                summary.contains("3 of 3 tables exist; nothing has been replicated yet"),
                "{report}"
            );
            break;
        }
        let session = replica.connect().await;
        for error in errors {
            assert_eq!(error["key"], "replica.tablets[0]", "{report}");
            messages.push(error["what"].as_str().unwrap().to_owned());
            let sql = error["sql"].as_str().unwrap();
            assert!(!sql.is_empty(), "{report}");
            execute(&session, sql).await;
        }
        rounds += 1;
        assert!(rounds < 5, "{report}");
    }
    let messages = messages.join("\n");
    for part in [
        "session_replication_role",
        "schema untorn",
        "does not exist",
        "lacks columns",
        "lacks SELECT",
        "already contains rows",
        "GENERATED ALWAYS",
        "row security",
        "foreign keys",
        "sequence",
        "a publication on this server forbids",
    ] {
        assert!(messages.contains(part), "{part} in\n{messages}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_role_may_not_create_is_listed_and_a_dropped_slot_is_reported() {
    let servers = [Postgres::start().await];
    let [source] = &servers;
    source
        .execute(
            "CREATE TABLE prices (id int8 PRIMARY KEY, price float8); INSERT INTO prices VALUES (1, 0.5);
             CREATE PUBLICATION untorn FOR ALL TABLES",
        )
        .await;
    let replica = Postgres::start().await;
    replica
        .execute(
            "CREATE TABLE prices (id int8 PRIMARY KEY, price float4);
             CREATE ROLE applier LOGIN; CREATE SCHEMA untorn AUTHORIZATION applier;
             GRANT SET ON PARAMETER session_replication_role TO applier;
             GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON ALL TABLES IN SCHEMA public TO applier;
             ALTER ROLE applier SET default_transaction_read_only = on",
        )
        .await;
    let sections =
        by_hand(&replica, &servers, "missing_tables = \"create\"\nmissing_columns = \"add\"\n")
            .replace(
                &replica.url("postgres"),
                &replica.url("postgres").replace("postgres@", "applier@"),
            );
    let mut daemon = Daemon::new(&sections);
    let checked = |daemon: &Daemon| {
        let output = daemon.config_command(&["check", "--connect"]);
        String::from_utf8_lossy(&output.stderr).into_owned()
            + &String::from_utf8_lossy(&output.stdout)
    };
    let report = checked(&daemon);
    let remedy = "ALTER ROLE applier RESET default_transaction_read_only;";
    assert!(
        report.contains("is float4 here and float8 at the source") && report.contains(remedy),
        "{report}"
    );
    replica.execute(remedy).await;
    daemon.start();
    until_equal(&daemon, &replica, &servers, &["prices"]).await;

    source
        .execute(
            "ALTER TABLE prices ADD COLUMN note text; INSERT INTO prices VALUES (2, 1, 'later')",
        )
        .await;
    until_stream(
        &daemon,
        "stopped",
        "may not add them; run there:\nALTER TABLE \"public\".\"prices\" ADD COLUMN",
    )
    .await;
    replica.execute("ALTER TABLE prices ADD COLUMN note text").await;
    daemon.admin_command(&["retry"]);
    until_equal(&daemon, &replica, &servers, &["prices"]).await;
    source.execute("CREATE TABLE late (id int PRIMARY KEY); INSERT INTO late VALUES (1)").await;
    until_stream(
        &daemon,
        "stopped",
        "may not create it; run there:\nCREATE TABLE \"public\".\"late\"",
    )
    .await;
    let report = checked(&daemon);
    assert!(report.contains("GRANT USAGE, CREATE ON SCHEMA \"public\" TO \"applier\""), "{report}");
    replica.execute("GRANT CREATE ON SCHEMA public TO applier").await;
    daemon.admin_command(&["retry"]);
    until_created(&daemon, &replica, "late").await;
    until_equal(&daemon, &replica, &servers, &["prices", "late"]).await;

    assert!(daemon.terminate().success(), "{}", daemon.log());
    source.drop_slot("shard_a").await;
    let report = checked(&daemon);
    assert!(
        report.contains(
            "slot \"shard_a\" no longer exists, but the replica contains transactions from \"shard-a\""
        ),
        "{report}"
    );
}
