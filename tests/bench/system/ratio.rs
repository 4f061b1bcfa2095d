//! Prints a measurement as a multiple of its baseline.

use std::io;
use untorn_control::terminal::Format;

/// A measurement beside its baseline, both in the same unit.
pub struct Ratio<'a> {
    pub name: &'a str,
    pub value: f64,
    pub baseline_name: &'a str,
    pub baseline: f64,
    pub unit: &'a str,
}

impl Ratio<'_> {
    pub fn print(&self, format: Format, out: &mut impl io::Write) -> io::Result<()> {
        let Self { name, value, baseline_name, baseline, unit } = *self;
        let times = value / baseline;
        match format {
            Format::Text => writeln!(
                out,
                "{name}: {value:.1} {unit}; {baseline_name}: {baseline:.1} {unit}; ratio {times:.2}"
            ),
            Format::Json => {
                let line = serde_json::json!({
                    "name": name,
                    "value": value,
                    "baseline": baseline,
                    "unit": unit,
                    "times": times,
                });
                writeln!(out, "{line}")
            }
        }
    }
}
