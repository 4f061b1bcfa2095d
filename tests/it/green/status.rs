//! Reads the object of `status --format json`.

use crate::support::remedy::is_actionable;
use serde_json::Value;

pub fn troubles(status: &Value) -> &[Value] {
    status["replication"]["troubles"].as_array().expect("a list of troubles")
}

/// The states of a table, one for each stream that has it.
pub fn states_of<'a>(status: &'a Value, table: &str) -> Vec<&'a str> {
    tables(status).filter(|found| found["name"] == table).filter_map(|found| found["state"].as_str()).collect()
}

/// Whether replication runs without a trouble. If it says that it runs, so must every table.
pub fn is_green(status: &Value) -> bool {
    let runs = status["replication"]["state"] == "running";
    assert!(!runs || tables(status).all(|table| table["state"] == "running"), "{status:#}");
    runs && troubles(status).is_empty()
}

/// A status that has this trouble is not green, and the trouble says what is wrong and what to do.
pub fn assert_not_green(status: &Value, trouble: &Value) {
    assert_ne!(status["replication"]["state"], "running", "{status:#}");
    for field in ["text", "message"] {
        assert!(trouble[field].as_str().is_some_and(|text| !text.is_empty()), "no {field}: {trouble:#}");
    }
    assert!(trouble["remedy"].is_string() || is_actionable(trouble), "no remedy: {trouble:#}");
    assert_eq!(trouble["sql"].is_string(), trouble["sql_server"].is_string(), "{trouble:#}");
    if let Some(table) = trouble["table"].as_str() {
        let states = states_of(status, table);
        assert!(states.is_empty() || states.iter().any(|state| *state != "running"), "{table} runs: {status:#}");
    }
}

fn tables(status: &Value) -> impl Iterator<Item = &Value> {
    let streams = status["streams"].as_array().expect("a list of streams");
    streams.iter().flat_map(|stream| stream["tables"].as_array().into_iter().flatten())
}
