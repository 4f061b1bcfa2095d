//! `json`, which stays as it is written, and `jsonb`.

use super::{Misfit, decimal};
use crate::limits::JSONB_DEPTH_MAX;
use serde_json::value::RawValue;
use std::collections::BTreeMap;

/// The outermost level of a document.
pub enum Json<'a> {
    Object(BTreeMap<String, &'a RawValue>),
    Array(Vec<&'a RawValue>),
    String(String),
    /// A number, `true`, `false` or `null`.
    Plain(&'a str),
}

impl<'a> Json<'a> {
    pub fn read(text: &'a str) -> serde_json::Result<Self> {
        match text.trim_ascii_start().bytes().next() {
            Some(b'{') => serde_json::from_str(text).map(Self::Object),
            Some(b'[') => serde_json::from_str(text).map(Self::Array),
            Some(b'"') => serde_json::from_str(text).map(Self::String),
            _ => serde_json::from_str(text).map(|raw: &RawValue| Self::Plain(raw.get())),
        }
    }
}

#[must_use]
pub fn string(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

/// As `jsonb` prints a document, in about `most` bytes: keys stand once, the shorter ones first, and numbers are `numeric`. With
/// `trims`, documents that are equal have the same text.
pub fn canonical(text: &str, trims: bool, most: usize) -> Result<String, Misfit> {
    let mut printer = Printer { out: String::with_capacity(text.len()), trims, most };
    printer.print(text, 0).map(|()| printer.out)
}

struct Printer {
    out: String,
    trims: bool,
    most: usize,
}

impl Printer {
    fn print(&mut self, text: &str, depth: usize) -> Result<(), Misfit> {
        // A few bytes of exponents make a great many digits.
        if depth > JSONB_DEPTH_MAX || self.out.len() > self.most {
            return Err(Misfit::Length);
        }
        match Json::read(text).map_err(|_| Misfit::Syntax)? {
            Json::Object(members) => {
                let mut members: Vec<_> = members.into_iter().map(|(name, raw)| (Some(name), raw)).collect();
                members.sort_by_key(|(name, _)| name.as_ref().map(String::len));
                self.members(['{', '}'], members, depth)?;
            }
            Json::Array(elements) => self.members(['[', ']'], elements.into_iter().map(|raw| (None, raw)), depth)?,
            Json::String(text) => self.string(&text)?,
            Json::Plain(word @ ("true" | "false" | "null")) => self.out.push_str(word),
            Json::Plain(number) => self.out.push_str(&decimal::canonical(number, None, self.trims)?),
        }
        Ok(())
    }

    fn members<'a>(
        &mut self,
        [open, close]: [char; 2],
        members: impl IntoIterator<Item = (Option<String>, &'a RawValue)>,
        depth: usize,
    ) -> Result<(), Misfit> {
        self.out.push(open);
        for (place, (name, raw)) in members.into_iter().enumerate() {
            self.out.push_str(if place == 0 { "" } else { ", " });
            if let Some(name) = name {
                self.string(&name)?;
                self.out.push_str(": ");
            }
            self.print(raw.get(), depth + 1)?;
        }
        self.out.push(close);
        Ok(())
    }

    fn string(&mut self, text: &str) -> Result<(), Misfit> {
        self.out.push_str(&string(Some(text).filter(|text| !text.contains('\0')).ok_or(Misfit::ZeroByte)?));
        Ok(())
    }
}
