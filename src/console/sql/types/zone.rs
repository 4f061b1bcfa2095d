//! What depends on the session's time zone. A `timestamptz` is held and handed on in UTC; the session prints it in its zone.

use super::array::{self, Array};
use super::calendar::{self, DAY, SECOND, is_infinite};
use super::interval::Interval;
use super::{TEXT, TIMESTAMPTZ, Type, Value, text_form};
use crate::console::engine::Context;
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{excerpt, refuse};
use crate::console::values;
use crate::pg_text::calendar::print_timestamp;
use std::borrow::Cow;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub struct Zone(values::Zone);

impl Zone {
    pub fn of(context: &dyn Context) -> Self {
        Self(context.setting("TimeZone").and_then(|name| values::Zone::named(&name)).unwrap_or_default().0)
    }

    /// For `AT TIME ZONE`, where PostgreSQL reads a word like `CET` as an abbreviation, without summer time.
    pub fn named(name: &str) -> Result<Self> {
        if !name.contains('/') && !["utc", "gmt"].contains(&name.to_ascii_lowercase().as_str()) {
            return refuse("abbreviations and offsets as time zones; write UTC, or a name such as Europe/Berlin");
        }
        let unknown = || SqlError::new("22023", format!("time zone \"{}\" not recognized", excerpt(name)));
        values::Zone::named(name).map(|(zone, _)| Self(zone)).ok_or_else(unknown)
    }

    /// The zone that a value of this type is looked at in: all but `timestamptz` are what they show.
    pub fn for_type(self, ty: Type) -> Self {
        if ty == TIMESTAMPTZ { self } else { Self::default() }
    }

    /// Microseconds ahead of UTC.
    pub fn east(self, moment: i64) -> i64 {
        if is_infinite(moment) { 0 } else { i64::from(self.0.east(moment.div_euclid(SECOND))) * SECOND }
    }

    /// What its clocks show.
    pub fn local(self, moment: i64) -> i64 {
        moment + self.east(moment)
    }

    /// When they show this. A time that they skip is read as before the change, one that they repeat as after it.
    pub fn moment(self, local: i64) -> Result<i64> {
        if is_infinite(local) {
            return Ok(local);
        }
        let (before, after) = (self.east(local - DAY), self.east(local + DAY));
        calendar::timestamp(
            0,
            local - if before == after || self.east(local - after) == after { after } else { before },
        )
    }

    /// Months and days are added to what the clocks show, the rest to the moment.
    pub fn later(self, moment: i64, Interval { months, days, micros }: Interval) -> Result<i64> {
        let (none, mut moment) = (Interval::default(), moment);
        for step in [Interval { months, ..none }, Interval { days, ..none }].into_iter().filter(|step| *step != none) {
            moment = self.moment(step.after(self.local(moment))?)?;
        }
        Interval { micros, ..none }.after(moment)
    }

    /// As [`text_form::parse`], with this zone for times that name none.
    pub fn parse(self, ty: Type, text: &str) -> Result<Value> {
        match ty {
            _ if self == Self::default() => text_form::parse(ty, text),
            TIMESTAMPTZ => calendar::parse_in(self, ty, text).map(Value::Int),
            _ if ty.element() == Some(TIMESTAMPTZ) => array::canonical(ty, text, &|ty, it| self.parse(ty, it)),
            _ => text_form::parse(ty, text),
        }
    }

    /// As [`text_form::print`], for a value that becomes part of a text.
    pub fn print(self, ty: Type, value: &Value) -> Result<Cow<'_, str>> {
        Ok(match value {
            _ if self == Self::default() => text_form::print(ty, value),
            Value::Int(moment) if ty == TIMESTAMPTZ => print_timestamp(*moment, Some(self.east(*moment))).into(),
            Value::Text(text) if ty.element() == Some(TIMESTAMPTZ) => {
                let mut array = Array::read(ty, text)?;
                for value in array.values.iter_mut().filter(|value| !value.is_null()) {
                    *value = self.print(TIMESTAMPTZ, value)?.into_owned().into();
                }
                Array { element: TEXT, ..array }.print().into()
            }
            _ => text_form::print(ty, value),
        })
    }
}
