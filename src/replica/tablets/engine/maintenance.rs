//! Background maintenance: garbage-collecting versions that no reader can see, and reclaiming their
//! disk space. Once that is done, the tablet only checks periodically for more work.

use super::handle::Engine;
use super::worker::ReplyWhen;
use crate::limits::{CLEANUP_INTERVAL, RECLAIM_INTERVAL};
use crate::store::Store;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause after each sweep step, as a multiple of the step's duration, so that the storage is
/// mostly free for other work.
const PAUSE_FACTOR: u32 = 4;

impl<S: Store> Engine<S> {
    /// Runs maintenance for as long as the future is polled, until the storage fails.
    pub(super) async fn run_maintenance(&self) {
        let mut safe = None;
        let mut safe_changed_at = Instant::now();
        let mut last_tick = Instant::now();
        let mut last_reclaim = Instant::now();
        loop {
            let started_at = Instant::now();
            // The safe time may stand still while the sources are idle. The collector adds the time
            // since its last change, so that old versions still expire.
            let idle = safe_changed_at.elapsed();
            let is_tick_due = last_tick.elapsed() >= CLEANUP_INTERVAL;
            if is_tick_due {
                last_tick = started_at;
            }

            // Each step is an ordinary call on the write worker, so other calls run between steps.
            let swept = self
                .call(ReplyWhen::Now, move |state| {
                    if is_tick_due {
                        state.tick()?;
                    }
                    // A safe time that has arrived since the last step includes the idle time.
                    let idle = if state.gc.safe() == safe { idle } else { Duration::ZERO };
                    let has_more_garbage = state.collector().collect_more(idle)?;
                    let has_more_cleanup = state.cleanup_step()?;
                    Ok((has_more_garbage || has_more_cleanup, state.gc.safe()))
                })
                .await;
            // Storage failures are reported to the callers of regular requests.
            let Ok((has_more, new_safe)) = swept else { return std::future::pending().await };
            if safe != new_safe {
                safe = new_safe;
                safe_changed_at = started_at;
            }
            if has_more {
                sleep((started_at.elapsed() * PAUSE_FACTOR).max(Duration::from_millis(1))).await;
                continue;
            }

            // Reclaiming may take seconds, so it runs on the maintenance worker.
            if last_reclaim.elapsed() >= RECLAIM_INTERVAL {
                let store = self.shared.store.clone();
                if self.queue.maintain(move || Ok(store.reclaim_space()?)).await.is_err() {
                    return std::future::pending().await;
                }
                last_reclaim = Instant::now();
            }
            sleep(CLEANUP_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::crash_tests::{S1, TABLE, batch};
    use super::super::{TabletOptions, start};
    use super::*;
    use crate::keys;
    use crate::memory::MemoryStore;
    use crate::store::{Read, Space};
    use tokio::task::JoinSet;
    use untorn_api::tablet::{ApplyBatch, ReadRequest, TabletError, TabletLeader};
    use untorn_core::coordinator::{Decided, ReadPoint, Work};
    use untorn_core::record::{
        BranchId, Cell, Epoch, HybridTime, Key, LogPosition, OpId, ReplicaTabletId, Row,
        TransactionId, Write, WriteOp,
    };

    const KEEP: Duration = Duration::from_secs(600);
    const ROWS: u64 = 10;
    const UPDATES: u64 = 30;

    async fn running(store: &MemoryStore, tasks: &mut JoinSet<()>) -> Engine<MemoryStore> {
        tasks.abort_all();
        while tasks.join_next().await.is_some() {}
        let options = TabletOptions { keep_age: Some(KEEP), ..TabletOptions::default() };
        let (mut engines, workers) =
            start(vec![("r1".to_owned(), store.clone())], options).unwrap();
        for worker in workers {
            tasks.spawn(worker.into_task());
        }
        let tablet = engines.pop().unwrap();
        tablet.announce("log", ReplicaTabletId(1), Epoch(1)).await.unwrap();
        tablet
    }

    fn spawn_maintenance(tablet: &Engine<MemoryStore>, tasks: &mut JoinSet<()>) {
        let tablet = tablet.clone();
        tasks.spawn(async move { tablet.run_background_work().await });
    }

    fn time(number: u64) -> HybridTime {
        HybridTime::from_micros(1_000_000_000 + number * 1_000_000)
    }

    /// Writes every row, one second after the previous transaction.
    async fn update(tablet: &Engine<MemoryStore>, number: u64) {
        let write = |key: u64| {
            let cells =
                vec![Cell::Text(key.to_string().into()), Cell::Text(number.to_string().into())];
            let op = WriteOp::Put {
                row: Row { schema_version: 1, cells }.into(),
                fill_from: None,
                is_insert: false,
            };
            Write {
                at: OpId::new(number, key),
                table: TABLE,
                key: Key::from_columns([key.to_string().as_bytes()]),
                op,
            }
        };
        let writes = (0..ROWS).map(write).collect();
        tablet.write_provisional(batch(S1, number, writes, None)).await.unwrap();
        let branches = vec![BranchId { stream: S1, opened: OpId::new(number, 0) }];
        let transaction = TransactionId(number);
        let tablets = vec![ReplicaTabletId(1)];
        let work = Work::Commit { transaction, time: time(number), branches, tablets };
        let position = LogPosition(number);
        let follows = LogPosition(number - 1);
        let safe = Some(ReadPoint { position, time: time(number) });
        let work = vec![Decided { position, work }];
        tablet
            .apply(ApplyBatch {
                owner: Epoch(1),
                follows,
                through: position,
                safe,
                one_writer: true,
                is_held: false,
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
        let request = ReadRequest {
            table: TABLE,
            at,
            key: None,
            after: None,
            history: false,
            max_bytes: usize::MAX,
        };
        tablet.read(request).await.map(|page| page.rows.len())
    }

    #[tokio::test(start_paused = true)]
    async fn expired_versions_are_collected_without_writes() {
        let store = MemoryStore::default();
        let mut tasks = JoinSet::new();
        let tablet = running(&store, &mut tasks).await;
        spawn_maintenance(&tablet, &mut tasks);
        for number in 1..=UPDATES {
            update(&tablet, number).await;
        }
        sleep(KEEP / 2).await;
        assert_eq!(
            (versions(&store), read(&tablet, time(1)).await.unwrap()),
            (ROWS * UPDATES, ROWS as usize)
        );
        sleep(KEEP).await;
        assert_eq!(
            (versions(&store), read(&tablet, time(UPDATES)).await.unwrap()),
            (ROWS, ROWS as usize)
        );
        assert!(matches!(read(&tablet, time(1)).await, Err(TabletError::TooOld { .. })));
        let more = |tablet: Engine<MemoryStore>| async move {
            tablet
                .call(ReplyWhen::Now, |state| state.collector().collect_more(2 * KEEP))
                .await
                .unwrap()
        };
        assert!(!more(tablet.clone()).await, "it is done");
        drop(tablet);
        let tablet = running(&store, &mut tasks).await;
        assert!(!more(tablet).await, "also after a start");
    }

    #[tokio::test(start_paused = true)]
    async fn the_idle_time_before_a_new_safe_time_does_not_shorten_the_retention() {
        let mut tasks = JoinSet::new();
        let tablet = running(&MemoryStore::default(), &mut tasks).await;
        spawn_maintenance(&tablet, &mut tasks);
        update(&tablet, 1).await;
        sleep(KEEP - Duration::from_secs(10)).await;
        for number in 2..=UPDATES {
            update(&tablet, number).await;
        }
        sleep(5 * CLEANUP_INTERVAL).await;
        assert_eq!(read(&tablet, time(2)).await, Ok(ROWS as usize));
    }

    #[tokio::test(start_paused = true)]
    async fn an_interrupted_sweep_resumes_after_a_restart() {
        let store = MemoryStore::default();
        let mut tasks = JoinSet::new();
        let tablet = running(&store, &mut tasks).await;
        for number in 1..=UPDATES {
            update(&tablet, number).await;
        }
        drop(tablet);
        let tablet = running(&store, &mut tasks).await;
        spawn_maintenance(&tablet, &mut tasks);
        // A starting owner sends its current position.
        let follows = LogPosition(UPDATES);
        let through = LogPosition(UPDATES + 1);
        let safe = Some(ReadPoint { position: through, time: time(UPDATES) });
        let work = Vec::new();
        tablet
            .apply(ApplyBatch {
                owner: Epoch(1),
                follows,
                through,
                safe,
                one_writer: true,
                is_held: false,
                awaited: Vec::new(),
                work,
            })
            .await
            .unwrap();
        sleep(2 * KEEP).await;
        assert_eq!(versions(&store), ROWS);
    }
}
