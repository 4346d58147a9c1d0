//! Keeps the methods of `State` that replay has frozen apart from those that may change freely.
//!
//! Each `impl State` has one of two labels as its doc comment. The test follows the calls from the
//! methods that replay the log, and compares what it reaches with these labels.
//!
//! It reads formatted source, and knows no types. So `value.name(…)` counts as a call of every
//! method with that name, and a method may be labelled as frozen only because of a namesake. It
//! misses a free function that is imported by a glob or under another name, or that only a
//! constant names.

use super::{Source, assert_none, circles::tokens, sources};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

const FOLDERS: [&str; 2] = ["agent/core/src/logic/state/", "agent/core/src/logic/migrations/"];
const FROZEN: &str = "/// Frozen: replaying the log can call these methods.";
const NOT_FROZEN: &str = "/// Not frozen: replaying the log never calls these methods.";
/// The methods of `State` that every member calls for a log entry or a snapshot.
const ROOTS: [&str; 6] = ["apply", "seats_taken", "voters_changed", "digest", "encode", "decode"];

/// The `impl` around a method.
#[derive(Clone, Copy)]
struct Block<'a> {
    owner: &'a str,
    /// The line above the `impl`.
    label: &'a str,
    is_of_trait: bool,
}

struct Function<'a> {
    path: &'a str,
    name: &'a str,
    block: Option<Block<'a>>,
    tokens: Vec<&'a str>,
}

impl<'a> Function<'a> {
    fn owner(&self) -> Option<&'a str> {
        self.block.map(|block| block.owner)
    }

    fn is_root(&self) -> bool {
        // Operators and formatting call the methods of traits without naming them.
        self.block.is_some_and(|block| {
            block.is_of_trait || block.owner == "State" && ROOTS.contains(&self.name)
        })
    }
}

#[derive(Default)]
struct Code<'a> {
    functions: Vec<Function<'a>>,
    /// Each file's path with each word outside of its functions, which includes its imports.
    imports: BTreeSet<(&'a str, &'a str)>,
}

impl<'a> Code<'a> {
    fn add_file(&mut self, source: &'a Source) {
        let path = source.path.as_str();
        let all_lines: Vec<&str> = source.text.lines().collect();
        let mut block = None;
        let mut lines = source.code();
        while let Some((number, line)) = lines.next() {
            let mut words = tokens(line);
            if line.starts_with("impl") {
                let label = number.checked_sub(2).map_or("", |above| all_lines[above]);
                block = Some(Block {
                    owner: owner(&words),
                    label,
                    is_of_trait: words.contains(&"for"),
                });
            } else if line.starts_with('}') {
                block = None;
            } else if let Some(pair) = words.windows(2).find(|it| it[0] == "fn" && it[1] != "(")
                && !line.ends_with(';')
            {
                let name = pair[1];
                let end = if line.starts_with(' ') { "    }" } else { "}" };
                if !line.ends_with('}') {
                    let body = lines.by_ref().take_while(|(_, line)| *line != end);
                    words.extend(body.flat_map(|(_, line)| tokens(line)));
                }
                self.functions.push(Function { path, name, block, tokens: words });
            } else {
                self.imports.extend(words.into_iter().map(|word| (path, word)));
            }
        }
    }

    /// Whether the third of these tokens of `caller` may refer to `callee`, whose name it is.
    fn may_call(&self, caller: &Function<'a>, tokens: &[&str], callee: &Function<'a>) -> bool {
        match (tokens, callee.owner()) {
            (["self", ".", _, "(" | "::"] | ["Self", "::", ..], owner) => {
                owner.is_some() && owner == caller.owner()
            }
            // Two dots come before a range's end or a struct's base, which is no method.
            ([receiver, ".", _, next], owner) if *receiver != "." => {
                owner.is_some() && ["(", "::"].contains(next)
            }
            ([qualifier, "::", ..], Some(owner)) => *qualifier == owner,
            ([qualifier, "::", ..], None) => qualifier.starts_with(char::is_lowercase),
            ([_, "fn", ..], _) | (_, Some(_)) => false,
            (_, None) => {
                caller.path == callee.path || self.imports.contains(&(caller.path, callee.name))
            }
        }
    }

