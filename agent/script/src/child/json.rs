//! Native work on JSON, for which Boa's own functions or the prelude would take too much memory
//! and time.

use super::secrets;
use boa_engine::{
    Context, JsArgs, JsError, JsNativeError, JsObject, JsResult, JsString, JsValue,
    builtins::object::OrdinaryObject, js_string, object::builtins::JsArray, property::PropertyKey,
};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// `is_plain_json(value)`: returns whether the value has only what `JSON.parse` could have made,
/// and nothing that the prelude converts or refuses in a declaration. That is true of most specs,
/// and the prelude then need not walk through them.
pub(super) fn is_plain_json(
    _: &JsValue,
    args: &[JsValue],
    context: &mut Context,
) -> JsResult<JsValue> {
    Ok(is_plain(args.get_or_undefined(0), PLAIN_DEPTH_MAX, context)?.into())
}

/// A value that is nested more deeply may contain itself, and is left to the prelude.
const PLAIN_DEPTH_MAX: u32 = 8;

fn is_plain(value: &JsValue, depth_left: u32, context: &mut Context) -> JsResult<bool> {
    if let Some(text) = value.as_string() {
        let text = text.to_std_string_lossy();
        return Ok(!text.contains("[object ") && !secrets::contains_placeholder(&text));
    }
    let Some(object) = value.as_object() else {
        let is_finite = value.as_number().is_some_and(f64::is_finite);
        return Ok(is_finite || value.is_boolean() || value.is_null());
    };
    let Some(depth_left) = depth_left.checked_sub(1) else { return Ok(false) };

    let builtins = context.intrinsics().constructors();
    let prototype = object.prototype();
    let keys = if object.is_array() && prototype == Some(builtins.array().prototype()) {
        let length = JsArray::from_object(object.clone())?.length(context)?;
        let keys = object.own_property_keys(context)?;
        // Besides `length`, a list must have all its items and nothing else.
        if keys.len() as u64 != length + 1 || !keys.iter().rev().skip(1).all(is_index) {
            return Ok(false);
        }
        keys
    } else if object.is_ordinary() && prototype == Some(builtins.object().prototype()) {
        // `{ secret, generate }` declares a generated secret.
        if object.has_own_property(js_string!("generate"), context)? {
            return Ok(false);
        }
        object.own_property_keys(context)?
    } else {
        return Ok(false);
    };
    for key in keys {
        // A getter has no value here, and must not run more often than the prelude calls it.
        let property = object.borrow().properties().get(&key);
        let Some(item) = property.as_ref().and_then(|it| it.value()) else { return Ok(false) };
        if !is_plain(item, depth_left, context)? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_index(key: &PropertyKey) -> bool {
    matches!(key, PropertyKey::Index(_))
}

/// `parse_json(text)`: returns the value, or throws a `SyntaxError`. It is `JSON.parse` without a
/// reviver, and builds the values while it reads the text.
///
/// Boa's own function first builds a tree to validate the text, and then parses, compiles and runs
/// the text as a script. That takes several times the memory of the result.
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
