//! The conformance suite: the trait's contract as test cases, run against each engine, also with
//! injected network faults.
//!
//! A case gets empty storage and opens it through [`Unreliable`], so the caller chooses the faults.
//! It uses the log as the applier must: it retries when the log is unavailable, and reads back when
//! an outcome is indeterminate. A violation of the contract panics with a message from the case.

#![expect(clippy::unwrap_used, reason = "in a test suite, a failed call fails the case")]

use super::{FaultRates, Unreliable};
use bytes::Bytes;
use futures::future::BoxFuture;
use untorn_api::txn_log::{
    AppendOutcome, LogError, LogRecord, Opened, Snapshot, TransactionLog, read_back,
};
use untorn_core::record::{Epoch, LogPosition};

/// How often a call is retried before the case fails; far more than any fault rate needs.
const TRIES: usize = 1_000;

/// The storage of one log, which can be opened repeatedly.
pub trait Storage: Sync {
    /// Returns a new handle to the same storage.
    fn log(&self) -> Box<dyn TransactionLog>;

    /// Whether several handles may be open at once, with the newest fencing the others. Otherwise a
    /// handle is dropped before the next one is opened.
    fn shared(&self) -> bool;
}

/// A test case: its name and its body.
pub type Case = (&'static str, fn(Suite<'_>) -> BoxFuture<'_, ()>);

pub const CASES: &[Case] = &[
    ("positions_are_dense", |s| Box::pin(positions_are_dense(s))),
    ("a_conflict_reports_the_next_position", |s| Box::pin(a_conflict_reports_the_next_position(s))),
    ("a_higher_epoch_fences_every_call", |s| Box::pin(a_higher_epoch_fences_every_call(s))),
    ("a_page_has_at_least_one_entry", |s| Box::pin(a_page_has_at_least_one_entry(s))),
    ("entries_of_any_size_come_back", |s| Box::pin(entries_of_any_size_come_back(s))),
    ("a_snapshot_replaces_the_one_before", |s| Box::pin(a_snapshot_replaces_the_one_before(s))),
    ("trimming_requires_a_snapshot", |s| Box::pin(trimming_requires_a_snapshot(s))),
    ("everything_survives_a_reopen", |s| Box::pin(everything_survives_a_reopen(s))),
    ("exactly_one_of_two_writers_wins", |s| Box::pin(exactly_one_of_two_writers_wins(s))),
    ("a_late_append_is_stored_at_most_once", |s| Box::pin(a_late_append_is_stored_at_most_once(s))),
    ("a_late_append_fails_after_a_takeover", |s| Box::pin(a_late_append_fails_after_a_takeover(s))),
    ("a_restored_log_continues_above_its_epoch", |s| {
        Box::pin(a_restored_log_continues_above_its_epoch(s))
    }),
];

/// Runs every case, each on fresh storage.
pub async fn run_all<S: Storage>(fresh: impl Fn() -> S, faults: FaultRates, seed: u64) {
    for (name, case) in CASES {
        tracing::info!(name, seed, "case");
        let storage = fresh();
        case(Suite { storage: &storage, faults, seed }).await;
    }
}

/// The parameters of a case.
#[derive(Clone, Copy)]
pub struct Suite<'a> {
    pub storage: &'a dyn Storage,
    pub faults: FaultRates,
    pub seed: u64,
}

impl Suite<'_> {
    /// Returns a new handle to the storage, which is not open yet.
    fn client(&self) -> Client {
        Client { log: Unreliable::new(self.storage.log(), self.faults, self.seed) }
    }

    /// Takes the log over as a new owner: with a second handle if the storage is shared, otherwise
    /// by reopening the first.
    async fn take_over(&self, first: &mut Client) -> Epoch {
        if self.storage.shared() {
            self.client().open("second").await.epoch
        } else {
            first.open("second").await.epoch
        }
    }
}

