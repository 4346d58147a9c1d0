//! `JSON.parse` without a reviver: builds the JavaScript values while it reads the text.
//!
//! Boa's own function first builds a tree to validate the text, and then parses, compiles and runs
//! the text as a script. That takes several times the memory of the result.

use boa_engine::{
    Context, JsArgs, JsError, JsNativeError, JsObject, JsResult, JsString, JsValue,
    builtins::object::OrdinaryObject, object::builtins::JsArray,
};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// `parse_json(text)`: returns the value, or throws a `SyntaxError`.
pub(super) fn parse(_: &JsValue, args: &[JsValue], context: &mut Context) -> JsResult<JsValue> {
    let text =
        args.get_or_undefined(0).to_string(context)?.to_std_string().map_err(syntax_error)?;
    let mut reader = serde_json::Deserializer::from_str(&text);
    let value = Builder(context).deserialize(&mut reader);
    value.and_then(|value| reader.end().map(|()| value)).map_err(syntax_error)
}

fn syntax_error(reason: impl ToString) -> JsError {
    JsNativeError::syntax().with_message(reason.to_string()).into()
}

struct Builder<'a>(&'a mut Context);

impl<'de> DeserializeSeed<'de> for Builder<'_> {
    type Value = JsValue;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<JsValue, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Builder<'_> {
    type Value = JsValue;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<JsValue, E> {
        Ok(JsValue::null())
    }

    fn visit_bool<E>(self, value: bool) -> Result<JsValue, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<JsValue, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<JsValue, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<JsValue, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<JsValue, E> {
        Ok(JsString::from(value).into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<JsValue, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = list.next_element_seed(Builder(self.0))? {
            items.push(item);
        }
        Ok(JsArray::from_iter(items, self.0).into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<JsValue, A::Error> {
        // Objects that start from the root shape share their lists of keys.
        let prototype = self.0.intrinsics().constructors().object().prototype();
        let object = JsObject::new(self.0.root_shape(), prototype, OrdinaryObject).upcast();
        while let Some(key) = fields.next_key::<String>()? {
            let value = fields.next_value_seed(Builder(self.0))?;
            object
                .create_data_property(JsString::from(key), value, self.0)
                .map_err(de::Error::custom)?;
        }
        Ok(object.into())
    }
}
