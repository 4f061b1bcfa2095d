//! Rules for copies: they become visible at their switch, and are hidden when a table part is
//! removed.

use super::*;

/// Copied rows are visible from the position and time of their switch, and those of an interrupted
/// attempt never are. Writes decided after the base override the copy. The stream's rows from
/// before the base disappear, but other streams' rows stay.
pub async fn a_copy_is_visible_from_its_switch(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.transaction(S1, 1, 10, 0, vec![put(1, "a", "old"), put(2, "ghost", "old")]).await;
    rig.transaction(S2, 2, 11, 0, vec![put(1, "other", "1")]).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(20) }).await;
    rig.copy(S1, 20, false, &[("a", "cut off"), ("cut off", "1")]).await;
    rig.switch(S1, 4, TableSwitch::Started { base: base(30) }).await;
    // The stream's changes continue. One of them affects a row that is also in the snapshot.
    rig.transaction(S1, 5, 31, 2, vec![put(3, "b", "newer")]).await;
    rig.copy(S1, 30, false, &[("a", "new")]).await;
    rig.copy(S1, 30, true, &[("b", "new"), ("c", "new")]).await;
    let before = pairs(&[("a", "old"), ("b", "newer"), ("ghost", "old"), ("other", "1")]);
    assert_eq!(rig.rows(5, LATEST).await, before);
    rig.switch(S1, 6, TableSwitch::Visible { base: base(30), time: base(40) }).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    let after = pairs(&[("a", "new"), ("b", "newer"), ("c", "new"), ("other", "1")]);
    assert_eq!(rig.rows(6, LATEST).await, after);
    assert_eq!(rig.rows(6, 40).await, after);
    assert_eq!(rig.rows(6, 39).await, before, "a time before it became visible");
    assert_eq!(rig.rows(5, LATEST).await, before, "a position before it became visible");
    rig.transaction(S1, 7, 50, 3, vec![delete(4, "c")]).await;
    assert_eq!(rig.rows(7, LATEST).await, pairs(&[("a", "new"), ("b", "newer"), ("other", "1")]));
}

/// A hidden table part has no visible rows until a copy becomes visible, and its rows from before
/// the copy never return.
pub async fn hides_a_table_until_it_is_copied_again(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.transaction(S1, 1, 10, 0, vec![put(1, "a", "1"), put(2, "left", "1")]).await;
    rig.transaction(S2, 2, 11, 0, vec![put(1, "other", "1")]).await;
    rig.switch(S1, 3, TableSwitch::Hidden { time: base(20) }).await;
    rig.transaction(S1, 4, 21, 2, vec![put(3, "late", "1")]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("other", "1")]));
    assert_eq!(rig.rows(4, 19).await, pairs(&[("a", "1"), ("left", "1"), ("other", "1")]));
    rig.copied(S1, 5, 30, &[("a", "back")]).await;
    assert_eq!(rig.rows(6, LATEST).await, pairs(&[("a", "back"), ("other", "1")]));
    assert_eq!(rig.rows(6, 30).await, pairs(&[("other", "1")]));
}

/// Copied rows need to be durable only once the last batch is acknowledged. After a restart, the
/// next batch does not follow the tablet's row count and is rejected. The restarted copy is
/// complete even if batches arrive twice.
pub async fn detects_lost_copied_rows(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Started { base: base(20) }).await;
    rig.copy_after(Some(0), S1, (20, false), &[("a", "lost"), ("lost", "1")]).await.unwrap();
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    let missing = TabletError::OutOfOrder { stored: OpId::new(0, 0), follows: OpId::new(0, 2) };
    assert_eq!(rig.copy_after(Some(2), S1, (20, true), &[("b", "1")]).await, Err(missing));
    rig.switch(S1, 2, TableSwitch::Started { base: base(30) }).await;
    for _ in 0..2 {
        rig.copy_after(Some(0), S1, (30, false), &[("b", "1"), ("a", "1")]).await.unwrap();
    }
    rig.copy_after(Some(2), S1, (30, false), &[("c", "1")]).await.unwrap();
    for _ in 0..2 {
        rig.copy_after(Some(3), S1, (30, true), &[]).await.unwrap();
    }
    rig.resume().await;
    rig.switch(S1, 3, TableSwitch::Visible { base: base(30), time: base(40) }).await;
    assert_eq!(rig.rows(3, LATEST).await, pairs(&[("a", "1"), ("b", "1"), ("c", "1")]));
}

