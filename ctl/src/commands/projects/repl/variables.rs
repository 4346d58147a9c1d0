//! The variables of `disco repl`.
//!
//! The leader evaluates each line in isolation and keeps no state. So `disco` keeps the values of
//! variables, and sends each line together with the variables that the line uses. JSON cannot
//! express some values, such as functions. For such a value, `disco` sends the original line that
//! declared the variable.

use super::tokens::{Token, Tokens};
use serde_json::{Map, Value};

/// JavaScript that classifies a value: 0 if JSON can express it, 1 if it is a function,
/// otherwise 2.
const SORT: &str = "const $sort = (v) => v === undefined || v === null || ['string', \
                    'boolean'].includes(typeof v) || Number.isFinite(v) ? 0 : typeof v === \
                    'function' ? 1 : typeof v === 'object' && [Object.prototype, \
                    Array.prototype].includes(Object.getPrototypeOf(v)) ? \
                    (Object.values(v).every((w) => $sort(w) === 0) ? 0 : 2) : 2;";
/// The results of `SORT` for a value that JSON can express, and for a function.
const KIND_JSON: u64 = 0;
const KIND_FUNCTION: u64 = 1;
/// The first words of statements that are not expressions.
const STATEMENTS: [&str; 13] = [
    "break", "class", "const", "continue", "do", "for", "if", "let", "return", "switch", "throw",
    "try", "while",
];

/// The variables in the order in which they were declared.
#[derive(Default)]
pub struct Variables(Vec<Variable>);

struct Variable {
    name: String,
    /// The statement that declares it.
    declaration: String,
}

/// A line in the form in which it is sent to the leader.
pub struct PreparedLine {
    pub text: String,
    line: String,
    /// The variables that the line declares or changes. If there are none, the leader answers with
    /// the line's value. Otherwise the leader answers with the values of these variables.
    names: Vec<String>,
    /// Whether the line is an assignment. Unlike a declaration, an assignment has a value to print.
    assigns: bool,
}

/// What to print for a line that declares variables.
#[derive(Debug, PartialEq, Eq)]
pub struct Kept {
    /// The value of an assignment.
    pub value: Option<String>,
    pub note: Option<String>,
}

impl PreparedLine {
    /// Whether the leader's answer must be passed to [`Variables::store_results`].
    pub fn declares(&self) -> bool {
        !self.names.is_empty()
    }
}

impl Variables {
    /// Turns a line of the REPL into the code that the leader evaluates. The leader keeps no state
    /// between lines, so the declarations of the variables that the line uses come first.
    ///
    /// If the line declares or assigns variables, the code returns their values instead of the
    /// line's, to be passed to [`Self::store_results`].
    pub fn prepare_line(&self, line: &str) -> PreparedLine {
        let line = line.trim().trim_end_matches(';').to_owned();
        let tokens: Vec<Token> = Tokens::new(&line).collect();
        let declared_names = declared(&tokens);
        let earlier_declarations = self.declarations_needed_by(&tokens, &declared_names);

        // Find the variables that the line sets: new ones, or else one that exists already.
        let mut names = declared_names;
        if names.is_empty()
            && let Some(name) = assigned(&tokens)
            && self.0.iter().any(|variable| variable.name == name)
        {
            names.push(name);
        }

        let text = if !names.is_empty() {
            format!("{earlier_declarations}\n{line}\n;{}", code_to_return_variables(&names))
        } else if earlier_declarations.is_empty() {
            line.clone()
        } else if is_statement(&tokens) {
            format!("{earlier_declarations}\n{line}")
        } else {
            // The code now has several statements, so the expression's value needs a `return`.
            format!("{earlier_declarations}\nreturn (\n{line}\n)")
        };

        // An assignment like `x += 1` has an operator as its second token, unlike `let x = 1`. Only
        // an assignment prints a value.
        let has_operator_second = matches!(tokens.get(1), Some(Token::Sign(_)));
        let assigns = names.len() == 1 && has_operator_second;
        PreparedLine { text, line, names, assigns }
    }

