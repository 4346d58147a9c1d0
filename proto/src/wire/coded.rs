//! Converts codes with fields (`disco_model::base::codes`) to and from protobuf, and to JSON.

use crate::v1::{self, coded_field::Value as Wire};
use disco_model::base::codes::{Coded, OTHER, Value};
use serde_json::json;

impl From<Coded> for v1::Coded {
    fn from(coded: Coded) -> v1::Coded {
        let field = |(name, value)| {
            let value = match value {
                Value::Unknown => None,
                Value::Text(text) => Some(Wire::Text(text)),
                Value::Number(number) => Some(Wire::Number(number)),
                Value::Flag(flag) => Some(Wire::Flag(flag)),
                Value::Texts(texts) => Some(Wire::Texts(v1::Texts { texts })),
            };
            v1::CodedField { name, value }
        };
        v1::Coded { code: coded.code, fields: coded.fields.into_iter().map(field).collect() }
    }
}

impl From<&v1::Coded> for Coded {
    fn from(coded: &v1::Coded) -> Coded {
        let field = |field: &v1::CodedField| {
            let value = match field.value.clone() {
                None => Value::Unknown,
                Some(Wire::Text(text)) => Value::Text(text),
                Some(Wire::Number(number)) => Value::Number(number),
                Some(Wire::Flag(flag)) => Value::Flag(flag),
                Some(Wire::Texts(list)) => Value::Texts(list.texts),
            };
            (field.name.clone(), value)
        };
        Coded { code: coded.code.clone(), fields: coded.fields.iter().map(field).collect() }
    }
}

/// `{ code, fields }`. Without `coded`, the code is `other`.
pub fn json(coded: Option<&v1::Coded>) -> serde_json::Value {
    let coded = coded.map_or_else(|| Coded::new(OTHER), Coded::from);
    json!({ "code": coded.code, "fields": fields_json(&coded.fields) })
}

pub fn fields_json(fields: &[(String, Value)]) -> serde_json::Value {
    let value = |value: &Value| match value {
        Value::Unknown => serde_json::Value::Null,
        Value::Text(text) => json!(text),
        Value::Number(number) => json!(number),
        Value::Flag(flag) => json!(flag),
        Value::Texts(texts) => json!(texts),
    };
    fields.iter().map(|(name, one)| (name.clone(), value(one))).collect()
}
