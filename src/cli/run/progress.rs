//! Shows the progress of the start and of the first copy on a terminal.

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;
use std::time::Duration;
use untorn_daemon::admin::Inspect;
use untorn_daemon::admin::replication::{Replication, ReplicationState};
use untorn_daemon::admin::status::StreamHealth;

const INTERVAL: Duration = Duration::from_secs(2);

/// Returns once replication runs. It prints whole lines, because the log shares the terminal.
pub(super) async fn show(inspect: Arc<dyn Inspect>) {
    let mut last = String::new();
    while io::stderr().is_terminal() {
        tokio::time::sleep(INTERVAL).await;
        let status = inspect.status().await;
        let Replication { state, headline: mut line, .. } = Replication::of(&status);
        let copying = status.streams.iter().filter(|stream| stream.state == StreamHealth::Copying);
        line.extend(copying.map(|stream| format!("; {}: {}", stream.name, stream.copy)));
        if line != last {
            writeln!(io::stderr(), "{line}").ok();
        }
        if !matches!(state, ReplicationState::Starting | ReplicationState::Copying) {
            return;
        }
        last = line;
    }
}