/// Wraps a log with the retries and read-backs that the applier must perform.
struct Client {
    log: Unreliable<Box<dyn TransactionLog>>,
}

impl Client {
    async fn open(&mut self, owner: &str) -> Opened {
        for _ in 0..TRIES {
            match self.log.open(owner).await {
                Err(LogError::Unavailable(_)) => {}
                result => return result.unwrap(),
            }
        }
        panic!("the log cannot be opened");
    }

    /// Appends an entry at position `at`, retrying until the outcome is known.
    async fn put(&mut self, at: u64, epoch: Epoch, entry: &[u8]) -> Result<LogPosition, LogError> {
        self.resolve(at, epoch, entry, false).await
    }

    /// Retries an append until its outcome is known. `in_doubt` means that an earlier attempt may
    /// have taken effect, or still may.
    async fn resolve(
        &mut self,
        at: u64,
        epoch: Epoch,
        entry: &[u8],
        mut in_doubt: bool,
    ) -> Result<LogPosition, LogError> {
        let position = LogPosition(at);
        for _ in 0..TRIES {
            match self.log.append(position, epoch, Bytes::copy_from_slice(entry)).await {
                Err(LogError::Unavailable(_)) => {}
                Err(LogError::Indeterminate(_)) => in_doubt = true,
                // The conflict may be with an earlier attempt of this same append.
                Err(error @ LogError::Conflict { .. }) if in_doubt => {
                    match self.outcome(position, epoch, entry).await {
                        AppendOutcome::Stored => return Ok(position),
                        // Another entry occupies the position, or the log has not reached it yet.
                        AppendOutcome::NotStored | AppendOutcome::Pending => return Err(error),
                    }
                }
                result => return result,
            }
            if in_doubt && self.outcome(position, epoch, entry).await == AppendOutcome::Stored {
                return Ok(position);
            }
        }
        panic!("the append never completed");
    }

    /// Reads the log to find out whether an append was stored.
    async fn outcome(
        &mut self,
        position: LogPosition,
        epoch: Epoch,
        entry: &[u8],
    ) -> AppendOutcome {
        for _ in 0..TRIES {
            match read_back(&mut self.log, position, epoch, entry).await {
                Err(LogError::Unavailable(_)) => {}
                result => return result.unwrap(),
            }
        }
        panic!("the log cannot be read");
    }

    /// Reads about `max_bytes` of entries, starting at position `from`.
    async fn page(&mut self, from: u64, max_bytes: usize) -> Result<Vec<LogRecord>, LogError> {
        for _ in 0..TRIES {
            match self.log.read(LogPosition(from), max_bytes).await {
                Err(LogError::Unavailable(_)) => {}
                result => return result,
            }
        }
        panic!("the log cannot be read");
    }

    /// Reads the entries from position `from` to the end of the log.
    async fn all(&mut self, from: u64) -> Vec<LogRecord> {
        self.page(from, usize::MAX).await.unwrap()
    }

    /// Stores `state` as the snapshot at position `at`. Snapshots and trims are idempotent, so an
    /// unknown outcome is resolved by retrying.
    async fn snapshot(&mut self, epoch: Epoch, at: u64, state: &[u8]) -> Result<(), LogError> {
        for _ in 0..TRIES {
            let snapshot =
                Snapshot { position: LogPosition(at), state: Bytes::copy_from_slice(state) };
            match self.log.write_snapshot(epoch, snapshot).await {
                Err(LogError::Unavailable(_) | LogError::Indeterminate(_)) => {}
                result => return result,
            }
        }
        panic!("the snapshot never completed");
    }

    /// Returns the position and the state of the newest snapshot.
    async fn newest(&mut self) -> Option<(u64, Bytes)> {
        for _ in 0..TRIES {
            match self.log.read_snapshot().await {
                Err(LogError::Unavailable(_)) => {}
                result => {
                    return result.unwrap().map(|snapshot| (snapshot.position.0, snapshot.state));
                }
            }
        }
        panic!("the snapshot cannot be read");
    }

