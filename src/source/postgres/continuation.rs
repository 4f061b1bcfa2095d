//! Whether a stream may go on at the server that answers.

use super::server::failover::{self, ServerIdentity};
use super::server::inspect::ServerFacts;
use super::server::read_servers::Continuation;
use super::server::slot::SlotReading;
use super::server::upgrade::{self, Evidence, UpgradeHistory};
use super::server::wire::ReplicationSession;
use super::server::{citus, history};
use super::source::PostgresSource;
use crate::postgres::{Failure, Sql};
use crate::problem::{Kind, Problem};
use crate::record::{LastCommit, OpId};
use crate::source::{Resume, SourceError};
use std::ops::Range;

impl PostgresSource {
    /// Decodes again what lies between the slot and the checkpoint; see [`history`].
    pub(super) async fn check_history(
        &self,
        slot: &SlotReading,
        logged: LastCommit,
        overlap: Range<u64>,
    ) -> Result<(), SourceError> {
        let (mut sql, server) = (self.target.session().await?, self.target.label());
        citus::use_plain_decoder(&mut sql).await.map_err(|failure| self.at(&failure))?;
        let found = history::last_commit(&mut sql, slot, overlap.end).await;
        let found = found.map_err(|failure| failure.while_decoding(&server))?;
        history::difference(logged, found, overlap.start).map_or(Ok(()), |difference| {
            let message = format!("the server was restored or replaced, and has another history: {difference}");
            Err(SourceError::Stop(server.problem(Kind::SourceRewound, message)))
        })
    }

    /// Whether the server that answers goes on where the log is.
    ///
    /// # Errors
    /// Why it does not, and what to do.
    pub(super) async fn continues(
        &self,
        sql: &mut Sql,
        session: &mut ReplicationSession,
        server: &ServerFacts,
        identity: &ServerIdentity,
        resume: &Resume,
    ) -> Result<Continuation, SourceError> {
        let at = |failure: Failure| self.at(&failure);
        let stop = |problem: Problem| SourceError::Stop(problem.at(&self.target.label()));
        if resume.identity.is_empty() {
            return Ok(Continuation { kept: ServerIdentity { ended: 0, ..identity.clone() }.kept(), start: None });
        }
        let mut kept = ServerIdentity::parse(&resume.identity);
        // A slot stays with its database, whatever that is called: so an older log, which has no number of it, knows it, too.
        let has_slot = server.slot.as_ref().is_some_and(|slot| slot.is_ours() && slot.database == identity.database);
        if kept.system == identity.system && kept.database_id == 0 && has_slot {
            kept.database_id = identity.database_id;
        }
        if kept.system == identity.system {
            let history = failover::history(session, identity.timeline).await.map_err(at)?;
            // A tablet that is ahead of the log would take the new server's writes for repeats.
            let taken = resume.after.max(resume.stored).max(resume.relied_on);
            identity.continues(&kept, &history, taken.term).map_err(stop)?;
            if identity.timeline != kept.timeline && kept.timeline != 0 {
                tracing::info!(stream = self.target.name(), %identity, before = %kept, "another server took this one's place");
            }
            return Ok(Continuation {
                kept: ServerIdentity { ended: kept.ended, ..identity.clone() }.kept(),
                start: None,
            });
        }
        let read = self.witness.of(&kept);
        let known = Evidence {
            has_read: read.is_some(),
            was_told: self.witness.was_told(&identity.system),
            prepared: !resume.open_branches.is_empty(),
        };
        let kept = read.unwrap_or(kept);
        let past = UpgradeHistory::ask(sql, kept.ended).await.map_err(at)?;
        let after = resume.after.term;
        if let Err(doubt) = upgrade::check_upgrade(identity, &kept, server.slot.as_ref(), after, past, known) {
            self.witness.doubt(&identity.system);
            return Err(stop(doubt.problem(identity, &kept, self.target.name(), &self.options.slot)));
        }
        self.witness.accept(&identity.system);
        tracing::info!(stream = self.target.name(), %identity, before = %kept, "the server was upgraded; the stream continues");
        let start = server.slot.as_ref().map(|slot| OpId::end_of_term(slot.confirmed));
        Ok(Continuation { kept: ServerIdentity { ended: past.upgraded_at, ..identity.clone() }.kept(), start })
    }
}
