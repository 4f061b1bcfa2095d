//! Parses the text format of `COPY … TO STDOUT` into rows of text values, in any encoding.
//!
//! Each row is a line, tabs separate its fields, and `\N` stands for NULL. Callers pass the
//! received data to `lines`, and each line to `cells`.

use bytes::{Bytes, BytesMut};
use untorn_core::record::Cell;

/// The header of the binary format: the signature, no flags and no extension.
pub const BINARY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
/// The trailer of the binary format, which takes the place of a row's column count.
pub const BINARY_TRAILER: &[u8] = &[0xff, 0xff];

/// Splits `COPY` data into complete lines without their terminators, and leaves an incomplete last
/// line in `partial`. Newlines within values are escaped in this format.
pub fn lines(partial: &mut BytesMut, mut fragment: Bytes) -> Vec<Bytes> {
    // The server usually sends one row in each message.
    let mut lines = Vec::with_capacity(1);
    while let Some(end) = memchr::memchr(b'\n', &fragment) {
        let line = fragment.split_to(end + 1);
        // A line that lies within one fragment is not copied.
        if partial.is_empty() {
            lines.push(line.slice(..end));
        } else {
            partial.extend_from_slice(&line[..end]);
            lines.push(partial.split().freeze());
        }
    }
    partial.extend_from_slice(&fragment);
    lines
}

/// A field ends with a single backslash.
#[derive(Debug, thiserror::Error)]
#[error("a line ends within an escape sequence")]
pub struct IncompleteEscape;

/// Splits a line of `COPY` text into its cells. `columns` only sizes the result, so the caller must
/// check the number of cells.
///
/// # Errors
/// A field ends within an escape sequence.
pub fn cells(line: &Bytes, columns: usize) -> Result<Vec<Cell>, IncompleteEscape> {
    let mut cells = Vec::with_capacity(columns);
    let mut from = 0;
    for end in memchr::memchr_iter(b'\t', line).chain([line.len()]) {
        let field = line.slice(from..end);
        from = end + 1;
        cells.push(match &field[..] {
            b"\\N" => Cell::Null,
            text if memchr::memchr(b'\\', text).is_some() => Cell::Text(unescape(text)?),
            _ => Cell::Text(field),
        });
    }
    Ok(cells)
}

/// Decodes backslash escapes. Octal and hexadecimal escapes are not handled, because `COPY TO`
/// never writes them.
fn unescape(text: &[u8]) -> Result<Bytes, IncompleteEscape> {
    let mut out = Vec::with_capacity(text.len());
    let mut bytes = text.iter();
    while let Some(&byte) = bytes.next() {
        if byte != b'\\' {
            out.push(byte);
            continue;
        }
        out.push(match bytes.next() {
            Some(b'b') => 8,
            Some(b'f') => 12,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'v') => 11,
            Some(&other) => other,
            None => return Err(IncompleteEscape),
        });
    }
    Ok(out.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<Option<String>> {
        let text = |cell: Cell| match cell {
            Cell::Text(text) => Some(String::from_utf8(text.to_vec()).unwrap()),
            _ => None,
        };
        cells(&Bytes::copy_from_slice(line.as_bytes()), 1).unwrap().into_iter().map(text).collect()
    }

    #[test]
    fn null_empty_and_escapes_are_distinguished() {
        assert_eq!(
            texts("1\t\\N\t\t\\\\N"),
            [Some("1".into()), None, Some(String::new()), Some("\\N".into())]
        );
        assert_eq!(
            texts("a\\tb\\nc\\\\d\\b\\f\\r\\v"),
            [Some("a\tb\nc\\d\u{8}\u{c}\r\u{b}".into())]
        );
        assert_eq!(texts(""), [Some(String::new())]);
        assert!(cells(&Bytes::from_static(b"a\\"), 1).unwrap_err().to_string().contains("escape"));
    }

    #[test]
    fn lines_may_be_split_anywhere() {
        let mut partial = BytesMut::new();
        let mut all = Vec::new();
        for fragment in ["on", "e\ntw", "o\n\nthree\nfo", "ur\n"] {
            all.extend(lines(&mut partial, Bytes::from_static(fragment.as_bytes())));
        }
        assert_eq!(all, ["one", "two", "", "three", "four"]);
        assert!(partial.is_empty());
    }
}
