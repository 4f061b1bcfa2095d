//! Dates and times in ISO form, as days and microseconds since 2000. The least and the greatest number are the infinities.

use super::Misfit;
use crate::postgres::timestamp::{self, DAYS_TO_2000};

pub const SECOND: i64 = 1_000_000;
pub const MINUTE: i64 = 60 * SECOND;
pub const HOUR: i64 = 60 * MINUTE;
pub const DAY: i64 = 24 * HOUR;
/// 1970, in days.
pub const UNIX_EPOCH: i64 = -10_957;
/// PostgreSQL's bounds, in days: 4714 BC to 5874897 for dates, to 294276 for timestamps.
const DATES: std::ops::Range<i64> = -2_451_545..2_145_031_949;
const TIMESTAMP_DAYS_END: i64 = 106_751_983;

#[must_use]
pub fn is_infinite(moment: i64) -> bool {
    moment == i64::MIN || moment == i64::MAX
}

#[must_use]
pub fn checked_date(days: i64) -> Option<i64> {
    Some(days).filter(|days| DATES.contains(days))
}

#[must_use]
pub fn checked_timestamp(days: i64, micros: i64) -> Option<i64> {
    let moment = i64::try_from(i128::from(days) * i128::from(DAY) + i128::from(micros)).ok();
    moment.filter(|moment| (DATES.start * DAY..TIMESTAMP_DAYS_END * DAY).contains(moment))
}

/// Of microseconds east of Greenwich.
#[must_use]
pub fn checked_offset(east: i64) -> Option<i64> {
    Some(east).filter(|east| east.abs() < 16 * HOUR)
}

/// The year 0 is 1 BC.
#[must_use]
pub fn days(year: i64, month: i64, day: i64) -> i64 {
    timestamp::days(year, month, day) - DAYS_TO_2000
}

/// The year, month and day.
#[must_use]
pub fn civil(days: i64) -> (i64, i64, i64) {
    timestamp::civil_of(days + DAYS_TO_2000)
}

#[must_use]
pub fn days_in_month(year: i64, month: i64) -> i64 {
    days(year + month / 12, month % 12 + 1, 1) - days(year, month, 1)
}

/// 0 is Monday.
#[must_use]
pub fn weekday(days: i64) -> i64 {
    (days + 5).rem_euclid(7)
}

#[must_use]
pub fn print_clock(micros: u64) -> String {
    let (seconds, fraction) = (micros / 1_000_000, micros % 1_000_000);
    let clock = format!("{:02}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60);
    if fraction == 0 { clock } else { format!("{clock}.{fraction:06}").trim_end_matches('0').to_owned() }
}

/// Of microseconds east of Greenwich: `+01`, `-05:30`.
#[must_use]
pub fn print_offset(east: i64) -> String {
    format!("{}{}", if east < 0 { '-' } else { '+' }, print_clock(east.unsigned_abs()).trim_end_matches(":00"))
}

#[must_use]
pub fn print_date(days: i64) -> String {
    print_infinity(days).unwrap_or_else(|| print_day(days, ""))
}

/// With an offset, as the clocks show it there.
#[must_use]
pub fn print_timestamp(moment: i64, east: Option<i64>) -> String {
    print_infinity(moment).unwrap_or_else(|| {
        let local = moment.saturating_add(east.unwrap_or(0));
        let (clock, offset) = (print_clock(local.rem_euclid(DAY).unsigned_abs()), east.map(print_offset));
        print_day(local.div_euclid(DAY), &format!(" {clock}{}", offset.unwrap_or_default()))
    })
}

fn print_infinity(moment: i64) -> Option<String> {
    is_infinite(moment).then(|| if moment < 0 { "-infinity" } else { "infinity" }.into())
}

fn print_day(days: i64, clock: &str) -> String {
    let (year, month, day) = civil(days);
    let (year, era) = if year > 0 { (year, "") } else { (1 - year, " BC") };
    format!("{year:04}-{month:02}-{day:02}{clock}{era}")
}

pub fn date(text: &str) -> Result<i64, Misfit> {
    match infinity(text) {
        Some(infinity) => Ok(infinity),
        None => checked_date(read(text, |written| written.date.is_some())?.0).ok_or(Misfit::Range),
    }
}

/// Microseconds of the day, and those east of Greenwich if the text names them.
pub fn time(text: &str) -> Result<(i64, Option<i64>), Misfit> {
    read(text, |written| written.clock.is_some()).map(|(_, clock, east)| (clock, east))
}

/// The moment, and whether it is in UTC: where the type `has_zone` and the text an offset. Else it is what the text shows.
pub fn timestamp(text: &str, has_zone: bool) -> Result<(i64, bool), Misfit> {
    if let Some(infinity) = infinity(text) {
        return Ok((infinity, true));
    }
    let (days, clock, east) = read(text, |written| written.date.is_some())?;
    let east = east.filter(|_| has_zone);
    Ok((checked_timestamp(days, clock - east.unwrap_or(0)).ok_or(Misfit::Range)?, east.is_some()))
}

fn infinity(text: &str) -> Option<i64> {
    let names = [("infinity", i64::MAX), ("-infinity", i64::MIN)];
    names.into_iter().find(|(name, _)| text.trim_ascii().eq_ignore_ascii_case(name)).map(|(_, moment)| moment)
}

/// Days, microseconds of the day, and the offset.
fn read(text: &str, is_enough: fn(&Written) -> bool) -> Result<(i64, i64, Option<i64>), Misfit> {
    let text = Some(text.trim_ascii()).filter(|text| !text.eq_ignore_ascii_case("epoch"));
    let written = Reader(text.unwrap_or("1970-01-01 00:00Z")).moment().filter(is_enough).ok_or(Misfit::Syntax)?;
    let (days, clock) = written.checked().ok_or(Misfit::Range)?;
    Ok((days, clock, written.offset))
}

#[derive(Default)]
struct Written {
    date: Option<[i64; 3]>,
    is_before_christ: bool,
    /// Hours, minutes and microseconds.
    clock: Option<[i64; 3]>,
    offset: Option<i64>,
}

impl Written {
    fn checked(&self) -> Option<(i64, i64)> {
        let ([written_year, month, day], [hours, minutes, micros]) =
            (self.date.unwrap_or([2000, 1, 1]), self.clock.unwrap_or_default());
        let year = if self.is_before_christ { 1 - written_year } else { written_year };
        let clock = hours * HOUR + minutes * MINUTE + micros;
        let is_date = written_year > 0 && (1..=12).contains(&month) && (1..=days_in_month(year, month)).contains(&day);
        (is_date && minutes < 60 && micros <= MINUTE && clock <= DAY).then(|| (days(year, month, day), clock))
    }
}

struct Reader<'a>(&'a str);

