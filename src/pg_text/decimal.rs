//! `numeric`, digit by digit.

use super::Misfit;

/// PostgreSQL's bounds: digits before the point, and behind it.
pub const WHOLE_DIGITS_MAX: i64 = 131_072;
pub const SCALE_MAX: i64 = 16_383;

/// How a value that is no finite number is printed.
#[must_use]
pub fn special(text: &str) -> Option<&'static str> {
    let is_one_of = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(text));
    let specials: [(&[&str], _); 3] = [
        (&["nan"], "NaN"),
        (&["inf", "+inf", "infinity", "+infinity"], "Infinity"),
        (&["-inf", "-infinity"], "-Infinity"),
    ];
    specials.iter().find(|(names, _)| is_one_of(names)).map(|(_, printed)| *printed)
}

/// As a column with this precision and scale prints it. Without them, `trims` leaves out the zeros at the end of the fraction.
pub fn canonical(text: &str, modifier: Option<(u32, u32)>, trims: bool) -> Result<String, Misfit> {
    match special(text) {
        Some(special) if modifier.is_none() || special == "NaN" => return Ok(special.into()),
        Some(_) => return Err(Misfit::Range),
        None => {}
    }
    let mut number = Decimal::parse(text)?;
    let (whole_max, scale) = match modifier {
        Some((digits, scale)) => (i64::from(digits - scale), i64::from(scale)),
        None => (WHOLE_DIGITS_MAX, if trims { number.fraction() } else { number.scale }),
    };
    number.round(scale);
    if scale > SCALE_MAX || !number.digits.is_empty() && number.point > whole_max {
        return Err(Misfit::Range);
    }
    Ok(number.print(scale))
}

pub struct Decimal {
    pub is_negative: bool,
    /// Without zeros at either end; none for zero.
    pub digits: String,
    /// How many of them stand before the point: any number.
    pub point: i64,
    /// Places behind the point as it was written.
    pub scale: i64,
}

impl Decimal {
    pub fn parse(text: &str) -> Result<Self, Misfit> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let exponent = exponent.parse::<i64>().map_err(|_| Misfit::Syntax)?.clamp(i32::MIN.into(), i32::MAX.into());
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [whole, fraction].concat();
        if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(Misfit::Syntax);
        }
        let significant = all.trim_start_matches('0');
        let behind = fraction.len() as i64 - exponent;
        Ok(Self {
            is_negative: text.starts_with('-'),
            digits: significant.trim_end_matches('0').to_owned(),
            point: if significant.is_empty() { 0 } else { significant.len() as i64 - behind },
            scale: behind.max(0),
        })
    }

    /// The places behind the point that it needs.
    fn fraction(&self) -> i64 {
        (self.digits.len() as i64 - self.point).max(0)
    }

    /// Half away from zero.
    fn round(&mut self, scale: i64) {
        let Ok(kept) = usize::try_from(self.point + scale) else { return self.digits.clear() };
        let goes_up = self.digits.as_bytes().get(kept).is_some_and(|next| *next >= b'5');
        self.digits.truncate(kept);
        self.digits.truncate(self.digits.trim_end_matches(if goes_up { '9' } else { '0' }).len());
        if goes_up {
            let last = self.digits.pop();
            self.point += i64::from(last.is_none());
            self.digits.push(last.map_or('1', |digit| char::from(digit as u8 + 1)));
        }
    }

    fn print(&self, scale: i64) -> String {
        let digit = |place: i64| usize::try_from(place).ok().and_then(|place| self.digits.as_bytes().get(place));
        let digit = |place: i64| digit(place).map_or('0', |digit| char::from(*digit));
        let point = if self.digits.is_empty() { 0 } else { self.point };
        let mut text = String::from(if self.is_negative && !self.digits.is_empty() { "-" } else { "" });
        text.extend((point.min(1) - 1..point).map(digit));
        text.extend((scale > 0).then_some('.'));
        text.extend((point..point + scale).map(digit));
        text
    }
}
