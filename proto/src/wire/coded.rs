//! Converts the machine-readable form of an error or a warning to and from protobuf (`v1::Coded`),
//! and to JSON. That form is a stable code with named values (`disco_model::base::codes`).

use crate::v1::{self, coded_field::Value as Wire};
use disco_model::base::codes::{CodeWithFields, FieldValue, OTHER};
use serde_json::json;

impl From<CodeWithFields> for v1::Coded {
    fn from(coded: CodeWithFields) -> v1::Coded {
        let field = |(name, value)| {
            let value = match value {
                FieldValue::Unknown => None,
                FieldValue::Text(text) => Some(Wire::Text(text)),
                FieldValue::Number(number) => Some(Wire::Number(number)),
                FieldValue::Flag(flag) => Some(Wire::Flag(flag)),
                FieldValue::Texts(texts) => Some(Wire::Texts(v1::Texts { texts })),
            };
            v1::CodedField { name, value }
        };
        v1::Coded { code: coded.code, fields: coded.fields.into_iter().map(field).collect() }
    }
}

impl From<&v1::Coded> for CodeWithFields {
    fn from(coded: &v1::Coded) -> CodeWithFields {
        let field = |field: &v1::CodedField| {
            let value = match field.value.clone() {
                None => FieldValue::Unknown,
                Some(Wire::Text(text)) => FieldValue::Text(text),
                Some(Wire::Number(number)) => FieldValue::Number(number),
                Some(Wire::Flag(flag)) => FieldValue::Flag(flag),
                Some(Wire::Texts(list)) => FieldValue::Texts(list.texts),
            };
            (field.name.clone(), value)
        };
        CodeWithFields {
            code: coded.code.clone(),
            fields: coded.fields.iter().map(field).collect(),
        }
    }
}

/// Converts a code with its fields to the JSON object `{ code, fields }`. Without `coded`, the code
/// is `other`.
pub fn json(coded: Option<&v1::Coded>) -> serde_json::Value {
    let coded = coded.map_or_else(|| CodeWithFields::new(OTHER), CodeWithFields::from);
    json!({ "code": coded.code, "fields": fields_json(&coded.fields) })
}

pub fn fields_json(fields: &[(String, FieldValue)]) -> serde_json::Value {
    let value = |value: &FieldValue| match value {
        FieldValue::Unknown => serde_json::Value::Null,
        FieldValue::Text(text) => json!(text),
        FieldValue::Number(number) => json!(number),
        FieldValue::Flag(flag) => json!(flag),
        FieldValue::Texts(texts) => json!(texts),
    };
    fields.iter().map(|(name, one)| (name.clone(), value(one))).collect()
}
