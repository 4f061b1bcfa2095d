//! `numeric`, represented as a string of digits.

use super::ParseError;

/// PostgreSQL's limits on the digits before and after the decimal point.
pub const INTEGER_DIGITS_MAX: i64 = 131_072;
pub const SCALE_MAX: i64 = 16_383;

/// Returns the output form of NaN or an infinity, if `text` is one.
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

/// Formats a number as a column with this precision and scale would. Without a modifier,
/// `trim_zeros` removes trailing zeros from the fraction.
pub fn canonical(
    text: &str,
    modifier: Option<(u32, u32)>,
    trim_zeros: bool,
) -> Result<String, ParseError> {
    match special(text) {
        Some(special) if modifier.is_none() || special == "NaN" => return Ok(special.into()),
        Some(_) => return Err(ParseError::Range),
        None => {}
    }
    let mut number = Decimal::parse(text)?;
    let (integer_digits_max, scale) = match modifier {
        Some((digits, scale)) => (i64::from(digits - scale), i64::from(scale)),
        None => (INTEGER_DIGITS_MAX, if trim_zeros { number.min_scale() } else { number.scale }),
    };
    number.round(scale);
    if scale > SCALE_MAX || !number.digits.is_empty() && number.point > integer_digits_max {
        return Err(ParseError::Range);
    }
    Ok(number.print(scale))
}

pub struct Decimal {
    pub is_negative: bool,
    /// The significant digits, without leading or trailing zeros. Empty for zero.
    pub digits: String,
    /// How many digits precede the decimal point. May be negative, or exceed the length of
    /// `digits`.
    pub point: i64,
    /// The number of decimal places as written.
    pub scale: i64,
}

impl Decimal {
    pub fn parse(text: &str) -> Result<Self, ParseError> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let exponent = exponent
            .parse::<i64>()
            .map_err(|_| ParseError::Syntax)?
            .clamp(i32::MIN.into(), i32::MAX.into());
        let (integer, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let all = [integer, fraction].concat();
        if all.is_empty() || !all.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(ParseError::Syntax);
        }
        let significant = all.trim_start_matches('0');
        let decimals = fraction.len() as i64 - exponent;
        Ok(Self {
            is_negative: text.starts_with('-'),
            digits: significant.trim_end_matches('0').to_owned(),
            point: if significant.is_empty() { 0 } else { significant.len() as i64 - decimals },
            scale: decimals.max(0),
        })
    }

    /// Returns the number of decimal places that the value needs.
    fn min_scale(&self) -> i64 {
        (self.digits.len() as i64 - self.point).max(0)
    }

    /// Rounds half away from zero.
    fn round(&mut self, scale: i64) {
        let Ok(length) = usize::try_from(self.point + scale) else { return self.digits.clear() };
        let rounds_up = self.digits.as_bytes().get(length).is_some_and(|next| *next >= b'5');
        self.digits.truncate(length);
        self.digits.truncate(self.digits.trim_end_matches(if rounds_up { '9' } else { '0' }).len());
        if rounds_up {
            let last = self.digits.pop();
            self.point += i64::from(last.is_none());
            self.digits.push(last.map_or('1', |digit| char::from(digit as u8 + 1)));
        }
    }

    fn print(&self, scale: i64) -> String {
        let digit = |index: i64| {
            usize::try_from(index).ok().and_then(|place| self.digits.as_bytes().get(place))
        };
        let digit = |index: i64| digit(index).map_or('0', |digit| char::from(*digit));
        let point = if self.digits.is_empty() { 0 } else { self.point };
        let mut text =
            String::from(if self.is_negative && !self.digits.is_empty() { "-" } else { "" });
        text.extend((point.min(1) - 1..point).map(digit));
        text.extend((scale > 0).then_some('.'));
        text.extend((point..point + scale).map(digit));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_scale() {
        let table = [
            ("+001.50", "1.50", "1.5"),
            (".5", "0.5", "0.5"),
            ("-0.00", "0.00", "0"),
            ("1.5e3", "1500", "1500"),
            ("-120e-4", "-0.0120", "-0.012"),
            ("nan", "NaN", "NaN"),
            ("-inf", "-Infinity", "-Infinity"),
        ];
        for (text, printed, trimmed) in table {
            assert_eq!(canonical(text, None, false).as_deref(), Ok(printed), "{text}");
            assert_eq!(canonical(text, None, true).as_deref(), Ok(trimmed), "{text}");
        }
    }

    #[test]
    fn a_modifier_rounds_half_away_from_zero() {
        let in_4_2 = |text| canonical(text, Some((4, 2)), false);
        let table = [
            ("1", "1.00"),
            ("1.005", "1.01"),
            ("-1.005", "-1.01"),
            ("9.995", "10.00"),
            ("0.005", "0.01"),
            ("-0.004", "0.00"),
            ("NaN", "NaN"),
        ];
        for (text, expected) in table {
            assert_eq!(in_4_2(text).as_deref(), Ok(expected), "{text}");
        }
        assert_eq!(in_4_2("99.995"), Err(ParseError::Range));
        assert_eq!(in_4_2("infinity"), Err(ParseError::Range));
    }

    #[test]
    fn invalid_numbers_are_classified() {
        for text in ["", ".", "1e", "1.2.3", "--1"] {
            assert_eq!(canonical(text, None, false), Err(ParseError::Syntax), "{text}");
        }
        for text in ["1e131072", "1e-16384"] {
            assert_eq!(canonical(text, None, false), Err(ParseError::Range), "{text}");
        }
    }
}
