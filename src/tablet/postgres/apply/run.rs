//! Reading and preparing a run of staged writes, on the storage's thread.

use crate::coordinator::{Decided, Work};
use crate::limits::REPLICA_RUN_BYTES;
use crate::record::TableId;
use crate::tablet::TabletError;
use crate::tablet::engine::{Cursor, StagedWrites};
use crate::tablet::postgres::error::ReplicaError;
use crate::tablet::postgres::rows::changes::Changes;
use crate::tablet::postgres::rows::coalesce::{NetEffect, PutBy, RunError};
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::state::PostgresTablet;
use crate::tablet::postgres::state::table_parts::TableParts;
use crate::tablet::postgres::tables::shape::ShapeCache;
use crate::tablet::store::Store;
use std::ops::Range;
use std::sync::Arc;

/// A run that is prepared, and where the next one begins.
pub(crate) struct PreparedRun {
    pub(crate) changes: Changes,
    pub(crate) next: Cursor,
    pub(crate) put_by: PutBy,
}

/// What preparing a run came to.
pub(crate) enum Preparation {
    Ready(PreparedRun),
    /// The shapes of these tables have to be found first; the same run again then.
    Unknown(UnknownShapes),
}

/// Whether a decision's transaction wrote here through several streams.
fn several_streams(decided: &Decided) -> bool {
    match &decided.work {
        Work::Commit { branches, .. } => {
            branches.iter().any(|branch| Some(branch.stream) != branches.first().map(|first| first.stream))
        }
        Work::Discard { .. } | Work::TableSwitch { .. } | Work::Left { .. } | Work::Local(_) => false,
    }
}

/// Tables and versions whose shapes have to be found.
pub(crate) type UnknownShapes = Vec<(TableId, u32)>;

/// What staged writes come to; see [`NetEffect::of`] and [`Changes::of`].
pub(crate) fn build_run(
    staged: &[StagedWrites<'_>],
    shapes: &ShapeCache,
    several_and_hidden: (impl Fn(usize) -> bool, &TableParts),
    put_by: &mut PutBy,
    only: Option<&Range<usize>>,
) -> Result<Result<Changes, UnknownShapes>, TabletError> {
    let changes = NetEffect::of(staged, shapes, several_and_hidden, put_by).and_then(|net| {
        let unknown = net.unknown(shapes)?;
        if unknown.is_empty() { Changes::of(&net, shapes, only) } else { Err(RunError::Unknown(unknown)) }
    });
    match changes {
        Ok(changes) => Ok(Ok(changes)),
        Err(RunError::Unknown(tables)) => Ok(Err(tables)),
        Err(RunError::Tablet(error)) => Err(error),
    }
}

impl<S: Store> PostgresTablet<S> {
    /// Reads and prepares the run at a cursor.
    pub(crate) async fn build_run(
        &self,
        work: &Arc<[Decided]>,
        at: Cursor,
        end: usize,
        put_by: PutBy,
        only: Option<Range<usize>>,
    ) -> Result<Preparation, TabletError> {
        let shapes = Arc::clone(&self.shapes());
        // A row that is carried out by itself takes much more room than its bytes.
        let most = if shapes.values().any(|shape| shape.acts) { REPLICA_RUN_BYTES / 8 } else { REPLICA_RUN_BYTES };
        let of = Arc::clone(work);
        let hidden = self.incomplete.hidden();
        let build_run = move |staged: &[StagedWrites<'_>]| {
            let mut put_by = put_by;
            let several = |decision: usize| of.get(decision).is_some_and(several_streams);
            let changes = build_run(staged, &shapes, (several, &hidden), &mut put_by, only.as_ref())?;
            Ok(changes.map(|changes| (changes, put_by)))
        };
        let (built, next) = self.staging.staged(Arc::clone(work), at, end, most, build_run).await?;
        Ok(match built {
            Ok((changes, put_by)) => Preparation::Ready(PreparedRun { changes, next, put_by }),
            Err(unknown) => Preparation::Unknown(unknown),
        })
    }

    /// Prepares a run, finding the shapes that it needs.
    pub(crate) async fn run_with_shapes(
        &self,
        session: &mut Sessions,
        work: &Arc<[Decided]>,
        at: Cursor,
        end: usize,
        put_by: PutBy,
    ) -> Result<PreparedRun, ReplicaError> {
        loop {
            match self.build_run(work, at, end, put_by.clone(), None).await? {
                Preparation::Ready(run) => return Ok(run),
                Preparation::Unknown(tables) => self.find_shapes(session, &tables, self.options.missing).await?,
            }
        }
    }
}
