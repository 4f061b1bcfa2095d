use super::*;
use crate::coordinator::machine::attribution::{KnownColumns, SentColumns};
use crate::record::Column;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Parses columns such as `id a=7 - b`, where `-` was dropped and `a` is 7 in old rows.
fn table(text: &str) -> PublishedTable {
    let mut columns = Vec::new();
    let mut details = BTreeMap::new();
    let mut numbers = text.split(' ').count().to_string();
    for (number, word) in (1..).zip(text.split(' ')) {
        let (name, value) = word.split_once('=').unwrap_or((word, ""));
        if name == "-" {
            numbers += &format!(".{number}");
            continue;
        }
        let old_value = match value {
            "" => OldValue::Null,
            "?" => OldValue::Unknown,
            value => OldValue::Constant { type_name: "int4".into(), value: value.into() },
        };
        details
            .insert(number, ColumnDetails { sql_type: "integer".into(), old_value, shape: None });
        columns.push(PublishedColumn { number, name: name.into(), type_id: 23, filled: false });
    }
    let scope = format!("#1 t 0/key:1,trace-numbers:{numbers} 1:1 ");
    PublishedTable { columns, scope, details: Some(Arc::new(details)), ..PublishedTable::default() }
}

/// Returns the steps as text, or `None` if the table must be copied.
fn follow(bindings: &mut Bindings, before: &str, after: &str, others: &str) -> Option<String> {
    let before = table(before);
    let others = others.split(' ').collect();
    let change = ColumnChange {
        known: &before.columns,
        known_scope: Scope::parse(&before.scope),
        table: &table(after),
        other_live: &others,
        other_known: &others,
        history: &ColumnHistory::default(),
    };
    let (steps, _) = change.follow(bindings).ok()?;
    Some(steps.iter().map(Step::to_string).collect::<Vec<_>>().join(", "))
}

#[test]
fn one_servers_changes_are_followed_unless_a_name_is_ambiguous() {
    for (before, after, expected) in [
        ("id a", "id b", Some("rename column a to b")),
        ("id a", "id a b", Some("")),
        ("id a", "id a b c=1 d", Some("add column b, add column c with a default")),
        ("id a b", "id - b c=1", Some("add column c with a default")),
        ("id - a", "id - a b=1", Some("add column b with a default")),
        ("id a b", "id b a", None),
        ("id a", "id b a", None),
        ("id a", "id - a", None),
        ("id a", "id - b=1", None),
        ("id a", "id - b", None),
        ("id a b", "id - c", None),
        ("id a", "id a - b", None),
        ("id a b", "id - c d", None),
        ("id a", "id a b=?", None),
    ] {
        let steps = follow(&mut Bindings::default(), before, after, "");
        assert_eq!(steps.as_deref(), expected, "from {before} to {after}");
    }
}

#[test]
fn later_servers_need_no_steps_if_they_do_the_same() {
    let mut first = Bindings::default();
    assert!(follow(&mut first, "id a", "id b c=1", "id a").is_some());
    for (after, expected) in [
        ("id b c=1", Some("")),
        ("id d", Some("rename column b to d")),
        ("id b c=2", None),
        ("id b c", None),
        ("id a b", None),
    ] {
        let steps = follow(&mut first.clone(), "id a", after, "id b c");
        assert_eq!(steps.as_deref(), expected, "{after}");
    }
    let back = |others| follow(&mut first.clone(), "id b c", "id a c", others);
    assert_eq!(back("id a").as_deref(), Some("rename column b to a"));
    assert_eq!(back("id b").as_deref(), Some(""));
    assert_eq!(follow(&mut Bindings::default(), "id", "id c=1", "id c"), None);
}

/// Classifies rows against the reading `id - b c`, in which `b` was called `a` and `old` was
/// dropped.
fn classify(sent: &str, history: &ColumnHistory, gone: &[i16], is_read: bool) -> SentColumns {
    let mut bindings = Bindings::default();
    bindings.rename_column("a", "b");
    let column = |name: &str| Column { name: name.into(), type_name: "int4".into(), key: false };
    let columns = KnownColumns {
        known: &table("id old b c").columns,
        live: &[1, 3, 4],
        bindings: &bindings,
        history,
        gone: &gone.iter().copied().collect(),
    };
    columns.classify(&Vec::from_iter(sent.split(' ').map(column)), is_read)
}

fn called(names: &str) -> SentColumns {
    SentColumns::Called(names.split(' ').map(String::from).collect())
}

#[test]
fn rows_from_between_two_readings_are_attributed_by_position_unless_a_column_was_dropped() {
    let renamed =
        ColumnHistory { highest_before: 3, has_new_names: true, ..ColumnHistory::default() };
    let dropped = ColumnHistory { dropped: [2].into(), ..renamed.clone() };
    for sent in ["id a", "id b", "id a c"] {
        assert_eq!(classify(sent, &dropped, &[], false), SentColumns::Known, "{sent}");
    }
    assert_eq!(classify("id x", &renamed, &[], true), called("id b"));
    assert_eq!(classify("id c", &renamed, &[], true), called("id b"));
    assert_eq!(classify("id c b", &renamed, &[], true), called("id b c"));
    assert_eq!(classify("id x", &dropped, &[], true), SentColumns::Ambiguous);
    assert_eq!(classify("id x", &renamed, &[], false), SentColumns::Ambiguous);
}

#[test]
fn a_note_says_whether_a_row_still_has_a_dropped_column() {
    let history =
        ColumnHistory { dropped: [2].into(), is_numbered: true, ..ColumnHistory::default() };
    assert_eq!(classify("id b c", &history, &[], false), called("id old b"));
    assert_eq!(classify("id b c", &history, &[2], false), called("id b c"));
    assert_eq!(classify("id old x", &history, &[2], true), called("id b c"));
    // These rows may be newer than the reading.
    assert_eq!(classify("id old x", &history, &[2], false), SentColumns::Ambiguous);
    assert_eq!(classify("id b c", &history, &[2, 4], false), SentColumns::Ambiguous);
    assert_eq!(classify("id old b c", &history, &[2], true), SentColumns::Ambiguous);
}
