//! The sessions of one owner, one a server, and the one moment at which all of them commit.

use super::release::{Release, ReleaseStep, gid};
use super::session::ReplicaSession;
use super::take_over::{Leftovers, Owner, ProgressRow};
use crate::coordinator::ReleaseId;
use crate::postgres::{Failure, literal};
use crate::problem::{Kind, Problem, Server};
use crate::record::{LogPosition, TableSchema};
use crate::tablet::postgres::error::{ReplicaError, StatementError};
use crate::tablet::postgres::servers::Servers;
use crate::tablet::postgres::servers::sharding::Sharding;
use crate::tablet::{Releases, TabletError};
use std::sync::Arc;

/// Open sessions at every server.
pub struct Sessions {
    all: Vec<ReplicaSession>,
    servers: Servers,
    /// The server that was spoken to last: what failed, failed there.
    current: usize,
    /// Where there are several servers: who decides on releases.
    releases: Option<Arc<dyn Releases>>,
    /// The release on its way.
    release: Option<(ReleaseId, Release)>,
}

impl Sessions {
    /// Opens all of them (see [`ReplicaSession::open`]), and says how far the servers are: as far as each other.
    ///
    /// # Errors
    /// As one session's; servers that do not show the same position.
    pub async fn open(
        servers: &Servers,
        owner: &Owner,
        durable: bool,
        releases: Option<Arc<dyn Releases>>,
    ) -> Result<(Self, ProgressRow), TabletError> {
        // Decided before the sessions of the owner before are ended, or never: that one's epoch is over in the log.
        let leftovers = match &releases {
            Some(releases) => Some(Leftovers { last: releases.last(owner.tablet).await? }),
            None => None,
        };
        let mut opened = Vec::new();
        for target in servers.targets() {
            let session = ReplicaSession::open(target, owner, durable, leftovers).await;
            // One that is away does not keep the others from showing what the log has decided.
            let start_writing = matches!(session, Ok(_) | Err(TabletError::Indeterminate(_)));
            opened.push(session);
            if !start_writing {
                break;
            }
        }
        let (mut all, mut shown): (Vec<ReplicaSession>, Option<ProgressRow>) = (Vec::new(), None);
        for (session, progress) in opened.into_iter().collect::<Result<Vec<_>, _>>()? {
            if let Some(first) = shown.filter(|first| *first != progress) {
                return Err(TabletError::Refused(Problem::new(
                    Kind::ReplicaLost,
                    format!(
                        "{}: it shows the log up to {}, and {} up to {}: one of them lost what it had committed, perhaps by being \
                     restored",
                        session.label(),
                        progress.position,
                        all[0].label(),
                        first.position
                    ),
                )));
            }
            shown = Some(progress);
            all.push(session);
        }
        let progress = shown.ok_or_else(|| TabletError::Refused("the replica has no server".into()))?;
        // Numbers that were decided are never given out again.
        let decided = leftovers.and_then(|leftovers| leftovers.last).filter(|last| last.epoch == owner.epoch);
        let release = decided.map(|last| (last, Release::over()));
        Ok((Self { all, servers: servers.clone(), current: 0, releases, release }, progress))
    }

    /// A session beside the owner's at the one server; see [`ReplicaSession::open_beside`].
    pub async fn open_beside(servers: &Servers, owner: &Owner, durable: bool) -> Result<Option<Self>, Failure> {
        let Some(target) = servers.targets().next() else { return Ok(None) };
        let session = ReplicaSession::open_beside(target, owner, durable).await?;
        Ok(session.map(|session| Self {
            all: vec![session],
            servers: servers.clone(),
            current: 0,
            releases: None,
            release: None,
        }))
    }

    /// The server that was spoken to last, as messages name it.
    #[must_use]
    pub fn label(&self) -> &Server {
        self.all[self.current].label()
    }

    /// Who logs in there.
    #[must_use]
    pub fn role(&self) -> &str {
        self.all[self.current].role()
    }

    /// Where the rows of a table are to be.
    ///
    /// # Errors
    /// It cannot be placed.
    pub fn sharding(&self, schema: &TableSchema) -> Result<Sharding, TabletError> {
        self.servers.sharding(schema)
    }

    /// How many servers there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// The session at a server, by its number.
    pub fn at(&mut self, server: usize) -> &mut ReplicaSession {
        self.current = server;
        &mut self.all[server]
    }

    pub(crate) fn each(&mut self) -> impl Iterator<Item = &mut ReplicaSession> {
        self.all.iter_mut()
    }

    /// What came of work at all servers: none is left in the middle of a statement because another one failed.
    pub(crate) fn all_done(&mut self, done: Vec<Result<(), StatementError>>) -> Result<(), StatementError> {
        let failed = done.into_iter().enumerate().find(|(_, done)| done.is_err());
        failed.map_or(Ok(()), |(server, done)| {
            self.current = server;
            done
        })
    }

    /// The session that was spoken to last.
    pub fn current_session(&mut self) -> &mut ReplicaSession {
        &mut self.all[self.current]
    }

