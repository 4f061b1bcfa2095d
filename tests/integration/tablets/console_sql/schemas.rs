//! Collations, user-defined types, inheritance and partitions, which only the source's catalog
//! describes.

use super::{connect, console, failure, result_lines};
use std::process::Command;
use tokio_postgres::Client;
use untorn_support::daemon::{Daemon, source_tablet, token_at};
use untorn_support::postgres::{Postgres, execute, program};

/// A source with the schema of `shop.sql`, and a daemon with a console.
pub struct Shop {
    server: Postgres,
    pub daemon: Daemon,
    pub port: u16,
    /// A session at the source.
    pub theirs: Client,
    /// A session at the console.
    pub ours: Client,
}

impl Shop {
    /// `more` runs at the source before the daemon starts.
    pub async fn start(more: &str) -> Self {
        let server = Postgres::start().await;
        server
            .execute(
                "CREATE DATABASE shop TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'en-US'",
            )
            .await;
        let theirs = server.connect_to("shop").await;
        execute(&theirs, include_str!("shop.sql")).await;
        execute(&theirs, &format!("SET TimeZone = 'UTC'; {more}")).await;
        let source =
            format!("[source]\nkind = 'postgres'\n{}", source_tablet("shop", &server.url("shop")));
        let (daemon, port) = console(&source, "").await;
        Self { server, daemon, port, theirs, ours: connect(port).await }
    }

