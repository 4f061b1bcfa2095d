//! Records and closes incidents, on behalf of the applier and of operators' commands.
//!
//! An *incident* is a problem that could not be detected a second time, such as a skipped
//! transaction or a rewound server. The log keeps it until it is fixed or an operator accepts it
//! (`state/incidents.rs`).

use crate::coordinator::log::{CdcItem, IncidentItem, Item};
use crate::coordinator::{Coordinator, Promise};
use crate::problem::{Kind, Problem, Server};
use crate::record::{HybridTime, SourceTabletId, TransactionId, matches_table};

impl Coordinator {
    /// Logs an item that opens or closes an incident.
    pub fn handle_incident(&mut self, now: HybridTime, item: IncidentItem) -> Promise<()> {
        self.log.add(now, Item::Incident(item));
        self.log.promise(())
    }

    /// Opens an incident for each of a server's unlogged `tables` that other servers send. A closed
    /// one is opened again only for the tables in `created`.
    pub fn handle_unlogged_tables(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        tables: &[String],
        created: &[String],
    ) -> Promise<()> {
        for table in tables {
            let state = self.state();
            let has_part = |stream| state.table_copy(stream, table).is_some();
            let is_sent_by_others = state.head(stream).is_some()
                && !has_part(stream)
                && state.live_streams().any(|record| has_part(record.stream));
            let incident = state.parts.incidents.tables.get(&(stream, table.clone()));
            let is_known = incident.is_some_and(|known| known.is_open || !created.contains(table));
            if is_sent_by_others && !is_known {
                self.handle_incident(now, IncidentItem::Unsent { stream, table: table.clone() });
            }
        }
        self.log.promise(())
    }

    /// Records that the replica omits a transaction which it has rejected, and which wrote to these
    /// tables.
    pub fn handle_skipped_at_replica(
        &mut self,
        now: HybridTime,
        id: TransactionId,
        tables: Vec<String>,
    ) -> Promise<()> {
        let item = match self.state().commits.transactions.get(id) {
            // A CDC source tracks its skipped transactions by their source IDs, until the next
            // generation.
            Some(found) if self.decides_in_time_order() => {
                Item::Cdc(CdcItem::GivenUp { transaction: found.source.clone() })
            }
            _ => Item::Incident(IncidentItem::Skipped { transaction: id.to_string(), tables }),
        };
        self.log.add(now, item);
        self.log.promise(())
    }

    /// Handles a problem that stopped a stream. A rewind is stored as an incident, because a
    /// rewound server may soon look normal again.
    pub fn handle_stream_problem(
        &mut self,
        now: HybridTime,
        stream: SourceTabletId,
        problem: &Problem,
    ) {
        if problem.kind == Kind::SourceRewound && self.rewound(stream).is_none() {
            self.handle_incident(
                now,
                IncidentItem::Rewound { stream, message: problem.message.clone() },
            );
        }
    }

    /// Returns the log's location; empty if it has none.
    #[must_use]
    pub fn data_dir(&self) -> &str {
        &self.settings.data_dir
    }

    #[must_use]
    pub fn config_file(&self) -> Option<&str> {
        self.settings.config_file.as_deref()
    }

    /// If the stream's server was rewound, returns the problem that keeps the stream stopped until
    /// an operator acts.
    #[must_use]
    pub fn rewound(&self, stream: SourceTabletId) -> Option<Problem> {
        let message = self.state().commits.incidents.rewound.get(&stream)?;
        let name = self.state().stream_name(stream);
        let problem = Server::named(name).problem(Kind::SourceRewound, message);
        Some(
            problem.with_remedy(
                "if the original server is back, run `untorn retry` to check it again",
            ),
        )
    }

    /// Handles an operator's retry: the histories of rewound servers are checked again.
    pub fn handle_retry(&mut self, now: HybridTime) -> Promise<()> {
        let rewound: Vec<_> = self.state().commits.incidents.rewound.keys().copied().collect();
        for stream in rewound {
            self.handle_incident(now, IncidentItem::Resumed { stream });
        }
        self.log.promise(())
    }

    /// Accepts that the transaction `name` is or becomes visible without one of its parts. Returns
    /// whether there is such a transaction.
    pub fn handle_accept_partial(&mut self, now: HybridTime, name: &str) -> Promise<bool> {
        if self.skip_missing_parts(now, name) {
            return self.log.promise(true);
        }
        if self.state().commits.incidents.partials().all(|(partial, _)| partial != name) {
            // Nothing was logged, so the response need not wait for entries in flight.
            return Promise { after: self.durable(), value: false };
        }
        self.handle_incident(now, IncidentItem::PartialAccepted { transaction: name.to_owned() });
        self.log.promise(true)
    }

    /// Closes the open incidents of a table, or of all tables for `*`, at an operator's request.
    /// Returns the affected tables.
    pub fn handle_accept_table(&mut self, now: HybridTime, name: &str) -> Promise<Vec<String>> {
        let open =
            self.state().parts.incidents.tables.iter().filter(|(_, incident)| incident.is_open);
        let parts = open
            .map(|(part, _)| part.clone())
            .filter(|(_, table)| name == "*" || matches_table(name, table));
        let parts: Vec<_> = parts.collect();

        // The rows of removed servers are given up only where a problem has named that loss. `*` is
        // the remedy of other problems, and so does not name it.
        let mut tables = Vec::from_iter(self.tables_awaiting_permission());
        tables.retain(|table| matches_table(name, table));
        for table in &tables {
            self.handle_may_delete(now, table);
        }
        for (stream, table) in parts {
            tables.push(table.clone());
            self.handle_incident(now, IncidentItem::TableClosed { stream, table });
        }
        tables.sort_unstable();
        tables.dedup();
        self.log.promise(tables)
    }
}
