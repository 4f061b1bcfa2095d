//! The Rust types that keys can have, and how each is read from its TOML value.

use super::{Format, Shape, TextKind};
use crate::config::value;
use serde::de::Error;
use serde::{Deserialize, Deserializer};
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;
use untorn_core::naming::columns::ColumnPattern;
use untorn_core::naming::parse_move;
use untorn_source::postgres::{Pattern, Rename};

/// The type of a field in a section.
pub(in crate::config) trait FieldType: Sized {
    fn shape() -> Shape;

    fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Self, D::Error>;

    /// Formats a default as users would write it. Returns `None` if it stands for no value.
    fn as_default(&self) -> Option<String> {
        None
    }
}

/// A type that is written as a string.
pub(in crate::config) trait Text: Sized {
    fn kind() -> TextKind {
        TextKind::Plain
    }

    fn parse(text: &str) -> Result<Self, Invalid>;

    /// See [`FieldType::as_default`].
    fn format(&self) -> Option<String> {
        None
    }
}

/// A type that is written as one of a few words.
pub trait Word: Copy + PartialEq + 'static {
    const WORDS: &'static [(&'static str, Self)];
    /// It follows "is not a".
    const NOUN: &'static str = "valid value";

    /// Returns the word for this value.
    fn word(self) -> &'static str {
        Self::WORDS.iter().find(|(_, choice)| *choice == self).map_or("", |(word, _)| word)
    }
}

/// Why a value is rejected, and what to write instead.
#[derive(Debug, thiserror::Error)]
#[error("{what}; {remedy}")]
pub(in crate::config) struct Invalid {
    pub what: String,
    pub remedy: String,
}

impl Invalid {
    /// The message repeats the text, so this is not for a URL, which may contain a password.
    fn new(text: &str, what: impl Display, remedy: &str) -> Self {
        Self { what: format!("{text:?} {what}"), remedy: remedy.to_owned() }
    }
}

/// An integer within a range.
#[derive(Clone, Copy)]
pub struct Count<const MIN: usize, const MAX: usize>(pub usize);

/// A number of bytes.
#[derive(Clone, Copy)]
pub struct Size(pub u64);

/// A pattern of table names.
pub struct TablePattern {
    /// How it is written, which `untorn init` compares with its options.
    pub text: String,
    pub pattern: Pattern,
}

impl FieldType for bool {
    fn shape() -> Shape {
        Shape::Flag
    }

    fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        Self::deserialize(value)
    }

    fn as_default(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl<const MIN: usize, const MAX: usize> FieldType for Count<MIN, MAX> {
    fn shape() -> Shape {
        Shape::Integer(MIN..=MAX)
    }

    fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        usize::deserialize(value).map(Self)
    }

    fn as_default(&self) -> Option<String> {
        Some(self.0.to_string())
    }
}

impl<T: FieldType> FieldType for Option<T> {
    fn shape() -> Shape {
        T::shape()
    }

    fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        T::read(value).map(Some)
    }
}

fn format_of<T: Text>() -> Format {
    Format { kind: T::kind(), check: |text| T::parse(text).map(drop) }
}

impl<T: Text> FieldType for T {
    fn shape() -> Shape {
        Shape::Text(format_of::<T>())
    }

    fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        T::parse(&String::deserialize(value)?).map_err(D::Error::custom)
    }

    fn as_default(&self) -> Option<String> {
        self.format()
    }
}

impl<T: Text> FieldType for Vec<T> {
    fn shape() -> Shape {
        Shape::List(format_of::<T>())
    }

    fn read<'de, D: Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
        let texts = Vec::<String>::deserialize(value)?;
        texts.iter().map(|text| T::parse(text).map_err(D::Error::custom)).collect()
    }
}

impl<T: Word> Text for T {
    fn kind() -> TextKind {
        TextKind::Word(T::WORDS.iter().map(|(word, _)| *word).collect())
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        if let Some((_, choice)) = T::WORDS.iter().find(|(word, _)| *word == text) {
            return Ok(*choice);
        }
        let words = Vec::from_iter(T::WORDS.iter().map(|(word, _)| format!("{word:?}")));
        let remedy = format!("use {}", words.join(" or "));
        Err(Invalid::new(text, format!("is not a {}", T::NOUN), &remedy))
    }

    fn format(&self) -> Option<String> {
        Some(self.word().to_owned())
    }
}

impl Text for String {
    fn parse(text: &str) -> Result<Self, Invalid> {
        Ok(text.to_owned())
    }

    fn format(&self) -> Option<String> {
        (!self.is_empty()).then(|| self.clone())
    }
}

impl Text for PathBuf {
    fn kind() -> TextKind {
        TextKind::Path
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        Ok(text.into())
    }
}

impl Text for Size {
    fn kind() -> TextKind {
        TextKind::Size
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use a number with B, KiB, MiB, GiB or TiB, such as \"512MiB\"";
        value::size(text).map(Self).ok_or_else(|| Invalid::new(text, "is not a size", remedy))
    }

    fn format(&self) -> Option<String> {
        in_largest_unit(self.0.into(), &[("GiB", 1 << 30), ("MiB", 1 << 20), ("B", 1)])
    }
}

impl Text for Duration {
    fn kind() -> TextKind {
        TextKind::Duration
    }

    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use a number with ms, s, m, h or d, such as \"500ms\"";
        value::duration(text).ok_or_else(|| Invalid::new(text, "is not a duration", remedy))
    }

    fn format(&self) -> Option<String> {
        in_largest_unit(self.as_millis(), &[("m", 60_000), ("s", 1_000), ("ms", 1)])
    }
}

/// Formats an amount in the first of the units that divides it.
fn in_largest_unit(amount: u128, units: &[(&str, u128)]) -> Option<String> {
    let (name, unit) = units.iter().find(|(_, unit)| amount.is_multiple_of(*unit))?;
    Some(format!("{}{name}", amount / unit))
}

impl Text for SocketAddr {
    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use an IP address and a port, such as \"127.0.0.1:7200\" or \"[::1]:7200\"";
        value::listen(text)
            .ok_or_else(|| Invalid::new(text, "is not a valid listen address", remedy))
    }

    fn format(&self) -> Option<String> {
        Some(self.to_string())
    }
}

impl Text for TablePattern {
    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use the form \"public.accounts\" or \"public.*\"";
        let pattern = Pattern::parse(text).map_err(|error| Invalid::new(text, error, remedy))?;
        Ok(Self { text: text.to_owned(), pattern })
    }
}

impl Text for Rename {
    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use the form \"shop.* -> public.*\"";
        Self::parse(text).map_err(|error| Invalid::new(text, error, remedy))
    }
}

impl Text for ColumnPattern {
    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use the form \"public.users.password\"";
        Self::parse(text).map_err(|error| Invalid::new(text, error, remedy))
    }
}

/// A schema at the sources, and its name at the replica.
impl Text for (String, String) {
    fn parse(text: &str) -> Result<Self, Invalid> {
        let remedy = "use the form \"extensions -> public\"";
        parse_move(text).map_err(|error| Invalid::new(text, error, remedy))
    }
}