/// Cells that a stream omits during a copy are filled from the copy, whether the copied row arrives
/// before or after the write. If the copy lacks the row, it was deleted before the snapshot.
pub async fn fills_cells_from_a_copy_in_progress(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    // Before the copy starts, omitted cells have no source, and no reader will see them.
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    rig.copy(S1, 20, false, &[("early", "copied")]).await;
    rig.transaction(S1, 3, 21, 0, vec![unchanged(1, "early", None), unchanged(2, "late", None)])
        .await;
    rig.transaction(S1, 4, 22, 2, vec![unchanged(3, "late", None), unchanged(4, "gone", None)])
        .await;
    let moved = vec![unchanged(5, "moved", Some("from")), delete(6, "from")];
    rig.transaction(S1, 5, 23, 4, moved).await;
    rig.transaction(S1, 6, 24, 6, vec![delete(7, "gone")]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S1, 20, true, &[("late", "copied"), ("from", "copied")]).await;
    // After the last batch, no more rows can arrive.
    rig.transaction(S1, 7, 25, 7, vec![unchanged(8, "late", None)]).await;
    rig.switch(S1, 8, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    let expected = pairs(&[("early", "copied"), ("late", "copied"), ("moved", "copied")]);
    assert_eq!(rig.rows(8, LATEST).await, expected);
}

/// When a row moves to another tablet while its table is copied, the fill request is retried until
/// the copy has delivered the old row. It does not wait for a copy that has not started, and the
/// stream's own writes are used even before they are visible.
pub async fn fills_a_row_that_moves_while_its_table_is_copied(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    assert_eq!(
        rig.filled("a", 0, &[]).await,
        Ok("Unchanged".into()),
        "the copy will have it under its new key"
    );
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    let not_yet = rig.filled("a", 0, &[]).await;
    assert!(matches!(not_yet, Err(TabletError::Indeterminate(_))), "{not_yet:?}");
    rig.transaction(S1, 3, 21, 0, vec![put(1, "b", "own"), unchanged(2, "a", None)]).await;
    assert_eq!(rig.filled("b", 2, &[]).await, Ok("own".into()));
    assert!(rig.filled("a", 2, &[]).await.is_err());
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S1, 20, true, &[("a", "copied")]).await;
    assert_eq!(rig.filled("a", 2, &[]).await, Ok("copied".into()));
    rig.transaction(S1, 4, 22, 2, vec![unchanged(3, "c", Some("b")), delete(4, "b")]).await;
    rig.switch(S1, 5, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(5, LATEST).await, pairs(&[("a", "copied"), ("c", "own")]));
}

