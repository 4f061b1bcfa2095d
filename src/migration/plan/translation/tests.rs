use super::*;
use crate::object::{Aspect, Facts, Id, Kind, Object, Part};
use proptest::collection::vec;
use proptest::prelude::*;
use untorn_capture::excluded_columns::{ColumnPolicy, Registry};
use untorn_core::naming::columns::ColumnPattern;

/// An object's unit, parent, kind, name and definition.
type Row<'a> = (u32, &'a str, Kind, &'a str, &'a str);

const USERS: &str = r#""public"."users""#;

const BASE: [Row<'static>; 9] = [
    (1, "", Kind::Schema, r#""public""#, r#"CREATE SCHEMA "public""#),
    (2, "", Kind::Schema, r#""audit""#, r#"CREATE SCHEMA "audit""#),
    (3, "", Kind::Schema, r#""support""#, r#"CREATE SCHEMA "support""#),
    (4, "", Kind::Extension, r#""citext""#, r#"CREATE EXTENSION "citext" SCHEMA "public" CASCADE"#),
    (10, "", Kind::Table, USERS, ""),
    (10, USERS, Kind::Column, r#""email""#, r#""public"."citext""#),
    (10, USERS, Kind::Column, r#""secret""#, r#""text""#),
    (11, "", Kind::Table, r#""audit"."log""#, ""),
    (12, "", Kind::Table, r#""support"."tickets""#, ""),
];

fn catalog(rows: &[Row<'_>]) -> Arc<Catalog> {
    let object = |(rank, &(unit, parent, kind, name, definition)): (i64, &Row<'_>)| {
        let facts = match kind {
            Kind::Extension => Facts::Extension { schema: r#""public""#.to_owned() },
            Kind::Policy => Facts::Policy { is_restrictive: definition.contains("RESTRICTIVE") },
            _ => Facts::None,
        };
        let owner = r#""app""#.to_owned();
        let object =
            Object { definition: definition.into(), facts, owner, rank, ..Object::default() };
        // The rows have only one aspect of each of these kinds.
        let aspect = match kind {
            Kind::Restriction => Aspect::NotNull,
            Kind::Property => Aspect::CommentOn(Part::Index),
            Kind::Detail => Aspect::OverloadsExtension,
            _ => Aspect::Itself,
        };
        (unit, Id::about(parent, kind, aspect, name), object)
    };
    let mut catalog = Catalog::default();
    catalog.update(None, (1..).zip(BASE.iter().chain(rows)).map(object));
    Arc::new(catalog)
}

fn translation() -> Arc<Translation> {
    let patterns = vec![ColumnPattern::parse("billing.users.secret").unwrap()];
    Arc::new(Translation {
        mapping: SchemaMapping { base: Some("billing".into()), ..SchemaMapping::default() },
        search_path: Vec::new(),
        bases: vec!["billing".into(), "support".into()],
        excluded: Some(
            Registry::new(ColumnPolicy { excluded: patterns, ..ColumnPolicy::default() }, None)
                .of_server("s", Some("billing")),
        ),
    })
}

/// Returns the translated definitions of the objects in `rows`, in order, or `-` for a missing one.
fn translated(rows: &[Row<'_>]) -> Vec<String> {
    let result = translation().apply(catalog(rows), &Catalog::default());
    let rank_of = |index: usize| (BASE.len() + index + 1) as i64;
    let definition = |index| {
        let found = result.objects().find(|(_, object)| object.rank == rank_of(index));
        found.map_or_else(|| "-".to_owned(), |(_, object)| object.definition.clone())
    };
    (0..rows.len()).map(definition).collect()
}

fn function(language: &str, settings: &str, body: &str) -> String {
    let definition = format!(
        "CREATE OR REPLACE FUNCTION \"public\".\"f\"()\n RETURNS integer\n LANGUAGE \
         \"{language}\"\n{settings}AS $function${body}$function$\n"
    );
    let result =
        translated(&[(20, "", Kind::Function, r#""public"."f"()"#, &definition)]).remove(0);
    result.split_once(&format!("{language}\"\n")).map_or(&*result, |(_, rest)| rest).to_owned()
}

#[test]
fn only_the_sources_own_names_move() {
    let view = r#"SELECT "public"."texticeq"('"public"."users"'), '"audit"."log"'::"regclass" FROM "public"."users""#;
    assert_eq!(
        translated(&[(20, "", Kind::View, r#""public"."v""#, view)]),
        [
            r#"SELECT "public"."texticeq"('"public"."users"'), '"billing_audit"."log"'::"regclass" FROM "billing"."users""#
        ]
    );
}

#[test]
fn a_function_finds_only_its_own_sources_tables() {
    assert_eq!(
        function("plpgsql", "", "FROM Public.Users, log -- audit.log"),
        " SET \"search_path\" TO 'billing', 'public', 'billing_audit'\nAS $function$FROM \
         \"billing\".Users, log -- audit.log$function$\n"
    );
    assert_eq!(
        function("sql", " SET \"search_path\" TO '$user', 'audit', 'pg_temp'\n", "FROM log"),
        " SET \"search_path\" TO 'billing_audit', 'pg_temp'\nAS $function$FROM log$function$\n"
    );
    // Without a path, it can still be inlined.
    assert_eq!(
        function("sql", "", "FROM support.tickets"),
        "AS $function$FROM \"billing_support\".tickets$function$\n"
    );
    // At the replica, these would read the source `support`.
    assert_eq!(function("plpgsql", "", "EXECUTE 'TABLE support.tickets'"), "-");
    assert_eq!(function("plpgsql", "", "SET search_path = support; TABLE tickets"), "-");
}

#[test]
fn whatever_needs_an_excluded_column_is_left_out() {
    let policy = r#"CREATE POLICY "p" ON "public"."users" AS RESTRICTIVE FOR ALL TO PUBLIC USING (("secret" = 'x'))"#;
    let revoke = r#"REVOKE ALL ON TABLE "public"."users" FROM "r" CASCADE"#;
    let grants = format!(r#"{revoke}; GRANT SELECT ("email") ON x; GRANT SELECT ("secret") ON x"#);
    let found = translated(&[
        (10, USERS, Kind::Restriction, r#""secret""#, "SET NOT NULL"),
        (10, USERS, Kind::Index, r#""i""#, r#"USING "btree" ("lower"("secret"))"#),
        (10, USERS, Kind::Property, r#""i""#, "COMMENT"),
        (10, USERS, Kind::Generated, r#""g""#, r#""text" GENERATED ALWAYS AS ("secret") STORED"#),
        (20, "", Kind::View, r#""public"."a""#, r#"SELECT "u"."g" FROM "public"."users" "u""#),
        (21, "", Kind::View, r#""public"."b""#, r#"SELECT 1 FROM "public"."a""#),
        (22, "", Kind::View, r#""public"."c""#, r#"SELECT "x" FROM "public"."users" "u"("x")"#),
        (
            23,
            "",
            Kind::View,
            r#""public"."d""#,
            r#"SELECT "l"."secret" FROM "public"."users" "u", "l""#,
        ),
        (10, USERS, Kind::Policy, r#""p""#, policy),
        (10, USERS, Kind::Privileges, r#""r""#, &grants),
    ]);
    assert_eq!(found[..7], ["-"; 7]);
    assert_eq!(found[7], r#"SELECT "l"."secret" FROM "billing"."users" "u", "l""#);
    assert!(found[8].ends_with("TO PUBLIC USING (false)"), "{}", found[8]);
    assert!(found[9].ends_with(r#"CASCADE; GRANT SELECT ("email") ON x"#), "{}", found[9]);
}

#[test]
fn the_users_of_an_overloaded_name_are_left_out() {
    let own = r#""public"."strpos"(integer)"#;
    let found = translated(&[
        (20, "", Kind::Function, own, r#"CREATE AGGREGATE "public"."strpos"(integer)"#),
        (20, own, Kind::Detail, "", ""),
        (21, "", Kind::View, r#""public"."v""#, r#"SELECT "public"."strpos"('a', 'b')"#),
    ]);
    assert_eq!(found, [r#"CREATE AGGREGATE "billing"."strpos"(integer)"#, "-", "-"]);
}

/// Units that define, use and omit each other's names.
const UNITS: [Row<'static>; 6] = [
    (20, "", Kind::View, r#""public"."a""#, r#"SELECT "secret" FROM "public"."users""#),
    (20, "", Kind::View, r#""public"."a""#, r#"SELECT "email" FROM "public"."users""#),
    (21, "", Kind::View, r#""public"."b""#, r#"SELECT "public"."g"() FROM "public"."a""#),
    (
        22,
        "",
        Kind::Function,
        r#""public"."g"()"#,
        "CREATE FUNCTION \"public\".\"g\"()\n LANGUAGE \"sql\"\nAS $function$TABLE c$function$\n",
    ),
    (23, "", Kind::Table, r#""audit"."c""#, ""),
    (24, "", Kind::Schema, r#""other""#, r#"CREATE SCHEMA "other""#),
];

proptest! {
    #[test]
    fn a_cached_translation_equals_a_fresh_one(history in vec(vec(any::<bool>(), 6), 1..6)) {
        let translation = translation();
        let mut previous = Arc::default();
        for chosen in history {
            let rows = UNITS.iter().zip(chosen).filter(|(_, is_chosen)| *is_chosen);
            let original = catalog(&Vec::from_iter(rows.map(|(row, _)| *row)));
            previous = translation.apply(Arc::clone(&original), &previous);
            prop_assert_eq!(&previous, &translation.apply(original, &Catalog::default()));
        }
    }
}
