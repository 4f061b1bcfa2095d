//! Whether a server decodes everything behind a position.
//!
//! A slot's decoding begins with a snapshot that the server saved in `pg_logical/snapshots`. A slot that was copied to a standby comes
//! without it. The server then waits until all transactions that ran have ended, and passes over whatever commits until then, with no
//! error. Only its notices tell: they are read by where they were raised, because their words may be in any language.

use crate::postgres::{Failure, Said};
use crate::source::postgres::decoding::frame::{lsn, parse_lsn};

/// No server's: its code for a stream that would have a gap.
pub const PASSED_OVER: &str = "UN001";

#[derive(Default)]
pub struct ConsistencyWatch {
    /// Everything that ends at or below was received before.
    received: u64,
    /// The server decodes, and has no snapshot yet.
    is_building: bool,
}

impl ConsistencyWatch {
    #[must_use]
    pub fn behind(received: u64) -> Self {
        Self { received, is_building: false }
    }

    /// # Errors
    /// The server has its snapshot too late.
    pub fn on_notice(&mut self, said: &Said) -> Result<(), Failure> {
        if said.routine == "CreateDecodingContext" {
            self.is_building = true;
        }
        // The steps before the last say how many transactions they wait for.
        let waits = said.detail.as_ref().is_none_or(|detail| detail.contains(|c: char| c.is_ascii_digit()));
        let consistent = position_in(&said.message).filter(|_| said.file == "snapbuild.c" && !waits);
        if let Some(position) = consistent {
            self.on_position(position)?;
            self.is_building = false;
        }
        Ok(())
    }

    /// # Errors
    /// The server has come this far without a snapshot.
    pub fn on_position(&self, position: u64) -> Result<(), Failure> {
        if !self.is_building || position <= self.received {
            return Ok(());
        }
        let message = format!(
            "the server passes over what committed after {}: it lacks the slot's snapshot in pg_logical/snapshots, as it does after \
             a failover to a slot that was only copied",
            lsn(self.received)
        );
        Err(Failure::new(PASSED_OVER, message))
    }

    /// The blocks that follow begin at snapshots which this session has saved.
    ///
    /// # Errors
    /// The block ended without a snapshot.
    pub fn on_block_end(&mut self) -> Result<(), Failure> {
        self.on_position(u64::MAX)?;
        self.received = u64::MAX;
        Ok(())
    }
}

fn position_in(message: &str) -> Option<u64> {
    message.split(|c: char| !c.is_ascii_hexdigit() && c != '/').find_map(parse_lsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(notices: &[[&str; 3]], then_at: u64) -> bool {
        let mut watch = ConsistencyWatch::behind(0x200);
        let mut hear = |[routine, message, detail]: &[&str; 3]| {
            let (mut said, file) =
                (Said::default(), if routine.starts_with("Snap") { "snapbuild.c" } else { "logical.c" });
            [(b'R', routine), (b'M', message), (b'D', detail), (b'F', &file)]
                .into_iter()
                .for_each(|(k, v)| said.field(k, v));
            watch.on_notice(&said)
        };
        notices.iter().try_for_each(&mut hear).and_then(|()| watch.on_position(then_at)).is_ok()
    }

    #[test]
    fn only_a_snapshot_at_or_below_what_was_received_will_do() {
        let begins =
            ["CreateDecodingContext", "starting logical decoding", "Streaming after 0/100, reading WAL from 0/80."];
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
        let late = ["SnapBuildFindSnapshot", "found consistent point at 0/2A8", "There are no running transactions."];
        assert!(told(&[], 0x900), "a server that says nothing is believed");
        assert!(told(&[begins, saved], 0x900) && told(&[begins, waits], 0x200));
        assert!(!told(&[begins], 0x201) && !told(&[begins, waits], 0x201) && !told(&[begins, waits, late], 0));
    }
}
