//! Loads the modules of a user's script into Boa, the JavaScript engine, each of them once. Also
//! searches their source text, to find the positions for error messages.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    path::Path,
    rc::Rc,
};

use boa_engine::{
    Context, JsError, JsNativeError, JsResult, JsString, JsValue, Module, Source,
    module::{ModuleLoader, ModuleRequest, Referrer, SyntheticModuleInitializer},
    object::{JsObject, builtins::JsFunction},
};

use crate::{
    frame::Modules,
    modules::{CALLERS_ENV, data_type, is_built_in, read_file, resolve},
};
use disco_model::base::limits::{SCRIPT_MODULES_MAX, SCRIPT_SOURCE_BYTES_MAX};

const TYPESCRIPT_HINT: &str = "; Disco does not run TypeScript: compile it first, like `npx esbuild \
    FILE.ts --bundle --format=esm --outfile=FILE.js`, or write types as JSDoc";

/// Boa's module loader for one script. It reads the modules from `source`, and caches them.
pub(super) struct Loader {
    source: Modules,
    loaded: RefCell<BTreeMap<String, Module>>,
    /// The total size of the files that have been read.
    bytes: Cell<usize>,
    /// The function of the prelude that returns the exports of one of Node's modules.
    pub node_module: RefCell<Option<JsFunction>>,
}

impl Loader {
    pub(super) fn new(source: Modules) -> Loader {
        Loader {
            source,
            loaded: RefCell::default(),
            bytes: Cell::new(0),
            node_module: RefCell::default(),
        }
    }