    /// Stores the variables that the line `prepared` has declared or changed, using the values in
    /// the leader's `answer`. Returns what to print for the line.
    ///
    /// # Errors
    /// The values are so long that the answer was truncated.
    pub fn store_results(&mut self, prepared: &PreparedLine, answer: &str) -> Result<Kept, String> {
        let names = prepared.names.join(", ");
        let answer: Value = serde_json::from_str(answer)
            .map_err(|_| format!("the value of {names} is too long to be kept"))?;

        // The answer says what kind of values the variables have. It includes the values only if
        // JSON can express them all, and leaves out those that are `undefined`.
        let kind = answer["$kind"].as_u64();
        let no_values = Map::new();
        let values = answer["values"].as_object().unwrap_or(&no_values);

        self.0.retain(|variable| !prepared.names.contains(&variable.name));
        for name in &prepared.names {
            let declaration = match (kind, values.get(name)) {
                (Some(KIND_JSON), Some(value)) => format!("let {name} = {value};"),
                (Some(KIND_JSON), None) => format!("let {name};"),
                // Without a value, store the line itself, to be evaluated again at each use.
                _ => format!("{};", prepared.line),
            };
            self.0.push(Variable { name: name.clone(), declaration });
        }

        // As in other JavaScript REPLs, an assignment prints its value and a declaration does not.
        let value = match values.values().next() {
            _ if !prepared.assigns => None,
            Some(value) => Some(format!("{value:#}")),
            None => Some("undefined".into()),
        };

        // Defining a function again is harmless. But a line like `let start = new Date()` gives
        // another result at each use, so tell the user.
        let note = match kind {
            Some(KIND_JSON | KIND_FUNCTION) => None,
            _ => Some(format!(
                "note: {names} cannot be kept as a value, so this line is evaluated again when you \
                 use it"
            )),
        };
        Ok(Kept { value, note })
    }

    /// Returns the declarations, as one line of code, of the stored variables that `tokens` use,
    /// directly or through other declarations. The variables in `except` are left out.
    fn declarations_needed_by(&self, tokens: &[Token], except: &[String]) -> String {
        let mentions = |tokens: &[Token], name: &str| {
            tokens.iter().any(|token| matches!(token, Token::Word(word) if word == name))
        };

        // Repeat until no further variable turns out to be needed.
        let mut used = vec![false; self.0.len()];
        loop {
            let used_before = used.clone();
            for (index, variable) in
                self.0.iter().enumerate().filter(|(_, variable)| !except.contains(&variable.name))
            {
                let is_used_indirectly =
                    self.0.iter().zip(&used_before).filter(|(_, used)| **used).any(|(other, _)| {
                        let tokens: Vec<Token> = Tokens::new(&other.declaration).collect();
                        mentions(&tokens, &variable.name)
                    });
                used[index] |= is_used_indirectly || mentions(tokens, &variable.name);
            }
            if used == used_before {
                break;
            }
        }

        let mut declarations: Vec<&str> = Vec::new();
        for (variable, _) in self.0.iter().zip(used).filter(|(_, used)| *used) {
            // One line may have declared several variables.
            if !declarations.contains(&variable.declaration.as_str()) {
                declarations.push(&variable.declaration);
            }
        }
        declarations.join(" ")
    }
}

/// Returns a block of JavaScript that returns the variables `names`, as in
/// `{ $kind: 0, values: { a: 1 } }`.
///
/// `$kind` is 0 if JSON can express all the values, 1 if the others are functions, and otherwise 2.
/// Unless it is 0, `values` is empty.
fn code_to_return_variables(names: &[String]) -> String {
    let name_list = names.join(", ");
    let return_values = format!(
        "const $kind = Math.max(...[{name_list}].map($sort)); return {{ $kind, values: \
         $kind ? {{}} : {{ {name_list} }} }}"
    );
    // `SORT` defines the function `$sort`, which gives that number for one value.
    format!("{{ {SORT}\n{return_values} }}")
}

/// The variables that a line like `let a = 1, { b, c: d } = x` declares.
fn declared(tokens: &[Token]) -> Vec<String> {
    let (first, rest) = match tokens {
        [Token::Word(word), rest @ ..] => (word.as_str(), rest),
        _ => return Vec::new(),
    };
    match (first, rest) {
        ("let" | "const" | "var", _) => {}
        ("function" | "class", [Token::Word(name), ..]) => return vec![name.clone()],
        ("async", [Token::Word(word), Token::Word(name), ..]) if word == "function" => {
            return vec![name.clone()];
        }
        _ => return Vec::new(),
    }

    let mut names = Vec::new();
    let mut depth = 0;
    // While the scan is inside an initializer, this is the bracket depth at which the initializer
    // began. Names in an initializer are not declarations.
    let mut value: Option<i32> = None;
    for token in rest {
        match token {
            Token::Sign('(' | '[' | '{') => depth += 1,
            Token::Sign(')' | ']' | '}') => {
                depth -= 1;
                value = value.filter(|began| *began <= depth);
            }
            Token::Sign(';') if depth == 0 => break,
            Token::Sign(',') if value == Some(depth) => value = None,
            Token::Sign('=') if value.is_none() => value = Some(depth),
            // `{ c: d }` declares d.
            Token::Sign(':') if value.is_none() => drop(names.pop()),
            Token::Word(word) if value.is_none() => names.push(word.clone()),
            _ => {}
        }
    }
    names
}

