//! Answers in JSON. Values are written as `untorn scan` writes them.

use crate::admin::scan::{self, JsonForm};
use crate::console::database::Values;
use crate::console::engine::Field;
use crate::console::error::SqlError;
use crate::console::values::types::Type;
use serde_json::{Value, json};

/// Writes the rows of one statement.
#[derive(Default)]
pub struct Columns(Vec<JsonForm>);

impl Columns {
    /// Also answers their description.
    pub fn of(fields: &[Field]) -> (Self, Value) {
        let name = |field: &Field| Type::from_oid(field.type_oid).map(|of| of.name().to_owned()).unwrap_or_default();
        let described = fields.iter().map(|field| {
            json!({ "name": field.name, "type": name(field), "type_oid": field.type_oid, "type_mod": field.type_modifier })
        });
        let forms = fields.iter().map(|field| JsonForm::of(&name(field)));
        (Self(forms.collect()), json!({ "columns": described.collect::<Value>() }))
    }

    pub fn row(&self, values: &Values, out: &mut String) {
        out.push('[');
        for (index, (value, form)) in values.iter().zip(&self.0).enumerate() {
            if index > 0 {
                out.push(',');
            }
            match value {
                Some(text) => scan::value(&String::from_utf8_lossy(text), *form, out),
                None => out.push_str("null"),
            }
        }
        out.push(']');
    }
}

pub fn error(error: &SqlError) -> Value {
    let SqlError { code, message, detail, hint, position } = error;
    let fields = [
        ("message", json!(message)),
        ("code", json!(code)),
        ("detail", json!(detail)),
        ("hint", json!(hint)),
        ("position", json!(position)),
    ];
    fields.into_iter().filter(|(_, value)| !value.is_null()).collect()
}

pub fn notice(severity: &str, notice: &SqlError) -> Value {
    let mut told = error(notice);
    told["severity"] = severity.to_ascii_lowercase().into();
    told
}
