//! `untorn cut`: saves what is needed to restore all source servers to the same point in time.
//!
//! A *cut* is one WAL position for each server, with the prepared transactions to commit after
//! recovering to it. The daemon chooses the cut, and this module writes it to a directory.

mod files;

use crate::args::{AdminArgs, duration};
use crate::error::CommandError;
use clap::Args;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use untorn_api::proto::admin::ServerCut;
use untorn_control::terminal::Format;
use untorn_core::pg_text::lsn::lsn;
use untorn_core::pg_text::timestamp;

/// `untorn cut`.
#[derive(Args, Debug)]
pub struct CutArgs {
    /// Where to save cuts, each in a subdirectory named after its time
    #[arg(long, value_name = "DIR", default_value = "untorn-cuts")]
    dir: PathBuf,
    /// Exit with 1 after this time, such as 30s or 5m
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    timeout: Duration,
    /// Do not wait for the servers' archivers; use this if another program archives the WAL
    #[arg(long)]
    no_archive_wait: bool,
    #[command(flatten)]
    admin: AdminArgs,
    /// Output format: text, or one JSON object
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

/// Asks the daemon for a cut, saves its files, and prints where they are.
pub async fn cut(args: &CutArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let unwritable = |error: io::Error| {
        CommandError::other(format!(
            "could not save the cut in {}: {error}; specify a writable directory with --dir",
            args.dir.display()
        ))
    };
    let mut client = args.admin.connect().await?;
    // The directory is created first, so that an error in --dir shows before the wait.
    fs::create_dir_all(&args.dir).map_err(unwritable)?;
    let cut = client.cut(args.no_archive_wait, args.timeout).await?;

    let time = iso(cut.time_micros);
    let mut summary = files::summary(&time, !args.no_archive_wait, &cut.servers);
    summary["partial"] = cut.partial.clone().into();
    let mut contents = vec![("cut.json".to_owned(), format!("{summary:#}\n"))];
    contents.extend(server_files(&time, &cut.servers)?);
    // scp and some file systems do not accept colons in names.
    let cut_dir = write_dir(&args.dir, &time.replace(':', ""), &contents).map_err(unwritable)?;

    if args.format == Format::Json {
        summary["dir"] = cut_dir.to_string_lossy().into();
        return Ok(writeln!(out, "{summary}")?);
    }
    let wal = if args.no_archive_wait { "may not be archived yet" } else { "is archived" };
    writeln!(out, "cut saved in {}; its WAL {wal}", cut_dir.display())?;
    for ServerCut { name, position, timeline, commit, .. } in &cut.servers {
        let position = lsn(*position);
        let commit_count = commit.len();
        writeln!(
            out,
            "{name}: needs a backup that ended before {position} (timeline {timeline}); prepared \
             transactions to commit: {commit_count}"
        )?;
    }
    Ok(())
}

/// Returns the names and contents of each server's recovery settings and script.
fn server_files(time: &str, servers: &[ServerCut]) -> Result<Vec<(String, String)>, CommandError> {
    let mut contents = Vec::new();
    for server in servers {
        // The name comes from the daemon, and must not lead out of the cut's directory.
        if server.name.contains(std::path::is_separator) {
            return Err(CommandError::other(format!(
                "server name {:?} is not a valid file name",
                server.name
            )));
        }
        contents.push((format!("{}.conf", server.name), files::settings(time, server)));
        contents.push((format!("{}.sql", server.name), files::script(time, server)));
    }
    Ok(contents)
}

/// Formats a time in ISO 8601 with a fixed length, so that directories sort by time.
fn iso(micros: u64) -> String {
    let fraction = micros % 1_000_000;
    format!(
        "{}.{fraction:06}Z",
        timestamp::utc(micros - fraction).trim_end_matches(" UTC").replace(' ', "T")
    )
}

/// Writes a directory of files durably. It gets its final name only once it is complete.
fn write_dir(dir: &Path, name: &str, files: &[(String, String)]) -> io::Result<PathBuf> {
    let partial = dir.join(format!(".{name}"));
    let complete = dir.join(name);
    fs::create_dir(&partial)?;

    let write = || {
        for (name, text) in files {
            let mut file = File::create_new(partial.join(name))?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
        }
        File::open(&partial)?.sync_all()?;
        fs::rename(&partial, &complete)
    };
    if let Err(error) = write() {
        let _ = fs::remove_dir_all(&partial);
        return Err(error);
    }

    // Syncing the parent directory makes the rename durable.
    File::open(dir)?.sync_all()?;
    Ok(complete)
}
