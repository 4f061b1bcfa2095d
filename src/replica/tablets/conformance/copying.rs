//! Rules for copies: they become visible at their switch, and are hidden when a table part is
//! removed.
//!
//! A table part is one stream's rows of a table. A switch is a log entry that hides a part, starts
//! a copy of it, or makes that copy visible. The copied rows do not pass through the log, so they
//! can arrive before or after any decision. They all get the same time, the copy's base.
//!
//! A copy includes a transaction if its snapshot, `rig.seen`, sees the transaction's XID. By
//! default it includes none.

use super::*;

fn time(value: u64) -> HybridTime {
    HybridTime::from_u64(value)
}

/// Copied rows are visible from the position and time of their switch, and those of an interrupted
/// attempt never are. Writes decided after the base override the copy. The stream's rows from
/// before the base disappear, but other streams' rows stay.
pub async fn a_copy_is_visible_from_its_switch(rig: Rig) {
    let mut rig = rig.announced().await;
    let writes = vec![put(1, "a", "old"), put(2, "ghost", "old")];
    rig.transaction(S1, LogPosition(1), Time(10), After(0), writes).await;
    rig.transaction(S2, LogPosition(2), Time(11), After(0), vec![put(1, "other", "1")]).await;

    // The first attempt is interrupted, and a second starts with a later base.
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(20) }).await;
    rig.copy(S1, Base(20), MORE_FOLLOW, &[("a", "cut off"), ("cut off", "1")]).await;
    rig.switch(S1, LogPosition(4), TableSwitch::Started { base: time(30) }).await;

    // The stream's changes continue. One of them affects a row that is also in the snapshot.
    rig.transaction(S1, LogPosition(5), Time(31), After(2), vec![put(3, "b", "newer")]).await;

    // Even a complete copy is invisible until its switch.
    rig.copy(S1, Base(30), MORE_FOLLOW, &[("a", "new")]).await;
    rig.copy(S1, Base(30), LAST_BATCH, &[("b", "new"), ("c", "new")]).await;
    let before = pairs(&[("a", "old"), ("b", "newer"), ("ghost", "old"), ("other", "1")]);
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, before);

    // The switch removes "ghost", which the copy lacks. The write of b is later than the base, and
    // overrides the copied row.
    rig.switch(S1, LogPosition(6), TableSwitch::Visible { base: time(30), time: time(40) }).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    let after = pairs(&[("a", "new"), ("b", "newer"), ("c", "new"), ("other", "1")]);
    assert_eq!(rig.rows(LogPosition(6), LATEST).await, after);
    assert_eq!(rig.rows(LogPosition(6), Time(40)).await, after);
    assert_eq!(rig.rows(LogPosition(6), Time(39)).await, before, "a time before it became visible");
    assert_eq!(
        rig.rows(LogPosition(5), LATEST).await,
        before,
        "a position before it became visible"
    );

    // A copied row can be deleted like any other.
    rig.transaction(S1, LogPosition(7), Time(50), After(3), vec![delete(4, "c")]).await;
    assert_eq!(
        rig.rows(LogPosition(7), LATEST).await,
        pairs(&[("a", "new"), ("b", "newer"), ("other", "1")])
    );
}

/// A hidden table part has no visible rows until a copy becomes visible, and its rows from before
/// the copy never return.
pub async fn hides_a_table_until_it_is_copied_again(rig: Rig) {
    let mut rig = rig.announced().await;
    let writes = vec![put(1, "a", "1"), put(2, "left", "1")];
    rig.transaction(S1, LogPosition(1), Time(10), After(0), writes).await;
    rig.transaction(S2, LogPosition(2), Time(11), After(0), vec![put(1, "other", "1")]).await;

    // Hiding also covers later writes, but affects neither `S2` nor readers at earlier times.
    rig.switch(S1, LogPosition(3), TableSwitch::Hidden { time: time(20) }).await;
    rig.transaction(S1, LogPosition(4), Time(21), After(2), vec![put(3, "late", "1")]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("other", "1")]));
    assert_eq!(
        rig.rows(LogPosition(4), Time(19)).await,
        pairs(&[("a", "1"), ("left", "1"), ("other", "1")])
    );

    // Only the copied row appears, and only from the time of its switch.
    rig.copied(S1, LogPosition(5), Base(30), &[("a", "back")]).await;
    assert_eq!(rig.rows(LogPosition(6), LATEST).await, pairs(&[("a", "back"), ("other", "1")]));
    assert_eq!(rig.rows(LogPosition(6), Time(30)).await, pairs(&[("other", "1")]));
}

/// A restored directory may lack all of a copy's rows or its last ones, although it has every
/// decision.
pub async fn refuses_to_show_a_copy_that_it_lacks(rig: Rig) {
    let rig = rig.announced().await;
    let base = time(20);
    rig.switch(S1, LogPosition(1), TableSwitch::Started { base }).await;
    let show = async || {
        let switches = [TableSwitch::Sent { base }, TableSwitch::Visible { base, time: time(30) }];
        let work = switches.map(|switch| Decided {
            position: LogPosition(2),
            work: Work::TableSwitch { stream: S1, table: TABLE, switch },
        });
        rig.tablet().apply(decisions(After(1), UpTo(2), work.to_vec())).await
    };

    for (key, last) in [("a", MORE_FOLLOW), ("b", LAST_BATCH)] {
        let refusal = show().await.unwrap_err().to_string();
        assert!(refusal.contains("copied rows of table"), "{refusal}");
        rig.copy(S1, Base(20), last, &[(key, "1")]).await;
    }
    show().await.unwrap();
    assert_eq!(rig.rows(LogPosition(2), LATEST).await, pairs(&[("a", "1"), ("b", "1")]));
}

