//! How an operation talks to the person who runs it, apart from its regular output.

use crate::error::SetupError;
use untorn_control::admin::client::AdminClient;
use untorn_control::admin::installation;
use untorn_control::config::DaemonConfig;
use untorn_service::client::ClientOptions;

/// The person or script that runs an operation.
pub trait User {
    /// Shows a line that is not part of the output, such as the reason for a wait.
    fn notify(&self, line: &str);

    /// Whether [`Self::confirm`] needs an answer. Otherwise it succeeds at once.
    fn is_asked(&self) -> bool;

    /// Asks before an action that cannot be undone, and fails unless it may proceed.
    fn confirm(&self, question: &str) -> Result<(), SetupError>;

    /// Like [`Self::confirm`], but first describes the installation, in case the user means another
    /// one.
    fn confirm_for(&self, config: &DaemonConfig, question: &str) -> Result<(), SetupError> {
        let description = installation::describe(&installation::of(config));
        self.confirm(&format!("The installation:\n{description}\n{question}"))
    }
}

/// Connects to a daemon for an action that cannot be undone. Describes the daemon to the user, and
/// asks `question`.
pub async fn connect_confirmed(
    options: &ClientOptions,
    user: &dyn User,
    question: &str,
) -> Result<AdminClient, SetupError> {
    let daemon = options.daemon()?;
    let mut client = daemon.connect().await?;
    if user.is_asked() {
        let details = installation::describe(&client.identify().await?);
        user.confirm(&format!("The daemon at {}:\n{details}\n{question}", daemon.address))?;
    }
    Ok(client)
}
