//! Talks to the user on standard input and standard error. Standard output is left to the results.

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use untorn_setup::{SetupError, User};

/// The user's terminal. The variant says how a command gets its confirmation.
#[derive(Clone, Copy)]
pub enum Terminal {
    /// `--yes` was given.
    NeverAsks,
    /// A person is asked, and a script proceeds.
    AsksIfInteractive,
    /// A person is asked, and a script is refused.
    RequiresAnswer,
}

impl User for Terminal {
    fn notify(&self, line: &str) {
        eprintln!("{line}");
    }

    fn is_asked(&self) -> bool {
        match self {
            Self::NeverAsks => false,
            Self::AsksIfInteractive => io::stdin().is_terminal(),
            Self::RequiresAnswer => true,
        }
    }

    fn confirm(&self, question: &str) -> Result<(), SetupError> {
        if !self.is_asked() {
            return Ok(());
        }
        if !io::stdin().is_terminal() {
            return Err(SetupError::Unconfirmed);
        }

        // The person must see the question even if standard error goes to a file or a pipe.
        if io::stderr().is_terminal() {
            eprint!("{question} [y/N] ");
        } else {
            let opened = File::options().write(true).open("/dev/tty");
            write!(opened.map_err(|_| SetupError::Unconfirmed)?, "{question} [y/N] ")?;
        }
        let mut answer = String::new();
        io::stdin().read_line(&mut answer)?;
        match answer.trim().to_lowercase().as_str() {
            "y" | "yes" => Ok(()),
            _ => Err(SetupError::Declined),
        }
    }
}
