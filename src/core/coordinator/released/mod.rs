//! Converts between the formats that released versions have stored and today's types. No other
//! module knows those formats.

mod bindings;
mod scope;
mod snapshot;
mod snapshot_core;

pub(super) use bindings::EarlierNames;
pub use bindings::ReleasedItem;
pub use scope::ScopeFields;
pub use snapshot::SNAPSHOT_VERSION;
