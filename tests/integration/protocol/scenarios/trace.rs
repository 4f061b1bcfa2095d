//! Formats the lines of a trace, with names instead of IDs.

use std::collections::BTreeMap;
use untorn_core::coordinator::{
    CdcItem, Coordinator, CopyState, Entry, Item, Missing, Outcome, Output, ReadPoint, State,
    TableItem, TableSwitch, Transaction, TransactionStatus, Work,
};
use untorn_core::record::{
    BranchId, HybridTime, OpId, SourceTabletId, SourceTransactionId, TransactionId,
};

/// The state that the trace printed last, so that only changes are printed.
#[derive(Default)]
pub struct Printer {
    /// The transactions' names, which are still needed once the coordinator has forgotten them.
    names: BTreeMap<TransactionId, String>,
    /// Each transaction's status as it was last printed.
    transactions: BTreeMap<TransactionId, String>,
    /// The last line about read points.
    read: String,
}

pub fn source_name(source: &SourceTransactionId) -> String {
    source.to_string()
}

/// Formats a hybrid time as scripts write it: microseconds, plus the logical counter if it is not
/// zero.
pub fn time(time: HybridTime) -> String {
    match (time == HybridTime::MAX, time.logical()) {
        (true, _) => "the end of time".into(),
        (_, 0) => time.micros().to_string(),
        (_, 4095) => format!("just below {}", time.micros() + 1),
        (_, logical) => format!("{}+{logical}", time.micros()),
    }
}

/// Formats a position as scripts write it.
pub fn at(at: OpId) -> String {
    if at.index == 0 { at.term.to_string() } else { at.to_string() }
}

fn branches(state: &State, branches: &[BranchId]) -> String {
    let named = branches
        .iter()
        .map(|branch| format!("{}@{}", state.stream_name(branch.stream), at(branch.opened)));
    named.collect::<Vec<_>>().join(" ")
}

fn positions(state: &State, positions: &[(SourceTabletId, OpId)]) -> String {
    let named = positions
        .iter()
        .map(|(stream, position)| format!("{}={}", state.stream_name(*stream), at(*position)));
    named.collect::<Vec<_>>().join(" ")
}

fn list<T: ToString>(all: impl IntoIterator<Item = T>) -> String {
    all.into_iter().map(|one| one.to_string()).collect::<Vec<_>>().join(" ")
}

/// Lists the servers by name, or returns "every server" if `of` contains all of them.
fn servers(state: &State, of: &[SourceTabletId]) -> String {
    match state
        .commits
        .streams
        .iter()
        .filter(|stream| !stream.left)
        .all(|stream| of.contains(&stream.stream))
    {
        true => "every server".into(),
        false => list(of.iter().map(|stream| state.stream_name(*stream))),
    }
}

/// Formats a coordinator output as one line.
pub fn output(state: &State, tablets: &[String], output: &Output) -> String {
    match output {
        Output::Apply { tablet, decided } => {
            let tablet = &tablets[tablet.0 as usize];
            let position = decided.position;
            match &decided.work {
                Work::Commit { transaction, time: at, branches: parts, tablets: all } => {
                    let mut all_singles =
                        state.commits.transactions.iter().flat_map(|t| t.singles());
                    let name = all_singles
                        .find(|t| t.id == *transaction)
                        .map(|t| t.source.to_string())
                        .unwrap_or_default();
                    let parts = branches(state, parts);
                    let at = time(*at);
                    format!(
                        "{tablet}: commit {name} at {at}, {position}, of {parts} ({} tablets)",
                        all.len()
                    )
                }
                Work::Discard { branches: parts } => {
                    format!("{tablet}: discard {}, {position}", branches(state, parts))
                }
                Work::Alter(alterations) => format!("{tablet}: alter: {alterations:?}, {position}"),
                Work::Hold(change) => format!("{tablet}: hold: {change:?}, {position}"),
                Work::Local(item) => format!("{tablet}: {item:?}, {position}"),
                Work::Left { stream, retained } => {
                    let exceptions = if retained.is_empty() {
                        String::new()
                    } else {
                        format!(" but {}", branches(state, retained))
                    };
                    format!(
                        "{tablet}: throw away all of {}{exceptions}, {position}",
                        state.stream_name(*stream)
                    )
                }
                Work::TableSwitch { stream, table, switch } => {
                    let part = format!("{table} of {}", state.stream_name(*stream));
                    match switch {
                        TableSwitch::Started { base } => {
                            format!(
                                "{tablet}: a copy of {part} begins at {}, {position}",
                                time(*base)
                            )
                        }
                        TableSwitch::Visible { base, time: from } => {
                            format!(
                                "{tablet}: show {part} as of {} from {}, {position}",
                                time(*base),
                                time(*from)
                            )
                        }
                        TableSwitch::Sent { .. } => unreachable!("only the leader's task adds it"),
                        TableSwitch::Hidden { time: from } => {
                            format!("{tablet}: hide {part} from {}, {position}", time(*from))
                        }
                    }
                }
            }
        }
        Output::TakeRound { begun_after, streams } => {
            format!("ask {} how far it is (begun after {begun_after})", servers(state, streams))
        }
        Output::TakeFence { streams } => {
            format!("ask {} for the start fence", servers(state, streams))
        }
        Output::CheckPrepared { stream, transactions } => {
            format!(
                "ask {} whether it still has prepared: {}",
                state.stream_name(*stream),
                list(transactions)
            )
        }
        Output::CheckRunning { stream, transactions } => {
            format!(
                "ask {} whether it still runs: {}",
                state.stream_name(*stream),
                list(transactions)
            )
        }
        Output::Nudge { stream } => format!("nudge {}", state.stream_name(*stream)),
    }
}