    /// Removes the entries up to and including position `up_to`.
    async fn trim(&mut self, epoch: Epoch, up_to: u64) -> Result<(), LogError> {
        for _ in 0..TRIES {
            match self.log.trim(epoch, LogPosition(up_to)).await {
                Err(LogError::Unavailable(_) | LogError::Indeterminate(_)) => {}
                result => return result,
            }
        }
        panic!("the trim never completed");
    }
}

/// Returns entry contents that are different for each number.
fn text(number: u64) -> Vec<u8> {
    format!("entry {number}").into_bytes()
}

/// Asserts that a call failed with a conflict, and reported `next` as the log's next position.
#[track_caller]
fn assert_next<T: std::fmt::Debug>(result: Result<T, LogError>, next: u64) {
    assert!(
        matches!(result, Err(LogError::Conflict { next: reported, .. }) if reported.0 == next),
        "expected a conflict at {next}, found {result:?}"
    );
}

/// Asserts that a call was rejected because the owner with epoch `by` has taken over.
#[track_caller]
fn assert_fenced<T: std::fmt::Debug>(result: Result<T, LogError>, by: Epoch) {
    assert!(
        matches!(result, Err(LogError::Fenced { current }) if current == by),
        "expected to be fenced by {by}, found {result:?}"
    );
}

/// Entries are numbered from 1 without gaps, and are read back as they were appended.
async fn positions_are_dense(suite: Suite<'_>) {
    let mut log = suite.client();
    let opened = log.open("first").await;
    assert_eq!(opened.last, LogPosition(0), "an empty log ends at 0");
    assert!(opened.epoch > Epoch(0), "epochs begin at 1");
    assert!(log.all(1).await.is_empty());

    for at in 1..=20 {
        assert_eq!(log.put(at, opened.epoch, &text(at)).await.unwrap(), LogPosition(at));
    }

    let records = log.all(1).await;
    assert_eq!(
        records.iter().map(|record| record.position.0).collect::<Vec<_>>(),
        (1..=20).collect::<Vec<_>>()
    );
    for record in records {
        assert_eq!((record.entry.to_vec(), record.epoch), (text(record.position.0), opened.epoch));
    }
}

/// An append succeeds only directly after the last entry.
async fn a_conflict_reports_the_next_position(suite: Suite<'_>) {
    let mut log = suite.client();
    let epoch = log.open("first").await.epoch;
    assert_next(log.put(0, epoch, b"before the first").await, 1);
    assert_next(log.put(2, epoch, b"would leave a hole").await, 1);

    log.put(1, epoch, b"one").await.unwrap();
    assert_next(log.put(1, epoch, b"another").await, 2);
    assert_next(log.put(3, epoch, b"would leave a hole").await, 2);
    assert_eq!(log.all(1).await.len(), 1, "a conflict stores nothing");
}

/// After a takeover, the former owner can change nothing (rule "fencing").
async fn a_higher_epoch_fences_every_call(suite: Suite<'_>) {
    let mut log = suite.client();
    let first = log.open("first").await.epoch;
    log.put(1, first, b"one").await.unwrap();

    let second = suite.take_over(&mut log).await;
    assert!(second > first);
    assert_fenced(log.put(2, first, b"two").await, second);
    assert_fenced(log.put(1, first, b"fenced comes before a conflict").await, second);
    assert_fenced(log.snapshot(first, 1, b"state").await, second);
    log.snapshot(second, 1, b"state").await.unwrap();
    assert_fenced(log.trim(first, 1).await, second);

    drop(log);
    let mut log = suite.client();
    let third = log.open("third").await.epoch;
    assert!(third > second, "epochs survive a reopen");
    assert_fenced(log.put(2, second, b"two").await, third);
    log.put(2, third, b"two").await.unwrap();
    let epochs: Vec<Epoch> = log.all(1).await.iter().map(|record| record.epoch).collect();
    assert_eq!(epochs, [first, third], "an entry keeps its owner's epoch");
}