/// The variable that a line like `a = 1`, `a += 1` or `a++` changes.
fn assigned(tokens: &[Token]) -> Option<String> {
    let [Token::Word(name), Token::Sign(first), rest @ ..] = tokens else { return None };
    let next = if let Some(Token::Sign(sign)) = rest.first() { Some(*sign) } else { None };
    let changes = match (first, next) {
        ('=', next) => !matches!(next, Some('=' | '>')),
        ('+', Some('+')) | ('-', Some('-')) => rest.len() == 1,
        (operator, next) => "+-*/%&|^".contains(*operator) && next == Some('='),
    };
    changes.then(|| name.clone())
}

/// Returns whether a line is a statement rather than an expression, judging by its first word and
/// by semicolons.
fn is_statement(tokens: &[Token]) -> bool {
    matches!(tokens.first(), Some(Token::Word(word)) if STATEMENTS.contains(&word.as_str()))
        || tokens.contains(&Token::Sign(';'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_names_are_found() {
        for (line, expected) in [
            ("let x = 1", vec!["x"]),
            ("const a = f(b, c), d = [e]", vec!["a", "d"]),
            ("const { a, b: c, d = 4, ...rest } = x", vec!["a", "c", "d", "rest"]),
            ("let [a, [b]] = x; let c", vec!["a", "b"]),
            ("let x", vec!["x"]),
            ("let f = (a, b) => a", vec!["f"]),
            ("async function f(a) {}", vec!["f"]),
            ("letter = 1", vec![]),
            ("f(let_)", vec![]),
        ] {
            let tokens: Vec<Token> = Tokens::new(line).collect();
            assert_eq!(declared(&tokens), expected, "{line}");
        }
    }

    #[test]
    fn a_line_gets_the_variables_that_it_uses() {
        let mut variables = Variables::default();
        let mut keep = |line: &str, answer: &str| {
            let asked = variables.prepare_line(line);
            (asked.text.clone(), variables.store_results(&asked, answer))
        };
        let silent = Ok(Kept { value: None, note: None });
        assert_eq!(keep("let x = 1;", r#"{ "$kind": 0, "values": { "x": 1 } }"#).1, silent);
        assert!(
            keep("const y = 2", r#"{ "$kind": 0, "values": { "y": 2 } }"#)
                .0
                .starts_with("\nconst y = 2\n;")
        );
        assert_eq!(
            keep("const f = () => x", r#"{ "$kind": 1, "values": {} }"#).1,
            silent,
            "a function is kept as text"
        );
        let (text, kept) =
            keep("let web = cluster.service('web')", r#"{ "$kind": 2, "values": {} }"#);
        let note = kept
            .expect("the line is kept")
            .note
            .expect("the user must be told that the line runs again");
        assert!(text.contains("{ web }") && note.contains("evaluated again"), "{text}\n{note}");
        let (text, kept) = keep("x += y", r#"{ "$kind": 0, "values": { "x": 3 } }"#);
        assert!(text.starts_with("let x = 1; let y = 2;\nx += y\n;"), "{text}");
        assert_eq!(kept, Ok(Kept { value: Some("3".into()), note: None }));
        for (line, expected) in [
            ("1 + 1", "1 + 1"),
            ("y;", "let y = 2;\nreturn (\ny\n)"),
            ("f()", "const f = () => x; let x = 3;\nreturn (\nf()\n)"),
            ("if (y) return 1", "let y = 2;\nif (y) return 1"),
            ("web.status()", "let web = cluster.service('web');\nreturn (\nweb.status()\n)"),
            ("y == 2", "let y = 2;\nreturn (\ny == 2\n)"),
        ] {
            assert_eq!(variables.prepare_line(line).text, expected, "{line}");
        }
        assert!(
            variables.prepare_line("let y = 5").text.starts_with("\nlet y = 5\n"),
            "a variable may be declared again"
        );
        assert!(
            variables.store_results(&variables.prepare_line("let z = ''"), "{ \"cut…").is_err()
        );
    }
}
