//! Rules for decisions: applying in order, discarding, resolving writes, and one writer per key.

use super::*;

/// Decisions are received in order, and receiving one again has no effect.
pub async fn applies_in_order_and_idempotently(rig: Rig) {
    let mut rig = rig.announced().await;
    let branches = vec![(1, vec![put(1, "a", "1")]), (2, vec![put(2, "b", "1")])];
    rig.store(batch(S1, After(0), branches)).await;
    rig.decide(After(0), vec![commit(LogPosition(2), Time(10), vec![branch(S1, 1)])]).await;

    // A batch that does not follow the tablet's position is rejected with that position.
    let wrong = rig.tablet().apply(decisions(After(0), UpTo(3), vec![])).await;
    assert_eq!(
        wrong,
        Err(TabletError::ApplyOutOfOrder { received: LogPosition(2), follows: LogPosition(0) })
    );
    let applied = rig.tablet().sync().await.unwrap();
    assert_eq!((applied.received, applied.applied), (LogPosition(2), LogPosition(2)));

    // A branch that no longer exists has already been applied.
    let work = vec![
        commit(LogPosition(3), Time(10), vec![branch(S1, 1)]),
        commit(LogPosition(4), Time(20), vec![branch(S1, 2)]),
    ];
    rig.decide(After(2), work).await;

    // After a restart, the owner must announce itself again to learn how far the storage has come.
    rig.tablet().sync().await.unwrap();
    rig.restart();
    let unannounced = rig.tablet().apply(decisions(After(4), UpTo(5), vec![])).await;
    assert!(
        matches!(unannounced, Err(TabletError::Indeterminate(_))),
        "its storage may be an older one: {unannounced:?}"
    );
    let announced = rig.tablet().announce("log", ReplicaTabletId(1), OWNER).await.unwrap();
    assert_eq!((announced.received, announced.applied), (LogPosition(4), LogPosition(4)));
    assert_eq!(rig.rows(LogPosition(4), LATEST).await, pairs(&[("a", "1"), ("b", "1")]));
    assert_eq!(rig.tablet().stats().await.unwrap().provisional_branches, 0);

    // A decision beyond the end of its batch is malformed.
    let work = vec![commit(LogPosition(6), Time(1), vec![])];
    let above = rig.tablet().apply(decisions(After(4), UpTo(5), work)).await;
    assert!(matches!(above, Err(TabletError::Refused(_))), "{above:?}");
}

