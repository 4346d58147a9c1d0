//! Makes Rust functions callable from Disco's own JavaScript (the prelude), and reads their string
//! arguments.

use super::secrets;
use boa_engine::{
    Context, JsArgs, JsNativeError, JsResult, JsValue, NativeFunction, js_string,
    object::{FunctionObjectBuilder, JsObject},
};

/// The function type that Boa requires.
pub(super) type Native = fn(&JsValue, &[JsValue], &mut Context) -> JsResult<JsValue>;

/// Creates an object with these functions.
pub(super) fn object_with_functions(
    all: &[(&str, Native)],
    context: &mut Context,
) -> JsResult<JsObject> {
    let object = JsObject::with_object_proto(context.intrinsics());
    for (name, function) in all.iter().copied() {
        let function =
            FunctionObjectBuilder::new(context.realm(), NativeFunction::from_fn_ptr(function))
                .name(js_string!(name))
                .build();
        set_property(&object, name, function, context)?;
    }
    Ok(object)
}

/// Sets a property of a JavaScript object, and throws if the object refuses it.
pub(super) fn set_property(
    object: &JsObject,
    name: &str,
    value: impl Into<JsValue>,
    context: &mut Context,
) -> JsResult<()> {
    let throw_on_failure = true;
    object.set(js_string!(name), value, throw_on_failure, context).map(drop)
}

/// Reads an argument as a string, and throws if it contains the placeholder for a secret. Use this
/// for text that leaves the script or is encoded, so that a placeholder cannot end up where nothing
/// would replace it with the secret's value.
pub(super) fn string_argument(
    args: &[JsValue],
    index: usize,
    context: &mut Context,
) -> JsResult<String> {
    let text = raw_string_argument(args, index, context)?;
    if secrets::contains_placeholder(&text) {
        return Err(JsNativeError::typ().with_message(secrets::MISPLACED_SECRET_ERROR).into());
    }
    Ok(text)
}

/// Like `string_argument`, but accepts the placeholders for secrets.
pub(super) fn raw_string_argument(
    args: &[JsValue],
    index: usize,
    context: &mut Context,
) -> JsResult<String> {
    Ok(args.get_or_undefined(index).to_string(context)?.to_std_string_lossy())
}
