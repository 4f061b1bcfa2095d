//! What is staged is forgotten once the server has it durably: some of the oldest at a time, beside the server's next
//! work, so that the server never waits for it. The rows of a copy, which may be many, go in small pieces with rests between
//! them; the storage gives back their room.

use crate::record::{LogPosition, TableId};
use crate::tablet::postgres::error::tablet_error;
use crate::tablet::postgres::state::PostgresTablet;
use crate::tablet::store::Store;
use crate::tablet::{Applied, TabletError, TabletLeader};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::debug;

/// How long it is waited for something that the server does next.
const NOTED_AFTER: Duration = Duration::from_secs(2);

impl<S: Store> PostgresTablet<S> {
    /// Makes durable what the server has applied, and forgets the oldest of it here.
    pub(crate) async fn sync_and_forget(&self) -> Result<Applied, TabletError> {
        let mut server = self.server.lock().await;
        let heard = server.heard;
        if server.progress.started {
            if server.unwritten {
                let mut session = self.session(&mut server).await?;
                let passed = session.barrier().await;
                passed.map_err(|failure| tablet_error(&failure, session.label(), session.role()))?;
                (server.session, server.unwritten) = (Some(session), false);
            }
            server.note_durable();
            Self::wait_until_forgotten(&mut server).await?;
            self.forget(&mut server)?.await?;
        }
        server.forgotten = self.staging.sync().await?.applied;
        Ok(Applied { heard, applied: server.forgotten })
    }

    /// Deletes staged rows of copies that the server has, for as long as it is polled.
    pub(crate) async fn drop_copied(&self) {
        tokio::join!(self.drop_what_is_noted(), self.staging.work_ahead());
    }

    async fn drop_what_is_noted(&self) {
        // What the process before this one noted.
        let before = self.staging.applied_at_server().await.unwrap_or_default();
        self.copied.send_modify(|noted| *noted = before.max(*noted));
        let (mut noted, mut done) = (self.copied.subscribe(), BTreeSet::new());
        loop {
            let through = *noted.borrow_and_update();
            let switches = self.staging.switches().into_iter().filter(|(_, _, switch)| switch.position <= through);
            let switches = switches.map(|(table, stream, switch)| (table, stream, switch.position));
            let due: Vec<_> = switches.filter(|switch| !done.contains(switch)).collect();
            for table in due.iter().map(|(table, ..)| *table).collect::<BTreeSet<_>>() {
                self.drop_copied_of(table, through).await;
            }
            done.extend(due);
            loop {
                tokio::select! {
                    changed = noted.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return,
                    },
                    () = sleep(NOTED_AFTER) => self.note_copied().await,
                }
            }
        }
    }

    /// That the server has copied rows is noted along with what it does next. Where nothing comes, it is noted by itself.
    async fn note_copied(&self) {
        {
            let mut server = self.server.lock().await;
            let is_noted = server.copied.is_none_or(|since| since <= *self.copied.borrow());
            if is_noted || !server.progress.started {
                return;
            }
            // They may have come to it through a process that ended before they were on its disk.
            server.unwritten |= !self.options.synchronous_commit;
        }
        if let Err(error) = self.sync_and_forget().await {
            debug!(%error, "what the server has of copies is not noted yet");
        }
    }

    async fn drop_copied_of(&self, table: TableId, through: LogPosition) {
        let (mut from, mut begun) = (Vec::new(), Instant::now());
        // Whatever is wrong with the staging part, others are told.
        while let Ok(Some(next)) = self.staging.drop_copied(table, through, from).await {
            from = next;
            // Others have the storage for half of the time.
            sleep(begun.elapsed()).await;
            begun = Instant::now();
        }
    }
}
