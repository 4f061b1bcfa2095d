//! Texts with bytes that stand for no character. A database of one byte a character (WIN1252, say) takes any byte, and the server
//! refuses to say those as UTF-8 that its encoding gives no meaning: there a stream ends with an error, at every attempt, and so
//! does a copy.
//!
//! So from the first such error on, texts come as they are stored, and are put into UTF-8 here: as the server does it, and a byte
//! without a meaning as the control character of its number, as browsers do.

use crate::postgres::{Failure, Sql, Target, literal};
use crate::source::SourceError;
use bytes::{Buf, BufMut, Bytes, BytesMut};

/// What each byte from 128 on stands for.
#[derive(Clone, Debug)]
pub struct Charset(Vec<String>);

/// Whether a server gave up because UTF-8 lacks a character.
#[must_use]
pub fn is_unencodable(failure: &Failure) -> bool {
    failure.code == "22P05"
}

/// What is to be done where a text cannot be said in UTF-8 and is not put into it here.
pub const ENCODING_REMEDY: &str =
    "a text of this database has a character that UTF-8 lacks: correct that row, or leave its table out";

impl Charset {
    /// The server's, where texts are to come as they are stored.
    ///
    /// # Errors
    /// What the server said, or that it has more than one byte a character.
    pub async fn of(target: &Target, sql: &mut Sql) -> Result<Option<Self>, SourceError> {
        if !target.is_read_raw() {
            return Ok(None);
        }
        let at = |failure: Failure| failure.at(&target.label());
        let encoding = "SELECT CASE pg_catalog.pg_encoding_max_length(d.encoding) WHEN 1 THEN pg_catalog.pg_encoding_to_char(d.encoding) END
             FROM pg_catalog.pg_database d WHERE d.datname = pg_catalog.current_database()";
        let Some(encoding) = sql.text(encoding).await.map_err(at)? else { return Ok(None) };
        let mut characters = Vec::with_capacity(128);
        for byte in 128..=u8::MAX {
            let question = format!("SELECT pg_catalog.convert_from('\\x{byte:02x}', {})", literal(&encoding));
            characters.push(match sql.text(&question).await {
                Ok(character) => character.unwrap_or_default(),
                Err(failure) if failure.code.starts_with("22") => char::from(byte).to_string(),
                Err(failure) => return Err(at(failure)),
            });
        }
        Ok(Some(Self(characters)))
    }

    /// A text in UTF-8.
    #[must_use]
    pub fn text(&self, stored: Bytes) -> Bytes {
        if stored.is_ascii() {
            return stored;
        }
        let mut text = BytesMut::with_capacity(stored.len() * 2);
        for byte in stored {
            match self.0.get(usize::from(byte).wrapping_sub(128)) {
                Some(character) => text.put_slice(character.as_bytes()),
                None => text.put_u8(byte),
            }
        }
        text.freeze()
    }

    /// A message of pgoutput with its texts in UTF-8; as it is where it is no such message. Within a streamed block it carries the
    /// number of its sub-transaction.
    #[must_use]
    pub fn message(&self, message: Bytes, in_block: bool) -> Bytes {
        if message.is_ascii() {
            return message;
        }
        self.retold(message.clone(), in_block).unwrap_or(message)
    }

    fn retold(&self, mut from: Bytes, in_block: bool) -> Option<Bytes> {
        let mut out = BytesMut::with_capacity(from.len() * 2);
        let kind = *from.first()?;
        let head = if in_block { 9 } else { 5 };
        match kind {
            b'R' | b'Y' => {
                take(&mut from, &mut out, head)?;
                self.name(&mut from, &mut out)?;
                self.name(&mut from, &mut out)?;
                if kind == b'R' {
                    let columns = from.get(1..3)?.try_into().map(u16::from_be_bytes).ok()?;
                    take(&mut from, &mut out, 3)?;
                    for _ in 0..columns {
                        take(&mut from, &mut out, 1)?;
                        self.name(&mut from, &mut out)?;
                        take(&mut from, &mut out, 8)?;
                    }
                }
            }
            b'I' | b'U' | b'D' => {
                take(&mut from, &mut out, head)?;
                while from.has_remaining() {
                    let columns = from.get(1..3)?.try_into().map(u16::from_be_bytes).ok()?;
                    take(&mut from, &mut out, 3)?;
                    for _ in 0..columns {
                        let is_text = *from.first()? == b't';
                        take(&mut from, &mut out, 1)?;
                        if is_text {
                            let length = from.get(..4)?.try_into().map(u32::from_be_bytes).ok()? as usize;
                            let stored = from.get(4..length.checked_add(4)?).map(|text| from.slice_ref(text))?;
                            from.advance(4 + length);
                            let text = self.text(stored);
                            out.put_u32(u32::try_from(text.len()).ok()?);
                            out.put_slice(&text);
                        }
                    }
                }
            }
            _ => return None,
        }
        Some(out.freeze())
    }

    fn name(&self, from: &mut Bytes, out: &mut BytesMut) -> Option<()> {
        let end = from.iter().position(|byte| *byte == 0)?;
        out.put_slice(&self.text(from.split_to(end)));
        take(from, out, 1)
    }
}

/// Takes bytes over as they are.
fn take(from: &mut Bytes, out: &mut BytesMut, count: usize) -> Option<()> {
    out.put_slice(from.get(..count)?);
    from.advance(count);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn charset() -> Charset {
        Charset(
            (128..=u8::MAX).map(|byte| if byte == 0x80 { "€".into() } else { char::from(byte).to_string() }).collect(),
        )
    }

    #[test]
    fn a_byte_without_a_meaning_is_a_control_character() {
        assert_eq!(charset().text(Bytes::from_static(b"a\x80\x81\xe4")), "a€\u{81}ä".as_bytes());
    }

    #[test]
    fn messages_are_told_again_in_utf8() {
        let row = |text: &[u8]| {
            let tuple = |kind: u8| [&[kind, 0, 3, b'n', b't', 0, 0, 0, text.len() as u8], text, b"u"].concat();
            [b"U\0\0\0\x07".to_vec(), tuple(b'O'), tuple(b'N')].concat()
        };
        assert_eq!(charset().message(row(b"\x80\xe4").into(), false), row("€ä".as_bytes()));
        let relation = |name: &[u8]| {
            [&b"R\0\0\0\x09\0\0\0\x07shop\0"[..], name, b"\0d\0\x01\x01", name, b"\0\0\0\0\x19\xff\xff\xff\xff"]
                .concat()
        };
        assert_eq!(charset().message(relation(b"Stra\xdfe").into(), true), relation("Straße".as_bytes()));
        for cut in
            [Bytes::from_static(b"I\0\0\0\xff"), Bytes::from_static(b"I\0\0\0\x07N\0\x01t\0\0\0\xff\x80"), "Mä".into()]
        {
            assert_eq!(charset().message(cut.clone(), false), cut);
        }
    }
}
