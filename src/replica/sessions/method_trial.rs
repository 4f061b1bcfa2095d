//! Tracks which write methods have worked for a table.

/// The maximum number of a table's runs between two attempts.
const BACKOFF_MAX: u32 = 1_024;

/// The recent results of one write method for one table.
#[derive(Default, Debug)]
pub struct Trial {
    /// The number of runs until the next attempt.
    runs_to_skip: u32,
    backoff: u32,
    /// Whether the last attempt succeeded.
    pub(crate) succeeded: bool,
}

impl Trial {
    /// Whether to try the method for this run.
    pub(crate) fn is_due(&mut self) -> bool {
        let due = self.runs_to_skip == 0;
        self.runs_to_skip = self.runs_to_skip.saturating_sub(1);
        due
    }

    pub(crate) fn record(&mut self, succeeded: bool) {
        self.succeeded = succeeded;
        self.backoff = if succeeded { 0 } else { (self.backoff * 2).clamp(1, BACKOFF_MAX) };
        self.runs_to_skip = self.backoff;
    }
}

/// A fast way to write rows that works only in some cases.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum WriteMethod {
    /// COPY, for new rows.
    Copy,
    /// UPDATE, for existing rows.
    Update,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_back_off_exponentially() {
        let mut trial = Trial::default();
        let mut tried = Vec::new();
        for run in 0..20 {
            if trial.is_due() {
                tried.push(run);
                trial.record(false);
            }
        }
        assert_eq!(tried, [0, 2, 5, 10, 19]);
        trial.record(true);
        assert!(trial.is_due() && trial.is_due());
    }
}
