//! Finds undefined names in the user's JavaScript modules before they are deployed. JavaScript
//! reports such a name only when the line runs. In an event handler, that may be long after the
//! deploy, and a `catch` meant for failed requests may hide the error.
//!
//! A name counts as defined if the module declares it anywhere, or asks for its `typeof`.

use boa_ast::{
    Expression, Module, Spanned,
    expression::{
        Identifier,
        access::PropertyAccessField,
        literal::PropertyDefinition,
        operator::{Unary, unary::UnaryOp},
    },
    property::PropertyName,
    visitor::{VisitWith, Visitor},
};
use boa_interner::{Interner, Sym};
use disco_model::base::spelling::nearest;
use std::{
    collections::{HashMap, HashSet},
    convert::Infallible,
    ops::ControlFlow,
};

/// The maximum number of warnings for one module.
const WARNINGS_MAX: usize = 5;

/// Returns a warning for each name that `module` uses but that neither it nor the script engine
/// defines, up to `WARNINGS_MAX`. `module` is the parsed form of `source`, the text of `file`.
pub fn warnings(file: &str, source: &str, module: &Module, interner: &Interner) -> Vec<String> {
    // Packages have branches for other runtimes, and their users cannot change them.
    if file.contains("node_modules/") {
        return Vec::new();
    }
    let mut search = Search::default();
    let ControlFlow::Continue(()) = search.visit_module(module);
    let unknown = search.used.iter().filter(|(name, _)| !search.defined.contains(name));
    let mut unknown = Vec::from_iter(
        unknown.map(|(name, line)| (*line, interner.resolve_expect(*name).to_string())),
    );
    unknown.retain(|(_, name)| {
        name != "arguments"
            && disco_script::globals().all(|global| global != name)
            && !source.contains(&format!("globalThis.{name}"))
    });
    unknown.sort();
    let warning = |(line, name): &(u32, String)| {
        format!("{file}:{line}: `{name}` is not defined, so the script fails there{}", hint(name))
    };
    unknown.iter().take(WARNINGS_MAX).map(warning).collect()
}

/// Returns advice to append to the warning about the undefined `name`, or an empty string.
fn hint(name: &str) -> String {
    match name {
        "CompressionStream" | "DecompressionStream" => "; import \"node:zlib\"".into(),
        "EventTarget" => "; import \"node:events\"".into(),
        "require" => "; write `import`".into(),
        "cluster" => "; take it as a parameter, or write `disco.cluster`".into(),
        _ => nearest(name, disco_script::globals().map(String::from))
            .map(|suggestion| format!("; did you mean `{suggestion}`?"))
            .unwrap_or_default(),
    }
}

/// Collects the names that a module uses and those that it defines, without regard to scopes.
#[derive(Default)]
struct Search {
    /// Each name that is used, with the line of its first use.
    used: HashMap<Sym, u32>,
    defined: HashSet<Sym>,
}

impl Search {
    fn uses(&mut self, name: &Identifier) -> ControlFlow<Infallible> {
        self.used.entry(name.sym()).or_insert(name.span().start().line_number());
        ControlFlow::Continue(())
    }
}

impl<'ast> Visitor<'ast> for Search {
    type BreakTy = Infallible;

    /// Counts an identifier as defined. The methods below intercept uses and property names, so
    /// what arrives here is mainly declarations.
    fn visit_identifier(&mut self, name: &'ast Identifier) -> ControlFlow<Infallible> {
        self.defined.insert(name.sym());
        ControlFlow::Continue(())
    }

    fn visit_expression(&mut self, expression: &'ast Expression) -> ControlFlow<Infallible> {
        match expression {
            Expression::Identifier(name) => self.uses(name),
            other => other.visit_with(self),
        }
    }

    fn visit_unary(&mut self, unary: &'ast Unary) -> ControlFlow<Infallible> {
        match unary.target() {
            Expression::Identifier(name) if unary.op() == UnaryOp::TypeOf => {
                self.visit_identifier(name)
            }
            _ => unary.visit_with(self),
        }
    }

    fn visit_property_definition(
        &mut self,
        it: &'ast PropertyDefinition,
    ) -> ControlFlow<Infallible> {
        match it {
            PropertyDefinition::IdentifierReference(name) => self.uses(name),
            other => other.visit_with(self),
        }
    }

    fn visit_property_name(&mut self, name: &'ast PropertyName) -> ControlFlow<Infallible> {
        match name {
            PropertyName::Literal(_) => ControlFlow::Continue(()),
            PropertyName::Computed(name) => self.visit_expression(name),
        }
    }

    fn visit_property_access_field(
        &mut self,
        it: &'ast PropertyAccessField,
    ) -> ControlFlow<Infallible> {
        match it {
            PropertyAccessField::Const(_) => ControlFlow::Continue(()),
            PropertyAccessField::Expr(name) => self.visit_expression(name),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::folder::modules::syntax::parse;

    fn warnings(file: &str, source: &str) -> Vec<String> {
        parse(source, |module, interner| super::warnings(file, source, module, interner))
            .expect("the syntax is right")
    }

    #[test]
    fn only_names_that_nothing_defines_get_a_warning() {
        let fine = "import a, { b as c } from './a.js'; import * as d from './d.js';
            export function f({ e, g: [h] = [], ...i }, ...j) {
              for (const k of [a, c, d, e, h, i, j, f, arguments]) try { k.other } catch (l) { l }
              class M extends Error { n = M; #o() { return new URL(this.n) } }
              for (var p in {}) p;
              return [function q() { q }, async (r) => r, function* s() { s }, async function t() { t }];
            }
            if (typeof process === 'object') process.exit();";
        assert_eq!(warnings("a.js", fine), [""; 0]);
        let wrong = "const a = { Deno: 1 };\nevery('1s', () => a.Deno + Deno.from(`${fetsh}`));\nf({ port })";
        let found = warnings("a.js", wrong);
        let expected = ["2: `Deno`", "2: `fetsh`", "3: `f`", "3: `port`"];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        assert!(found.iter().zip(expected).all(|(text, part)| text.contains(part)), "{found:?}");
        assert!(found[1].ends_with("did you mean `fetch`?"), "{found:?}");
    }
}
