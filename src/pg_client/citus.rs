//! Adapts a session's DDL to a Citus coordinator.
//!
//! Citus forwards the text of a whole query message to its workers, which accept only one
//! statement. So `Sql` wraps each DDL statement in a `DO` block. Citus also drops a table's shards
//! in an event trigger, which does not fire under `session_replication_role = replica`. So that
//! setting is suspended for a `DROP`. And Citus refuses to give a distributed column an identity, so
//! only the coordinator gets that. It computes the values of its inserts, and shards have none.

use crate::{Failure, Sql, citus_version, literal};

/// A database's part in a Citus cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CitusNode {
    Coordinator,
    Worker { group: i32 },
}

impl CitusNode {
    /// Returns `None` without Citus.
    pub async fn read(sql: &Sql) -> Result<Option<Self>, Failure> {
        if citus_version(sql).await?.is_none() {
            return Ok(None);
        }
        let group = sql.shared_text("SELECT groupid FROM pg_catalog.pg_dist_local_group").await?;
        Ok(Some(match group.and_then(|group| group.parse().ok()) {
            None | Some(0) => Self::Coordinator,
            Some(group) => Self::Worker { group },
        }))
    }

    #[must_use]
    pub fn is_worker(self) -> bool {
        self != Self::Coordinator
    }
}

/// The settings of a session at a coordinator.
///
/// Changes are sequential, because with several connections for each worker, Citus refuses to touch
/// both tables of a foreign key. Automatic management of tables is off, because untorn chooses
/// their places. Triggers are allowed, because none fires for untorn's writes.
pub(crate) const SETTINGS: &str = "SET citus.multi_shard_modify_mode = sequential;
    SET citus.propagate_set_commands = none;
    SET citus.use_citus_managed_tables = off;
    SET citus.enable_local_reference_table_foreign_keys = off;
    SET citus.enable_schema_based_sharding = off;
    SET citus.enable_unsafe_triggers = on";

fn is_in_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_' || !letter.is_ascii()
}

/// Returns the length of the first word, literal, quoted name, comment or other character.
/// Backslashes need no handling, because untorn and the servers always escape a quote by doubling.
fn token_length(sql: &str) -> usize {
    let enclosed = |start: usize, end: &str| {
        sql[start..].find(end).map_or(sql.len(), |length| start + length + end.len())
    };
    match sql.as_bytes() {
        [b'\'' | b'"', ..] => enclosed(1, &sql[..1]),
        [b'-', b'-', ..] => enclosed(2, "\n"),
        // This begins either a dollar-quoted string or a parameter such as `$1`.
        [b'$', ..] => match sql[1..].split_once('$') {
            Some((tag, _)) if tag.chars().all(is_in_word) => {
                enclosed(tag.len() + 2, &sql[..tag.len() + 2])
            }
            _ => 1,
        },
        _ => sql
            .find(|letter| !is_in_word(letter) && letter != '$')
            .map_or(sql.len(), |length| length.max(1)),
    }
}

/// Splits a message at its semicolons. That also splits a `BEGIN ATOMIC` body, which cannot contain
/// DDL.
fn statements(message: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut start = 0;
    let mut end = 0;
    let mut depth = 0;
    while end < message.len() {
        match message.as_bytes()[end] {
            b'(' => depth += 1,
            b')' => depth -= 1,
            // Semicolons within parentheses separate the actions of a rule.
            b';' if depth == 0 => {
                found.push(&message[start..end]);
                start = end + 1;
            }
            _ => {}
        }
        end += token_length(&message[end..]);
    }
    found.push(&message[start..]);
    found
}

/// Wraps each DDL statement in a block, which gives it a text of its own.
pub(crate) fn isolate_ddl(message: &str) -> String {
    let isolated: Vec<String> = statements(message).into_iter().map(isolate).collect();
    isolated.join(";")
}

/// Whether an `ALTER TABLE` adds an identity, or makes it `ALWAYS`.
fn sets_identity(mut statement: &str) -> bool {
    while !statement.is_empty() {
        if statement.starts_with("ADD GENERATED ") || statement.starts_with("SET GENERATED ") {
            return true;
        }
        statement = &statement[token_length(statement)..];
    }
    false
}

/// Wraps one statement if it is DDL that can run in a block, and otherwise returns it unchanged.
fn isolate(statement: &str) -> String {
    let lines = statement.lines().filter(|line| !line.trim_start().starts_with("--"));
    let words: Vec<&str> = lines.flat_map(str::split_whitespace).take(4).collect();
    // A routine with a `BEGIN ATOMIC` body has been split, and must be joined again unchanged.
    let is_routine = matches!(
        words[..],
        ["CREATE", "FUNCTION" | "PROCEDURE", ..] | ["CREATE", "OR", _, "FUNCTION" | "PROCEDURE"]
    );

    // Concurrent index commands and some database commands cannot run inside a block.
    let may_need_top_level = words.contains(&"CONCURRENTLY") || words.contains(&"DATABASE");
    if is_routine || may_need_top_level {
        return statement.to_owned();
    }

    let block = match words[..] {
        ["DROP", ..] => format!(
            "DECLARE is_replica boolean :=
                 pg_catalog.current_setting('session_replication_role') = 'replica';
             BEGIN
                 IF is_replica THEN SET LOCAL session_replication_role = origin; END IF;
                 EXECUTE {};
                 IF is_replica THEN SET LOCAL session_replication_role = replica; END IF;
             END",
            literal(statement)
        ),
        ["ALTER", "TABLE", ..] if sets_identity(statement) => format!(
            "DECLARE propagates text :=
                 pg_catalog.current_setting('citus.enable_ddl_propagation', true);
             BEGIN
                 SET LOCAL citus.enable_ddl_propagation = off;
                 EXECUTE {};
                 PERFORM pg_catalog.set_config('citus.enable_ddl_propagation', propagates, true);
             END",
            literal(statement)
        ),
        ["ALTER" | "COMMENT" | "CREATE" | "GRANT" | "REVOKE", ..] => {
            format!("BEGIN EXECUTE {}; END", literal(statement))
        }
        _ => return statement.to_owned(),
    };
    format!("DO {}", literal(&block))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_not_sought_in_names_or_literals() {
        assert!(sets_identity("ALTER TABLE t ALTER n ADD GENERATED BY DEFAULT AS IDENTITY"));
        assert!(!sets_identity(
            "ALTER TABLE \"SET GENERATED \" ADD n text DEFAULT 'ADD GENERATED '"
        ));
    }

    #[test]
    fn only_whole_statements_are_wrapped() {
        assert_eq!(
            isolate_ddl("SELECT 1;ALTER TABLE \"é;\" ADD a$b$ int;END"),
            "SELECT 1;DO 'BEGIN EXECUTE ''ALTER TABLE \"é;\" ADD a$b$ int''; END';END"
        );
        assert_eq!(
            statements("CREATE RULE r AS ON INSERT TO t DO (SELECT 1; SELECT ')')").len(),
            1
        );
        for message in [
            "SELECT 'it''s; DROP TABLE t', $1, $$; DROP TABLE t$$ -- ; DROP TABLE t",
            "CREATE OR REPLACE FUNCTION f() RETURNS void AS $function$ $$; DROP TABLE t $function$",
            "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; SELECT 2; END",
            "CREATE UNIQUE INDEX CONCURRENTLY ON t (é)",
        ] {
            for (end, _) in message.char_indices() {
                assert_eq!(statements(&message[..end]).join(";"), message[..end]);
            }
            assert_eq!(isolate_ddl(message), message);
        }
    }
}