/// Copied rows need to be durable only once the last batch is acknowledged. After a restart, the
/// next batch does not follow the tablet's row count and is rejected. The restarted copy is
/// complete even if batches arrive twice.
pub async fn detects_lost_copied_rows(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Started { base: time(20) }).await;
    let rows = [("a", "lost"), ("lost", "1")];
    rig.copy_after(Some(0), S1, Base(20), MORE_FOLLOW, &rows).await.unwrap();
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // The sender has sent two rows, but the restarted tablet counts none.
    let missing = TabletError::OutOfOrder { stored: OpId::new(0, 0), follows: OpId::new(0, 2) };
    assert_eq!(
        rig.copy_after(Some(2), S1, Base(20), LAST_BATCH, &[("b", "1")]).await,
        Err(missing)
    );

    // The copy starts again. Its first and last batches arrive twice.
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(30) }).await;
    for _ in 0..2 {
        let rows = [("b", "1"), ("a", "1")];
        rig.copy_after(Some(0), S1, Base(30), MORE_FOLLOW, &rows).await.unwrap();
    }
    rig.copy_after(Some(2), S1, Base(30), MORE_FOLLOW, &[("c", "1")]).await.unwrap();
    for _ in 0..2 {
        rig.copy_after(Some(3), S1, Base(30), LAST_BATCH, &[]).await.unwrap();
    }

    // The last batch has made the copy durable, without a separate sync.
    rig.resume().await;
    rig.switch(S1, LogPosition(3), TableSwitch::Visible { base: time(30), time: time(40) }).await;
    assert_eq!(
        rig.rows(LogPosition(3), LATEST).await,
        pairs(&[("a", "1"), ("b", "1"), ("c", "1")])
    );
}

/// Cells that a stream omits during a copy are filled from the copy, whether the copied row arrives
/// before or after the write. If the copy lacks the row, it was deleted before the snapshot.
pub async fn fills_cells_from_a_copy_in_progress(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;

    // Before the copy starts, omitted cells have no source, and no reader will see them.
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;
    rig.copy(S1, Base(20), MORE_FOLLOW, &[("early", "copied")]).await;

    // Of the rows that these writes need, only "early" has arrived.
    let writes = vec![unchanged(1, "early", None), unchanged(2, "late", None)];
    rig.transaction(S1, LogPosition(3), Time(21), After(0), writes).await;
    let writes = vec![unchanged(3, "late", None), unchanged(4, "gone", None)];
    rig.transaction(S1, LogPosition(4), Time(22), After(2), writes).await;
    let moved = vec![unchanged(5, "moved", Some("from")), delete(6, "from")];
    rig.transaction(S1, LogPosition(5), Time(23), After(4), moved).await;
    rig.transaction(S1, LogPosition(6), Time(24), After(6), vec![delete(7, "gone")]).await;

    // The waiting cells survive a restart, and the last batch fills them.
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S1, Base(20), LAST_BATCH, &[("late", "copied"), ("from", "copied")]).await;

    // After the last batch, no more rows can arrive.
    rig.transaction(S1, LogPosition(7), Time(25), After(7), vec![unchanged(8, "late", None)]).await;
    rig.switch(S1, LogPosition(8), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    let expected = pairs(&[("early", "copied"), ("late", "copied"), ("moved", "copied")]);
    assert_eq!(rig.rows(LogPosition(8), LATEST).await, expected);
}

/// When a row moves to another tablet while its table is copied, the fill request is retried until
/// the copy has delivered the old row. It does not wait for a copy that has not started, and the
/// stream's own writes are used even before they are visible.
pub async fn fills_a_row_that_moves_while_its_table_is_copied(rig: Rig) {
    let mut rig = rig.announced().await;

    // No copy has started, so there is nothing to wait for.
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;
    assert_eq!(
        rig.filled("a", UpTo(0), &[]).await,
        Ok("Unchanged".into()),
        "the copy will have it under its new key"
    );

    // Now the copy may deliver the row, so the caller must retry.
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;
    let not_yet = rig.filled("a", UpTo(0), &[]).await;
    assert!(matches!(not_yet, Err(TabletError::Indeterminate(_))), "{not_yet:?}");

    // The stream's own write gives the value of b. Its write of a has no value to give.
    let writes = vec![put(1, "b", "own"), unchanged(2, "a", None)];
    rig.transaction(S1, LogPosition(3), Time(21), After(0), writes).await;
    assert_eq!(rig.filled("b", UpTo(2), &[]).await, Ok("own".into()));
    assert!(rig.filled("a", UpTo(2), &[]).await.is_err());

    // The retry succeeds once the row has arrived.
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S1, Base(20), LAST_BATCH, &[("a", "copied")]).await;
    assert_eq!(rig.filled("a", UpTo(2), &[]).await, Ok("copied".into()));

    // A key change within the tablet is also filled from the stream's own hidden write.
    let writes = vec![unchanged(3, "c", Some("b")), delete(4, "b")];
    rig.transaction(S1, LogPosition(4), Time(22), After(2), writes).await;
    rig.switch(S1, LogPosition(5), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, pairs(&[("a", "copied"), ("c", "own")]));
}

