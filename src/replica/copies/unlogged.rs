//! Tables that are UNLOGGED on the server. Crash recovery empties them, while `untorn.progress`
//! still claims that their rows exist. `untorn.unlogged`, which is emptied with them, has a row for
//! each such table that was written to; if that row is missing, the table is recopied. Until then
//! changes are applied only to the rows that exist, and the replica is not reported as ready.

use crate::state::PostgresReplica;
use std::time::Duration;

/// How often an idle session is checked.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl PostgresReplica {
    /// Detects a crash of a server while nothing is written to it. Runs for as long as it is
    /// polled.
    pub(crate) async fn watch_for_crashes(&self) {
        let mut is_lost = false;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let mut server = self.server.lock().await;
            server.assistants.close_if_unused();
            if let Some(mut session) = server.session.take() {
                is_lost = !session.are_alive();
                server.session = Some(session).filter(|_| !is_lost);
            }
            if is_lost
                && server.progress.started
                && let Ok(session) = self.take_sessions(&mut server).await
            {
                server.session = Some(session);
                is_lost = false;
            }
        }
    }
}