/// Transactions that a copy's snapshot includes are decided after the copy started, both before and
/// after its first rows arrive. They change keys, reuse the old keys and omit unchanged cells. The
/// copied rows take precedence over their writes.
pub async fn ignores_writes_that_the_copy_includes(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    // Initially: a, b, c, d. Row b is deleted, row a moves to key b, and key a is reused.
    let moved =
        vec![delete(1, "b"), unchanged(2, "b", Some("a")), delete(3, "a"), put(4, "a", "new")];
    rig.transaction(S1, 3, 21, 0, moved).await;
    rig.seen = XidSnapshot { xmin: 6, xmax: 9, running: vec![7, 8] };
    rig.copy(S1, 20, false, &[("a", "new"), ("b", "of a")]).await;
    assert_eq!(
        rig.filled_by(5, "a", 4).await,
        Ok("Unchanged".into()),
        "the copy has it under its new key"
    );
    // The same with c and d, after the copy has delivered c, which is a different row by then.
    rig.copy(S1, 20, false, &[("c", "new"), ("d", "of c")]).await;
    let moved = vec![delete(5, "d"), unchanged(6, "d", Some("c")), put(6, "c", "new")];
    rig.transaction(S1, 4, 22, 4, moved).await;
    // The snapshot does not include this transaction.
    let later = vec![unchanged(7, "e", Some("d")), delete(7, "d"), unchanged(7, "b", None)];
    rig.transaction(S1, 5, 23, 6, later).await;
    // Nor this one, and the row that it changes has not arrived yet.
    let moved = vec![unchanged(8, "f", Some("late")), delete(8, "late"), put(8, "late", "again")];
    rig.transaction(S1, 6, 24, 7, moved).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    assert_eq!(rig.filled_by(7, "b", 7).await, Ok("of a".into()));
    rig.copy(S1, 20, true, &[("late", "of late")]).await;
    rig.switch(S1, 7, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    let old = [
        ("a", "new"),
        ("b", "of a"),
        ("c", "new"),
        ("e", "of c"),
        ("f", "of late"),
        ("late", "again"),
    ];
    assert_eq!(rig.rows(7, LATEST).await, pairs(&old));
}

/// While a visible table is recopied, cells are filled from the visible rows at first, and from the
/// copy in the end.
pub async fn a_copy_repairs_wrongly_filled_cells(rig: Rig) {
    let rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.transaction(S1, 1, 10, 0, vec![put(1, "a", "wrong")]).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    rig.transaction(S1, 3, 21, 1, vec![unchanged(2, "a", None)]).await;
    rig.transaction(S1, 4, 22, 2, vec![unchanged(3, "a", None)]).await;
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("a", "wrong")]));
    rig.copy(S1, 20, true, &[("a", "right")]).await;
    rig.switch(S1, 5, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(5, LATEST).await, pairs(&[("a", "right")]));
}

/// The same for a row that changes its key while its old key is reused, in a transaction that the
/// copy includes.
pub async fn a_copy_repairs_rows_that_moved_before_it(mut rig: Rig) {
    rig.seen = XidSnapshot { xmin: 3, xmax: 3, running: vec![] };
    let rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.transaction(S1, 1, 10, 0, vec![put(1, "a", "wrong")]).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    let moved = vec![unchanged(2, "b", Some("a")), delete(2, "a"), put(2, "a", "again")];
    rig.transaction(S1, 3, 21, 1, moved).await;
    assert_eq!(rig.rows(3, LATEST).await, pairs(&[("a", "again"), ("b", "wrong")]));
    rig.copy(S1, 20, true, &[("a", "again"), ("b", "right")]).await;
    rig.switch(S1, 4, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("a", "again"), ("b", "right")]));
}

/// The same when the row changes again, in a transaction that the copy does not include.
pub async fn a_copy_repairs_rows_that_moved_before_it_and_changed_after(mut rig: Rig) {
    rig.seen = XidSnapshot { xmin: 2, xmax: 2, running: vec![] };
    let rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.copied(S1, 1, 10, &[("a", "wrong")]).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(20) }).await;
    let moved = vec![unchanged(1, "b", Some("a")), delete(1, "a"), put(1, "a", "again")];
    rig.transaction(S1, 4, 21, 0, moved).await;
    rig.transaction(S1, 5, 22, 1, vec![unchanged(2, "b", None)]).await;
    rig.copy(S1, 20, true, &[("a", "again"), ("b", "right")]).await;
    rig.switch(S1, 6, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(6, LATEST).await, pairs(&[("a", "again"), ("b", "right")]));
}