    /// Creates a module `name` that exports each property of the JavaScript object `exports`. This
    /// is how scripts can import Disco's built-in modules, which have no files.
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
        let initializer = SyntheticModuleInitializer::from_copy_closure_with_captures(
            |module, exports: &JsObject, context| {
                for key in exports.own_property_keys(context)? {
                    let value = exports.get(key.clone(), context)?;
                    module.set_export(&JsString::from(key.to_string().as_str()), value)?;
                }
                Ok(())
            },
            exports.clone(),
        );
        let module = Module::synthetic(&names, initializer, None, None, context);
        self.loaded.borrow_mut().insert(name.to_owned(), module);
        Ok(())
    }

    /// Returns the module with this normalized name (`client.js`, `lib/web.js`). A module is parsed
    /// only once.
    ///
    /// # Errors
    /// A `TypeError` if the file cannot be read; the message names the file and the reason. A
    /// `SyntaxError` if it cannot be parsed; the message begins with the location.
    pub(super) fn load(&self, name: &str, context: &mut Context) -> JsResult<Module> {
        if let Some(module) = self.loaded.borrow().get(name) {
            return Ok(module.clone());
        }

        // Node's modules, like `node:path`, are emulated. `self.node_module` holds a JavaScript
        // function that returns the exports for such a name.
        if let Some(module_name) = name.strip_prefix("node:")
            && let Some(exports_of) = &*self.node_module.borrow()
        {
            let module_name = JsValue::from(JsString::from(module_name));
            let exports = exports_of.call(&JsValue::undefined(), &[module_name], context)?;
            let exports = exports.to_object(context)?;
            self.register(name, &exports, context)?;
            // `register` has added the module to `self.loaded`, so this call finds it there.
            return self.load(name, context);
        }

        let text = self.read(name).map_err(|reason| JsNativeError::typ().with_message(reason))?;
        let parsed =
            Module::parse(Source::from_bytes(&text).with_path(Path::new(name)), None, context);
        let module = parsed.map_err(|e| {
            let hint = if name.ends_with(".ts") { TYPESCRIPT_HINT } else { "" };
            JsNativeError::syntax()
                .with_message(format_syntax_error(name, &text, &parser_message(&e)) + hint)
        })?;
        self.loaded.borrow_mut().insert(name.to_owned(), module.clone());
        Ok(module)
    }

    /// Loads the file `name` as data, and returns a module whose default export is the content: a
    /// string if `kind` is `text`, and otherwise parsed JSON.
    fn load_data(&self, name: &str, kind: &str, context: &mut Context) -> JsResult<Module> {
        // Cache the module by name and kind, because a file can be imported in both ways.
        let key = format!("{name}\0{kind}");
        if let Some(module) = self.loaded.borrow().get(&key) {
            return Ok(module.clone());
        }
        let text = self.read(name).map_err(|reason| JsNativeError::typ().with_message(reason))?;
        let module = if kind == "text" {
            Module::from_value_as_default(JsValue::from(JsString::from(text.as_str())), context)
        } else {
            let byte_order_mark = '\u{FEFF}';
            let json = JsString::from(text.trim_start_matches(byte_order_mark));
            Module::parse_json(json, context).map_err(|e| {
                JsNativeError::syntax().with_message(format!("{name}: {}", parser_message(&e)))
            })?
        };
        self.loaded.borrow_mut().insert(key, module.clone());
        Ok(module)
    }

    /// Returns whether one of the loaded files contains this text.
    pub(super) fn contains(&self, text: &str) -> bool {
        let loaded = self.loaded.borrow();
        let names = loaded.keys().filter_map(|key| key.split('\0').next());
        names.filter_map(|name| self.text(name).ok()).any(|source| source.contains(text))
    }

    /// Searches the module `name` for the identifier `word`, beginning at the line and column
    /// `start`. Returns the line and column of the first match, both counted from 1. A property
    /// like `x.word` is no match, but `word.x` is.
    pub(super) fn find(
        &self,
        name: &str,
        word: &str,
        start: (usize, usize),
    ) -> Option<(usize, usize)> {
        let text = self.text(name).ok()?;
        let (start_line, _) = start;
        let is_identifier_char = |c: char| c.is_alphanumeric() || c == '_' || c == '$';
        for (line_number, line) in (1..).zip(text.lines()) {
            if line_number < start_line {
                continue;
            }
            for (offset, _) in line.match_indices(word) {
                let before = &line[..offset];
                let after = &line[offset + word.len()..];
                let is_whole_word =
                    !before.ends_with(is_identifier_char) && !after.starts_with(is_identifier_char);
                let is_property = before.ends_with('.');
                let position = (line_number, before.chars().count() + 1);
                if is_whole_word && !is_property && position >= start {
                    return Some(position);
                }
            }
        }
        None
    }

    /// Returns the first position of `word` in the loaded files, as `file:line:column`.
    pub(super) fn position_of(&self, word: &str) -> Option<String> {
        self.loaded.borrow().keys().find_map(|name| {
            let (line, column) = self.find(name, word, (1, 1))?;
            Some(format!("{name}:{line}:{column}"))
        })
    }

    /// Returns the source text of the module `name`, from memory or from the script's folder.
    pub(super) fn text(&self, name: &str) -> Result<String, String> {
        match &self.source {
            Modules::Memory(texts) => {
                texts.get(name).cloned().ok_or_else(|| format!("there is no module {name}"))
            }
            // This module has the user's environment variables. `disco` generates it only for
            // scripts that it sends to the cluster.
            Modules::Folder(_) if name == CALLERS_ENV => Err(format!(
                "\"{CALLERS_ENV}\" can be imported only in cluster.js: in this script, use ENV, \
                 which has all your variables"
            )),
            Modules::Folder(folder) => Ok(read_file(folder, name)?),
        }
    }

    /// Reads a module's text, and enforces the limits on the number and total size of modules.
    fn read(&self, name: &str) -> Result<String, String> {
        let file_count = self.loaded.borrow().keys().filter(|name| !is_built_in(name)).count();
        if file_count >= SCRIPT_MODULES_MAX {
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
    /// Loads the module that an `import` in the module `referrer` names, as code or as data. Boa
    /// calls this for each import.
    async fn load_imported_module(
        self: Rc<Self>,
        referrer: Referrer,
        request: ModuleRequest,
        context: &RefCell<&mut Context>,
    ) -> JsResult<Module> {
        let specifier = request.specifier().to_std_string_lossy();
        let name = resolve(&specifier, referrer.path())
            .map_err(|error| JsNativeError::typ().with_message(error.to_string()))?;
        let declared_type = request.get_attribute("type").map(JsString::to_std_string_lossy);
        match data_type(&name, declared_type.as_deref()) {
            Some(kind) => self.load_data(&name, kind, &mut context.borrow_mut()),
            None => self.load(&name, &mut context.borrow_mut()),
        }
    }
}

fn parser_message(e: &JsError) -> String {
    e.as_native().map_or_else(|| e.to_string(), |native| native.message().to_owned())
}

/// Formats a syntax `error` in the file `name` as `file:line:column: message`, which is the form
/// that users expect. `text` is the file's content.
fn format_syntax_error(name: &str, text: &str, error: &str) -> String {
    let error = error.trim();
    match split_position(error) {
        Some((message, line, column)) => {
            format!("{name}:{line}:{column}: {}", message.trim_end_matches([',', ' ']))
        }
        // If the text ends too early, Boa reports "abrupt end" without a position.
        None => {
            let last_line = text.lines().count().max(1);
            format!("{name}:{last_line}: {error}")
        }
    }
}

/// Splits an error like `unexpected token at line 2, col 7` into its message, line and column.
fn split_position(error: &str) -> Option<(&str, &str, &str)> {
    let (message, position) = error.rsplit_once(" at line ")?;
    let (line, rest) = position.split_once(", col ")?;
    line.parse::<u32>().ok()?;
    let column_digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    Some((message, line, &rest[..column_digits]))
}
