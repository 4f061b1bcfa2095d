//! Dates and times in ISO 8601, of the years 1 to 9999. A `timestamptz` without an offset is in UTC, and all are printed in UTC.

use super::{Misfit, SortBytes};
use crate::postgres::timestamp::{date_number, date_text, offset_seconds};

const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;

fn infinite(text: &str) -> Option<String> {
    ["infinity", "-infinity"].into_iter().find(|name| name.eq_ignore_ascii_case(text)).map(str::to_owned)
}

pub(super) fn date(text: &str) -> Result<String, Misfit> {
    infinite(text).map_or_else(|| date_text(parts(text)?.0).ok_or(Misfit::Range), Ok)
}

pub(super) fn time(text: &str) -> Result<String, Misfit> {
    Ok(print_clock(clock_with_zone(text)?.0))
}

pub(super) fn timestamp(text: &str, has_zone: bool) -> Result<String, Misfit> {
    if let Some(infinite) = infinite(text) {
        return Ok(infinite);
    }
    let (day, clock, east) = parts(text)?;
    let micros = day * DAY + clock - if has_zone { east * SECOND } else { 0 };
    let date = date_text(micros.div_euclid(DAY)).ok_or(Misfit::Range)?;
    Ok(format!("{date} {}{}", print_clock(micros.rem_euclid(DAY)), if has_zone { "+00" } else { "" }))
}

/// The printed forms sort as they are: `-` comes before the digits, and `i` behind them.
pub(super) fn sorted(text: &str) -> SortBytes {
    text.trim_end_matches("+00").as_bytes().into()
}

/// Days since 2000, microseconds of the day, and seconds east of UTC.
fn parts(text: &str) -> Result<(i64, i64, i64), Misfit> {
    let (date, time) = text.split_once([' ', 'T', 't']).unwrap_or((text, "00:00"));
    let [year, month, day] = numbers(date, '-').filter(|_| date.find('-') == Some(4)).ok_or(Misfit::Syntax)?;
    let day = date_number(&format!("{year:04}-{month:02}-{day:02}")).ok_or(Misfit::Range)?;
    let (clock, east) = clock_with_zone(time.trim_start())?;
    Ok((day.into(), clock, east))
}

fn numbers(text: &str, between: char) -> Option<[i64; 3]> {
    let number = |part: &str| part.parse::<u16>().ok().filter(|_| !part.starts_with('+')).map(i64::from);
    text.split(between).map(number).collect::<Option<Vec<_>>>()?.try_into().ok()
}

fn clock_with_zone(text: &str) -> Result<(i64, i64), Misfit> {
    let (clock, zone) =
        text.split_at(text.find(|next: char| !matches!(next, '0'..='9' | ':' | '.')).unwrap_or(text.len()));
    let east = match zone.trim_start().to_ascii_uppercase().as_str() {
        "" | "Z" | "UTC" | "GMT" => Some(0),
        zone => zone.strip_prefix('+').and_then(offset).or_else(|| Some(-offset(zone.strip_prefix('-')?)?)),
    };
    let (whole, fraction) = clock.split_once('.').unwrap_or((clock, ""));
    let without_seconds = || numbers(&format!("{whole}:0"), ':').filter(|_| fraction.is_empty());
    let [hour, minute, second] = numbers(whole, ':').or_else(without_seconds).ok_or(Misfit::Syntax)?;
    // PostgreSQL rounds it as a float, too.
    let fraction = format!("0.{fraction}0").parse::<f64>().map_err(|_| Misfit::Syntax)?;
    let micros = (hour * 3_600 + minute * 60 + second) * SECOND + (fraction * 1e6).round_ties_even() as i64;
    if minute > 59 || second > 60 || micros > DAY {
        return Err(Misfit::Range);
    }
    Ok((micros, east.ok_or(Misfit::Syntax)?))
}

fn offset(text: &str) -> Option<i64> {
    let has_one_digit = text.len() == 1 || text.find(':') == Some(1);
    offset_seconds(&format!("{}{text}", if has_one_digit { "0" } else { "" }))
}

fn print_clock(micros: i64) -> String {
    let (second, fraction) = (micros / SECOND, format!(".{:06}", micros % SECOND));
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    format!("{:02}:{:02}:{:02}{fraction}", second / 3_600, second / 60 % 60, second % 60)
}
