//! A CDC stream's identity in the transaction log: the reader's name, and the history of the
//! tablet's log.
//!
//! A *history* is the service's name for one sequence of records. After a failover or a restore,
//! the same positions may hold other records, and the service then reports another name.

use crate::limits::CDC_NAME_BYTES_MAX;
use std::fmt;
use untorn_core::record::OpId;

/// Who reads a tablet, and which history. It is stored as the two names, separated by a space.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Identity {
    /// The name under which the service retains records for this replica.
    pub(super) reader: String,
    /// Empty until the service has reported one.
    pub(super) history: String,
}

/// Why a stream cannot follow a history. Each message continues a sentence that names the service.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(super) enum HistoryError {
    #[error(
        "reported a history name of {bytes} bytes, which exceeds the limit of {CDC_NAME_BYTES_MAX}"
    )]
    NameTooLong { bytes: usize },
    #[error(
        "has a different history{}: {reported:?}, but the replica has read {read:?} up to {stored}",
        .shared.map(|shared| format!(" after {shared}")).unwrap_or_default()
    )]
    Diverged { reported: String, read: String, shared: Option<OpId>, stored: OpId },
}

impl Identity {
    pub(super) fn parse(text: &str) -> Self {
        let (reader, history) = text.split_once(' ').unwrap_or((text, ""));
        Self { reader: reader.to_owned(), history: history.to_owned() }
    }

    /// Switches to the history that a response names. The old and the new history have the same
    /// records up to `shared`, if that is given. Returns whether the history changed.
    ///
    /// # Errors
    /// The replica has the records up to `stored`, and that history may lack some of them.
    pub(super) fn follow(
        &mut self,
        history: &str,
        shared: Option<OpId>,
        stored: OpId,
    ) -> Result<bool, HistoryError> {
        if history == self.history {
            return Ok(false);
        }
        if history.len() > CDC_NAME_BYTES_MAX {
            return Err(HistoryError::NameTooLong { bytes: history.len() });
        }

        // The first history is always accepted. A later one must contain all that the replica has.
        if !self.history.is_empty() && shared.is_none_or(|shared| shared < stored) {
            return Err(HistoryError::Diverged {
                reported: history.to_owned(),
                read: self.history.clone(),
                shared,
                stored,
            });
        }
        history.clone_into(&mut self.history);
        Ok(true)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let space = if self.history.is_empty() { "" } else { " " };
        write!(f, "{}{space}{}", self.reader, self.history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_history_is_followed_only_if_it_has_all_stored_records() {
        let at = |index| OpId::new(1, index);
        let mut identity = Identity::parse("untorn-1");
        assert_eq!(identity.follow("", None, at(5)), Ok(false), "a service without histories");
        assert_eq!(
            identity.follow("first one", None, at(5)),
            Ok(true),
            "the first reported history"
        );
        assert_eq!(Identity::parse(&identity.to_string()), identity);
        for (history, shared) in [("second", None), ("second", Some(at(4))), ("", None)] {
            assert!(
                identity.follow(history, shared, at(5)).is_err(),
                "{history:?} up to {shared:?}"
            );
        }
        assert_eq!(identity.follow("second", Some(at(5)), at(5)), Ok(true));
        assert_eq!(identity.to_string(), "untorn-1 second");
    }
}