/// Transactions that a copy's snapshot includes are decided after the copy started, both before and
/// after its first rows arrive. They change keys, reuse the old keys and omit unchanged cells. The
/// copied rows take precedence over their writes.
pub async fn ignores_writes_that_the_copy_includes(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;

    // Initially: a, b, c, d. Row b is deleted, row a moves to key b, and key a is reused.
    let moved =
        vec![delete(1, "b"), unchanged(2, "b", Some("a")), delete(3, "a"), put(4, "a", "new")];
    rig.transaction(S1, LogPosition(3), Time(21), After(0), moved).await;

    // The snapshot includes XIDs 1 and 5, but not 7 and 8.
    rig.seen = XidSnapshot { xmin: 6, xmax: 9, running: vec![7, 8] };
    rig.copy(S1, Base(20), MORE_FOLLOW, &[("a", "new"), ("b", "of a")]).await;
    let included_xid = 5;
    assert_eq!(
        rig.filled_by(included_xid, "a", UpTo(4)).await,
        Ok("Unchanged".into()),
        "the copy has it under its new key"
    );

    // The same with c and d, after the copy has delivered c, which is a different row by then.
    rig.copy(S1, Base(20), MORE_FOLLOW, &[("c", "new"), ("d", "of c")]).await;
    let moved = vec![delete(5, "d"), unchanged(6, "d", Some("c")), put(6, "c", "new")];
    rig.transaction(S1, LogPosition(4), Time(22), After(4), moved).await;

    // The snapshot does not include this transaction.
    let later = vec![unchanged(7, "e", Some("d")), delete(7, "d"), unchanged(7, "b", None)];
    rig.transaction(S1, LogPosition(5), Time(23), After(6), later).await;

    // Nor this one, and the row that it changes has not arrived yet.
    let moved = vec![unchanged(8, "f", Some("late")), delete(8, "late"), put(8, "late", "again")];
    rig.transaction(S1, LogPosition(6), Time(24), After(7), moved).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // A transaction that the snapshot lacks is filled from the copy.
    let excluded_xid = 7;
    assert_eq!(rig.filled_by(excluded_xid, "b", UpTo(7)).await, Ok("of a".into()));

    // Each value has followed its row, and no move was applied twice.
    rig.copy(S1, Base(20), LAST_BATCH, &[("late", "of late")]).await;
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    let expected = [
        ("a", "new"),
        ("b", "of a"),
        ("c", "new"),
        ("e", "of c"),
        ("f", "of late"),
        ("late", "again"),
    ];
    assert_eq!(rig.rows(LogPosition(7), LATEST).await, pairs(&expected));
}

/// While a visible table is recopied, cells are filled from the visible rows at first, and from the
/// copy in the end.
pub async fn a_copy_repairs_wrongly_filled_cells(rig: Rig) {
    let rig = rig.announced().await;
    rig.transaction(S1, LogPosition(1), Time(10), After(0), vec![put(1, "a", "wrong")]).await;

    // During the copy, both writes inherit the replica's wrong value.
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;
    rig.transaction(S1, LogPosition(3), Time(21), After(1), vec![unchanged(2, "a", None)]).await;
    rig.transaction(S1, LogPosition(4), Time(22), After(2), vec![unchanged(3, "a", None)]).await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("a", "wrong")]));

    // They are later than the base, so they would hide the copied value unless they were refilled.
    rig.copy(S1, Base(20), LAST_BATCH, &[("a", "right")]).await;
    rig.switch(S1, LogPosition(5), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, pairs(&[("a", "right")]));
}

/// A recopy repairs a row that changes its key while its old key is reused, in a transaction that
/// the copy includes.
pub async fn a_copy_repairs_rows_that_moved_before_it(mut rig: Rig) {
    rig.seen = XidSnapshot { xmin: 3, xmax: 3, running: vec![] };
    let rig = rig.announced().await;
    rig.transaction(S1, LogPosition(1), Time(10), After(0), vec![put(1, "a", "wrong")]).await;

    // XID 2, which the snapshot sees, moves the wrong value from a to b.
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;
    let moved = vec![unchanged(2, "b", Some("a")), delete(2, "a"), put(2, "a", "again")];
    rig.transaction(S1, LogPosition(3), Time(21), After(1), moved).await;
    assert_eq!(rig.rows(LogPosition(3), LATEST).await, pairs(&[("a", "again"), ("b", "wrong")]));

    // The value must come from the copy's b. The copy's a is already another row.
    rig.copy(S1, Base(20), LAST_BATCH, &[("a", "again"), ("b", "right")]).await;
    rig.switch(S1, LogPosition(4), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("a", "again"), ("b", "right")]));
}

