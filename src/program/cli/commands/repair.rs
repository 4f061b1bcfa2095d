//! The commands that make a running daemon repair or clean up something: `skip`, `retry`, `recopy`
//! and `trim`.

use super::status::StatusArgs;
use crate::args::{AdminArgs, ConfirmArgs};
use crate::error::CommandError;
use clap::Args;
use std::io::Write;
use untorn_api::proto::admin::{RecopyRequest, SkipRequest};
use untorn_control::admin::Trimmed;
use untorn_control::admin::local::LocalClient;
use untorn_control::terminal::Format;
use untorn_setup::connect_confirmed;

/// `untorn skip`.
#[derive(Args, Debug)]
pub struct SkipArgs {
    /// The rejected transaction: untorn's ID, the source's ID (a gid), or SERVER:xid
    #[arg(value_name = "TXN", required_unless_present = "table")]
    transaction: Option<String>,
    /// Accept what status reports about this table: that it is no longer replicated, that it lacks
    /// changes, or that its copy deletes a removed source's rows; '*' for all tables, except for
    /// such a deletion
    #[arg(long, value_name = "NAME", conflicts_with = "transaction")]
    table: Option<String>,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Skips a transaction that the replica rejects, and prints the transactions that depend on it.
/// With `--table`, accepts that a table differs from its source instead.
///
/// # Errors
///
/// The replica is not rejecting that transaction, or the daemon does not respond.
pub async fn skip(args: &SkipArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let request = SkipRequest {
        transaction: args.transaction.clone().unwrap_or_default(),
        table: args.table.clone(),
    };
    let question = match &args.table {
        Some(table) if table == "*" => {
            "Accept for good the differences that the status reports for all tables?".to_owned()
        }
        Some(table) => format!(
            "Accept for good what the status reports for {table}? If its copy waits because of a \
             removed source's rows, they can then be deleted."
        ),
        None => {
            format!("Skip transaction {}? The replica will lack its writes.", request.transaction)
        }
    };
    let mut client =
        connect_confirmed(&args.admin.options(), &args.confirm.terminal(), &question).await?;
    let skipped = client.skip(request).await?;

    if !skipped.accepted.is_empty() {
        for name in &skipped.accepted {
            writeln!(out, "accepted what the status reported for {name}")?;
        }
        return Ok(out.flush()?);
    }
    for (index, entry) in skipped.transaction.iter().chain(&skipped.dependents).enumerate() {
        let what = if index == 0 { "skipped" } else { "depends on it" };
        writeln!(out, "{what}: {} ({})", entry.transaction, entry.source_id)?;
    }
    for part in &skipped.left_out {
        writeln!(out, "omitted on {part}")?;
    }
    writeln!(
        out,
        "the replica lacks the skipped writes; to restore them, run untorn recopy with --table \
         NAME or --server NAME"
    )?;
    Ok(out.flush()?)
}

/// Immediately retries whatever the replica rejected, and the streams that stopped.
///
/// # Errors
/// The daemon does not respond.
pub async fn retry(args: &AdminArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let retried = args.connect().await?.retry().await?;
    if retried.tablets.is_empty() && retried.streams.is_empty() {
        writeln!(
            out,
            "nothing to retry: no transaction is rejected, and no stream or copy in this process \
             is waiting for a retry"
        )?;
    }
    for name in retried.tablets.iter().chain(&retried.streams) {
        writeln!(out, "retrying: {name}")?;
    }
    Ok(out.flush()?)
}

/// `untorn recopy`.
#[derive(Args, Debug)]
#[command(group(
    clap::ArgGroup::new("what").required(true).multiple(true).args(["tablet", "table", "all"])
))]
pub struct RecopyArgs {
    /// Copy only from this source server: all its tables, unless --table is given. A CDC source is
    /// always copied from all its tablets
    #[arg(long = "server", visible_alias = "tablet", value_name = "NAME")]
    tablet: Option<String>,
    /// Copy only this table: from every source server that has it, unless --server is given
    #[arg(long, value_name = "SCHEMA.TABLE")]
    table: Option<String>,
    /// Rebuild the replica, after losing the data directory or restoring a server: create new
    /// slots, copy every table, and replace all its rows in one step. Readers see the old rows
    /// until then
    #[arg(long, conflicts_with_all = ["tablet", "table"])]
    all: bool,
    /// Delete the rows that removed source servers have left in the copied tables. With --all,
    /// delete them from every table
    #[arg(long)]
    delete_removed_rows: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
    #[command(flatten)]
    admin: AdminArgs,
    /// Output format: text, or one JSON object per line
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
}

/// Requests new copies, and prints which tables are affected.
///
/// # Errors
/// Nothing has that name, or the daemon does not respond.
pub async fn recopy(args: &RecopyArgs, out: &mut impl Write) -> Result<(), CommandError> {
    let mut client = if args.all {
        let question = "Replace all replicated rows in its replica?";
        connect_confirmed(&args.admin.options(), &args.confirm.terminal(), question).await?
    } else {
        args.admin.connect().await?
    };

    let request = RecopyRequest {
        tablet: args.tablet.clone(),
        table: args.table.clone(),
        all: args.all,
        delete_removed_rows: args.delete_removed_rows,
    };
    let copies = client.request_copies(request).await?;

    if args.all && args.format == Format::Text {
        writeln!(out, "rebuilding the replica; untorn status shows the progress")?;
        return Ok(out.flush()?);
    }
    for (tablet, table) in copies {
        match args.format {
            Format::Text => writeln!(
                out,
                "copying {table} from {tablet} again; untorn status shows the progress"
            )?,
            Format::Json => {
                writeln!(out, "{}", serde_json::json!({ "tablet": tablet, "table": table }))?
            }
        }
    }
    Ok(out.flush()?)
}

/// Garbage-collects old row versions, and prints what was removed and what remains.
///
/// # Errors
/// The daemon or a tablet does not respond.
pub async fn trim(args: &StatusArgs, out: &mut impl Write) -> Result<(), CommandError> {
    // Connect with the admin client first, because only its error says what to do when no daemon is
    // running.
    args.admin.connect().await?;
    let client =
        LocalClient::new(args.admin.options().daemon()?.address).map_err(CommandError::other)?;
    let trimmed = client.trim().await.map_err(CommandError::other)?;

    if args.format == Format::Json {
        writeln!(out, "{}", serde_json::json!(trimmed))?;
    } else {
        let Trimmed { versions, bytes, recent, pinned, pinned_by } = trimmed;
        writeln!(out, "collected {versions} versions, {bytes} bytes")?;
        writeln!(
            out,
            "{recent} old versions are retained under local.max_versions, until twice \
             local.max_transaction_duration has passed"
        )?;
        writeln!(out, "{pinned} more are pinned")?;
        for who in &pinned_by {
            writeln!(out, "  by {who}")?;
        }
    }
    Ok(out.flush()?)
}
