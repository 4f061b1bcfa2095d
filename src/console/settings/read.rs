//! Values of settings and options, as PostgreSQL reads them.

use std::time::Duration;

/// Milliseconds of each unit, the largest first.
const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000), ("ms", 1)];

#[must_use]
pub fn flag(text: &str) -> Option<bool> {
    match &*text.to_ascii_lowercase() {
        "on" | "true" | "t" | "yes" | "y" | "1" => Some(true),
        "off" | "false" | "f" | "no" | "n" | "0" => Some(false),
        _ => None,
    }
}

/// `1.5s`, `2 min`; a number alone is milliseconds.
#[must_use]
pub fn span(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|letter: char| letter.is_ascii_alphabetic()).unwrap_or(text.len()));
    let unit = match unit.trim() {
        "" => "ms",
        "second" | "seconds" => "s",
        unit => unit,
    };
    let (_, each) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let millis = (number.trim().parse::<f64>().ok()? * *each as f64).round();
    (0.0..=f64::from(i32::MAX)).contains(&millis).then(|| Duration::from_millis(millis as u64))
}

/// As `SHOW` prints it.
pub(super) fn shown(span: Duration) -> String {
    let millis = span.as_millis() as u64;
    let unit = UNITS.iter().find(|(_, each)| millis > 0 && millis.is_multiple_of(*each));
    unit.map_or_else(|| "0".into(), |(name, each)| format!("{}{name}", millis / each))
}
