use super::*;
use crate::object::{Aspect, Part};

const TABLE: &str = r#""s"."t""#;

#[test]
fn a_phrase_becomes_an_aspect_and_is_printed_as_before() {
    let parameter = |name: &str| Aspect::Parameter(name.to_owned());
    let attached = Aspect::AttachedTo(r#""s"." of INDEX ""#.to_owned());
    let position = Aspect::IndexStatistics { position: 2 };
    for (kind, phrase, aspect, name) in [
        (Kind::Version, "VERSION", Aspect::Itself, ""),
        (Kind::Restriction, r#"NOT NULL of " of ""#, Aspect::NotNull, r#"" of ""#),
        (Kind::Restriction, "NOT NULL", Aspect::NotNull, ""),
        (Kind::Restriction, r#"CONSTRAINT "c""#, Aspect::Itself, r#""c""#),
        (Kind::Default, "DEFAULT", Aspect::Default, ""),
        (Kind::Default, r#"IDENTITY of "c""#, Aspect::Identity, r#""c""#),
        (Kind::Owner, "OWNER", Aspect::Itself, ""),
        (Kind::Owner, r#"OWNER of STATISTICS "c""#, Aspect::StatisticsOwner, r#""c""#),
        (Kind::Property, "COMMENT", Aspect::Comment, ""),
        (Kind::Property, r#"COMMENT on "c""#, Aspect::CommentOn(Part::Column), r#""c""#),
        (Kind::Property, r#"COMMENT on RULE "c""#, Aspect::CommentOn(Part::Rule), r#""c""#),
        (Kind::Property, r#"STATISTICS "c""#, Aspect::Statistics, r#""c""#),
        (Kind::Property, r#"STATISTICS of "c""#, Aspect::ColumnStatistics, r#""c""#),
        (Kind::Property, r#"STATISTICS of column 2 of INDEX "c""#, position, r#""c""#),
        (Kind::Property, "toast.vacuum_truncate", parameter("toast.vacuum_truncate"), ""),
        (Kind::Property, r#"n_distinct of "c""#, parameter("n_distinct"), r#""c""#),
        (Kind::Detail, r#""s"."c""#, Aspect::ExtensionTable, r#""s"."c""#),
        (Kind::Detail, r#"the attachment to "s"." of INDEX " of INDEX "c""#, attached, r#""c""#),
        (Kind::Detail, r#"the inheritance of column "c""#, Aspect::InheritedColumn, r#""c""#),
        (Kind::Detail, r#"the local copy of NOT NULL of "c""#, Aspect::LocalNotNull, r#""c""#),
        (Kind::Detail, r#"the mirror in "s"."c""#, Aspect::Mirror, r#""s"."c""#),
        (Kind::Detail, "worker", Aspect::CitusWorker, ""),
        (Kind::Detail, "an unknown phrase", Aspect::Itself, "an unknown phrase"),
    ] {
        let converted = id(TABLE, kind, phrase);
        assert_eq!(converted, Id::about(TABLE, kind, aspect, name));
        assert_eq!(converted.to_string(), format!("{phrase} of {TABLE}"));
    }
}

#[test]
fn privileges_keep_their_role() {
    for (phrase, grantee) in [
        ("for PUBLIC", "PUBLIC"),
        (r#"for " on the sequence of ""#, r#"" on the sequence of ""#),
        (r#"for "r" on the sequence of "c""#, r#""r""#),
    ] {
        let converted = id(TABLE, Kind::Privileges, phrase);
        assert_eq!(converted.grantee(), grantee);
        assert_eq!(converted.to_string(), format!("privileges {phrase} of {TABLE}"));
    }
}

#[test]
fn a_ledger_row_keeps_the_name_under_which_it_is_stored() {
    let row = r#"[{"parent": "", "kind": "type", "name": "collation \"s\".\"c\""},
        {"parent": "collation \"s\".\"c\"", "kind": "owner", "name": "OWNER"}]"#;
    let read = |json: &str| -> Vec<Id> {
        serde_json::from_str::<Vec<AnyId>>(json).unwrap().into_iter().map(Id::from).collect()
    };
    let ids = read(row);
    assert_eq!(ids[0].aspect, Aspect::Collation);
    assert!(ids.iter().all(|id| id.top_name() == r#"collation "s"."c""#));
    assert_eq!(read(&serde_json::to_string(&ids).unwrap()), ids);
}
