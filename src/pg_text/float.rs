//! `float4` and `float8`; the first where `is_single`.

use super::Misfit;
use super::decimal::Decimal;

pub fn read(text: &str, is_single: bool) -> Result<f64, Misfit> {
    let text = text.trim_ascii();
    let number = if is_single { text.parse::<f32>().map(f64::from) } else { text.parse() };
    let number = number.map_err(|_| Misfit::Syntax)?;
    let has_digits = || text.bytes().take_while(|byte| !b"eE".contains(byte)).any(|byte| matches!(byte, b'1'..=b'9'));
    if (number.is_infinite() || number == 0.0) && has_digits() { Err(Misfit::Range) } else { Ok(number) }
}

/// The fewest digits that tell it from its neighbours.
#[must_use]
pub fn print(number: f64, is_single: bool) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "Infinity" } else { "-Infinity" }.into();
    }
    let mut scientific = if is_single { format!("{:e}", number as f32) } else { format!("{number:e}") };
    while is_halfway(number, is_single, &scientific) == Some(true) {
        let digits = scientific.bytes().take_while(|byte| *byte != b'e').filter(u8::is_ascii_digit).count();
        let mut longer = (digits..17).map(|decimals| format!("{number:.decimals$e}"));
        scientific = longer.find(|longer| read(longer, is_single) == Ok(number)).unwrap_or_default();
    }
    let Some((digits, exponent)) = scientific.split_once('e') else { return scientific };
    match (is_single, exponent.parse().unwrap_or(0)) {
        (true, -4..6) => (number as f32).to_string(),
        (false, -4..15) => number.to_string(),
        (_, exponent) => format!("{digits}e{exponent:+03}"),
    }
}

/// Whether these digits lie exactly between a number and its neighbour. Rust takes them where they round to the number, PostgreSQL
/// never. `None` where they have too many places, or too many zeros, for that.
fn is_halfway(number: f64, is_single: bool, scientific: &str) -> Option<bool> {
    let neighbours = match is_single {
        true => [(number as f32).next_down(), (number as f32).next_up()].map(f64::from),
        false => [number.next_down(), number.next_up()],
    };
    let written = Decimal::parse(scientific).ok().filter(|_| neighbours[1] - neighbours[0] > 2.0)?;
    let zeros = u32::try_from(written.point - written.digits.len() as i64).ok()?;
    // All are halved once for each zero, so that they fit.
    let twice = (2 * written.digits.parse::<u128>().ok()?).checked_mul(5_u128.checked_pow(zeros)?)?;
    let halved = |number: f64| Some(number.abs() / 2_f64.powi(zeros as i32)).filter(|halved| halved.fract() == 0.0);
    let sum = |neighbour| (halved(number)? as u128).checked_add(halved(neighbour)? as u128);
    Some(neighbours.into_iter().any(|neighbour| sum(neighbour) == Some(twice)))
}
