//! Draws roles, privileges and policies, and compares what every role can read on both sides.
//! `UNTORN_TEST_SEEDS=FROM..TO` selects other seeds.

use super::LOG;
use crate::migrations::follow_schema::{POLLING, Site};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use untorn_support::postgres::Postgres;

const STEPS: usize = 16;

const OBJECTS: &str = "
    CREATE ROLE r0; CREATE ROLE r1; CREATE ROLE r2 IN ROLE r1; CREATE ROLE r3; CREATE ROLE r4; CREATE SCHEMA s;
    CREATE TABLE s.t0 (id int PRIMARY KEY, who text); CREATE TABLE s.t1 (LIKE s.t0 INCLUDING ALL);
    CREATE FUNCTION s.allowed(id int) RETURNS boolean RETURN true;
    CREATE VIEW s.v0 AS TABLE s.t0; CREATE VIEW s.v1 AS TABLE s.v0;
    CREATE FUNCTION s.f() RETURNS TABLE (id int, who text) LANGUAGE sql SECURITY DEFINER AS 'TABLE s.t1';
    ALTER TABLE s.t1 OWNER TO r0, ENABLE ROW LEVEL SECURITY; CREATE POLICY p0 ON s.t1 USING (s.allowed(id));
    GRANT USAGE ON SCHEMA s TO PUBLIC; GRANT SELECT ON ALL TABLES IN SCHEMA s TO r1 WITH GRANT OPTION; GRANT SELECT ON s.v1 TO r3";

/// The placeholders in the templates, and their values. A value may contain a later placeholder.
const CHOICES: [(&str, &[&str]); 6] = [
    ("{grantee}", &["{role}", "{role}", "PUBLIC"]),
    ("{role}", &["r0", "r1", "r2", "r3", "r4"]),
    ("{relation}", &["{table}", "s.v0", "s.v1"]),
    ("{table}", &["s.t0", "s.t1"]),
    ("{policy}", &["p0", "p1"]),
    ("{condition}", &["true", "id % 2 = 0", "who = current_user", "s.allowed(id)"]),
];

const OBJECT_CHANGES: &[&str] = &[
    "GRANT SELECT ON {relation} TO {grantee}",
    "GRANT SELECT (id), DELETE ON {relation} TO {grantee}",
    "SET ROLE r1; GRANT SELECT ON {relation} TO {grantee}",
    "REVOKE ALL ON {relation} FROM {grantee} CASCADE",
    "REVOKE ALL ON FUNCTION s.f FROM PUBLIC; GRANT ALL ON FUNCTION s.f TO {grantee}",
    "REVOKE ALL ON SCHEMA s FROM PUBLIC; GRANT USAGE ON SCHEMA s TO r1, {grantee}, {grantee}",
    "ALTER TABLE {relation} OWNER TO {role}",
    "ALTER FUNCTION s.f OWNER TO {role}",
    "ALTER TABLE {table} ENABLE ROW LEVEL SECURITY",
    "ALTER TABLE {table} DISABLE ROW LEVEL SECURITY",
    "ALTER TABLE {table} FORCE ROW LEVEL SECURITY",
    "CREATE POLICY {policy} ON {table} TO {grantee} USING ({condition})",
    "CREATE POLICY {policy} ON {table} AS RESTRICTIVE TO {grantee} USING ({condition})",
    "ALTER POLICY {policy} ON {table} TO {grantee} USING ({condition})",
    "DROP POLICY {policy} ON {table}",
    "CREATE OR REPLACE VIEW s.v0 AS SELECT * FROM {table} WHERE {condition}",
    "ALTER VIEW s.v0 SET (security_invoker = true)",
    "CREATE OR REPLACE FUNCTION s.allowed(id int) RETURNS boolean RETURN id % 3 = 0 OR current_user = '{role}'",
];

const ROLE_CHANGES: &[&str] = &[
    "GRANT {role} TO {role}",
    "GRANT r1 TO {role}",
    "REVOKE r0, r1, {role} FROM {role}",
    "ALTER ROLE {role} NOBYPASSRLS",
    "REVOKE pg_read_all_data FROM {role}",
];

/// An owner can grant itself what has been revoked, so such a revocation hides nothing.
const RESTORE_OWNERS: &str = "RESET ROLE; DO $$ DECLARE c record; BEGIN
    FOR c IN SELECT oid, relowner FROM pg_class WHERE relnamespace = 's'::regnamespace
        AND relacl IS NOT NULL AND NOT relacl @> acldefault('r', relowner)
    LOOP EXECUTE format('GRANT ALL ON %s TO %s', c.oid::regclass, c.relowner::regrole); END LOOP; END $$";

