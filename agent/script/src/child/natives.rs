//! Makes functions of Rust callable by the prelude, and reads their texts.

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

/// All text that leaves the script comes through here, so a secret's mark gets nowhere.
pub(super) fn string(args: &[JsValue], index: usize, context: &mut Context) -> JsResult<String> {
    let text = raw_string(args, index, context)?;
    if secrets::has_mark(&text) {
        return Err(JsNativeError::typ().with_message(secrets::MISPLACED).into());
    }
    Ok(text)
}

pub(super) fn raw_string(
    args: &[JsValue],
    index: usize,
    context: &mut Context,
) -> JsResult<String> {
    Ok(args.get_or_undefined(index).to_string(context)?.to_std_string_lossy())
}
