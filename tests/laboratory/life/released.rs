//! Reads a trouble of version 0.1.0 as a person would, so that the campaign can show what it finds in that program.
//!
//! That version names neither the server for its SQL nor its commands, except in prose.

use super::world::REPLICA;
use serde_json::Value;

/// What only SQL for a source has.
const AT_SOURCE: [&str; 3] = ["replicator", "REPLICA IDENTITY", "PUBLICATION"];

/// The trouble with `sql_server` and `commands`. One of a later version is left as it is.
pub fn complete(trouble: &Value) -> Value {
    let mut complete = trouble.clone();
    if trouble.get("kind").is_some() {
        return complete;
    }
    if let Some(sql) = trouble["sql"].as_str() {
        let at_source = AT_SOURCE.iter().any(|word| sql.contains(word));
        complete["sql_server"] = if at_source { trouble["streams"][0].clone() } else { REPLICA.into() };
    }
    let quoted = trouble["text"].as_str().unwrap_or_default().split('`').skip(1).step_by(2);
    let is_command = |text: &&str| text.starts_with("untorn recopy --") && !text.contains(char::is_uppercase);
    complete["commands"] = quoted.filter(is_command).collect();
    complete
}
