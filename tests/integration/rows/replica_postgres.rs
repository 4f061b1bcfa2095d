//! PostgreSQL as the replica: ordinary clients read it, and it is never torn, whichever process is
//! killed.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::time::{Duration, Instant};
use tokio::time::sleep;
use untorn_support::bank::{ACCOUNTS, Tellers, bank};
use untorn_support::daemon::{Daemon, WAIT_TIMEOUT, source_of};
use untorn_support::installation::{Installation, Variant, init};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::replica::{Auditor, by_hand, refused, until_equal, until_stream};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn it_is_ready_only_once_the_first_cut_can_be_read() {
    let source = [Postgres::start().await];
    let replica = Postgres::start().await;
    source[0]
        .execute(
            "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE PUBLICATION \
             untorn FOR ALL TABLES",
        )
        .await;
    replica.execute("CREATE TABLE t (id int PRIMARY KEY)").await;
    let session = replica.connect().await;
    execute(&session, "BEGIN; LOCK TABLE t IN ACCESS EXCLUSIVE MODE").await;
    let mut daemon = Daemon::new(&by_hand(&replica, &source, ""));
    daemon.start();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let waits = "SELECT 1 FROM pg_locks WHERE NOT granted";
    while replica.execute(waits).await.is_empty() {
        assert!(Instant::now() < deadline, "the first cut is not written\n{}", daemon.log());
        sleep(Duration::from_millis(50)).await;
    }
    // No matter what the transaction log has decided by now, it cannot be read yet.
    sleep(Duration::from_secs(1)).await;
    assert_eq!(daemon.status().unwrap()["ready"], false);
    assert!(daemon.metrics().contains("\nuntorn_ready_info 0"), "{}", daemon.metrics());
    for at in ["safe", "latest"] {
        let error = daemon.scan("public.t", at, "json").unwrap_err();
        assert!(error.contains("not ready: reports has no visible data yet"), "{error}");
    }
    execute(&session, "COMMIT").await;
    daemon.until_ready().await;
    assert_eq!(daemon.scan("public.t", "safe", "csv").unwrap().lines().last(), Some("1"));
    // What has been visible is still visible after a restart.
    daemon.kill();
    daemon.start();
    daemon.until_ready().await;
    assert_eq!(daemon.scan("public.t", "latest", "csv").unwrap().lines().last(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn readers_of_the_server_never_see_a_part_of_a_transaction() {
    read_during_crashes(Variant::Init).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "another variant: tests/prove long"]
async fn readers_of_a_manual_replica_never_see_a_part_of_a_transaction() {
    read_during_crashes(Variant::Manual).await;
}

async fn read_during_crashes(variant: Variant) {
    let bank = bank(2, 2_000).await;
    let Installation { mut daemon, replica, .. } = Installation::new(variant, &bank).await;
    let mut replica = replica.unwrap();
    let tellers = Tellers::start(&bank, 2);
    let auditor = Auditor::start(replica.url("postgres"), ACCOUNTS * 2);
    let mut rng = SmallRng::seed_from_u64(11);
    daemon.start();
    daemon.until_ready().await;
    for round in 0..12 {
        // A daemon exits if it cannot reach its transaction log while it starts.
        if variant == Variant::Init && round % 2 == 0 {
            daemon.until_ready().await;
        }
        sleep(Duration::from_millis(rng.random_range(200..1500))).await;
        match round % 4 {
            0 => {
                replica.kill();
                sleep(Duration::from_millis(rng.random_range(0..500))).await;
                replica.start_server().await;
            }
            2 => {
                replica.stop();
                replica.start_server().await;
            }
            _ => {
                daemon.kill();
                daemon.start();
            }
        }
    }
    let moved = tellers.stop().await;
    until_equal(&daemon, &replica, &bank, &["accounts", "legs", "filler"]).await;
    let seen = auditor.stop().await;
    bank[0].execute("TRUNCATE filler").await;
    if variant == Variant::Manual {
        // When several servers write to a table, it is unknown which rows a TRUNCATE removed. It is
        // refused, and can be skipped.
        until_stream(&daemon, "stopped", "several source servers").await;
        bank[0].execute("INSERT INTO filler VALUES (1, 'after')").await;
        replica.tamper("DELETE FROM filler WHERE id < 1000000").await;
        assert!(daemon.admin_command(&["skip", &refused(&daemon)]).status.success());
    }
    until_equal(&daemon, &replica, &bank, &["filler"]).await;
    eprintln!("{moved} transfers, {seen} reads");
    assert!(moved > 0 && seen > 0);
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

const SHOP: &str = "CREATE TABLE items (id int8 PRIMARY KEY, name text UNIQUE, price numeric(10,2), body text);
    CREATE TABLE parts (item int8 REFERENCES items DEFERRABLE INITIALLY IMMEDIATE, n int, twice int GENERATED ALWAYS AS (n * 2) STORED, PRIMARY KEY (item, n));
    CREATE TABLE notes (id int8 GENERATED ALWAYS AS IDENTITY PRIMARY KEY, body text);
    CREATE TABLE parted (id int8, region int, PRIMARY KEY (id, region)) PARTITION BY LIST (region);
    CREATE TABLE parted_1 PARTITION OF parted FOR VALUES IN (1);
    CREATE TABLE parted_2 PARTITION OF parted FOR VALUES IN (2);";

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_kind_of_table_and_change_arrives_and_what_is_refused_is_named() {
    let source = Postgres::start().await;
    source.execute(SHOP).await;
    source
        .execute(
            "INSERT INTO items SELECT n, 'item ' || n, n, repeat(md5(n::text), 200) FROM generate_series(1, 50) n;
             INSERT INTO notes (body) VALUES ('first'); INSERT INTO parts VALUES (9, 1);
             CREATE PUBLICATION untorn FOR ALL TABLES WITH (publish_via_partition_root = true)",
        )
        .await;
    let replica = Postgres::start().await;
    replica.execute(SHOP).await;
    // Least privilege: a plain role with what `check` prints.
    replica
        .execute(
            "CREATE ROLE applier LOGIN; CREATE SCHEMA untorn AUTHORIZATION applier;
             GRANT SET ON PARAMETER session_replication_role TO applier;
             GRANT SELECT, INSERT, UPDATE, DELETE, TRIGGER ON ALL TABLES IN SCHEMA public TO applier",
        )
        .await;
    let servers = [source];
    let url = replica.url("postgres").replace("postgres@", "applier@");
    // The source terminates idle sessions, which must not prevent a table that is added later from
    // being discovered.
    let source = source_of(&servers)
        .replace("sslmode=disable", "sslmode=disable&options=-c%20idle_session_timeout=300");
    let sections = format!(
        "{source}[replica]\nkind = \"postgres\"\n[[replica.tablets]]\nname = \"shop\"\nurl = \
         \"{url}\"\n"
    );
    let mut daemon = Daemon::new(&sections);
    daemon.start();
    daemon.until_ready().await;
    let [source] = &servers;
    source
        .execute(
            "BEGIN; UPDATE items SET name = 'x' WHERE id = 1; UPDATE items SET name = 'item 1' WHERE id = 2;
                    UPDATE items SET name = 'item 2' WHERE id = 1; COMMIT;
             UPDATE items SET price = price + 1 WHERE id % 2 = 0;
             UPDATE items SET id = 1003 WHERE id = 3;
             BEGIN; UPDATE items SET id = 1004, price = 7.5 WHERE id = 4; UPDATE items SET price = 8 WHERE id = 1004; COMMIT;
             INSERT INTO parts SELECT 5, n FROM generate_series(1, 20) n; DELETE FROM parts WHERE n > 15;
             INSERT INTO notes (body) VALUES ('second'), (NULL), (E'tab\\t back\\\\slash');
             INSERT INTO parted VALUES (1, 1), (2, 2); UPDATE parted SET region = 2 WHERE id = 1;
             DELETE FROM items WHERE id = 7;
             INSERT INTO items VALUES (7, 'again', 1, NULL)",
        )
        .await;
    let all = ["items", "parts", "notes", "parted"];
    until_equal(&daemon, &replica, &servers, &all).await;
    // A scan through the daemon returns the replica's rows, but cannot read at a given time.
    let scanned = daemon.scan("public.items", "safe", "csv").expect("a scan");
    assert_eq!(scanned.lines().count(), 50);
    assert!(
        daemon
            .scan("public.items", &daemon.safe_time(), "csv")
            .unwrap_err()
            .contains("no old row versions")
    );
    // Two tables linked by a foreign key are truncated and refilled. A reader with an older
    // snapshot still sees all old rows.
    let reader = replica.connect().await;
    execute(&reader, "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM notes LIMIT 1").await;
    source
        .execute(
            "BEGIN; CREATE TEMP TABLE kept AS TABLE items; TRUNCATE items, parts; INSERT INTO items TABLE kept;
                    INSERT INTO parts VALUES (6, 1); COMMIT",
        )
        .await;
    until_equal(&daemon, &replica, &servers, &all).await;
    let counted = "SELECT (SELECT count(*) FROM items), (SELECT count(*) FROM parts)";
    assert_eq!(replica.execute(counted).await, ["50|1"]);
    assert_eq!(execute(&reader, &format!("{counted}; COMMIT")).await, ["50|16"]);

    // The replica rejects a row. The cause names its key, the statement, PostgreSQL's message and
    // the transaction.
    replica.tamper("INSERT INTO items VALUES (-1, 'taken', 0, NULL)").await;
    source.execute("INSERT INTO items VALUES (60, 'taken', 1, 'of the source')").await;
    until_stream(&daemon, "stopped", "(60)").await;
    let status = daemon.status().expect("a status");
    let cause = status["streams"][0]["cause"].as_str().expect("a cause").to_owned();
    for part in [
        "\"public\".\"items\" (60)",
        "INSERT INTO",
        "duplicate key",
        "items_name_key",
        "transaction x",
    ] {
        assert!(cause.contains(part), "{part} in {cause}");
    }
    source.execute("UPDATE items SET price = 2 WHERE id = 60").await;
    replica.tamper("DELETE FROM items WHERE id = -1").await;
    assert!(daemon.admin_command(&["retry"]).status.success());
    until_equal(&daemon, &replica, &servers, &all).await;

    replica.execute("ALTER TABLE items ADD CHECK (price < 1000)").await;
    source.execute("UPDATE items SET price = 5000 WHERE id = 8").await;
    until_stream(&daemon, "stopped", "items_price_check").await;
    source.execute("UPDATE items SET price = 50 WHERE id = 8").await;
    let status = daemon.status().expect("a status");
    let cause = status["streams"][0]["cause"].as_str().expect("a cause");
    let transaction = cause
        .split("transaction ")
        .nth(1)
        .and_then(|rest| rest.split([',', ':']).next())
        .expect("the transaction's ID");
    assert!(!daemon.admin_command(&["skip", "x999999"]).status.success());
    let skipped = daemon.admin_command(&["skip", transaction]);
    let stdout = String::from_utf8_lossy(&skipped.stdout).into_owned();
    assert!(
        skipped.status.success() && stdout.contains(&format!("skipped: {transaction}")),
        "{stdout}"
    );
    until_equal(&daemon, &replica, &servers, &all).await;
    assert_eq!(replica.execute("SELECT transaction FROM untorn.skipped").await, [transaction]);
    // The streams have resumed, and the audit log records the requests, including the refused one.
    let runs = |status: &serde_json::Value| {
        status["streams"].as_array().unwrap().iter().all(|s| s["state"] == "running")
    };
    daemon.until_status("every stream runs", runs).await;
    let log = daemon.log();
    // The retry's subject is the tablet `shop`, or only `shard-a` if the tablet had just retried by
    // itself.
    for (what, subject, outcome) in
        [("retry", "sh", "done"), ("skip", "x999999", "failed"), ("skip", transaction, "done")]
    {
        let fits = |line: &&str| {
            let has_field = |name: &str, value: &str| {
                line.contains(&format!("{name}=\"{value}"))
                    || line.contains(&format!("{name}={value}"))
            };
            line.contains("untorn::audit")
                && has_field("what", what)
                && has_field("subject", subject)
                && has_field("outcome", outcome)
        };
        assert!(
            log.lines().any(|line| fits(&line)),
            "no audit line of {what} {subject}: {outcome}\n{log}"
        );
    }

    // Transient problems are reported and waited out.
    let read_only = async |on: &str| {
        replica.execute(&format!("ALTER SYSTEM SET default_transaction_read_only = {on}")).await;
        replica.execute("SELECT pg_reload_conf()").await;
    };
    read_only("on").await;
    source.execute("INSERT INTO items VALUES (61, 'sixty-one', 1, '')").await;
    until_stream(&daemon, "waiting", "read-only").await;
    read_only("off").await;
    until_equal(&daemon, &replica, &servers, &all).await;
    let locker = replica.connect().await;
    execute(
        &locker,
        "SET application_name = 'a long report'; BEGIN; LOCK TABLE items IN SHARE MODE",
    )
    .await;
    source.execute("INSERT INTO items VALUES (62, 'sixty-two', 1, '')").await;
    until_stream(&daemon, "waiting", "a long report").await;
    // After PREPARE, no process holds the lock.
    execute(&locker, "PREPARE TRANSACTION 'forgotten'").await;
    until_stream(&daemon, "waiting", "the prepared transaction 'forgotten'").await;
    execute(&locker, "COMMIT PREPARED 'forgotten'").await;
    until_equal(&daemon, &replica, &servers, &all).await;

    // Rows that a policy hides are not mistaken for deleted rows.
    replica.execute("ALTER TABLE items ENABLE ROW LEVEL SECURITY").await;
    source.execute("DELETE FROM items WHERE id = 62").await;
    until_stream(&daemon, "stopped", "ALTER ROLE \"applier\" BYPASSRLS").await;
    replica.execute("ALTER TABLE items DISABLE ROW LEVEL SECURITY").await;
    daemon.admin_command(&["retry"]);
    until_equal(&daemon, &replica, &servers, &all).await;

    // Missing columns and tables are reported with the SQL that creates them.
    source
        .execute(
            "ALTER TABLE notes ADD COLUMN extra int; INSERT INTO notes (body, extra) VALUES \
         ('third', 3)",
        )
        .await;
    until_stream(&daemon, "stopped", "ADD COLUMN IF NOT EXISTS \"extra\" \"int4\"").await;
    replica.execute("ALTER TABLE notes ADD COLUMN extra int").await;
    daemon.admin_command(&["retry"]);
    until_equal(&daemon, &replica, &servers, &all).await;
    source.execute("CREATE TABLE late (id int PRIMARY KEY); INSERT INTO late VALUES (1)").await;
    until_stream(&daemon, "stopped", "CREATE TABLE \"public\".\"late\"").await;
    replica.execute("CREATE TABLE late (id int PRIMARY KEY); GRANT ALL ON late TO applier").await;
    daemon.admin_command(&["retry"]);
    until_equal(&daemon, &replica, &servers, &["late"]).await;

    // A partition that is detached at the source is still attached at the replica, where copying
    // the parent would empty it.
    source
        .execute("ALTER TABLE parted DETACH PARTITION parted_1; INSERT INTO parted_1 VALUES (7, 1)")
        .await;
    let detach = "ALTER TABLE \"public\".\"parted\" DETACH PARTITION \"public\".\"parted_1\"";
    until_stream(&daemon, "stopped", detach).await;
    replica.tamper(&format!("{detach}; TRUNCATE parted_1")).await;
    daemon.admin_command(&["retry"]);
    until_equal(&daemon, &replica, &servers, &["parted", "parted_1"]).await;

    // Until the stream runs, a second daemon could take its slot.
    daemon.until_status("every stream runs", runs).await;

    // A second daemon is started on the same replica, and changes nothing.
    execute(&locker, "BEGIN; CREATE TABLE halfway (); PREPARE TRANSACTION 'untorn other shop 1.1'")
        .await;
    let mut second = Daemon::new(&sections);
    second.start();
    second
        .until("the second daemon is rejected", || {
            second.log().contains("belongs to another untorn").then_some(())
        })
        .await;
    assert!(second.log().contains("stop one of the two"), "{}", second.log());
    execute(&locker, "ROLLBACK PREPARED 'untorn other shop 1.1'").await;
    source.execute("INSERT INTO late VALUES (2)").await;
    until_equal(&daemon, &replica, &servers, &["late"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}

/// `ALTER TABLE` locks a parent and then its partitions, so the opposite order would deadlock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitions_are_not_locked_before_their_parent() {
    let source = [Postgres::start().await];
    let replica = Postgres::start().await;
    source[0]
        .execute(&format!(
            "{SHOP} INSERT INTO parted VALUES (1, 1), (2, 2);
             CREATE PUBLICATION untorn FOR TABLE parted WITH (publish_via_partition_root = true)"
        ))
        .await;
    replica.execute(SHOP).await;
    let mut daemon = Daemon::new(&by_hand(&replica, &source, ""));
    daemon.start();
    daemon.until_ready().await;

    let migration = replica.connect().await;
    execute(&migration, "BEGIN; LOCK TABLE ONLY parted").await;
    assert!(daemon.admin_command(&["recopy", "--table", "public.parted"]).status.success());
    let waiters = "SELECT pid FROM pg_locks WHERE relation = 'parted'::regclass AND NOT granted";
    let started_at = Instant::now();
    while execute(&migration, waiters).await.is_empty() {
        assert!(started_at.elapsed() < WAIT_TIMEOUT, "the copy never waited for the parent");
        sleep(Duration::from_millis(20)).await;
    }
    execute(&migration, "LOCK TABLE parted_1, parted_2 NOWAIT; COMMIT").await;
    source[0].execute("INSERT INTO parted VALUES (3, 1)").await;
    until_equal(&daemon, &replica, &source, &["parted"]).await;
}

/// More decisions accumulate before the first cut than a replica tablet normally has in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "sustained load: tests/prove long"]
async fn the_first_cut_completes_however_much_precedes_it() {
    let servers = [Postgres::start().await, Postgres::start().await];
    for (server, table) in servers.iter().zip(["busy", "late"]) {
        server
            .execute(&format!(
                "CREATE TABLE {table} (id int PRIMARY KEY, n int NOT NULL);
                 INSERT INTO {table} SELECT id, 0 FROM generate_series(1, 1000) id;
                 CREATE PUBLICATION untorn FOR ALL TABLES"
            ))
            .await;
    }
    let replica = Postgres::start_replica().await;
    // This transaction blocks the slot's creation, and nothing is visible until every slot exists.
    let blocker = servers[1].connect().await;
    execute(&blocker, "BEGIN; UPDATE late SET n = 1 WHERE id = 1").await;
    let mut daemon = init(&servers, &replica);
    daemon.start();
    let copied = |status: &serde_json::Value| status["streams"][0]["copy"]["state"] == "done";
    daemon.until_status("the busy server's tables are copied", copied).await;
    let writer = servers[0].connect().await;
    execute(&writer, "SET synchronous_commit = off").await;
    let busy = "DO $$ BEGIN FOR t IN 1..90000 LOOP UPDATE busy SET n = n + 1 WHERE id = 1 + t % 1000; \
         COMMIT; END LOOP; END $$";
    execute(&writer, busy).await;
    execute(&blocker, "COMMIT").await;
    until_equal(&daemon, &replica, &servers[..1], &["busy"]).await;
    until_equal(&daemon, &replica, &servers[1..], &["late"]).await;
    assert!(daemon.terminate().success(), "{}", daemon.log());
}