/// A row changes its key twice during a recopy, in two transactions or in one. Its cells come from
/// the same row in the copy, not from another row that had one of the intermediate keys.
pub async fn a_copy_repairs_a_row_that_moved_twice(rig: Rig) {
    let rig = rig.announced().await;
    let base = HybridTime::from_u64;
    let names = ["a", "b", "c", "d", "e", "f"];
    rig.copied(S1, 1, 10, &names.map(|name| (name, "wrong"))).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(20) }).await;
    let moved = vec![delete(1, "b"), unchanged(1, "b", Some("a")), delete(1, "a")];
    rig.transaction(S1, 4, 21, 0, moved).await;
    rig.transaction(S1, 5, 22, 1, vec![unchanged(2, "a", Some("b")), delete(2, "b")]).await;
    rig.transaction(S1, 6, 23, 2, moved_twice(3)).await;
    rig.copy(S1, 20, true, &names.map(|name| (name, name))).await;
    rig.switch(S1, 7, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(7, LATEST).await, pairs(&[("a", "a"), ("e", "c"), ("f", "new")]));
}

/// Row d is deleted. Row c moves to d, then to e, and is partially updated. Row f is partially
/// updated, then replaced by a new row that is partially updated as well.
fn moved_twice(at: u64) -> Vec<Write> {
    let first_move = [delete(at, "d"), unchanged(at, "d", Some("c")), delete(at, "c")];
    let second_move =
        [delete(at, "e"), delete(at, "d"), unchanged(at, "e", Some("d")), unchanged(at, "e", None)];
    let new = [unchanged(at, "f", None), delete(at, "f"), put(at, "new", "new")];
    let takeover = [unchanged(at, "f", Some("new")), delete(at, "new"), unchanged(at, "f", None)];
    [&first_move[..], &second_move, &new, &takeover].concat()
}

/// The same when the table is hidden until its copy is complete.
pub async fn a_copy_fills_a_row_that_moved_twice(rig: Rig) {
    let rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    let moved = vec![delete(1, "b"), unchanged(1, "b", Some("a")), delete(1, "a")];
    rig.transaction(S1, 3, 21, 0, moved).await;
    rig.transaction(S1, 4, 22, 1, vec![unchanged(2, "a", Some("b")), delete(2, "b")]).await;
    rig.transaction(S1, 5, 23, 2, moved_twice(3)).await;
    rig.copy(S1, 20, true, &["a", "b", "c", "d", "e", "f"].map(|name| (name, name))).await;
    rig.switch(S1, 6, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(6, LATEST).await, pairs(&[("a", "a"), ("e", "c"), ("f", "new")]));
}

/// Rows written during one copy stay readable during the next copy, and cells are filled from them,
/// even though the next snapshot includes them too.
pub async fn writes_during_a_copy_survive_the_next_copy(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    rig.transaction(S1, 3, 21, 0, vec![put(1, "a", "beside")]).await;
    rig.copy(S1, 20, true, &[("a", "copied")]).await;
    rig.switch(S1, 4, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    rig.switch(S1, 5, TableSwitch::Started { base: base(40) }).await;
    rig.seen = XidSnapshot { xmin: 2, xmax: 2, running: vec![] };
    rig.copy(S1, 40, false, &[("a", "beside")]).await;
    rig.transaction(S1, 6, 41, 1, vec![unchanged(2, "a", None)]).await;
    assert_eq!(rig.rows(6, LATEST).await, pairs(&[("a", "beside")]));
    rig.copy(S1, 40, true, &[]).await;
    rig.switch(S1, 7, TableSwitch::Visible { base: base(40), time: base(50) }).await;
    assert_eq!(rig.rows(7, LATEST).await, pairs(&[("a", "beside")]));
}

/// Another stream writes a key and truncates its table part before the row moves to this stream.
/// The copy includes all of this.
pub async fn another_streams_truncation_hides_no_copied_row(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.seen = XidSnapshot { xmin: 9, xmax: 9, running: vec![] };
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(11) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(12) }).await;
    rig.copy(S1, 12, false, &[("early", "1")]).await;
    rig.store(batch(S2, 0, vec![(1, vec![put(1, "early", "2"), put(1, "late", "2")])])).await;
    rig.commit(3, vec![branch(S2, 1)]).await;
    rig.store(batch(S2, 1, vec![(2, vec![truncate(2)])])).await;
    rig.commit(4, vec![branch(S2, 2)]).await;
    rig.store(batch(S1, 0, vec![(1, vec![put(1, "early", "1")])])).await;
    rig.commit(5, vec![branch(S1, 1)]).await;
    rig.copy(S1, 12, true, &[("late", "1")]).await;
    rig.store(batch(S1, 1, vec![(2, vec![put(2, "late", "1")])])).await;
    rig.commit(6, vec![branch(S1, 2)]).await;
    rig.switch(S1, 7, TableSwitch::Visible { base: base(12), time: base(71) }).await;
    assert_eq!(rig.rows(7, LATEST).await, pairs(&[("early", "1"), ("late", "1")]));
}

