//! The configured replica tablets, and those in the transaction log's map.
//!
//! A replica tablet is one shard of the built-in store, or an entire PostgreSQL replica. The
//! configuration knows tablets by name (`NamedTablet`), and the transaction log assigns their IDs.
//! `Tablets::resolve` joins the two into the `Tablet` that pullers and executors use.

use crate::exit::SessionError;
use std::sync::Arc;
use tracing::{Span, error_span};
use untorn_api::tablet::{TabletError, TabletLeader};
use untorn_core::coordinator::TabletMap;
use untorn_core::problem::{Kind, Problem, Server};
use untorn_core::record::{OpId, ReplicaTabletId, SourceTabletId};

/// A configured replica tablet.
#[derive(Clone)]
pub struct NamedTablet {
    pub name: String,
    /// The tablet's first key, if the map is partitioned by key range.
    pub from_key: Option<Vec<u8>>,
    /// The interface through which the tablet is called. It is unrelated to the transaction leader.
    pub leader: Arc<dyn TabletLeader>,
}

/// The configured replica tablets, and whether they run in this process.
#[derive(Clone)]
pub struct Tablets {
    named: Arc<[NamedTablet]>,
    in_process: bool,
}

/// A replica tablet with its ID in the transaction log.
#[derive(Clone)]
pub(crate) struct Tablet {
    pub(crate) id: ReplicaTabletId,
    pub(crate) name: String,
    pub(crate) leader: Arc<dyn TabletLeader>,
    in_process: bool,
    /// The names of the streams, for error messages.
    streams: Arc<[(String, SourceTabletId)]>,
}

impl Tablets {
    /// Takes the tablets in the map's order. `in_process` is whether they run in this process,
    /// which must exit if a tablet's storage fails.
    #[must_use]
    pub fn new(tablets: impl IntoIterator<Item = NamedTablet>, in_process: bool) -> Self {
        Self { named: tablets.into_iter().collect(), in_process }
    }

    /// Whether the tablets run in this process rather than on tablet servers.
    pub fn are_in_process(&self) -> bool {
        self.in_process
    }

    pub fn named(&self) -> &[NamedTablet] {
        &self.named
    }

    /// Returns the map that the configuration specifies: the names, and the first keys if it is
    /// partitioned by range.
    pub fn partitioning(&self) -> Vec<(String, Option<Vec<u8>>)> {
        self.named.iter().map(|tablet| (tablet.name.clone(), tablet.from_key.clone())).collect()
    }

    /// Returns the tablets of a map, in its order.
    ///
    /// # Errors
    /// The map names a tablet that is not in the configuration.
    pub(crate) fn resolve(&self, map: &TabletMap) -> Result<Vec<Tablet>, Problem> {
        let tablets = map.tablets.iter().map(|mapped| {
            let Some(named) = self.named.iter().find(|named| named.name == mapped.name) else {
                return Err(Problem::from(format!(
                    "replica tablet {:?} is in the transaction log's map, but not in the \
                     configuration; add it to [[replica.tablets]]",
                    mapped.name
                )));
            };
            let name = mapped.name.clone();
            let leader = Arc::clone(&named.leader);
            Ok(Tablet {
                id: mapped.id,
                name,
                leader,
                in_process: self.in_process,
                streams: Arc::default(),
            })
        });
        tablets.collect()
    }
}

impl Tablet {
    /// Creates the tracing span for one of this tablet's tasks.
    pub(crate) fn span(&self) -> Span {
        error_span!(parent: None, "replica", tablet = %self.name)
    }

    /// Adds the names of the streams, for error messages.
    pub(crate) fn with_stream_names(self, streams: &Arc<[(String, SourceTabletId)]>) -> Self {
        Self { streams: Arc::clone(streams), ..self }
    }

    /// Checks that the tablet has everything of a stream that the log says it stored
    /// (rule "map in the log").
    ///
    /// `watermark` is the last stored position according to the tablet, and `logged` according to
    /// the log.
    pub(crate) fn check_watermark(
        &self,
        stream: &str,
        watermark: OpId,
        logged: OpId,
    ) -> Result<(), SessionError> {
        if watermark >= logged {
            return Ok(());
        }
        Err(self.data_loss_error(format!(
            "it has stream {stream} only up to {watermark}, but according to the transaction log \
             it stored it up to {logged}"
        )))
    }

    /// Returns the error for a tablet that has lost acknowledged writes.
    pub(crate) fn data_loss_error(&self, evidence: String) -> SessionError {
        let problem = Server::tablet(&self.name)
            .problem(Kind::ReplicaLost, format!("{evidence}: it lost acknowledged writes"));
        SessionError::Stop(problem.with_remedy("restore its directory"))
    }

    /// Converts an error of this tablet to a session error.
    pub(crate) fn session_error(&self, error: &TabletError) -> SessionError {
        // The tablet knows the other stream only by its ID, but the operator needs the name.
        if let TabletError::WrittenTwice { table, key, first } = error {
            let named = self.streams.iter().find(|(_, stream)| stream == first);
            let first = named.map_or_else(|| first.to_string(), |(name, _)| name.clone());
            return SessionError::Stop(format!(
                "key {key} of {table} was written here and on {first} in an unknown order; delete \
                 one of the two rows on {first} to resume this stream, or exclude the table on one \
                 of the two servers"
            ).into());
        }
        SessionError::from_tablet_error(&self.name, self.in_process, error)
    }
}
