//! Converts PostgreSQL's text form of dates and timestamps (`DateStyle = ISO`) to ISO 8601 and to
//! PostgreSQL's internal numbers. The functions return `None` for any other text, such as
//! `infinity`, which is then left unchanged.

/// Converts a `timestamp` to ISO 8601. The value has no time zone, so the result has none either.
#[must_use]
pub fn iso(text: &str) -> Option<String> {
    let (text, bc) = strip_era(text);
    let (date, time) = text.split_once(' ')?;
    let (year, month, day) = parse_date(date, bc)?;
    parse_time(time)?;
    Some(format!("{}-{month:02}-{day:02}T{time}", iso_year(year)))
}

/// Converts a `timestamptz` in any time zone to ISO 8601 in UTC.
#[must_use]
pub fn iso_utc(text: &str) -> Option<String> {
    let (text, bc) = strip_era(text);
    let (date, time) = text.split_once(' ')?;
    let (year, month, day) = parse_date(date, bc)?;
    let (time, offset) = time.split_at(time.find(['+', '-'])?);
    let (seconds, fraction) = parse_time(time)?;
    let utc = seconds - zone(offset)?;
    let (year, month, day) = civil_from_days(days(year, month, day) + utc.div_euclid(86_400));
    let second = utc.rem_euclid(86_400);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    Some(format!(
        "{}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}+00:00",
        iso_year(year)
    ))
}

/// Converts a `date` to ISO 8601.
#[must_use]
pub fn iso_date(text: &str) -> Option<String> {
    let (date, bc) = strip_era(text);
    let (year, month, day) = parse_date(date, bc)?;
    Some(format!("{}-{month:02}-{day:02}", iso_year(year)))
}

/// Returns the days since 2000-01-01 for a `date` in the years 1 to 9999.
#[must_use]
pub fn date_number(text: &str) -> Option<i32> {
    i32::try_from(days_from_2000(text.as_bytes().try_into().ok()?)?).ok()
}

/// Returns the microseconds since 2000-01-01 for a `timestamp`, or for a `timestamptz` printed in
/// UTC, in the years 1 to 9999. This runs for every row that is written, so it parses in a single
/// pass.
#[must_use]
pub fn timestamp_number(text: &str) -> Option<i64> {
    let (date, rest) = text.as_bytes().split_first_chunk::<10>()?;
    let (&[b' ', h, i, b':', m, n, b':', s, t], rest) = rest.split_first_chunk::<9>()? else {
        return None;
    };
    let [hour, minute, second] = [[h, i], [m, n], [s, t]].map(|pair| parse_digits(&pair));
    // 24:00:00 and leap seconds are not handled here, because they roll over to another time.
    let [hour, minute, second] =
        [hour.filter(|&h| h < 24)?, minute.filter(|&m| m < 60)?, second.filter(|&s| s < 60)?];
    let fraction = rest.strip_suffix(b"+00").unwrap_or(rest);
    let seconds = days_from_2000(date)? * 86_400 + hour * 3600 + minute * 60 + second;
    Some(seconds * 1_000_000 + micros(fraction)?)
}

/// Microseconds from 1970 to 2000.
const EPOCH_MICROS: i64 = 946_684_800_000_000;

/// Formats microseconds since 1970 as a human-readable time: `2026-12-23 07:40:11.5 UTC`.
#[must_use]
pub fn utc(micros: u64) -> String {
    let (second, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let (day, second) = (second / 86_400, second % 86_400);
    let (year, month, day) = civil_from_days(i64::try_from(day).unwrap_or_default() + DAYS_TO_1970);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    let fraction = format!(".{fraction:06}");
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02}{fraction} UTC")
}

/// Parses the output of [`utc`] and other common forms: with `T` or a space; with an offset, `Z`,
/// or no zone for UTC; without seconds; or a date alone. Returns microseconds since 1970, and
/// truncates finer digits.
#[must_use]
pub fn from_text(text: &str) -> Option<u64> {
    let text = text.trim();
    let without_utc_suffix =
        text.strip_suffix(['Z', 'z']).or_else(|| text.strip_suffix("UTC")).map(str::trim_end);
    let (date, time) =
        without_utc_suffix.unwrap_or(text).split_once([' ', 'T', 't']).unwrap_or((text, "00:00"));
    let (time, offset) = time.split_at(time.find(['+', '-']).unwrap_or(time.len()));
    let east = match offset.split_at_checked(1) {
        None => 0,
        Some((sign, hours)) if without_utc_suffix.is_none() => {
            offset_seconds(hours)? * if sign == "-" { -1 } else { 1 }
        }
        Some(_) => return None,
    };
    let (clock, fraction) = time.trim_end().split_once('.').unwrap_or((time.trim_end(), "0"));
    let seconds = if clock.len() == 5 { ":00" } else { "" };
    let is_numeric = fraction.bytes().all(|byte| byte.is_ascii_digit());
    let fraction = fraction.get(..6).unwrap_or(fraction);
    let local =
        timestamp_number(&format!("{date} {clock}{seconds}.{fraction}")).filter(|_| is_numeric)?;
    u64::try_from(local + EPOCH_MICROS - east * 1_000_000).ok()
}

