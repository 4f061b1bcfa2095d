//! Merges the sources' schemas with `pg_dump` and `pg_restore`: an object is created as the first
//! source that has it defines it, unless the replica has it already.

use super::{CommandError, Server};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::process::Command;
use tempfile::TempDir;

/// Kinds of objects that would act on untorn's own statements, or that contain passwords.
const OMITTED: [&str; 3] = ["EVENT TRIGGER ", "COMMENT - EVENT TRIGGER ", "USER MAPPING "];

pub(super) struct Schemas {
    dir: TempDir,
    /// The kind, schema and name of each object so far.
    objects: BTreeSet<String>,
}

/// Returns the object in a line of `pg_restore --list`: `1; 1259 16385 TABLE public orders owner`.
fn object(line: &str) -> Option<&str> {
    Some(line.splitn(4, ' ').nth(3).filter(|_| !line.starts_with(';'))?.rsplit_once(' ')?.0)
}

impl Schemas {
    pub(super) fn beyond(replica: &Server) -> Result<Self, CommandError> {
        let mut schemas =
            Self { dir: tempfile::tempdir().map_err(CommandError::of)?, objects: BTreeSet::new() };
        schemas.add(replica, "untorn")?;
        Ok(schemas)
    }

    /// Returns the SQL for those of a server's objects that are new, if any.
    pub(super) fn add(
        &mut self,
        server: &Server,
        application_name: &str,
    ) -> Result<Option<String>, CommandError> {
        let (archive, list, parameters) =
            (self.dir.path().join("archive"), self.dir.path().join("list"), server.parameters());
        let mut dump = Command::new("pg_dump");
        dump.args([
            "--schema-only",
            "--format=custom",
            "--encoding=UTF8",
            "--no-password",
            "--lock-wait-timeout=10s",
        ])
        .args(["--no-publications", "--no-subscriptions", "--exclude-schema=untorn|untorn_notes_*"])
        .envs(parameters.password().map(|password| ("PGPASSWORD", OsStr::from_bytes(password))))
        .envs(parameters.file("passfile").map(|file| ("PGPASSFILE", file)));
        // The last value in a URL counts.
        let url = server.url_as(server.target.user());
        let mark = if url.contains('?') { '&' } else { '?' };
        let url = format!("{url}{mark}application_name={}", application_name.replace(' ', "%20"));
        run(server, dump.arg("--file").arg(&archive).arg(url))?;

        let contents = run(server, Command::new("pg_restore").arg("--list").arg(&archive))?;
        let is_new = |object: &str| {
            !self.objects.contains(object) && !OMITTED.iter().any(|kind| object.starts_with(kind))
        };
        let new: Vec<&str> =
            contents.lines().filter(|line| object(line).is_some_and(is_new)).collect();
        if new.is_empty() {
            return Ok(None);
        }
        self.objects.extend(new.iter().filter_map(|line| object(line)).map(str::to_owned));
        std::fs::write(&list, new.join("\n") + "\n").map_err(CommandError::of)?;
        let mut restore = Command::new("pg_restore");
        let script = run(
            server,
            restore.args(["--file=-", "--no-tablespaces", "--use-list"]).arg(&list).arg(&archive),
        )?;
        Ok(Some(for_any_session(&script)))
    }
}

/// Removes the script's commands for psql, a setting that servers before version 17 lack, and the
/// source's internal column options.
fn for_any_session(script: &str) -> String {
    let (header, objects) = script.split_at(script.find("\n--\n-- Name: ").unwrap_or_default());
    let key = header.lines().find_map(|line| line.strip_prefix("\\restrict "));
    let objects = key.map_or_else(
        || objects.to_owned(),
        |key| objects.replace(&format!("\\unrestrict {key}"), ""),
    );
    let objects: String = objects.split_inclusive('\n').map(without_column_version).collect();
    let settings =
        header.lines().filter(|line| line.starts_with("SET ") && !line.contains("_timeout"));
    format!("{}\n{}", settings.collect::<Vec<_>>().join("\n"), objects.trim_end())
}

/// PostgreSQL 15.20 gives every column the option `pg_attver`. Its own `pg_dump` omits that, but version
/// 18.6 prints it, and its server rejects it.
fn without_column_version(line: &str) -> String {
    let parts = line.strip_suffix(");\n").and_then(|line| line.rsplit_once(" SET ("));
    match parts {
        Some((alter, options)) if alter.starts_with("ALTER ") => {
            let kept: Vec<&str> =
                options.split(", ").filter(|option| !option.starts_with("pg_attver=")).collect();
            if kept.is_empty() {
                String::new()
            } else {
                format!("{alter} SET ({});\n", kept.join(", "))
            }
        }
        _ => line.to_owned(),
    }
}

fn run(server: &Server, command: &mut Command) -> Result<String, CommandError> {
    let cause = match command.output() {
        Ok(output) if output.status.success() => {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => format!("could not run {}: {error}", command.get_program().display()),
    };
    Err(server.error(&format!(
        "{cause}\nreading a schema needs pg_dump and pg_restore on the PATH, \
         at least as new as the server"
    )))
}

#[cfg(test)]
mod tests {
    use super::without_column_version;

    #[test]
    fn only_the_internal_column_option_is_removed() {
        let set = |options| format!("ALTER TABLE ONLY public.t ALTER COLUMN a SET ({options});\n");
        assert_eq!(without_column_version(&set("pg_attver=7")), "");
        for options in ["n_distinct=5", "pg_attver=7, n_distinct=5", "n_distinct=5, pg_attver=7"] {
            assert_eq!(without_column_version(&set(options)), set("n_distinct=5"));
        }
    }
}
