//! Tests which changes of a table's columns the replica can follow without a copy, and to which
//! columns the values in a stream's rows belong. A *reading* is the result of querying a source's
//! catalog. A *note* is a message with which the stream marks where a column was dropped.
//!
//! A table is written as its columns, in the order of their attribute numbers, starting at 1:
//!
//! | word | meaning |
//! |---|---|
//! | `a` | a column that is NULL in the rows that predate it |
//! | `a=7` | a column that is 7 in those rows |
//! | `a=?` | a column whose value in those rows is unknown |
//! | `-` | a dropped column, which keeps its number |
//!
//! So from `id a`, a rename leads to `id b`, whereas dropping `a` and adding `b` leads to `id - b`.

use super::*;
use crate::coordinator::machine::attribution::{KnownColumns, SentColumns};
use crate::record::Column;
use std::collections::BTreeMap;
use std::sync::Arc;

const INT4_OID: u32 = 23;

// Two results of `follow`.
const NO_STEPS: Option<&str> = Some("");
const NEEDS_COPY: Option<&str> = None;

/// Builds a table of integer columns from the notation above.
fn table(text: &str) -> PublishedTable {
    let mut columns = Vec::new();
    let mut details = BTreeMap::new();
    // The scope lists the highest attribute number, followed by those of the dropped columns.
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
        columns.push(PublishedColumn {
            number,
            name: name.into(),
            type_id: INT4_OID,
            filled: false,
        });
    }

    let scope = format!("#1 t 0/key:1,trace-numbers:{numbers} 1:1 ");
    PublishedTable { columns, scope, details: Some(Arc::new(details)), ..PublishedTable::default() }
}

/// Follows one server's change from `before` to `after`, while the other servers have the columns
/// `others`. Returns the replica's steps as text, or `None` if the table must be copied.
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
    let no_other_servers = "";
    for (before, after, expected) in [
        ("id a", "id b", Some("rename column a to b")),
        // A column that is NULL in old rows needs no step, unless it precedes one that does.
        ("id a", "id a b", NO_STEPS),
        ("id a", "id a b c=1 d", Some("add column b, add column c with a default")),
        // `b` lies between the dropped column and the new one, so their positions differ.
        ("id a b", "id - b c=1", Some("add column c with a default")),
        // The earlier reading already shows the drop.
        ("id - a", "id - a b=1", Some("add column b with a default")),
        // The name `a` passes to another column: by a swap, after a rename, or after a drop.
        ("id a b", "id b a", NEEDS_COPY),
        ("id a", "id b a", NEEDS_COPY),
        ("id a", "id - a", NEEDS_COPY),
        // `b` takes the position of `a`, and may briefly have had its name too.
        ("id a", "id - b=1", NEEDS_COPY),
        ("id a", "id - b", NEEDS_COPY),
        // `b` may have been called `a` on its way to `c`.
        ("id a b", "id - c", NEEDS_COPY),
        // `b` may have replaced a column that neither reading shows.
        ("id a", "id a - b", NEEDS_COPY),
        // Adding a column does not make a drop with a rename any clearer.
        ("id a b", "id - c d", NEEDS_COPY),
        // Only a copy can supply the values of the old rows.
        ("id a", "id a b=?", NEEDS_COPY),
    ] {
        let steps = follow(&mut Bindings::default(), before, after, no_other_servers);
        assert_eq!(steps.as_deref(), expected, "from {before} to {after}");
    }
}