/// A read keeps roughly to its size limit, but always lets the reader advance.
async fn a_page_has_at_least_one_entry(suite: Suite<'_>) {
    let mut log = suite.client();
    let epoch = log.open("first").await.epoch;
    for at in 1..=10 {
        log.put(at, epoch, &[7; 100]).await.unwrap();
    }

    assert_eq!(log.page(1, 0).await.unwrap().len(), 1, "at least one");
    let mut from = 1;
    while from <= 10 {
        let page = log.page(from, 250).await.unwrap();
        assert!((1..=3).contains(&page.len()), "not many more than requested: {}", page.len());
        assert_eq!(page[0].position.0, from, "in order, without a gap");
        from += page.len() as u64;
    }

    assert!(log.all(11).await.is_empty(), "empty at the end");
    assert!(log.all(1_000).await.is_empty(), "and beyond it");
}

async fn entries_of_any_size_come_back(suite: Suite<'_>) {
    // The sizes lie around those at which engines split an entry into parts: 4,000 bytes for sled,
    // and 768 KiB for most servers.
    let sizes = [0, 1, 3_999, 4_000, 4_001, 8_000, 70_000, 2 << 20, 0];
    let bytes = |at: usize| -> Vec<u8> {
        (0..sizes[at]).map(|i| (i * 31 + at * 7 + i / 253) as u8).collect()
    };

    let mut log = suite.client();
    let epoch = log.open("first").await.epoch;
    for at in 0..sizes.len() {
        log.put(at as u64 + 1, epoch, &bytes(at)).await.unwrap();
    }

    for reopened in [false, true] {
        if reopened {
            drop(log);
            log = suite.client();
            assert_eq!(log.open("second").await.last.0, sizes.len() as u64);
        }
        for (at, record) in log.all(1).await.iter().enumerate() {
            assert!(record.entry == bytes(at), "entry {} of {} bytes differs", at + 1, sizes[at]);
        }
    }
}

/// The log keeps one snapshot. A new one must lie between the previous one and the log's end.
async fn a_snapshot_replaces_the_one_before(suite: Suite<'_>) {
    let mut log = suite.client();
    let epoch = log.open("first").await.epoch;
    assert_eq!(log.newest().await, None);
    log.snapshot(epoch, 0, b"of an empty log").await.unwrap();
    for at in 1..=3 {
        log.put(at, epoch, &text(at)).await.unwrap();
    }
    assert_next(log.snapshot(epoch, 4, b"beyond the end").await, 4);

    // At 5 MiB, the snapshot has several parts in every engine that splits values.
    let large: Vec<u8> = (0..5 << 20).map(|i: u32| (i % 251) as u8).collect();
    log.snapshot(epoch, 2, &large).await.unwrap();
    assert_eq!(log.newest().await, Some((2, Bytes::from(large))));

    // A snapshot may be replaced at its own position or a later one, but not at an earlier one.
    assert_next(log.snapshot(epoch, 1, b"going back").await, 4);
    log.snapshot(epoch, 2, b"").await.unwrap();
    assert_eq!(
        log.newest().await,
        Some((2, Bytes::new())),
        "the same position again, and an empty state"
    );
    log.snapshot(epoch, 3, b"three").await.unwrap();
    assert_eq!(log.newest().await, Some((3, Bytes::from_static(b"three"))));
    assert_eq!(log.all(1).await.len(), 3, "a snapshot alone trims nothing");
}

