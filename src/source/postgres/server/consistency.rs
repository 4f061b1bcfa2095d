//! Checks that a server decodes everything after a position.
//!
//! Decoding starts from a snapshot that the server saved in `pg_logical/snapshots`. A slot that was
//! copied to a standby lacks that snapshot. The server then waits until all running transactions
//! have ended, and silently skips whatever commits in the meantime. Only its notices reveal this.
//! They are recognized by their source location, because their text may be in any language.

use untorn_core::pg_text::lsn::{lsn, parse_lsn};
use untorn_pg_client::{Failure, ServerMessage};

/// untorn's own SQLSTATE for a stream that would have a gap. No server sends it.
pub const STREAM_GAP: &str = "UN001";

/// Follows the notices of one replication session, and fails if its stream would have a gap.
#[derive(Default)]
pub struct ConsistencyWatch {
    /// Everything that ends at or before this position was already received.
    received: u64,
    /// Whether the server is decoding but has no snapshot yet.
    is_building: bool,
}

impl ConsistencyWatch {
    #[must_use]
    pub fn after(received: u64) -> Self {
        Self { received, is_building: false }
    }

    /// Handles a notice from the server.
    ///
    /// # Errors
    /// The server's snapshot became consistent too late.
    pub fn on_notice(&mut self, notice: &ServerMessage) -> Result<(), Failure> {
        // This routine announces that decoding starts.
        if notice.routine == "CreateDecodingContext" {
            self.is_building = true;
        }
        // The final notice from `snapbuild.c` gives the position at which the snapshot became
        // consistent. Earlier notices differ in that their detail has a number, about the
        // transactions that they wait for.
        let waits = notice
            .detail
            .as_ref()
            .is_none_or(|detail| detail.contains(|c: char| c.is_ascii_digit()));
        if notice.file == "snapbuild.c"
            && !waits
            && let Some(position) = position_in(&notice.message)
        {
            self.on_position(position)?;
            self.is_building = false;
        }
        Ok(())
    }

    /// Checks a position that the server has reached.
    ///
    /// # Errors
    /// The server has passed the received position without a snapshot.
    pub fn on_position(&self, position: u64) -> Result<(), Failure> {
        if !self.is_building || position <= self.received {
            return Ok(());
        }
        let message = format!(
            "the server would skip transactions that committed after {}: the slot's snapshot is \
             missing from pg_logical/snapshots, which happens after a failover to a slot that was \
             only copied",
            lsn(self.received)
        );
        Err(Failure::new(STREAM_GAP, message))
    }

    /// Handles the end of a block, which is one query for changes. Later blocks need no check,
    /// because they start from snapshots that this session has saved.
    ///
    /// # Errors
    /// The block ended without a snapshot.
    pub fn on_block_end(&mut self) -> Result<(), Failure> {
        self.on_position(u64::MAX)?;
        self.received = u64::MAX;
        Ok(())
    }
}

/// Returns the first LSN in a message of any language.
fn position_in(message: &str) -> Option<u64> {
    message.split(|c: char| !c.is_ascii_hexdigit() && c != '/').find_map(parse_lsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_consistent(notices: &[[&str; 3]], then_at: u64) -> bool {
        let mut watch = ConsistencyWatch::after(0x200);
        let mut receive = |[routine, message, detail]: &[&str; 3]| {
            let mut notice = ServerMessage::default();
            let file = if routine.starts_with("Snap") { "snapbuild.c" } else { "logical.c" };
            [(b'R', routine), (b'M', message), (b'D', detail), (b'F', &file)]
                .into_iter()
                .for_each(|(k, v)| notice.set_field(k, v));
            watch.on_notice(&notice)
        };
        notices.iter().try_for_each(&mut receive).and_then(|()| watch.on_position(then_at)).is_ok()
    }

    #[test]
    fn the_snapshot_must_not_be_after_the_received_position() {
        let begins = [
            "CreateDecodingContext",
            "starting logical decoding",
            "Streaming after 0/100, reading WAL from 0/80.",
        ];
        let waits = [
            "SnapBuildFindSnapshot",
            "found initial consistent point at 0/80",
            "Waiting for (approximately 1) older than 7.",
        ];
        let saved = [
            "SnapBuildRestore",
            "論理デコードは一貫性ポイントを0/80で発見しました",
            "保存されたスナップショットを使って開始します。",
        ];
        let late = [
            "SnapBuildFindSnapshot",
            "found consistent point at 0/2A8",
            "There are no running transactions.",
        ];
        assert!(is_consistent(&[], 0x900), "a server that sends no notices is trusted");
        assert!(is_consistent(&[begins, saved], 0x900) && is_consistent(&[begins, waits], 0x200));
        assert!(
            !is_consistent(&[begins], 0x201)
                && !is_consistent(&[begins, waits], 0x201)
                && !is_consistent(&[begins, waits, late], 0)
        );
    }
}
