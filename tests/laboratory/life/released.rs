//! Reads a trouble of version 0.1.0 as a person would, so that the campaign can show what it finds in that program.
//!
//! That version names neither the server for its SQL nor its commands, except in prose.

use super::world::REPLICA;
use serde_json::Value;

/// What only SQL for a source has.
const AT_SOURCE: [&str; 3] = ["replicator", "REPLICA IDENTITY", "PUBLICATION"];
/// The only command that it prints with its argument.
const RECOPY: &str = "untorn recopy --table ";

/// The trouble with `sql_server` and `commands`. One of a later version is left as it is.
pub fn complete(trouble: &Value) -> Value {
    let mut complete = trouble.clone();
    if trouble.get("kind").is_some() {
        return complete;
    }
    // Its `sql` may end with a line of prose.
    let sql = trouble["sql"].as_str().unwrap_or_default();
    let statements: Vec<&str> = sql.lines().filter(|line| !line.starts_with("then ")).collect();
    if !statements.is_empty() {
        let at_source = AT_SOURCE.iter().any(|word| sql.contains(word));
        complete["sql_server"] = if at_source { trouble["streams"][0].clone() } else { REPLICA.into() };
        complete["sql"] = statements.join("\n").into();
    }
    let prose = format!("{} {sql}", trouble["text"].as_str().unwrap_or_default());
    let table = prose.split_once(RECOPY).and_then(|(_, rest)| rest.split([' ', '`']).next());
    complete["commands"] = table.map(|table| format!("{RECOPY}{table}")).into_iter().collect();
    complete
}