/// Only entries that a snapshot covers may be trimmed, because recovery needs all others.
async fn trimming_requires_a_snapshot(suite: Suite<'_>) {
    let mut log = suite.client();
    let epoch = log.open("first").await.epoch;
    for at in 1..=5 {
        log.put(at, epoch, &text(at)).await.unwrap();
    }

    // A trim fails without a snapshot, and beyond the snapshot.
    assert_next(log.trim(epoch, 1).await, 6);
    log.snapshot(epoch, 3, b"three").await.unwrap();
    assert_next(log.trim(epoch, 4).await, 6);
    log.trim(epoch, 2).await.unwrap();

    // Trimming entries that are already gone succeeds, so that a trim can be retried.
    log.trim(epoch, 2).await.unwrap();
    log.trim(epoch, 1).await.unwrap();

    // A read of trimmed entries fails, instead of skipping them.
    assert_next(log.page(2, 100).await, 6);
    assert_next(log.page(0, 100).await, 6);
    assert_eq!(
        log.all(3).await.iter().map(|record| record.position.0).collect::<Vec<_>>(),
        [3, 4, 5]
    );

    // The log must remember its end even when it has no entries left.
    log.snapshot(epoch, 5, b"five").await.unwrap();
    log.trim(epoch, 5).await.unwrap();
    assert!(log.all(6).await.is_empty());
    log.put(6, epoch, b"positions go on").await.unwrap();

    // Both the end and the trim survive a reopen.
    drop(log);
    let mut log = suite.client();
    assert_eq!(log.open("second").await.last, LogPosition(6));
    assert_next(log.page(5, 100).await, 7);
    assert_eq!(log.all(6).await.len(), 1);
}

async fn everything_survives_a_reopen(suite: Suite<'_>) {
    let mut id = None;
    let mut before = Epoch(0);

    // Each round checks what the previous round left. It then appends ten entries, and trims all
    // but the last five.
    for round in 0..6_u64 {
        let mut log = suite.client();
        let opened = log.open("again").await;
        assert!(opened.epoch > before);
        assert_eq!(
            id.get_or_insert(opened.log_id.clone()),
            &opened.log_id,
            "the log's ID never changes"
        );
        assert_eq!(opened.last.0, round * 10);
        assert_eq!(log.newest().await.map(|(at, _)| at), (round > 0).then(|| round * 10 - 5));
        let first = if round > 0 { round * 10 - 4 } else { 1 };
        for (at, record) in (first..).zip(log.all(first).await) {
            assert_eq!((record.position.0, record.entry.to_vec()), (at, text(at)));
        }

        before = opened.epoch;
        for at in round * 10 + 1..=round * 10 + 10 {
            log.put(at, opened.epoch, &text(at)).await.unwrap();
        }
        log.snapshot(opened.epoch, round * 10 + 5, &text(round)).await.unwrap();
        log.trim(opened.epoch, round * 10 + 5).await.unwrap();
    }
}

/// Tries to append at positions 1 to 40, and returns for each whether this writer won it.
async fn compete(client: &mut Client, writer_index: usize, epoch: Epoch) -> Vec<bool> {
    let mut won = Vec::new();
    for at in 1..=40 {
        let entry = format!("{writer_index} at {at}");
        match client.put(at, epoch, entry.as_bytes()).await {
            Ok(_) => won.push(true),
            Err(LogError::Conflict { next, .. }) if next.0 > at => won.push(false),
            other => panic!("{other:?}"),
        }
    }
    won
}

/// Two handles use the same epoch, as when a paused writer's request arrives concurrently with its
/// successor's.
async fn exactly_one_of_two_writers_wins(suite: Suite<'_>) {
    if !suite.storage.shared() {
        return; // With such storage, a second handle cannot be opened at all.
    }
    let mut clients = [suite.client(), suite.client()];
    clients[0].open("left").await;
    let epoch = clients[1].open("right").await.epoch;
    let mut outcomes: Vec<Vec<bool>> = Vec::new();

    // An engine with connections needs a multi-threaded runtime, because its connections belong to
    // the runtime that opened them.
    let runtime = &tokio::runtime::Handle::current();
    std::thread::scope(|scope| {
        let writers: Vec<_> = clients
            .iter_mut()
            .enumerate()
            .map(|(writer_index, client)| {
                scope.spawn(move || runtime.block_on(compete(client, writer_index, epoch)))
            })
            .collect();
        outcomes.extend(writers.into_iter().map(|writer| writer.join().unwrap()));
    });

    // Each position holds the entry of the one writer that was told of its success.
    let records = clients[0].all(1).await;
    assert_eq!(records.len(), 40);
    for (i, record) in records.iter().enumerate() {
        assert_ne!(
            outcomes[0][i], outcomes[1][i],
            "{} was won by both writers or by neither",
            record.position
        );
        let winner = if outcomes[0][i] { 0 } else { 1 };
        assert_eq!(record.entry, format!("{winner} at {}", i + 1).as_bytes());
    }
}

