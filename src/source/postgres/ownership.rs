//! Decides whether the slot on a server is the one that a transaction log created. The name proves
//! nothing, because two installations may be configured alike.

use super::server::failover::ServerIdentity;
use super::server::{inspect, slot};
use super::source::PostgresSource;
use crate::postgres::server::session::SourceSessions;
use std::ops::RangeInclusive;
use untorn_api::source::SourceError;

/// A slot as the transaction log records it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoggedSlot {
    /// The identity of its server.
    pub identity: String,
    /// The WAL positions from the slot's start to its checkpoint. Only logged positions are
    /// confirmed to the server, so a slot that another log has created or read since is beyond this
    /// range.
    pub positions: RangeInclusive<u64>,
}

/// What a server has under the slot's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlotOwner {
    /// There is no such slot.
    Nobody,
    /// It is the logged slot with this index.
    Logged { index: usize, is_active: bool },
    /// The server is still creating it for a process that has exited.
    Abandoned,
    /// The log has no record of it.
    Unknown { is_active: bool },
}

impl PostgresSource {
    /// Compares the server's slot with those that the log created for this stream.
    ///
    /// # Errors
    /// The server cannot be queried, or is a standby, which does not show the primary's slots.
    pub async fn slot_owner(&self, logged: &[LoggedSlot]) -> Result<SlotOwner, SourceError> {
        let publication = &self.options.publication;
        let name = &self.options.slot;
        let mut sql = self.target.session().await?;
        let server = inspect::inspect(&sql, publication, name).await;
        let server = server.map_err(|failure| self.source_error(&failure))?;
        if server.is_standby {
            return Err(super::error::transient(&self.target.label(), inspect::STANDBY_MESSAGE));
        }

        let Some(found) = server.slot else { return Ok(SlotOwner::Nobody) };
        let is_active = found.active_pid.is_some();
        if found.plugin != "pgoutput" || found.database != self.target.database() {
            return Ok(SlotOwner::Unknown { is_active });
        }

        // A slot has no position until it is complete, and a live creator holds the lock.
        if found.confirmed == 0 && slot::try_lock_creation(&self.target, name).await?.is_some() {
            return Ok(SlotOwner::Abandoned);
        }

        // WAL positions can be compared only within one cluster.
        let here = ServerIdentity::query(&mut sql).await;
        let here = here.map_err(|failure| self.source_error(&failure))?;
        let index = logged.iter().rposition(|slot| {
            found.is_ours()
                && slot.positions.contains(&found.confirmed)
                && ServerIdentity::parse(&slot.identity).system == here.system
        });
        match index {
            Some(index) => Ok(SlotOwner::Logged { index, is_active }),
            None => Ok(SlotOwner::Unknown { is_active }),
        }
    }
}
