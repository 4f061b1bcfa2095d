//! Snapshot isolation, said in the slowest way: the log's commits in their order are the truth, and every client has seen one moment of it.

use super::client::{ACCOUNTS, Attempt, Place, Step};
use std::collections::BTreeMap;
use untorn::applier::local::TransactionOutcome;
use untorn::coordinator::{Entry, Item, LocalItem, LocalSettings};
use untorn::record::{HybridTime, LogPosition};
use untorn::txn_log::{MemoryLog, TransactionLog};

/// When each transaction committed, by the time and node of its id.
pub(super) type Commits = BTreeMap<(u64, u64), HybridTime>;
type Judged = Result<(), String>;

pub(super) async fn commits(mut log: MemoryLog) -> Commits {
    let (mut commits, mut from) = (Commits::new(), LogPosition(1));
    loop {
        let records = log.read(from, 1 << 20).await.unwrap();
        let Some(last) = records.last() else { return commits };
        from = last.position.next();
        for item in records.iter().flat_map(|record| Entry::decode(&record.entry).unwrap().items) {
            if let Item::Local(LocalItem::Committed { transaction, time, .. }) = item {
                commits.insert((transaction.time.to_u64(), transaction.node.0), time);
            }
        }
    }
}

fn parts(id: &str) -> (u64, u64) {
    let mut numbers = id.split('-').map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}

fn id_of(attempt: &Attempt) -> Option<(u64, u64)> {
    attempt.id.as_ref().map(|(id, ..)| parts(id))
}

struct Truth<'a> {
    history: &'a [Attempt],
    commits: &'a Commits,
    /// Every committed write.
    versions: BTreeMap<Place, BTreeMap<HybridTime, Option<String>>>,
}

pub(super) fn judge(history: &[Attempt], commits: &Commits, settings: &LocalSettings) -> Judged {
    let mut truth = Truth { history, commits, versions: BTreeMap::new() };
    for attempt in history {
        for (at, value) in truth.committed(attempt).map(|_| attempt.writes()).unwrap_or_default() {
            let time = truth.committed(attempt).unwrap();
            truth.versions.entry(at).or_default().insert(time, value);
        }
    }
    for attempt in history {
        let judged = truth.reads(attempt).and(truth.writes(attempt, settings)).and(truth.answers(attempt, settings));
        judged.map_err(|broken| {
            format!("{broken}; in {:?} at snapshot {}", attempt.id.as_ref().map(|id| &id.0), attempt.snapshot)
        })?;
    }
    truth.ids_rise()
}

impl Truth<'_> {
    fn committed(&self, attempt: &Attempt) -> Option<HybridTime> {
        self.commits.get(&id_of(attempt)?).copied()
    }

    /// Its snapshot, with its own writes on top.
    fn reads(&self, attempt: &Attempt) -> Judged {
        let shown = |versions: &BTreeMap<HybridTime, Option<String>>| {
            versions.range(..=attempt.snapshot).next_back()?.1.clone()
        };
        let mut rows: BTreeMap<Place, String> =
            self.versions.iter().filter_map(|(at, versions)| Some((*at, shown(versions)?))).collect();
        let sum: i64 =
            rows.iter().filter(|(at, _)| at.0 == ACCOUNTS).map(|(_, balance)| balance.parse::<i64>().unwrap()).sum();
        if sum != 0 {
            return Err(format!("the accounts add up to {sum}"));
        }
        for step in &attempt.steps {
            match step {
                Step::Read(at, seen) if seen.as_ref() != rows.get(at) => {
                    return Err(format!("{at:?} is {:?}, and read as {seen:?}", rows.get(at)));
                }
                Step::Scanned(table, seen) => {
                    let rows: Vec<_> =
                        rows.iter().filter(|(at, _)| at.0 == *table).map(|(at, value)| (at.1, value.clone())).collect();
                    if rows != *seen {
                        return Err(format!("table {table} is {rows:?}, and read as {seen:?}"));
                    }
                }
                Step::Wrote(at, Some(value)) => drop(rows.insert(*at, value.clone())),
                Step::Wrote(at, None) => drop(rows.remove(at)),
                Step::Read(..) | Step::Lost(..) => {}
            }
        }
        Ok(())
    }

    /// The first writer wins, and only a writer that the snapshot does not show.
    fn writes(&self, attempt: &Attempt, settings: &LocalSettings) -> Judged {
        if let Some(Step::Lost(at, Some(winner))) = attempt.steps.last() {
            let winner =
                self.history.iter().find(|other| id_of(other) == Some(parts(winner))).ok_or("the winner is nobody")?;
            if self.committed(winner).is_some_and(|time| time <= attempt.snapshot) {
                return Err(format!("it was cancelled for a write of {at:?} that its snapshot shows"));
            }
        }
        let Some(time) = self.committed(attempt) else { return Ok(()) };
        if attempt.committing.is_none_or(|sent| sent - attempt.begun > settings.max_transaction_duration) {
            return Err("it committed without being asked to, or after its duration".into());
        }
        let is_lost = |at: &Place| self.versions[at].range(attempt.snapshot.next()..time).next().is_some();
        attempt
            .writes()
            .into_keys()
            .find(is_lost)
            .map_or(Ok(()), |at| Err(format!("it overwrote a write of {at:?} that it had not seen")))
    }

    /// What it was told is true, and whoever begins after that at the same leader or a later one sees it.
    fn answers(&self, attempt: &Attempt, settings: &LocalSettings) -> Judged {
        let committed = self.committed(attempt);
        for (told, when) in &attempt.told {
            let is_true = match told {
                TransactionOutcome::Committed(time) => committed == Some(*time),
                TransactionOutcome::Aborted => committed.is_none(),
                TransactionOutcome::Open => false,
                // A new leader's times begin some seconds ahead.
                TransactionOutcome::TooLongAgo => {
                    *when - attempt.begun >= settings.max_transaction_duration || self.has_new_leader(attempt)
                }
            };
            if !is_true {
                return Err(format!("it was told {told:?}, and committed at {committed:?}"));
            }
            let node = id_of(attempt).map(|id| id.1);
            let misses = |later: &&Attempt| {
                later.begun > *when && id_of(later).map(|id| id.1) >= node && Some(later.snapshot) < committed
            };
            if matches!(told, TransactionOutcome::Committed(_)) && self.history.iter().any(|later| misses(&later)) {
                return Err("a later snapshot does not show it".into());
            }
        }
        Ok(())
    }

    fn has_new_leader(&self, attempt: &Attempt) -> bool {
        self.history.iter().any(|other| id_of(other).map(|id| id.1) > id_of(attempt).map(|id| id.1))
    }

    fn ids_rise(&self) -> Judged {
        let ids: Vec<_> = self
            .history
            .iter()
            .filter_map(|attempt| attempt.id.as_ref())
            .map(|(id, asked, given)| (parts(id), *asked, *given))
            .collect();
        for (earlier, _, given) in &ids {
            if let Some((later, ..)) =
                ids.iter().find(|(later, asked, _)| asked > given && later.1 >= earlier.1 && later.0 <= earlier.0)
            {
                return Err(format!("the id {later:?} was given after {earlier:?}"));
            }
        }
        Ok(())
    }
}
