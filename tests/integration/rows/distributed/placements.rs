//! Declared placements, and keys that several sources use for different tenants.

use super::{Cluster, assert_placed, output_text, sorted_rows};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

impl Cluster {
    fn dry_run(&self, options: &str) -> String {
        let urls = self.sources.iter().map(|source| source.url("postgres"));
        let output = (self.daemon.program())
            .args(["init", "--dry-run", "--distribute-by=tenant_id", "--way-back", "--config"])
            .arg(self.daemon.directory().join("unused.toml"))
            .args(urls.chain(self.replica_options()))
            .args(options.split_whitespace())
            .output();
        output_text(&output.unwrap())
    }

    /// Waits until the replica has all commits so far, even if the status is not green.
    async fn until_applied(&self, mark: usize) {
        self.execute(&format!("INSERT INTO marks VALUES (@ + {mark})")).await;
        let query = format!(
            "SELECT 1 FROM marks WHERE id % 1000 = {mark} HAVING count(*) = {}",
            self.sources.len()
        );
        for replica in &self.replicas {
            replica.until_rows(&query).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn placements_are_proposed_and_checked_and_hold_on_the_way_back() {
    let mut cluster = Cluster::new(2, 2).await;
    cluster.execute("CREATE ROLE shop; GRANT CREATE ON SCHEMA public TO shop; SET ROLE shop;
        CREATE TABLE tenants (id int PRIMARY KEY, name text); INSERT INTO tenants SELECT @ / 1000 + 2 * generate_series(1, 9);
        CREATE TABLE orders (tenant_id int PRIMARY KEY REFERENCES tenants);
        CREATE TABLE members (org int PRIMARY KEY REFERENCES tenants);
        CREATE TABLE loose (owner int PRIMARY KEY); INSERT INTO loose VALUES (@ / 1000);
        CREATE TABLE plans (id int PRIMARY KEY, name text UNIQUE); INSERT INTO plans VALUES (1), (2);
        CREATE TABLE kinds (id int PRIMARY KEY, name text)").await;
    for (options, expected) in [
        ("", r#""public"."loose" belongs on every server"#),
        ("--place public.Loose=owner", "no replicated table matches public.Loose"),
        ("--place public.loose=nobody", "has no such column"),
        ("--place public.plans=name --hash modulo", "requires an integer"),
        ("--place public.loose=owner", r#"distribution_hash = "modulo""#),
    ] {
        let printed = cluster.dry_run(options);
        assert!(printed.contains(expected), "{options}: {printed}");
    }
    let plan = cluster
        .install(&["--way-back", "--place=public.loose=owner", "--shared=public.kinds"])
        .await;
    for (column, table) in [("id", "tenants"), ("org", "members"), ("owner", "loose")] {
        assert!(plan.contains(&format!("spread by {column}:\n--     public.{table}")), "{plan}");
    }
    assert_placed(&cluster.replicas, "(SELECT id FROM tenants) t (tenant_id)").await;
    cluster.untorn(&["switchover", "--lock-out"]);

    // A row of a complete table stays until the last server deletes it.
    for (server, expected) in cluster.replicas.iter().zip(["2", "1"]) {
        server.execute("DELETE FROM plans WHERE id = 1").await;
        cluster.daemon.until_green();
        assert_eq!(
            sorted_rows(&cluster.sources, "SELECT count(*) FROM plans").await,
            [expected; 2]
        );
    }

    // A shared table may differ, but the operator learns of it before a return.
    for (server, name) in cluster.replicas.iter().zip(["plan", "profile"]) {
        server.execute(&format!("INSERT INTO kinds VALUES (9, '{name}')")).await;
    }
    cluster.daemon.until_green();
    let checked = cluster.untorn(&["switchover", "--check", "--accept-gaps"]);
    assert!(checked.contains("the shared table public.kinds has other rows on"), "{checked}");

    // The old servers keep their constraint, although the new ones now violate it together.
    for (id, server) in (7..).zip(&cluster.replicas) {
        server.execute(&format!("INSERT INTO plans VALUES ({id}, 'twice')")).await;
    }
    cluster.daemon.until_status("the rejection", |it| it.to_string().contains("row-refused")).await;
    let constraint = "SELECT to_regclass('plans_name_key')";
    assert_eq!(sorted_rows(&cluster.sources, constraint).await, ["plans_name_key"; 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_collide_are_reported_and_lose_no_row() {
    let mut cluster = Cluster::new(3, 3).await;
    cluster.execute("CREATE TABLE marks (id int PRIMARY KEY); CREATE TABLE tenants (tenant_id int PRIMARY KEY)").await;
    cluster.install(&[]).await;
    // `init` would have refused this table.
    cluster.execute("CREATE TABLE notes (id serial PRIMARY KEY, tenant_id int, body text, n int); ALTER TABLE notes ALTER body SET STORAGE EXTERNAL").await;
    cluster
        .daemon
        .until_status("the sequence", |it| it["warnings"].to_string().contains("notes_id_seq"))
        .await;

    let mut random = SmallRng::seed_from_u64(1);
    for round in 0..12 {
        for step in 0..12 {
            let id = random.random_range(0..4);
            let tenant = random.random_range(0..3);
            let statement = match random.random_range(0..6) {
                0 => format!("DELETE FROM notes WHERE id = {id}"),
                1 => format!("UPDATE notes SET tenant_id = {tenant} WHERE id = {id}"),
                2 => format!("UPDATE notes SET n = {step} WHERE id = {id}"),
                3 => format!(
                    "UPDATE notes SET id = {tenant} WHERE id = {id} AND {tenant} NOT IN (SELECT id FROM notes)"
                ),
                _ => format!(
                    "INSERT INTO notes VALUES ({id}, {tenant}, repeat('{round}.{step}', 1 + 999 * ({step} % 2))) ON CONFLICT DO NOTHING"
                ),
            };
            cluster.sources[random.random_range(0..3)].execute(&statement).await;
        }
        if round == 3 {
            cluster.execute("ALTER TABLE notes ADD r float8 DEFAULT random()").await;
        } else if round == 6 {
            cluster.untorn(&["recopy", "--table", "public.notes"]);
        }
        // A server has one row for each key, so readers are held until each source has its own.
        cluster.execute("UPDATE notes SET tenant_id = @ / 1000").await;
        cluster.until_applied(round).await;
        let rows = "SELECT id, tenant_id, left(body, 9), length(body), n FROM notes";
        let expected = sorted_rows(&cluster.sources, rows).await;
        assert_eq!(sorted_rows(&cluster.replicas, rows).await, expected, "round {round}");
    }
    cluster.daemon.until_status("the overlap", |it| it.to_string().contains("key-overlap")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_spread_table_with_a_trigger_tells_moves_from_duplicates() {
    let mut cluster = Cluster::new(2, 2).await;
    let tables = "CREATE TABLE marks (id int PRIMARY KEY);
        CREATE TABLE notes (id int PRIMARY KEY, tenant_id int); INSERT INTO notes VALUES (@, 0);
        CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'";
    cluster.execute(tables).await;
    cluster.install(&[]).await;
    let trigger =
        "CREATE TRIGGER own AFTER INSERT ON notes FOR EACH ROW EXECUTE FUNCTION nothing();
        ALTER TABLE notes ENABLE ALWAYS TRIGGER own";
    cluster.daemon.kill();
    for replica in &cluster.replicas {
        replica.execute(trigger).await;
    }
    cluster.daemon.start();
    let commit = async |gid: &str, parts: [&str; 2]| {
        for (source, part) in cluster.sources.iter().zip(parts) {
            source.execute(&format!("BEGIN; {part}; PREPARE TRANSACTION '{gid}'")).await;
        }
        cluster.execute(&format!("COMMIT PREPARED '{gid}'")).await;
    };
    let rows = async || sorted_rows(&cluster.replicas, "TABLE notes").await;

    let delete = "DELETE FROM notes WHERE id = 1000";
    commit("there", ["INSERT INTO notes VALUES (1000, 1)", delete]).await;
    commit("back", [delete, "INSERT INTO notes VALUES (1000, 0)"]).await;
    cluster.until_applied(0).await;
    assert_eq!(rows().await, ["0|0", "1000|0"]);

    // The second row would go to another server than the first.
    commit("twice", ["INSERT INTO marks VALUES (500)", "INSERT INTO notes VALUES (0, 1)"]).await;
    cluster.daemon.until_status("the overlap", |it| it.to_string().contains("key-overlap")).await;
    assert_eq!(rows().await, ["0|0", "1000|0"]);
    cluster.sources[0].execute("DELETE FROM notes WHERE id = 0").await;
    cluster.untorn(&["recopy", "--table", "public.notes"]);
    cluster.until_applied(1).await;
    assert_eq!(rows().await, ["0|1", "1000|0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_table_gets_its_foreign_key_once_it_is_spread() {
    let mut cluster = Cluster::new(1, 2).await;
    let tables = "CREATE TABLE orders (id int PRIMARY KEY, tenant_id int);
        CREATE TABLE items (id int PRIMARY KEY REFERENCES orders);
        INSERT INTO orders VALUES (0, 0), (1, 1); INSERT INTO items VALUES (0), (1)";
    cluster.execute(tables).await;
    cluster.install(&[]).await;

    // The foreign key fails until the copy has removed the other server's items.
    cluster.execute("ALTER TABLE items ADD tenant_id int; UPDATE items SET tenant_id = id").await;
    for replica in &cluster.replicas {
        replica.until_rows("SELECT true FROM pg_constraint WHERE conname = 'items_id_fkey'").await;
    }
    cluster.assert_equal("the new column").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_says_nothing_outdated_about_a_failover() {
    let mut cluster = Cluster::new(1, 2).await;
    let table = "CREATE TABLE orders (id serial PRIMARY KEY, tenant_id int, parent int);
        INSERT INTO orders (tenant_id, parent) VALUES (1, 2), (1, 1)";
    cluster.execute(table).await;
    cluster.install(&[]).await;
    cluster.daemon.until_status("no gaps", |it| it["failover"]["gap_count"] == 0).await;

    // Only the replica's rows violate the new constraint.
    let damage = "SET session_replication_role = replica; UPDATE orders SET parent = 0";
    cluster.replicas[1].execute(damage).await;
    cluster.execute("ALTER TABLE orders ADD UNIQUE (tenant_id, parent)").await;
    let status = cluster
        .daemon
        .until_status("a difference", |it| it["warnings"].to_string().contains("parent_key"))
        .await;
    assert_ne!(status["failover"]["gap_count"], 0, "{status}");

    cluster.untorn(&["promote", "--yes", "--accept-loss"]);
    let ended = || {
        let text = output_text(&cluster.daemon.config_command(&["status"]));
        text.contains("replication ended").then_some(text)
    };
    let text = cluster.daemon.until("the end of replication", ended).await;
    assert!(!text.contains("a failover would"), "{text}");
}
