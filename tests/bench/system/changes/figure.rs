//! Prints measurements beside their baselines and required values.

use std::fmt;
use std::io::{self, Write};
use untorn_control::terminal::Format;

/// The upper bound that a measurement is required to meet.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    Below(f64),
    AtMost(f64),
}

impl Limit {
    fn allows(self, value: f64) -> bool {
        match self {
            Self::Below(limit) => value < limit,
            Self::AtMost(limit) => value <= limit,
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Below(limit) => write!(f, "under {}", rounded(limit)),
            Self::AtMost(limit) => write!(f, "at most {}", rounded(limit)),
        }
    }
}

fn rounded(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

/// One measurement, which is printed as one line.
pub(super) struct Figure<'a> {
    pub name: &'a str,
    pub value: f64,
    pub unit: &'a str,
    /// The name and value of what it is compared with.
    pub baseline: Option<(&'a str, f64)>,
    pub required: Option<Limit>,
}

/// Prints the figures of a run with a given number of source servers.
pub(super) struct Printer<'a, W> {
    pub format: Format,
    pub servers: u32,
    pub out: &'a mut W,
}

impl<W: Write> Printer<'_, W> {
    pub(super) fn print(&mut self, figure: &Figure<'_>) -> io::Result<()> {
        let Figure { name, value, unit, baseline, required } = *figure;
        let Self { format, servers, out } = self;
        match format {
            Format::Text => {
                let sources = if *servers == 1 { "source" } else { "sources" };
                write!(out, "{servers} {sources}, {name}: {} {unit}", rounded(value))?;
                if let Some((name, value)) = baseline {
                    write!(out, "; {name}: {}", rounded(value))?;
                }
                if let Some(limit) = required {
                    let verdict = if limit.allows(value) { "met" } else { "MISSED" };
                    write!(out, "; required: {limit}, {verdict}")?;
                }
                writeln!(out)?;
            }
            Format::Json => {
                let line = serde_json::json!({
                    "servers": servers, "name": name, "value": value, "unit": unit,
                    "baseline": baseline.map(|(_, value)| value),
                    "required": required.map(|limit| limit.to_string()),
                    "met": required.map(|limit| limit.allows(value)),
                });
                writeln!(out, "{line}")?;
            }
        }
        out.flush()
    }
}
