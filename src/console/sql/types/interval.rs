//! Interval arithmetic.

use super::calendar::{self, DAY, overflow};
use crate::console::error::Result;
use crate::console::sql::errors::bad_input;
use crate::pg_text::ParseError;
pub use crate::pg_text::interval::{Interval, micros_of, unit};

impl Interval {
    pub(crate) fn new(months: i128, days: i128, micros: i128) -> Result<Self> {
        Self::checked([months, days, micros]).ok_or_else(|| overflow("interval"))
    }

    fn parts(self) -> [i128; 3] {
        [self.months.into(), self.days.into(), self.micros.into()]
    }

    /// Returns the length in microseconds, with 30-day months, by which intervals are compared.
    pub(crate) fn length(self) -> i128 {
        let [months, days, micros] = self.parts();
        (months * 30 + days) * i128::from(DAY) + micros
    }

    pub(crate) fn plus(self, other: Self) -> Result<Self> {
        let (left, right) = (self.parts(), other.parts());
        Self::new(left[0] + right[0], left[1] + right[1], left[2] + right[2])
    }

    pub(crate) fn negated(self) -> Result<Self> {
        let [months, days, micros] = self.parts();
        Self::new(-months, -days, -micros)
    }

    /// Multiplies or divides each part. Fractional months carry into days, and fractional days into
    /// the time.
    pub(crate) fn scaled(self, scale: impl Fn(f64) -> f64) -> Result<Self> {
        let to_micros = |number: f64| (number * 1e6).round_ties_even() / 1e6;
        let (months, days) = (scale(self.months.into()), scale(self.days.into()));
        let more_days = to_micros(months.fract() * 30.0);
        let seconds = to_micros((days.fract() + more_days - more_days.trunc()) * 86_400.0);
        let carried = (seconds / 86_400.0).trunc();
        let micros =
            (scale(self.micros as f64) + (seconds - carried * 86_400.0) * 1e6).round_ties_even();
        if !micros.is_finite() {
            return Err(overflow("interval"));
        }
        Self::new(
            months as i128,
            (days.trunc() + carried + more_days.trunc()) as i128,
            micros as i128,
        )
    }

    /// Adds this interval to a timestamp.
    pub(crate) fn add_to(self, time: i64) -> Result<i64> {
        if calendar::is_infinite(time) {
            return Ok(time);
        }
        let (year, month, day) = calendar::civil(time.div_euclid(DAY));
        let months = year * 12 + month - 1 + i64::from(self.months);
        let (year, month) = (months.div_euclid(12), months.rem_euclid(12) + 1);
        let day = calendar::days(year, month, day.min(calendar::days_in_month(year, month)))
            + i64::from(self.days);
        calendar::timestamp(day + self.micros / DAY, time.rem_euclid(DAY) + self.micros % DAY)
    }

    pub(crate) fn parse(text: &str) -> Result<Self> {
        Self::read(text).map_err(|error| match error {
            ParseError::Range => overflow("interval"),
            _ => bad_input("22007", "interval", text)
                .with_hint("The console reads this form: 1 year 2 months 3 days 04:05:06."),
        })
    }
}