/// Parses a time zone offset `HH`, `HHMM` or `HH:MM` into seconds. It must be less than 16 hours.
fn offset_seconds(text: &str) -> Option<i64> {
    let (hours, minutes) = match *text.as_bytes() {
        [h, i] => (parse_digits(&[h, i])?, 0),
        [h, i, m, n] | [h, i, b':', m, n] => (parse_digits(&[h, i])?, parse_digits(&[m, n])?),
        _ => return None,
    };
    (hours < 16 && minutes < 60).then_some(hours * 3600 + minutes * 60)
}

/// Converts a fraction such as `.5` to microseconds (500,000). Returns `None` for more than six
/// digits, which the server has to round.
fn micros(fraction: &[u8]) -> Option<i64> {
    let Some((point, digits)) = fraction.split_first() else { return Some(0) };
    let missing = 6_usize.checked_sub(digits.len())?;
    (*point == b'.')
        .then(|| parse_digits(digits))?
        .map(|number| number * 10_i64.pow(missing as u32))
}

/// Returns the days since `2000-01-01`, if the date is valid.
fn days_from_2000(date: &[u8; 10]) -> Option<i64> {
    let [y, e, a, r, b'-', m, n, b'-', d, f] = *date else { return None };
    let (year, month, day) =
        (parse_digits(&[y, e, a, r])?, parse_digits(&[m, n])?, parse_digits(&[d, f])?);
    let days = days(year, month, day);
    let is_valid = (1..=28).contains(&day) && (1..=12).contains(&month)
        || civil_from_days(days) == (year, month, day);
    (year > 0 && is_valid).then_some(days - DAYS_TO_2000)
}

/// Parses up to 18 decimal digits.
fn parse_digits(digits: &[u8]) -> Option<i64> {
    digits.iter().try_fold(0, |sum, digit| {
        digit.is_ascii_digit().then(|| sum * 10 + i64::from(digit - b'0'))
    })
}

/// [`days`] of 2000-01-01.
pub const DAYS_TO_2000: i64 = 730_425;
/// [`days`] of 1970-01-01.
const DAYS_TO_1970: i64 = 719_468;

fn strip_era(text: &str) -> (&str, bool) {
    text.strip_suffix(" BC").map_or((text, false), |text| (text, true))
}

/// Year (astronomical: 1 BC is 0), month, day.
fn parse_date(date: &str, bc: bool) -> Option<(i64, i64, i64)> {
    let mut parts = date.splitn(3, '-').map(|part| part.parse::<i32>().ok().map(i64::from));
    let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
    Some((if bc { 1 - year } else { year }, month, day))
}

/// Returns the seconds since midnight, and the unparsed fraction including its decimal point.
fn parse_time(time: &str) -> Option<(i64, &str)> {
    let (whole, fraction) = time.split_at(time.find('.').unwrap_or(time.len()));
    Some((sexagesimal(whole)?, fraction))
}

/// Parses `+05:30`, `-08` or `+00:19:32` into seconds east of UTC.
pub fn zone(offset: &str) -> Option<i64> {
    let sign = if offset.starts_with('-') { -1 } else { 1 };
    Some(sign * sexagesimal(&offset[1..])?)
}

/// Parses `HH`, `HH:MM` or `HH:MM:SS` into seconds.
fn sexagesimal(text: &str) -> Option<i64> {
    let mut seconds = 0;
    for (part, unit) in text.splitn(3, ':').zip([3600, 60, 1]) {
        seconds += part.parse::<u32>().ok().map(i64::from)? * unit;
    }
    Some(seconds)
}

fn iso_year(year: i64) -> String {
    if (0..=9999).contains(&year) { format!("{year:04}") } else { format!("{year:+05}") }
}

/// Days since 0000-03-01 in the proleptic Gregorian calendar. Years begin in March, so that a leap
/// day is the last.
pub fn days(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let (era, of_era) = (year.div_euclid(400), year.rem_euclid(400));
    let of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    era * 146_097 + of_era * 365 + of_era / 4 - of_era / 100 + of_year
}

