//! What a tablet does while nobody asks for anything: it drops what no reader can see any more, and has the storage give back
//! the room. Once that is done, it only looks from time to time whether there is more.

use super::handle::Engine;
use super::worker::AnswerWhen;
use crate::limits::{ROOM_LOOK_EVERY, TIDY_LOOK_EVERY};
use crate::tablet::store::Store;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the sweep rests after each step, in times of what that took: others have the storage most of the time.
const RESTS: u32 = 4;

impl<S: Store> Engine<S> {
    /// Tidies up for as long as it is polled, until the storage fails.
    pub(super) async fn tidy_up(&self) {
        let (mut safe, mut told) = (None, Instant::now());
        let (mut looked, mut room_looked) = (Instant::now(), Instant::now());
        loop {
            let (begun, idle) = (Instant::now(), told.elapsed());
            let looks = looked.elapsed() >= TIDY_LOOK_EVERY;
            if looks {
                looked = begun;
            }
            let swept = self
                .call(AnswerWhen::Now, move |state| {
                    if looks {
                        state.look_around()?;
                    }
                    Ok((state.collector().collect_more(idle)? | state.keep_up()?, state.collection.safe()))
                })
                .await;
            // Who asks for something hears what is wrong with the storage.
            let Ok((is_more, now_safe)) = swept else { return std::future::pending().await };
            if safe != now_safe {
                (safe, told) = (now_safe, begun);
            }
            if is_more {
                sleep((begun.elapsed() * RESTS).max(Duration::from_millis(1))).await;
                continue;
            }
            if room_looked.elapsed() >= ROOM_LOOK_EVERY {
                let store = self.shared.store.clone();
                if self.queue.tidy(move || Ok(store.give_room_back()?)).await.is_err() {
                    return std::future::pending().await;
                }
                room_looked = Instant::now();
            }
            sleep(TIDY_LOOK_EVERY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::crash_tests::{S1, TABLE, batch};
    use super::super::{TabletOptions, start};
    use super::*;
    use crate::coordinator::{Decided, ReadPoint, Work};
    use crate::record::{
        BranchId, Cell, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row, TransactionId, Write, WriteOp,
    };
    use crate::tablet::keys;
    use crate::tablet::memory::MemoryStore;
    use crate::tablet::store::{Read, Space};
    use crate::tablet::{ApplyBatch, ReadRequest, TabletError, TabletLeader};
    use tokio::task::JoinSet;

    const KEEP: Duration = Duration::from_secs(600);
    const ROWS: u64 = 10;
    const UPDATES: u64 = 30;

    async fn running(store: &MemoryStore, tasks: &mut JoinSet<()>) -> Engine<MemoryStore> {
        tasks.abort_all();
        while tasks.join_next().await.is_some() {}
        let options = TabletOptions { keep_age: Some(KEEP), ..TabletOptions::default() };
        let (mut engines, workers) = start(vec![("r1".to_owned(), store.clone())], options).unwrap();
        workers.into_iter().for_each(|worker| drop(tasks.spawn(worker.into_task())));
        let tablet = engines.pop().unwrap();
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        tablet
    }

    fn tidies(tablet: &Engine<MemoryStore>, tasks: &mut JoinSet<()>) {
        let tablet = tablet.clone();
        tasks.spawn(async move { tablet.work_ahead().await });
    }

    fn time(number: u64) -> HybridTime {
        HybridTime::from_micros(1_000_000_000 + number * 1_000_000)
    }

    /// Writes every row, one second after the transaction before.
    async fn update(tablet: &Engine<MemoryStore>, number: u64) {
        let write = |key: u64| {
            let cells = vec![Cell::Text(key.to_string().into()), Cell::Text(number.to_string().into())];
            let op = WriteOp::Put { row: Row { schema_version: 1, cells }, fill_from: None, is_insert: false };
            Write { at: OpId::new(number, key), table: TABLE, key: Key::from_columns([key.to_string().as_bytes()]), op }
        };
        let writes = (0..ROWS).map(write).collect();
        tablet.write_provisional(batch(S1, number, writes, None)).await.unwrap();
        let branches = vec![BranchId { stream: S1, opened: OpId::new(number, 0) }];
        let (transaction, tablets) = (TransactionId(number), vec![ReplicaTabletId(1)]);
        let work = Work::Commit { transaction, time: time(number), branches, tablets };
        let (position, follows) = (LogPosition(number), LogPosition(number - 1));
        let safe = Some(ReadPoint { position, time: time(number) });
        let work = vec![Decided { position, work }];
        tablet
            .apply(ApplyBatch {
                owner: Epoch(1),
                follows,
                through: position,
                safe,
                one_writer: true,
                awaited: Vec::new(),
                work,
            })
            .await
            .unwrap();
    }

    fn versions(store: &MemoryStore) -> u64 {
        let (from, below) = keys::table_versions(TABLE);
        store.scan(Space::Versions, &from, &below).count() as u64
    }

    async fn read(tablet: &Engine<MemoryStore>, at: HybridTime) -> Result<usize, TabletError> {
        let at = ReadPoint { position: LogPosition(UPDATES), time: at };
        let request = ReadRequest { table: TABLE, at, key: None, after: None, history: false, max_bytes: usize::MAX };
        tablet.read(request).await.map(|page| page.rows.len())
    }

    #[tokio::test(start_paused = true)]
    async fn old_versions_go_although_nothing_is_written_once_nobody_may_read_them() {
        let (store, mut tasks) = (MemoryStore::default(), JoinSet::new());
        let tablet = running(&store, &mut tasks).await;
        tidies(&tablet, &mut tasks);
        for number in 1..=UPDATES {
            update(&tablet, number).await;
        }
        sleep(KEEP / 2).await;
        assert_eq!((versions(&store), read(&tablet, time(1)).await.unwrap()), (ROWS * UPDATES, ROWS as usize));
        sleep(KEEP).await;
        assert_eq!((versions(&store), read(&tablet, time(UPDATES)).await.unwrap()), (ROWS, ROWS as usize));
        assert!(matches!(read(&tablet, time(1)).await, Err(TabletError::TooOld { .. })));
        let more = |tablet: Engine<MemoryStore>| async move {
            tablet.call(AnswerWhen::Now, |state| state.collector().collect_more(2 * KEEP)).await.unwrap()
        };
        assert!(!more(tablet.clone()).await, "it is done");
        drop(tablet);
        let tablet = running(&store, &mut tasks).await;
        assert!(!more(tablet).await, "also after a start");
    }

    #[tokio::test(start_paused = true)]
    async fn a_sweep_that_was_cut_off_goes_on_after_a_start() {
        let (store, mut tasks) = (MemoryStore::default(), JoinSet::new());
        let tablet = running(&store, &mut tasks).await;
        for number in 1..=UPDATES {
            update(&tablet, number).await;
        }
        drop(tablet);
        let tablet = running(&store, &mut tasks).await;
        tidies(&tablet, &mut tasks);
        // An owner that starts says how far it is.
        let (follows, through) = (LogPosition(UPDATES), LogPosition(UPDATES + 1));
        let safe = Some(ReadPoint { position: through, time: time(UPDATES) });
        let work = Vec::new();
        tablet
            .apply(ApplyBatch { owner: Epoch(1), follows, through, safe, one_writer: true, awaited: Vec::new(), work })
            .await
            .unwrap();
        sleep(2 * KEEP).await;
        assert_eq!(versions(&store), ROWS);
    }
}
