//! Integers, floats and `numeric`.

use super::{Misfit, SortBytes};
use std::borrow::Cow;
use std::num::IntErrorKind;

/// Digits of `numeric` before and after the point, as in PostgreSQL.
const DIGITS_MAX: (i64, i64) = (131_072, 16_383);

pub(super) fn integer(text: &str, most: i64) -> Result<Cow<'_, str>, Misfit> {
    let number = text.parse::<i64>().map_err(|error| match error.kind() {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => Misfit::Range,
        _ => Misfit::Syntax,
    })?;
    if !(-most - 1..=most).contains(&number) {
        return Err(Misfit::Range);
    }
    let is_printed = !text.starts_with(['+', '0']) && !text.starts_with("-0");
    Ok(if is_printed { text.into() } else { number.to_string().into() })
}

/// Short for small numbers: their length comes first.
pub(super) fn sorted_integer(number: i64) -> SortBytes {
    let unused = if number < 0 { number.leading_ones() } else { number.leading_zeros() } / 8;
    let length = 8 - unused as u8;
    let mut bytes = SortBytes::from_slice(&[if number < 0 { 0x7F - length } else { 0x80 + length }]);
    bytes.extend_from_slice(&number.to_be_bytes()[unused as usize..]);
    bytes
}

fn special(text: &str) -> Option<&'static str> {
    let is_one_of = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(text));
    let specials: [(&[&str], _); 3] = [
        (&["nan"], "NaN"),
        (&["inf", "+inf", "infinity", "+infinity"], "Infinity"),
        (&["-inf", "-infinity"], "-Infinity"),
    ];
    specials.iter().find(|(names, _)| is_one_of(names)).map(|(_, printed)| *printed)
}

/// The fewest digits that read back as the same number, with an exponent where PostgreSQL has one.
pub(super) fn float(text: &str, is_single: bool, is_key: bool) -> Result<String, Misfit> {
    if let Some(special) = special(text) {
        return Ok(special.into());
    }
    let written = Decimal::parse(text)?;
    let shortest = match is_single {
        true => text.parse::<f32>().map(|number| format!("{number:e}")),
        false => text.parse::<f64>().map(|number| format!("{number:e}")),
    };
    let number = Decimal::parse(&shortest.map_err(|_| Misfit::Syntax)?).map_err(|_| Misfit::Range)?;
    let (sign, exponent) = (if number.is_negative { "-" } else { "" }, number.point - 1);
    let Some((first, rest)) = number.digits.split_at_checked(1) else {
        return if written.digits.is_empty() {
            Ok(format!("{}0", if is_key { "" } else { sign }))
        } else {
            Err(Misfit::Range)
        };
    };
    if (-4..if is_single { 6 } else { 15 }).contains(&exponent) {
        return Ok(number.print(number.fraction()));
    }
    Ok(format!("{sign}{first}{}{rest}e{exponent:+03}", if rest.is_empty() { "" } else { "." }))
}

pub(super) fn numeric(text: &str, modifier: Option<(u32, u32)>, is_key: bool) -> Result<String, Misfit> {
    match special(text) {
        Some(special) if modifier.is_none() || special == "NaN" => return Ok(special.into()),
        Some(_) => return Err(Misfit::Range),
        None => {}
    }
    let mut number = Decimal::parse(text)?;
    let (whole_max, scale) = match modifier {
        Some((digits, scale)) => (i64::from(digits - scale), i64::from(scale)),
        None => (DIGITS_MAX.0, if is_key { number.fraction() } else { number.scale }),
    };
    number.round(scale);
    if scale > DIGITS_MAX.1 || !number.digits.is_empty() && number.point > whole_max {
        return Err(Misfit::Range);
    }
    Ok(number.print(scale))
}

/// NaN is the largest, as in PostgreSQL.
pub(super) fn sorted_decimal(text: &str) -> SortBytes {
    let number = match (text, Decimal::parse(text)) {
        ("-Infinity", _) => return SortBytes::from_slice(&[1]),
        ("Infinity", _) => return SortBytes::from_slice(&[5]),
        (_, Err(_)) => return SortBytes::from_slice(&[6]),
        (_, Ok(number)) if number.digits.is_empty() => return SortBytes::from_slice(&[3]),
        (_, Ok(number)) => number,
    };
    let mut bytes = SortBytes::from_slice(&[if number.is_negative { 2 } else { 4 }]);
    let magnitude = sorted_integer(number.point).into_iter().chain(number.digits.bytes()).chain([1]);
    bytes.extend(magnitude.map(|byte| if number.is_negative { !byte } else { byte }));
    bytes
}

struct Decimal {
    is_negative: bool,
    /// Without zeros at either end; none for zero.
    digits: String,
    /// How many of them stand before the point: any number.
    point: i64,
    /// Places behind the point as it was written.
    scale: i64,
}

impl Decimal {
    fn parse(text: &str) -> Result<Self, Misfit> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let (mantissa, exponent) = unsigned.split_once(['e', 'E']).unwrap_or((unsigned, "0"));
        let exponent = i64::from(exponent.parse::<i32>().map_err(|_| Misfit::Syntax)?);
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
