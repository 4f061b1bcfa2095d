//! The read point that a client requests.
//!
//! `Reader::point` resolves it to a position in the transaction log and a time.

use std::str::FromStr;
use untorn_core::pg_text::timestamp;
use untorn_core::record::HybridTime;

/// The read point that a scan requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScanAt {
    /// A complete prefix of the source's history.
    #[default]
    Safe,
    /// Everything decided so far.
    Latest,
    /// The state at a past time.
    Time(HybridTime),
}

/// The error for a text that does not name a read point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "expected safe, latest, a time such as '2026-12-23 08:40:11+01', or a hybrid time (a number)"
)]
pub struct ParseScanAtError;

impl FromStr for ScanAt {
    type Err = ParseScanAtError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "safe" => Ok(Self::Safe),
            "latest" => Ok(Self::Latest),
            time => parse_time(time).map(Self::Time).ok_or(ParseScanAtError),
        }
    }
}

/// Parses a hybrid time or a timestamp.
fn parse_time(text: &str) -> Option<HybridTime> {
    if let Ok(time) = text.parse() {
        return Some(time);
    }
    // A timestamp includes all commits within its microsecond.
    let micros = timestamp::from_text(text)?;
    Some(HybridTime::from_micros(micros + 1).previous())
}

impl ScanAt {
    /// Replaces a timestamp with safe time if both are in the same microsecond.
    ///
    /// Users copy safe time from `untorn status`. As a timestamp it means the end of its
    /// microsecond, which would be rejected for being after safe time.
    #[must_use]
    pub fn or_safe(self, safe: Option<HybridTime>) -> Self {
        match (self, safe) {
            // The first condition recognizes a timestamp: the last hybrid time of a microsecond.
            (Self::Time(time), Some(safe))
                if time.next().logical() == 0 && time.micros() == safe.micros() =>
            {
                Self::Time(safe)
            }
            _ => self,
        }
    }
}
