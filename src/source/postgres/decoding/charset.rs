//! Handles text with bytes that map to no character. A database with a single-byte encoding such as
//! WIN1252 accepts any byte, but the server refuses to convert undefined ones to UTF-8. A stream or
//! copy then fails at the same point on every attempt.
//!
//! After the first such error, text is therefore read in the database's encoding and converted to
//! UTF-8 here. The conversion matches the server's, except that an undefined byte becomes the
//! control character with the same code, as in browsers.

use crate::postgres::error::SourceFailure;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use tokio_postgres::error::SqlState;
use untorn_api::source::SourceError;
use untorn_pg_client::{Failure, Sql, Target, literal};

/// The SQLSTATE class of errors in a value.
const DATA_EXCEPTION_CLASS: &str = "22";

/// The character for each byte from 128 up.
#[derive(Clone, Debug)]
pub struct Charset(Vec<String>);

/// Whether the server failed because a character has no equivalent in UTF-8.
#[must_use]
pub fn is_unencodable(failure: &Failure) -> bool {
    failure.code == SqlState::UNTRANSLATABLE_CHARACTER.code()
}

/// The remedy for text that neither the server nor this module can convert to UTF-8.
pub const ENCODING_REMEDY: &str = "a value in this database contains a character with no UTF-8 \
    equivalent: correct that row, or exclude its table";

impl Charset {
    /// Loads the server's character set. Returns `None` unless text is to be read unconverted and
    /// the encoding is single-byte.
    pub async fn load(target: &Target, sql: &mut Sql) -> Result<Option<Self>, SourceError> {
        if !target.reads_raw_text() {
            return Ok(None);
        }
        let to_error = |failure: Failure| failure.to_source_error(&target.label());
        let query = "SELECT CASE pg_catalog.pg_encoding_max_length(d.encoding)
                WHEN 1 THEN pg_catalog.pg_encoding_to_char(d.encoding) END
            FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database()";
        let Some(encoding) = sql.text(query).await.map_err(to_error)? else { return Ok(None) };

        // Have the server convert each non-ASCII byte, so that the mapping matches its own.
        let mut characters = Vec::with_capacity(128);
        for byte in 128..=u8::MAX {
            let query =
                format!("SELECT pg_catalog.convert_from('\\x{byte:02x}', {})", literal(&encoding));
            characters.push(match sql.text(&query).await {
                Ok(character) => character.unwrap_or_default(),
                // The byte is undefined in this encoding.
                Err(failure) if failure.code.starts_with(DATA_EXCEPTION_CLASS) => {
                    char::from(byte).to_string()
                }
                Err(failure) => return Err(to_error(failure)),
            });
        }
        Ok(Some(Self(characters)))
    }

    /// Converts text to UTF-8.
    #[must_use]
    pub fn convert_text(&self, stored: Bytes) -> Bytes {
        if stored.is_ascii() {
            return stored;
        }
        let mut text = BytesMut::with_capacity(stored.len() * 2);
        for byte in stored {
            // For an ASCII byte, the index wraps around and is out of range.
            match self.0.get(usize::from(byte).wrapping_sub(128)) {
                Some(character) => text.put_slice(character.as_bytes()),
                None => text.put_u8(byte),
            }
        }
        text.freeze()
    }

    /// Converts the text in a pgoutput message to UTF-8. Other or malformed messages are returned
    /// unchanged. Within a streamed block (`in_block`), a message also carries the XID of its
    /// subtransaction.
    #[must_use]
    pub fn convert_message(&self, message: Bytes, in_block: bool) -> Bytes {
        if message.is_ascii() {
            return message;
        }
        self.try_convert_message(message.clone(), in_block).unwrap_or(message)
    }