/// A recopy repairs a row that changes its key in a transaction that the copy includes, and is then
/// updated in a transaction that the copy does not include.
pub async fn a_copy_repairs_rows_that_moved_before_it_and_changed_after(mut rig: Rig) {
    rig.seen = XidSnapshot { xmin: 2, xmax: 2, running: vec![] };
    let rig = rig.announced().await;
    rig.copied(S1, LogPosition(1), Base(10), &[("a", "wrong")]).await;

    // The snapshot sees the move (XID 1), but not the update (XID 2).
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(20) }).await;
    let moved = vec![unchanged(1, "b", Some("a")), delete(1, "a"), put(1, "a", "again")];
    rig.transaction(S1, LogPosition(4), Time(21), After(0), moved).await;
    rig.transaction(S1, LogPosition(5), Time(22), After(1), vec![unchanged(2, "b", None)]).await;

    // The update must be refilled from the row's new key.
    rig.copy(S1, Base(20), LAST_BATCH, &[("a", "again"), ("b", "right")]).await;
    rig.switch(S1, LogPosition(6), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(rig.rows(LogPosition(6), LATEST).await, pairs(&[("a", "again"), ("b", "right")]));
}

/// A row changes its key twice during a recopy, in two transactions or in one. Its cells come from
/// the same row in the copy, not from another row that had one of the intermediate keys.
pub async fn a_copy_repairs_a_row_that_moved_twice(rig: Rig) {
    let rig = rig.announced().await;
    let names = ["a", "b", "c", "d", "e", "f"];
    rig.copied(S1, LogPosition(1), Base(10), &names.map(|name| (name, "wrong"))).await;
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(20) }).await;

    // Row a moves to b and back in two transactions. Row c moves twice in one.
    let moved = vec![delete(1, "b"), unchanged(1, "b", Some("a")), delete(1, "a")];
    rig.transaction(S1, LogPosition(4), Time(21), After(0), moved).await;
    let writes = vec![unchanged(2, "a", Some("b")), delete(2, "b")];
    rig.transaction(S1, LogPosition(5), Time(22), After(1), writes).await;
    rig.transaction(S1, LogPosition(6), Time(23), After(2), moved_twice(3)).await;

    // Each copied value is its row's original key, which shows where a cell was filled from.
    rig.copy(S1, Base(20), LAST_BATCH, &names.map(|name| (name, name))).await;
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(
        rig.rows(LogPosition(7), LATEST).await,
        pairs(&[("a", "a"), ("e", "c"), ("f", "new")])
    );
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

/// A row changes its key twice while its table is hidden for a copy. Its cells come from the copied
/// row under its original key.
pub async fn a_copy_fills_a_row_that_moved_twice(rig: Rig) {
    let rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;

    // Row a moves to b and back in two transactions. Row c moves twice in one.
    let moved = vec![delete(1, "b"), unchanged(1, "b", Some("a")), delete(1, "a")];
    rig.transaction(S1, LogPosition(3), Time(21), After(0), moved).await;
    let writes = vec![unchanged(2, "a", Some("b")), delete(2, "b")];
    rig.transaction(S1, LogPosition(4), Time(22), After(1), writes).await;
    rig.transaction(S1, LogPosition(5), Time(23), After(2), moved_twice(3)).await;

    // Each copied value is its row's original key, which shows where a cell was filled from.
    let rows = ["a", "b", "c", "d", "e", "f"].map(|name| (name, name));
    rig.copy(S1, Base(20), LAST_BATCH, &rows).await;
    rig.switch(S1, LogPosition(6), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(
        rig.rows(LogPosition(6), LATEST).await,
        pairs(&[("a", "a"), ("e", "c"), ("f", "new")])
    );
}

/// Rows written during one copy stay readable during the next copy, and cells are filled from them,
/// even though the next snapshot includes them too.
pub async fn writes_during_a_copy_survive_the_next_copy(rig: Rig) {
    let mut rig = rig.announced().await;

    // XID 1 writes the row during the first copy, which does not include it.
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;
    rig.transaction(S1, LogPosition(3), Time(21), After(0), vec![put(1, "a", "beside")]).await;
    rig.copy(S1, Base(20), LAST_BATCH, &[("a", "copied")]).await;
    rig.switch(S1, LogPosition(4), TableSwitch::Visible { base: time(20), time: time(30) }).await;

    // The second copy includes XID 1, but is not visible yet, so readers still need that write.
    rig.switch(S1, LogPosition(5), TableSwitch::Started { base: time(40) }).await;
    rig.seen = XidSnapshot { xmin: 2, xmax: 2, running: vec![] };
    rig.copy(S1, Base(40), MORE_FOLLOW, &[("a", "beside")]).await;
    rig.transaction(S1, LogPosition(6), Time(41), After(1), vec![unchanged(2, "a", None)]).await;
    assert_eq!(rig.rows(LogPosition(6), LATEST).await, pairs(&[("a", "beside")]));

    rig.copy(S1, Base(40), LAST_BATCH, &[]).await;
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(40), time: time(50) }).await;
    assert_eq!(rig.rows(LogPosition(7), LATEST).await, pairs(&[("a", "beside")]));
}

