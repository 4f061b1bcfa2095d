//! The read point that a client requests.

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
                // A timestamp includes all commits within its microsecond.
                let from_timestamp =
                    || Some(HybridTime::from_micros(timestamp::from_text(time)? + 1).previous());
                hybrid.or_else(from_timestamp).map(Self::Time).ok_or_else(|| {
                    "expected safe, latest, a time such as '2026-12-23 08:40:11+01', or a hybrid \
                     time (a number)"
                        .to_owned()
                })
            }
        }
    }
}

impl ScanAt {
    /// Returns safe time itself if it falls within the requested microsecond, because users copy it
    /// from `untorn status`.
    #[must_use]
    pub fn or_safe(self, safe: Option<HybridTime>) -> Self {
        match (self, safe) {
            (Self::Time(time), Some(safe))
                if time.next().logical() == 0 && time.micros() == safe.micros() =>
            {
                Self::Time(safe)
            }
            _ => self,
        }
    }
}