#[test]
fn later_servers_need_no_steps_if_they_do_the_same() {
    // The first server renames `a` to `b`, and adds `c`.
    let mut first = Bindings::default();
    assert!(follow(&mut first, "id a", "id b c=1", "id a").is_some());

    // Then the second server migrates.
    for (after, expected) in [
        ("id b c=1", NO_STEPS),
        ("id d", Some("rename column b to d")),
        // The replica has already set `c` to 1 in the old rows of both servers.
        ("id b c=2", NEEDS_COPY),
        ("id b c", NEEDS_COPY),
        // On the replica, `b` already means this server's `a`.
        ("id a b", NEEDS_COPY),
    ] {
        let steps = follow(&mut first.clone(), "id a", after, "id b c");
        assert_eq!(steps.as_deref(), expected, "{after}");
    }

    // The first server undoes its rename. The replica keeps `b` only if another server uses it.
    let rename_back = |others| follow(&mut first.clone(), "id b c", "id a c", others);
    assert_eq!(rename_back("id a").as_deref(), Some("rename column b to a"));
    assert_eq!(rename_back("id b").as_deref(), NO_STEPS);

    // Another server already has `c`, so this one cannot choose the value for all old rows.
    assert_eq!(follow(&mut Bindings::default(), "id", "id c=1", "id c").as_deref(), NEEDS_COPY);
}

// The attribute numbers of two columns in the table of `classify`.
const COLUMN_OLD: i16 = 2;
const COLUMN_C: i16 = 4;

// Whether the catalog is known to have been read after the rows were committed.
const BEFORE_READING: bool = true;
const MAYBE_AFTER_READING: bool = false;

/// Classifies rows with the column names `sent` against the reading `id - b c`, in which `b` was
/// called `a` and `old` was dropped. `gone` has the columns whose notes precede the rows.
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

/// The result for columns that were matched by position, and have these names in the reading.
fn called(names: &str) -> SentColumns {
    SentColumns::Called(names.split(' ').map(String::from).collect())
}

#[test]
fn rows_from_between_two_readings_are_attributed_by_position_unless_a_column_was_dropped() {
    let renamed =
        ColumnHistory { highest_before: 3, has_new_names: true, ..ColumnHistory::default() };
    let dropped = ColumnHistory { dropped: [COLUMN_OLD].into(), ..renamed.clone() };

    // Current and former names identify their columns, if they are in a possible order.
    for sent in ["id a", "id b", "id a c"] {
        assert_eq!(
            classify(sent, &dropped, &[], MAYBE_AFTER_READING),
            SentColumns::Known,
            "{sent}"
        );
    }

    // If the names do not fit, the positions decide.
    assert_eq!(classify("id x", &renamed, &[], BEFORE_READING), called("id b"));
    assert_eq!(classify("id c", &renamed, &[], BEFORE_READING), called("id b"));
    assert_eq!(classify("id c b", &renamed, &[], BEFORE_READING), called("id b c"));

    // The second value may belong to `old` or to `b`.
    assert_eq!(classify("id x", &dropped, &[], BEFORE_READING), SentColumns::Ambiguous);

    // `x` may come from a migration that the reading does not show.
    assert_eq!(classify("id x", &renamed, &[], MAYBE_AFTER_READING), SentColumns::Ambiguous);
}

#[test]
fn a_note_says_whether_a_row_still_has_a_dropped_column() {
    let history = ColumnHistory {
        dropped: [COLUMN_OLD].into(),
        is_numbered: true,
        ..ColumnHistory::default()
    };

    // Before the note, the second value belongs to `old`, whatever the stream calls it.
    assert_eq!(classify("id b c", &history, &[], MAYBE_AFTER_READING), called("id old b"));

    // After the note, it belongs to `b`.
    assert_eq!(classify("id b c", &history, &[COLUMN_OLD], MAYBE_AFTER_READING), called("id b c"));
    assert_eq!(classify("id old x", &history, &[COLUMN_OLD], BEFORE_READING), called("id b c"));

    // These rows may be newer than the reading, and a name or a note suggests another migration.
    assert_eq!(
        classify("id old x", &history, &[COLUMN_OLD], MAYBE_AFTER_READING),
        SentColumns::Ambiguous
    );
    assert_eq!(
        classify("id b c", &history, &[COLUMN_OLD, COLUMN_C], MAYBE_AFTER_READING),
        SentColumns::Ambiguous
    );

    // Only three columns are left for these four values.
    assert_eq!(
        classify("id old b c", &history, &[COLUMN_OLD], BEFORE_READING),
        SentColumns::Ambiguous
    );
}