    /// Returns a statement's rows, and its warnings and errors.
    fn psql(&self, statement: &str) -> (String, String) {
        let mut psql = Command::new(program("psql"));
        psql.env_clear().args(["-XAtw", &format!("host=127.0.0.1 port={} user=u", self.port)]);
        psql.env("PGPASSWORD", token_at(self.port));
        let output = psql.args(["-c", statement]).output().unwrap();
        (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_is_answered_as_at_the_source_or_the_user_is_told() {
    let shop = Shop::start("").await;

    // The console answers these queries exactly as the source does.
    for statement in [
        "SELECT sum(wheels), (SELECT sum(wheels) FROM ONLY vehicle) FROM vehicle",
        "TABLE lorry",
        "TABLE sale",
        "TABLE public.sale_high",
        "SELECT * FROM sale WHERE id = 11",
        "SELECT stage, sum(total) FROM sale GROUP BY stage ORDER BY stage DESC",
        "SELECT id, (SELECT count(*) FROM sale WHERE sale.id > vehicle.id) FROM vehicle",
        "SELECT count(*) FROM sale JOIN vehicle USING (id) WHERE stage > 'draft'",
        "SELECT count(*) FROM ONLY note",
        "SELECT cycle, cycle::text, cycle = 'yearly'::billing.\"interval\" FROM customer",
        "SELECT id FROM customer ORDER BY stage",
        "SELECT login, login IS NULL, login COLLATE \"C\" = 'Ann', home::text IS NULL \
         FROM customer",
        "SELECT code ILIKE 'é', upper(code) FROM customer",
        "SELECT upper(name), name ILIKE 'STRASSE', lower('ΟΔΟΣ') FROM customer",
    ] {
        let expected = result_lines(&shop.theirs, statement).await;
        assert!(expected.len() > 1, "{statement}: {expected:?}");
        assert_eq!(result_lines(&shop.ours, statement).await, expected, "{statement}");
    }

    // These are valid at the source, but the console must refuse them as unsupported.
    for statement in [
        "TABLE note",
        "SELECT id FROM customer WHERE login = 'ann'",
        "SELECT id FROM customer WHERE login::text IN ('ann', 'bo')",
        "SELECT id FROM customer WHERE concat(login) = 'ann'",
        "SELECT count(DISTINCT login) FROM customer",
        "SELECT 1 FROM customer a JOIN customer b USING (login)",
        "SELECT id FROM customer WHERE home IS NOT NULL",
        "SELECT '(1,2)'::spot",
        "SELECT upper(turkish) FROM customer",
        "SELECT upper(c) FROM (SELECT code || '' FROM customer) q (c)",
        "SELECT code ~* 'é' FROM customer",
    ] {
        assert_eq!(failure(&shop.theirs, statement).await, "none", "{statement}");
        assert_eq!(failure(&shop.ours, statement).await, "0A000", "{statement}");
    }

    // The console orders text by bytes. If the source would not, the user must accept that.
    for (list, may_differ) in [
        ("id FROM customer WHERE name BETWEEN 'a' AND 'f'", true),
        ("max(name) FROM customer", true),
        ("name || '' AS n FROM customer ORDER BY n LIMIT 1", true),
        ("name FROM customer UNION SELECT 'b' ORDER BY 1", true),
        ("rank() OVER (ORDER BY name) FROM customer", true),
        ("least('a', 'B')", true),
        ("name FROM customer ORDER BY name COLLATE \"C\"", false),
        ("name FROM customer WHERE code > 'a' AND name <> 'b' ORDER BY code, id", false),
        ("format_type(oid, -1) FROM pg_type ORDER BY 1", false),
    ] {
        let statement = format!("SELECT {list}");
        let code = if may_differ { "0A000" } else { "none" };
        assert_eq!(failure(&shop.ours, &statement).await, code, "{list}");

        let (rows, messages) = shop.psql(&format!("SET inexact_results = on; {statement}"));
        assert!(rows.lines().count() > 1, "{list}: {messages}");
        assert_eq!(
            messages.starts_with("WARNING:  text is ordered by bytes"),
            may_differ,
            "{list}"
        );
    }

    // psql can describe the partitioned table, and the planner still uses keys and hash joins.
    assert_eq!(shop.psql("\\dt sale").0, "public|sale|table|u\n");
    assert!(shop.psql("\\d sale").0.contains("stage|stage|"));
    let plan = execute(&shop.ours, "EXPLAIN SELECT * FROM sale WHERE id = 11").await.concat();
    assert_eq!(plan.matches("Key Lookup").count(), 3, "{plan}");
    let either = "(a.id = b.id AND a.id < 2) OR (b.id = a.id AND b.id > 2)";
    let plan = format!("EXPLAIN SELECT 1 FROM customer a, customer b WHERE {either}");
    assert!(execute(&shop.ours, &plan).await.concat().contains("Hash Join"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_learns_of_a_detached_partition_without_a_query() {
    let mut shop = Shop::start("").await;
    let count = "SELECT count(*) FROM sale";
    assert_eq!(execute(&shop.ours, count).await, ["20"]);
    let before = shop.daemon.safe_time();

    execute(&shop.theirs, "ALTER TABLE sale DETACH PARTITION sale_low").await;
    let has_read = || shop.daemon.log().contains("found changed partitions");
    shop.daemon.until("the console reads the catalog", || has_read().then_some(())).await;
    shop.server.stop();
    assert_eq!(execute(&shop.ours, count).await, ["10"]);

    // The table had other partitions then, which the console does not remember.
    assert_eq!(failure(&shop.ours, &format!("{count} AS OF '{before}'")).await, "55000");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_follows_the_sources_catalog_and_survives_its_absence() {
    let mut shop = Shop::start("CREATE TABLE pulse (beat int PRIMARY KEY)").await;
    let total = "SELECT count(*) - (SELECT count(*) FROM pulse) FROM sale";
    let prepared = shop.ours.prepare(total).await.unwrap();

    // A statement that was prepared earlier must include the new partition too.
    execute(
        &shop.theirs,
        "CREATE TABLE sale_new PARTITION OF sale FOR VALUES FROM (20) TO (30);
         INSERT INTO sale VALUES (20, 'paid', 1); INSERT INTO pulse VALUES (1);
         ALTER TYPE stage ADD VALUE 'late' BEFORE 'paid'",
    )
    .await;
    execute(&shop.theirs, "UPDATE sale SET stage = 'late' WHERE id = 20").await;
    let late = "SELECT id FROM sale WHERE stage > 'open' AND stage < 'paid'";
    shop.daemon
        .until("the new partition and label are known", || {
            (shop.psql(late).0 == "20\n").then_some(())
        })
        .await;
    assert_eq!(shop.ours.query_one(&prepared, &[]).await.unwrap().get::<_, i64>(0), 20);

    // Without the source, the console keeps using the catalog that it last read.
    shop.server.stop();
    let has_failed = || {
        assert_eq!(shop.psql(late), ("20\n".into(), String::new()));
        shop.daemon.log().contains("could not read the catalog of shop").then_some(())
    };
    shop.daemon.until("the source is missed", has_failed).await;

    // After a restart it has no catalog, so it answers only on request, and with a warning.
    shop.daemon.kill();
    shop.daemon.start();
    let count = "SELECT count(*) FROM vehicle";
    let accepted = format!("SET inexact_results = on; {count}");
    let answer = || Some(shop.psql(&accepted)).filter(|(rows, _)| rows.lines().count() > 1);
    let (_, messages) = shop.daemon.until("the console answers", answer).await;
    assert!(messages.starts_with("WARNING:  could not read the catalog of shop"), "{messages}");
    let (_, messages) = shop.psql(count);
    assert!(messages.starts_with("ERROR:  could not read the catalog of shop"), "{messages}");
}