fn cdc(state: &State, item: &CdcItem) -> String {
    match item {
        CdcItem::Doubted { streams } => {
            format!("{} streams are to confirm their history", streams.len())
        }
        CdcItem::Confirmed { stream } => {
            format!("{} confirms its history", state.stream_name(*stream))
        }
        CdcItem::GenerationBegun { .. } => "a generation begins".into(),
        CdcItem::Subscribed { since } => format!("whole above {}", time(*since)),
        CdcItem::CopyNamed { time: at, .. } => format!("the copy is of {}", time(*at)),
        CdcItem::Columns { table, version, .. } => {
            format!("{table} has the columns of version {version}")
        }
        CdcItem::CopyListed { stream } => {
            format!("{} has listed its tables", state.stream_name(*stream))
        }
        CdcItem::CopyShown { time: from } => format!("SHOW the copy from {}", time(*from)),
        CdcItem::WriteLost => "a write is lost".into(),
        CdcItem::Adopted { name, adoption } => format!("{name} is adopted by {}", adoption.root),
        CdcItem::Retired { stream, .. } => format!("{} is retired", state.stream_name(*stream)),
        CdcItem::Disputed(dispute) => format!("{} is disputed", dispute.transaction),
        CdcItem::GivenUp { transaction } => format!("{transaction} is given up"),
    }
}

/// Formats the read points that are available to readers.
pub fn read(machine: &Coordinator) -> String {
    let latest =
        machine.latest().map_or_else(|| "not ready".into(), |point| point.position.to_string());
    format!("read: latest {latest}, {}", safe(machine))
}

/// Describes which stream's rows of `table` a reader at time `at` would miss.
pub fn missed(machine: &Coordinator, table: &str, at: HybridTime) -> String {
    let missed = machine.state().absent(table, at).map_or_else(
        || "misses nothing".into(),
        |(record, absence)| {
            format!(
                "misses {} from {} until {}",
                record.name,
                time(absence.from),
                time(absence.until)
            )
        },
    );
    format!("{table} at {} {missed}", time(at))
}

fn safe(machine: &Coordinator) -> String {
    match machine.safe() {
        None => "safe not ready".into(),
        Some(ReadPoint { time: HybridTime::MAX, .. }) => "safe is latest".into(),
        Some(ReadPoint { position, time: at }) => format!("safe {} from {position}", time(at)),
    }
}