/// Another stream writes a key and truncates its table part before the row moves to this stream.
/// The copy includes all of this.
pub async fn another_streams_truncation_hides_no_copied_row(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.seen = XidSnapshot { xmin: 9, xmax: 9, running: vec![] };
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(11) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(12) }).await;
    rig.copy(S1, Base(12), MORE_FOLLOW, &[("early", "1")]).await;

    // `S2` writes both keys and truncates, at times later than the copy's base.
    let branches = vec![(1, vec![put(1, "early", "2"), put(1, "late", "2")])];
    rig.store(batch(S2, After(0), branches)).await;
    rig.commit(LogPosition(3), vec![branch(S2, 1)]).await;
    rig.store(batch(S2, After(1), vec![(2, vec![truncate(2)])])).await;
    rig.commit(LogPosition(4), vec![branch(S2, 2)]).await;

    // `S1` writes one key before the copy's last batch, and the other after it.
    rig.store(batch(S1, After(0), vec![(1, vec![put(1, "early", "1")])])).await;
    rig.commit(LogPosition(5), vec![branch(S1, 1)]).await;
    rig.copy(S1, Base(12), LAST_BATCH, &[("late", "1")]).await;
    rig.store(batch(S1, After(1), vec![(2, vec![put(2, "late", "1")])])).await;
    rig.commit(LogPosition(6), vec![branch(S1, 2)]).await;

    // The copied rows are older than the truncated versions, and must be visible nevertheless.
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(12), time: time(71) }).await;
    assert_eq!(rig.rows(LogPosition(7), LATEST).await, pairs(&[("early", "1"), ("late", "1")]));
}

/// The last of a transaction's writes to a row wins, even if an earlier one had cells waiting for a
/// copy.
pub async fn the_last_write_wins_during_a_copy(rig: Rig) {
    let rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;

    // Each key has a write that waits for the copy, and then a write that supersedes it.
    let writes = vec![
        unchanged(1, "gone", None),
        delete(2, "gone"),
        unchanged(3, "own", None),
        put(4, "own", "own"),
    ];
    rig.transaction(S1, LogPosition(3), Time(21), After(0), writes).await;

    // The copied rows must not revive the superseded writes.
    rig.copy(S1, Base(20), LAST_BATCH, &[("gone", "copied"), ("own", "copied")]).await;
    rig.switch(S1, LogPosition(4), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("own", "own")]));
}

/// While a visible table is recopied, readers never see a later transaction's values, even if the
/// copy already has them: cells that a write leaves unchanged keep their old values.
pub async fn readers_during_a_copy_see_no_later_write(rig: Rig) {
    let mut rig = rig.announced().await;
    let rows = [("a", "first"), ("b", "first"), ("c", "first"), ("d", "first")];
    rig.copied(S1, LogPosition(1), Base(10), &rows).await;

    // The writes omit their values. Some come before their copied row, and some after it.
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(20) }).await;
    rig.copy(S1, Base(20), MORE_FOLLOW, &[("a", "second")]).await;
    let writes = vec![unchanged(1, "a", None), unchanged(2, "b", None), unchanged(3, "d", None)];
    rig.transaction(S1, LogPosition(4), Time(21), After(0), writes).await;
    rig.copy(S1, Base(20), LAST_BATCH, &[("b", "second"), ("c", "second"), ("d", "mended")]).await;
    let writes = vec![unchanged(4, "c", None), unchanged(5, "d", None)];
    rig.transaction(S1, LogPosition(5), Time(22), After(3), writes).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // No copied value has leaked to the readers.
    let first = pairs(&[("a", "first"), ("b", "first"), ("c", "first"), ("d", "first")]);
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, first);

    // The stream catches up with the copy. Only d keeps a value that no transaction wrote, and that
    // value appears at the time of the switch.
    let later = vec![put(6, "a", "second"), put(7, "b", "second"), delete(8, "c")];
    rig.transaction(S1, LogPosition(6), Time(23), After(5), later).await;
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    assert_eq!(
        rig.rows(LogPosition(7), LATEST).await,
        pairs(&[("a", "second"), ("b", "second"), ("d", "mended")])
    );
    assert_eq!(
        rig.rows(LogPosition(7), Time(29)).await,
        pairs(&[("a", "second"), ("b", "second"), ("d", "first")])
    );
    assert_eq!(rig.rows(LogPosition(7), Time(22)).await, first);
}

