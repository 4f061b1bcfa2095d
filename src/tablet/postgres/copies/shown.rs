//! Copies of tables while people read the server: a table that is added, a source server that joins, a table that is copied
//! again.
//!
//! Readers come by themselves and see every row that is there. So a copy is made beside them, in the staging part
//! ([`crate::tablet::engine::Engine::apply_to_copies`]): the copied rows, and what their stream writes to the table meanwhile
//! above them. The moment in which it is shown is a place in the transaction log ([`crate::coordinator::TableSwitch::Shown`]).
//! A group of decisions ends there, and its transaction also puts the whole part in its place: what was there of it goes, what
//! the copy came to by then comes. So nobody sees a part of a copy, nor a transaction by half because of one.
//!
//! From a place on at which nothing is seen of a stream's part of a table ([`crate::coordinator::TableSwitch::Hidden`]) the
//! stream's writes to it are not carried to the server. Rows that stand there stay as they are until a copy takes their place,
//! because nothing can keep them from readers; those of a server that has left, too.
//!
//! The server does not say which rows came from which stream (`untorn.writers` only says which streams wrote to a table).
//! So what is seen of a table is replaced as a whole: the transaction leader shows the copies of all of its parts at one position.
//! The rows of a part that is seen for the first time are added, and a row that is there already is refused. Where two parts
//! that replace a table have the same key, the later row stays, and the overlap is noted.

use crate::coordinator::{Decided, Work};
use crate::record::{LogPosition, SourceTabletId};
use crate::tablet::TabletError;
use crate::tablet::postgres::error::{ReplicaError, StatementError};
use crate::tablet::postgres::sessions::all_servers::Sessions;
use crate::tablet::postgres::state::table_parts::{PartSwitch, TableParts};
use crate::tablet::postgres::state::{PostgresTablet, ServerState};
use crate::tablet::postgres::statements::change::PutMode;
use crate::tablet::postgres::tables::find::MissingPolicy;
use crate::tablet::postgres::tables::shape::newest;
use crate::tablet::store::Store;
use std::collections::{BTreeMap, BTreeSet};

impl<S: Store> PostgresTablet<S> {
    /// Hears decisions for the copies that are on their way.
    pub(crate) async fn apply_to_copies(&self, server: &mut ServerState, work: &[Decided]) -> Result<(), TabletError> {
        if server.copying || work.iter().any(|decided| matches!(decided.work, Work::TableSwitch { .. })) {
            server.copying = self.staging.apply_to_copies(work.to_vec()).await?;
        }
        Ok(())
    }

    /// The server has come to a place at which it shows other parts than before, or was there when it was opened.
    pub(crate) fn find_hidden(&self, through: LogPosition) {
        let mut hidden = TableParts::new();
        for (table, stream, switch) in self.staging.switches() {
            if switch.position > through {
                continue;
            }
            match switch.base {
                Some(_) => hidden.remove(&(table, stream)),
                None => hidden.insert((table, stream)),
            };
        }
        // Some of what it wrote was not to be written, or the other way round.
        self.incomplete.set_hidden(hidden, || self.large_transactions.clear());
    }

    /// Puts copies in their place, with the transaction that is open. Rows of parts whose turn is still to come are as good as
    /// hidden: the first copy of a table takes them away.
    pub(crate) async fn show(
        &self,
        session: &mut Sessions,
        mut parts: Vec<PartSwitch>,
        puts: PutMode,
    ) -> Result<(), ReplicaError> {
        let mut hidden = TableParts::clone(&self.incomplete.hidden());
        parts.retain(|part| part.shown);
        if !parts.is_empty() {
            // Somebody may have given a column another type, and have the table copied again because of that.
            self.forget_shapes();
        }
        hidden.extend(parts.iter().map(|part| (part.table, part.stream)));
        let learned = if parts.len() > 1 { self.staging.learned().await? } else { Vec::new() };
        let schemas: BTreeMap<_, _> = learned.iter().map(|schema| (schema.table, schema)).collect();
        if let Some(known) =
            parts.iter().map(|part| Some((*schemas.get(&part.table)?, *part))).collect::<Option<Vec<_>>>()
            && !known.is_empty()
        {
            parts = self.checked_last(session, known.into_iter()).await?;
        }
        // Tables whose rows all come with this transaction, so that nobody could delete one that is in the way.
        let mut replaced = BTreeSet::new();
        for part in parts {
            let puts = if replaced.contains(&part.table) { puts } else { PutMode::Merge };
            if self.show_part(session, part, &hidden, puts).await? {
                replaced.insert(part.table);
            }
            hidden.remove(&(part.table, part.stream));
        }
        Ok(())
    }

    /// Returns whether the table has no other rows than this part's.
    async fn show_part(
        &self,
        session: &mut Sessions,
        part: PartSwitch,
        hidden: &TableParts,
        puts: PutMode,
    ) -> Result<bool, ReplicaError> {
        let PartSwitch { position, table, stream, .. } = part;
        let is_shared = |writers: &[SourceTabletId]| {
            writers.iter().any(|other| *other != stream && !hidden.contains(&(table, *other)))
        };
        let mut stays = false;
        for server in 0..session.count() {
            stays |= is_shared(&session.at(server).all_writers_of(table).await?);
        }
        // Where nobody else has rows there, all of them come with this copy.
        let missing = MissingPolicy { whole: !stays, ..self.options.missing };
        if !self.shapes().keys().any(|(known, _)| *known == table) {
            if !self.staging.learned().await?.iter().any(|schema| schema.table == table) {
                // Nobody has ever described it here: it has no rows.
                return Ok(!stays);
            }
            self.find_shapes(session, &[(table, 0)], missing).await?;
        }
        let shapes = self.shapes();
        let Some(shape) = newest(&shapes, table) else { return Ok(!stays) };
        for &server in shape.sharding.servers() {
            let at = session.at(server);
            let writers = at.all_writers_of(table).await?;
            if writers.is_empty() {
                at.refuse_rows(shape).await?;
            } else if !is_shared(&writers) {
                let statement = format!("DELETE FROM {}", shape.rows);
                let emptied = at.execute(&statement, &[]).await;
                emptied.map_err(|failure| StatementError { failure, statement })?;
                at.forget_writers_of(table).await?;
            }
            at.note_writers(shape, &BTreeSet::from([stream]), false).await?;
        }
        // Whatever its entry decided, before or after it showed the copy, becomes visible with it.
        self.carry_rows(session, table, position, Some(stream), missing, puts).await?;
        Ok(!stays)
    }
}
