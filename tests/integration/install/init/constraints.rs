//! Shards whose constraints are equal although their histories differ, and constraints that the
//! replica's rows violate.

use super::Trial;
use crate::migrations::follow_schema::{Site, until_followed};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use untorn_harness::process::run;
use untorn_support::postgres::{Postgres, program};

async fn start_shards() -> (Postgres, Postgres, Postgres) {
    tokio::join!(Postgres::start(), Postgres::start(), Postgres::start_replica())
}

async fn follow(shards: [&Postgres; 2], replica: &Postgres) -> Trial {
    let mut trial = Trial::new(shards.map(|shard| shard.url("postgres")), replica.url("postgres"));
    trial.init(&["--yes"], 0, &[]);
    trial.start();
    until_followed(&trial.daemon).await;
    trial
}

const CONSTRAINTS: &str = "SELECT conname, pg_get_constraintdef(oid), obj_description(oid)
    FROM pg_constraint WHERE connamespace = 'public'::regnamespace AND contype <> 'n'
    UNION ALL SELECT indexname, indexdef, NULL FROM pg_indexes WHERE schemaname = 'public'
    ORDER BY 1, 2";

/// All generated names begin with `name`, which the table had when it was created.
fn users_created_as(name: &str) -> String {
    format!(
        "CREATE DOMAIN years AS int CONSTRAINT {name}_years CHECK (VALUE < 200);
         CREATE TABLE teams (id int PRIMARY KEY);
         CREATE TABLE {name} (id int PRIMARY KEY, email text NOT NULL UNIQUE,
             age years CHECK (age > 0), team int REFERENCES teams);
         CREATE INDEX ON {name} (team);
         ALTER TABLE {name} CLUSTER ON {name}_pkey, REPLICA IDENTITY USING INDEX {name}_email_key;
         COMMENT ON CONSTRAINT {name}_age_check ON {name} IS 'born';
         COMMENT ON INDEX {name}_team_idx IS 'for joins';
         ALTER TABLE {name} RENAME TO users;
         CREATE TABLE events (id int PRIMARY KEY, CONSTRAINT {name}_id CHECK (id > 0))
             PARTITION BY RANGE (id);
         CREATE TABLE events_0 PARTITION OF events FOR VALUES FROM (0) TO (10);
         INSERT INTO users VALUES (inet_server_port(), inet_server_port(), 30)"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn constraints_are_matched_by_their_definitions() {
    let (first, second, replica) = start_shards().await;
    first.execute(&users_created_as("people")).await;
    second.execute(&users_created_as("accounts")).await;
    let trial = follow([&first, &second], &replica).await;
    assert_eq!(replica.execute(CONSTRAINTS).await, first.execute(CONSTRAINTS).await);

    // No constraint is built again while a migration has reached only one shard.
    let oids = "SELECT oid FROM pg_constraint WHERE conrelid = 'users'::regclass ORDER BY 1";
    let before = replica.execute(oids).await;
    for migration in [
        "ALTER TABLE users RENAME age TO lifetime",
        "CREATE TABLE events_1 PARTITION OF events FOR VALUES FROM (10) TO (20)",
    ] {
        for shard in [&second, &first] {
            shard.execute(migration).await;
            trial.daemon.until_green();
        }
        until_followed(&trial.daemon).await;
    }
    first.execute("ALTER TABLE users RENAME CONSTRAINT people_email_key TO one_address").await;
    until_followed(&trial.daemon).await;
    assert_eq!(replica.execute(oids).await, before);
    assert_eq!(replica.execute(CONSTRAINTS).await, first.execute(CONSTRAINTS).await);
}

/// Draws a condition from forms that the parser expands or casts.
fn condition(random: &mut SmallRng, depth: u32) -> String {
    const FORMS: [&str; 14] = [
        "n BETWEEN 1 AND 9",
        "n NOT BETWEEN 1 AND 9",
        "n BETWEEN SYMMETRIC 1 AND id",
        "n IN (id, 2, id + 1)",
        "n IN (1, 2.5)",
        "(n, id) = (1, 2)",
        "(n, id) <> (1, 2)",
        "(n, id) IS DISTINCT FROM (1, 2)",
        "v IN ('a, b', 'c''d')",
        "v NOT IN ('a', NULL)",
        "v = ANY (ARRAY[v, 'x'::varchar])",
        "v::char(3) IN ('a', 'b')",
        "coalesce(v, 'x') IN ('x', 'y') IS NOT FALSE",
        "flag",
    ];
    if depth == 0 {
        return FORMS.choose(random).unwrap().to_string();
    }
    let [left, right] = [(); 2].map(|()| {
        let depth = random.random_range(0..depth);
        condition(random, depth)
    });
    match random.random_range(0..4) {
        0 => format!("{left} AND {right}"),
        1 => format!("{left} OR {right}"),
        2 => format!("({left}) AND NOT ({right})"),
        _ => format!("CASE WHEN {left} THEN {right} END"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_that_was_restored_from_a_dump_is_equal_to_its_original() {
    let (first, second, replica) = start_shards().await;
    let mut random = SmallRng::seed_from_u64(1);
    for table in 0..10 {
        let mut sql =
            format!("CREATE TABLE t{table} (id int PRIMARY KEY, n int, v varchar(9), flag bool);");
        for _ in 0..20 {
            sql += &format!("ALTER TABLE t{table} ADD CHECK ({});", condition(&mut random, 3));
        }
        sql += &format!("CREATE UNIQUE INDEX ON t{table} (n) WHERE {}", condition(&mut random, 3));
        first.execute(&sql).await;
    }
    let dump = tempfile::NamedTempFile::new().unwrap();
    let mut command = std::process::Command::new(program("pg_dump"));
    run(command.arg("--file").arg(dump.path()).arg(first.url("postgres"))).unwrap();
    second.psql("postgres", dump.path()).unwrap();
    let restored = second.execute(CONSTRAINTS).await;
    assert_ne!(first.execute(CONSTRAINTS).await, restored);

    let _trial = follow([&first, &second], &replica).await;
    assert_eq!(replica.execute(CONSTRAINTS).await, restored);
}

#[tokio::test(flavor = "multi_thread")]
async fn collisions_do_not_repeat_the_first_copy() {
    let (first, second, replica) = start_shards().await;
    for shard in [&first, &second] {
        for table in 0..12 {
            let sql = format!(
                "CREATE TABLE t{table} (id bigint PRIMARY KEY, email text UNIQUE);
                 INSERT INTO t{table} SELECT inet_server_port() * 10000::bigint + g,
                     CASE g WHEN 1000 THEN 'support' ELSE inet_server_port() || '-' || g END
                 FROM generate_series(1, 1000) g"
            );
            shard.execute(&sql).await;
        }
    }
    let mut trial =
        Trial::new([first.url("postgres"), second.url("postgres")], replica.url("postgres"));
    trial.init(&["--yes"], 0, &[]);
    trial.start();
    trial.daemon.until_green();
    assert_eq!(replica.execute("SELECT count(*) FROM t11").await, ["2000"]);
    let log = trial.daemon.log();
    assert!(!log.contains("lost acknowledged"), "{log}");

    // A session reports its statistics when it ends.
    trial.daemon.terminate();
    let inserted = "SELECT sum(n_tup_ins) FROM pg_stat_user_tables WHERE schemaname = 'public'
        HAVING NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'untorn_writer')
            AND sum(n_tup_ins) >= 24000";
    assert_eq!(replica.until_rows(inserted).await, ["24000"]);
    let indexes = "SELECT count(*) FROM pg_indexes WHERE indexdef LIKE 'CREATE INDEX %(email)'";
    assert_eq!(replica.execute(indexes).await, ["12"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_violated_constraint_keeps_its_strongest_form_and_returns() {
    // The table `large` gets its indexes and constraints in the background.
    let site = Site::start(
        2,
        "CREATE TABLE small (id int PRIMARY KEY, mail text UNIQUE, due timestamptz CHECK (due >= now()),
             place int UNIQUE DEFERRABLE);
         CREATE TABLE large (id bigint PRIMARY KEY, mail text, small int REFERENCES small, pad text);
         CREATE UNIQUE INDEX ON large (lower(mail)) WHERE mail <> '';
         INSERT INTO large SELECT inet_server_port() * 10000::bigint + g, '', NULL, repeat('x', 1000)
         FROM generate_series(1, 3000) g",
    )
    .await;
    for source in &site.sources {
        let rows =
            "INSERT INTO small VALUES (inet_server_port(), 'same', now(), inet_server_port());
            INSERT INTO large VALUES (inet_server_port(), 'Same')";
        source.execute(rows).await;
    }
    let orphan =
        "SET session_replication_role = replica; UPDATE large SET small = 0 WHERE mail <> '';
        ALTER TABLE large RENAME CONSTRAINT large_small_fkey TO former;
        ALTER TABLE large ADD FOREIGN KEY (small) REFERENCES small ON DELETE CASCADE NOT VALID;
        UPDATE pg_constraint SET convalidated = true WHERE conname = 'large_small_fkey';
        ALTER TABLE large DROP CONSTRAINT former";
    for source in &site.sources {
        source.execute(orphan).await;
    }
    site.daemon.until_green();
    let forms = "SELECT form FROM (
            SELECT indrelid::regclass || ' ' || pg_get_indexdef(indexrelid, 1, true) || ' ' || indisunique
            FROM pg_index WHERE indrelid IN ('small'::regclass, 'large'::regclass) AND NOT indisprimary
            UNION ALL SELECT conname || ' ' || convalidated FROM pg_constraint
            WHERE contype IN ('c', 'f') AND connamespace = 'public'::regnamespace) AS forms (form)
        ORDER BY 1";
    let weak = [
        "large lower(mail) false",
        "large_small_fkey false",
        "small mail false",
        "small place false",
    ];
    assert_eq!(site.replica.execute(forms).await, weak);
    site.until_warning("small\\\": (same)").await;
    site.until_gap("deferrable").await;

    // The dump restores, because no constraint in it is violated.
    let dump = tempfile::NamedTempFile::new().unwrap();
    let mut command = std::process::Command::new(program("pg_dump"));
    command.args(["--no-owner", "--no-privileges", "--file"]).arg(dump.path());
    run(command.arg(site.replica.url("postgres"))).unwrap();
    site.replica.execute("CREATE DATABASE restored").await;
    let mut command = std::process::Command::new(program("psql"));
    command.args(["-X", "--set=ON_ERROR_STOP=1", "--file"]).arg(dump.path());
    run(command.arg(site.replica.url("restored"))).unwrap();

    for source in &site.sources {
        source
            .execute("UPDATE small SET mail = id, due = now(); DELETE FROM large WHERE mail <> ''")
            .await;
    }
    let returned = "SELECT true FROM pg_index, pg_constraint
        WHERE conname = 'large_small_fkey' AND convalidated AND indexrelid::regclass::text ~ '^untorn_plain'
        HAVING count(*) = 1";
    site.replica.until_rows(returned).await;
    site.daemon.until_green();

    let promoted = site.daemon.admin_command(&["promote", "--accept-loss"]);
    assert!(promoted.status.success(), "{promoted:?}");
    let strong = [
        "large lower(mail) true",
        "large_small_fkey true",
        "small mail true",
        "small place true",
        "small_due_check false",
    ];
    assert_eq!(site.replica.execute(forms).await, strong);
}
