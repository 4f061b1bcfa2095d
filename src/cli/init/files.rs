//! The configuration and the password files. Files that exist are kept.

use super::{CommandError, InitArgs, Server};
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use untorn_daemon::config::pgdog::string;
use untorn_daemon::config::{self, Configuration};

#[derive(Clone)]
pub(super) struct Files {
    config: PathBuf,
    text: String,
    roles: BTreeSet<String>,
}

fn entry(section: &str, server: &Server) -> String {
    let (name, url, role) =
        (string(server.target.name()), string(&server.url_as(&server.role)), &server.role);
    format!(
        "\n[[{section}.servers]]\nname = {name}\nurl = {url}\npassword_file = \"{role}.password\"\n"
    )
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> CommandError {
    move |error| CommandError::of(format!("{}: {error}", path.display()))
}

impl Files {
    pub(super) fn plan(
        args: &InitArgs,
        sources: &[Server],
        replica: Option<&Server>,
    ) -> Result<Self, CommandError> {
        let prefix = &args.prefix;
        let mut text = format!("data_dir = \"{prefix}-data\"\n\n[source]\nkind = \"postgres\"\n");
        for source in sources {
            let slot = source
                .target
                .name()
                .to_lowercase()
                .replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            text += &format!(
                "{}publication = \"{prefix}\"\nslot = \"{prefix}_{slot}\"\n",
                entry("source", source)
            );
        }
        text.extend(replica.map(|replica| {
            format!(
                "\n[replica]\nkind = \"postgres\"\nfollow_schema = true\n{}{}{}",
                if replica.log.is_some() { "staging = \"log\"\n" } else { "" },
                entry("replica", replica),
                replica.log.as_deref().unwrap_or_default()
            )
        }));
        let existing = fs::read_to_string(&args.config).unwrap_or_else(|_| text.clone());
        if let Some(added) = sources
            .iter()
            .chain(replica)
            .find(|server| !existing.contains(&server.url_as(&server.role)))
        {
            let file = args.config.display();
            return Err(added.error(&format!(
                "{file} exists, and does not have this server; add it by hand (`untorn check \
                 --connect` prints the SQL), or choose another file with --config"
            )));
        }
        let roles = sources.iter().chain(replica).map(|server| server.role.clone()).collect();
        let files = Self { config: args.config.clone(), text, roles };

        let dir = tempfile::tempdir().map_err(file_error(&std::env::temp_dir()))?;
        // A relative path would be ambiguous if the current directory has that file too.
        let text = files.roles.iter().fold(files.text.clone(), |text, role| {
            let name = format!("{role}.password");
            text.replace(&string(&name), &string(&dir.path().join(name).to_string_lossy()))
        });
        let trial = Self { config: dir.path().join("untorn.toml"), text, ..files.clone() };
        trial.write()?;
        Configuration::load(&trial.config, &config::process_vars())?.daemon()?;
        Ok(files)
    }

    pub(super) fn password_file(&self, role: &str) -> PathBuf {
        self.config.with_file_name(format!("{role}.password"))
    }

    pub(super) fn password(&self, role: &str) -> Result<String, CommandError> {
        let file = self.password_file(role);
        Ok(fs::read_to_string(&file)
            .map_err(file_error(&file))?
            .trim_end_matches(['\r', '\n'])
            .to_owned())
    }

    pub(super) fn exist(&self) -> bool {
        self.config.exists()
    }

    pub(super) fn describe(&self, out: &mut impl Write) -> io::Result<()> {
        if self.exist() {
            return Ok(());
        }
        writeln!(out, "-- {}:", self.config.display())?;
        self.text.lines().try_for_each(|line| writeln!(out, "--   {line}"))
    }

    pub(super) fn write(&self) -> Result<(), CommandError> {
        for role in &self.roles {
            let password = Alphanumeric.sample_string(&mut StdRng::from_os_rng(), 32);
            create(&self.password_file(role), 0o600, &password)?;
        }
        create(&self.config, 0o644, &self.text)
    }
}

fn create(path: &Path, mode: u32, text: &str) -> Result<(), CommandError> {
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        let mut file = fs::File::options().write(true).create_new(true).mode(mode).open(path)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()
    };
    if path.exists() { Ok(()) } else { write().map_err(file_error(path)) }
}
