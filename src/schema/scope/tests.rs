use super::*;
use crate::goal::PublishedTable;
use crate::object::{Id, Object};

/// The OID of a unit, and an object's parent, kind, name and definition.
type Row<'a> = (u32, &'a str, Kind, &'a str, &'a str);

const INITIAL: [Row<'static>; 9] = [
    (0, "", Kind::Role, "app", ""),
    (1, "", Kind::Schema, "public", ""),
    (10, "", Kind::Table, "parted", "PARTITION BY"),
    (11, "", Kind::Table, "part", ""),
    (11, "part", Kind::Parent, "parted", ""),
    (12, "", Kind::Type, "mood", "ENUM"),
    (13, "", Kind::Table, "people", ""),
    (13, "people", Kind::Column, "state", "mood"),
    (14, "", Kind::Table, "quiet", ""),
];

fn update(catalog: &Catalog, oids: Option<&[u32]>, rows: &[Row<'_>]) -> Arc<Catalog> {
    let object = |&(oid, parent, kind, name, definition): &Row<'_>| {
        let object = Object { definition: definition.to_owned(), ..Object::default() };
        (oid, Id::new(parent, kind, name), object)
    };
    let mut catalog = catalog.clone();
    catalog.update(oids, rows.iter().map(object));
    Arc::new(catalog)
}

fn baseline() -> Baseline {
    let catalog = update(&Catalog::default(), None, &INITIAL);
    let catalogs = [("a".to_owned(), Arc::clone(&catalog))].into();
    let sources = Sources { catalogs, ..Sources::default() };
    Baseline { sources, replica: catalog, open: BTreeSet::new() }
}

fn scope(baseline: &Baseline, now: &Sources) -> Option<Vec<String>> {
    Scope::new(Extent::Changed(Some(baseline)), now, &baseline.replica, &Stage::CaughtUp)
        .0
        .map(Vec::from_iter)
}

/// Returns the scope after the source has described these units again.
fn after(oids: &[u32], rows: &[Row<'_>]) -> Option<Vec<String>> {
    let baseline = baseline();
    let catalogs = [("a".to_owned(), update(&baseline.replica, Some(oids), rows))].into();
    scope(&baseline, &Sources { catalogs, ..baseline.sources.clone() })
}

#[test]
fn only_changed_units_are_in_scope() {
    assert_eq!(after(&[14], &INITIAL[8..]).unwrap(), [""; 0], "described again, and equal");
    assert_eq!(after(&[14], &[]).unwrap(), ["quiet"]);
    assert_eq!(after(&[14], &[(14, "", Kind::Table, "loud", "")]).unwrap(), ["loud", "quiet"]);
    assert_eq!(after(&[1], &[]).unwrap(), ["public"]);
}

#[test]
fn ancestors_and_the_users_of_a_type_are_added() {
    let detached = [(11, "", Kind::Table, "part", "")];
    assert_eq!(after(&[11], &detached).unwrap(), ["part", "parted"]);
    assert_eq!(after(&[12], &[]).unwrap(), ["mood", "people"]);
}

#[test]
fn another_role_or_server_puts_everything_in_scope() {
    assert_eq!(after(&[0], &[(0, "", Kind::Role, "other", "")]), None);
    assert_eq!(scope(&baseline(), &Sources::default()), None);
}

#[test]
fn publications_names_and_earlier_differences_count_as_changes() {
    let baseline = Baseline { open: ["quiet".to_owned()].into(), ..baseline() };
    let published = Arc::new([("people".to_owned(), PublishedTable::default())].into());
    let at_servers = [("a".to_owned(), "old".to_owned())].into();
    let other_names = [OtherNames { table: "new".into(), at_servers, ..OtherNames::default() }];
    let now = Sources { published, other_names: other_names.into(), ..baseline.sources.clone() };
    assert_eq!(scope(&baseline, &now).unwrap(), ["new", "old", "people", "quiet"]);
}

#[test]
fn a_selection_always_has_the_roles_and_schemas() {
    let Baseline { sources, .. } = baseline();
    let selected = Scope(Some(["quiet".to_owned()].into())).of_sources(&sources).sources;
    let names: Vec<&str> = selected["a"].0.keys().map(|id| &*id.name).collect();
    assert_eq!(names, ["app", "public", "quiet"]);
}
