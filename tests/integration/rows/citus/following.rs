//! `untorn init` with a real Citus cluster, mostly as the replica.

use super::cluster::Cluster;
use crate::tablets::cdc_source::output_text;
use untorn_harness::init::Init;
use untorn_support::daemon::Daemon;
use untorn_support::installation::{init_of, run_init};
use untorn_support::postgres::Postgres;

/// Here and in `MIGRATIONS`, `@` stands for a number that keeps the sources' keys distinct.
const SCHEMA: &str = "
    CREATE ROLE shop LOGIN; CREATE ROLE analyst LOGIN; ALTER DATABASE postgres OWNER TO shop; SET ROLE shop;
    CREATE TYPE state AS ENUM ('open');
    CREATE TABLE plans (id int PRIMARY KEY, name text);
    CREATE TABLE accounts (tenant_id int, id bigserial, mail text UNIQUE, state state, plan int REFERENCES plans, PRIMARY KEY (tenant_id, id));
    CREATE TABLE orders (tenant_id int, id int, account bigint, PRIMARY KEY (tenant_id, id), FOREIGN KEY (tenant_id, account) REFERENCES accounts);
    CREATE TABLE notes (id int PRIMARY KEY, tenant_id int, mail text REFERENCES accounts (mail));
    CREATE TABLE events (tenant_id int, plan int REFERENCES plans);
    CREATE FUNCTION stamp() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.mail = NEW.mail || '!'; RETURN NEW; END $$;
    CREATE TRIGGER stamp BEFORE INSERT ON accounts FOR EACH ROW EXECUTE FUNCTION stamp();
    CREATE INDEX ON accounts (plan); CREATE VIEW mails AS SELECT mail FROM accounts; GRANT SELECT ON accounts TO analyst;
    INSERT INTO plans VALUES (1, 'free');
    INSERT INTO accounts SELECT i % 20, @ + i, repeat('m', 300) || @ + i, 'open', 1 FROM generate_series(1, 4000) i;
    INSERT INTO orders SELECT tenant_id, id, id FROM accounts LIMIT 50; INSERT INTO notes VALUES (@, 1); INSERT INTO events VALUES (1, 1), (2, 1)";

