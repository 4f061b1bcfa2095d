//! Dates and times in ISO format, stored as days and microseconds since 2000. `i64::MIN` and
//! `i64::MAX` are the infinities.

use super::ParseError;
use crate::pg_text::timestamp::{self, DAYS_TO_2000};

pub const SECOND: i64 = 1_000_000;
pub const MINUTE: i64 = 60 * SECOND;
pub const HOUR: i64 = 60 * MINUTE;
pub const DAY: i64 = 24 * HOUR;
/// 1970-01-01, in days since 2000.
pub const UNIX_EPOCH: i64 = -10_957;
/// PostgreSQL's bounds, in days: 4714 BC to 5874897 for dates, to 294276 for timestamps.
const DATES: std::ops::Range<i64> = -2_451_545..2_145_031_949;
const TIMESTAMP_DAYS_END: i64 = 106_751_983;

#[must_use]
pub fn is_infinite(time: i64) -> bool {
    time == i64::MIN || time == i64::MAX
}

#[must_use]
pub fn checked_date(days: i64) -> Option<i64> {
    Some(days).filter(|days| DATES.contains(days))
}

#[must_use]
pub fn checked_timestamp(days: i64, micros: i64) -> Option<i64> {
    let time = i64::try_from(i128::from(days) * i128::from(DAY) + i128::from(micros)).ok();
    time.filter(|moment| (DATES.start * DAY..TIMESTAMP_DAYS_END * DAY).contains(moment))
}

/// Range-checks a UTC offset, in microseconds east of Greenwich.
#[must_use]
pub fn checked_offset(east: i64) -> Option<i64> {
    Some(east).filter(|east| east.abs() < 16 * HOUR)
}

/// Returns the days since 2000-01-01. Year 0 is 1 BC.
#[must_use]
pub fn days(year: i64, month: i64, day: i64) -> i64 {
    timestamp::days(year, month, day) - DAYS_TO_2000
}

/// Returns the year, month and day.
#[must_use]
pub fn civil(days: i64) -> (i64, i64, i64) {
    timestamp::civil_from_days(days + DAYS_TO_2000)
}

#[must_use]
pub fn days_in_month(year: i64, month: i64) -> i64 {
    days(year + month / 12, month % 12 + 1, 1) - days(year, month, 1)
}

/// Returns the day of the week, where 0 is Monday.
#[must_use]
pub fn weekday(days: i64) -> i64 {
    (days + 5).rem_euclid(7)
}

#[must_use]
pub fn print_time_of_day(micros: u64) -> String {
    let (seconds, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let clock = format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    if fraction == 0 {
        clock
    } else {
        format!("{clock}.{fraction:06}").trim_end_matches('0').to_owned()
    }
}

/// Formats a UTC offset, in microseconds east of Greenwich: `+01`, `-05:30`.
#[must_use]
pub fn print_offset(east: i64) -> String {
    format!(
        "{}{}",
        if east < 0 { '-' } else { '+' },
        print_time_of_day(east.unsigned_abs()).trim_end_matches(":00")
    )
}

#[must_use]
pub fn print_date(days: i64) -> String {
    print_infinity(days).unwrap_or_else(|| print_day(days, ""))
}

/// Formats a timestamp. With a UTC offset, prints the local time at that offset.
#[must_use]
pub fn print_timestamp(time: i64, east: Option<i64>) -> String {
    print_infinity(time).unwrap_or_else(|| {
        let local = time.saturating_add(east.unwrap_or(0));
        let (clock, offset) =
            (print_time_of_day(local.rem_euclid(DAY).unsigned_abs()), east.map(print_offset));
        print_day(local.div_euclid(DAY), &format!(" {clock}{}", offset.unwrap_or_default()))
    })
}

fn print_infinity(time: i64) -> Option<String> {
    is_infinite(time).then(|| if time < 0 { "-infinity" } else { "infinity" }.into())
}

fn print_day(days: i64, clock: &str) -> String {
    let (year, month, day) = civil(days);
    let (year, era) = if year > 0 { (year, "") } else { (1 - year, " BC") };
    format!("{year:04}-{month:02}-{day:02}{clock}{era}")
}

pub fn date(text: &str) -> Result<i64, ParseError> {
    match infinity(text) {
        Some(infinity) => Ok(infinity),
        None => {
            checked_date(parse(text, |fields| fields.date.is_some())?.0).ok_or(ParseError::Range)
        }
    }
}

/// Parses a time of day into microseconds, and its UTC offset (microseconds east) if it has one.
pub fn time(text: &str) -> Result<(i64, Option<i64>), ParseError> {
    parse(text, |fields| fields.time.is_some()).map(|(_, clock, east)| (clock, east))
}

/// Parses a timestamp, and returns whether it is in UTC. It is if the type `has_zone` and the text
/// has an offset. Otherwise it is the local time as written.
pub fn timestamp(text: &str, has_zone: bool) -> Result<(i64, bool), ParseError> {
    if let Some(infinity) = infinity(text) {
        return Ok((infinity, true));
    }
    let (days, clock, east) = parse(text, |fields| fields.date.is_some())?;
    let east = east.filter(|_| has_zone);
    Ok((
        checked_timestamp(days, clock - east.unwrap_or(0)).ok_or(ParseError::Range)?,
        east.is_some(),
    ))
}

fn infinity(text: &str) -> Option<i64> {
    let names = [("infinity", i64::MAX), ("-infinity", i64::MIN)];
    names
        .into_iter()
        .find(|(name, _)| text.trim_ascii().eq_ignore_ascii_case(name))
        .map(|(_, time)| time)
}

/// Parses a date and time into days, microseconds of the day, and the UTC offset.
fn parse(
    text: &str,
    has_required_fields: fn(&DateTimeFields) -> bool,
) -> Result<(i64, i64, Option<i64>), ParseError> {
    let text = Some(text.trim_ascii()).filter(|text| !text.eq_ignore_ascii_case("epoch"));
    let fields = Scanner(text.unwrap_or("1970-01-01 00:00Z"))
        .date_time()
        .filter(has_required_fields)
        .ok_or(ParseError::Syntax)?;
    let (days, clock) = fields.checked().ok_or(ParseError::Range)?;
    Ok((days, clock, fields.offset))
}

#[derive(Default)]
struct DateTimeFields {
    date: Option<[i64; 3]>,
    is_before_christ: bool,
    /// Hours, minutes and microseconds.
    time: Option<[i64; 3]>,
    offset: Option<i64>,
}

impl DateTimeFields {
    fn checked(&self) -> Option<(i64, i64)> {
        let ([written_year, month, day], [hours, minutes, micros]) =
            (self.date.unwrap_or([2000, 1, 1]), self.time.unwrap_or_default());
        let year = if self.is_before_christ { 1 - written_year } else { written_year };
        let clock = hours * HOUR + minutes * MINUTE + micros;
        let is_date = written_year > 0
            && (1..=12).contains(&month)
            && (1..=days_in_month(year, month)).contains(&day);
        (is_date && minutes < 60 && micros <= MINUTE && clock <= DAY)
            .then(|| (days(year, month, day), clock))
    }
}

struct Scanner<'a>(&'a str);

