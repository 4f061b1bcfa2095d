//! The read point that somebody asks for.

use crate::postgres::timestamp;
use crate::record::HybridTime;
use std::str::FromStr;

/// Which read point a scan asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ScanAt {
    /// A prefix of the source's history, complete.
    #[default]
    Safe,
    /// Everything decided by now.
    Latest,
    Time(HybridTime),
}

impl FromStr for ScanAt {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "safe" => Ok(Self::Safe),
            "latest" => Ok(Self::Latest),
            time => {
                let hybrid = time.parse().ok();
                // A commit within the microsecond that was written belongs to it.
                let written = || Some(HybridTime::from_micros(timestamp::from_text(time)? + 1).previous());
                hybrid.or_else(written).map(Self::Time).ok_or_else(|| {
                    "write safe, latest, a time such as '2026-12-23 08:40:11+01', or a hybrid time (a number)"
                        .to_owned()
                })
            }
        }
    }
}

impl ScanAt {
    /// Safe time itself, where that lies within the microsecond that was written: people copy it from `untorn status`.
    #[must_use]
    pub fn or_safe(self, safe: Option<HybridTime>) -> Self {
        match (self, safe) {
            (Self::Time(time), Some(safe)) if time.next().logical() == 0 && time.micros() == safe.micros() => {
                Self::Time(safe)
            }
            _ => self,
        }
    }
}
