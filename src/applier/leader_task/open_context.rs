//! Builds the response to a puller that opens its stream.

use untorn_api::leader::StreamOpened;
use untorn_api::source::{OpenBranch, Resume};
use untorn_core::coordinator::{CommitOrder, StreamOpening, TabletMap};
use untorn_core::record::{Epoch, SourceTabletId};

/// The part of the response that is the same for every stream.
///
/// It is captured when the request arrives, because the response is built later, in a callback that
/// cannot borrow the leader's task.
pub(crate) struct OpenContext {
    /// The leader's epoch.
    pub(crate) owner: Epoch,
    pub(crate) log_id: String,
    pub(crate) map: TabletMap,
    pub(crate) streams: Vec<(String, SourceTabletId)>,
    pub(crate) commit_order: CommitOrder,
}

impl OpenContext {
    /// Completes the response with the coordinator's state of the opened stream.
    pub(crate) fn opened(self, opening: StreamOpening) -> StreamOpened {
        let open_branches = opening.open_branches.into_iter().map(|branch| OpenBranch {
            transaction: branch.transaction,
            label: branch.label,
            opened: branch.opened,
            records: branch.records,
            applying: branch.applying,
        });
        StreamOpened {
            stream: opening.stream,
            puller: opening.puller,
            owner: self.owner,
            log_id: self.log_id,
            map: self.map,
            streams: self.streams,
            commit_order: self.commit_order,
            slot_exists: opening.slot.is_some(),
            resume: Resume {
                stream: opening.stream,
                identity: opening.identity,
                after: opening.checkpoint,
                relied_on: opening.relied_on,
                last_commit: opening.last_commit,
                open_branches: open_branches.collect(),
                terms: opening.terms,
                ..Resume::default()
            },
            stored: opening.stored,
        }
    }
}