/// A delete permanently removes its own stream's row, even if another stream's row under the key
/// stays visible. That other row may be hidden later or not be visible yet, and a copy in progress
/// may deliver the deleted row again at an earlier time.
pub async fn rows_deleted_during_copies_do_not_reappear(rig: Rig) {
    let mut rig = rig.announced().await;

    // A row moves to a hidden table part, and that part's copy does not contain it.
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(1) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(2) }).await;
    let branches = vec![(1, vec![put(1, "moved", "2"), put(2, "stays", "2")])];
    rig.store(batch(S2, After(0), branches)).await;
    rig.commit(LogPosition(3), vec![branch(S2, 1)]).await;
    rig.store(batch(S1, After(0), vec![(1, vec![put(1, "moved", "1")])])).await;
    rig.store(batch(S2, After(2), vec![(3, vec![delete(3, "moved")])])).await;
    rig.commit(LogPosition(4), vec![branch(S1, 1), branch(S2, 3)]).await;
    let visible = pairs(&[("stays", "2")]);
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, visible, "hidden there, deleted here");

    // The write of `S1` appears together with its copy.
    rig.copy(S1, Base(2), LAST_BATCH, &[]).await;
    rig.switch(S1, LogPosition(5), TableSwitch::Visible { base: time(2), time: time(41) }).await;
    let both = pairs(&[("moved", "1"), ("stays", "2")]);
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, both, "decided above the base");

    // The table part that now has the row is hidden, and its rows disappear.
    rig.switch(S1, LogPosition(6), TableSwitch::Hidden { time: time(60) }).await;
    assert_eq!(rig.rows(LogPosition(6), LATEST).await, visible);

    // A row in one part's copy is deleted in the other part, whose copy still contains it and
    // becomes visible later.
    rig.switch(S2, LogPosition(7), TableSwitch::Started { base: time(70) }).await;
    rig.copied(S1, LogPosition(8), Base(80), &[("both", "1")]).await;
    rig.copy(S2, Base(70), MORE_FOLLOW, &[("both", "2")]).await;
    rig.store(batch(S2, After(3), vec![(4, vec![delete(4, "both")])])).await;
    rig.commit(LogPosition(10), vec![branch(S2, 4)]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    rig.copy(S2, Base(70), LAST_BATCH, &[]).await;
    assert_eq!(rig.rows(LogPosition(10), LATEST).await, pairs(&[("both", "1"), ("stays", "2")]));
    rig.switch(S2, LogPosition(11), TableSwitch::Visible { base: time(70), time: time(101) }).await;
    assert_eq!(rig.rows(LogPosition(11), LATEST).await, pairs(&[("both", "1")]));
}

/// A row moved from one server to another, and the destination's copy, which is not visible yet,
/// already contains it. The delete in the origin's stream does not hide the row, whether it arrives
/// before or after the copied row.
pub async fn a_copy_keeps_rows_that_moved_here_before_it(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(1) }).await;
    rig.switch(S2, LogPosition(2), TableSwitch::Hidden { time: time(2) }).await;
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(3) }).await;
    rig.switch(S2, LogPosition(4), TableSwitch::Started { base: time(4) }).await;

    // The origin, `S2`, was copied before the rows left it. Its stream then deletes four of them.
    let rows = ["early", "late", "left", "gone", "last"].map(|key| (key, "2"));
    rig.copy(S2, Base(4), LAST_BATCH, &rows).await;
    let deletes = [delete(1, "early"), delete(2, "late"), delete(3, "left"), delete(4, "gone")];
    rig.store(batch(S2, After(0), vec![(1, deletes.to_vec())])).await;
    rig.commit(LogPosition(5), vec![branch(S2, 1)]).await;

    // The row moves again before the copy is complete.
    rig.store(batch(S1, After(0), vec![(1, vec![delete(1, "left")])])).await;
    rig.commit(LogPosition(6), vec![branch(S1, 1)]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // The destination's copy has all rows but "gone".
    rig.copy(S1, Base(3), MORE_FOLLOW, &[("early", "1"), ("late", "1"), ("left", "1")]).await;
    rig.copy(S1, Base(3), LAST_BATCH, &[("last", "1")]).await;

    // A delete after the last copied row does not hide it either.
    rig.store(batch(S2, After(4), vec![(5, vec![delete(5, "last")])])).await;
    rig.commit(LogPosition(7), vec![branch(S2, 5)]).await;
    rig.switch(S1, LogPosition(8), TableSwitch::Visible { base: time(3), time: time(81) }).await;
    rig.switch(S2, LogPosition(9), TableSwitch::Visible { base: time(4), time: time(91) }).await;
    assert_eq!(
        rig.rows(LogPosition(9), LATEST).await,
        pairs(&[("early", "1"), ("last", "1"), ("late", "1")])
    );

    // An interrupted attempt whose last batch arrives after another copy became visible restores no
    // rows.
    rig.copied(S1, LogPosition(10), Base(110), &[("late", "1")]).await;
    rig.copy(S1, Base(3), LAST_BATCH, &[]).await;
    rig.store(batch(S2, After(5), vec![(6, vec![delete(6, "early")])])).await;
    rig.commit(LogPosition(12), vec![branch(S2, 6)]).await;
    assert_eq!(rig.rows(LogPosition(12), LATEST).await, pairs(&[("late", "1")]));
}

/// Transactions that are decided together move a row out of a copy that is not visible yet, and
/// delete it. The second delete does not bring back the copied row.
pub async fn a_copied_row_may_move_and_be_deleted_in_one_decision(rig: Rig) {
    let rig = rig.announced().await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(1) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(2) }).await;
    rig.copy(S1, Base(2), LAST_BATCH, &[("moved", "1"), ("stays", "1")]).await;

    rig.store(batch(S1, After(0), vec![(1, vec![delete(1, "moved")])])).await;
    let at_second = vec![(1, vec![put(1, "moved", "2")]), (2, vec![delete(2, "moved")])];
    rig.store(batch(S2, After(0), at_second)).await;
    rig.commit(LogPosition(3), vec![branch(S1, 1), branch(S2, 1), branch(S2, 2)]).await;
    rig.switch(S1, LogPosition(4), TableSwitch::Visible { base: time(2), time: time(31) }).await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("stays", "1")]));
}

