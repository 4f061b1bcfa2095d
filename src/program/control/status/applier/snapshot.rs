//! Copies what a status needs out of the coordinator. It is taken in a single query, so its parts
//! agree with each other.

use crate::status::model::HoldStatus;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use untorn_core::coordinator;
use untorn_core::coordinator::{
    Awaited, CommitOrder, Coordinator, Incidents, StreamView, TableIncidents,
};
use untorn_core::problem::Problem;
use untorn_core::record::{HybridTime, LogPosition, SourceTabletId};

/// The coordinator's state at one point in time.
pub(super) struct CoordinatorSnapshot {
    pub(super) now: HybridTime,
    pub(super) commit_order: CommitOrder,
    /// Whether a CDC service's streams are still waiting for their copy.
    pub(super) is_joining: bool,
    /// The stream that holds back safe time.
    pub(super) held_by: Option<SourceTabletId>,
    pub(super) streams: Vec<StreamView>,
    /// The streams that must stop, each with the reason.
    pub(super) stopped: BTreeMap<SourceTabletId, Problem>,
    /// The IDs of the CDC service's transactions that an operator has skipped.
    pub(super) skipped: BTreeSet<String>,
    /// The problems that the transaction log stores, because they cannot be detected again.
    pub(super) incidents: Incidents,
    pub(super) table_incidents: TableIncidents,
    pub(super) tables_with_losses: BTreeSet<String>,
    pub(super) data_dir: String,
    pub(super) config_file: Option<String>,
    pub(super) counts: coordinator::CountsView,
    /// The time of the oldest commit that readers cannot see yet.
    pub(super) oldest_invisible: Option<HybridTime>,
    pub(super) hold: Option<HoldStatus>,
    /// The log entry that ended the last hold, and the status to report until the replica has
    /// applied that entry.
    pub(super) ended_hold: Option<(LogPosition, HoldStatus)>,
    /// Unfinished removals of source servers, and copies that wait for the operator's permission.
    pub(super) removal_problems: Vec<Problem>,
    pub(super) removal_warnings: Vec<String>,
    /// Transactions that have waited long for their other parts.
    pub(super) stalled: Vec<Problem>,
}

impl CoordinatorSnapshot {
    pub(super) fn of(coordinator: &Coordinator, now: HybridTime) -> Self {
        let streams = coordinator.streams();
        let state = coordinator.state();

        let mut stopped: BTreeMap<_, _> = coordinator.overdue().into_iter().collect();
        for view in &streams {
            if let Some(cause) = coordinator.must_stop(view.stream) {
                stopped.insert(view.stream, cause);
            }
        }

        Self {
            now,
            commit_order: state.commits.commit_order,
            is_joining: state.commits.generation.is_joining(),
            held_by: coordinator.safe_time_blocker(),
            stopped,
            skipped: state.commits.disputes.skipped().iter().map(ToString::to_string).collect(),
            incidents: state.commits.incidents.clone(),
            table_incidents: state.parts.incidents.clone(),
            tables_with_losses: state.tables_with_losses(),
            data_dir: coordinator.data_dir().to_owned(),
            config_file: coordinator.config_file().map(str::to_owned),
            streams,
            counts: coordinator.transaction_counts(),
            oldest_invisible: coordinator.oldest_invisible(),
            hold: current_hold(coordinator, now),
            ended_hold: ended_hold(coordinator, now),
            removal_problems: coordinator.removal_problems(),
            removal_warnings: coordinator.removal_warnings(),
            stalled: coordinator.stalled(now),
        }
    }
}

fn current_hold(coordinator: &Coordinator, now: HybridTime) -> Option<HoldStatus> {
    let holds = &coordinator.state().parts.holds;
    if holds.awaited.is_empty() {
        return None;
    }
    let awaited = coordinator.state().still_awaited().map(|awaited| match awaited {
        Awaited::Server(name) => format!("server {name}"),
        Awaited::Table(name) => format!("table {name}"),
        Awaited::Schema => "the schema".to_owned(),
        Awaited::Parts => "the other parts of a backlog's transactions".to_owned(),
    });
    Some(HoldStatus {
        seconds: holds.since.seconds_behind(now),
        is_held: holds.current().is_some(),
        awaited: awaited.collect(),
    })
}

fn ended_hold(coordinator: &Coordinator, now: HybridTime) -> Option<(LogPosition, HoldStatus)> {
    let holds = &coordinator.state().parts.holds;
    let (end, _) = holds.last()?.end?;
    let seconds = holds.since.seconds_behind(now);
    Some((end, HoldStatus { seconds, is_held: true, awaited: Vec::new() }))
}