    /// Returns `None` if the message is malformed, or of a kind that is not converted.
    fn try_convert_message(&self, mut from: Bytes, in_block: bool) -> Option<Bytes> {
        let mut out = BytesMut::with_capacity(from.len() * 2);
        let kind = *from.first()?;
        // The header has the message's type, within a block an XID, and an OID.
        let header_bytes = if in_block { 1 + 4 + 4 } else { 1 + 4 };
        copy_bytes(&mut from, &mut out, header_bytes)?;
        match kind {
            b'R' | b'Y' => {
                // A relation or type has its schema's name, and then its own.
                self.convert_name(&mut from, &mut out)?;
                self.convert_name(&mut from, &mut out)?;
                if kind == b'R' {
                    self.convert_columns(&mut from, &mut out)?;
                }
            }
            // An insert or a delete has one row. An update may have both the old and the new row.
            b'I' | b'U' | b'D' => {
                while from.has_remaining() {
                    self.convert_tuple(&mut from, &mut out)?;
                }
            }
            _ => return None,
        }
        Some(out.freeze())
    }

    /// Converts the rest of a RELATION message: its replica identity and its columns.
    fn convert_columns(&self, from: &mut Bytes, out: &mut BytesMut) -> Option<()> {
        copy_bytes(from, out, 1)?;
        let columns = from.try_get_u16().ok()?;
        out.put_u16(columns);
        for _ in 0..columns {
            // A column has flags, a name, and its type's OID and modifier.
            copy_bytes(from, out, 1)?;
            self.convert_name(from, out)?;
            copy_bytes(from, out, 4 + 4)?;
        }
        Some(())
    }

    /// Converts one row of a change, which begins with a byte that says whether it is old or new.
    fn convert_tuple(&self, from: &mut Bytes, out: &mut BytesMut) -> Option<()> {
        copy_bytes(from, out, 1)?;
        let columns = from.try_get_u16().ok()?;
        out.put_u16(columns);
        for _ in 0..columns {
            let format = from.try_get_u8().ok()?;
            out.put_u8(format);
            // A NULL or an unchanged value has no data.
            if format != b't' {
                continue;
            }

            let length = from.try_get_u32().ok()? as usize;
            if length > from.len() {
                return None;
            }
            let text = self.convert_text(from.split_to(length));
            out.put_u32(u32::try_from(text.len()).ok()?);
            out.put_slice(&text);
        }
        Some(())
    }

    /// Converts a string that ends with a zero byte.
    fn convert_name(&self, from: &mut Bytes, out: &mut BytesMut) -> Option<()> {
        let end = from.iter().position(|byte| *byte == 0)?;
        out.put_slice(&self.convert_text(from.split_to(end)));
        copy_bytes(from, out, 1)
    }
}

/// Copies bytes unchanged.
fn copy_bytes(from: &mut Bytes, out: &mut BytesMut, count: usize) -> Option<()> {
    out.put_slice(from.get(..count)?);
    from.advance(count);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn charset() -> Charset {
        Charset(
            (128..=u8::MAX)
                .map(|byte| if byte == 0x80 { "€".into() } else { char::from(byte).to_string() })
                .collect(),
        )
    }

    #[test]
    fn an_undefined_byte_becomes_a_control_character() {
        assert_eq!(
            charset().convert_text(Bytes::from_static(b"a\x80\x81\xe4")),
            "a€\u{81}ä".as_bytes()
        );
    }

    #[test]
    fn messages_are_converted_to_utf8() {
        let row = |text: &[u8]| {
            let tuple = |kind: u8| {
                [&[kind, 0, 3, b'n', b't', 0, 0, 0, text.len() as u8], text, b"u"].concat()
            };
            [b"U\0\0\0\x07".to_vec(), tuple(b'O'), tuple(b'N')].concat()
        };
        assert_eq!(charset().convert_message(row(b"\x80\xe4").into(), false), row("€ä".as_bytes()));
        let relation = |name: &[u8]| {
            [
                &b"R\0\0\0\x09\0\0\0\x07shop\0"[..],
                name,
                b"\0d\0\x01\x01",
                name,
                b"\0\0\0\0\x19\xff\xff\xff\xff",
            ]
            .concat()
        };
        assert_eq!(
            charset().convert_message(relation(b"Stra\xdfe").into(), true),
            relation("Straße".as_bytes())
        );
        for malformed in [
            Bytes::from_static(b"I\0\0\0\xff"),
            Bytes::from_static(b"I\0\0\0\x07N\0\x01t\0\0\0\xff\x80"),
            "Mä".into(),
        ] {
            assert_eq!(charset().convert_message(malformed.clone(), false), malformed);
        }
    }
}
