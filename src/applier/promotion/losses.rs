//! Derives from the transaction leader's state what a promotion may lose.
//!
//! `promotion` runs `received` as a query on the coordinator, and passes the result to the replica.
//! Each possible loss is added to the report as a *risk*.

use std::borrow::Cow;
use untorn_api::promotion::{PromotedSource, Received, Report, UnsentData};
use untorn_api::tablet::Sources;
use untorn_core::coordinator::{CommitOrder, Coordinator, CopyState, TransactionStatus};
use untorn_core::pg_text::timestamp;
use untorn_core::record::{HybridTime, OpId};

/// Adds to the report what the replica may lack of a CDC service.
fn report_service(coordinator: &Coordinator, report: &mut Report) {
    let state = coordinator.state();
    let safe = state.commits.safe.map_or(HybridTime::MIN, |(_, time)| time);
    report.risks.push(format!(
        "the CDC service was read up to {}, and cannot say whether anything commits later",
        timestamp::utc(safe.micros())
    ));
    if state.commits.generation.is_copying() {
        report.risks.push("a copy from the CDC service is unfinished".to_owned());
    }
    report.warnings.push("a CDC service sends no sequences; set the replica's yourself".to_owned());
}

/// Adds to the report how far each PostgreSQL server was read, and what the replica may lack of it.
fn report_servers(coordinator: &Coordinator, read: &[String], report: &mut Report) {
    for record in coordinator.state().commits.streams.iter().filter(|record| !record.left) {
        let name = record.name.clone();
        let is_read_to_end = read.contains(&record.name);

        // A server that is still being added is not complete up to any position.
        let head = if record.joining.is_none() {
            coordinator.head(&name).unwrap_or_default()
        } else {
            OpId::ZERO
        };
        if !is_read_to_end {
            report
                .risks
                .push(format!("{name} was not read to its end, so its last commits are unknown"));
        }

        let copying =
            coordinator.state().copies(record.stream).iter().find(|copy| !copy.is_complete());
        if record.joining.is_some() || copying.is_some() {
            let what = copying.map_or("everything", |copy| &copy.table);
            report.risks.push(format!("the copy of {what} from {name} is unfinished"));
        }
        report.sources.push(PromotedSource {
            name,
            complete_through: head.last_complete_term(),
            is_read_to_end,
        });
    }
}

/// Collects what the replica needs to list the transactions that it has not applied. `read` names
/// the servers that were read to the end of their WAL.
pub(super) fn received(
    coordinator: &Coordinator,
    read: &[String],
    unsent: Vec<UnsentData>,
    mut report: Report,
) -> Received {
    let state = coordinator.state();

    // Only the streams of a CDC service have a common clock.
    if state.commits.commit_order == CommitOrder::CommonClock {
        report_service(coordinator, &mut report);
    } else {
        report_servers(coordinator, read, &mut report);
    }

    // A doomed transaction is known never to commit, so leaving it out loses nothing.
    let finished = [TransactionStatus::Applied, TransactionStatus::Aborted];
    let open = state
        .commits
        .transactions
        .iter()
        .filter(|record| !record.doomed && !finished.contains(&record.status()));

    let copies = state.commits.streams.iter().flat_map(|record| state.copies(record.stream));

    // Ignore copies without a snapshot. They stand for new tables, whose rows all come from the
    // stream.
    let copies =
        copies.filter(|copy| !matches!(copy.state, CopyState::Done { snapshot: OpId::ZERO, .. }));
    let last_copy =
        copies.max_by_key(|copy| copy.visible_at).map(|copy| (copy.visible_at, copy.table.clone()));
    Received {
        transactions: open.flat_map(|record| record.singles()).map(Cow::into_owned).collect(),
        last_copy,
        sources: Sources::of(state),
        unsent,
        report,
    }
}
