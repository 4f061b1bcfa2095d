//! Converts between the formats that released versions have stored and today's types. No other
//! module knows those formats.

mod bindings;
mod scope;
mod snapshot;
mod snapshot_core;

pub(super) use bindings::EarlierNames;
pub use bindings::ReleasedItem;
pub use snapshot::SNAPSHOT_VERSION;

use super::log::Item;
use super::tables::{Scope, TableItem};

/// Returns today's items for one that only earlier versions write.
pub(super) fn convert(item: &Item) -> Option<Vec<Item>> {
    match item {
        Item::Binding(released) => Some(released.convert()),
        Item::Scoped { stream, table, scope } => {
            let scope = Scope::from(scope.as_str()).into();
            Some(vec![Item::Tables(TableItem::Scope {
                stream: *stream,
                table: table.clone(),
                scope,
            })])
        }
        _ => None,
    }
}
