//! Checks whether the slot exists, its state, and what would prevent its creation.

use super::Findings;
use super::settings::raise_limit;
use crate::limits::{PREPARED_OLD, SLOT_LOCK_TIMEOUT};
use crate::postgres::server::inspect::{ServerInfo, Slot};
use crate::postgres::server::slot::{self, PreparedTransaction};
use untorn_pg_client::{Failure, Sql, Target, literal};

/// Checks the slot and the prepared transactions.
pub(super) async fn check(
    sql: &mut Sql,
    slot: &str,
    target: &Target,
    server: &ServerInfo,
    findings: &mut Findings,
) -> Result<(), Failure> {
    match &server.slot {
        Some(found) => check_existing(slot, target, found, findings),
        None => {
            let full = "SELECT count(*) >= current_setting('max_replication_slots')::int FROM \
                 pg_catalog.pg_replication_slots";
            if sql.text(full).await?.as_deref() == Some("t") {
                let text = format!(
                    "slot {slot:?} is missing, and all replication slots are in use (raising the \
                     limit requires a restart)"
                );
                let (text, fix) = raise_limit(sql, server, &text, "max_replication_slots").await?;
                findings.error(text, fix);
            }
        }
    }

    // Creating a slot waits for the prepared transactions of every database. Once the slot exists,
    // only those of its own database are reported.
    for PreparedTransaction { text, sql, age, is_in_this_database } in slot::prepared(sql).await? {
        if server.slot.is_none() {
            let text = format!("slot {slot:?} is missing, and creating it waits for {text}");
            // A recently prepared transaction is normal, and ends on its own.
            if age > SLOT_LOCK_TIMEOUT {
                findings.error(text, sql)
            } else {
                findings.warning(text, sql)
            }
        } else if is_in_this_database && age > PREPARED_OLD {
            findings
                .warning(format!("{text}: it holds back WAL and every transaction behind it"), sql);
        }
    }
    Ok(())
}

/// Whether the slot is being read. Returns `None` if it is missing or unusable.
pub(super) fn is_active(server: &ServerInfo, target: &Target) -> Option<bool> {
    let is_good = |slot: &&Slot| {
        slot.plugin == "pgoutput"
            && slot.two_phase
            && slot.database == target.database()
            && slot.wal_status != "lost"
    };
    server.slot.as_ref().filter(is_good).map(|slot| slot.active_pid.is_some())
}

/// Checks that an existing slot is untorn's, and still has the WAL that it needs.
fn check_existing(name: &str, target: &Target, found: &Slot, findings: &mut Findings) {
    let drop = || format!("SELECT pg_drop_replication_slot({});", literal(name));
    if found.plugin != "pgoutput" {
        let text = format!(
            "slot {name:?} was not created by untorn (plugin {:?}); choose another name",
            found.plugin
        );
        return findings.error(text, "");
    }
    if found.database != target.database() {
        let text = format!(
            "slot {name:?} belongs to database {:?}; if the database was renamed, specify that \
             name in the URL; otherwise choose another slot name",
            found.database
        );
        return findings.error(text, "");
    }
    if !found.two_phase {
        let text = format!(
            "slot {name:?} was not created by untorn: it has no two-phase decoding, like the \
             slots of Patroni and Debezium. Choose another name or, if the slot is unused, drop \
             it so that untorn can create its own"
        );
        return findings.error(text, drop());
    }

    match found.wal_status.as_str() {
        "lost" => findings.error(
            format!(
                "slot {name:?} is lost: {}. Drop it, and recopy this source server as `untorn \
                 status` describes",
                found.loss_reason()
            ),
            drop(),
        ),
        "unreserved" => findings.warning(
            format!(
                "slot {name:?} is about to be lost: it retains more WAL than \
                 max_slot_wal_keep_size; start untorn"
            ),
            "",
        ),
        _ => {}
    }
    if let Some(pid) = found.active_pid {
        findings.advice(
            format!(
                "slot {name:?} is being read by process {pid}, which is normal while untorn is \
                 running"
            ),
            "",
        );
    }
}