    /// The session at the first server.
    pub fn first(&mut self) -> &mut ReplicaSession {
        self.current = 0;
        &mut self.all[0]
    }

    /// Whether no server has ended its session, as far as that is known without asking.
    pub fn are_alive(&mut self) -> bool {
        self.all.iter_mut().all(|session| session.sql.is_alive())
    }

    /// See [`ReplicaSession::have_triggers_changed`].
    pub async fn have_triggers_changed(&mut self) -> Result<bool, Failure> {
        let mut otherwise = false;
        for place in 0..self.all.len() {
            otherwise |= self.at(place).have_triggers_changed().await?;
        }
        Ok(otherwise)
    }

    /// Begins a transaction at every server; see [`ReplicaSession::begin`].
    pub async fn begin(
        &mut self,
        owner: &Owner,
        from: ProgressRow,
        to: LogPosition,
        source_progress: &str,
    ) -> Result<bool, Failure> {
        for place in 0..self.all.len() {
            self.current = place;
            if !self.all[place].begin(owner, from, to, source_progress).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Runs a statement at every server.
    pub async fn text(&mut self, sql: &str) -> Result<(), Failure> {
        for (place, session) in self.all.iter_mut().enumerate() {
            let said = session.sql.text(sql).await;
            if let Err(failure) = said {
                self.current = place;
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Commits at all servers, which then show `to`; of several none before all of them can.
    ///
    /// # Errors
    /// What a server said. Where the outcome is unknown, [`Sessions::roll_back`] fails too.
    pub(crate) async fn commit(&mut self, owner: &Owner, to: LogPosition) -> Result<(), ReplicaError> {
        let Some(releases) = self.releases.clone() else {
            return Ok(self.first().commit().await?);
        };
        let number = self.release.map_or(1, |(before, _)| before.number + 1);
        let id = ReleaseId { epoch: owner.epoch, number };
        let mut release = Release::new(self.all.len());
        while let Some(step) = release.next() {
            release.begin_step();
            self.release = Some((id, release));
            match step {
                ReleaseStep::Prepare(place) => {
                    self.current = place;
                    self.all[place].prepare_transaction(id).await?;
                }
                ReleaseStep::Decide => releases.decide(owner.tablet, id, to).await?,
                ReleaseStep::Commit(place) => {
                    self.current = place;
                    if let Err(failure) = self.all[place].commit_prepared(id).await {
                        // It is decided, so the others show it all the same; whoever opens the sessions again finds out which did not.
                        for session in &mut self.all[place + 1..] {
                            let _ = session.commit_prepared(id).await;
                        }
                        return Err(failure.into());
                    }
                }
            }
            release.finish_step();
            self.release = Some((id, release));
        }
        Ok(())
    }

    /// Rolls back what is open, if anything is.
    ///
    /// # Errors
    /// A session is lost, or the log has to say what became of the release: all of them are opened again then.
    pub async fn roll_back(&mut self) -> Result<(), Failure> {
        if let Some((id, release)) = self.release.filter(|(_, release)| release.next().is_some()) {
            let prepared = release.roll_back();
            let prepared = prepared.ok_or_else(|| Failure::lost("the log has to say what became of the release"))?;
            for place in prepared {
                self.all[place].roll_back_prepared(id).await?;
            }
            self.release = Some((id, Release::over()));
        }
        for session in &mut self.all {
            session.roll_back().await?;
        }
        Ok(())
    }

    /// Makes everything committed so far durable.
    pub async fn barrier(&mut self) -> Result<(), Failure> {
        for place in 0..self.all.len() {
            self.current = place;
            self.all[place].barrier().await?;
        }
        Ok(())
    }

    /// Whether every progress row is still this owner's.
    pub async fn is_owned(&mut self, owner: &Owner) -> Result<bool, Failure> {
        for place in 0..self.all.len() {
            self.current = place;
            if !self.all[place].is_owned(owner).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Who holds locks at the server that was spoken to last.
    pub async fn lock_holders(&mut self) -> Result<String, Failure> {
        self.all[self.current].lock_holders().await
    }
}

impl ReplicaSession {
    async fn prepare_transaction(&mut self, release: ReleaseId) -> Result<(), Failure> {
        self.sql.text("SET CONSTRAINTS ALL IMMEDIATE").await?;
        let prepare = format!("PREPARE TRANSACTION {}", literal(&gid(&self.gids, release)));
        self.sql.text(&prepare).await.map(|_| ())
    }

    async fn commit_prepared(&mut self, release: ReleaseId) -> Result<(), Failure> {
        self.sql.text(&format!("COMMIT PREPARED {}", literal(&gid(&self.gids, release)))).await.map(|_| ())
    }

    async fn roll_back_prepared(&mut self, release: ReleaseId) -> Result<(), Failure> {
        self.sql.text(&format!("ROLLBACK PREPARED {}", literal(&gid(&self.gids, release)))).await.map(|_| ())
    }
}
