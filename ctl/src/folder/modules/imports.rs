//! Finds the modules that a source text imports, without running it or parsing all of it.
//!
//! The search misses an `import(name)` whose argument is computed at run time. Unless `disco` sends that module anyway, the import fails on
//! the leader, with an error that names the module.

use super::tokens::{Token, Tokens};

/// An import: its line, counted from 1, and the text between its quotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Import {
    pub line: usize,
    pub specifier: String,
}

/// All imports of these forms, in order: `import … from "x"`, `import "x"`, `import("x")` and `export … from "x"`.
pub fn imports(source: &str) -> Vec<Import> {
    let mut found = Vec::new();
    // Whether the tokens since `import` or `export` can still lead to the name of a module.
    let mut state = State::Other;
    for (line, token) in Tokens::new(source) {
        state = match (state, token) {
            (State::Import | State::From, Token::Text(specifier)) => {
                found.push(Import { line, specifier });
                State::Other
            }
            // `import.meta` imports nothing, but `import(` and `import {` do.
            (State::Import, Token::Sign('.')) => State::Other,
            (State::Import, Token::Sign('(')) => State::Import,
            (State::Import | State::Clause | State::From, Token::Word(word)) if word == "from" => State::From,
            (State::Import | State::Clause | State::From, Token::Word(_) | Token::Sign('{' | '}' | ',' | '*')) => State::Clause,
            // In `thing.import`, `import` is the name of a property.
            (State::Member, Token::Word(_)) => State::Other,
            (_, Token::Word(word)) if word == "import" => State::Import,
            (_, Token::Word(word)) if word == "export" => State::Export,
            // `export { a } from` and `export * from` import a module. Any other `export` declares something in this module.
            (State::Export, Token::Sign('{' | '*')) => State::Clause,
            (_, Token::Sign('.')) => State::Member,
            _ => State::Other,
        };
    }
    found
}

/// The names that the source imports from one module.
///
/// # Errors
/// Returns the line number of an import that does not list its names, like `import * as all`.
pub fn names(source: &str, module: &str) -> Result<Vec<String>, usize> {
    let (mut names, mut clause) = (Vec::new(), Vec::new());
    for (line, token) in Tokens::new(source) {
        match token {
            Token::Word(word) if word == "import" || word == "export" => clause.clear(),
            Token::Word(word) => clause.push(word),
            Token::Sign(sign) => clause.push(sign.to_string()),
            Token::Text(text) if text == module => match clause.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["{", ref listed @ .., "}", "from"] => {
                    // `TAG as tag` imports TAG.
                    names.extend(listed.split(|word| *word == ",").filter_map(|name| name.first()).map(|name| (*name).to_owned()));
                }
                [.., "from"] | ["("] => return Err(line),
                _ => {}
            },
            Token::Text(_) | Token::Other => clause.clear(),
        }
    }
    Ok(names)
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Other,
    Member,
    Import,
    Export,
    Clause,
    From,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(source: &str) -> Vec<(usize, String)> {
        imports(source).into_iter().map(|i| (i.line, i.specifier)).collect()
    }

    #[test]
    fn every_form_of_import_is_found_with_its_line() {
        let table = [
            ("import \"./a.js\"", vec![(1, "./a.js")]),
            ("\n\nimport a from './a.js';", vec![(3, "./a.js")]),
            ("import { a, b as c } from \"./a.js\"\nimport * as d from './b.js'", vec![(1, "./a.js"), (2, "./b.js")]),
            ("import {\n  a,\n} from './a.js';", vec![(3, "./a.js")]),
            ("import d, { from } from './a.js'", vec![(1, "./a.js")]),
            (
                "export { a } from './a.js'; export * from './b.js'; export * as c from './c.js'",
                vec![(1, "./a.js"), (1, "./b.js"), (1, "./c.js")],
            ),
            ("const m = await import('./a.js')", vec![(1, "./a.js")]),
            ("x/2; import './a.js'", vec![(1, "./a.js")]),
            ("f(`${a + `${b}`} import './no.js'`); import './a.js'", vec![(1, "./a.js")]),
            ("`${ {a: {}} }`; import './a.js'", vec![(1, "./a.js")]),
            ("s.replace(/[/'\"]/g, '')\nimport './a.js'", vec![(2, "./a.js")]),
        ];
        for (source, expected) in table {
            let expected: Vec<_> = expected.into_iter().map(|(line, s)| (line, s.to_owned())).collect();
            assert_eq!(found(source), expected, "{source}");
        }
    }

    #[test]
    fn the_names_of_an_import_are_found() {
        let table: [(&str, Result<&[&str], usize>); 8] = [
            ("import { TAG, HOST as host, } from 'env'", Ok(&["TAG", "HOST"])),
            ("import {\n A } from \"env\"; import { no } from './env'; import { B } from 'env'", Ok(&["A", "B"])),
            ("import 'env'; log('env')", Ok(&[])),
            ("export { A } from 'env'", Ok(&["A"])),
            ("\nimport * as all from 'env'", Err(2)),
            ("import all, { A } from 'env'", Err(1)),
            ("await import('env')", Err(1)),
            ("// import { A } from 'env'", Ok(&[])),
        ];
        for (source, expected) in table {
            assert_eq!(names(source, "env"), expected.map(|names| names.iter().map(|name| (*name).to_owned()).collect()), "{source}");
        }
    }

    #[test]
    fn text_that_only_looks_like_an_import_is_ignored() {
        let table = [
            "// import './a.js'",
            "/* import './a.js' */",
            "const text = \"import './a.js'\"",
            "const text = `import './a.js'`",
            "const import_ = './a.js'",
            "api.import('./a.js')",
            "import.meta.url + './a.js'",
            "const re = /import '.\\/a.js'/",
            "export const a = './a.js'",
            "export default './a.js'",
            "export function from() { return './a.js' }",
            "import(name)",
            "it's an unfinished string\n",
        ];
        for source in table {
            assert_eq!(found(source), [], "{source}");
        }
    }
}
