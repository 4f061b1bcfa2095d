//! Applies the remedy of a problem in `untorn status`, exactly as it is printed.

use super::daemon::Daemon;
use super::postgres::{self, Postgres};
use serde_json::Value;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use untorn_harness::process::without_user_settings;

/// The time limit for a statement or command, in the format of `timeout`.
const TIMEOUT: &str = "120s";

/// Whether the problem has SQL or commands to run. Other problems are transient, or need their
/// cause undone.
pub fn is_actionable(problem: &Value) -> bool {
    problem["sql"].is_string() || commands(problem).next().is_some()
}

/// Applies the remedy of one element of `replication.troubles`. `servers` are the source and
/// replica servers by their configured names; SQL runs in their database `postgres`. The daemon
/// must be running, and is running again afterwards.
///
/// # Errors
/// The statement or command that failed, and what it printed.
pub async fn follow(
    daemon: &mut Daemon,
    servers: &[(&str, &Postgres)],
    problem: &Value,
) -> Result<(), String> {
    let offline = problem["offline"] == true;
    tokio::task::block_in_place(|| {
        if offline {
            daemon.terminate();
        }
        let outcome = run_sql(servers, problem)
            .and_then(|()| commands(problem).try_for_each(|line| run_command(daemon, line)));
        if offline {
            daemon.start();
        } else {
            // This only avoids waiting for the next attempt, so an error is ignored.
            let _ = run_command(daemon, "untorn retry");
        }
        outcome
    })
}

fn commands(problem: &Value) -> impl Iterator<Item = &str> {
    problem["commands"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn run_sql(servers: &[(&str, &Postgres)], problem: &Value) -> Result<(), String> {
    let Some(sql) = problem["sql"].as_str() else { return Ok(()) };
    let Some((name, server)) = servers.iter().find(|(name, _)| problem["sql_server"] == *name)
    else {
        return Err(format!(
            "`{sql}` is meant for {}, which is not a configured server",
            problem["sql_server"]
        ));
    };
    // From standard input each statement is its own transaction, as when an operator pastes them.
    let mut psql = timeout_command();
    psql.arg(postgres::program("psql"))
        .args(["-X", "-q", "-v", "ON_ERROR_STOP=1"])
        .arg(server.url("postgres"));
    let mut psql = psql
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("could not run psql");
    // If psql has already exited, its exit status reports why.
    let _ = psql.stdin.take().expect("a pipe").write_all(sql.as_bytes());
    succeeded(
        &format!("`{sql}` on {name}"),
        &psql.wait_with_output().expect("could not wait for psql"),
    )
}

fn run_command(daemon: &Daemon, line: &str) -> Result<(), String> {
    // The program may have any file name, and the line calls it `untorn`.
    let directory = tempfile::tempdir().expect("could not create a temporary directory");
    let program =
        Path::new(daemon.program().get_program()).canonicalize().expect("the program should exist");
    std::os::unix::fs::symlink(program, directory.path().join("untorn"))
        .expect("could not create a symbolic link");
    let path =
        format!("{}:{}", directory.path().display(), std::env::var("PATH").unwrap_or_default());

    let mut shell = timeout_command();
    shell.args(["sh", "-c", line]).env("PATH", path).env("UNTORN_ADMIN", daemon.admin_url());
    succeeded(&format!("`{line}`"), &shell.stdin(Stdio::null()).output().expect("could not run sh"))
}

/// Returns a `timeout` command, without the developer's `UNTORN*` and `PG*` environment variables.
fn timeout_command() -> Command {
    let mut command = without_user_settings(Command::new("timeout"));
    command.arg(TIMEOUT);
    command
}

fn succeeded(what: &str, output: &Output) -> Result<(), String> {
    if output.status.success() {
        return Ok(());
    }
    let printed = [output.stdout.as_slice(), &output.stderr].concat();
    Err(format!("{what} failed ({}): {}", output.status, String::from_utf8_lossy(&printed).trim()))
}
