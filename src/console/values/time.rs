//! Dates, times and intervals in binary: days and microseconds from 2000.

use super::Zone;
use crate::postgres::timestamp::{DAYS_TO_2000, civil, civil_of, clock, days, era, micros, zone};

const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;

fn day_number(date: &str, is_bc: bool) -> Option<i64> {
    let (year, month, day) = civil(date, is_bc)?;
    Some(days(year, month, day) - DAYS_TO_2000)
}

/// The date, and what ends the value.
fn date_text(day: i64) -> (String, &'static str) {
    let (year, month, day) = civil_of(day + DAYS_TO_2000);
    let (year, era) = if year > 0 { (year, "") } else { (1 - year, " BC") };
    (format!("{year:04}-{month:02}-{day:02}"), era)
}

/// Microseconds of `HH:MM:SS.ffffff`; the hours may be many.
fn clock_number(time: &str) -> Option<i64> {
    let (seconds, fraction) = clock(time)?;
    seconds.checked_mul(SECOND)?.checked_add(micros(fraction.as_bytes())?)
}

fn clock_text(micros: u64) -> String {
    let (seconds, fraction) = (micros / 1_000_000, format!(".{:06}", micros % 1_000_000));
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{:02}:{:02}:{:02}{fraction}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}

/// A time, and its seconds east of Greenwich.
fn with_offset(time: &str) -> Option<(i64, i64)> {
    let (time, offset) = time.split_at(time.find(['+', '-']).unwrap_or(time.len()));
    Some((clock_number(time)?, if offset.is_empty() { 0 } else { zone(offset)? }))
}

pub fn offset_text(east: i32) -> String {
    let text = clock_text(u64::from(east.unsigned_abs()) * 1_000_000);
    format!("{}{}", if east < 0 { '-' } else { '+' }, text.trim_end_matches(":00"))
}

pub fn date_to_binary(text: &str) -> Option<Vec<u8>> {
    let day = match era(text) {
        ("infinity", _) => i32::MAX,
        ("-infinity", _) => i32::MIN,
        (date, is_bc) => day_number(date, is_bc)?.try_into().ok()?,
    };
    Some(day.to_be_bytes().into())
}

pub fn date_to_text(bytes: &[u8]) -> Option<String> {
    Some(match i32::from_be_bytes(bytes.try_into().ok()?) {
        i32::MAX => "infinity".into(),
        i32::MIN => "-infinity".into(),
        day => {
            let (date, era) = date_text(day.into());
            date + era
        }
    })
}

pub fn time_to_binary(text: &str) -> Option<Vec<u8>> {
    Some(clock_number(text)?.to_be_bytes().into())
}

pub fn time_to_text(bytes: &[u8]) -> Option<String> {
    let micros = u64::from_be_bytes(bytes.try_into().ok()?);
    (micros <= DAY.unsigned_abs()).then(|| clock_text(micros))
}

pub fn timetz_to_binary(text: &str) -> Option<Vec<u8>> {
    let (micros, east) = with_offset(text)?;
    Some([&micros.to_be_bytes()[..], &i32::try_from(-east).ok()?.to_be_bytes()].concat())
}

pub fn timetz_to_text(bytes: &[u8]) -> Option<String> {
    let (time, west) = bytes.split_last_chunk()?;
    Some(time_to_text(time)? + &offset_text(i32::from_be_bytes(*west).checked_neg()?))
}

/// With or without a zone.
fn stamp_number(text: &str) -> Option<i64> {
    let (text, is_bc) = era(text);
    let (date, time) = text.split_once(' ')?;
    let (micros, east) = with_offset(time)?;
    day_number(date, is_bc)?.checked_mul(DAY)?.checked_add(micros)?.checked_sub(east.checked_mul(SECOND)?)
}

fn stamp_text(micros: i64, east: Option<i32>) -> Option<String> {
    let local = micros.checked_add(i64::from(east.unwrap_or(0)) * SECOND)?;
    let (date, era) = date_text(local.div_euclid(DAY));
    let (time, offset) = (clock_text(local.rem_euclid(DAY).unsigned_abs()), east.map(offset_text));
    Some(format!("{date} {time}{}{era}", offset.unwrap_or_default()))
}

pub fn stamp_to_binary(text: &str) -> Option<Vec<u8>> {
    let micros = match text {
        "infinity" => i64::MAX,
        "-infinity" => i64::MIN,
        text => stamp_number(text)?,
    };
    Some(micros.to_be_bytes().into())
}

pub fn stamp_to_text(bytes: &[u8], east: Option<i32>) -> Option<String> {
    match i64::from_be_bytes(bytes.try_into().ok()?) {
        i64::MAX => Some("infinity".into()),
        i64::MIN => Some("-infinity".into()),
        micros => stamp_text(micros, east),
    }
}

/// A `timestamptz` as clocks of this zone show it.
pub fn in_zone(text: &str, zone: Zone) -> Option<String> {
    let micros = stamp_number(text)?;
    stamp_text(micros, Some(zone.east(micros.div_euclid(SECOND))))
}

/// From `1 year 2 mons -3 days +04:05:06`.
pub fn interval_to_binary(text: &str) -> Option<Vec<u8>> {
    let (mut months, mut days, mut micros) = (0_i32, 0_i32, 0);
    let mut words = text.split(' ');
    while let Some(word) = words.next() {
        if word.contains(':') {
            micros = clock_number(word.trim_start_matches(['+', '-']))? * if word.starts_with('-') { -1 } else { 1 };
            continue;
        }
        let count: i32 = word.parse().ok()?;
        match words.next()?.trim_end_matches('s') {
            "year" => months = months.checked_add(count.checked_mul(12)?)?,
            "mon" => months = months.checked_add(count)?,
            "day" => days = count,
            _ => return None,
        }
    }
    Some([&micros.to_be_bytes()[..], &days.to_be_bytes(), &months.to_be_bytes()].concat())
}

pub fn interval_to_text(bytes: &[u8]) -> Option<String> {
    let (micros, rest) = bytes.split_first_chunk()?;
    let (days, months) = rest.split_first_chunk()?;
    let (micros, days, months) =
        (i64::from_be_bytes(*micros), i32::from_be_bytes(*days), i32::from_be_bytes(months.try_into().ok()?));
    // What follows a negative part says its sign.
    let (mut parts, mut plus) = (Vec::new(), "");
    for (count, unit) in [(months / 12, "year"), (months % 12, "mon"), (days, "day")] {
        if count != 0 {
            parts.push(format!(
                "{}{count} {unit}{}",
                if count > 0 { plus } else { "" },
                if count == 1 { "" } else { "s" }
            ));
            plus = if count < 0 { "+" } else { "" };
        }
    }
    if micros != 0 || parts.is_empty() {
        parts.push(format!("{}{}", if micros < 0 { "-" } else { plus }, clock_text(micros.unsigned_abs())));
    }
    Some(parts.join(" "))
}
