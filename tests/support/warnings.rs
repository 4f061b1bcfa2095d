//! Finds the warnings and errors in what untorn prints, because a healthy run must have none.

use regex::Regex;
use std::sync::LazyLock;

/// This warning is true of every test server.
const NO_FSYNC: &str = "fsync is off";

/// Matches a line of the text log, of the JSON log, or of a command's output.
static WARNING: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r#"^\S+ +(WARN|ERROR) |"level":"(WARN|ERROR)"|^\s*(warning|error):"#).unwrap()
});

/// Returns the warnings and errors in `text` that contain none of the `expected` phrases.
pub fn unexpected<'a>(text: &'a str, expected: &[String]) -> Vec<&'a str> {
    let is_expected =
        |line: &str| line.contains(NO_FSYNC) || expected.iter().any(|phrase| line.contains(phrase));
    text.lines().filter(|line| WARNING.is_match(line) && !is_expected(line)).collect()
}