/// Describes what a transaction is waiting for.
pub fn missing(state: &State, missing: Missing) -> String {
    let stream = |stream: Option<SourceTabletId>| {
        stream.map_or_else(String::new, |stream| format!(" of {}", state.stream_name(stream)))
    };
    let named = |id: TransactionId| {
        state.commits.transactions.get(id).map(|t| t.source.to_string()).unwrap_or_default()
    };
    match missing {
        Missing::Commit(from) => format!("the Commit record{}", stream(from)),
        Missing::Applying(from) => format!("the Applying record{}", stream(Some(from))),
        Missing::StartFence(from) => format!("the start fence{}", stream(from)),
        Missing::Discovery(from) => format!("discovery{}", stream(from)),
        Missing::GidInUse(from) => format!("the end of an earlier use{}", stream(Some(from))),
        Missing::Cut(from, None) => format!("the cut{}", stream(Some(from))),
        Missing::Cut(from, Some(first)) => {
            format!("the cut{}, behind {}", stream(Some(from)), named(first))
        }
        Missing::EarlierWrite(earlier) => format!("the earlier write of {}", named(earlier)),
        Missing::Outcome(from) => format!("the outcome{}", stream(Some(from))),
        Missing::Overlap => "what overlaps it".into(),
        Missing::Part => "a part".into(),
        Missing::OtherPart(part) => format!("the decision on {}", named(part)),
    }
}

fn status(state: &State, transaction: &Transaction) -> String {
    let name = transaction.status();
    match transaction.decision {
        None if transaction.status() == TransactionStatus::WaitingToCommit => {
            let lacks = state.commits.missing(transaction);
            format!(
                "{name}, lacks {}",
                lacks.map_or_else(|| "nothing".into(), |lacks| missing(state, lacks))
            )
        }
        _ => name.to_string(),
    }
}

impl Printer {
    /// Resets the state after a crash, so that everything is printed again.
    pub fn reset(&mut self) {
        *self = Self::default();
    }

    fn name(&mut self, state: &State, id: TransactionId) -> String {
        if let Some(transaction) = state.commits.transactions.get(id) {
            self.names.insert(id, transaction.source.to_string());
        }
        self.names.get(&id).cloned().unwrap_or_else(|| id.to_string())
    }

    /// Formats a transaction log entry as one line.
    pub fn entry(&mut self, state: &State, entry: &Entry) -> String {
        let items: Vec<_> = entry.items.iter().map(|item| self.item(state, item)).collect();
        format!("{} {}", entry.position, items.join(" | "))
    }

