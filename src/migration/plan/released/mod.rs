//! Reads the IDs that versions 0.2.0 to 0.4.0 have stored in the replica's ledger. They have phrases
//! such as `NOT NULL of "id"`.

mod ids;

pub(crate) use ids::id;

use crate::object::{Id, Kind};
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReleasedId {
    parent: String,
    kind: Kind,
    name: String,
}

/// An ID in the ledger, whose rows keep their format until they change.
#[derive(Deserialize)]
#[serde(untagged)]
pub(crate) enum AnyId {
    Current(Id),
    Released(ReleasedId),
}

impl From<AnyId> for Id {
    fn from(stored: AnyId) -> Self {
        match stored {
            AnyId::Current(current) => current,
            AnyId::Released(ReleasedId { parent, kind, name }) => id(&parent, kind, &name),
        }
    }
}

#[cfg(test)]
mod tests;
