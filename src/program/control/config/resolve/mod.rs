//! Turns the sections as users write them into the types that the program uses, and checks the
//! rules that involve several keys or other files.
//!
//! Nothing here stops at an error, so that the user sees all of them at once. A key that is missing
//! or invalid has its default as a placeholder, and the report drops further errors about it.

mod connections;
mod console;
mod local;
mod log;
mod naming;
mod process;
mod replica;
mod replica_postgres;
mod source;
mod way_back;

use super::error::ConfigErrors;
use super::file::ConfigFile;
use super::keys::{Key, Shape, TOP_LEVEL};
use super::process::{Configuration, DaemonConfig};
use super::settings::{Parsed, Report, Settings};
use super::value::Vars;
use std::collections::BTreeMap;

/// The sections that a tablet server's file must not have.
const DAEMON_SECTIONS: [&str; 8] =
    ["source", "replica", "local", "log", "leader", "admin", "console", "way_back"];

pub(super) fn configuration(
    parsed: Parsed<'_>,
    vars: &Vars,
) -> Result<Configuration, ConfigErrors> {
    let Parsed { file, settings, report } = parsed;
    let mut resolver = Resolver { file: &file, settings: &settings, vars, report };
    resolver.check_sections();
    resolver.check_keys("", &TOP_LEVEL);
    let configuration = match &file.tablet {
        Some(tablet) => Configuration::TabletServer(Box::new(resolver.tablet_server(tablet))),
        None => Configuration::Daemon(Box::new(resolver.daemon())),
    };
    resolver.report.into_errors().or(configuration)
}

/// Builds a daemon's configuration for a command that only calls the daemon. All errors except an
/// invalid `admin.listen` are ignored, so the result may contain placeholders.
pub(super) fn for_client(parsed: Parsed<'_>, vars: &Vars) -> Result<DaemonConfig, ConfigErrors> {
    let Parsed { file, settings, report } = parsed;
    if report.is_ignored("admin.listen") {
        return Err(report.into_errors());
    }
    Ok(Resolver { file: &file, settings: &settings, vars, report }.daemon())
}

/// Each section's file adds its own methods.
struct Resolver<'a> {
    file: &'a ConfigFile,
    settings: &'a Settings,
    /// The process's environment variables.
    vars: &'a Vars,
    report: Report<'a>,
}

impl Resolver<'_> {
    /// Rejects the sections whose keys cannot be judged, so that one mistake gives one error.
    fn check_sections(&mut self) {
        for section in DAEMON_SECTIONS {
            if self.file.tablet.is_some() && self.settings.has(section) {
                let message = "does not belong in a tablet server's file (one with [tablet])";
                let remedy = "use separate files for the daemon and the tablet server";
                self.report.reject(section, message, remedy);
            }
        }
        if self.file.console.is_some() && !cfg!(feature = "console") {
            let message = "this untorn was built without the feature `console`";
            let remedy = "build it with --features sql, use the image, or remove the section";
            self.report.reject("console", message, remedy);
        }
        if !self.file.source.servers.is_empty() {
            self.require("source.kind", "use \"postgres\" or \"cdc\"");
        }
        for section in ["source", "replica", "log"] {
            if self.report.is_ignored(&format!("{section}.kind")) {
                self.report.ignore(section);
            }
        }
    }

    /// Checks what the keys declare: their conditions, and whether they are required.
    fn check_keys(&mut self, section: &str, keys: &[Key]) {
        for key in keys {
            let label = self.settings.label(section, key);
            let is_set = self.settings.has(&label);
            let unmet = key.conditions.iter().find(|condition| !(condition.holds)(self.file));
            if let Some(condition) = unmet {
                self.forbid(&label, &condition.text.replace('`', ""));
                continue;
            }
            match &key.shape {
                Shape::Section(keys) if is_set => self.check_keys(&label, keys),
                Shape::Entries(keys) => {
                    for entry in self.settings.entries(&label) {
                        self.check_keys(&entry, keys);
                    }
                }
                _ if key.is_required => {
                    self.require(&label, &format!("set it, as in {}", key.assignment()));
                }
                _ => {}
            }
        }
    }

    /// Rejects a key that is missing or empty.
    fn require(&mut self, label: &str, remedy: &str) {
        if !self.settings.has(label) {
            self.report.reject(label, "is missing", remedy);
        } else if self.settings.is_blank(label) {
            self.report.reject(label, "is empty", remedy);
        }
    }

    /// Rejects a key if it is set, because it is valid only with the requirement.
    fn forbid(&mut self, label: &str, requirement: &str) {
        if self.settings.has(label) {
            let message = format!("requires {requirement}");
            self.report.reject(label, message, "set that, or remove the key");
        }
    }

    /// Returns the label of a section's servers, which may be called `tablets`.
    fn servers_label(&self, section: &str) -> String {
        let tablets = format!("{section}.tablets");
        if self.settings.has(&tablets) { tablets } else { format!("{section}.servers") }
    }

    /// Checks that names are short, plain and unique, because they label metrics and precede the
    /// colon in `tablet:xid`. Each comes with its key's label.
    fn check_names<'n>(&mut self, names: impl IntoIterator<Item = (String, &'n String)>) {
        let mut seen = BTreeMap::new();
        for (label, name) in names {
            let is_plain = name.bytes().all(|b| b.is_ascii_alphanumeric() || b"_-.".contains(&b));
            if !is_plain || name.len() > 63 {
                let remedy = "use at most 63 letters, digits, `_`, `-` and `.`";
                self.report.error(&label, format!("{name:?} is not a valid name"), remedy);
            }
            if let Some(other) = seen.insert(name, label.clone()) {
                let message = format!("{name:?} is already used by {other}");
                self.report.error(&label, message, "use unique names");
            }
        }
    }
}

/// Pairs each element of an array with its label, such as `source.servers[0]`.
fn labeled<'a, T>(array: &str, elements: &'a [T]) -> Vec<(String, &'a T)> {
    let with_label = |(index, element)| (format!("{array}[{index}]"), element);
    elements.iter().enumerate().map(with_label).collect()
}