impl Scanner<'_> {
    fn eat(&mut self, word: &str) -> bool {
        let is_match =
            self.0.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        if is_match {
            self.0 = &self.0[word.len()..];
        }
        is_match
    }

    fn digits(&self) -> usize {
        self.0.bytes().take_while(u8::is_ascii_digit).count()
    }

    fn number(&mut self, max_digits: usize) -> Option<i64> {
        let (digits, rest) = self.0.split_at(self.digits().min(max_digits));
        self.0 = rest;
        digits.parse().ok()
    }

    fn number_after(&mut self, separator: &str) -> Option<i64> {
        if self.eat(separator) { self.number(2) } else { None }
    }

    fn skip_space(&mut self) {
        self.0 = self.0.trim_ascii_start();
    }

    fn date_time(mut self) -> Option<DateTimeFields> {
        let mut fields = DateTimeFields::default();
        if self.digits() == 8 {
            fields.date = Some([self.number(4)?, self.number(2)?, self.number(2)?]);
        } else if self.digits() >= 4 {
            fields.date = Some([self.number(7)?, self.number_after("-")?, self.number_after("-")?]);
        }
        if fields.date.is_some() && self.digits() > 0 {
            return None;
        }
        self.eat("t");
        self.skip_space();
        if self.digits() > 0 {
            fields.time = Some([self.number(2)?, self.number_after(":")?, self.seconds()?]);
        }
        self.skip_space();
        // JDBC puts the era before the zone, PostgreSQL after it.
        fields.is_before_christ = self.eat("bc");
        self.skip_space();
        if self.eat("z") || self.eat("utc") || self.eat("gmt") {
            fields.offset = Some(0);
        } else if self.0.starts_with(['+', '-']) {
            fields.offset = Some(self.offset()?);
        }
        self.skip_space();
        fields.is_before_christ |= !self.eat("ad") && self.eat("bc");
        self.0.is_empty().then_some(fields)
    }

    fn seconds(&mut self) -> Option<i64> {
        if !self.eat(":") {
            return Some(0);
        }
        let whole_seconds = self.number(2)? * SECOND;
        let Some(fraction) = self.0.strip_prefix('.') else { return Some(whole_seconds) };
        let (fraction, rest) = self.0.split_at(1 + Scanner(fraction).digits());
        self.0 = rest;
        Some(whole_seconds + (fraction.parse::<f64>().ok()? * 1e6).round_ties_even() as i64)
    }

    fn offset(&mut self) -> Option<i64> {
        let sign = if self.eat("+") || !self.eat("-") { 1 } else { -1 };
        let hours = self.number(if self.digits() == 3 { 1 } else { 2 })?;
        let has_colons = self.eat(":");
        let minutes = self.number(2).unwrap_or(0);
        let seconds = if has_colons { self.number_after(":").unwrap_or(0) } else { 0 };
        checked_offset(sign * (hours * HOUR + minutes * MINUTE + seconds * SECOND))
            .filter(|_| minutes < 60 && seconds < 60)
    }
}
