//! Finds out what has happened to the tables with open incidents, such as those that left a
//! publication.
//!
//! An *incident* is a problem that is stored in the transaction log, because it could not be
//! detected a second time. The table checker reviews the open incidents at each check. A table that
//! still exists but is unpublished is reported. A dropped or excluded table needs no attention once
//! its rows have left the replica. A table's *part* is its rows from one server.

use super::{
    CheckResults, LoggedTables, OpenIncident, SourceDefinitions, TableCheck, TableChecker, copies,
};
use crate::pull::StreamContext;
use crate::schema_driver::awaited_change;
use std::collections::BTreeMap;
use untorn_api::source::SourceError;
use untorn_api::source::tables::Absence;
use untorn_api::tablet::TabletError;
use untorn_core::coordinator::{IncidentItem, TableEvent};
use untorn_core::problem::{Kind, Problem, Server, command};
use untorn_core::record::{LogPosition, SourceTabletId};

/// The result of reviewing an open incident.
enum Review {
    /// The replica has yet to apply something.
    Pending,
    /// The incident needs no attention, and can be closed.
    Closed,
    /// The incident stays open, and the status shows this problem.
    Open(Problem),
}

impl TableChecker {
    /// Asks a stream's server why these tables of the log have left its publication.
    ///
    /// The argument and the result use the transaction log's names, which may differ from the
    /// server's.
    async fn absences(
        &self,
        context: &StreamContext,
        stream: SourceTabletId,
        tables: &[String],
    ) -> Result<BTreeMap<String, Absence>, Problem> {
        if tables.is_empty() {
            return Ok(BTreeMap::new());
        }
        let Some(source) = context.source.tables() else {
            return Ok(BTreeMap::new());
        };
        let names = self.mappings().await?.names_at(stream);
        let relations = self
            .query(|coordinator, _| coordinator.state().parts.incidents.relations.clone())
            .await?;
        let with_relation = |table: &String| {
            let relation = relations.get(&(stream, table.clone())).copied().unwrap_or_default();
            (names.at_source(table).to_owned(), relation)
        };
        let asked = Vec::from_iter(tables.iter().map(with_relation));
        let found = source.absences(&asked).await.map_err(SourceError::into_problem)?;
        let mut absences = BTreeMap::new();
        for (table, (name_at_source, _)) in tables.iter().zip(&asked) {
            if let Some(absence) = found.get(name_at_source) {
                absences.insert(table.clone(), absence.clone());
            }
        }
        Ok(absences)
    }

    /// Extends the hold for a migration until the rows of the tables that it dropped are gone.
    ///
    /// This must run after the definitions are refreshed and before the next poll, which may end
    /// the hold on the basis of those definitions.
    pub(super) async fn hold_for_dropped_parts(&self) -> Result<(), Problem> {
        if awaited_change(&self.view).await.is_none() {
            return Ok(());
        }
        let leftover = self.query(|coordinator, _| coordinator.leftover_parts()).await?;
        for SourceDefinitions { context, stream, .. } in self.definitions.values() {
            let own = leftover.iter().filter(|(of, _)| of == stream);
            let names = self.mappings().await?.names_at(*stream);
            let source = context.source.tables();

            // Drops that the source has already observed need no query.
            let (dropped, tables): (Vec<String>, Vec<String>) =
                own.map(|(_, table)| table.clone()).partition(|table| {
                    source.is_some_and(|source| source.was_dropped(names.at_source(table)))
                });
            for table in dropped {
                self.remove_dropped_part(*stream, &table).await?;
            }

            // For the other tables, only the server can tell a drop from a change of publication.
            let absences = self.absences(context, *stream, &tables).await?;
            for table in tables {
                let stream = *stream;
                if absences.get(&table) == Some(&Absence::Dropped) {
                    self.remove_dropped_part(stream, &table).await?;
                } else {
                    let noted = self.view.leader.update(move |coordinator, _| {
                        coordinator.handle_unpublished_part(stream, &table)
                    });
                    noted.await.map_err(|error| error.to_string())?;
                }
            }
        }
        Ok(())
    }