    fn item(&mut self, state: &State, item: &Item) -> String {
        match item {
            Item::Opened { epoch, .. } => format!("opened {epoch}"),
            Item::Created { release: commit_order } => format!("created {commit_order:?}"),
            Item::Map(map) => {
                format!("map {}", list(map.tablets.iter().map(|tablet| &tablet.name)))
            }
            Item::StreamJoined { name, at, .. } => format!("joined {name} at {}", time(*at)),
            Item::StreamLeft { stream } => format!("left {}", state.stream_name(*stream)),
            Item::PullerOpened { stream, epoch } => {
                format!("puller {} {epoch}", state.stream_name(*stream))
            }
            Item::Table { name, version, .. } => format!("table {name} version {version}"),
            Item::Slot { stream, start, .. } => {
                format!("slot {} at {}", state.stream_name(*stream), at(*start))
            }
            Item::Copy { stream, table, state: copy } => {
                let part = format!("{table} of {}", state.stream_name(*stream));
                match copy {
                    CopyState::Pending => format!("copy of {part} pending"),
                    CopyState::Running { base, .. } => {
                        format!("copy of {part} begins at {}", time(*base))
                    }
                    CopyState::Done { snapshot, rows, .. } => {
                        format!("copy of {part} done as of {}, {rows} rows", at(*snapshot))
                    }
                }
            }
            Item::CopyAsked { stream, table, after } => {
                let after = if *after == OpId::MAX { "a look".into() } else { at(*after) };
                format!(
                    "copy of {table} of {} asked for, after {after}",
                    state.stream_name(*stream)
                )
            }
            Item::Published { stream, table } => {
                format!(
                    "{} publishes {}@{}",
                    state.stream_name(*stream),
                    table.name,
                    table.relation
                )
            }
            Item::Cdc(item) => cdc(state, item),
            Item::CommittedTogether { transactions, time: at } => {
                format!(
                    "COMMIT {} together at {}",
                    list(transactions.iter().map(|id| self.name(state, *id))),
                    time(*at)
                )
            }
            Item::Local(item) => format!("{item:?}"),
            Item::PartsGivenUp { upto } => {
                format!("give up what the first {upto} marked transactions lack")
            }
            Item::Tables(TableItem::Scope { stream, table, scope }) => {
                let scope = untorn_api::proto::convert::scope::to_text(scope);
                let scope = if scope.is_empty() { "all" } else { &scope };
                format!("{} publishes {scope} of {table}", state.stream_name(*stream))
            }
            Item::Spoken { stream, table, relation, .. } => {
                format!("{} speaks of {table}@{relation}", state.stream_name(*stream))
            }
            Item::CopyHidden { stream, table, time: from, gone } => {
                let suffix = if *gone { ", which is gone" } else { "" };
                format!(
                    "hide {table} of {} from {}{suffix}",
                    state.stream_name(*stream),
                    time(*from)
                )
            }
            Item::CopyShown { stream, table, base, time: from } => {
                format!(
                    "SHOW {table} of {} as of {} from {}",
                    state.stream_name(*stream),
                    time(*base),
                    time(*from)
                )
            }
            Item::StreamCounted { stream } => format!("rounds ask {}", state.stream_name(*stream)),
            Item::JoinFence { streams, fence } => {
                let names = list(streams.iter().map(|stream| state.stream_name(*stream)));
                format!("fence for {names} {}", positions(state, &fence.positions))
            }
            Item::StreamShown { stream, time: from } => {
                format!("{} takes part from {}", state.stream_name(*stream), time(*from))
            }
            Item::Guess(item) => format!("guess: {item:?}"),
            Item::Hold(item) => format!("hold: {item:?}"),
            Item::Discovered(transaction) => format!("discovered {transaction}"),
            Item::Binding(_) | Item::Scoped { .. } => format!("released: {item:?}"),
            Item::Tables(item) => format!("{item:?}"),
            Item::PartNoted { table, note, .. } => format!("{table}: {note:?}"),
            Item::Removal(item) => format!("removal: {item:?}"),
            Item::Incident(item) => format!("{item:?}"),
            Item::CurrentColumns { table, version } => {
                format!("{table} has the columns of version {version}")
            }
            Item::Fence(fence) => format!("fence {}", positions(state, &fence.positions)),
            Item::FenceResolved { stream, transactions, position } => {
                format!(
                    "gone from {}: {} by {}",
                    state.stream_name(*stream),
                    list(transactions),
                    at(*position)
                )
            }
            Item::Round { begun_after, positions: read } => {
                format!("round after {begun_after}: {}", positions(state, read))
            }
            Item::Report(report) => {
                let mut line =
                    format!("{} to {}", state.stream_name(report.stream), at(report.upto));
                if report.head > report.upto {
                    line += &format!(" head {}", at(report.head));
                }
                if report.acknowledged > OpId::ZERO {
                    line += &format!(" acknowledged {}", at(report.acknowledged));
                }
                line
            }
            Item::Decision { transaction, outcome } => match outcome {
                Outcome::Commit(at) => {
                    format!("COMMIT {} at {}", self.name(state, *transaction), time(*at))
                }
                Outcome::Abort => format!("ABORT {}", self.name(state, *transaction)),
            },
            Item::Applied { tablet, through } => format!("{tablet} applied through {through}"),
            Item::Released { tablet, release, through } => {
                format!(
                    "{tablet} releases {}.{} through {through}",
                    release.epoch.0, release.number
                )
            }
            Item::SafeTime { time: at } => format!("safe time {}", time(*at)),
        }
    }

    /// Returns a line for each transaction whose status has changed.
    pub fn changes(&mut self, machine: &Coordinator) -> Vec<String> {
        let state = machine.state();
        let mut now: Vec<&Transaction> = state.commits.transactions.iter().collect();
        now.sort_unstable_by_key(|t| t.id);
        let now: BTreeMap<TransactionId, String> =
            now.into_iter().map(|t| (t.id, status(state, t))).collect();
        let mut lines = Vec::new();
        let removed: Vec<_> =
            self.transactions.keys().filter(|id| !now.contains_key(id)).copied().collect();
        for id in removed {
            lines.push(format!("{} is forgotten", self.name(state, id)));
        }
        for (id, status) in &now {
            if self.transactions.get(id) != Some(status) {
                lines.push(format!("{} is {status}", self.name(state, *id)));
            }
        }
        self.transactions = now;
        lines
    }

    /// Returns a line with the read points if they have changed, other than by `latest` following
    /// the end of the log.
    pub fn read(&mut self, machine: &Coordinator) -> Option<String> {
        let ready = if machine.latest().is_some() { "latest ready" } else { "latest not ready" };
        let line = format!("read: {ready}, {}", safe(machine));
        (self.read != line).then(|| {
            self.read.clone_from(&line);
            line
        })
    }
}
