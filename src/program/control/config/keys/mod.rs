//! What is known about each key besides its value: its type, default, description and conditions.
//!
//! The macro `sections!` takes all of that from the structs in [`super::file`]. The parser, the
//! sample and the reference in the manual then use the same list.

mod manual;
mod types;

pub use manual::{defaults, markdown, sample};
pub use types::{Count, Size, TablePattern, Word};
pub(super) use types::{FieldType, Invalid};

use super::file::ConfigFile;
use std::ops::RangeInclusive;
use std::sync::LazyLock;

/// The keys and sections of the top level.
pub(super) static TOP_LEVEL: LazyLock<Vec<Key>> = LazyLock::new(ConfigFile::keys);

/// Declares structs that are sections of the configuration. Each field is a key.
///
/// Its doc comment is its description for users, and the expression after `=` is its default. The
/// attribute `key` calls the methods of [`Key`] that it names, and `alias` adds a second name.
macro_rules! sections {
    (@default) => { Default::default() };
    (@default $default:expr) => { $default };
    ($(
        $(#[doc = $section_doc:literal])+
        pub struct $section:ident {$(
            $(#[doc = $doc:literal])+
            $(#[alias = $alias:literal])?
            $(#[key($($method:ident $(= $argument:expr)?),+)])*
            pub $field:ident: $type:ty $(= $default:expr)?,
        )+}
    )+) => {$(
        $(#[doc = $section_doc])+
        #[derive(serde::Deserialize)]
        #[serde(default)]
        pub struct $section {$(
            $(#[doc = $doc])+
            $(#[serde(alias = $alias)])?
            #[serde(deserialize_with = "crate::config::keys::FieldType::read")]
            pub $field: $type,
        )+}

        #[allow(clippy::derivable_impls, reason = "only some sections have explicit defaults")]
        impl Default for $section {
            fn default() -> Self {
                Self { $($field: sections!(@default $($default)?),)+ }
            }
        }

        impl $section {
            pub(in crate::config) fn keys() -> Vec<$crate::config::keys::Key> {
                let defaults = Self::default();
                vec![$(
                    $crate::config::keys::Key::new(
                        stringify!($field),
                        &[$($doc),+],
                        &defaults.$field,
                    )
                    $(.alias($alias))?
                    $($(.$method($($argument)?))+)*
                ),+]
            }
        }

        impl $crate::config::keys::FieldType for $section {
            fn shape() -> $crate::config::keys::Shape {
                $crate::config::keys::Shape::Section(Self::keys())
            }

            fn read<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
                serde::Deserialize::deserialize(value)
            }
        }

        impl $crate::config::keys::FieldType for Vec<$section> {
            fn shape() -> $crate::config::keys::Shape {
                $crate::config::keys::Shape::Entries($section::keys())
            }

            fn read<'de, D: serde::Deserializer<'de>>(value: D) -> Result<Self, D::Error> {
                serde::Deserialize::deserialize(value)
            }
        }
    )+};
}
pub(super) use sections;

/// One key or section.
pub(super) struct Key {
    pub name: &'static str,
    pub alias: Option<&'static str>,
    /// The lines of the doc comment.
    pub description: &'static [&'static str],
    pub shape: Shape,
    /// The default, if it is a constant.
    pub default: Option<String>,
    /// What applies without the key, if that is not a constant.
    pub otherwise: Option<&'static str>,
    /// A value as it is written in an environment variable.
    pub example: Option<&'static str>,
    /// Whether its section must have a value that is not empty, if the conditions hold.
    pub is_required: bool,
    /// The key may be set only if all of these hold.
    pub conditions: Vec<Condition>,
}

/// The type of a key's value.
pub(super) enum Shape {
    Flag,
    Integer(RangeInclusive<usize>),
    Text(Format),
    /// An array of strings, which an environment variable separates by commas.
    List(Format),
    Section(Vec<Key>),
    /// An array of tables, such as `[[source.servers]]`.
    Entries(Vec<Key>),
}

/// What a string must look like.
pub(super) struct Format {
    pub kind: TextKind,
    pub check: fn(&str) -> Result<(), Invalid>,
}

pub(super) enum TextKind {
    Plain,
    /// It is relative to the configuration file.
    Path,
    /// One of these words, in any case.
    Word(Vec<&'static str>),
    Size,
    Duration,
}

/// Something about the whole configuration that a key depends on.
#[derive(Clone, Copy)]
pub(super) struct Condition {
    /// It follows the word "requires", and has Markdown's backticks.
    pub text: &'static str,
    pub holds: fn(&ConfigFile) -> bool,
}

impl Key {
    pub fn new<T: FieldType>(
        name: &'static str,
        description: &'static [&'static str],
        default: &T,
    ) -> Self {
        Self {
            name,
            alias: None,
            description,
            shape: T::shape(),
            default: default.as_default(),
            otherwise: None,
            example: None,
            is_required: false,
            conditions: Vec::new(),
        }
    }

    pub fn alias(self, alias: &'static str) -> Self {
        Self { alias: Some(alias), ..self }
    }

    pub fn otherwise(self, text: &'static str) -> Self {
        Self { otherwise: Some(text), ..self }
    }

    pub fn example(self, value: &'static str) -> Self {
        Self { example: Some(value), ..self }
    }

    pub fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub fn requires(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    pub fn has_name(&self, name: &str) -> bool {
        self.name == name || self.alias == Some(name)
    }

    /// Returns the keys of a section or of its entries. Any other key has none.
    pub fn children(&self) -> &[Self] {
        match &self.shape {
            Shape::Section(keys) | Shape::Entries(keys) => keys,
            _ => &[],
        }
    }

    /// Returns a line of TOML that sets the key to its example, or else to its default.
    pub fn assignment(&self) -> String {
        let text = self.example.or(self.default.as_deref()).unwrap_or_default();
        let value = match self.shape {
            Shape::Text(_) => format!("{text:?}"),
            Shape::List(_) => format!("{:?}", Vec::from_iter(text.split(','))),
            _ => text.to_owned(),
        };
        format!("{} = {value}", self.name)
    }
}

impl Shape {
    /// Returns the TOML type's name, for messages.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Flag => "true or false",
            Self::Integer(_) => "an integer",
            Self::Text(_) => "a string",
            Self::List(_) => "an array of strings",
            Self::Section(_) => "a section",
            Self::Entries(_) => "an array of tables",
        }
    }
}

/// Returns the dotted path of a key in a section. The path of the top level is empty.
pub(super) fn join(section: &str, name: &str) -> String {
    if section.is_empty() { name.to_owned() } else { format!("{section}.{name}") }
}

/// Returns every key and section with its path, such as `source.servers[].url`.
pub(super) fn all() -> Vec<(String, &'static Key)> {
    under("", &TOP_LEVEL)
}

fn under(section: &str, keys: &'static [Key]) -> Vec<(String, &'static Key)> {
    let mut found = Vec::new();
    for key in keys {
        let mut path = join(section, key.name);
        if let Shape::Entries(_) = key.shape {
            path += "[]";
        }
        found.push((path.clone(), key));
        found.extend(under(&path, key.children()));
    }
    found
}
