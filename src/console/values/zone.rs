//! A session's time zone.

use crate::pg_text::calendar::{SECOND, print_offset};
use crate::postgres::timestamp::{self, DAYS_TO_2000, civil_of, days};
use chrono::{DateTime, Offset, TimeZone};
use chrono_tz::{TZ_VARIANTS, Tz};

/// Seconds from 1970 to 2000.
const EPOCH: i64 = 946_684_800;
/// The last years for which changes of the clocks are listed. Every calendar that there is stands among them.
const LAST_YEARS: std::ops::Range<i64> = 2068..2096;
/// Seconds from Greenwich that PostgreSQL's offsets stay below.
const FARTHEST: i64 = 16 * 3600;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Zone {
    /// Seconds east of Greenwich.
    Fixed(i32),
    Place(Tz),
}

impl Default for Zone {
    fn default() -> Self {
        Self::Fixed(0)
    }
}

impl Zone {
    /// The zone, and its name as `SHOW` prints it.
    #[must_use]
    pub fn named(text: &str) -> Option<(Self, String)> {
        if text.eq_ignore_ascii_case("UTC") {
            return Some((Self::default(), "UTC".into()));
        }
        let listed = || TZ_VARIANTS.iter().copied().find(|place| place.name().eq_ignore_ascii_case(text));
        if let Some(place) = text.parse::<Tz>().ok().or_else(listed) {
            return Some((Self::Place(place), place.name().into()));
        }
        if let Ok(hours) = text.parse::<f64>() {
            let east = Some(hours * 3600.0).filter(|east| east.abs() < FARTHEST as f64)? as i32;
            let micros = i64::from(east) * SECOND;
            return Some((Self::Fixed(east), format!("<{}>{}", print_offset(micros), print_offset(-micros))));
        }
        // POSIX's way, `GMT-02:00` or `<+02>-02`, counts to the west.
        let offset = match text.strip_prefix('<') {
            Some(rest) => rest.split_once('>')?.1,
            None => text.trim_start_matches(|letter: char| letter.is_ascii_alphabetic()),
        };
        let signed = if offset.starts_with(['+', '-']) { offset.to_owned() } else { format!("+{offset}") };
        let west = timestamp::zone(&signed).filter(|west| west.abs() < FARTHEST)?;
        Some((Self::Fixed(-west as i32), text.to_ascii_uppercase()))
    }

    /// Seconds east of Greenwich, so many seconds after 2000 began.
    pub fn east(self, seconds: i64) -> i32 {
        let place = match self {
            Self::Fixed(east) => return east,
            Self::Place(place) => place,
        };
        let (year, ..) = civil_of(seconds.div_euclid(86_400) + DAYS_TO_2000);
        let begins = |year| days(year, 1, 1);
        let calendar = |year| (begins(year) % 7, begins(year + 1) - begins(year));
        let alike =
            (year >= LAST_YEARS.end).then(|| LAST_YEARS.into_iter().find(|other| calendar(*other) == calendar(year)));
        let seconds = seconds + (begins(alike.flatten().unwrap_or(year)) - begins(year)) * 86_400;
        let time = DateTime::from_timestamp(seconds + EPOCH, 0).unwrap_or_default();
        place.offset_from_utc_datetime(&time.naive_utc()).fix().local_minus_utc()
    }
}