    /// See [`untorn_core::coordinator::Coordinator::handle_dropped_part`].
    async fn remove_dropped_part(
        &self,
        stream: SourceTabletId,
        table: &str,
    ) -> Result<bool, Problem> {
        let table = table.to_owned();
        let handled = self
            .view
            .leader
            .update(move |coordinator, now| coordinator.handle_dropped_part(now, stream, &table));
        Ok(handled.await.map_err(|error| error.to_string())?)
    }

    /// Adds the problems of the open incidents, and closes those that need no attention.
    pub(super) async fn review_incidents(
        &mut self,
        logged: &LoggedTables,
        results: &mut CheckResults,
    ) -> Result<(), Problem> {
        // Forget the deletions of incidents that have been closed.
        self.deletions.retain(|(open, _)| logged.incidents.contains(open));
        for (name, SourceDefinitions { context, stream, .. }) in self.definitions.clone() {
            let Some(source) = context.source.tables() else { continue };
            let own = || logged.incidents.iter().filter(|open| open.stream == stream);
            let left: Vec<_> = own()
                .filter(|open| open.incident.event.is_left())
                .map(|open| open.table.clone())
                .collect();
            let mut absences = self.absences(&context, stream, &left).await?;
            for open @ OpenIncident { table, incident, .. } in own() {
                let review = match (&incident.event, absences.remove(table)) {
                    (TableEvent::Restricted, _) => Review::Open(source.restricted_problem()),
                    (TableEvent::Skipped(transaction), _) => {
                        Review::Open(lacks_skipped(table, transaction))
                    }
                    (TableEvent::Left { .. }, Some(Absence::Unpublished(problem))) => {
                        Review::Open(problem)
                    }
                    // The table's last changes may still be in flight to the replica.
                    (TableEvent::Left { .. }, _)
                        if !self.view.reader.is_visible(incident.position) =>
                    {
                        Review::Pending
                    }
                    (TableEvent::Left { was_visible: true }, _)
                        if !context.source.may_have_table(table) =>
                    {
                        self.review_excluded(&name, open).await?
                    }
                    (TableEvent::Left { was_visible: true }, Some(Absence::Dropped)) => {
                        self.review_dropped(&name, open).await?
                    }
                    (TableEvent::Left { .. }, _) => Review::Closed,
                };
                match review {
                    Review::Pending => {}
                    Review::Closed => {
                        let closed = IncidentItem::TableClosed { stream, table: table.clone() };
                        self.view
                            .leader
                            .update(|coordinator, now| coordinator.handle_incident(now, closed))
                            .await
                            .ok();
                    }
                    Review::Open(problem) => {
                        let checks = results.entry(name.clone()).or_default();
                        checks.insert(table.clone(), TableCheck::Incident(problem));
                    }
                }
            }
        }
        Ok(())
    }

    /// Reviews a table that the configuration now excludes at one server. Its old rows are deleted,
    /// because `COPY` and `pg_dump` also read a table whose queries fail.
    async fn review_excluded(
        &mut self,
        server: &str,
        open: &OpenIncident,
    ) -> Result<Review, Problem> {
        let OpenIncident { table, incident, .. } = open;
        if !self.are_parts_replaced(table, incident.position).await?.is_empty() {
            // Unless a server goes on sending the table, its other parts are about to leave too.
            if self.streams.iter().any(|context| context.source.may_have_table(table)) {
                return self.review_dropped(server, open).await;
            }
            return Ok(Review::Pending);
        }

        let follows = self.replica().is_some_and(|replica| replica.follower().is_some());
        if !follows {
            return self.review_dropped(server, open).await;
        }
        let name = table.clone();
        let has_kept_rows = self
            .query(move |coordinator, _| coordinator.state().parts.removals.has_kept_rows(&name));
        // A removed server's rows may exist nowhere else (rule "named loss").
        if has_kept_rows.await? {
            return Ok(Review::Closed);
        }
        let Some(replica) = self.view.reader.comparisons() else { return Ok(Review::Closed) };
        Ok(match replica.empty_tables(&[table.clone()].into()).await {
            Ok(()) => Review::Closed,
            Err(TabletError::Indeterminate(_)) => Review::Pending,
            Err(error) => {
                let message = format!("the excluded table {table} could not be emptied: {error}");
                let remedy = format!("keep its rows with `{}`", command("skip --table", table));
                let problem = Problem::new(Kind::TableDropped, message).with_table(table);
                Review::Open(problem.with_remedy(remedy))
            }
        })
    }

