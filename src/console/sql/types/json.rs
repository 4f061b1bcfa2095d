//! `json` and `jsonb`. They travel in their text form, whose parts are text forms again.

use super::array::Array;
use super::numeric::overflow;
use super::zone::Zone;
use super::{BOOL, FOREIGN, JSON, JSONB, RECORD, TIMESTAMP, TIMESTAMPTZ, Type, Value};
use crate::console::error::{Result, SqlError};
use crate::console::sql::errors::{bad_input, refuse};
use crate::limits::SQL_VALUE_BYTES_MAX;
pub use crate::pg_text::json::{Json, string};
use crate::pg_text::{Misfit, json};

pub fn open(text: &str) -> Result<Json<'_>> {
    Json::read(text).map_err(|error| SqlError { detail: Some(error.to_string()), ..bad_input("22P02", JSON, text) })
}

/// See [`json::canonical`].
pub fn canonical(text: &str, trims: bool) -> Result<String> {
    json::canonical(text, trims, SQL_VALUE_BYTES_MAX).map_err(|misfit| match misfit {
        Misfit::Syntax => open(text).err().unwrap_or_else(|| bad_input("22P02", JSON, text)),
        Misfit::Range => overflow(),
        Misfit::Length => SqlError::new("54000", "the JSON document is too large, or nested too deeply"),
        Misfit::ZeroByte => SqlError::new("22P05", "unsupported Unicode escape sequence"),
    })
}

/// As `to_json` has a value.
pub fn of(ty: Type, value: &Value, zone: Zone) -> Result<String> {
    if value.is_null() {
        return Ok("null".into());
    }
    let text = zone.print(ty, value)?;
    Ok(match ty {
        JSON | JSONB => text.into_owned(),
        BOOL => value.is_true().to_string(),
        TIMESTAMP | TIMESTAMPTZ => {
            let (moment, era) = text.strip_suffix(" BC").map_or((&*text, ""), |moment| (moment, " BC"));
            let lacks_minutes = ty == TIMESTAMPTZ && matches!(moment.bytes().nth_back(2), Some(b'+' | b'-'));
            string(&format!("{}{}{era}", moment.replacen(' ', "T", 1), if lacks_minutes { ":00" } else { "" }))
        }
        _ if matches!(ty, FOREIGN | RECORD) || ty.is_reference() => return refuse(format_args!("{ty} values in JSON")),
        _ if ty.category() == 'N' && ty != super::OID && text.ends_with(|last: char| last.is_ascii_digit()) => {
            text.into_owned()
        }
        _ if ty.element().is_some() => {
            let array = Array::read(ty, &text)?;
            let elements = array.values.iter().map(|value| of(array.element, value, zone));
            format!("[{}]", elements.collect::<Result<Vec<_>>>()?.join(","))
        }
        _ => string(&text),
    })
}
