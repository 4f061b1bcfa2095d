//! PostgreSQL's types: a value in any usual spelling becomes the text that PostgreSQL would print, and bytes that sort as it does.

mod array;
mod json;
mod number;
mod text;
mod time;

use super::{LocalError, Reason};
use smallvec::SmallVec;
use std::borrow::Cow;
use std::fmt;

/// Characters of a value that an error repeats.
const QUOTED: usize = 64;
/// The longest `varchar` and the highest precision of `numeric`, as in PostgreSQL.
const MODIFIER_MAX: (u32, u32) = (10 << 20, 1_000);

pub(super) type SortBytes = SmallVec<[u8; 32]>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Scalar {
    Bool,
    Int2,
    Int4,
    Int8,
    Float4,
    Float8,
    /// With its precision and scale.
    Numeric(Option<(u32, u32)>),
    Text,
    Varchar(Option<u32>),
    Char(u32),
    Bytea,
    Uuid,
    Date,
    Time,
    Timestamp,
    TimestampTz,
    Json,
    Jsonb,
}

/// Each type's own name first, then what SQL calls it.
const NAMES: [(Scalar, &[&str]); 18] = [
    (Scalar::Bool, &["bool", "boolean"]),
    (Scalar::Int2, &["int2", "smallint"]),
    (Scalar::Int4, &["int4", "integer", "int"]),
    (Scalar::Int8, &["int8", "bigint"]),
    (Scalar::Float4, &["float4", "real"]),
    (Scalar::Float8, &["float8", "double precision", "float"]),
    (Scalar::Numeric(None), &["numeric", "decimal"]),
    (Scalar::Text, &["text"]),
    (Scalar::Varchar(None), &["varchar", "character varying"]),
    (Scalar::Char(1), &["bpchar", "char", "character"]),
    (Scalar::Bytea, &["bytea"]),
    (Scalar::Uuid, &["uuid"]),
    (Scalar::Date, &["date"]),
    (Scalar::Time, &["time", "time without time zone"]),
    (Scalar::Timestamp, &["timestamp", "timestamp without time zone"]),
    (Scalar::TimestampTz, &["timestamptz", "timestamp with time zone"]),
    (Scalar::Json, &["json"]),
    (Scalar::Jsonb, &["jsonb"]),
];

/// Why a text is no value of a type.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Misfit {
    Syntax,
    Range,
    Length,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ColumnType {
    scalar: Scalar,
    /// Of one dimension.
    is_array: bool,
}

impl ColumnType {
    /// # Errors
    /// There is no such type here.
    pub fn named(name: &str) -> Result<Self, LocalError> {
        let words = name.split_whitespace().collect::<Vec<_>>().join(" ").to_ascii_lowercase();
        let element = words.strip_prefix('_').or_else(|| words.strip_suffix("[]"));
        let scalar = Scalar::named(element.unwrap_or(&words).trim_end()).ok_or_else(|| {
            let known = NAMES.map(|(_, names)| names[0]).join(", ");
            Reason::BadRequest.error(format!(
                "a table of one's own has no type {}; it has {known}, and arrays of these",
                quoted(name)
            ))
        })?;
        Ok(Self { scalar, is_array: element.is_some() })
    }

    #[must_use]
    pub fn has_order(self) -> bool {
        !self.is_array && !matches!(self.scalar, Scalar::Json | Scalar::Jsonb)
    }

    /// In a key, equal values also get equal texts: `1.50` is `1.5` there, and `-0` is `0`.
    ///
    /// # Errors
    /// It is no value of this type.
    pub fn canonical(self, value: &[u8], is_key: bool) -> Result<Cow<'_, str>, LocalError> {
        let text = std::str::from_utf8(value).ok().filter(|text| !text.contains('\0'));
        let text = text.ok_or_else(|| Reason::BadValue.error("a value is not UTF-8, or has a zero byte"))?;
        let canonical = match self.is_array {
            true => array::canonical(text, |element| self.scalar.canonical(element, false)).map(Cow::Owned),
            false => self.scalar.canonical(text, is_key),
        };
        canonical.map_err(|misfit| match misfit {
            Misfit::Syntax => Reason::BadValue.error(format!("invalid input syntax for type {self}: {}", quoted(text))),
            Misfit::Range => {
                Reason::OutOfRange.error(format!("value {} is out of range for type {self}", quoted(text)))
            }
            Misfit::Length => Reason::TooLong.error(format!("value too long for type {self}")),
        })
    }

    /// Of a canonical text. They decide where rows live, so they never change.
    pub(super) fn sort_bytes(self, text: &str) -> SortBytes {
        match self.scalar {
            Scalar::Int2 | Scalar::Int4 | Scalar::Int8 => number::sorted_integer(text.parse().unwrap_or_default()),
            Scalar::Float4 | Scalar::Float8 | Scalar::Numeric(_) => number::sorted_decimal(text),
            Scalar::Date | Scalar::Timestamp | Scalar::TimestampTz => time::sorted(text),
            Scalar::Char(_) => text.trim_end_matches(' ').as_bytes().into(),
            _ => text.as_bytes().into(),
        }
    }
}

