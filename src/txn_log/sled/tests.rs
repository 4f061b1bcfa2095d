//! Tests of the sled engine: the conformance suite, the stored format, recovery from damage, and
//! the use of disk space.

use super::*;
use crate::FaultRates;
use crate::conformance::{self, Storage};

/// A log in a temporary directory.
struct TempStorage(tempfile::TempDir);

impl Storage for TempStorage {
    fn log(&self) -> Box<dyn TransactionLog> {
        Box::new(SledLog::new(self.0.path().join("log")))
    }

    fn shared(&self) -> bool {
        false
    }
}

fn temp_storage() -> TempStorage {
    TempStorage(tempfile::tempdir().unwrap())
}

#[tokio::test]
async fn conforms() {
    conformance::run_all(temp_storage, FaultRates::NONE, 0).await;
}

#[tokio::test]
async fn conforms_behind_a_bad_network() {
    for seed in 1..=3 {
        conformance::run_all(temp_storage, FaultRates::MANY, seed).await;
    }
}

/// Existing logs must stay readable, so these bytes must not change. Each value has the format
/// version, four bytes of checksum, and then the record's fields.
#[test]
fn golden_bytes() {
    let entry = EntryRecord { epoch: Epoch(300), parts: 1, bytes: Bytes::from_static(b"ab") };
    let head = HeadRecord { log_id: "id".into(), epoch: Epoch(7) };
    let snapshot = SnapshotRecord { number: 2, position: LogPosition(300), parts: 1 };

    assert_eq!(
        codec::encode(FORMAT_VERSION, &entry).unwrap(),
        [1, 166, 191, 103, 75, 172, 2, 1, 2, 97, 98]
    );
    assert_eq!(
        codec::encode(FORMAT_VERSION, &head).unwrap(),
        [1, 137, 221, 184, 137, 2, 105, 100, 7]
    );
    assert_eq!(
        codec::encode(FORMAT_VERSION, &snapshot).unwrap(),
        [1, 54, 224, 24, 196, 2, 172, 2, 1]
    );
    assert_eq!(key(ENTRIES, 258, 3), [b'e', 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3]);
}

/// Writes a log of five entries, the third of which has several parts.
async fn write_five_entries(storage: &TempStorage) {
    let mut log = storage.log();
    let epoch = log.open("first").await.unwrap().epoch;
    for at in 1..=5 {
        let size = if at == 3 { 10_000 } else { 10 };
        let entry = Bytes::from(vec![at as u8; size]);
        log.append(LogPosition(at), epoch, entry).await.unwrap();
    }
}

/// Modifies the sled database directly, then opens the log.
async fn reopened_after(
    storage: &TempStorage,
    change: impl FnOnce(&Db),
) -> Result<Opened, LogError> {
    {
        let db = open_sled(&storage.0.path().join("log")).unwrap();
        change(&db);
        db.flush().unwrap();
    }
    storage.log().open("second").await
}

#[tokio::test]
async fn a_torn_tail_is_truncated() {
    let storage = temp_storage();
    write_five_entries(&storage).await;

    // A crash left part 2 of entry 6, but not part 0, which commits an entry.
    let part = codec::encode(
        1,
        &EntryRecord { epoch: Epoch(1), parts: 3, bytes: Bytes::from_static(b"half") },
    )
    .unwrap();
    let opened = reopened_after(&storage, |db| drop(db.insert(key(ENTRIES, 6, 2), part).unwrap()))
        .await
        .unwrap();
    assert_eq!(opened.last, LogPosition(5));

    // The position can be used again, and the leftover part does not join the new entry.
    let mut log = storage.log();
    let epoch = log.open("third").await.unwrap().epoch;
    log.append(LogPosition(6), epoch, Bytes::from_static(b"six")).await.unwrap();
    assert_eq!(log.read(LogPosition(6), 10).await.unwrap()[0].entry, "six");
}

