//! Checks whether a stream may continue on the connected server.
//!
//! The same URL may lead to another server after a failover, a restore or `pg_upgrade`. Whenever a
//! stream is opened, this module gathers the facts about the server. The modules `failover`,
//! `history` and `upgrade` compare them with the transaction log.

use super::server::failover::{self, ServerIdentity};
use super::server::inspect::ServerInfo;
use super::server::slot::SlotReadOptions;
use super::server::tracker::Continuation;
use super::server::upgrade::{self, Evidence, UpgradeHistory};
use super::server::wire::ReplicationSession;
use super::server::{citus, history};
use super::source::PostgresSource;
use crate::postgres::error::{SourceFailure, held_for_standby};
use crate::postgres::server::session::SourceSessions;
use std::ops::Range;
use untorn_api::source::{Resume, SourceError};
use untorn_core::problem::{Kind, Problem};
use untorn_core::record::{LastCommit, OpId};
use untorn_pg_client::Failure;

impl PostgresSource {
    /// Decodes the WAL between the slot and the checkpoint again, and compares it with the logged
    /// commit. See [`history`].
    pub(super) async fn check_history(
        &self,
        session: &mut ReplicationSession,
        slot: &SlotReadOptions,
        logged: LastCommit,
        overlap: Range<u64>,
    ) -> Result<(), SourceError> {
        let mut sql = self.target.session().await?;
        let server = self.target.label();
        citus::use_plain_decoder(&mut sql).await.map_err(|failure| self.source_error(&failure))?;
        let absent = history::absent_standby(&mut sql, slot, overlap.end).await;
        if let Some(name) = absent.map_err(|failure| self.source_error(&failure))? {
            let cause = format!("the standby of slot {name:?} is not connected");
            return Err(SourceError::Retry(held_for_standby(&server, &cause)));
        }

        let found = history::last_commit(&mut sql, slot, overlap.end).await;
        let found = found.map_err(|failure| failure.while_decoding(&server))?;
        let Some(difference) = history::difference(logged, found, overlap.start) else {
            return Ok(());
        };

        // A slot that was copied to a standby may skip transactions, which looks like another
        // history. The stream stops either way, but the operator should get the real cause.
        let message = match history::gap(session, slot, overlap).await {
            Some(gap) => format!("the history cannot be checked, because {gap}"),
            None => format!(
                "the server was restored or replaced, and has a different history: {difference}"
            ),
        };
        Err(SourceError::Stop(server.problem(Kind::SourceRewound, message)))
    }

    /// Checks that the connected server continues from the transaction log's position.
    ///
    /// # Errors
    /// It does not. The error has the reason and a remedy.
    pub(super) async fn check_continuation(
        &self,
        session: &mut ReplicationSession,
        server: &ServerInfo,
        identity: &ServerIdentity,
        resume: &Resume,
    ) -> Result<Continuation, SourceError> {
        let to_error = |failure: Failure| self.source_error(&failure);
        let stop = |problem: Problem| SourceError::Stop(problem.at(&self.target.label()));

        // The log has no identity to compare with. An `xmin` of zero claims nothing about which
        // transactions the log has.
        if resume.identity.is_empty() {
            return Ok(Continuation {
                encoded_identity: ServerIdentity { xmin: 0, ..identity.clone() }.encode(),
                start: None,
            });
        }

        let mut logged = ServerIdentity::parse(&resume.identity);
        // A slot stays with its database across a rename, so it identifies the database for an
        // older transaction log that has no database OID.
        let has_slot = server
            .slot
            .as_ref()
            .is_some_and(|slot| slot.is_ours() && slot.database == identity.database);
        if logged.system == identity.system && logged.database_oid == 0 && has_slot {
            logged.database_oid = identity.database_oid;
        }

        // A standby shares its primary's system identifier, so this case includes failovers.
        if logged.system == identity.system {
            let history =
                failover::timeline_history(session, identity.timeline).await.map_err(to_error)?;
            // A tablet that is ahead of the transaction log would mistake the new server's writes
            // for duplicates.
            let consumed = resume.after.max(resume.stored).max(resume.relied_on);
            identity.check_continues(&logged, &history, consumed.term).map_err(stop)?;
            if identity.timeline != logged.timeline && logged.timeline != 0 {
                tracing::info!(
                    parent: None,
                    stream = self.target.name(),
                    %identity,
                    before = %logged,
                    "the source server failed over; the stream continues"
                );
            }

            // The server's current `xmin` must not be logged, because the stream may not have read
            // all earlier transactions yet.
            return Ok(Continuation {
                encoded_identity: ServerIdentity { xmin: logged.xmin, ..identity.clone() }.encode(),
                start: None,
            });
        }
        self.check_upgraded(server, identity, logged, resume).await
    }

    /// Checks that a server with another system identifier is the `logged` one after `pg_upgrade`.
    async fn check_upgraded(
        &self,
        server: &ServerInfo,
        identity: &ServerIdentity,
        logged: ServerIdentity,
        resume: &Resume,
    ) -> Result<Continuation, SourceError> {
        let to_error = |failure: Failure| self.source_error(&failure);
        let last_read = self.server_tracker.last_read(&logged);
        let evidence = Evidence {
            has_read_old_server: last_read.is_some(),
            is_confirmed: self.server_tracker.is_confirmed(&identity.system),
            has_prepared: !resume.open_branches.is_empty(),
        };

        // If this process has read the old server, it knows more about it than the log does.
        let logged = last_read.unwrap_or(logged);
        let sql = &mut self.target.session().await?;
        let upgrade_history = UpgradeHistory::query(sql, logged.xmin).await.map_err(to_error)?;
        let after = resume.after.term;
        if let Err(error) = upgrade::check_upgrade(
            identity,
            &logged,
            server.slot.as_ref(),
            after,
            upgrade_history,
            evidence,
        ) {
            // Remember the server, so that `untorn retry` confirms this one and no other.
            self.server_tracker.require_confirmation(&identity.system);
            let problem = error.problem(identity, &logged, self.target.name(), &self.options.slot);
            return Err(SourceError::Stop(problem.at(&self.target.label())));
        }

        self.server_tracker.accept(&identity.system);
        tracing::info!(
            parent: None,
            stream = self.target.name(),
            %identity,
            before = %logged,
            "the server was upgraded; the stream continues"
        );

        // `pg_upgrade` has moved the slot to a position in the new cluster's WAL.
        let start = server.slot.as_ref().map(|slot| OpId::end_of_term(slot.confirmed));
        let upgraded = ServerIdentity { xmin: upgrade_history.upgraded_at, ..identity.clone() };
        Ok(Continuation { encoded_identity: upgraded.encode(), start })
    }
}
