//! Compares the schemas that the configuration gives its sources with those that the replica has
//! recorded. The daemon does so before it opens any stream.

use crate::direction::writers;
use crate::error::ServiceError;
use crate::limits::DIRECTION_READ_TIMEOUT;
use tokio::time::timeout;
use untorn_control::config::{DaemonConfig, ReplicaConfig};
use untorn_pg_client::{Failure, own_schema};
use untorn_schema::translation::record::{self, Verdict};

/// Records the schemas of new sources. Returns why the configuration must not be used, if it must
/// not.
///
/// # Errors
/// The sources have schemas, and the replica cannot be asked.
pub(crate) async fn confirm(config: &DaemonConfig) -> Result<Option<String>, ServiceError> {
    let ReplicaConfig::Postgres(replica) = &config.replica else { return Ok(None) };
    if !replica.follow_schema || replica.servers.len() != 1 || config.way_back.is_some() {
        return Ok(None);
    }
    let Some(target) = writers(config)?.pop() else { return Ok(None) };
    let compare = async {
        let mut sql = target.sql().await?;
        match record::compare(&mut sql, &replica.schemas).await? {
            Verdict::Recorded => Ok(None),
            Verdict::Mismatch(cause) => Ok(Some(format!("{}: {cause}", target.label()))),
            Verdict::Incomplete(statements) => {
                own_schema::migrate(&mut sql).await?;
                sql.text(&statements).await.map(|_| None)
            }
        }
    };

    // Other installations start during an outage of the replica, so they get only one attempt.
    if !replica.schemas.is_for_reading() {
        return Ok(timeout(DIRECTION_READ_TIMEOUT, compare)
            .await
            .ok()
            .and_then(Result::ok)
            .flatten());
    }
    compare.await.map_err(|failure: Failure| {
        ServiceError::other(format!("{}: {}", target.label(), failure.message))
    })
}