const MIGRATIONS: [&str; 10] = [
    "UPDATE events SET tenant_id = 3; UPDATE orders SET tenant_id = 7, account = NULL WHERE id % 2 = 0; INSERT INTO plans VALUES (2, 'paid'); INSERT INTO orders VALUES (0, 99999)",
    "ALTER TABLE accounts ADD paid boolean NOT NULL DEFAULT false; ALTER TABLE plans RENAME name TO title; UPDATE accounts SET paid = true WHERE id % 99 = 0",
    "ALTER TYPE state ADD VALUE 'closed'; CREATE INDEX ON orders (account); ALTER TABLE orders ADD CHECK (id > 0);
     DELETE FROM plans WHERE id = 2; DELETE FROM orders WHERE id = 99999",
    "CREATE SCHEMA billing; CREATE TABLE billing.bills (tenant_id int, id int, state state DEFAULT 'closed', plan int REFERENCES plans, PRIMARY KEY (tenant_id, id));
     INSERT INTO billing.bills SELECT i, @ + i FROM generate_series(1, 9) i; CREATE TABLE late AS SELECT tenant_id, id FROM orders",
    "ALTER TABLE late ADD PRIMARY KEY (tenant_id, id); ALTER TABLE orders RENAME TO purchases",
    "CREATE TABLE visits (tenant_id int, day int, PRIMARY KEY (tenant_id, day)) PARTITION BY RANGE (day);
     CREATE TABLE visits_1 PARTITION OF visits FOR VALUES FROM (0) TO (10); INSERT INTO visits VALUES (@, 1)",
    "CREATE TABLE visits_2 PARTITION OF visits FOR VALUES FROM (10) TO (20); INSERT INTO visits VALUES (@, 11); DROP TABLE visits_1",
    "ALTER TABLE accounts ADD r float8 DEFAULT random(); ALTER TABLE purchases ALTER id TYPE bigint; TRUNCATE late",
    "ALTER TABLE purchases ADD number bigint GENERATED ALWAYS AS IDENTITY",
    "DROP TABLE notes; ALTER TABLE accounts DROP paid; ALTER TABLE accounts ENABLE ROW LEVEL SECURITY; CREATE POLICY own ON accounts USING (tenant_id = 1)",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn tables_are_distributed_and_follow_their_migrations() {
    let cluster = Cluster::start().await;
    assert!(cluster.is_real, "set UNTORN_CITUS: the imitation cannot distribute tables");
    let coordinator = &cluster.nodes[0];
    let sources = [Postgres::start().await, Postgres::start().await];
    let numbered =
        |statements: &str, index: usize| statements.replace('@', &(index * 10_000).to_string());
    for (index, source) in sources.iter().enumerate() {
        source.execute(&numbered(SCHEMA, index)).await;
    }

    let mut daemon = Daemon::new("");
    let init = Init {
        options: &["--distribute-by", "tenant_id", "--with-logins", "--shared", "public.plans"],
        ..init_of(&daemon, &sources, coordinator)
    };
    assert_eq!(run_init(&daemon, init).errors, None);
    daemon.start();
    let untorn = |daemon: &Daemon, case: &str, arguments: &[&str]| {
        let output = tokio::task::block_in_place(|| daemon.config_command(arguments));
        assert!(output.status.success(), "{case}: {}\n{}", output_text(&output), daemon.log());
    };
    untorn(&daemon, "the first copy", &["status", "--wait", "--timeout", "40s"]);

    // The sources migrate one after the other. The status must become green after each of them.
    for migration in MIGRATIONS {
        for (index, source) in sources.iter().enumerate() {
            source.execute(&format!("SET ROLE shop; {}", numbered(migration, index))).await;
            untorn(&daemon, migration, &["status", "--wait", "--timeout", "40s"]);
        }
        untorn(&daemon, migration, &["verify"]);
    }

    // Citus refuses this migration, and the manual has a remedy.
    for (index, source) in sources.iter().enumerate() {
        source
            .execute(&numbered(
                "ALTER TABLE late ALTER tenant_id TYPE bigint; INSERT INTO late VALUES (1e10, @)",
                index,
            ))
            .await;
    }
    daemon.terminate();
    coordinator
        .execute("SELECT undistribute_table('late', cascade_via_foreign_keys => true)")
        .await;
    daemon.start();
    crate::migrations::follow_schema::until_followed(&daemon).await;
    untorn(&daemon, "the remedy", &["verify"]);
    untorn(&daemon, "the end", &["verify", "--schema"]);

    // Check the groups of colocated tables (`h` is distributed, `n` is a reference table), that
    // dropped tables have left no shards, and that the policy applies.
    let groups = "SELECT partmethod, string_agg(logicalrelid::text, ' ' ORDER BY logicalrelid::text) FROM pg_dist_partition GROUP BY colocationid, 1 ORDER BY 1, 2";
    assert_eq!(
        coordinator.execute(groups).await,
        ["h|accounts billing.bills purchases visits visits_2", "h|late", "n|plans"]
    );
    let leftovers = "SET citus.show_shards_for_app_name_prefixes = '*'; SELECT relname FROM pg_class WHERE relname ~ '^(notes|visits_1)(_|$)'";
    assert_eq!(cluster.nodes[1].execute(leftovers).await, [""; 0]);
    assert_eq!(
        coordinator.execute("SET ROLE analyst; SELECT count(*) FROM accounts").await,
        ["400"]
    );

    // After the promotion, the sequences and the trigger work for the application.
    untorn(&daemon, "the promotion", &["promote", "--yes"]);
    assert_eq!(coordinator.execute("SET ROLE shop; INSERT INTO accounts (tenant_id, mail) VALUES (77, 'new') RETURNING mail").await, ["new!"]);
    let purchase = "SET ROLE shop; INSERT INTO purchases VALUES (77, 1) RETURNING number > 50";
    assert_eq!(coordinator.execute(purchase).await, ["t"]);

    // Uninstalling removes untorn's role from the workers too, and keeps the rows.
    daemon.terminate();
    let to = format!("--to={}", coordinator.url("postgres"));
    let [a, b] = sources.each_ref().map(|source| source.url("postgres"));
    let output = daemon.config_command(&["uninstall", "--yes", &to, &a, &b]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert_eq!(
        cluster.nodes[1]
            .execute("SELECT to_regrole('untorn_writer') IS NULL, count(*) FROM accounts")
            .await,
        ["t|8001"]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn init_refuses_a_source_with_unmanaged_tables() {
    let (cluster, replica) = tokio::join!(Cluster::start(), Postgres::start());
    assert!(cluster.is_real, "set UNTORN_CITUS: the imitation has no unmanaged tables");
    cluster.create("accounts", false).await;
    for table in ["notes", "schema_migrations"] {
        cluster.ddl(&format!("CREATE TABLE {table} (id int PRIMARY KEY)")).await;
    }
    let daemon = Daemon::new("");
    let init = || init_of(&daemon, &cluster.nodes[..1], &replica);

    let refusal = tokio::task::block_in_place(|| init().run(daemon.directory())).err().unwrap();
    let refusal = refusal.to_string();
    assert!(refusal.contains("does not manage the tables public.notes, and"), "{refusal}");
    let remedy = refusal.split_once("or run: ").unwrap().1.split_once(';').unwrap().0;
    cluster.ddl(remedy).await;
    assert_eq!(run_init(&daemon, init()).errors, None);
}

/// Starts a cluster whose nodes require passwords, and a source with one table.
async fn servers_with_passwords() -> (Cluster, [Postgres; 1]) {
    let cluster = Cluster::start().await;
    assert!(cluster.is_real, "set UNTORN_CITUS: the imitation cannot distribute tables");
    for node in &cluster.nodes {
        node.require_passwords().await;
    }
    let source = Postgres::start().await;
    let schema = "CREATE ROLE shop LOGIN PASSWORD 'a'; CREATE ROLE analyst LOGIN PASSWORD 'b';
        ALTER DATABASE postgres OWNER TO shop; SET ROLE shop;
        CREATE TABLE orders (tenant_id int PRIMARY KEY); GRANT SELECT ON orders TO analyst";
    source.execute(schema).await;
    (cluster, [source])
}

fn install(sources: &[Postgres], coordinator: &Postgres) -> Daemon {
    let daemon = Daemon::new("");
    let init = Init {
        options: &["--distribute-by", "tenant_id", "--with-logins"],
        ..init_of(&daemon, sources, coordinator)
    };
    assert_eq!(run_init(&daemon, init).errors, None);
    daemon
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn workers_that_the_application_cannot_use_are_gaps() {
    let (mut cluster, sources) = servers_with_passwords().await;
    let mut daemon = install(&sources, &cluster.nodes[0]);
    daemon.start();
    crate::migrations::follow_schema::until_followed(&daemon).await;
    let check = || output_text(&daemon.config_command(&["promote", "--check"]));

    let report = check();
    for role in ["shop", "analyst"] {
        assert!(report.contains(&format!("gap: role {role} has no login")), "{report}");
    }

    let remedy = "INSERT INTO pg_dist_authinfo
        VALUES (0, 'shop', 'password=a'), (0, 'analyst', 'password=b')";
    cluster.nodes[0].execute(remedy).await;
    let report = check();
    assert!(!report.contains("gap:"), "{report}");

    cluster.nodes[1].kill();
    let report = check();
    assert!(report.contains("cannot use the Citus worker"), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn the_password_for_the_workers_is_replaced_and_removed() {
    let (cluster, sources) = servers_with_passwords().await;
    let coordinator = &cluster.nodes[0];
    coordinator.execute("CREATE ROLE untorn_writer").await;
    coordinator
        .execute("INSERT INTO pg_dist_authinfo VALUES (0, 'untorn_writer', 'password=old')")
        .await;
    coordinator.execute("DROP ROLE untorn_writer").await;
    let daemon = install(&sources, coordinator);

    let to = format!("--to={}", coordinator.url("postgres"));
    let output = daemon.config_command(&["uninstall", "--yes", &to, &sources[0].url("postgres")]);
    assert!(output.status.success(), "{}", output_text(&output));
    assert_eq!(coordinator.execute("SELECT rolename FROM pg_dist_authinfo").await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "another variant: tests/prove long, with UNTORN_CITUS"]
async fn init_distributes_a_table_whose_schema_the_workers_had_yet_to_grant() {
    let cluster = Cluster::start().await;
    assert!(cluster.is_real, "set UNTORN_CITUS: the imitation cannot distribute tables");
    let sources = [Postgres::start().await];
    sources[0].execute("CREATE TABLE orders (tenant_id int PRIMARY KEY)").await;
    install(&sources, &cluster.nodes[0]);
    let spread = "SELECT logicalrelid FROM pg_dist_partition WHERE partmethod = 'h'";
    assert_eq!(cluster.nodes[0].execute(spread).await, ["orders"]);
}