    /// Reviews a table that was dropped at one server. Only a PostgreSQL replica can still have
    /// that server's rows.
    ///
    /// If the replica's schema follows, the rows were usually removed during the hold for that
    /// migration. They remain if holds are disabled, if the table was unpublished first, or if it
    /// was dropped before the server got a new slot.
    async fn review_dropped(
        &mut self,
        server: &str,
        open: &OpenIncident,
    ) -> Result<Review, Problem> {
        let OpenIncident { stream, table, incident } = open;
        let Some(replica) = self.replica() else { return Ok(Review::Closed) };

        // An earlier review may have requested a deletion that the replica has yet to apply.
        let requested = self.deletions.iter().find(|(known, _)| known == open);
        if requested.is_some_and(|(_, position)| !self.view.reader.is_visible(*position)) {
            return Ok(Review::Pending);
        }

        let follows = replica.follower().is_some();
        let are_replaced = self.are_parts_replaced(table, incident.position).await?;
        let problem = if are_replaced.is_empty() {
            // No other server has the table, so all of it is left over.
            replica.leftover(table).await?
        } else if self.has_source_column().await? {
            replica.leftover_rows(table, server).await?
        } else {
            // Rows do not record their server, so only copies from the others can remove them.
            if are_replaced.iter().all(|is_replaced| *is_replaced) {
                return Ok(Review::Closed);
            }

            if !follows {
                return Ok(Review::Open(needs_copy(server, table)));
            }
            return self.replace_dropped_part(server, *stream, table).await;
        };

        let Some(problem) = problem else { return Ok(Review::Closed) };
        // The rows are gone, and the migration that is due may still drop the table.
        if follows && requested.is_some() && !self.pace().is_settled() {
            return Ok(Review::Pending);
        }
        // Rows are deleted automatically only if the schema follows, and only once.
        if !follows || requested.is_some() {
            return Ok(Review::Open(problem));
        }

        let stream = *stream;
        let table = table.clone();
        let logged = self
            .view
            .leader
            .update(move |coordinator, now| coordinator.delete_dropped_rows(now, stream, &table));
        let position = logged.await.map_err(|error| error.to_string())?;
        self.deletions.push((open.clone(), position));
        Ok(Review::Pending)
    }

    /// Whether the replica's rows record which server they came from.
    async fn has_source_column(&self) -> Result<bool, Problem> {
        self.query(|coordinator, _| coordinator.state().parts.removals.has_source_column).await
    }

    /// Asks the leader to remove one server's rows of a table, or else to copy the whole table.
    async fn replace_dropped_part(
        &self,
        server: &str,
        stream: SourceTabletId,
        table: &str,
    ) -> Result<Review, Problem> {
        let is_removed = self.remove_dropped_part(stream, table).await?;
        if is_removed {
            return Ok(Review::Closed);
        }
        let is_copied = self.recopy(table, "one of the servers that share it dropped it").await?;
        if is_copied {
            return Ok(Review::Closed);
        }
        Ok(Review::Open(needs_copy(server, table)))
    }

    /// Returns a flag for each server that has the table: whether its copy is still running, or
    /// became visible after `at`.
    async fn are_parts_replaced(&self, table: &str, at: LogPosition) -> Result<Vec<bool>, Problem> {
        let table = table.to_owned();
        let found = self.query(move |coordinator, _| {
            let parts = copies(coordinator).filter(|(_, copy)| copy.table == table);
            parts.map(|(_, copy)| !copy.is_complete() || copy.visible_at > at).collect()
        });
        found.await
    }
}

fn needs_copy(server: &str, table: &str) -> Problem {
    let message = format!(
        "table {table} was dropped, renamed or excluded there, and the replica still has that \
         server's rows"
    );
    let remedy = format!(
        "keep them with `{}`, or copy the table from the other servers",
        command("skip --table", table)
    );
    Server::named(server)
        .problem(Kind::TableDropped, message)
        .with_remedy(remedy)
        .with_recopy(table)
}

fn lacks_skipped(table: &str, transaction: &str) -> Problem {
    Problem::new(
        Kind::TransactionSkipped,
        format!("table {table} is missing the writes of the skipped transaction {transaction}"),
    )
    .with_remedy(format!(
        "accept that with `{}`, or copy the table again",
        command("skip --table", table)
    ))
    .with_recopy(table)
}
