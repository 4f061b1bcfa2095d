//! `interval`, in the `postgres` interval style.

use super::ParseError;
use super::calendar::{self, DAY, HOUR, MINUTE, SECOND};

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Interval {
    pub months: i32,
    pub days: i32,
    pub micros: i64,
}

/// Normalizes any spelling of a time unit to the singular name that `extract` uses.
#[must_use]
pub fn unit(word: &str) -> String {
    let word = word.to_ascii_lowercase();
    match word.as_str() {
        "us" | "usec" | "usecs" | "microseconds" => "microsecond",
        "ms" | "msec" | "msecs" | "milliseconds" => "millisecond",
        "s" | "sec" | "secs" | "seconds" => "second",
        "m" | "min" | "mins" | "minutes" => "minute",
        "h" | "hr" | "hrs" | "hours" => "hour",
        "d" | "days" => "day",
        "w" | "weeks" => "week",
        "mon" | "mons" | "months" => "month",
        "y" | "yr" | "yrs" | "years" => "year",
        "decades" => "decade",
        "centuries" => "century",
        "millennia" => "millennium",
        other => other,
    }
    .to_owned()
}

/// Returns the microseconds in a unit of fixed length.
#[must_use]
pub fn micros_of(unit: &str) -> Option<i64> {
    let lengths = [
        ("microsecond", 1),
        ("millisecond", 1_000),
        ("second", SECOND),
        ("minute", MINUTE),
        ("hour", HOUR),
    ];
    lengths.iter().find(|(name, _)| *name == unit).map(|(_, micros)| *micros)
}

impl Interval {
    /// Builds an interval from months, days and microseconds, if they are in range.
    #[must_use]
    pub fn checked([months, days, micros]: [i128; 3]) -> Option<Self> {
        Some(Self {
            months: months.try_into().ok()?,
            days: days.try_into().ok()?,
            micros: micros.try_into().ok()?,
        })
    }

    pub fn read(text: &str) -> Result<Self, ParseError> {
        Self::checked(parse_parts(&text.to_ascii_lowercase()).ok_or(ParseError::Syntax)?)
            .ok_or(ParseError::Range)
    }
}

fn parse_parts(text: &str) -> Option<[i128; 3]> {
    let text = text.trim_ascii();
    let (text, sign) = text.strip_suffix(" ago").map_or((text, 1), |text| (text, -1));
    let mut rest = text.strip_prefix('@').unwrap_or(text).trim_ascii_start();
    let mut sum = [0; 3];
    let mut units = Vec::new();
    while !rest.is_empty() {
        let (number, tail) =
            rest.split_at(rest.find(|it| !"+-.:0123456789".contains(it)).unwrap_or(rest.len()));
        let tail = tail.trim_ascii_start();
        let (word, tail) = tail.split_at(tail.bytes().take_while(u8::is_ascii_alphabetic).count());
        rest = tail.trim_ascii_start();
        let (unit, amounts) = match (number.contains(':'), word) {
            (true, "") => ("hour".to_owned(), [0, 0, parse_time(number)?]),
            (false, "") if rest.is_empty() => {
                ("second".to_owned(), parse_amount(number, "second")?)
            }
            (false, "") if rest.contains(':') => ("day".to_owned(), parse_amount(number, "day")?),
            _ => (unit(word), parse_amount(number, &unit(word))?),
        };
        if units.contains(&unit) {
            return None;
        }
        units.push(unit);
        sum = [0, 1, 2].map(|index| sum[index] + amounts[index] * sign);
    }
    (!units.is_empty()).then_some(sum)
}

fn parse_time(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let mut fields = unsigned.splitn(3, ':');
    let hours = fields.next()?.parse::<u64>().ok()?;
    let minutes = fields.next()?.parse::<u8>().ok()?;
    let [_, _, seconds] = parse_amount(fields.next().unwrap_or("0"), "second")?;
    let micros = (i128::from(hours) * 60 + i128::from(minutes)) * i128::from(MINUTE) + seconds;
    (minutes < 60 && (0..=i128::from(MINUTE)).contains(&seconds))
        .then_some(if text.starts_with('-') { -micros } else { micros })
}

fn parse_amount(number: &str, unit: &str) -> Option<[i128; 3]> {
    let sign = number.parse::<f64>().ok()?.signum();
    let (whole, fraction) =
        number.trim_start_matches(['+', '-']).split_once('.').unwrap_or((number, ""));
    let whole = if whole.is_empty() {
        0
    } else {
        i128::from(whole.parse::<i64>().ok()?).abs() * sign as i128
    };
    let fraction = format!("0.{fraction}").parse::<f64>().ok()? * sign;
    let rounded = |factor: i64| (fraction * factor as f64).round_ties_even() as i128;
    let in_days = |days: f64| (days as i128, (days.fract() * DAY as f64).round_ties_even() as i128);
    let in_months = |months: i64| Some([whole * i128::from(months) + rounded(months), 0, 0]);
    let (months, days, (more_days, micros)) = match unit {
        "millennium" => return in_months(12_000),
        "century" => return in_months(1_200),
        "decade" => return in_months(120),
        "year" => return in_months(12),
        "month" => (whole, 0, in_days(fraction * 30.0)),
        "week" => (0, whole * 7, in_days(fraction * 7.0)),
        "day" => (0, whole, in_days(fraction)),
        _ => {
            return micros_of(unit)
                .map(|micros| [0, 0, whole * i128::from(micros) + rounded(micros)]);
        }
    };
    Some([months, days + more_days, micros])
}

impl std::fmt::Display for Interval {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut parts = Vec::new();
        let mut follows_negative = false;
        for (amount, unit) in
            [(self.months / 12, "year"), (self.months % 12, "mon"), (self.days, "day")]
        {
            if amount != 0 {
                let sign = if follows_negative && amount > 0 { "+" } else { "" };
                parts.push(format!("{sign}{amount} {unit}{}", if amount == 1 { "" } else { "s" }));
                follows_negative = amount < 0;
            }
        }
        if parts.is_empty() || self.micros != 0 {
            let plus = if follows_negative { "+" } else { "" };
            let sign = if self.micros < 0 { "-" } else { plus };
            parts
                .push(format!("{sign}{}", calendar::print_time_of_day(self.micros.unsigned_abs())));
        }
        out.write_str(&parts.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_printed_as_postgresql_prints_them() {
        let table = [
            ("0", "00:00:00"),
            ("14 months 3 days 4:05:06.70", "1 year 2 mons 3 days 04:05:06.7"),
            ("1.5 years", "1 year 6 mons"),
            ("1.5 mons", "1 mon 15 days"),
            ("1.5 weeks", "10 days 12:00:00"),
            ("3 4:05", "3 days 04:05:00"),
            ("100H 90min", "101:30:00"),
            ("-1 day 2 hours", "-1 days +02:00:00"),
            ("@ 1 day 2 hours ago", "-1 days -02:00:00"),
        ];
        for (text, expected) in table {
            assert_eq!(Interval::read(text).unwrap().to_string(), expected, "{text}");
        }
    }

    #[test]
    fn invalid_intervals_are_classified() {
        for text in ["", "day", "1 fortnight", "1 day 2 days"] {
            assert_eq!(Interval::read(text), Err(ParseError::Syntax), "{text}");
        }
        for text in ["2147483648 days", "178956971 years"] {
            assert_eq!(Interval::read(text), Err(ParseError::Range), "{text}");
        }
    }
}
