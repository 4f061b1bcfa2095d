//! `untorn config`: prints the sample configuration, or one converted from PgDog's.

use crate::error::CommandError;
use clap::Args;
use std::io::Write;
use std::path::PathBuf;
use untorn_control::config::{keys, pgdog};

/// `untorn config`.
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// Print a configuration for the shards in PgDog's pgdog.toml instead
    #[arg(long, value_name = "FILE")]
    from: Option<PathBuf>,
    /// PgDog's users file [default: users.toml in the same directory]
    #[arg(long, value_name = "FILE", requires = "from")]
    users: Option<PathBuf>,
    /// The PgDog database to convert [default: the only sharded one]
    #[arg(long, value_name = "NAME", requires = "from")]
    database: Option<String>,
}

pub fn config(args: &ImportArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let Some(from) = &args.from else { return Ok(out.write_all(keys::sample().as_bytes())?) };
    let imported = pgdog::import(from, args.users.as_deref(), args.database.as_deref())?;
    for warning in &imported.warnings {
        eprintln!("warning: {}", warning.replace('\n', "\n  "));
    }
    Ok(out.write_all(imported.text.as_bytes())?)
}