impl Reader<'_> {
    fn eat(&mut self, word: &str) -> bool {
        let is_there = self.0.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word));
        if is_there {
            self.0 = &self.0[word.len()..];
        }
        is_there
    }

    fn digits(&self) -> usize {
        self.0.bytes().take_while(u8::is_ascii_digit).count()
    }

    fn number(&mut self, most: usize) -> Option<i64> {
        let (digits, rest) = self.0.split_at(self.digits().min(most));
        self.0 = rest;
        digits.parse().ok()
    }

    fn after(&mut self, separator: &str) -> Option<i64> {
        if self.eat(separator) { self.number(2) } else { None }
    }

    fn skip_space(&mut self) {
        self.0 = self.0.trim_ascii_start();
    }

    fn moment(mut self) -> Option<Written> {
        let mut written = Written::default();
        if self.digits() == 8 {
            written.date = Some([self.number(4)?, self.number(2)?, self.number(2)?]);
        } else if self.digits() >= 4 {
            written.date = Some([self.number(7)?, self.after("-")?, self.after("-")?]);
        }
        if written.date.is_some() && self.digits() > 0 {
            return None;
        }
        self.eat("t");
        self.skip_space();
        if self.digits() > 0 {
            written.clock = Some([self.number(2)?, self.after(":")?, self.seconds()?]);
        }
        self.skip_space();
        // JDBC puts the era before the zone, PostgreSQL behind it.
        written.is_before_christ = self.eat("bc");
        self.skip_space();
        if self.eat("z") || self.eat("utc") || self.eat("gmt") {
            written.offset = Some(0);
        } else if self.0.starts_with(['+', '-']) {
            written.offset = Some(self.offset()?);
        }
        self.skip_space();
        written.is_before_christ |= !self.eat("ad") && self.eat("bc");
        self.0.is_empty().then_some(written)
    }

    fn seconds(&mut self) -> Option<i64> {
        if !self.eat(":") {
            return Some(0);
        }
        let whole = self.number(2)? * SECOND;
        let Some(fraction) = self.0.strip_prefix('.') else { return Some(whole) };
        let (fraction, rest) = self.0.split_at(1 + Reader(fraction).digits());
        self.0 = rest;
        Some(whole + (fraction.parse::<f64>().ok()? * 1e6).round_ties_even() as i64)
    }

    fn offset(&mut self) -> Option<i64> {
        let sign = if self.eat("+") || !self.eat("-") { 1 } else { -1 };
        let hours = self.number(if self.digits() == 3 { 1 } else { 2 })?;
        let has_colons = self.eat(":");
        let minutes = self.number(2).unwrap_or(0);
        let seconds = if has_colons { self.after(":").unwrap_or(0) } else { 0 };
        checked_offset(sign * (hours * HOUR + minutes * MINUTE + seconds * SECOND))
            .filter(|_| minutes < 60 && seconds < 60)
    }
}
