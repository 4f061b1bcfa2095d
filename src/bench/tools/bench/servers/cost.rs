//! Measures what a job costs: its elapsed time, and the CPU time of each kind of process.

use crate::bench::process::{
    cpu_seconds, exited_children_seconds, thread_children, thread_seconds, title,
};
use crate::bench::server::BenchServer;
use serde::Serialize;
use std::collections::BTreeMap;

/// CPU time in milliseconds. That of the benchmark's own sessions is left out.
#[derive(Clone, Copy, Default, Serialize)]
pub struct CpuTime {
    pub daemon: f64,
    /// The replica's server, without `log`.
    pub replica: f64,
    /// The sessions of untorn's transaction log and staging journal.
    pub log: f64,
    pub sources: f64,
}

impl CpuTime {
    pub fn total(&self) -> f64 {
        self.daemon + self.replica + self.log + self.sources
    }
}

#[derive(Clone, Copy, Default)]
pub struct Cost {
    pub milliseconds: f64,
    pub cpu: CpuTime,
    /// The writing transactions at the replica's server.
    pub commits: u64,
}

impl Cost {
    /// The cost of a job whose CPU time is not measured.
    pub(super) fn elapsed(milliseconds: f64) -> Self {
        Self { milliseconds, ..Self::default() }
    }

    /// Subtracts the cost of a start. A backlog may be so small that the variation between two
    /// starts hides it, so the result is at least a millisecond.
    pub(super) fn without(self, start: Self) -> Self {
        let less = |part: fn(&CpuTime) -> f64| (part(&self.cpu) - part(&start.cpu)).max(0.0);
        Self {
            milliseconds: (self.milliseconds - start.milliseconds).max(1.0),
            cpu: CpuTime {
                daemon: less(|cpu| cpu.daemon),
                replica: less(|cpu| cpu.replica),
                log: less(|cpu| cpu.log),
                sources: less(|cpu| cpu.sources),
            },
            commits: self.commits.saturating_sub(start.commits),
        }
    }
}

/// The CPU seconds that the processes of one server have used so far.
struct ServerClocks {
    /// The title and the time of each running process.
    running: BTreeMap<u32, (String, f64)>,
    exited: f64,
}

impl ServerClocks {
    fn read(server: &BenchServer) -> Self {
        loop {
            let exited = exited_children_seconds(server.pid());
            let read = |pid| Some((pid, (title(pid), thread_seconds(pid)?)));
            // Repeat if a process has exited meanwhile, because its time would be missed.
            if let Some(running) = thread_children(server.pid()).into_iter().map(read).collect()
                && exited_children_seconds(server.pid()) <= exited
            {
                return Self { running, exited };
            }
        }
    }

    /// Returns the milliseconds since `before` of the processes whose titles are selected. Those
    /// that have exited have an empty title.
    fn since(&self, before: &Self, is_selected: impl Fn(&str) -> bool) -> f64 {
        let mut total = 0.0;
        for (pid, (_, now)) in self.running.iter().filter(|(_, (title, _))| is_selected(title)) {
            total += now - before.running.get(pid).map_or(0.0, |(_, earlier)| *earlier);
        }
        if is_selected("") {
            let gone = before.running.iter().filter(|(pid, _)| !self.running.contains_key(pid));
            let earlier: f64 = gone.map(|(_, (_, earlier))| earlier).sum();
            total += (self.exited - before.exited - earlier).max(0.0);
        }
        total * 1e3
    }
}

/// The CPU time that all processes have used so far.
pub(super) struct Clocks {
    daemon: f64,
    replica: ServerClocks,
    sources: Vec<ServerClocks>,
}

impl Clocks {
    pub(super) fn read(
        daemon: Option<u32>,
        replica: &BenchServer,
        sources: &[BenchServer],
    ) -> Self {
        Self {
            daemon: daemon.map_or(0.0, cpu_seconds),
            replica: ServerClocks::read(replica),
            sources: sources.iter().map(ServerClocks::read).collect(),
        }
    }

    pub(super) fn since(&self, before: &Self) -> CpuTime {
        // A session's title is its role and its database. untorn has roles of its own.
        let is_benchmark = |title: &str| title.starts_with("postgres: postgres ");
        let is_log = |title: &str| title.contains("_log ");
        // A source's background processes work for the load.
        let serves_load = |title: &str| {
            is_benchmark(title) || title.contains("writer") || title.contains("checkpointer")
        };
        let sources = self.sources.iter().zip(&before.sources);
        CpuTime {
            daemon: (self.daemon - before.daemon) * 1e3,
            replica: self
                .replica
                .since(&before.replica, |title| !is_benchmark(title) && !is_log(title)),
            log: self.replica.since(&before.replica, is_log),
            sources: sources
                .map(|(now, before)| now.since(before, |title| !serves_load(title)))
                .sum(),
        }
    }
}
