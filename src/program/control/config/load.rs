//! Loads a configuration in three steps: `text` decodes the file, `settings` reads its keys and the
//! environment into the structs of `file`, and `resolve` turns those into what the program uses.

use super::error::ConfigErrors;
use super::file::ConfigFile;
use super::location::PathResolver;
use super::process::{Configuration, DaemonConfig, TabletServerConfig};
use super::settings::{self, Parsed};
use super::value::Vars;
use super::{resolve, text};
use std::path::{Path, PathBuf};

impl Configuration {
    /// Reads a file and applies overrides from the environment.
    ///
    /// # Errors
    /// Returns all errors in the file, the environment and the password files together.
    pub fn load(path: &Path, vars: &Vars) -> Result<Self, ConfigErrors> {
        let text = Self::file_text(path)?;
        let mut configuration = resolve::configuration(parse(Some(path), &text, vars)?, vars)?;
        if let Self::Daemon(config) = &mut configuration {
            config.file = Some(path.to_owned());
        }
        Ok(configuration)
    }

    /// Reads a daemon's configuration for a command that calls the daemon. The returned flag says
    /// whether the admin listener uses TLS.
    ///
    /// Most errors are ignored, because the caller may be unable to read passwords and keys.
    /// Without a file, only the environment is used.
    ///
    /// # Errors
    /// The file cannot be parsed, or `admin.listen` is invalid.
    pub fn for_client(
        path: Option<&Path>,
        vars: &Vars,
    ) -> Result<(DaemonConfig, bool), ConfigErrors> {
        let text = path.map(Self::file_text).transpose()?.unwrap_or_default();
        let parsed = parse(path, &text, vars)?;
        let has_tls = parsed.file.admin.tls.is_some();
        let config = resolve::for_client(parsed, vars)?;
        Ok((DaemonConfig { file: path.map(Path::to_owned), ..config }, has_tls))
    }

    /// Reads only `data_dir`, even if other keys have errors.
    ///
    /// # Errors
    /// The file cannot be parsed, or lacks that key.
    pub fn data_dir(path: &Path, vars: &Vars) -> Result<PathBuf, ConfigErrors> {
        let text = Self::file_text(path)?;
        let Parsed { file, settings, .. } = parse(Some(path), &text, vars)?;
        let data_dir = settings.has("data_dir").then_some(file.data_dir);
        data_dir.ok_or_else(|| ConfigErrors::one("data_dir", "is missing", "specify a directory"))
    }

    fn file_text(path: &Path) -> Result<String, ConfigErrors> {
        let file_error = |message: String, remedy| {
            ConfigErrors::one(&path.display().to_string(), message, remedy)
        };
        let bytes = std::fs::read(path).map_err(|error| {
            file_error(
                format!("could not be read: {error}"),
                "specify a file with --config, or create one with `untorn init` or `untorn config`",
            )
        })?;
        text::decode(bytes).map_err(|error| file_error(error.to_string(), "save it as UTF-8"))
    }

    /// Parses a file's text and applies overrides from the environment. `vars` is the entire
    /// environment, because libpq's variables (`PGPASSFILE`) count as credentials.
    ///
    /// # Errors
    /// The same as for [`Configuration::load`].
    pub fn parse(text: &str, vars: &Vars) -> Result<Self, ConfigErrors> {
        resolve::configuration(parse(None, text, vars)?, vars)
    }

    /// Returns the daemon's configuration.
    ///
    /// # Errors
    /// Fails if the file configures a tablet server.
    pub fn daemon(self) -> Result<DaemonConfig, ConfigErrors> {
        match self {
            Self::Daemon(config) => Ok(*config),
            Self::TabletServer(_) => Err(ConfigErrors::one(
                "tablet",
                "belongs to a tablet server",
                "start it with `untorn tablet`, or remove [tablet]",
            )),
        }
    }

    /// Returns the tablet server's configuration.
    ///
    /// # Errors
    /// Fails if the file configures a daemon.
    pub fn tablet_server(self) -> Result<TabletServerConfig, ConfigErrors> {
        match self {
            Self::TabletServer(config) => Ok(*config),
            Self::Daemon(_) => Err(ConfigErrors::one(
                "tablet",
                "is missing",
                "add [tablet] with listen and names, or start it with `untorn run`",
            )),
        }
    }
}

impl ConfigFile {
    /// Parses the text of the file at `path` as it is written: without the environment, with
    /// relative paths, and without the rules that involve several keys or other files.
    ///
    /// # Errors
    /// The text is not TOML, or a key under one of the top-level `names` is unknown or invalid.
    pub fn parse(path: &Path, text: &str, names: &[&str]) -> Result<Self, ConfigErrors> {
        let Parsed { file, report, .. } = settings::parse(Some(path), text, &Vars::new(), None)?;
        let is_relevant = |key: &str| key.split('.').next().is_some_and(|top| names.contains(&top));
        let errors = report.into_errors();
        let relevant = errors.list().iter().filter(|error| is_relevant(&error.key));
        ConfigErrors::from_iter(relevant.cloned()).or(file)
    }
}

fn parse<'a>(
    path: Option<&'a Path>,
    text: &'a str,
    vars: &Vars,
) -> Result<Parsed<'a>, ConfigErrors> {
    settings::parse(path, text, vars, Some(&PathResolver::new(path, vars)))
}

/// Returns the process's environment. Non-Unicode variables are skipped, since they cannot be a
/// valid key or value.
#[must_use]
pub fn process_vars() -> Vars {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}
