//! Follows the sources' roles in a session of its own, so that a revoked membership waits neither
//! for rows nor for a copy.

use super::FollowedServer;
use super::Follower;
use crate::limits::ROLES_RETRY_AFTER;
use crate::promotion::begin_before_promotion;
use std::sync::Arc;
use std::time::Instant;
use untorn_api::tablet::TabletError;
use untorn_api::tablet::schema::RecordKind;
use untorn_core::problem::Problem;
use untorn_pg_client::{Failure, own_schema};
use untorn_schema::roles::{self, LockOuts, RoleState, Roles};
use untorn_store::staging::{RecordChanges, Staging};

/// The record of [`RecordKind::Roles`] that has a source's roles.
const ROLES_ID: u64 = 0;

/// The last reading of each server's roles, or `None` for a server that has not been read.
#[derive(Clone, PartialEq, Default)]
pub(super) struct RoleReadings {
    pub(super) sources: Vec<Option<Arc<Roles>>>,
    pub(super) replica: Vec<Option<Arc<Roles>>>,
}

impl RoleReadings {
    /// Whether both have the very same readings, which takes no comparison of their roles.
    pub(super) fn are_identical(&self, other: &Self) -> bool {
        self.addresses().eq(other.addresses())
    }

    fn addresses(&self) -> impl Iterator<Item = Option<*const Roles>> {
        self.sources.iter().chain(&self.replica).map(|roles| roles.as_ref().map(Arc::as_ptr))
    }
}

/// The readings that were followed last, and when.
pub(super) type FollowedRoles = Option<(RoleReadings, Instant)>;

impl Follower {
    /// Whether the roles of any server have changed since they were last followed.
    pub(super) async fn has_new_roles(&self) -> bool {
        let followed = self.followed_roles.lock().await;
        followed.as_ref().is_none_or(|(last, _)| *last != self.state.lock().role_readings)
    }

    /// Gives every server the sources' roles. Does nothing unless any roles have changed, or a
    /// retry is due.
    pub(super) async fn follow_roles(&self) -> Result<(), Problem> {
        let mut followed = self.followed_roles.lock().await;
        let readings = self.state.lock().role_readings.clone();
        let has_changes =
            self.servers.iter().any(|server| server.schema.lock().roles.has_changes());
        let is_current = followed.as_ref().is_some_and(|(last, at)| {
            *last == readings && (!has_changes || at.elapsed() < ROLES_RETRY_AFTER)
        });
        let sources = &readings.sources;
        if is_current || sources.iter().all(Option::is_none) {
            return Ok(());
        }

        self.update_polling_of_rules(&readings);

        // Continue after an error, so that a server that is down does not delay a revocation on the
        // others.
        let mut result = Ok(());
        let mut lock_outs = LockOuts::Followed;
        for server in &self.servers {
            match Box::pin(server.change_roles(sources, &mut lock_outs)).await {
                Ok(Some(roles)) => self.set_roles(server, roles),
                Ok(None) => {}
                Err(failure) => result = Err(server.problem(&failure)),
            }
        }

        // After an error the readings do not count as followed, so the next poll tries again.
        result?;
        *followed = Some((readings, Instant::now()));
        Ok(())
    }

    /// Saves the sources' roles that have changed, so that they are known after a restart during
    /// which a source is down.
    pub(super) async fn save_roles(&self, staging: &dyn Staging) -> Result<(), TabletError> {
        let read = self.state.lock().role_readings.sources.clone();
        if *self.stored_roles.lock() == read {
            return Ok(());
        }
        let mut changes = RecordChanges::default();
        for (source, roles) in self.source_targets.iter().zip(&read) {
            if let Some(json) = roles.as_deref().and_then(|roles| serde_json::to_vec(roles).ok()) {
                changes.set(source.name(), RecordKind::Roles, ROLES_ID, Some(json));
            }
        }
        staging.save_records(changes).await?;
        *self.stored_roles.lock() = read;
        Ok(())
    }

    /// Returns the last known roles of each source.
    pub(super) async fn last_roles(
        &self,
        staging: &dyn Staging,
    ) -> Result<Vec<Arc<Roles>>, Failure> {
        let read = self.state.lock().role_readings.sources.clone();
        let mut all = Vec::new();
        for (index, source) in self.source_targets.iter().enumerate() {
            if let Some(Some(roles)) = read.get(index) {
                all.push(Arc::clone(roles));
                continue;
            }

            // This process has not read the source, so use what an earlier process has saved.
            let name = source.name();
            let records =
                staging.load_records(name, RecordKind::Roles).await.map_err(Failure::connection)?;
            let stored = records.get(&ROLES_ID).and_then(|json| serde_json::from_slice(json).ok());
            let Some(roles) = stored else {
                return Err(Failure::connection(format!("the roles of {name} are unknown")));
            };
            all.push(Arc::new(roles));
        }
        Ok(all)
    }

    /// Stores the state of a server's roles. If it has changed, another migration becomes due.
    fn set_roles(&self, server: &FollowedServer, roles: RoleState) {
        let has_gaps = roles.has_gaps();
        {
            let mut schema = server.schema.lock();
            if schema.has_roles && *schema.roles == roles {
                return;
            }
            schema.roles = Arc::new(roles);
            schema.has_roles = true;
        }
        self.machine().unsettle();
        self.guard.lock().is_due |= has_gaps;
    }
}

impl FollowedServer {
    /// Changes this server's roles to match the sources', and returns their new state. Returns
    /// `None` if the replica has been promoted. The first server sets `lock_outs` for all, because
    /// only it knows of a switchover.
    async fn change_roles(
        &self,
        sources: &[Option<Arc<Roles>>],
        lock_outs: &mut LockOuts,
    ) -> Result<Option<RoleState>, Failure> {
        let mut sql =
            self.target.borrow_sql(&[("search_path", ""), ("lock_timeout", "2s")]).await?;
        if !begin_before_promotion(&mut sql).await? {
            return Ok(None);
        }
        if self.index == 0 && own_schema::has_rows(&sql, "pause").await? {
            *lock_outs = LockOuts::Ignored;
        }
        let roles = roles::follow(&mut sql, sources, self.target.user(), *lock_outs).await?;
        sql.text("COMMIT").await?;
        self.target.give_back(sql);
        Ok(Some(roles))
    }
}
