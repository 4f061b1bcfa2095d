//! `untorn verify`.

mod schema;

use super::{CommandError, Format, VerifyArgs};
use std::fs::{File, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use untorn_daemon::admin::client::AdminClient;
use untorn_daemon::admin::verify::report::{TableReport, VerifyReport};
use untorn_daemon::admin::verify::{Event, Progress};

/// Compares the replica with its sources, table by table, and prints the results. Returns whether
/// they are equal.
///
/// # Errors
/// The comparison of some table did not reach a result.
pub async fn verify(
    args: &VerifyArgs,
    out: &mut (impl Write + Send),
) -> Result<bool, CommandError> {
    if args.schema {
        return schema::verify(args, out).await;
    }
    let mut client = args.admin.connect().await?;
    let tables =
        if args.table.is_empty() { client.verify_tables().await? } else { args.table.clone() };
    let earlier_reports = args.resume.as_deref().map(load_reports).transpose()?.unwrap_or_default();
    let mut reports = Vec::new();
    for table in tables {
        if let Some(report) =
            earlier_reports.iter().find(|report| report.table == table && report.equal)
        {
            reports.push(report.clone());
            continue;
        }
        let report = compare(&mut client, table).await?;
        if let Some(file) = &args.resume {
            append_report(file, &report)?;
        }
        if args.format == Format::Text {
            write!(out, "{report}")?;
            out.flush()?;
        }
        reports.push(report);
    }
    let report = VerifyReport::new(reports);
    match args.format {
        Format::Text => writeln!(out, "{}", report.summary())?,
        Format::Json => writeln!(out, "{}", serde_json::to_string(&report)?)?,
    }
    out.flush()?;
    Ok(report.equal)
}

async fn compare(client: &mut AdminClient, table: String) -> Result<TableReport, CommandError> {
    let mut events = client.verify(&table).await?;
    let mut differences = Vec::new();
    let result = loop {
        match events.next().await? {
            Event::Progress(progress) => print_progress(&table, &progress),
            Event::Difference(difference) => differences.push(difference),
            Event::Finished(result) => break result,
        }
    };
    if io::stderr().is_terminal() {
        eprint!("\r\x1b[K");
    }
    differences.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(TableReport::new(table, result, differences))
}

/// Prints progress if standard error is a terminal.
fn print_progress(table: &str, progress: &Progress) {
    if !io::stderr().is_terminal() {
        return;
    }
    let Progress { phase, source_rows, replica_rows, total } = progress;
    let percent = total
        .filter(|total| *total > 0)
        .map(|total| format!(", {}%", (source_rows * 100 / total).min(100)));
    let rows = if source_rows + replica_rows == 0 {
        String::new()
    } else {
        format!(
            ": source {source_rows} rows, replica {replica_rows}{}",
            percent.unwrap_or_default()
        )
    };
    eprint!("\r\x1b[K{table}: {phase}{rows}");
}

/// Reads the results that an earlier run saved.
fn load_reports(file: &Path) -> Result<Vec<TableReport>, CommandError> {
    let bytes = match std::fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        bytes => bytes.map_err(|error| failed(file, &error))?,
    };
    // An interrupted run may have left a truncated line, even in the middle of a character.
    let lines = bytes.split(|byte| *byte == b'\n');
    Ok(lines.filter_map(|line| serde_json::from_slice(line).ok()).collect())
}

/// Appends a table's result to the file as one line.
fn append_report(file: &Path, report: &TableReport) -> Result<(), CommandError> {
    let mut line = serde_json::to_string(report)?;
    line.push('\n');
    let opened = OpenOptions::new().create(true).read(true).append(true).open(file);
    let written = opened.and_then(|mut opened| {
        if ends_mid_line(&opened)? {
            line.insert(0, '\n');
        }
        opened.write_all(line.as_bytes())?;
        opened.sync_data()
    });
    written.map_err(|error| failed(file, &error))
}

/// Whether the file's last line is truncated.
fn ends_mid_line(file: &File) -> io::Result<bool> {
    let Some(last) = file.metadata()?.len().checked_sub(1) else { return Ok(false) };
    let mut byte = [0];
    file.read_exact_at(&mut byte, last)?;
    Ok(byte != *b"\n")
}

fn failed(file: &Path, error: &io::Error) -> CommandError {
    CommandError::Failed(format!("--resume {}: {error}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use untorn_daemon::admin::verify::TableResult;

    #[test]
    fn a_truncated_line_loses_no_other_result() {
        let report = |table: &str| TableReport::new(table.into(), TableResult::default(), vec![]);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("verified");
        append_report(&file, &report("first")).unwrap();
        let complete = std::fs::read(&file).unwrap();
        // Truncate at every byte, including the middle of a character.
        let line = serde_json::to_vec(&report("café")).unwrap();
        for length in 0..line.len() {
            std::fs::write(&file, [&complete, &line[..length]].concat()).unwrap();
            append_report(&file, &report("next")).unwrap();
            assert_eq!(load_reports(&file).unwrap(), [report("first"), report("next")], "{length}");
        }
    }
}