/// A transaction that takes several steps to apply is applied completely.
pub async fn applies_a_large_transaction(rig: Rig) {
    let mut rig = rig.announced().await;

    // One branch receives 64 rows of 64 KiB, in four batches.
    let value = "x".repeat(64 << 10);
    let mut follows = 0;
    for run in 0..4 {
        let writes =
            (1..=16).map(|n| put(run * 16 + n, &format!("{:03}", run * 16 + n), &value)).collect();
        rig.store(batch(S1, After(follows), vec![(1, writes)])).await;
        follows = (run + 1) * 16;
    }
    assert_eq!(rig.tablet().stats().await.unwrap().provisional_records, 64);
    rig.resume().await;
    assert_eq!(rig.tablet().stats().await.unwrap().provisional_records, 64);

    // After the commit, every row can be read, although that takes several pages.
    rig.decide(After(0), vec![commit(LogPosition(1), Time(10), vec![branch(S1, 1)])]).await;
    let mut rows_read = 0;
    let mut after = None;
    loop {
        let page = rig
            .tablet()
            .read(ReadRequest { after, ..request(LogPosition(1), LATEST) })
            .await
            .unwrap();
        rows_read += page.rows.len();
        assert!(page.rows.len() < 32, "a page holds about {PAGE_BYTES} bytes");
        after = page.more_after;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(rows_read, 64);

    // No provisional record is left.
    let stats = rig.tablet().stats().await.unwrap();
    assert_eq!(
        (stats.provisional_branches, stats.provisional_records, stats.provisional_bytes),
        (0, 0, 0)
    );
}

/// Aborted branches leave no data behind.
pub async fn discards_aborted_branches(rig: Rig) {
    let rig = rig.announced().await;
    let branches = vec![(1, vec![put(1, "a", "1")]), (2, vec![put(2, "a", "2")])];
    rig.store(batch(S1, After(0), branches)).await;

    // The later write would win, but its branch is discarded.
    let discard =
        Decided { position: LogPosition(1), work: Work::Discard { branches: vec![branch(S1, 2)] } };
    let work = vec![discard, commit(LogPosition(2), Time(10), vec![branch(S1, 1)])];
    rig.decide(After(0), work).await;
    assert_eq!(rig.rows(LogPosition(2), LATEST).await, pairs(&[("a", "1")]));
    assert_eq!(rig.tablet().stats().await.unwrap().provisional_branches, 0);
}

/// Removing a stream keeps only the branches that will be decided later, and rejects any further
/// data from it.
pub async fn cleans_up_a_removed_stream(rig: Rig) {
    let mut rig = rig.announced().await;
    let reported =
        vec![(1, vec![put(1, "a", "1")]), (2, vec![put(2, "b", "1")]), (3, vec![put(3, "c", "1")])];
    rig.store(batch(S1, After(0), reported)).await;
    rig.store(batch(S2, After(0), vec![(1, vec![put(1, "d", "1")])])).await;
    rig.chunk(CONNECTION, XID, Chunk(1), vec![put(4, "e", "1")]).await.unwrap();

    // `S1` leaves. Its branch 2 and its chunk are not retained.
    let left = Work::Left { stream: S1, retained: vec![branch(S1, 1), branch(S1, 3)] };
    rig.decide(After(0), vec![Decided { position: LogPosition(1), work: left }]).await;
    rig.tablet().sync().await.unwrap();

    // Two branches of `S1` and one of `S2` remain, and `S1` is fenced. The second round checks the
    // same after a restart.
    for _ in 0..2 {
        let stats = rig.tablet().stats().await.unwrap();
        assert_eq!((stats.provisional_branches, stats.provisional_records), (3, 3));
        let branches = vec![(4, vec![put(4, "f", "1")])];
        let late = rig.tablet().write_provisional(batch(S1, After(3), branches)).await;
        assert!(matches!(late, Err(TabletError::Fenced { .. })), "{late:?}");
        let new_connection = 2;
        let late = rig.chunk(new_connection, SUB_XID, Chunk(1), vec![put(4, "f", "1")]).await;
        assert!(matches!(late, Err(TabletError::Fenced { .. })), "{late:?}");
        rig.resume().await;
    }

    // The retained branches can still be committed or discarded.
    let discard =
        Decided { position: LogPosition(3), work: Work::Discard { branches: vec![branch(S1, 3)] } };
    let work = vec![commit(LogPosition(2), Time(10), vec![branch(S1, 1), branch(S2, 1)]), discard];
    rig.decide(After(1), work).await;
    assert_eq!(rig.rows(LogPosition(3), LATEST).await, pairs(&[("a", "1"), ("d", "1")]));
    let stats = rig.tablet().stats().await.unwrap();
    assert_eq!(
        (stats.provisional_branches, stats.provisional_records, stats.provisional_bytes),
        (0, 0, 0)
    );
}

/// A version that is older than an already committed one does not override it, and stays in the
/// history.
pub async fn keeps_older_commits_as_history(rig: Rig) {
    let rig = rig.announced().await;

    // The second decision has an earlier commit time than the first.
    rig.transaction(S1, LogPosition(1), Time(20), After(0), vec![put(1, "a", "new")]).await;
    rig.transaction(S2, LogPosition(2), Time(10), After(0), vec![put(1, "a", "old")]).await;
    let writes = vec![delete(2, "a"), put(3, "b", "1")];
    rig.transaction(S1, LogPosition(3), Time(30), After(1), writes).await;

    // Among the versions up to the reader's log position, the commit time decides.
    assert_eq!(rig.rows(LogPosition(2), LATEST).await, pairs(&[("a", "new")]));
    assert_eq!(rig.rows(LogPosition(2), Time(15)).await, pairs(&[("a", "old")]));
    assert_eq!(rig.rows(LogPosition(1), Time(15)).await, pairs(&[]));
    assert_eq!(rig.rows(LogPosition(3), LATEST).await, pairs(&[("b", "1")]));

    // The history lists the three versions of a, newest first, and then that of b.
    let to_history = |history: &[(u64, &str)]| {
        history.iter().map(|(t, v)| (*t, (*v).to_owned())).collect::<Vec<_>>()
    };
    assert_eq!(
        rig.history(LogPosition(3)).await,
        to_history(&[(30, "gone"), (20, "new"), (10, "old"), (30, "1")])
    );
    assert_eq!(rig.history(LogPosition(1)).await, to_history(&[(20, "new")]));
}

/// Within one transaction, a branch's later writes win, and a put overrides another stream's
/// delete.
pub async fn resolves_writes_of_one_transaction(rig: Rig) {
    let rig = rig.announced().await;
    let writes = vec![put(1, "moved", "there"), put(2, "twice", "1"), put(3, "twice", "2")];
    rig.store(batch(S1, After(0), vec![(1, writes)])).await;
    let branches = vec![(1, vec![delete(1, "moved"), put(2, "gone", "1"), delete(3, "gone")])];
    rig.store(batch(S2, After(0), branches)).await;

    // The delete of "moved" is applied after the put, but must not remove the row.
    let work = vec![commit(LogPosition(1), Time(10), vec![branch(S1, 1), branch(S2, 1)])];
    rig.decide(After(0), work).await;
    assert_eq!(
        rig.rows(LogPosition(1), LATEST).await,
        pairs(&[("moved", "there"), ("twice", "2")])
    );
    assert_eq!(rig.history(LogPosition(1)).await.len(), 3, "one version per key and transaction");
}

/// TRUNCATE removes its own stream's rows, for readers at later read points.
pub async fn truncates_one_streams_rows(rig: Rig) {
    let mut rig = rig.announced().await;
    rig.copied(S1, LogPosition(1), Base(1), &[("copied", "1")]).await;
    rig.transaction(S1, LogPosition(3), Time(10), After(0), vec![put(1, "a", "1")]).await;
    rig.transaction(S2, LogPosition(4), Time(20), After(0), vec![put(1, "b", "1")]).await;

    // The truncation also removes what its own transaction wrote before it.
    let writes = vec![put(2, "before", "1"), truncate(3), put(4, "after", "1")];
    rig.transaction(S1, LogPosition(5), Time(30), After(1), writes).await;
    rig.tablet().sync().await.unwrap();
    rig.resume().await;

    // Row b belongs to `S2`, and stays. Readers at an earlier position or time see the old rows.
    assert_eq!(rig.rows(LogPosition(5), LATEST).await, pairs(&[("after", "1"), ("b", "1")]));
    assert_eq!(
        rig.rows(LogPosition(4), LATEST).await,
        pairs(&[("a", "1"), ("b", "1"), ("copied", "1")])
    );
    assert_eq!(
        rig.rows(LogPosition(5), Time(29)).await,
        pairs(&[("a", "1"), ("b", "1"), ("copied", "1")])
    );
}

/// Without a common clock, a stream that puts a row under a key where another stream has one is
/// rejected until that row is deleted. A row that moves between streams is not rejected.
pub async fn lets_a_key_have_one_writer(rig: Rig) {
    let mut rig = rig.announced().await;

    // This batch writes an unrelated key, to find out whether a stream is still accepted.
    let next = |stream, After(follows): After| {
        batch(stream, After(follows), vec![(follows + 1, vec![put(follows + 1, "next", "1")])])
    };
    let refused = |key: &str, first| {
        Err(TabletError::WrittenTwice { table: "public.t".into(), key: format!("({key})"), first })
    };

    // Rows move within one transaction, in either branch order, and in two consecutive
    // transactions.
    let branches = vec![(1, vec![put(1, "m", "1"), put(2, "n", "1"), put(3, "a", "first")])];
    rig.store(batch(S1, After(0), branches)).await;
    rig.commit(LogPosition(1), vec![branch(S1, 1)]).await;
    rig.store(batch(S1, After(3), vec![(4, vec![delete(4, "m")])])).await;
    rig.store(batch(S2, After(0), vec![(1, vec![put(1, "m", "2")])])).await;
    rig.commit(LogPosition(2), vec![branch(S2, 1), branch(S1, 4)]).await;
    rig.store(batch(S1, After(4), vec![(5, vec![delete(5, "n")])])).await;
    rig.commit(LogPosition(3), vec![branch(S1, 5)]).await;
    rig.store(batch(S2, After(1), vec![(2, vec![put(2, "n", "2"), put(3, "own", "2")])])).await;
    rig.commit(LogPosition(4), vec![branch(S2, 2)]).await;

    // `S2` writes a key that `S1` still has. The commit is applied, but `S2` and readers are then
    // rejected, also after a restart.
    rig.store(batch(S2, After(3), vec![(4, vec![put(4, "a", "second")])])).await;
    rig.commit(LogPosition(5), vec![branch(S2, 4)]).await;
    assert_eq!(
        rig.tablet().write_provisional(next(S2, After(4))).await.map(drop),
        refused("a", S1)
    );
    rig.resume().await;
    assert_eq!(rig.tablet().announce_puller(S2, OWNER, PULLER).await.map(drop), refused("a", S1));
    let visible = pairs(&[("a", "second"), ("m", "2"), ("n", "2"), ("own", "2")]);
    let read = rig.tablet().read(request(LogPosition(5), LATEST)).await;
    assert_eq!(read.map(drop), refused("a", S1), "a reader does not get one of the two rows");

    // Deleting the first stream's row does not delete the second stream's row.
    rig.store(batch(S1, After(5), vec![(6, vec![delete(6, "a")])])).await;
    rig.commit(LogPosition(6), vec![branch(S1, 6)]).await;
    assert_eq!(rig.rows(LogPosition(6), LATEST).await, visible);
    rig.store(next(S2, After(4))).await;

    // Both streams write the same keys in one transaction. Then the first stream deletes one row,
    // and truncates the rest.
    let both = |stream, After(follows): After, value| {
        batch(
            stream,
            After(follows),
            vec![(follows + 1, vec![put(follows + 1, "b", value), put(follows + 2, "c", value)])],
        )
    };
    rig.store(both(S1, After(6), "first")).await;
    rig.store(both(S2, After(5), "second")).await;
    rig.commit(LogPosition(7), vec![branch(S1, 7), branch(S2, 6)]).await;
    assert_eq!(
        rig.tablet().write_provisional(next(S2, After(7))).await.map(drop),
        refused("b", S1)
    );

    // `S2` stays rejected until the last of the shared keys is resolved.
    rig.store(batch(S1, After(8), vec![(9, vec![delete(9, "b")])])).await;
    rig.commit(LogPosition(8), vec![branch(S1, 9)]).await;
    assert_eq!(
        rig.tablet().write_provisional(next(S2, After(7))).await.map(drop),
        refused("c", S1)
    );
    rig.store(batch(S1, After(9), vec![(10, vec![truncate(10)])])).await;
    rig.commit(LogPosition(9), vec![branch(S1, 10)]).await;
    rig.store(next(S2, After(7))).await;

    let visible =
        [("a", "second"), ("b", "second"), ("c", "second"), ("m", "2"), ("n", "2"), ("own", "2")];
    assert_eq!(rig.rows(LogPosition(9), LATEST).await, pairs(&visible));

    // A read at an earlier time fails only while two rows had one key, also after a restart.
    rig.tablet().sync().await.unwrap();
    rig.resume().await;
    for (time, has_duplicates) in [(40, false), (50, true), (60, false), (80, true), (90, false)] {
        let past = request(LogPosition(9), Time(time));
        let read = rig.tablet().read(past.clone()).await;
        assert_eq!(matches!(read, Err(TabletError::Refused(_))), has_duplicates, "{time}");
        assert_eq!(rig.tablet().read_packed(past).await.is_err(), has_duplicates, "{time}");
    }
}

/// During a hold, a move's insert may precede the old stream's insert and delete. That stream must
/// not be stopped, or the delete would never arrive.
pub async fn the_parts_of_a_move_may_be_applied_apart_during_a_hold(rig: Rig) {
    let rig = rig.announced().await;
    let steps = [(S2, 1, put(1, "m", "2")), (S1, 1, put(1, "m", "1")), (S1, 2, delete(2, "m"))];
    for (position, (stream, index, write)) in (1..).zip(steps) {
        rig.store(batch(stream, After(index - 1), vec![(index, vec![write])])).await;
        let work =
            vec![commit(LogPosition(position), Time(position * 10), vec![branch(stream, index)])];
        let held = ApplyBatch {
            one_writer: true,
            is_held: true,
            ..decisions(After(position - 1), UpTo(position), work)
        };
        rig.tablet().apply(held).await.unwrap();
    }
    assert_eq!(rig.rows(LogPosition(3), LATEST).await, pairs(&[("m", "2")]));
}

/// A row that moves to another stream and back within one batch stops neither stream.
pub async fn a_row_may_move_twice_in_one_batch(rig: Rig) {
    let rig = rig.announced().await;
    rig.store(batch(S1, After(0), vec![(1, vec![put(1, "m", "1")])])).await;
    rig.commit(LogPosition(1), vec![branch(S1, 1)]).await;

    // The first move begins with its insert, and the second with its delete.
    let at_first = vec![(2, vec![delete(2, "m")]), (3, vec![put(3, "m", "3")])];
    let at_second = vec![(1, vec![put(1, "m", "2")]), (2, vec![delete(2, "m")])];
    rig.store(batch(S1, After(1), at_first)).await;
    rig.store(batch(S2, After(0), at_second)).await;
    let moves = vec![
        commit(LogPosition(2), Time(20), vec![branch(S2, 1), branch(S1, 2)]),
        commit(LogPosition(3), Time(30), vec![branch(S2, 2), branch(S1, 3)]),
    ];
    let moves = ApplyBatch { one_writer: true, ..decisions(After(1), UpTo(3), moves) };
    rig.tablet().apply(moves).await.unwrap();

    assert_eq!(rig.rows(LogPosition(3), LATEST).await, pairs(&[("m", "3")]));
    rig.store(batch(S1, After(3), vec![(4, vec![put(4, "next", "1")])])).await;
    rig.store(batch(S2, After(2), vec![(3, vec![put(3, "other", "1")])])).await;
}
