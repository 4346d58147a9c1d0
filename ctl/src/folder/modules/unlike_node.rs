//! Finds code that silently gives a different result in the interpreter, Boa 0.22, than in Node.js.

use boa_ast::{
    Expression, Module, Spanned,
    expression::operator::{Binary, assign::AssignTarget, binary::BinaryOp, update::UpdateTarget},
    pattern::{ObjectPattern, ObjectPatternElement},
    visitor::{VisitWith, Visitor},
};
use boa_interner::Sym;
use std::{collections::BTreeSet, convert::Infallible, ops::ControlFlow};

// The texts of the three warnings.
const REST: &str = "unlike in Node, the rest (`...`) also gets the property that has a nested \
                    pattern; take that property apart in a second statement";
const OPERAND: &str = "unlike in Node, the variable on the left of the operator may already have \
                       the value that the right side gives it; change it in a statement of its own";
const META: &str = "`import.meta` is empty; to read a file of this folder, import it";

/// Returns a warning for each piece of code in `module`, the parsed `file`, that behaves
/// differently than in Node.js.
pub fn warnings(file: &str, module: &Module) -> Vec<String> {
    let mut search = Search::default();
    let ControlFlow::Continue(()) = search.visit_module(module);
    search.found.iter().map(|(line, text)| format!("{file}:{line}: {text}")).collect()
}

#[derive(Default)]
struct Search {
    /// The variables that are left operands of the operators whose right side is being visited.
    operands: Vec<Sym>,
    found: BTreeSet<(u32, &'static str)>,
}

impl Search {
    fn note(&mut self, place: &impl Spanned, text: &'static str) {
        self.found.insert((place.span().start().line_number(), text));
    }
}

/// Returns the variable that `expression` assigns to, increments or decrements, if any.
fn changed_variable(expression: &Expression) -> Option<Sym> {
    if let Expression::Assign(assign) = expression
        && let AssignTarget::Identifier(name) = assign.lhs()
    {
        return Some(name.sym());
    }
    if let Expression::Update(update) = expression
        && let UpdateTarget::Identifier(name) = update.target()
    {
        return Some(name.sym());
    }
    None
}

impl<'ast> Visitor<'ast> for Search {
    type BreakTy = Infallible;

    fn visit_expression(&mut self, expression: &'ast Expression) -> ControlFlow<Infallible> {
        if matches!(expression, Expression::ImportMeta(_)) {
            self.note(expression, META);
        }
        if changed_variable(expression).is_some_and(|name| self.operands.contains(&name)) {
            self.note(expression, OPERAND);
        }
        expression.visit_with(self)
    }

    /// Tracks the variable on the left of an operator while its operands are visited, to detect
    /// code like `a + a++`.
    fn visit_binary(&mut self, binary: &'ast Binary) -> ControlFlow<Infallible> {
        let outer_count = self.operands.len();
        if let Expression::Identifier(name) = binary.lhs()
            && !matches!(binary.op(), BinaryOp::Logical(_) | BinaryOp::Comma)
        {
            self.operands.push(name.sym());
        }
        binary.visit_with(self)?;
        self.operands.truncate(outer_count);
        ControlFlow::Continue(())
    }

    fn visit_object_pattern(&mut self, pattern: &'ast ObjectPattern) -> ControlFlow<Infallible> {
        let mut parts = pattern.bindings().iter();
        if pattern.has_rest() && parts.any(|it| matches!(it, ObjectPatternElement::Pattern { .. }))
        {
            self.note(pattern, REST);
        }
        pattern.visit_with(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::modules::syntax::parse;

    #[test]
    fn only_what_differs_from_node_gets_a_warning() {
        let source = "let { a, ...b } = x, { c: { d } } = x; a || (a = 1); a = a + d++;
            const { auth: { token }, ...rest } = x;
            a !== (a = d);
            a + a++;
            f(import.meta.url);";
        let expected = [(2, REST), (3, OPERAND), (4, OPERAND), (5, META)];
        let expected = expected.map(|(line, text)| format!("a.js:{line}: {text}"));
        let found = parse(source, |module, _| warnings("a.js", module));
        assert_eq!(found.unwrap_or_default(), expected);
    }
}
