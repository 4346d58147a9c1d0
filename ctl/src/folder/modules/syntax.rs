//! Parses a module with the parser of the script engine, without running it.

use boa_ast::{Module, scope::Scope};
use boa_interner::Interner;
use boa_parser::{Parser, Source};
use std::{panic, thread};

/// The script engine runs out of stack long before this depth of brackets.
const DEPTH_MAX: usize = 2_000;
/// The parser is recursive and has no limit, so its stack must fit the text. Brackets cost the
/// most, but chains like `a = b = c` nest too. Only the part of a stack that is used takes memory.
const STACK_BYTES: usize = 8 << 20;
const STACK_BYTES_PER_BRACKET: usize = 256 << 10;
const STACK_BYTES_PER_SYMBOL: usize = 16 << 10;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    #[error("SyntaxError: {0}")]
    Syntax(String),
    #[error("it is nested too deeply")]
    TooDeep,
}

/// Parses `source` as a JavaScript module, and returns the result of `inspect` for its syntax tree.
/// The parser is recursive, so it runs on a thread whose stack is sized for the text.
pub fn parse<T: Send>(
    source: &str,
    inspect: impl Fn(&Module, &Interner) -> T + Sync,
) -> Result<T, SyntaxError> {
    // The parser, Boa, reports an error if the text ends with `export { a }` and no semicolon.
    // Append an empty statement to avoid that.
    let terminated = format!("{source}\n;");
    let work = || {
        let mut interner = Interner::new();
        let module = Parser::new(Source::from_bytes(&terminated))
            .parse_module(&Scope::new_global(), &mut interner);
        Ok(inspect(&module.map_err(|error| SyntaxError::Syntax(error.to_string()))?, &interner))
    };
    let mut stack_size = stack_bytes(source).ok_or(SyntaxError::TooDeep)?;
    thread::scope(|scope| {
        loop {
            match thread::Builder::new().stack_size(stack_size).spawn_scoped(scope, work) {
                Ok(thread) => {
                    return thread.join().unwrap_or_else(|cause| panic::resume_unwind(cause));
                }

                // A small machine may refuse so large a stack. Ordinary texts need far less, so try
                // half.
                Err(_) if stack_size > STACK_BYTES => stack_size /= 2,
                Err(_) => return work(),
            }
        }
    })
}

/// Estimates an upper bound for the stack that the recursive parser needs for `source`. Returns
/// `None` if brackets are nested too deeply.
///
/// The parser recurses at each bracket, and may do so at any other symbol, as in `a = b = c`. For
/// simplicity, brackets and symbols inside strings and comments are counted too.
fn stack_bytes(source: &str) -> Option<usize> {
    let (mut depth, mut deepest) = (0_usize, 0);
    for byte in source.bytes() {
        match byte {
            b'(' | b'[' | b'{' => depth += 1,
            b')' | b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    let symbol_count = source.bytes().filter(|byte| !byte.is_ascii_alphanumeric()).count();
    (deepest <= DEPTH_MAX).then_some(
        STACK_BYTES + deepest * STACK_BYTES_PER_BRACKET + symbol_count * STACK_BYTES_PER_SYMBOL,
    )
}

/// The number of the first line that `has` accepts and that does not begin like a comment. The
/// syntax tree knows no lines of `import` and `export` declarations, and messages need them.
pub fn line_of(source: &str, has: impl Fn(&str) -> bool) -> Option<usize> {
    let is_comment =
        |line: &str| ["//", "/*", "* "].iter().any(|sign| line.trim_start().starts_with(sign));
    source.lines().position(|line| has(line) && !is_comment(line)).map(|index| index + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_nesting_does_not_overflow_the_stack() {
        let nested = |open: &str, close: &str, depth| {
            parse(&format!("{}a{}", open.repeat(depth), close.repeat(depth)), |_, _| ())
        };
        assert_eq!(nested("(", ")", DEPTH_MAX + 1), Err(SyntaxError::TooDeep));
        assert_eq!(nested("(", ")", DEPTH_MAX), Ok(()));
        for (open, close) in [
            ("!", ""),
            ("a=", ""),
            ("a=>", ""),
            ("a+", ""),
            ("new ", ""),
            ("if(a)", ""),
            ("[", "]"),
            ("`${", "}`"),
        ] {
            assert_eq!(nested(open, close, 1_500), Ok(()), "{open}");
        }
    }
}
