//! The commands that run until they are stopped: `run`, `tablet` and `demo`.

use crate::args::{ConfigArgs, SERVICE_ACCOUNT_DIR, http_url};
use crate::error::CommandError;
use crate::runtime::{block_on, start_logging};
use clap::Args;
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use tonic::transport::Uri;
use untorn_control::config::{self, Configuration};
use untorn_control::kubernetes::{LeaderService, ValuesWatch};
use untorn_control::telemetry;
use untorn_service::engines::spawn_worker;
use untorn_service::run::{RunOptions, halted};
use untorn_tools::demo::{self, DemoArgs};

/// `untorn run`. The Helm chart sets these options in the environment, where an older image ignores
/// them.
#[derive(Args, Debug)]
pub struct RunArgs {
    #[command(flatten)]
    config: ConfigArgs,
    /// Remove this source server, which the configuration no longer has. The built-in store deletes
    /// its rows
    #[arg(long, value_name = "NAME", env = "UNTORN_REMOVE", value_delimiter = ',')]
    remove: Vec<String>,
    /// Remember the source servers, and drop a server's slot once it is removed
    #[arg(long, env = "UNTORN_DROP_REMOVED_SLOTS")]
    drop_removed_slots: bool,
    /// For the Helm chart without volumes: the slots of removed servers, as in slots.json
    #[arg(long, value_name = "JSON", env = "UNTORN_REMOVED_SLOTS", hide = true)]
    removed_slots: Option<String>,
    /// For the Helm chart: wait until the configuration file exists
    #[arg(long, env = "UNTORN_AWAIT_CONFIG", hide = true)]
    await_config: bool,
    /// For the Helm chart: the values from which the configuration should have been derived
    #[arg(long, value_name = "LINES", env = "UNTORN_VALUES", hide = true)]
    values: Option<String>,
    /// Instead of exiting after an error, report it in the status, and keep trying
    #[arg(long, env = "UNTORN_STAY_UP")]
    stay_up: bool,
    /// Do not start while a tablet server behind this metrics address runs an older version
    #[arg(long, value_name = "URL", env = "UNTORN_AFTER_TABLETS", value_parser = http_url)]
    after_tablets: Option<Uri>,
    /// While leading, make this Kubernetes Service select the pod
    #[arg(long, value_name = "NAME", env = "UNTORN_LEADER_SERVICE", requires = "pod")]
    leader_service: Option<String>,
    /// With --leader-service: this pod's name
    #[arg(long, value_name = "NAME", env = "UNTORN_POD")]
    pod: Option<String>,
    /// With --leader-service: the directory with the service account's files
    #[arg(
        long,
        value_name = "DIR",
        env = "UNTORN_SERVICE_ACCOUNT",
        default_value = SERVICE_ACCOUNT_DIR
    )]
    service_account: PathBuf,
}

impl RunArgs {
    fn options(&self) -> RunOptions {
        RunOptions {
            remove: self.remove.clone(),
            drop_removed_slots: self.drop_removed_slots,
            removed_slots: self.removed_slots.clone(),
            after_tablets: self.after_tablets.clone(),
            leader_service: self.leader_service(),
            values: self
                .values
                .as_ref()
                .map(|values| ValuesWatch::new(&self.config.config, values)),
            on_progress: if io::stderr().is_terminal() { Some(print_progress) } else { None },
        }
    }

    fn leader_service(&self) -> Option<LeaderService> {
        Some(LeaderService {
            name: self.leader_service.clone()?,
            pod: self.pod.clone()?,
            account: self.service_account.clone(),
        })
    }
}

/// Prints a whole line, because the log shares the terminal. Unlike `eprintln!`, it does not panic
/// if the terminal is gone.
fn print_progress(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}

pub fn daemon(args: &RunArgs) -> Result<(), CommandError> {
    let file = &args.config.config;
    let mut problem = halted::failure();
    if args.await_config && !file.exists() {
        problem = Some(halted::missing_configuration(file));
    }
    if let Some(problem) = problem {
        eprintln!("{problem}");
        return block_on(halted::report(file, problem));
    }

    let result = load_and_run(args);
    if args.stay_up
        && let Err(error) = &result
    {
        halted::halt(&error.to_string());
    }
    result
}

fn load_and_run(args: &RunArgs) -> Result<(), CommandError> {
    // The options note the file's contents, so they come first.
    let options = args.options();
    let config = Configuration::load(&args.config.config, &config::process_vars())?.daemon()?;
    telemetry::start(&config.tracing.filter, config.tracing.json).map_err(CommandError::other)?;
    block_on(untorn_service::run::run(config, options))
}

pub fn tablet_server(args: &ConfigArgs) -> Result<(), CommandError> {
    let config = Configuration::load(&args.config, &config::process_vars())?.tablet_server()?;
    telemetry::start(&config.tracing.filter, config.tracing.json).map_err(CommandError::other)?;
    block_on(untorn_service::tablet::run(config))
}

pub fn demo(args: DemoArgs) -> Result<ExitCode, CommandError> {
    let is_interactive = demo::output::is_interactive(args.format);
    // Even the filter "off" lets audit events through, so a CREATE TABLE in psql would write over
    // the demo's screen.
    let log_shares_screen = is_interactive && io::stderr().is_terminal();
    if !log_shares_screen || std::env::var("RUST_LOG").is_ok() {
        start_logging(if is_interactive { "off" } else { "warn" })?;
    }

    block_on(async { Ok::<_, CommandError>(demo::run(args, spawn_worker).await) })
}
