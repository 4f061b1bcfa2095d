//! Asks before an action that cannot be undone.

use super::CommandError;
use clap::Args;
use std::io::{self, IsTerminal};
use untorn_daemon::admin::installation;
use untorn_daemon::config::DaemonConfig;

#[derive(Args, Debug)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation. Without a terminal, the command never asks
    #[arg(short, long)]
    yes: bool,
}

impl ConfirmArgs {
    /// Whether somebody is there to see a question and answer it.
    pub(super) fn asks(&self) -> bool {
        !self.yes && io::stdin().is_terminal() && io::stderr().is_terminal()
    }

    pub(super) fn ask(&self, question: &str) -> Result<(), CommandError> {
        if self.asks() { ask(question) } else { Ok(()) }
    }

    /// Like [`Self::ask`], and names the installation.
    pub(super) fn ask_about(
        &self,
        config: &DaemonConfig,
        question: &str,
    ) -> Result<(), CommandError> {
        self.ask(&format!(
            "The installation:\n{}\n{question}",
            installation::describe(&installation::of(config))
        ))
    }
}

/// Fails unless the answer is yes.
pub(super) fn ask(question: &str) -> Result<(), CommandError> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CommandError::of("nothing was changed")),
    }
}