/// An append that the network delays races with its own retry, and only one of them is stored.
async fn a_late_append_is_stored_at_most_once(suite: Suite<'_>) {
    let mut log = suite.client();
    let epoch = log.open("first").await.epoch;
    for at in 1..=10 {
        log.log.set_faults(FaultRates::ALL_LATE);
        let result = log.log.append(LogPosition(at), epoch, text(at).into()).await;
        assert!(matches!(result, Err(LogError::Indeterminate(_))), "{result:?}");
        log.log.set_faults(FaultRates::NONE);

        // At even positions, the delayed append is delivered before the retry. At odd positions,
        // the retry goes first.
        if at % 2 == 0 {
            assert!(log.log.deliver_late().await.unwrap() <= 1);
        }
        let in_doubt = true;
        log.resolve(at, epoch, &text(at), in_doubt).await.unwrap();
        assert_eq!(log.log.deliver_late().await.unwrap(), 0, "the entry is already stored");
    }
    assert_eq!(log.all(1).await.len(), 10);
}

/// An append that the network delays until after a takeover is fenced.
async fn a_late_append_fails_after_a_takeover(suite: Suite<'_>) {
    let mut log = suite.client();
    let first = log.open("first").await.epoch;
    log.log.set_faults(FaultRates::ALL_LATE);
    let result = log.log.append(LogPosition(1), first, Bytes::from_static(b"late")).await;
    assert!(matches!(result, Err(LogError::Indeterminate(_))), "{result:?}");
    log.log.set_faults(FaultRates::NONE);

    // The position is still free when the append arrives, so only its epoch can stop it.
    let second = suite.take_over(&mut log).await;
    assert_eq!(log.log.deliver_late().await.unwrap(), 0);
    assert!(log.all(1).await.is_empty(), "a fenced owner stores nothing");
    log.put(1, second, b"the successor's").await.unwrap();
}

/// A log that is restored into empty storage keeps its ID, its position and its epoch.
async fn a_restored_log_continues_above_its_epoch(suite: Suite<'_>) {
    let mut log = suite.client();
    let snapshot = Snapshot { position: LogPosition(40), state: "forty".into() };
    assert_eq!(log.log.inspect().await.unwrap(), None);

    // The same restore may be repeated, but a different log must not overwrite it.
    for _ in 0..2 {
        log.log.restore("moved", Epoch(7), snapshot.clone()).await.unwrap();
    }
    assert!(matches!(
        log.log.restore("another", Epoch(7), snapshot.clone()).await,
        Err(LogError::Unusable(_))
    ));

    drop(log);
    let mut log = suite.client();
    let restored = Opened { epoch: Epoch(7), log_id: "moved".into(), last: LogPosition(40) };
    assert_eq!(
        log.log.inspect().await.unwrap(),
        Some(restored),
        "inspecting does not take over the log"
    );
    assert_eq!(log.newest().await, Some((40, "forty".into())));

    // The next owner's epoch must exceed those of all owners before the move.
    let epoch = log.open("first").await.epoch;
    assert!(epoch > Epoch(7));
    log.put(41, epoch, b"next").await.unwrap();
    assert!(
        matches!(log.log.restore("moved", Epoch(7), snapshot).await, Err(LogError::Unusable(_))),
        "it would lose an entry"
    );
}
