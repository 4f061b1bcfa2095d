//! The witness file: an independent record of how far a log has advanced.
//!
//! sled and SQLite both treat the first corrupt record in their journal as its torn end, and
//! silently drop everything after it, so one flipped bit could lose acknowledged entries. After
//! each durable change, the engine therefore records the log's high-water mark in a file next to
//! its data. The file is not synced, because any older mark is also a valid lower bound. A log that
//! is behind the mark is damaged.

use super::head::Head;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use untorn_api::txn_log::LogError;
use untorn_core::record::codec::{self, CodecError};
use untorn_core::record::{Epoch, LogPosition};

const FORMAT_VERSION: u8 = 1;
/// The file has two records, written alternately and in separate disk sectors, so a torn write
/// leaves the other one intact.
const SECTOR: usize = 512;

/// A state that the log has durably reached.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct HighWaterMark {
    log_id: String,
    epoch: Epoch,
    last: LogPosition,
    snapshot: Option<LogPosition>,
}

/// The file that stores a log's high-water mark, to detect silently lost entries.
pub(super) struct WitnessFile {
    path: PathBuf,
    file: File,
    /// The mark that the file contained when it was opened, or `None` if it had none.
    mark: Option<HighWaterMark>,
    /// The number of writes since the file was opened, which selects the sector for the next one.
    writes: u64,
}

impl WitnessFile {
    /// Opens or creates the file.
    ///
    /// # Errors
    /// [`LogError::Damaged`] if neither record can be read; [`LogError::Poisoned`] on an I/O error.
    pub(super) fn open(path: PathBuf) -> Result<Self, LogError> {
        let read = || -> std::io::Result<(File, Vec<u8>)> {
            let file = OpenOptions::new()
                .create(true)
                .truncate(false)
                .read(true)
                .write(true)
                .open(&path)?;
            let bytes = std::fs::read(&path)?;
            Ok((file, bytes))
        };
        let (file, bytes) = read().map_err(|e| poisoned(&path, &e))?;

        // A sector of zeros has never been written.
        let marks: Vec<_> = bytes
            .chunks(SECTOR)
            .filter(|sector| sector.iter().any(|byte| *byte != 0))
            .map(decode)
            .collect();
        if !marks.is_empty() && marks.iter().all(Result::is_err) {
            return Err(LogError::Damaged(format!(
                "{}: could not read either of its records: {marks:?}",
                path.display()
            )));
        }

        // Either sector may be the newer one, so use the most advanced mark that is readable.
        let mark = marks
            .into_iter()
            .flatten()
            .max_by_key(|candidate| (candidate.last, candidate.epoch, candidate.snapshot));
        Ok(Self { path, file, mark, writes: 0 })
    }

    /// Verifies that this is the same log, and that it is not behind the recorded mark.
    ///
    /// # Errors
    /// [`LogError::Damaged`] otherwise.
    pub(super) fn check(&self, head: &Head) -> Result<(), LogError> {
        let Some(mark) = &self.mark else { return Ok(()) };
        if mark.log_id == head.log_id
            && mark.epoch <= head.epoch
            && mark.last <= head.last
            && mark.snapshot <= head.snapshot
        {
            return Ok(());
        }
        Err(LogError::Damaged(format!(
            "acknowledged entries are missing: log {} ends at {} with {} and snapshot {:?}, but \
             had reached {mark:?}; restore the lost data, or, if an older copy was put here on \
             purpose, remove {}",
            head.log_id,
            head.last,
            head.epoch,
            head.snapshot,
            self.path.display()
        )))
    }

    /// Records `head`, which must already be durable.
    ///
    /// # Errors
    /// [`LogError::Poisoned`] on an I/O error.
    pub(super) fn record(&mut self, head: &Head) -> Result<(), LogError> {
        let mark = HighWaterMark {
            log_id: head.log_id.clone(),
            epoch: head.epoch,
            last: head.last,
            snapshot: head.snapshot,
        };
        let mut bytes = encode(&mark).map_err(|e| poisoned(&self.path, &e))?;
        bytes.resize(SECTOR, 0);
        self.writes += 1;
        let offset = (self.writes % 2) * SECTOR as u64;
        self.file.write_all_at(&bytes, offset).map_err(|e| poisoned(&self.path, &e))
    }
}

/// Encodes a mark with a length prefix, because it is padded to a full sector.
fn encode(mark: &HighWaterMark) -> Result<Vec<u8>, CodecError> {
    let mark = codec::encode(FORMAT_VERSION, mark)?;
    let length = u16::try_from(mark.len()).map_err(|e| CodecError::Damaged(e.to_string()))?;
    Ok([&length.to_le_bytes()[..], &mark].concat())
}

fn decode(sector: &[u8]) -> Result<HighWaterMark, CodecError> {
    let short = || CodecError::Damaged("too short".into());
    let (length, padded) = sector.split_first_chunk::<2>().ok_or_else(short)?;
    let length = usize::from(u16::from_le_bytes(*length));
    let mark = padded.get(..length).ok_or_else(short)?;
    codec::decode(FORMAT_VERSION, mark)
}

fn poisoned(path: &Path, error: &dyn std::fmt::Display) -> LogError {
    LogError::Poisoned(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn head(last: u64) -> Head {
        Head { log_id: "id".into(), last: LogPosition(last), epoch: Epoch(3), ..Head::create() }
    }

    #[test]
    fn a_newer_format_is_rejected_explicitly() {
        let mark = HighWaterMark {
            log_id: "id".into(),
            epoch: Epoch(3),
            last: LogPosition(300),
            snapshot: None,
        };
        let mut bytes = encode(&mark).unwrap();
        bytes[2] = FORMAT_VERSION + 1;
        assert_eq!(decode(&bytes).unwrap_err(), CodecError::Newer { found: 2, known: 1 });
    }

    #[test]
    fn golden_bytes() {
        let mark = HighWaterMark {
            log_id: "id".into(),
            epoch: Epoch(3),
            last: LogPosition(300),
            snapshot: None,
        };
        assert_eq!(
            encode(&mark).unwrap(),
            [12, 0, 1, 169, 40, 191, 141, 2, 105, 100, 3, 172, 2, 0]
        );
    }

    #[test]
    fn a_log_behind_the_mark_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("witness");
        let mut witness = WitnessFile::open(path.clone()).unwrap();
        witness.check(&head(0)).unwrap();
        for last in 1..=5 {
            witness.record(&head(last)).unwrap();
        }
        let witness = WitnessFile::open(path.clone()).unwrap();
        witness.check(&head(5)).unwrap();
        witness.check(&head(9)).unwrap();
        assert!(matches!(witness.check(&head(4)), Err(LogError::Damaged(_))));
        assert!(matches!(
            witness.check(&Head { epoch: Epoch(2), ..head(5) }),
            Err(LogError::Damaged(_))
        ));
        assert!(matches!(
            witness.check(&Head { log_id: "another".into(), ..head(5) }),
            Err(LogError::Damaged(_))
        ));

        // One torn record leaves the other usable; two count as damage.
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.write_all_at(&[7; 20], 0).unwrap();
        WitnessFile::open(path.clone()).unwrap().check(&head(5)).unwrap();
        file.write_all_at(&[7; 20], SECTOR as u64).unwrap();
        assert!(matches!(WitnessFile::open(path), Err(LogError::Damaged(_))));
    }
}
