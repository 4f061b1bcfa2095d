//! The problems that a daemon's tasks outside the applier add to its status.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use untorn_core::problem::Problem;

/// Each task's current problems. Clones share them.
#[derive(Clone, Default)]
pub struct Notices {
    by_task: Arc<Mutex<BTreeMap<&'static str, Vec<Problem>>>>,
}

impl Notices {
    /// Replaces a task's problems, and logs the new ones.
    pub fn set(&self, task: &'static str, problems: Vec<Problem>) {
        let old = self.by_task.lock().insert(task, problems.clone()).unwrap_or_default();
        for problem in problems.iter().filter(|problem| !old.contains(problem)) {
            tracing::warn!(%problem, "untorn needs attention");
        }
    }

    /// Returns the current problems of all tasks.
    pub(crate) fn all(&self) -> Vec<Problem> {
        self.by_task.lock().values().flatten().cloned().collect()
    }
}
