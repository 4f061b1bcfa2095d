//! Describes the keys for users: the manual's table, the sample, and the console's defaults.

use super::{Key, Shape, TOP_LEVEL, TextKind, all, join};

const SAMPLE_HEADER: &str = "\
# Sample untorn configuration with every key. To set one, remove the # before it and its section.
# The environment overrides this file: UNTORN__SOURCE__SERVERS__0__URL=postgres://…
# Validate with: untorn check --config FILE
";

/// What the sample does not comment out. It is a valid configuration.
const SET_IN_SAMPLE: &[&str] = &[
    "data_dir",
    "source",
    "source.kind",
    "source.servers",
    "source.servers.name",
    "source.servers.url",
    "source.servers.publication",
    "source.servers.slot",
    "replica",
    "log",
    "admin",
    "metrics",
    "tracing",
];

/// Returns all keys as a Markdown table.
#[must_use]
pub fn markdown() -> String {
    let mut table = "| key | type | default | description | requires |\n".to_owned();
    table += "|---|---|---|---|---|\n";
    for (path, key) in all() {
        let kind = type_name(&key.shape);
        let default = default_text(key).unwrap_or_default();
        let description = key.description.concat();
        let description = description.trim();
        let conditions = conditions(key);
        table += &format!("| `{path}` | {kind} | {default} | {description} | {conditions} |\n");
    }
    table
}

/// Returns the text of the sample configuration.
#[must_use]
pub fn sample() -> String {
    SAMPLE_HEADER.to_owned() + &sample_section("", &TOP_LEVEL)
}

/// Returns the keys of a daemon that have one value and a default, each with that default.
#[must_use]
pub fn defaults() -> Vec<(String, String)> {
    let mut defaults = Vec::new();
    for (path, key) in all() {
        let is_daemon_key = !path.contains("[]") && !path.starts_with("tablet.");
        if is_daemon_key
            && let Some(default) = default_text(key)
            && !default.starts_with("required")
        {
            defaults.push((path, default.replace('`', "")));
        }
    }
    defaults
}

fn sample_section(section: &str, keys: &[Key]) -> String {
    // In TOML, a section's own keys must precede the headers of the sections in it.
    let (values, sections): (Vec<&Key>, Vec<&Key>) =
        keys.iter().partition(|key| key.children().is_empty());
    let mut text = String::new();
    for key in values.into_iter().chain(sections) {
        let path = join(section, key.name);
        let line = match key.shape {
            Shape::Section(_) => format!("[{path}]"),
            Shape::Entries(_) => format!("[[{path}]]"),
            _ => key.assignment(),
        };
        let prefix = if SET_IN_SAMPLE.contains(&path.as_str()) { "" } else { "#" };
        text += &format!("\n{}{prefix}{line}\n", sample_comment(key));
        text += &sample_section(&path, key.children());
    }
    text
}

fn sample_comment(key: &Key) -> String {
    let mut lines = Vec::from_iter(key.description.iter().map(|line| without_link(line.trim())));
    if let Shape::Text(format) = &key.shape
        && let TextKind::Word(_) = format.kind
    {
        lines.push(format!("Values: {}", type_name(&key.shape)));
    }
    if let Some(default) = key.otherwise {
        lines.push(format!("Default: {default}"));
    }
    if !key.conditions.is_empty() {
        lines.push(format!("Requires {}", conditions(key)));
    }
    lines.iter().map(|line| format!("# {}\n", line.replace('`', ""))).collect()
}

/// Replaces a line's Markdown link by its text.
fn without_link(line: &str) -> String {
    let Some((before, target)) = line.split_once("](") else { return line.to_owned() };
    let after = target.split_once(')').map_or("", |(_, after)| after);
    before.replacen('[', "", 1) + after
}

fn type_name(shape: &Shape) -> String {
    match shape {
        Shape::Integer(range) => format!("{} to {}", range.start(), range.end()),
        Shape::Text(format) => match &format.kind {
            TextKind::Plain => shape.name().to_owned(),
            TextKind::Path => "a path".to_owned(),
            TextKind::Size => "a size".to_owned(),
            TextKind::Duration => "a duration".to_owned(),
            TextKind::Word(words) => format!("`{}`", words.join("`, `")),
        },
        _ => shape.name().to_owned(),
    }
}

/// Says what applies without the key. Returns `None` for a section.
fn default_text(key: &Key) -> Option<&str> {
    if key.is_required {
        return Some("required");
    }
    let is_value = key.children().is_empty();
    is_value.then(|| key.otherwise.or(key.default.as_deref()).unwrap_or("none"))
}

fn conditions(key: &Key) -> String {
    Vec::from_iter(key.conditions.iter().map(|condition| condition.text)).join("; ")
}
