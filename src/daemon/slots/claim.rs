//! What a transaction log knows about one source server's slots.

use super::ListedSlot;
use untorn_api::access::audit;
use untorn_core::coordinator::Coordinator;
use untorn_source::postgres::{LoggedSlot, SlotOwner};

#[derive(Clone, Default)]
pub(super) struct Claim {
    /// Whether the log may have created a slot there. It creates a slot before it records it.
    pub(super) is_possible: bool,
    /// Whether the log still has the server's stream.
    pub(super) is_live: bool,
    /// Oldest first. A recopy may replace the slot.
    logged: Vec<LoggedSlot>,
    /// The index of the slot that the stream reads.
    pub(super) current: Option<usize>,
}

impl Claim {
    pub(super) fn of(log: &Coordinator, server: &str) -> Self {
        let mut claim = Self { is_possible: log.may_have_slot(server), ..Self::default() };
        for stream in log.state().streams.iter().filter(|stream| stream.name == server) {
            claim.is_live |= !stream.left;
            if let Some(start) = stream.slot {
                claim.current = Some(claim.logged.len()).filter(|_| !stream.left);
                let positions = start.term..=stream.checkpoint.term;
                claim.logged.push(LoggedSlot { identity: stream.identity.clone(), positions });
            }
        }
        claim
    }

    /// Asks the slot's server.
    pub(super) async fn owner(&self, slot: &ListedSlot) -> Result<SlotOwner, String> {
        slot.source()?.slot_owner(&self.logged).await.map_err(|error| error.to_string())
    }

    /// Drops the slot if it is this log's. Returns whether it did; `false` means that there is no
    /// slot, or that somebody else is reading it.
    ///
    /// # Errors
    /// The reason why a slot remains that nobody may be reading.
    pub(super) async fn release(
        &self,
        slot: &ListedSlot,
        owner: SlotOwner,
    ) -> Result<bool, String> {
        match owner {
            SlotOwner::Nobody | SlotOwner::Unknown { is_active: true } => return Ok(false),
            SlotOwner::Logged { .. } => {}
            SlotOwner::Abandoned if self.is_possible => {}
            SlotOwner::Abandoned | SlotOwner::Unknown { .. } => {
                return Err(
                    "this installation has no record of creating it, and nobody is reading \
                     it; check whether it belongs to another one that is stopped"
                        .into(),
                );
            }
        }
        let dropped = slot.source()?.drop_slot(owner == SlotOwner::Abandoned).await;
        audit(None, "source drop", &format!("slot {} of {}", slot.slot, slot.server), &dropped);
        dropped.map(|_| true).map_err(|error| error.to_string())
    }
}