/// Lists each role's readable values, and the relations from which it may delete. A row has its ID
/// in every relation, so the list does not say through which one a value was read.
const ABILITIES: &str = "DO $$ DECLARE role name; relation text; value text; seen text[]; abilities text[]; BEGIN
    FOR role, relation, value IN SELECT rolname, r, v FROM pg_roles, unnest('{s.t0,s.t1,s.v0,s.v1,s.f()}'::text[]) r,
        unnest(ARRAY['id', 'id || who']) v WHERE rolname ~ '^r[0-9]'
    LOOP
        IF relation ~ '^s.t' THEN
            IF has_table_privilege(role, relation, 'DELETE') THEN abilities := abilities || (role || ' deletes ' || relation); END IF;
        END IF;
        BEGIN
            PERFORM set_config('role', role, true);
            EXECUTE format('SELECT array_agg(%L || (%s)) FROM %s', role || ' reads ', value, relation) INTO seen;
            abilities := abilities || seen;
            RESET ROLE;
        EXCEPTION WHEN insufficient_privilege THEN NULL;
        END;
    END LOOP;
    PERFORM set_config('test.abilities', coalesce(abilities, '{}')::text, true);
    END $$; SELECT unnest(current_setting('test.abilities')::text[])";

async fn abilities(server: &Postgres) -> BTreeSet<String> {
    server.execute(ABILITIES).await.into_iter().collect()
}

/// Picks a template, and fills in each placeholder at random.
fn draw(rng: &mut StdRng, templates: &[&str]) -> String {
    let mut statement = (*templates.choose(rng).unwrap()).to_owned();
    for (placeholder, choices) in CHOICES {
        while statement.contains(placeholder) {
            statement = statement.replacen(placeholder, choices.choose(rng).unwrap(), 1);
        }
    }
    statement
}

async fn run(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let extras =
        ["SELECT", "GRANT pg_read_all_data TO r3", "ALTER ROLE r2 BYPASSRLS"][seed as usize % 3];
    let options = if seed.is_multiple_of(2) { &[][..] } else { POLLING };
    let mut site = Site::start_with(1, &format!("{LOG}; {OBJECTS}; {extras}"), options).await;
    // A role that nobody can use is not a reason to close anything.
    site.replica.execute("ALTER ROLE r0 LOGIN; ALTER ROLE r1 LOGIN; ALTER ROLE r2 LOGIN; ALTER ROLE r3 LOGIN; CREATE ROLE r4 LOGIN").await;
    let mut history = format!("seed {seed}: {extras}");
    for step in 0..STEPS {
        let source = &site.sources[0];
        let changes_roles = rng.random_ratio(1, 5);

        // Sometimes a reader at the replica holds a lock that blocks the migration.
        let reader = site.replica.connect().await;
        if rng.random_ratio(1, 3) {
            let lock = draw(&mut rng, &["BEGIN; TABLE {relation}"]);
            history += &format!("\n  at the replica: {lock}");
            // The rows of some migrations wait for this lock, so it must time out.
            reader
                .batch_execute(&format!("SET idle_in_transaction_session_timeout = '3s'; {lock}"))
                .await
                .unwrap();
        }

        // A random statement may be invalid. The history lists those that the source accepted.
        for _ in 0..rng.random_range(1..4) {
            let statement =
                draw(&mut rng, if changes_roles { ROLE_CHANGES } else { OBJECT_CHANGES });
            if source
                .connect()
                .await
                .batch_execute(&format!("{statement}; {RESTORE_OWNERS}"))
                .await
                .is_ok()
            {
                history += &format!("\n{step}: {statement}");
            }
        }

        // Once newer rows are visible, no role may be able to do more than at the source.
        let rows = |table: usize| {
            format!(
                "INSERT INTO s.t{table} SELECT {} + n, 'r' || n FROM generate_series(0, 4) n",
                100 * step + 10 * table
            )
        };
        site.deliver(0, &format!("{}; {}", rows(0), rows(1))).await;
        let found = abilities(&site.replica).await;
        let allowed = abilities(source).await;
        let excess: Vec<_> = found.difference(&allowed).collect();
        assert!(excess.is_empty(), "{excess:?}\n{history}\n{}", site.daemon.log());
    }

    // So far the replica was allowed to deny too much. After `init`, both sides must be equal.
    site.init_again().await;
    assert_eq!(abilities(&site.replica).await, abilities(&site.sources[0]).await, "{history}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_role_reads_more_at_the_replica() {
    let seeds = std::env::var("UNTORN_TEST_SEEDS").unwrap_or_else(|_| "0..2".to_owned());
    let (from, to) = seeds.split_once("..").unwrap();
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        run(seed).await;
    }
}
