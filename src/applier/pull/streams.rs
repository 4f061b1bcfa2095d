//! The streams of this process: the configured ones, and those that their CDC services announce.

use super::context::StreamContext;
use parking_lot::RwLock;
use std::sync::Arc;

/// The streams, each at its index in the memory budget. `None` marks the index of a removed stream,
/// which can be reused. Clones share the same list.
#[derive(Clone)]
pub(crate) struct Streams(Arc<RwLock<Vec<Option<Arc<StreamContext>>>>>);

impl Streams {
    pub(crate) fn new(configured: &[Arc<StreamContext>]) -> Self {
        Self(Arc::new(RwLock::new(configured.iter().cloned().map(Some).collect())))
    }

    /// Returns the streams with their indexes, the configured ones first and in configuration
    /// order.
    pub(crate) fn indexed(&self) -> Vec<(usize, Arc<StreamContext>)> {
        self.0
            .read()
            .iter()
            .enumerate()
            .filter_map(|(index, context)| Some((index, context.clone()?)))
            .collect()
    }

    /// Iterates over a copy of the list, so the caller may await without holding the lock.
    pub(crate) fn iter(&self) -> impl Iterator<Item = Arc<StreamContext>> + use<> {
        self.indexed().into_iter().map(|(_, context)| context)
    }

    pub(crate) fn named(&self, name: &str) -> Option<Arc<StreamContext>> {
        self.0.read().iter().flatten().find(|context| context.name == name).cloned()
    }

    /// Adds a stream and returns its index.
    pub(crate) fn add(&self, context: Arc<StreamContext>) -> usize {
        let mut entries = self.0.write();
        if let Some(free) = entries.iter().position(Option::is_none) {
            entries[free] = Some(context);
            return free;
        }
        entries.push(Some(context));
        entries.len() - 1
    }

    /// Removes a stream. It leaves a gap, so that the other streams keep their indexes.
    pub(crate) fn remove(&self, index: usize) {
        self.0.write()[index] = None;
    }
}