/// The last of a transaction's writes to a row wins, even if an earlier one had cells waiting for a
/// copy.
pub async fn the_last_write_wins_during_a_copy(rig: Rig) {
    let rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    let writes = vec![
        unchanged(1, "gone", None),
        delete(2, "gone"),
        unchanged(3, "own", None),
        put(4, "own", "own"),
    ];
    rig.transaction(S1, 3, 21, 0, writes).await;
    rig.copy(S1, 20, true, &[("gone", "copied"), ("own", "copied")]).await;
    rig.switch(S1, 4, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("own", "own")]));
}

/// While a visible table is recopied, readers never see a later transaction's values, even if the
/// copy already has them: cells that a write leaves unchanged keep their old values.
pub async fn readers_during_a_copy_see_no_later_write(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.copied(S1, 1, 10, &[("a", "first"), ("b", "first"), ("c", "first"), ("d", "first")]).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(20) }).await;
    rig.copy(S1, 20, false, &[("a", "second")]).await;
    let writes = ["a", "b", "d"].map(|key| (key, None));
    let writes = (1..).zip(writes).map(|(at, (key, from))| unchanged(at, key, from)).collect();
    rig.transaction(S1, 4, 21, 0, writes).await;
    rig.copy(S1, 20, true, &[("b", "second"), ("c", "second"), ("d", "mended")]).await;
    rig.transaction(S1, 5, 22, 3, vec![unchanged(4, "c", None), unchanged(5, "d", None)]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    let first = pairs(&[("a", "first"), ("b", "first"), ("c", "first"), ("d", "first")]);
    assert_eq!(rig.rows(5, LATEST).await, first);
    let later = vec![put(6, "a", "second"), put(7, "b", "second"), delete(8, "c")];
    rig.transaction(S1, 6, 23, 5, later).await;
    rig.switch(S1, 7, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    assert_eq!(
        rig.rows(7, LATEST).await,
        pairs(&[("a", "second"), ("b", "second"), ("d", "mended")])
    );
    assert_eq!(rig.rows(7, 29).await, pairs(&[("a", "second"), ("b", "second"), ("d", "first")]));
    assert_eq!(rig.rows(7, 22).await, first);
}

/// A delete permanently removes its own stream's row, even if another stream's row under the key
/// stays visible. That other row may be hidden later or not be visible yet, and a copy in progress
/// may deliver the deleted row again at an earlier time.
pub async fn rows_deleted_during_copies_do_not_reappear(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    // A row moves to a hidden table part, and that part's copy does not contain it.
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(1) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(2) }).await;
    rig.store(batch(S2, 0, vec![(1, vec![put(1, "moved", "2"), put(2, "stays", "2")])])).await;
    rig.commit(3, vec![branch(S2, 1)]).await;
    rig.store(batch(S1, 0, vec![(1, vec![put(1, "moved", "1")])])).await;
    rig.store(batch(S2, 2, vec![(3, vec![delete(3, "moved")])])).await;
    rig.commit(4, vec![branch(S1, 1), branch(S2, 3)]).await;
    let visible = pairs(&[("stays", "2")]);
    assert_eq!(rig.rows(4, LATEST).await, visible, "hidden there, deleted here");
    rig.copy(S1, 2, true, &[]).await;
    rig.switch(S1, 5, TableSwitch::Visible { base: base(2), time: base(41) }).await;
    let both = pairs(&[("moved", "1"), ("stays", "2")]);
    assert_eq!(rig.rows(5, LATEST).await, both, "decided above the base");
    // The table part that now has the row is hidden, and its rows disappear.
    rig.switch(S1, 6, TableSwitch::Hidden { time: base(60) }).await;
    assert_eq!(rig.rows(6, LATEST).await, visible);
    // A row in one part's copy is deleted in the other part, whose copy still contains it and
    // becomes visible later.
    rig.switch(S2, 7, TableSwitch::Started { base: base(70) }).await;
    rig.copied(S1, 8, 80, &[("both", "1")]).await;
    rig.copy(S2, 70, false, &[("both", "2")]).await;
    rig.store(batch(S2, 3, vec![(4, vec![delete(4, "both")])])).await;
    rig.commit(10, vec![branch(S2, 4)]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S2, 70, true, &[]).await;
    assert_eq!(rig.rows(10, LATEST).await, pairs(&[("both", "1"), ("stays", "2")]));
    rig.switch(S2, 11, TableSwitch::Visible { base: base(70), time: base(101) }).await;
    assert_eq!(rig.rows(11, LATEST).await, pairs(&[("both", "1")]));
}

