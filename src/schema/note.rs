//! Parses *notes*: the definitions that a source's event trigger writes into the stream after a DDL
//! statement. The `Timeline` applies them to the source's known schema.
//!
//! The trigger runs the queries with which a [`crate::Describer`] reads the catalog, so both describe
//! an object alike.

use crate::describe::Described;
use crate::object::{Id, Object};
use serde::Deserialize;
use untorn_core::pg_text::lsn::parse_lsn;
use untorn_core::record::XidSnapshot;
use untorn_pg_client::triggers::DEFINITIONS_FORMAT;

/// The units that one statement may have changed.
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Note {
    /// The end of the WAL before the units were described.
    pub(crate) began: u64,
    /// The transactions that had committed by then.
    pub(crate) snapshot: XidSnapshot,
    /// The OIDs of the described units. A unit without objects has been dropped.
    pub(crate) units: Vec<u32>,
    /// Each object, preceded by the OID of its unit.
    pub(crate) objects: Vec<(u32, Id, Object)>,
}

/// A note as the trigger writes it.
#[derive(Deserialize)]
struct Json {
    format: String,
    began: String,
    snapshot: String,
    units: Vec<u32>,
    objects: Vec<Described>,
}

impl Note {
    /// Parses a note. Returns `None` if it has another format, or if an object was dropped while it
    /// was described.
    pub(crate) fn parse(json: &[u8]) -> Option<Self> {
        let Json { format, began, snapshot, units, objects } = serde_json::from_slice(json).ok()?;
        if format != DEFINITIONS_FORMAT {
            return None;
        }
        Some(Self {
            began: parse_lsn(&began)?,
            snapshot: XidSnapshot::parse(&snapshot)?,
            units,
            objects: objects.into_iter().map(Described::into_object).collect::<Option<_>>()?,
        })
    }
}
