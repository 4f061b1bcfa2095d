//! Wraps an engine's storage, and makes its first storage failure permanent
//! (rule "failed barrier").
//!
//! The sled and SQLite engines make every call through a `Handle`. After a failed sync, the kernel
//! may have dropped the unwritten pages, so a later sync could succeed although data was lost.

use untorn_api::txn_log::LogError;

/// The storage of one engine handle.
pub(super) enum Handle<S> {
    /// The initial state. Every call except `open` is rejected.
    Closed,
    /// Set by `open`.
    Open(S),
    /// Set by the first call that fails with [`LogError::Poisoned`]. This state is permanent.
    Poisoned(String),
}

impl<S> Handle<S> {
    /// Runs one call on the storage. If it is closed, first opens and recovers it: its contents are
    /// read, validated and made durable.
    pub(super) fn open_with<T>(
        &mut self,
        open: impl FnOnce() -> Result<S, LogError>,
        recover: impl FnOnce(&mut S) -> Result<(), LogError>,
        call: impl FnOnce(&mut S) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        if matches!(self, Self::Closed) {
            *self = Self::Open(open()?);
            if let Err(error) = self.call(recover) {
                // Close it again: unrecoverable storage must not be served, and a repair needs its
                // lock.
                if !matches!(error, LogError::Poisoned(_)) {
                    *self = Self::Closed;
                }
                return Err(error);
            }
        }
        self.call(call)
    }

    /// Runs one call on storage that is already open.
    pub(super) fn call<T>(
        &mut self,
        call: impl FnOnce(&mut S) -> Result<T, LogError>,
    ) -> Result<T, LogError> {
        let result = match self {
            Self::Closed => return Err(LogError::Unavailable("it is not open".into())),
            Self::Poisoned(reason) => return Err(LogError::Poisoned(reason.clone())),
            Self::Open(storage) => call(storage),
        };
        if let Err(LogError::Poisoned(reason)) = &result
            && let Self::Open(storage) = std::mem::replace(self, Self::Poisoned(reason.clone()))
        {
            // sled and SQLite both write and sync again when dropped. That would retry the failed
            // sync, so the storage is leaked until the process exits.
            std::mem::forget(storage);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_failure_is_final() {
        let mut handle = Handle::Closed;
        assert!(matches!(handle.call(|()| Ok(())), Err(LogError::Unavailable(_))));
        let damaged =
            handle.open_with(|| Ok(()), |()| Err(LogError::Damaged("a hole".into())), |()| Ok(()));
        assert!(matches!(damaged, Err(LogError::Damaged(_))));
        handle.open_with(|| Ok(()), |()| Ok(()), |()| Ok(())).unwrap();
        let failed = handle.call::<()>(|()| Err(LogError::Poisoned("fdatasync".into())));
        assert!(matches!(failed, Err(LogError::Poisoned(_))));
        assert!(matches!(
            handle.call(|()| Ok(())),
            Err(LogError::Poisoned(reason)) if reason == "fdatasync"
        ));
        assert!(matches!(
            handle.open_with(|| Ok(()), |()| Ok(()), |()| Ok(())),
            Err(LogError::Poisoned(_))
        ));
    }
}
