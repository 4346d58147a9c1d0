//! Finds the name of the project in the source text of cluster.js (`export const project = "blog";`), without running the script.
//!
//! Commands need to know the project before they contact the cluster. When the leader runs the module later, it refuses the module if the
//! exported name differs from the name found here.

use super::tokens::{Token, Tokens};

#[derive(Clone, Copy)]
enum State {
    Other,
    /// After a dot: in `thing.export`, `export` is the name of a property.
    Member,
    Export,
    /// `export const`
    Declaration,
    /// `export const project`, with its line number.
    Name(usize),
    /// `export const project =`
    Value(usize),
    /// `export {`
    List,
}

/// The name of the project. `None`: the source text does not export one.
///
/// # Errors
/// Returns the number of the line that exports `project` as something other than a plain string.
pub fn exported(source: &str) -> Result<Option<String>, usize> {
    let mut state = State::Other;
    for (line, token) in Tokens::new(source) {
        state = match (state, token) {
            (State::Member, Token::Word(_)) => State::Other,
            (State::Export, Token::Word(word)) if ["const", "let", "var", "function", "async", "class"].contains(&word.as_str()) => {
                State::Declaration
            }
            (State::Export, Token::Sign('{')) => State::List,
            (State::Declaration, Token::Word(word)) if word == "project" => State::Name(line),
            (State::Name(line), Token::Sign('=')) => State::Value(line),
            (State::Value(_), Token::Text(name)) => return Ok(Some(name)),
            (State::Name(line) | State::Value(line), _) => return Err(line),
            (State::List, Token::Word(word)) if word == "project" => return Err(line),
            (State::List, Token::Sign('}')) => State::Other,
            (State::List, _) => State::List,
            (_, Token::Word(word)) if word == "export" => State::Export,
            (_, Token::Sign('.')) => State::Member,
            _ => State::Other,
        };
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::exported;

    #[test]
    fn a_project_is_a_plain_text_or_refused_with_its_line() {
        let named = Ok(Some("blog".to_owned()));
        let table = [
            ("export const project = \"blog\";", named.clone()),
            ("import './a.js'\nexport let project='blog'", named),
            ("export const projects = \"blog\"; const project = \"blog\"", Ok(None)),
            ("// export const project = \"blog\"\n'export const project = 1'", Ok(None)),
            ("export const a = { project: 'blog' }; export { a as b }", Ok(None)),
            ("x.export; const project = 'blog'", Ok(None)),
            ("\nexport const project = name;", Err(2)),
            ("export const project = `blog`", Err(1)),
            ("const project = 'blog';\nexport { project };", Err(2)),
            ("export { a, name as project } from './a.js'", Err(1)),
            ("export function project() {}", Err(1)),
        ];
        for (source, expected) in table {
            assert_eq!(exported(source), expected, "{source}");
        }
    }
}