fn quoted(text: &str) -> String {
    let end = text.char_indices().nth(QUOTED).map_or(text.len(), |(end, _)| end);
    format!("\"{}{}\"", &text[..end], if end < text.len() { "…" } else { "" })
}

impl Scalar {
    fn named(name: &str) -> Option<Self> {
        let (name, modifier) = name.split_once('(').map_or((name, None), |(name, rest)| (name.trim_end(), Some(rest)));
        let (scalar, _) = NAMES.iter().find(|(_, names)| names.contains(&name))?;
        let Some(modifier) = modifier else { return Some(*scalar) };
        let numbers: Option<Vec<u32>> =
            modifier.strip_suffix(')')?.split(',').map(|number| number.trim().parse().ok()).collect();
        let (length, precision) = (1..=MODIFIER_MAX.0, 1..=MODIFIER_MAX.1);
        match (scalar, &numbers?[..]) {
            (Self::Varchar(_), [most]) if length.contains(most) => Some(Self::Varchar(Some(*most))),
            (Self::Char(_), [most]) if length.contains(most) => Some(Self::Char(*most)),
            (Self::Numeric(_), [digits]) if precision.contains(digits) => Some(Self::Numeric(Some((*digits, 0)))),
            (Self::Numeric(_), [digits, scale]) if precision.contains(digits) && scale <= digits => {
                Some(Self::Numeric(Some((*digits, *scale))))
            }
            (Self::Time | Self::Timestamp | Self::TimestampTz, [6]) => Some(*scalar),
            _ => None,
        }
    }

    fn canonical(self, text: &str, is_key: bool) -> Result<Cow<'_, str>, Misfit> {
        let trimmed = text.trim_ascii();
        Ok(match self {
            Self::Text | Self::Varchar(None) => text.into(),
            Self::Varchar(Some(most)) => text::at_most(text, most)?.into(),
            Self::Char(width) => text::padded(text, width)?.into(),
            Self::Bool => text::boolean(trimmed)?.into(),
            Self::Bytea => text::bytea(text)?.into(),
            Self::Uuid => text::uuid(text)?.into(),
            Self::Int2 => number::integer(trimmed, i16::MAX.into())?,
            Self::Int4 => number::integer(trimmed, i32::MAX.into())?,
            Self::Int8 => number::integer(trimmed, i64::MAX)?,
            Self::Float4 | Self::Float8 => number::float(trimmed, self == Self::Float4, is_key)?.into(),
            Self::Numeric(modifier) => number::numeric(trimmed, modifier, is_key)?.into(),
            Self::Date => time::date(trimmed)?.into(),
            Self::Time => time::time(trimmed)?.into(),
            Self::Timestamp | Self::TimestampTz => time::timestamp(trimmed, self == Self::TimestampTz)?.into(),
            Self::Json => json::checked(text)?.into(),
            Self::Jsonb => json::canonical(text)?.into(),
        })
    }
}

impl fmt::Display for ColumnType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_same = |scalar: &Scalar| std::mem::discriminant(scalar) == std::mem::discriminant(&self.scalar);
        let name = NAMES.iter().find(|(scalar, _)| is_same(scalar)).map_or("", |(_, names)| names[0]);
        write!(f, "{}{name}", if self.is_array { "_" } else { "" })?;
        match self.scalar {
            Scalar::Numeric(Some((digits, scale))) => write!(f, "({digits},{scale})"),
            Scalar::Varchar(Some(most)) | Scalar::Char(most) => write!(f, "({most})"),
            _ => Ok(()),
        }
    }
}
