//! A schema has the same description, whether it is read at once, in parts or by the triggers.

use untorn_capture::triggers::DEFINITIONS_FORMAT;
use untorn_pg_client::Target;
use untorn_schema::{Catalog, Describer, Watch};
use untorn_support::postgres::{Postgres, execute};
use untorn_support::prepared::Prepared;

const OBJECTS: &str = include_str!("descriptions.sql");
/// The unit of all roles, which no note describes.
const ROLES: u32 = 0;

#[tokio::test(flavor = "multi_thread")]
async fn the_triggers_describe_each_unit_as_a_reading_of_the_whole_catalog_does() {
    let prepared = Prepared::new(1, &[]).await;
    let source = &prepared.sources[0];
    let session = source.connect().await;
    execute(&session, OBJECTS).await;

    let mut sql = Target::parse("a", &source.url("postgres"), None).unwrap().sql().await.unwrap();
    sql.text("BEGIN").await.unwrap();
    let read = Describer::for_reader("untorn_reader").describe(&mut sql).await.unwrap();
    let mut whole = Catalog::clone(&read);
    whole.set(ROLES, None);

    let describe = async |units: &[u32]| {
        let query = "SELECT untorn_notes_untorn_reader.describe($1)::text";
        let objects: String = session.query_one(query, &[&units]).await.unwrap().get(0);
        let note = format!(r#"{{"format": "{DEFINITIONS_FORMAT}", "objects": {objects}}}"#);
        Catalog::of_note(&note).unwrap_or_else(|| panic!("unreadable: {note}"))
    };
    let mut oids = Vec::new();
    for (oid, unit) in whole.changes_since(&Catalog::default()) {
        let mut expected = Catalog::default();
        expected.set(oid, unit);
        assert_eq!(describe(&[oid]).await, expected);
        oids.push(oid);
    }
    assert!(oids.len() > 70, "{} units", oids.len());
    assert_eq!(describe(&oids).await, whole);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_description_that_follows_the_changes_equals_a_new_one() {
    let server = Postgres::start().await;
    let new_watch = || Watch::new(Target::parse("a", &server.url("postgres"), None).unwrap());
    let mut following = new_watch();
    following.read().await.unwrap();

    // A new extension causes a new description of everything, so it gets a step of its own.
    let (ordinary, rest) = OBJECTS.split_at(OBJECTS.find("CREATE EXTENSION").unwrap());
    for change in [
        ordinary,
        rest,
        "CREATE TABLE brief (id serial PRIMARY KEY); CREATE VIEW of_brief AS TABLE brief",
        "ALTER TABLE brief RENAME id TO number",
        "DROP TABLE brief CASCADE",
        "CREATE ROLE later; ALTER TABLE keyed OWNER TO later",
        "ALTER ROLE app RENAME TO renamed",
        "ALTER ROLE renamed RENAME TO gone; ALTER ROLE later RENAME TO renamed; \
         ALTER ROLE gone RENAME TO later",
        "DROP OWNED BY later CASCADE; DROP ROLE later",
    ] {
        let stored = following.reading().unwrap();
        let mut restarted = new_watch();
        restarted.offer(&stored.definitions, stored.details.as_ref().unwrap());

        server.execute(change).await;
        let expected = new_watch().read().await.unwrap();
        assert_eq!(following.read().await.unwrap(), expected, "{change}");
        assert_eq!(restarted.read().await.unwrap(), expected, "after a restart: {change}");
    }
}

/// A function that a user has compiled with another path could later run that user's code.
#[tokio::test(flavor = "multi_thread")]
async fn every_function_of_the_triggers_has_a_safe_search_path() {
    let prepared = Prepared::new(1, &[]).await;
    let query = "SELECT DISTINCT 'search_path=pg_catalog, pg_temp' = ANY (proconfig) FROM pg_proc
        WHERE pronamespace = 'untorn_notes_untorn_reader'::regnamespace";
    assert_eq!(prepared.sources[0].execute(query).await, ["t"]);
}
