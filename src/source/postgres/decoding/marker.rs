//! Parses the markers that an application writes with `pg_logical_emit_message(true, 'untorn.part',
//! '{"id": "t-42", "part": 1, "of": 2}')`.
//!
//! A marker declares an ordinary transaction to be one part of a larger one, whose parts become
//! visible together (rule "markers"). An invalid marker is passed on as `Marker::Unreadable`.

use crate::limits::{MARKER_ID_BYTES_MAX, MARKER_PARTS_MAX};
use serde::Deserialize;
use serde_json::Value;
use std::borrow::Cow;
use untorn_core::record::Marker;

/// How many characters of an invalid marker its error quotes.
const QUOTED_CHARS_MAX: usize = 80;

/// A marker's JSON. Other keys belong to the application and are ignored.
#[derive(Deserialize)]
struct MarkerJson {
    id: Value,
    part: Value,
    of: Value,
}

/// Returns the marker in a logical message, or `None` if the message has another prefix.
pub(super) fn marker(prefix: &str, content: &[u8]) -> Option<Marker> {
    if !prefix.eq_ignore_ascii_case("untorn.part") {
        return None;
    }
    // The server sends bytes in its own encoding. Decoding them as Latin-1 keeps distinct IDs
    // distinct.
    let latin1 = |_| content.iter().copied().map(char::from).collect();
    let text: Cow<'_, str> = std::str::from_utf8(content).map_or_else(latin1, Cow::Borrowed);
    Some(parse(&text).unwrap_or_else(|why| {
        let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        Marker::Unreadable(format!("the marker {quoted:?} {why}"))
    }))
}

/// Why a marker is unreadable. Each message continues a sentence that quotes the marker.
#[derive(Debug, thiserror::Error)]
enum InvalidMarker {
    #[error(r#"is not of the form {{"id": "t-42", "part": 1, "of": 2}}"#)]
    Form,
    #[error("needs an \"id\" of 1 to {MARKER_ID_BYTES_MAX} bytes, or a 64-bit integer")]
    Id,
    #[error("needs a \"part\" and an \"of\" from 1 to {MARKER_PARTS_MAX}")]
    Counts,
}

fn parse(text: &str) -> Result<Marker, InvalidMarker> {
    let json: MarkerJson = serde_json::from_str(text).map_err(|_| InvalidMarker::Form)?;
    let id = match json.id {
        Value::String(id) if (1..=MARKER_ID_BYTES_MAX).contains(&id.len()) => id,
        Value::Number(id) if !id.is_f64() => id.to_string(),
        _ => return Err(InvalidMarker::Id),
    };
    // Part numbers that start at 0 are accepted, because they are still distinct.
    match (count(&json.part), count(&json.of)) {
        (Some(number), Some(of @ 1..)) => Ok(Marker::Part { id, number, of }),
        _ => Err(InvalidMarker::Counts),
    }
}

/// Reads a part's number or the number of parts, from a JSON number or string.
fn count(value: &Value) -> Option<u32> {
    let count = value.as_u64().or_else(|| value.as_str()?.trim().parse().ok())?;
    u32::try_from(count).ok().filter(|count| *count <= MARKER_PARTS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markers_are_read_as_applications_write_them() {
        for (content, id) in [
            (&br#"{"id": "t-42", "part": 1, "of": 2}"#[..], "t-42"),
            (br#" {"of":"2","by":{"who":[]},"part":"1","id":42}"#, "42"),
            (b"{\"id\" : \"caf\xe9\", \"part\" : 1, \"of\" : 2}", "café"),
        ] {
            assert_eq!(
                marker("Untorn.Part", content),
                Some(Marker::Part { id: id.into(), number: 1, of: 2 })
            );
        }
        assert_eq!(marker("outbox", b"{}"), None);
    }

    #[test]
    fn an_invalid_marker_reports_the_reason() {
        for (content, why) in [
            ("t-42 1/2", "is not of the form"),
            (r#"{"id": "a", "part": 1}"#, "is not of the form"),
            (r#"{"id": null, "part": 1, "of": 2}"#, "needs an \"id\""),
            (r#"{"id": 123456789012345678901234567890, "part": 1, "of": 2}"#, "needs an \"id\""),
            (r#"{"id": "a", "part": -1, "of": 2}"#, "from 1 to 1024"),
            (r#"{"id": "a", "part": 1, "of": 0}"#, "from 1 to 1024"),
            (r#"{"id": "a", "part": 1, "of": 1025}"#, "from 1 to 1024"),
        ] {
            let read = marker("untorn.part", content.as_bytes());
            assert!(
                matches!(&read, Some(Marker::Unreadable(message)) if message.contains(why)),
                "{read:?}"
            );
        }
    }
}
