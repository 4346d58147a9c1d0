//! The objects that scripts see, which are written in JavaScript.
//!
//! Each file is a function. Its argument has `native` (bindings.rs) and all that the files before it
//! have returned. They are compiled one by one, because Boa needs about 60 bytes of memory for each
//! byte of a file while it compiles it.

use super::exception::PRELUDE_NAME;
use boa_engine::{Context, JsNativeError, JsObject, JsResult, JsValue, Source, js_string};
use std::path::Path;

const FILES: [&str; 12] = [
    include_str!("checks.js"),
    include_str!("modes.js"),
    include_str!("networks.js"),
    include_str!("specs.js"),
    include_str!("aws.js"),
    include_str!("providers.js"),
    include_str!("functions.js"),
    include_str!("options.js"),
    include_str!("handles.js"),
    include_str!("cluster.js"),
    include_str!("hooks.js"),
    include_str!("engine.js"),
];

/// Returns what the last file returns.
///
/// # Errors
/// A file has a bug (which the tests should catch).
pub(super) fn run(native: JsObject, context: &mut Context) -> JsResult<JsObject> {
    let known = JsObject::with_null_proto();
    known.set(js_string!("native"), native, true, context)?;
    let mut returned = known.clone();
    for file in FILES {
        let source = Source::from_bytes(file).with_path(Path::new(PRELUDE_NAME));
        let function = object(&context.eval(source)?)?;
        returned =
            object(&function.call(&JsValue::undefined(), &[known.clone().into()], context)?)?;
        for key in returned.own_property_keys(context)? {
            known.set(key.clone(), returned.get(key, context)?, true, context)?;
        }
    }
    Ok(returned)
}

pub(super) fn object(value: &JsValue) -> JsResult<JsObject> {
    value.as_object().ok_or_else(|| {
        JsNativeError::typ().with_message("the prelude: an object was expected").into()
    })
}