    /// Returns the positions of the functions that replay can reach, each with a chain of calls.
    fn reached(&self) -> BTreeMap<usize, String> {
        let mut by_name = BTreeMap::<&str, Vec<usize>>::new();
        let mut chains = BTreeMap::new();
        for (at, function) in self.functions.iter().enumerate() {
            by_name.entry(function.name).or_default().push(at);
            if function.is_root() {
                chains.insert(at, function.name.to_owned());
            }
        }

        let mut next: VecDeque<usize> = chains.keys().copied().collect();
        while let Some(from) = next.pop_front() {
            let caller = &self.functions[from];
            for tokens in caller.tokens.windows(4) {
                for &to in by_name.get(tokens[2]).into_iter().flatten() {
                    let callee = &self.functions[to];
                    if !chains.contains_key(&to) && self.may_call(caller, tokens, callee) {
                        let chain = format!("{} > {}", chains[&from], callee.name);
                        chains.insert(to, chain);
                        next.push_back(to);
                    }
                }
            }
        }
        chains
    }
}

/// Returns the name of the type in the first line of an `impl`: its last word with a capital
/// letter that is not in angle brackets.
fn owner<'a>(words: &[&'a str]) -> &'a str {
    let mut depth = 0;
    let mut found = "";
    for word in words {
        match *word {
            "<" => depth += 1,
            ">" => depth -= 1,
            _ if depth == 0 && word.starts_with(char::is_uppercase) => found = word,
            _ => {}
        }
    }
    found
}

/// Describes each method of `State` whose block has the wrong label.
fn misplaced(sources: &[Source]) -> Vec<String> {
    let mut code = Code::default();
    sources.iter().for_each(|source| code.add_file(source));
    let chains = code.reached();

    let mut found = Vec::new();
    for (at, Function { path, name, block, .. }) in code.functions.iter().enumerate() {
        let Some(Block { owner: "State", label, .. }) = block else { continue };
        match chains.get(&at) {
            Some(chain) if *label != FROZEN => found.push(format!("{path}: frozen: {chain}")),
            None if *label != NOT_FROZEN => found.push(format!("{path}: not frozen: {name}")),
            _ => {}
        }
    }
    found
}

#[test]
fn replay_calls_exactly_the_frozen_methods_of_the_state() {
    let (inside, outside): (Vec<Source>, Vec<Source>) = sources()
        .into_iter()
        .filter(|source| !source.is_test_module())
        .partition(|source| source.is_under(&FOLDERS));
    let has_methods = |source: &Source| source.code().any(|(_, line)| line == "impl State {");
    assert!(inside.iter().any(has_methods), "the state is no longer in {FOLDERS:?}");

    let elsewhere = outside.iter().filter(|it| it.is_under(&["agent/core/"]) && has_methods(it));
    assert_none(
        &format!("the methods of `State` belong in {FOLDERS:?}"),
        elsewhere.map(|source| source.path.clone()).collect(),
    );
    assert_none(
        &format!(
            "move each of these methods to an `impl State` with the right label:\n{FROZEN}\n\
             {NOT_FROZEN}\nOnce a method is frozen, its results must never change"
        ),
        misplaced(&inside),
    );
}

#[test]
fn a_call_from_replay_is_found_in_each_usual_form() {
    let with_body = |body: &str| {
        let text = format!(
            "{FROZEN}\nimpl State {{\n    fn apply(&mut self) {{\n        {body};\n    }}\n}}\n\
             {NOT_FROZEN}\nimpl State {{\n    fn query(&self) {{}}\n}}\n\
             fn helper(state: &State) {{\n    state.query();\n}}\n\
             impl<'a> View<'a> {{\n    fn new(&self) {{\n        self.state.query();\n    }}\n}}\n"
        );
        misplaced(&[Source { path: "a.rs".into(), text }])
    };
    for (body, chain) in [
        ("self.query()", "apply > query"),
        ("self.clone()\n            .query()", "apply > query"),
        ("copies.map(State::query)", "apply > query"),
        ("Self::query(self)", "apply > query"),
        ("helper(self)", "apply > helper > query"),
        ("Record { ..helper(self) }", "apply > helper > query"),
        ("View::new(self)", "apply > new > query"),
    ] {
        assert_eq!(with_body(body), [format!("a.rs: frozen: {chain}")], "{body}");
    }
    for body in ["self.query", "let query = 1", "Vec::new()", "// self.query()"] {
        assert_eq!(with_body(body), [""; 0], "{body}");
    }

    let text = format!("{FROZEN}\nimpl State {{\n    fn query(&self) {{}}\n}}\n");
    assert_eq!(misplaced(&[Source { path: "a.rs".into(), text }]), ["a.rs: not frozen: query"]);
}
