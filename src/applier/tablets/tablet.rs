//! The replica tablets of the configuration, and those of the log's map.

use crate::applier::exit::SessionError;
use crate::coordinator::TabletMap;
use crate::problem::{Kind, Problem, Server};
use crate::record::{OpId, ReplicaTabletId, SourceTabletId};
use crate::tablet::{TabletError, TabletLeader};
use std::sync::Arc;

/// A replica tablet of the configuration.
#[derive(Clone)]
pub struct NamedTablet {
    pub name: String,
    /// The first key that it holds, where the map is cut by key ranges.
    pub from_key: Option<Vec<u8>>,
    /// Where its leader is reached.
    pub leader: Arc<dyn TabletLeader>,
}

/// The replica tablets of the configuration, and where they live.
#[derive(Clone)]
pub struct Tablets {
    named: Arc<[NamedTablet]>,
    here: bool,
}

/// One replica tablet under the log's number.
#[derive(Clone)]
pub(crate) struct Tablet {
    pub(crate) id: ReplicaTabletId,
    pub(crate) name: String,
    pub(crate) leader: Arc<dyn TabletLeader>,
    here: bool,
    /// The names of streams, where an error may speak of one.
    streams: Arc<[(String, SourceTabletId)]>,
}

impl Tablets {
    /// Tablets in the map's order. `here` says whether they live in this process, which must end when one's storage fails.
    #[must_use]
    pub fn new(tablets: impl IntoIterator<Item = NamedTablet>, here: bool) -> Self {
        Self { named: tablets.into_iter().collect(), here }
    }

    /// Whether they live in this process, and not at tablet servers.
    pub(crate) fn are_here(&self) -> bool {
        self.here
    }

    /// The tablets of the configuration.
    pub(crate) fn named(&self) -> &[NamedTablet] {
        &self.named
    }

    /// The map that the configuration asks for: names, and first keys where it is cut by ranges.
    pub(crate) fn cut(&self) -> Vec<(String, Option<Vec<u8>>)> {
        self.named.iter().map(|tablet| (tablet.name.clone(), tablet.from_key.clone())).collect()
    }

    /// The tablets of a map, in its order.
    ///
    /// # Errors
    /// The map names a tablet that the configuration does not.
    pub(crate) fn of(&self, map: &TabletMap) -> Result<Vec<Tablet>, Problem> {
        let tablets = map.tablets.iter().map(|mapped| {
            let named = self.named.iter().find(|named| named.name == mapped.name).ok_or_else(|| {
                format!(
                    "the log's map names replica tablet {:?}, which is not in the configuration; add it to \
                     [[replica.tablets]]",
                    mapped.name
                )
            })?;
            let (name, leader) = (mapped.name.clone(), Arc::clone(&named.leader));
            Ok(Tablet { id: mapped.id, name, leader, here: self.here, streams: Arc::default() })
        });
        tablets.collect()
    }
}

impl Tablet {
    /// The same, which knows streams by name.
    pub(crate) fn knowing(self, streams: &Arc<[(String, SourceTabletId)]>) -> Self {
        Self { streams: Arc::clone(streams), ..self }
    }

    /// Whether it holds what the log says that it stored of a stream (rule "map in the log").
    ///
    /// # Errors
    /// It holds less.
    pub(crate) fn check_mark(&self, stream: &str, mark: OpId, logged: OpId) -> Result<(), SessionError> {
        if mark >= logged {
            return Ok(());
        }
        Err(self.lost(format!(
            "it holds stream {stream} up to {mark} only, but the log says that it stored it up to {logged}"
        )))
    }

    /// The error of a tablet that holds less than it has acknowledged.
    pub(crate) fn lost(&self, evidence: String) -> SessionError {
        let problem =
            Server::tablet(&self.name).problem(Kind::ReplicaLost, format!("{evidence}: it lost acknowledged writes"));
        SessionError::Stop(problem.with_remedy("bring its folder back"))
    }

    /// What an error of this tablet means for whoever met it.
    pub(crate) fn session_error(&self, error: &TabletError) -> SessionError {
        if let TabletError::WrittenTwice { table, key, first } = error {
            let named = self.streams.iter().find(|(_, stream)| stream == first);
            let first = named.map_or_else(|| first.to_string(), |(name, _)| name.clone());
            return SessionError::Stop(format!(
                "key {key} of {table} was written here and on {first}, and nothing says in which order: delete one of the \
                 two rows on {first}, after which this stream goes on; or leave the table out on one of the two servers"
            ).into());
        }
        SessionError::of_tablet(&self.name, self.here, error)
    }
}
