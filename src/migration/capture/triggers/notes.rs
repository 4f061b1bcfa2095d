//! The notes that the event triggers write, and how to tell them from an application's messages.
//!
//! Each DDL statement writes a **mark**, which is the triggers' token. The token is no secret: a
//! forged mark only makes untorn read the catalog, and any role can cause that with DDL that needs
//! no privilege.
//!
//! Before its mark, each statement writes the **columns** of the tables that it has changed. Most
//! also write the new **definitions** of what they changed. untorn reads rows by the former, and the
//! replica executes the latter, so both are signed. The key is derived from the password verifier of
//! untorn's role. Storing a secret in a table or a sequence instead would make other roles' dumps
//! fail.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use untorn_core::coordinator::RewriteNote;
use untorn_core::timeline::columns::ColumnsNote;

/// Begins the note that a statement has rewritten a table. The table's OID follows, and
/// `rewritten_columns.sql` appends which columns may have changed.
pub const REWRITE_NOTE: &str = "rewrite ";
/// Begins the note that a statement has dropped a column: see
/// [`untorn_core::coordinator::DropNote`].
pub const DROP_NOTE: &str = "dropped ";
/// Begins a [`ColumnsNote`]. A signature and JSON follow, together in Base64.
pub const COLUMNS_NOTE: &str = "columns ";
/// Begins a note with definitions. A signature and JSON follow, together in Base64.
pub(super) const DEFINITIONS_NOTE: &str = "definitions ";
/// The size above which the triggers omit a statement's definitions.
pub(super) const DEFINITIONS_BYTES_MAX: usize = 1 << 20;

/// A token is a UUID.
const TOKEN_BYTES: usize = 36;
const SIGNATURE_BYTES: usize = 32;
/// How many different tokens are kept of one transaction. At most one is genuine.
const TOKENS_MAX: usize = 64;

/// What identifies the notes of one role's triggers.
#[derive(Clone, Default)]
pub struct Signer {
    /// The content of a genuine mark, or `None` if the triggers are missing.
    pub(super) token: Option<String>,
    /// The signing key. Without it, no definitions are accepted.
    pub(super) key: Option<Vec<u8>>,
}

/// The messages of one transaction that may be marks or definitions.
#[derive(Clone, Default)]
pub struct Notes {
    /// How often each token occurs.
    marks: BTreeMap<Bytes, usize>,
    /// The definitions, each still preceded by its signature.
    definitions: Vec<Bytes>,
    bytes: usize,
    /// Whether definitions were discarded, or may belong to a statement that was rolled back.
    is_unreliable: bool,
    rewrites: BTreeSet<RewriteNote>,
}

impl Notes {
    /// Adds a message without verifying it. If its definitions exceed `room` bytes, all of the
    /// transaction's definitions are discarded.
    pub fn add(&mut self, content: &[u8], room: usize) {
        if let Some(signed) = signed_definitions(content) {
            if self.is_unreliable || signed.len() > room {
                return self.discard_definitions();
            }
            self.bytes += signed.len() + size_of::<Bytes>();
            self.definitions.push(signed.into());
        } else if let Some(count) = self.marks.get_mut(content) {
            *count += 1;
        } else if self.marks.len() == TOKENS_MAX {
            // The genuine token may be among those that are no longer counted.
            self.discard_definitions();
        } else if may_be_mark(content) {
            self.marks.insert(Bytes::copy_from_slice(content), 1);
        }
    }

    /// Records a [`REWRITE_NOTE`].
    pub fn add_rewrite(&mut self, note: RewriteNote) {
        self.rewrites.insert(note);
    }

    #[must_use]
    pub fn rewrites(&self) -> &BTreeSet<RewriteNote> {
        &self.rewrites
    }

    /// Drops the transaction's definitions, and ignores any later ones. Marks are still counted.
    pub fn discard_definitions(&mut self) {
        self.definitions = Vec::new();
        self.bytes = 0;
        self.is_unreliable = true;
    }