/// A row moved from one server to another, and the destination's copy, which is not visible yet,
/// already contains it. The delete in the origin's stream does not hide the row, whether it arrives
/// before or after the copied row.
pub async fn a_copy_keeps_rows_that_moved_here_before_it(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(1) }).await;
    rig.switch(S2, 2, TableSwitch::Hidden { time: base(2) }).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(3) }).await;
    rig.switch(S2, 4, TableSwitch::Started { base: base(4) }).await;
    let rows = ["early", "late", "left", "gone", "last"].map(|key| (key, "2"));
    rig.copy(S2, 4, true, &rows).await;
    let deletes = [delete(1, "early"), delete(2, "late"), delete(3, "left"), delete(4, "gone")];
    rig.store(batch(S2, 0, vec![(1, deletes.to_vec())])).await;
    rig.commit(5, vec![branch(S2, 1)]).await;
    // The row moves again before the copy is complete.
    rig.store(batch(S1, 0, vec![(1, vec![delete(1, "left")])])).await;
    rig.commit(6, vec![branch(S1, 1)]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S1, 3, false, &[("early", "1"), ("late", "1"), ("left", "1")]).await;
    rig.copy(S1, 3, true, &[("last", "1")]).await;
    // A delete after the last copied row does not hide it either.
    rig.store(batch(S2, 4, vec![(5, vec![delete(5, "last")])])).await;
    rig.commit(7, vec![branch(S2, 5)]).await;
    rig.switch(S1, 8, TableSwitch::Visible { base: base(3), time: base(81) }).await;
    rig.switch(S2, 9, TableSwitch::Visible { base: base(4), time: base(91) }).await;
    assert_eq!(rig.rows(9, LATEST).await, pairs(&[("early", "1"), ("last", "1"), ("late", "1")]));
    // An interrupted attempt whose last batch arrives after another copy became visible restores no
    // rows.
    rig.copied(S1, 10, 110, &[("late", "1")]).await;
    rig.copy(S1, 3, true, &[]).await;
    rig.store(batch(S2, 5, vec![(6, vec![delete(6, "early")])])).await;
    rig.commit(12, vec![branch(S2, 6)]).await;
    assert_eq!(rig.rows(12, LATEST).await, pairs(&[("late", "1")]));
}

