//! Makes Rust functions callable from the prelude, and reads their string arguments.

use super::secrets;
use boa_engine::{
    Context, JsArgs, JsNativeError, JsResult, JsValue, NativeFunction, js_string,
    object::{FunctionObjectBuilder, JsObject},
};

/// The function type that Boa requires.
pub(super) type Native = fn(&JsValue, &[JsValue], &mut Context) -> JsResult<JsValue>;

/// Creates an object with these functions.
pub(super) fn functions(all: &[(&str, Native)], context: &mut Context) -> JsResult<JsObject> {
    let object = JsObject::with_object_proto(context.intrinsics());
    for (name, function) in all.iter().copied() {
        let function =
            FunctionObjectBuilder::new(context.realm(), NativeFunction::from_fn_ptr(function))
                .name(js_string!(name))
                .build();
        object.set(js_string!(name), function, true, context)?;
    }
    Ok(object)
}

/// Reads an argument as a string, and throws if it contains the mark of a secret. All text that
/// leaves the script passes through here, so a mark cannot end up where it has no value.
pub(super) fn string(args: &[JsValue], index: usize, context: &mut Context) -> JsResult<String> {
    let text = raw_string(args, index, context)?;
    if secrets::has_mark(&text) {
        return Err(JsNativeError::typ().with_message(secrets::MISPLACED).into());
    }
    Ok(text)
}

/// Like `string`, but accepts the marks of secrets.
pub(super) fn raw_string(
    args: &[JsValue],
    index: usize,
    context: &mut Context,
) -> JsResult<String> {
    Ok(args.get_or_undefined(index).to_string(context)?.to_std_string_lossy())
}
