//! Follows the sources' roles in a session of its own, so that a revoked membership waits neither for
//! rows nor for a copy.

use super::Follower;
use crate::limits::ROLES_RETRY_AFTER;
use crate::promotion::begin_before_promotion;
use std::sync::Arc;
use std::time::Instant;
use untorn_core::problem::Problem;
use untorn_pg_client::Failure;
use untorn_schema::roles::{self, RoleState, Roles};

/// The last reading of each server's roles.
#[derive(Clone, PartialEq, Default)]
pub(super) struct RoleReadings {
    pub(super) sources: Vec<Option<Arc<Roles>>>,
    pub(super) replica: Option<Arc<Roles>>,
}

/// The readings that were followed last, and when.
pub(super) type FollowedRoles = Option<(RoleReadings, Instant)>;

impl Follower {
    /// Whether the roles of any server have changed since they were last followed.
    pub(super) async fn has_new_roles(&self) -> bool {
        let followed = self.followed_roles.lock().await;
        followed.as_ref().is_none_or(|(last, _)| *last != self.state.lock().role_readings)
    }

    /// Does nothing unless the roles of a server have changed.
    pub(super) async fn follow_roles(&self) -> Result<(), Problem> {
        let mut followed = self.followed_roles.lock().await;
        let readings = self.state.lock().role_readings.clone();
        let known = Arc::clone(&self.state.lock().roles);
        let is_current = followed.as_ref().is_some_and(|(last, at)| {
            *last == readings && (!known.has_changes() || at.elapsed() < ROLES_RETRY_AFTER)
        });
        let sources = &readings.sources;
        if is_current || sources.iter().all(Option::is_none) {
            return Ok(());
        }
        let roles =
            Box::pin(self.change_roles(sources)).await.map_err(|failure| self.problem(&failure))?;
        *followed = Some((readings, Instant::now()));
        let Some(roles) = roles else { return Ok(()) };
        let has_gaps = roles.has_gaps();
        let is_changed = {
            let mut state = self.state.lock();
            let is_changed = !state.has_roles || *state.roles != roles;
            if is_changed {
                state.roles = Arc::new(roles);
                state.has_roles = true;
                state.settled = None;
            }
            is_changed
        };
        self.guard.lock().is_due |= is_changed && has_gaps;
        Ok(())
    }

    /// Returns `None` if the replica has been promoted.
    async fn change_roles(
        &self,
        sources: &[Option<Arc<Roles>>],
    ) -> Result<Option<RoleState>, Failure> {
        let mut sql = self.target.sql_with(&[("search_path", ""), ("lock_timeout", "2s")]).await?;
        if !begin_before_promotion(&mut sql).await? {
            return Ok(None);
        }
        let roles = roles::follow(&mut sql, sources, self.target.user()).await?;
        sql.text("COMMIT").await?;
        Ok(Some(roles))
    }
}