    /// Whether no message may have been a mark.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.marks.is_empty()
    }

    /// The memory that the definitions take.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Counts the transaction's DDL statements by their marks.
    fn statements(&self, signer: &Signer) -> usize {
        let marks = signer.token.as_ref().and_then(|token| self.marks.get(token.as_bytes()));
        marks.copied().unwrap_or_default()
    }

    /// Whether the transaction has changed the schema.
    #[must_use]
    pub fn has_mark(&self, signer: &Signer) -> bool {
        self.statements(signer) > 0
    }

    /// Whether `signer` finds no mark or rejects a signature. A newer token or key might then
    /// accept more of these notes.
    #[must_use]
    pub fn has_foreign(&self, signer: &Signer) -> bool {
        let is_foreign = |note| signer.verify(note).is_none();
        !self.has_mark(signer) || self.definitions.iter().any(is_foreign)
    }

    /// Returns the correctly signed definitions in order, or `None` unless there is exactly one for
    /// each DDL statement.
    #[must_use]
    pub fn definitions(&self, signer: &Signer) -> Option<Vec<Bytes>> {
        let genuine: Vec<Bytes> =
            self.definitions.iter().filter_map(|note| signer.verify(note)).collect();
        (!self.is_unreliable && genuine.len() == self.statements(signer)).then_some(genuine)
    }
}

/// Whether a message has the form of a mark.
#[must_use]
pub fn may_be_mark(content: &[u8]) -> bool {
    content.len() == TOKEN_BYTES
}

impl Signer {
    /// Parses what follows [`COLUMNS_NOTE`]. Returns `None` unless it is genuine.
    #[must_use]
    pub fn columns(&self, encoded: &[u8]) -> Option<ColumnsNote> {
        ColumnsNote::parse(&self.verify(&STANDARD.decode(encoded).ok()?.into())?)
    }

    /// Returns the note's body, or `None` if its signature cannot be verified.
    fn verify(&self, note: &Bytes) -> Option<Bytes> {
        let (signature, body) = note.split_at_checked(SIGNATURE_BYTES)?;
        let expected = sign(self.key.as_ref()?, body);
        (*signature == expected).then(|| note.slice(SIGNATURE_BYTES..))
    }
}

/// Returns the signature and the body of a note with definitions.
fn signed_definitions(content: &[u8]) -> Option<Vec<u8>> {
    STANDARD.decode(content.strip_prefix(DEFINITIONS_NOTE.as_bytes())?).ok()
}

/// Computes `SHA-256(key || SHA-256(body))`. Both inputs of the outer hash have a fixed length,
/// which prevents length extension attacks.
fn sign(key: &[u8], body: &[u8]) -> [u8; SIGNATURE_BYTES] {
    Sha256::new().chain_update(key).chain_update(Sha256::digest(body)).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "3f2b8c1e-9d4a-4b6f-8a7c-5e1d2c3b4a59";

    fn signer() -> Signer {
        Signer { token: Some(TOKEN.to_owned()), key: Some(b"key".to_vec()) }
    }

    fn signed(key: &[u8], body: &str) -> Vec<u8> {
        let signed = [&sign(key, body.as_bytes()), body.as_bytes()].concat();
        format!("{DEFINITIONS_NOTE}{}", STANDARD.encode(signed)).into_bytes()
    }

    fn notes(messages: &[&[u8]], room: usize) -> Notes {
        let mut notes = Notes::default();
        messages.iter().for_each(|message| notes.add(message, room));
        notes
    }

    #[test]
    fn definitions_count_only_if_every_statement_has_genuine_ones() {
        let mark = TOKEN.as_bytes();
        let first = signed(b"key", "a");
        let second = signed(b"key", "b");
        let forged = signed(b"guess", "c");
        let definitions = |messages: &[&[u8]]| notes(messages, 100).definitions(&signer());
        let both = Some(vec![Bytes::from("a"), Bytes::from("b")]);
        assert_eq!(definitions(&[mark, &first, mark, &second]), both);
        assert_eq!(
            definitions(&[mark, &first, &forged, b"definitions ", b"?", mark, &second]),
            both
        );
        assert_eq!(definitions(&[mark, &first, mark]), None);
        assert_eq!(definitions(&[mark, &forged]), None);
        assert_eq!(notes(&[mark, &first], 10).definitions(&signer()), None);
        let keyless = Signer { key: None, ..signer() };
        assert_eq!(notes(&[mark, &first], 100).definitions(&keyless), None);
    }

    #[test]
    fn other_tokens_and_keys_are_noticed() {
        let other = notes(&[&[b'x'; TOKEN_BYTES]], 100);
        assert!(!other.has_mark(&signer()) && other.has_foreign(&signer()));
        assert!(notes(&[TOKEN.as_bytes(), &signed(b"new", "a")], 100).has_foreign(&signer()));
        assert!(!notes(&[TOKEN.as_bytes(), &signed(b"key", "a")], 100).has_foreign(&signer()));
    }
}