/// A row moves between servers in one transaction, which the destination's copy includes. The row
/// keeps its copied contents, whether or not the copy's last batch has arrived by then.
pub async fn a_copy_keeps_rows_that_moved_here_in_a_transaction_that_it_has(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.seen = XidSnapshot { xmin: 9, xmax: 9, running: vec![] };
    let names = ["here first", "early", "late"];
    let puts = names.map(|name| put(1, name, "2"));
    rig.store(batch(S2, After(0), vec![(1, puts.to_vec())])).await;
    rig.commit(LogPosition(1), vec![branch(S2, 1)]).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Hidden { time: time(11) }).await;
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(12) }).await;

    // Three rows move from `S2` to `S1`. The first move applies the put before the delete, and the
    // others apply it afterward. The copy completes between the second move and the third.
    let updated = names.map(|name| (name, "updated"));
    for (position, name, follows) in [(4, "here first", 1), (5, "early", 2), (6, "late", 3)] {
        let index = follows + 1;
        rig.store(batch(S2, After(follows), vec![(index, vec![delete(index, name)])])).await;
        let follows = if follows == 1 { 0 } else { follows };
        rig.store(batch(S1, After(follows), vec![(index, vec![put(index, name, "moved")])])).await;
        let mut branches = vec![branch(S2, index), branch(S1, index)];
        if position == 4 {
            branches.reverse();
        }
        rig.commit(LogPosition(position), branches).await;
        if position > 4 {
            rig.copy(S1, Base(12), LAST_BATCH, if position == 5 { &updated } else { &[] }).await;
        }
    }

    // The copy is newer than the moves, so its values win.
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(12), time: time(71) }).await;
    assert_eq!(
        rig.rows(LogPosition(7), LATEST).await,
        pairs(&[("early", "updated"), ("here first", "updated"), ("late", "updated")])
    );
}

/// A row that was written during an earlier copy is reinserted because of another stream's delete,
/// while its table is being recopied and read. It stays visible even though the next copy includes
/// the transaction that wrote it.
pub async fn a_reinserted_row_survives_the_next_copy(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.store(batch(S2, After(0), vec![(1, vec![put(1, "a", "2")])])).await;
    rig.commit(LogPosition(1), vec![branch(S2, 1)]).await;

    // `S1` writes the same key during its first copy.
    rig.switch(S1, LogPosition(2), TableSwitch::Hidden { time: time(11) }).await;
    rig.switch(S1, LogPosition(3), TableSwitch::Started { base: time(12) }).await;
    rig.store(batch(S1, After(0), vec![(1, vec![put(1, "a", "1")])])).await;
    rig.commit(LogPosition(4), vec![branch(S1, 1)]).await;
    rig.copy(S1, Base(12), LAST_BATCH, &[]).await;
    rig.switch(S1, LogPosition(5), TableSwitch::Visible { base: time(12), time: time(51) }).await;

    // During the second copy, `S2` deletes its row. That reinserts the row of `S1` above the
    // delete.
    rig.switch(S1, LogPosition(6), TableSwitch::Started { base: time(61) }).await;
    rig.store(batch(S2, After(1), vec![(2, vec![delete(2, "a")])])).await;
    rig.commit(LogPosition(7), vec![branch(S2, 2)]).await;

    // The second copy includes the transaction that first wrote the reinserted row.
    rig.seen = XidSnapshot { xmin: 9, xmax: 9, running: vec![] };
    rig.copy(S1, Base(61), LAST_BATCH, &[("a", "1")]).await;
    rig.switch(S1, LogPosition(8), TableSwitch::Visible { base: time(61), time: time(81) }).await;
    assert_eq!(rig.rows(LogPosition(8), LATEST).await, pairs(&[("a", "1")]));
}

/// A copy's last batch may arrive before the tablet learns that the table is hidden and that the
/// copy has started. The copy still counts as complete.
pub async fn a_copy_may_complete_before_its_table_is_hidden(rig: Rig) {
    let mut rig = rig.announced().await;

    // The rows overtake both switches.
    rig.copy(S1, Base(3), LAST_BATCH, &[("moved", "1"), ("stays", "1")]).await;
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(2) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(3) }).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // The row moved from S2 to S1 before the copy was taken.
    rig.store(batch(S2, After(0), vec![(1, vec![put(1, "moved", "2")])])).await;
    rig.commit(LogPosition(3), vec![branch(S2, 1)]).await;
    rig.store(batch(S2, After(1), vec![(2, vec![delete(2, "moved")])])).await;
    rig.commit(LogPosition(4), vec![branch(S2, 2)]).await;

    // No further batch will arrive, so the row must already have been preserved.
    rig.switch(S1, LogPosition(5), TableSwitch::Visible { base: time(3), time: time(41) }).await;
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, pairs(&[("moved", "1"), ("stays", "1")]));
}

