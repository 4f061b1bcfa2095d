//! Histories that are too particular to be drawn, such as shards that reach the same columns in
//! different ways. Each runs with every kind of notes, under many schedules and faults.
//!
//! The table begins with the columns `a` (an enum), `b` (text) and `c` (an integer).

use crate::history::Change;
use crate::history::Change::{Add, Backfill, Drop, Rename, Rewrite, RewriteKey};
use crate::history::OldRows::{Constant, Null};
use crate::history::Type::{Int, Text};
use crate::world::run_script;
use crate::{COUNTED, Notes, ROUGH, Variant};

const SEEDS: u64 = 6;
const SWAP: [Change; 3] = [Rename("b", "d"), Rename("c", "b"), Rename("d", "c")];
const REPLACE: [Change; 2] = [Rename("c", "d"), Add("c", Text, Null)];
const UNDO: [Change; 2] = [Drop("c"), Rename("d", "c")];

/// Runs transactions, each on one of two shards. With signed notes and without faults, they may
/// cost at most `copies` copies and key scans together.
fn check(copies: u64, script: &[(usize, &[Change])]) {
    for seed in 0..SEEDS {
        let counts = run_script(Variant { copies: None, ..COUNTED }, seed, script).unwrap();
        assert!(counts.row_copies + counts.key_copies <= copies, "seed {seed}: {counts:?}");
        for notes in [Notes::Signed, Notes::Unsigned, Notes::None] {
            let result = run_script(Variant { notes, ..ROUGH }, seed, script);
            assert_eq!(result.err(), None, "{notes:?}, seed {seed}");
        }
    }
}

#[test]
fn each_shard_is_copied_after_its_swap() {
    check(4, &[(0, &[&SWAP[..], &[RewriteKey]].concat()), (1, &SWAP)]);
}

#[test]
fn one_shard_undoes_a_replacement() {
    check(4, &[(0, &REPLACE), (0, &UNDO)]);
    check(4, &[(0, &REPLACE), (0, &[&UNDO[..], &[RewriteKey]].concat())]);
}

#[test]
fn one_shard_replaces_a_column_and_the_other_casts_it() {
    check(4, &[(0, &REPLACE), (1, &[Rewrite("c")]), (0, &[Backfill("c", "1".into()), Drop("d")])]);
}

#[test]
fn shards_divide_a_replacement_into_different_transactions() {
    let begin = [Rename("c", "d"), Add("c", Int, Null)];
    let finish = [Backfill("c", "1".into()), Drop("d")];
    check(4, &[(0, &[&begin[..], &finish].concat()), (1, &begin), (1, &finish)]);
}

#[test]
fn a_name_that_all_shards_have_given_up_is_free() {
    let free = [Drop("b"), Rename("c", "d"), Backfill("d", "3".into())];
    let reuse = [Add("b", Text, Constant("new".into())), Add("c", Int, Null)];
    check(0, &[(0, &free), (1, &free), (0, &reuse), (1, &reuse)]);
}

#[test]
fn a_name_that_was_only_lent_misleads_no_row() {
    let write = [Backfill("c", "7".into())];
    check(2, &[(0, &[&[Rename("c", "d"), Add("c", Int, Null)][..], &write, &UNDO].concat())]);

    let add = [Add("e", Int, Null)];
    let borrow = [&[Drop("c"), Rename("e", "c")][..], &write, &[Rename("c", "e")]].concat();
    check(4, &[(0, &add), (1, &add), (0, &borrow), (1, &borrow)]);
}