/// The inverse of [`days`].
pub fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let (era, day) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let of_era = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let of_year = day - (365 * of_era + of_era / 4 - of_era / 100);
    let march_month = (5 * of_year + 2) / 153;
    let month = (march_month + 2) % 12 + 1;
    let year = era * 400 + of_era + i64::from(month <= 2);
    (year, month, of_year - (153 * march_month + 2) / 5 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn zones_carry_over_days_months_and_years() {
        let table = [
            ("2024-01-01 00:30:00+01", "2023-12-31T23:30:00+00:00"),
            ("2023-12-31 23:30:00.5-08", "2024-01-01T07:30:00.5+00:00"),
            ("2024-02-28 20:00:00-05:30", "2024-02-29T01:30:00+00:00"),
            ("1880-01-01 00:00:00+00:19:32", "1879-12-31T23:40:28+00:00"),
            ("0001-01-01 00:00:00+01", "0000-12-31T23:00:00+00:00"),
            ("0001-01-01 00:00:00+00 BC", "0000-01-01T00:00:00+00:00"),
            ("0002-06-01 00:00:00+00 BC", "-0001-06-01T00:00:00+00:00"),
            ("294276-12-31 23:59:59.999999+00", "+294276-12-31T23:59:59.999999+00:00"),
        ];
        for (text, expected) in table {
            assert_eq!(iso_utc(text).as_deref(), Some(expected), "{text}");
        }
        for text in ["infinity", "-infinity", "", "2024-01-01", "2024-01-01 00:00:00", "a-b-c d+e"]
        {
            assert_eq!(iso_utc(text), None, "{text}");
        }
        assert_eq!(iso("-infinity"), None);
        assert_eq!(iso_date("infinity"), None);
    }

    #[test]
    fn numbers_match_the_server() {
        // From PostgreSQL: SELECT extract(epoch FROM t - timestamptz '2000-01-01Z') * 1e6.
        let table = [
            ("2000-01-01 00:00:00", 0),
            ("2026-12-22 11:19:05.25+00", 851_253_545_250_000),
            ("1999-12-31 23:59:59.999999+00", -1),
            ("0001-01-01 00:00:00+00", -63_082_281_600_000_000),
        ];
        for (text, expected) in table {
            assert_eq!(timestamp_number(text), Some(expected), "{text}");
        }
        let others = [
            "infinity",
            "2026-02-29 00:00:00",
            "2026-13-01 00:00:00",
            "2026-01-01 24:00:00",
            "2026-01-01 0:0:0.1234567",
            "2026-01-01 00:00:00.1234567",
            "2026-01-01 00:00:00+05:30",
            "2026-01-01 00:00:00+0530",
            "2026-01-01 00:00:00-08",
            "0044-03-15 12:00:00+00 BC",
        ];
        for text in others {
            assert_eq!(timestamp_number(text), None, "{text}");
        }
        assert_eq!((date_number("2000-03-01"), date_number("1999-12-31")), (Some(60), Some(-1)));
        assert_eq!((date_number("infinity"), date_number("2026-02-29")), (None, None));
    }

    #[test]
    fn common_time_formats_are_parsed() {
        // date -d '2026-12-23 07:40:11.5Z' +%s
        let half_past = 1_798_011_611_500_000;
        let same = [
            "2026-12-23 08:40:11.5+01",
            "2026-12-23 08:40:11.5 +01:00",
            "2026-12-23T07:40:11.500Z",
            "2026-12-23T07:40:11.500000999",
            "2026-12-23 07:40:11.5 UTC",
            "2026-12-23 07:40:11.5",
            "2026-12-23T02:10:11.5-0530",
        ];
        for text in same {
            assert_eq!(from_text(text), Some(half_past), "{text}");
        }
        assert_eq!(utc(half_past), "2026-12-23 07:40:11.5 UTC");
        assert_eq!(
            (from_text("1970-01-01"), from_text("1970-01-01 00:01")),
            (Some(0), Some(60_000_000))
        );
        assert_eq!(utc(0), "1970-01-01 00:00:00 UTC");
        let invalid = [
            "",
            "noon",
            "2026-02-29",
            "2026-12-23 25:00",
            "2026-12-23 07:40:11+01Z",
            "2026-12-23 07:40+24",
            "2026-12-23 07:40+",
            "2026-12-23 07:40:11.5x",
            "1969-12-31",
            "2026-12-23 07:40:11 CET",
        ];
        for text in invalid {
            assert_eq!(from_text(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn times_round_trip(micros in 0..4_500_000_000_000_000_u64) {
            prop_assert_eq!(from_text(&utc(micros)), Some(micros));
        }

        #[test]
        fn dates_round_trip(day in -3_000_000_i64..120_000_000) {
            let (year, month, of_month) = civil_from_days(day);
            prop_assert_eq!(days(year, month, of_month), day);
            prop_assert!((1..=12).contains(&month) && (1..=31).contains(&of_month));
        }

        #[test]
        fn no_text_panics(text in ".{0,40}", more in "[0-9+: .BC-]{0,40}") {
            for text in [&text, &more] {
                let _ = (iso(text), iso_utc(text), iso_date(text), date_number(text), timestamp_number(text), from_text(text));
            }
        }
    }
}
