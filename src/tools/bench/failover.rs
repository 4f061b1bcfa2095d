//! Measures how long an application cannot write: in a switchover, and when the new primary then dies.

use super::CommonArgs;
use super::daemon::{Daemon, config_file, program, write};
use super::server::{BenchServer, PUBLISHER_SETTINGS};
use super::wait::until_true;
use clap::Args;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Instant;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use untorn_daemon::admin::Format;

/// `untorn bench failover`.
#[derive(Args, Debug)]
pub struct FailoverArgs {
    /// Directory that contains initdb and postgres
    #[arg(long, value_name = "DIR", default_value = "/usr/lib/postgresql/15/bin")]
    pub pg_bin: PathBuf,
    /// Working directory and output format.
    #[command(flatten)]
    pub output: CommonArgs,
}

const SCHEMA: &str =
    "CREATE TABLE orders (id bigserial PRIMARY KEY); CREATE PUBLICATION untorn FOR TABLE orders";
const ORDER: &str = "INSERT INTO orders DEFAULT VALUES";

fn spawn(admin: &str, arguments: &[&str]) -> io::Result<Child> {
    let mut command = Command::from(program()?);
    command
        .args(arguments)
        .args(["--admin", admin])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
}

async fn finish(child: Child) -> io::Result<()> {
    let output = child.wait_with_output().await?;
    output
        .status
        .success()
        .then_some(())
        .ok_or_else(|| io::Error::other(String::from_utf8_lossy(&output.stderr)))
}

async fn untorn(admin: &str, arguments: &[&str]) -> io::Result<()> {
    finish(spawn(admin, arguments)?).await
}

/// # Errors
/// Fails if a server or a command fails, or if an order is lost.
pub async fn failover(args: &FailoverArgs, out: &mut (impl Write + Send)) -> io::Result<()> {
    let scratch = args.output.scratch_dir("failover");
    let dir = &scratch.path;
    let start = async |name: &str| {
        let server = BenchServer::start(&args.pg_bin, &dir.join(name), &PUBLISHER_SETTINGS).await?;
        server.connect("postgres").await?.run(SCHEMA).await.map(|_| server)
    };
    let (old, new) = (start("old").await?, start("new").await?);
    // `untorn init` does not prepare a way back, so both directions are configured by hand.
    let configure = |name, from: &BenchServer, to: &BenchServer| {
        let replica = format!(
            "'postgres'\n[[replica.servers]]\nname = 'replica'\nurl = {:?}",
            to.url("postgres")
        );
        write(name, &[from.url("postgres")], &replica, dir)
    };
    let admin = configure("forward", &old, &new)?;
    let forward = Daemon::start("forward", dir)?;
    untorn(&admin, &["status", "--wait"]).await?;
    let back_admin = configure("back", &new, &old)?;

    let (writer, next_writer) = (old.connect("postgres").await?, new.connect("postgres").await?);
    writer.run(ORDER).await?;
    let written_at = Instant::now();
    until_true(&next_writer, "SELECT EXISTS (TABLE orders)").await?;
    let baseline = written_at.elapsed().as_secs_f64();

    let [config, back] =
        ["forward", "back"].map(|name| config_file(name, dir).display().to_string());
    let mut command = spawn(&admin, &["switchover", "--config", &config, "--back", &back])?;
    let mut lines = BufReader::new(command.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
    let mut until_printed = async |start| {
        while lines.next_line().await?.is_some_and(|line| !line.starts_with(start)) {}
        io::Result::Ok(())
    };
    until_printed("waiting").await?;
    writer.run(ORDER).await?;
    drop(writer);
    let written_at = Instant::now();
    until_printed("applications can write").await?;
    let switchover = next_writer.run(ORDER).await.map(|_| written_at.elapsed());
    let switchover = finish(command).await.and(switchover)?;
    drop(forward);

    let (_back, writer) = (Daemon::start("back", dir)?, old.connect("postgres").await?);
    untorn(&back_admin, &["status", "--wait"]).await?;
    until_true(&writer, "SELECT count(*) = 3 FROM orders").await?;
    drop(new);
    let died_at = Instant::now();
    untorn(&back_admin, &["promote", "--accept-loss"]).await?;
    writer.run(ORDER).await?;
    for (name, seconds) in [("switchover", switchover), ("promotion", died_at.elapsed())]
        .map(|(name, time)| (name, time.as_secs_f64()))
    {
        let times = seconds / baseline;
        match args.output.format {
            Format::Json => writeln!(
                out,
                "{}",
                serde_json::json!({ "name": name, "seconds": seconds, "times": times })
            )?,
            Format::Text => writeln!(
                out,
                "{name}: no writes for {seconds:.2} s, {times:.0} times the delay of a commit"
            )?,
        }
    }
    Ok(())
}
