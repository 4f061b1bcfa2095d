//! Checks a topic's settings and the user's ACLs.
//!
//! A hazard is a finding that endangers the log. For example, Kafka deletes old records by default,
//! whereas the log needs every record until untorn trims it.

use super::error_code::GRANT_REMEDY;
use super::topic::Topic;
use crate::Hazard;
use crate::limits::{LOG_ENTRY_OVERHEAD_BYTES, LOG_PART_BYTES};
use untorn_api::txn_log::LogError;

/// What a topic stores. Heartbeats may be lost, so most settings matter only for the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    Log,
    Heartbeats,
}

/// Returns the hazards of one topic.
pub(super) async fn find(topic: &mut Topic, contents: Contents) -> Result<Vec<Hazard>, LogError> {
    let name = topic.name.clone();
    let mut found = Vec::new();
    let description = topic.description().await?;
    if description.is_read_only {
        found.push(Hazard::error(format!("the user cannot write to topic {name}"), GRANT_REMEDY));
    }
    // Recent brokers lower min.insync.replicas to the number of replicas, without an error.
    if contents == Contents::Log && description.replicas == 1 {
        found.push(Hazard::warning(
            format!("topic {name} has one replica, so its broker's failure can lose the log"),
            "add replicas with kafka-reassign-partitions.sh",
        ));
    }

    // Test the permission to delete. No record precedes offset 0, so this deletes nothing.
    if let Err(error) = topic.delete_before(0).await {
        found.push(Hazard::warning(
            format!("topic {name} will grow without limit ({error})"),
            "allow untorn to delete its records",
        ));
    }

    match topic.settings().await {
        Ok(settings) => {
            for (key, value) in &settings {
                if let Some(hazard) = setting_hazard(&name, key, value, contents) {
                    found.push(hazard);
                }
            }
        }
        Err(error) => found.push(Hazard::warning(
            format!("could not read the settings of topic {name} ({error})"),
            "compare them with docs/reference/transaction-log.md yourself",
        )),
    }
    Ok(found)
}

/// Returns the hazard that one setting of a topic causes, or `None` if its value is safe.
fn setting_hazard(topic: &str, key: &str, value: &str, contents: Contents) -> Option<Hazard> {
    let number = value.parse::<i64>().unwrap_or(0);
    let (effect, wanted) = match key {
        "cleanup.policy" if value.contains("compact") => ("compaction removes records", "delete"),
        "compression.type" if !matches!(value, "producer" | "uncompressed") => {
            ("untorn cannot read its records", "producer")
        }
        // The remaining settings matter only for the log's own topic.
        _ if contents == Contents::Heartbeats => return None,
        "retention.ms" | "retention.bytes" if number >= 0 => ("retention deletes the log", "-1"),
        "unclean.leader.election.enable" if value == "true" => {
            ("a change of leader can lose the log", "false")
        }
        "max.message.bytes" if number <= (LOG_PART_BYTES + LOG_ENTRY_OVERHEAD_BYTES) as i64 => {
            ("snapshots do not fit", "1048588")
        }
        "min.insync.replicas" if number < 2 => ("one broker's failure can lose the log", "2"),
        _ => return None,
    };
    Some(Hazard {
        // Too few in-sync replicas cause only a warning, because a cluster of one broker cannot
        // have more.
        is_error: key != "min.insync.replicas",
        what: format!("topic {topic} has {key}={value}, so {effect}"),
        remedy: format!("run kafka-configs.sh --alter --topic {topic} --add-config {key}={wanted}"),
    })
}
