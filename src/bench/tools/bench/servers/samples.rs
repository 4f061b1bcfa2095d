//! Collects the costs of each turn, and prints their medians.

use super::cost::Cost;
use super::site::System;
use crate::bench::wait::median;
use std::io::{self, Write};
use untorn_control::terminal::Format;
use untorn_control::terminal::table::TextTable;

/// The measure whose baseline is not the subscriptions.
pub(super) const DUMPED: &str = "first copy beside pg_dump";

/// The costs of one job in each turn.
struct Measure {
    name: String,
    native: Vec<Cost>,
    untorn: Vec<Cost>,
}

impl Measure {
    /// Returns untorn's speed as a multiple of the baseline's, by elapsed time.
    fn speed(&self) -> f64 {
        typical(&self.native).milliseconds / typical(&self.untorn).milliseconds
    }

    /// Like [`Self::speed`], by CPU time, if that was measured.
    fn cpu_speed(&self) -> Option<f64> {
        let [native, untorn] = [&self.native, &self.untorn].map(|costs| typical(costs).cpu.total());
        (native > 0.0 && untorn > 0.0).then(|| native / untorn)
    }

    fn baseline(&self) -> &'static str {
        if self.name == DUMPED { "pg_dump" } else { "subscriptions" }
    }

    fn to_json(&self, servers: u16) -> serde_json::Value {
        let mut line =
            serde_json::json!({"servers": servers, "measure": self.name, "speed": self.speed()});
        for (system, costs) in [("untorn", &self.untorn), (self.baseline(), &self.native)] {
            let cost = typical(costs);
            line[format!("{system}_ms")] = cost.milliseconds.into();
            if let Some(speed) = self.cpu_speed() {
                line["cpu_speed"] = speed.into();
                line[format!("{system}_cpu_ms")] = serde_json::json!(cost.cpu);
                line[format!("{system}_commits")] = cost.commits.into();
            }
        }
        line
    }

    fn to_row(&self, system: System) -> [String; 11] {
        let (name, label, costs, speeds) = match system {
            System::Untorn => {
                (self.name.as_str(), "untorn", &self.untorn, [Some(self.speed()), self.cpu_speed()])
            }
            System::Native => ("", self.baseline(), &self.native, [None; 2]),
        };
        let [speed, cpu_speed] =
            speeds.map(|speed| speed.map(|speed| format!("{speed:.2}")).unwrap_or_default());
        let Cost { milliseconds, cpu, commits } = typical(costs);
        let times = costs.iter().map(|cost| cost.milliseconds);
        let range = format!(
            "{:.0} to {:.0}",
            times.clone().fold(f64::MAX, f64::min),
            times.fold(0.0, f64::max)
        );
        let [daemon, replica, log, sources, commits] =
            [cpu.daemon, cpu.replica, cpu.log, cpu.sources, commits as f64]
                .map(|value| if value > 0.0 { format!("{value:.0}") } else { String::new() });
        [
            name.to_owned(),
            label.to_owned(),
            format!("{milliseconds:.1}"),
            range,
            speed,
            daemon,
            replica,
            log,
            sources,
            cpu_speed,
            commits,
        ]
    }
}

/// Returns the turn with the median CPU time, but with the median elapsed time.
fn typical(costs: &[Cost]) -> Cost {
    let mut sorted = costs.to_vec();
    sorted.sort_by(|one, other| one.cpu.total().total_cmp(&other.cpu.total()));
    let milliseconds = median(&mut Vec::from_iter(costs.iter().map(|cost| cost.milliseconds)));
    Cost {
        milliseconds,
        ..sorted.get(costs.len().saturating_sub(1) / 2).copied().unwrap_or_default()
    }
}

/// The measures with one number of servers, in the order in which they were taken.
pub(super) struct Samples {
    servers: u16,
    measures: Vec<Measure>,
}

impl Samples {
    pub(super) fn new(servers: u16) -> Self {
        Self { servers, measures: Vec::new() }
    }

    pub(super) fn record(&mut self, name: &str, system: System, cost: Cost) {
        let index =
            self.measures.iter().position(|measure| measure.name == name).unwrap_or_else(|| {
                self.measures.push(Measure {
                    name: name.to_owned(),
                    native: Vec::new(),
                    untorn: Vec::new(),
                });
                self.measures.len() - 1
            });
        match system {
            System::Native => self.measures[index].native.push(cost),
            System::Untorn => self.measures[index].untorn.push(cost),
        }
    }

    pub(super) fn print(&self, format: Format, out: &mut impl Write) -> io::Result<()> {
        if format == Format::Json {
            for measure in &self.measures {
                writeln!(out, "{}", measure.to_json(self.servers))?;
            }
            return out.flush();
        }
        let title = format!("{} SERVERS", self.servers);
        let mut table = TextTable::new([
            &title,
            "SYSTEM",
            "MS",
            "RANGE",
            "SPEED",
            "CPU MS: DAEMON",
            "REPLICA",
            "LOG",
            "SOURCES",
            "SPEED BY CPU",
            "COMMITS",
        ]);
        for measure in &self.measures {
            table.row(measure.to_row(System::Untorn));
            table.row(measure.to_row(System::Native));
        }
        writeln!(out, "{table}")?;
        out.flush()
    }
}