/// A row moves between servers in one transaction, which the destination's copy includes. The row
/// keeps its copied contents, whether or not the copy's last batch has arrived by then.
pub async fn a_copy_keeps_rows_that_moved_here_in_a_transaction_that_it_has(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.seen = XidSnapshot { xmin: 9, xmax: 9, running: vec![] };
    let base = HybridTime::from_u64;
    let names = ["here first", "early", "late"];
    let puts = names.map(|name| put(1, name, "2"));
    rig.store(batch(S2, 0, vec![(1, puts.to_vec())])).await;
    rig.commit(1, vec![branch(S2, 1)]).await;
    rig.switch(S1, 2, TableSwitch::Hidden { time: base(11) }).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(12) }).await;
    let updated = names.map(|name| (name, "updated"));
    for (position, name, follows) in [(4, "here first", 1), (5, "early", 2), (6, "late", 3)] {
        let index = follows + 1;
        rig.store(batch(S2, follows, vec![(index, vec![delete(index, name)])])).await;
        let follows = if follows == 1 { 0 } else { follows };
        rig.store(batch(S1, follows, vec![(index, vec![put(index, name, "moved")])])).await;
        let mut branches = vec![branch(S2, index), branch(S1, index)];
        if position == 4 {
            branches.reverse();
        }
        rig.commit(position, branches).await;
        if position > 4 {
            rig.copy(S1, 12, true, if position == 5 { &updated } else { &[] }).await;
        }
    }
    rig.switch(S1, 7, TableSwitch::Visible { base: base(12), time: base(71) }).await;
    assert_eq!(
        rig.rows(7, LATEST).await,
        pairs(&[("early", "updated"), ("here first", "updated"), ("late", "updated")])
    );
}

/// A row that was written during an earlier copy is reinserted because of another stream's delete,
/// while its table is being recopied and read. It stays visible even though the next copy includes
/// the transaction that wrote it.
pub async fn a_reinserted_row_survives_the_next_copy(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.store(batch(S2, 0, vec![(1, vec![put(1, "a", "2")])])).await;
    rig.commit(1, vec![branch(S2, 1)]).await;
    rig.switch(S1, 2, TableSwitch::Hidden { time: base(11) }).await;
    rig.switch(S1, 3, TableSwitch::Started { base: base(12) }).await;
    rig.store(batch(S1, 0, vec![(1, vec![put(1, "a", "1")])])).await;
    rig.commit(4, vec![branch(S1, 1)]).await;
    rig.copy(S1, 12, true, &[]).await;
    rig.switch(S1, 5, TableSwitch::Visible { base: base(12), time: base(51) }).await;
    rig.switch(S1, 6, TableSwitch::Started { base: base(61) }).await;
    rig.store(batch(S2, 1, vec![(2, vec![delete(2, "a")])])).await;
    rig.commit(7, vec![branch(S2, 2)]).await;
    rig.seen = XidSnapshot { xmin: 9, xmax: 9, running: vec![] };
    rig.copy(S1, 61, true, &[("a", "1")]).await;
    rig.switch(S1, 8, TableSwitch::Visible { base: base(61), time: base(81) }).await;
    assert_eq!(rig.rows(8, LATEST).await, pairs(&[("a", "1")]));
}

/// A copy's last batch may arrive before the tablet learns that the table is hidden and that the
/// copy has started. The copy still counts as complete.
pub async fn a_copy_may_complete_before_its_table_is_hidden(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.copy(S1, 3, true, &[("moved", "1"), ("stays", "1")]).await;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(2) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(3) }).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    // The row moved from S2 to S1 before the copy was taken.
    rig.store(batch(S2, 0, vec![(1, vec![put(1, "moved", "2")])])).await;
    rig.commit(3, vec![branch(S2, 1)]).await;
    rig.store(batch(S2, 1, vec![(2, vec![delete(2, "moved")])])).await;
    rig.commit(4, vec![branch(S2, 2)]).await;
    rig.switch(S1, 5, TableSwitch::Visible { base: base(3), time: base(41) }).await;
    assert_eq!(rig.rows(5, LATEST).await, pairs(&[("moved", "1"), ("stays", "1")]));
}

