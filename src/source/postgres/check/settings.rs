//! Checks the server settings that determine whether and how a stream can be read.

use super::Findings;
use crate::postgres::server::inspect::ServerInfo;
use crate::postgres::server::managed;
use untorn_pg_client::{Failure, Sql};

/// Checks each setting, and reports where to change it.
pub(super) async fn check(
    sql: &mut Sql,
    server: &ServerInfo,
    findings: &mut Findings,
) -> Result<(), Failure> {
    // Both closures return a message and the SQL that fixes the setting. A managed service has no
    // `ALTER SYSTEM`, so its SQL is empty and its message has a hint instead.
    let set = |text: &str, setting: &str, value: &str| {
        let (hint, sql) = managed::how_to_set(server.service, setting, value);
        (format!("{text}{hint}"), sql)
    };
    let set_and_reload = |text: &str, setting: &str, value: &str| {
        let (text, mut sql) = set(text, setting, value);
        if !sql.is_empty() {
            sql += "\nSELECT pg_reload_conf();";
        }
        (text, sql)
    };

    if !server.can_decode() {
        let text = format!(
            "wal_level is {}, not logical (changing it requires a server restart)",
            server.wal_level
        );
        let (text, sql) = set(&text, "wal_level", "logical");
        findings.error(text, sql);
    }

    // If the slot is being read, its reader already has one of the WAL senders.
    let is_active = server.slot.as_ref().is_some_and(|slot| slot.active_pid.is_some());
    let senders = "SELECT count(*) >= current_setting('max_wal_senders')::int FROM \
         pg_catalog.pg_stat_replication";
    if !is_active && sql.text(senders).await?.as_deref() == Some("t") {
        let text =
            "all max_wal_senders connections are in use (raising the limit requires a restart)";
        let (text, fix) = raise_limit(sql, server, text, "max_wal_senders").await?;
        findings.error(text, fix);
    }

    if sql.text("SHOW max_prepared_transactions").await?.as_deref() == Some("0") {
        let text = "max_prepared_transactions is 0, which is sufficient only if no transaction \
                    spans several servers (changing it requires a restart)";
        let (text, sql) = set(text, "max_prepared_transactions", "100");
        findings.warning(text, sql);
    }

    // This setting exists only since PostgreSQL 18. The argument `true` makes older servers return
    // NULL.
    let idle = "SELECT pg_catalog.current_setting('idle_replication_slot_timeout', true)";
    if let Some(timeout) = sql.text(idle).await?.filter(|timeout| timeout != "0") {
        let text = format!(
            "idle_replication_slot_timeout is {timeout}: if untorn is down for longer, the slot \
             is invalidated and all tables are recopied"
        );
        let (text, sql) = set_and_reload(&text, "idle_replication_slot_timeout", "0");
        findings.warning(text, sql);
    }

    if sql.text("SHOW max_slot_wal_keep_size").await?.as_deref() == Some("-1") {
        let text = "max_slot_wal_keep_size is -1: while untorn is down, WAL grows until the \
                    server's disk is full. With a limit, the slot is invalidated instead, and its \
                    tables must be recopied. Choose a limit below the disk's free space";
        let (text, sql) = set_and_reload(text, "max_slot_wal_keep_size", "64GB");
        findings.warning(text, sql);
    }
    Ok(())
}

/// Returns the message for an exhausted limit, and the statement that doubles the limit.
pub(super) async fn raise_limit(
    sql: &mut Sql,
    server: &ServerInfo,
    text: &str,
    setting: &str,
) -> Result<(String, String), Failure> {
    let current = sql
        .text(&format!("SHOW {setting}"))
        .await?
        .and_then(|text| text.parse().ok())
        .unwrap_or(10_u32);
    let (hint, fix) = managed::how_to_set(
        server.service,
        setting,
        &current.saturating_mul(2).max(20).to_string(),
    );
    Ok((format!("{text}{hint}"), fix))
}