/// A lagging tablet may have every row of the next copy before it receives that copy's start.
/// Decisions received until then belong to the previous copy, and readers of both copies see the
/// correct rows.
pub async fn the_next_copy_may_complete_before_its_start_is_received(rig: Rig) {
    let mut rig = rig.announced().await;

    // Both copies are complete, but the tablet has received only the first one's start.
    rig.switch(S1, LogPosition(1), TableSwitch::Hidden { time: time(10) }).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Started { base: time(20) }).await;
    rig.copy(S1, Base(20), LAST_BATCH, &[("a", "first"), ("b", "first")]).await;
    rig.copy(S1, Base(40), LAST_BATCH, &[("a", "second"), ("b", "second")]).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // This write must be filled from the first copy.
    rig.transaction(S1, LogPosition(3), Time(21), After(0), vec![unchanged(1, "a", None)]).await;
    rig.switch(S1, LogPosition(4), TableSwitch::Visible { base: time(20), time: time(30) }).await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("a", "first"), ("b", "first")]));

    // After the second start, writes are filled from the second copy. Earlier reads are unchanged.
    rig.switch(S1, LogPosition(5), TableSwitch::Started { base: time(40) }).await;
    rig.transaction(S1, LogPosition(6), Time(41), After(1), vec![unchanged(2, "b", None)]).await;
    rig.switch(S1, LogPosition(7), TableSwitch::Visible { base: time(40), time: time(50) }).await;
    assert_eq!(rig.rows(LogPosition(7), LATEST).await, pairs(&[("a", "second"), ("b", "second")]));
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("a", "first"), ("b", "first")]));
}

/// A late write to a hidden table part does not conflict with another stream's write of the key,
/// even within one step.
pub async fn hidden_writes_do_not_conflict_with_other_streams(rig: Rig) {
    let rig = rig.announced().await;
    rig.transaction(S1, LogPosition(1), Time(10), After(0), vec![put(1, "a", "left")]).await;
    rig.switch(S1, LogPosition(2), TableSwitch::Hidden { time: HybridTime::from_u64(20) }).await;

    // Both streams write the key, and one batch commits both writes.
    rig.store(batch(S1, After(1), vec![(2, vec![put(2, "a", "late")])])).await;
    rig.store(batch(S2, After(0), vec![(1, vec![put(1, "a", "other")])])).await;
    let decided = vec![
        commit(LogPosition(3), Time(30), vec![branch(S1, 2)]),
        commit(LogPosition(4), Time(40), vec![branch(S2, 1)]),
    ];
    rig.tablet()
        .apply(ApplyBatch { one_writer: true, ..decisions(After(2), UpTo(4), decided) })
        .await
        .unwrap();

    // After a conflict, the tablet would reject this batch.
    rig.store(batch(S2, After(1), vec![(2, vec![put(2, "a", "goes on")])])).await;
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("a", "other")]));
}

/// A batch that is rejected midway is resent entry by entry, as after a crash. State recorded after
/// a switch in the first attempt is preserved.
pub async fn a_resent_switch_discards_nothing(rig: Rig) {
    let rig = rig.announced().await;
    rig.store(batch(S1, After(0), vec![(1, vec![put(1, "a", "first")])])).await;
    rig.commit(LogPosition(1), vec![branch(S1, 1)]).await;

    let base = HybridTime::from_u64(20);
    let time = HybridTime::from_u64(21);
    rig.switch(S2, LogPosition(2), TableSwitch::Started { base }).await;
    rig.copy(S2, Base(20), LAST_BATCH, &[("b", "copied")]).await;

    // The first branch writes a key that `S1` has. The second cannot be applied, because it omits
    // the value of a row that does not exist.
    let writes = vec![(1, vec![put(1, "a", "second")]), (2, vec![unchanged(2, "nowhere", None)])];
    rig.store(batch(S2, After(0), writes)).await;
    let make_visible =
        Work::TableSwitch { stream: S2, table: TABLE, switch: TableSwitch::Visible { base, time } };
    let work = [
        Decided { position: LogPosition(3), work: make_visible },
        commit(LogPosition(4), Time(40), vec![branch(S2, 1)]),
        commit(LogPosition(5), Time(50), vec![branch(S2, 2)]),
    ];
    let send = async |follows: After, through: UpTo, work: &[Decided]| {
        let resent = ApplyBatch { one_writer: true, ..decisions(follows, through, work.to_vec()) };
        rig.tablet().apply(resent).await.map(drop)
    };

    // The batch fails at its last entry. The switch and the first commit are then sent again.
    assert!(matches!(send(After(2), UpTo(5), &work).await, Err(TabletError::MissingRow { .. })));
    send(After(2), UpTo(3), &work[..1]).await.unwrap();
    send(After(3), UpTo(4), &work[1..2]).await.unwrap();

    // The tablet must still know that both streams wrote key a.
    let branches = vec![(3, vec![put(3, "next", "1")])];
    let next = rig.tablet().write_provisional(batch(S2, After(2), branches)).await;
    assert!(matches!(next, Err(TabletError::WrittenTwice { .. })), "{next:?}");
}