/// A lagging tablet may have every row of the next copy before it receives that copy's start.
/// Decisions received until then belong to the previous copy, and readers of both copies see the
/// correct rows.
pub async fn the_next_copy_may_complete_before_its_start_is_received(rig: Rig) {
    let mut rig = rig.announced().await;
    let base = HybridTime::from_u64;
    rig.switch(S1, 1, TableSwitch::Hidden { time: base(10) }).await;
    rig.switch(S1, 2, TableSwitch::Started { base: base(20) }).await;
    rig.copy(S1, 20, true, &[("a", "first"), ("b", "first")]).await;
    rig.copy(S1, 40, true, &[("a", "second"), ("b", "second")]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.transaction(S1, 3, 21, 0, vec![unchanged(1, "a", None)]).await;
    rig.switch(S1, 4, TableSwitch::Visible { base: base(20), time: base(30) }).await;
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("a", "first"), ("b", "first")]));
    rig.switch(S1, 5, TableSwitch::Started { base: base(40) }).await;
    rig.transaction(S1, 6, 41, 1, vec![unchanged(2, "b", None)]).await;
    rig.switch(S1, 7, TableSwitch::Visible { base: base(40), time: base(50) }).await;
    assert_eq!(rig.rows(7, LATEST).await, pairs(&[("a", "second"), ("b", "second")]));
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("a", "first"), ("b", "first")]));
}

/// A late write to a hidden table part does not conflict with another stream's write of the key,
/// even within one step.
pub async fn hidden_writes_do_not_conflict_with_other_streams(rig: Rig) {
    let rig = rig.announced().await;
    rig.transaction(S1, 1, 10, 0, vec![put(1, "a", "left")]).await;
    rig.switch(S1, 2, TableSwitch::Hidden { time: HybridTime::from_u64(20) }).await;
    rig.store(batch(S1, 1, vec![(2, vec![put(2, "a", "late")])])).await;
    rig.store(batch(S2, 0, vec![(1, vec![put(1, "a", "other")])])).await;
    let decided = vec![commit(3, 30, vec![branch(S1, 2)]), commit(4, 40, vec![branch(S2, 1)])];
    rig.tablet().apply(ApplyBatch { one_writer: true, ..decisions(2, 4, decided) }).await.unwrap();
    rig.store(batch(S2, 1, vec![(2, vec![put(2, "a", "goes on")])])).await;
    assert_eq!(rig.rows(4, LATEST).await, pairs(&[("a", "other")]));
}

/// A batch that is rejected midway is resent entry by entry, as after a crash. State recorded after
/// a switch in the first attempt is preserved.
pub async fn a_resent_switch_discards_nothing(rig: Rig) {
    let rig = rig.announced().await;
    rig.store(batch(S1, 0, vec![(1, vec![put(1, "a", "first")])])).await;
    rig.commit(1, vec![branch(S1, 1)]).await;
    let base = HybridTime::from_u64(20);
    let time = HybridTime::from_u64(21);
    rig.switch(S2, 2, TableSwitch::Started { base }).await;
    rig.copy(S2, 20, true, &[("b", "copied")]).await;
    let writes = vec![(1, vec![put(1, "a", "second")]), (2, vec![unchanged(2, "nowhere", None)])];
    rig.store(batch(S2, 0, writes)).await;
    let make_visible =
        Work::TableSwitch { stream: S2, table: TABLE, switch: TableSwitch::Visible { base, time } };
    let work = [
        Decided { position: LogPosition(3), work: make_visible },
        commit(4, 40, vec![branch(S2, 1)]),
        commit(5, 50, vec![branch(S2, 2)]),
    ];
    let send = async |follows, through, work: &[Decided]| {
        let resent = ApplyBatch { one_writer: true, ..decisions(follows, through, work.to_vec()) };
        rig.tablet().apply(resent).await.map(drop)
    };
    assert!(matches!(send(2, 5, &work).await, Err(TabletError::MissingRow { .. })));
    send(2, 3, &work[..1]).await.unwrap();
    send(3, 4, &work[1..2]).await.unwrap();
    let next =
        rig.tablet().write_provisional(batch(S2, 2, vec![(3, vec![put(3, "next", "1")])])).await;
    assert!(matches!(next, Err(TabletError::WrittenTwice { .. })), "{next:?}");
}
