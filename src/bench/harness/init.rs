//! Sets up the servers of a test or benchmark by running `untorn init`, and returns the generated
//! configuration for the caller to adapt.

use std::io;
use std::path::Path;
use std::process::Command;

/// The exit code of an `init` that has made its changes, and whose final check has found errors.
const CHECK_FAILED: i32 = 64;

/// Whether a query of the replica has failed with this message because it came before the first
/// copy. One that is planned just as the copy becomes visible can miss the table's mark instead.
#[must_use]
pub fn awaits_first_copy(message: &str) -> bool {
    message.contains("awaits the first copy")
        || message.contains("cache lookup failed for statistics object")
}

/// One run of `untorn init`. A server is an administrator's `URL`, or `NAME=URL`.
pub struct Init<'a> {
    /// The untorn program, without arguments.
    pub program: Command,
    /// Contains a `pg_dump` that is at least as new as every server, which version 0.2.0 needs.
    pub pg_bin: &'a Path,
    pub sources: Vec<String>,
    /// Without one, the replica is embedded.
    pub replica: Option<String>,
    pub options: &'a [&'a str],
}

/// The result of a run of `untorn init`.
pub struct Initialized {
    /// The configuration without its `data_dir`. It is valid in the directory of the password
    /// files.
    pub sections: String,
    /// The errors that the final check has found, if any.
    pub errors: Option<String>,
}

impl Init<'_> {
    /// Returns the command that writes `config`. It still asks for confirmation.
    #[must_use]
    pub fn command(self, config: &Path) -> Command {
        let mut command = self.program;
        command.arg("init").args(self.sources).args(self.options).arg("--config").arg(config);
        if let Some(replica) = self.replica {
            command.arg("--to").arg(replica);
        }
        // The final check binds the ports, and the default ones may be in use.
        command.env("UNTORN__ADMIN__LISTEN", "127.0.0.1:0");
        command.env("UNTORN__METRICS__LISTEN", "127.0.0.1:0");
        command.env("PATH", self.pg_bin);
        command
    }

    /// Sets the servers up, and leaves the password files in `dir`. Another run with the same
    /// directory may name more sources.
    pub fn run(self, dir: &Path) -> io::Result<Initialized> {
        let config = dir.join("written-by-init.toml");
        let output = self.command(&config).arg("--yes").output()?;
        let written = std::fs::read_to_string(&config);

        // Without the file, a later run writes a whole configuration instead of appending.
        std::fs::remove_file(&config).ok();
        let printed = String::from_utf8_lossy(&output.stderr).into_owned();
        let failure = || io::Error::other(format!("untorn init: {}\n{printed}", output.status));
        let written = written.map_err(|_| failure())?;
        let errors = match output.status.code() {
            Some(0) => None,
            Some(CHECK_FAILED) => Some(printed),
            _ => return Err(failure()),
        };

        let lines = written.split_inclusive('\n').filter(|line| !line.starts_with("data_dir"));
        Ok(Initialized { sections: lines.collect(), errors })
    }
}

impl Initialized {
    /// Returns the sections, unless the check has found errors.
    pub fn checked(self) -> io::Result<String> {
        match self.errors {
            Some(errors) => Err(io::Error::other(format!("untorn init: {errors}"))),
            None => Ok(self.sections),
        }
    }
}

/// Adds lines of keys to a section of a configuration, and the section if it is missing.
#[must_use]
pub fn with_keys(sections: &str, section: &str, keys: &str) -> String {
    let header = format!("[{section}]\n");
    if keys.is_empty() {
        sections.to_owned()
    } else if sections.contains(&header) {
        sections.replacen(&header, &format!("{header}{keys}\n"), 1)
    } else {
        format!("{sections}{header}{keys}\n")
    }
}