#[tokio::test]
async fn a_hole_and_damage_are_refused() {
    // Each case has a part of the expected message, and the damage that causes it.
    type Change = (&'static str, fn(&Db));
    let changes: [Change; 6] = [
        ("entry p2 is missing", |db| drop(db.remove(key(ENTRIES, 2, 0)).unwrap())),
        ("entry p3 is missing", |db| drop(db.remove(key(ENTRIES, 3, 1)).unwrap())),
        ("checksum does not match", |db| {
            let mut value = db.get(key(ENTRIES, 5, 0)).unwrap().unwrap().to_vec();
            *value.last_mut().unwrap() ^= 1;
            db.insert(key(ENTRIES, 5, 0), value).unwrap();
        }),
        ("is newer than 1", |db| {
            let value = codec::encode(2, &"from the future").unwrap();
            db.insert(key(ENTRIES, 4, 0), value).unwrap();
        }),
        ("its head is missing", |db| drop(db.remove(HEAD).unwrap())),
        ("had reached p9", |db| {
            let record = SnapshotRecord { number: 1, position: LogPosition(9), parts: 1 };
            db.insert(SNAPSHOT, codec::encode(1, &record).unwrap()).unwrap();
        }),
    ];

    for (expected, change) in changes {
        let storage = temp_storage();
        write_five_entries(&storage).await;
        let result = reopened_after(&storage, change).await;
        assert!(
            matches!(&result, Err(LogError::Damaged(message)) if message.contains(expected)),
            "{expected}: {result:?}"
        );
    }
}

#[tokio::test]
async fn a_second_open_names_the_current_owner() {
    let storage = temp_storage();
    let mut first = storage.log();
    first.open("applier one").await.unwrap();

    let result = storage.log().open("applier two").await;
    assert!(
        matches!(
            &result,
            Err(LogError::Unavailable(message)) if message.contains("applier one (process ")
        ),
        "{result:?}"
    );
}

#[tokio::test]
async fn an_unfinished_sled_snapshot_file_is_ignored() {
    let storage = temp_storage();
    write_five_entries(&storage).await;
    fs::write(storage.0.path().join("log/snap.00000000000FFFFF.generating"), b"half").unwrap();
    assert_eq!(storage.log().open("second").await.unwrap().last, LogPosition(5));
}

#[tokio::test]
async fn the_directory_stays_as_small_as_the_outstanding_work() {
    let storage = temp_storage();
    let mut log = storage.log();
    let epoch = log.open("first").await.unwrap().epoch;

    // The multiplication scrambles the entry's 16 KiB.
    let entry = Bytes::from(
        (0..16 << 10).map(|i: u32| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect::<Vec<_>>(),
    );

    // A snapshot and a trim follow every 200 entries, so sled can reuse their space.
    for at in 1..=4_000 {
        let position = LogPosition(at);
        log.append(position, epoch, entry.clone()).await.unwrap();
        if at % 200 == 0 {
            log.write_snapshot(
                epoch,
                Snapshot { position, state: Bytes::from(vec![at as u8; 1 << 20]) },
            )
            .await
            .unwrap();
            log.trim(epoch, position).await.unwrap();
        }
    }

    let dir = storage.0.path().join("log");
    let size = fs::metadata(dir.join("db")).unwrap().len();
    assert!(
        size < 32 << 20,
        "62 MiB were written, 4 MiB at a time were outstanding, and {size} bytes remain"
    );
    assert_eq!(fs::read_dir(dir.join("blobs")).unwrap().count(), 0, "sled never syncs these files");
}

#[tokio::test]
async fn trimmed_entries_are_removed_by_later_appends_and_at_the_next_open() {
    let storage = temp_storage();
    let stored =
        || open_sled(&storage.0.path().join("log")).unwrap().scan_prefix([ENTRIES]).count();
    let mut log = storage.log();
    let epoch = log.open("first").await.unwrap().epoch;
    let append = async |log: &mut Box<dyn TransactionLog>, at| {
        log.append(LogPosition(at), epoch, Bytes::from_static(b"entry")).await.unwrap();
    };

    // Thirty of forty entries are trimmed.
    for at in 1..=40 {
        append(&mut log, at).await;
    }
    let position = LogPosition(30);
    log.write_snapshot(epoch, Snapshot { position, state: Bytes::from_static(b"state") })
        .await
        .unwrap();
    log.trim(epoch, position).await.unwrap();

    // Deleting is spread over later appends, so that it does not delay decisions.
    for at in 41..=45 {
        append(&mut log, at).await;
    }
    drop(log);
    let awaiting_removal: usize = 15;
    let untrimmed: usize = 10;
    let appended: usize = 5;
    assert_eq!(
        stored(),
        awaiting_removal + untrimmed + appended,
        "each append removes three of the thirty"
    );

    // Opening the log removes the rest.
    let mut log = storage.log();
    assert_eq!(log.open("second").await.unwrap().last, LogPosition(45));
    drop(log);
    assert_eq!(stored(), untrimmed + appended);
}

#[tokio::test]
async fn a_flipped_bit_is_harmless_or_refused() {
    let original = temp_storage();
    write_five_entries(&original).await;
    let data = fs::read(original.0.path().join("log/db")).unwrap();
    let used = data.iter().rposition(|byte| *byte != 0).unwrap();

    // About thirty bits are tried, spread over the used part of the file, each in a fresh log.
    let mut refused = 0;
    for bit in (0..used * 8).step_by(used * 8 / 30) {
        let damaged = temp_storage();
        write_five_entries(&damaged).await;
        let path = damaged.0.path().join("log/db");
        let mut data = fs::read(&path).unwrap();
        data[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, data).unwrap();

        // A log that opens must be complete: it must never silently lose its last entries.
        let mut log = damaged.log();
        match log.open("second").await {
            Err(LogError::Damaged(_)) => refused += 1,
            other => {
                assert_eq!(other.unwrap().last, LogPosition(5), "bit {bit}");
                let sizes: Vec<_> = log
                    .read(LogPosition(1), usize::MAX)
                    .await
                    .unwrap()
                    .iter()
                    .map(|record| record.entry.len())
                    .collect();
                assert_eq!(sizes, [10, 10, 10_000, 10, 10], "bit {bit}");
            }
        }
    }
    assert!(refused > 0);
}
