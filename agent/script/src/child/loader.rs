//! Loads a script's modules into Boa, each of them once.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    path::Path,
    rc::Rc,
};

use boa_engine::{
    Context, JsError, JsNativeError, JsResult, JsString, Module, Source,
    module::{ModuleLoader, ModuleRequest, Referrer, SyntheticModuleInitializer},
    object::JsObject,
};

use crate::{
    frame::Modules,
    modules::{CALLERS_ENV, is_built_in, read_file, resolve},
};
use disco_model::base::limits::{SCRIPT_MODULES_MAX, SCRIPT_SOURCE_BYTES_MAX};

pub(super) struct Loader {
    source: Modules,
    loaded: RefCell<BTreeMap<String, Module>>,
    bytes: Cell<usize>,
}

impl Loader {
    pub(super) fn new(source: Modules) -> Loader {
        Loader { source, loaded: RefCell::default(), bytes: Cell::new(0) }
    }

    /// Makes `exports` (an object: name to value) importable as `name`.
    ///
    /// # Errors
    /// One of the object's getters threw an exception.
    pub(super) fn register(
        &self,
        name: &str,
        exports: &JsObject,
        context: &mut Context,
    ) -> JsResult<()> {
        let keys = exports.own_property_keys(context)?;
        let names: Vec<JsString> =
            keys.iter().map(|key| JsString::from(key.to_string().as_str())).collect();
        let steps = SyntheticModuleInitializer::from_copy_closure_with_captures(
            |module, exports: &JsObject, context| {
                for key in exports.own_property_keys(context)? {
                    let value = exports.get(key.clone(), context)?;
                    module.set_export(&JsString::from(key.to_string().as_str()), value)?;
                }
                Ok(())
            },
            exports.clone(),
        );
        let module = Module::synthetic(&names, steps, None, None, context);
        self.loaded.borrow_mut().insert(name.to_owned(), module);
        Ok(())
    }

    /// The module with this normalized name (`client.js`, `lib/web.js`). It is parsed only once.
    ///
    /// # Errors
    /// A `TypeError` if the file cannot be read; the message names the file and the reason. A
    /// `SyntaxError` if it cannot be parsed; the message begins with the location.
    pub(super) fn load(&self, name: &str, context: &mut Context) -> JsResult<Module> {
        if let Some(module) = self.loaded.borrow().get(name) {
            return Ok(module.clone());
        }
        let text = self.read(name).map_err(|why| JsNativeError::typ().with_message(why))?;
        let parsed =
            Module::parse(Source::from_bytes(&text).with_path(Path::new(name)), None, context);
        let module = parsed.map_err(|e| {
            JsNativeError::syntax().with_message(locate(name, &text, &parser_message(&e)))
        })?;
        self.loaded.borrow_mut().insert(name.to_owned(), module.clone());
        Ok(module)
    }

    /// Searches module `name` for `word` as a whole word, starting at the line and column `from`.
    /// Returns the line and column of the first match, both counted from 1.
    pub(super) fn find(
        &self,
        name: &str,
        word: &str,
        from: (usize, usize),
    ) -> Option<(usize, usize)> {
        let text = self.text(name).ok()?;
        let is_part = |c: char| c.is_alphanumeric() || c == '_' || c == '$' || c == '.';
        for (number, line) in (1..).zip(text.lines()).skip_while(|(number, _)| *number < from.0) {
            for (at, _) in line.match_indices(word) {
                let column = line[..at].chars().count() + 1;
                let whole = !line[..at].ends_with(is_part)
                    && !line[at + word.len()..].starts_with(|c| c != '.' && is_part(c));
                if whole && (number, column) >= from {
                    return Some((number, column));
                }
            }
        }
        None
    }

    fn text(&self, name: &str) -> Result<String, String> {
        match &self.source {
            Modules::Memory(texts) => {
                texts.get(name).cloned().ok_or_else(|| format!("there is no module {name}"))
            }
            Modules::Folder(_) if name == CALLERS_ENV => Err(format!(
                "\"{CALLERS_ENV}\" is for cluster.js: here, ENV has all your variables"
            )),
            Modules::Folder(folder) => Ok(read_file(folder, name)?),
        }
    }

    fn read(&self, name: &str) -> Result<String, String> {
        let own = self.loaded.borrow().keys().filter(|name| !is_built_in(name)).count();
        if own >= SCRIPT_MODULES_MAX {
            return Err(format!(
                "cannot load {name}: a script has at most {SCRIPT_MODULES_MAX} modules"
            ));
        }
        let text = self.text(name)?;
        self.bytes.set(self.bytes.get() + text.len());
        if self.bytes.get() > SCRIPT_SOURCE_BYTES_MAX {
            return Err(format!(
                "cannot load {name}: all modules of a script together may have at most {} KiB",
                SCRIPT_SOURCE_BYTES_MAX / 1024
            ));
        }
        Ok(text)
    }
}

impl ModuleLoader for Loader {
    async fn load_imported_module(
        self: Rc<Self>,
        referrer: Referrer,
        request: ModuleRequest,
        context: &RefCell<&mut Context>,
    ) -> JsResult<Module> {
        let specifier = request.specifier().to_std_string_lossy();
        let name = resolve(&specifier, referrer.path())
            .map_err(|why| JsNativeError::typ().with_message(why.to_string()))?;
        self.load(&name, &mut context.borrow_mut())
    }
}

fn parser_message(e: &JsError) -> String {
    e.as_native().map_or_else(|| e.to_string(), |native| native.message().to_owned())
}

/// Boa ends a syntax error with ` at line L, col C`. This function moves the location to the
/// beginning, as `file:L:C`, because users expect it there.
fn locate(name: &str, text: &str, error: &str) -> String {
    let error = error.trim();
    let place = error.rfind(" at line ").and_then(|at| {
        let (line, column) = error[at + " at line ".len()..].split_once(", col ")?;
        let column: String = column.chars().take_while(char::is_ascii_digit).collect();
        line.parse::<u32>().ok()?;
        Some((&error[..at], format!("{line}:{column}")))
    });
    match place {
        Some((what, place)) => format!("{name}:{place}: {}", what.trim_end_matches([',', ' '])),
        // If the source text ends too early, Boa reports "abrupt end" without a location. Name the
        // last line in that case.
        None => format!("{name}:{}: {error}", text.lines().count().max(1)),
    }
}
