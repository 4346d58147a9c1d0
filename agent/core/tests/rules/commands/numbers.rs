//! Compares the field numbers (`#[n(…)]`) in the source of all crates with those of the releases,
//! in `numbers.txt`.
//!
//! Samples cover only the types and the fields that somebody has thought of. The source has them
//! all: the state, the files of a node, and the messages between its processes, which may be of
//! different releases too.
//!
//! A line has a type or a variant, and then `number:name` for each member. `?` marks a member that
//! may be missing, and brackets hold the other options of `#[cbor]`. At a release,
//! `DISCO_RECORD=numbers cargo test --workspace --locked --test rules commands` adds what is new.

use super::{HOW_TO_ADD, RELEASED};
use disco_model::command::FEATURE_LEVEL_MAX;
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    iter::Peekable,
    path::Path,
    str::Chars,
};

const TOP: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const RECORD: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/rules/commands/numbers.txt");

const HOW_TO_CHANGE: &str = "\
Releases have written these members, so their numbers and their encoding must stay. Edit numbers.txt only in these cases:
- a type or a member has a new name: rename it there too;
- a member is no longer read: replace its name by `-`, which keeps its number from being used again;
- a whole type is no longer read, from any release: delete its lines.";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Member {
    /// `Type` or `Type.Variant`, with its options.
    owner: String,
    number: u32,
    name: String,
}

#[derive(Clone)]
enum Token {
    Word(String),
    Mark(char),
    Group(char, Vec<Token>),
}

/// Reads up to a closing bracket or, at the top, to the end of the item.
fn tokens(text: &mut Peekable<Chars>, is_top: bool) -> Vec<Token> {
    let is_word = |c: &char| c.is_alphanumeric() || "_$".contains(*c);
    let mut found = Vec::new();
    while let Some(first) = text.next() {
        match first {
            '/' if text.peek() == Some(&'/') => while text.next_if(|c| *c != '\n').is_some() {},
            '"' => {
                let mut word = String::new();
                while let Some(c) = text.next().filter(|c| *c != '"') {
                    word.extend(if c == '\\' { text.next() } else { Some(c) });
                }
                found.push(Token::Word(word));
            }
            '(' | '[' | '{' => found.push(Token::Group(first, tokens(text, false))),
            ')' | ']' | '}' => break,
            _ if is_word(&first) => found.push(Token::Word(
                [first].into_iter().chain(std::iter::from_fn(|| text.next_if(is_word))).collect(),
            )),
            _ if first.is_whitespace() => {}
            _ => found.push(Token::Mark(first)),
        }
        if is_top && "{;".contains(first) {
            break;
        }
    }
    found
}

fn words(tokens: &[Token]) -> Vec<&str> {
    let mut found = Vec::new();
    for token in tokens {
        match token {
            Token::Word(word) => found.push(word.as_str()),
            Token::Group(_, inner) => found.extend(words(inner)),
            Token::Mark(_) => {}
        }
    }
    found
}

/// Takes the attributes and the visibility from the beginning of an item or a member. Returns its
/// number, and the options of `#[cbor]`.
fn attributes<'a>(tokens: &mut &'a [Token]) -> (Option<u32>, Vec<&'a str>) {
    let mut options = Vec::new();
    while let [Token::Mark('#'), Token::Group('[', inner), rest @ ..] = *tokens {
        let words = words(inner);
        if matches!(words[..], ["n" | "b" | "cbor", ..]) {
            options.extend(words.into_iter().filter(|word| !["n", "b", "cbor"].contains(word)));
        }
        *tokens = rest;
    }
    match *tokens {
        [Token::Word(word), Token::Group('(', _), rest @ ..] | [Token::Word(word), rest @ ..]
            if word == "pub" =>
        {
            *tokens = rest
        }
        _ => {}
    }
    let number = options
        .iter()
        .position(|word| word.parse::<u32>().is_ok())
        .and_then(|at| options.remove(at).parse().ok());
    (number, options)
}

fn with_options(name: &str, options: &[&str]) -> String {
    if options.is_empty() { name.to_owned() } else { format!("{name}[{}]", options.join(",")) }
}

/// Adds the members in the body of a type or a variant. The members of a tuple are named by their
/// position.
fn add_members(owner: &str, is_enum: bool, body: &[Token], found: &mut Vec<Member>) {
    let Some(Token::Group(bracket, body)) =
        body.iter().find(|token| matches!(token, Token::Group(..)))
    else {
        return;
    };
    let mut position = 0;
    // A comma between the parameters of a type cuts off a part without a number, which is skipped.
    for mut member in body.split(|token| matches!(token, Token::Mark(','))) {
        let (Some(number), mut options) = attributes(&mut member) else { continue };
        let words = words(member);
        let (name, kind) = if *bracket == '(' {
            (position.to_string(), words.first())
        } else {
            (words[0].to_owned(), words.get(1))
        };
        position += 1;
        let is_optional = !is_enum && (options.contains(&"default") || kind == Some(&"Option"));
        options.retain(|option| *option != "default");
        if is_enum {
            add_members(&format!("{owner}.{name}"), false, member, found);
        }
        found.push(Member {
            owner: owner.to_owned(),
            number,
            name: with_options(&name, &options) + if is_optional { "?" } else { "" },
        });
    }
}

#[derive(Default)]
struct Source {
    members: Vec<Member>,
    /// For each type of the model and the logic, the words in its definition.
    uses: BTreeMap<String, BTreeSet<String>>,
}

impl Source {
    fn read() -> Source {
        let mut source = Source::default();
        for package in ["agent", "ctl", "proto"] {
            source.add_folder(&Path::new(TOP).join(package));
        }
        source
    }

    fn add_folder(&mut self, folder: &Path) {
        for entry in fs::read_dir(folder).expect("the source can be read").flatten() {
            let path = entry.path();
            let name = entry.file_name();
            if ["tests", "tests.rs", "target"].iter().any(|skipped| name == *skipped) {
                continue;
            } else if path.is_dir() {
                self.add_folder(&path);
            } else if path.extension().is_some_and(|ending| ending == "rs") {
                let is_logic = ["agent/model", "agent/core"]
                    .iter()
                    .any(|one| path.starts_with(Path::new(TOP).join(one)));
                let text = fs::read_to_string(&path).expect("the source can be read");
                self.add_file(
                    &path.to_string_lossy(),
                    text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default(),
                    is_logic,
                );
            }
        }
    }

    fn add_file(&mut self, path: &str, text: &str, is_logic: bool) {
        let before = self.members.len();
        let mut numbers = 0;
        let mut start = 0;
        let mut next = 0;
        for line in text.split_inclusive('\n') {
            next += line.len();
            let line = line.trim_start();
            if line.starts_with("//") {
                continue;
            }
            numbers += ["#[n(", "#[b(", "(n(", "(b(", ", n("]
                .iter()
                .filter(|_| line.contains("#["))
                .flat_map(|n| line.matches(n))
                .count();
            let is_visibility =
                |word: &&str| word.starts_with("pub") || word.starts_with("crate::");
            let keyword = line.split(' ').find(|word| !is_visibility(word));
            if matches!(keyword, Some("struct" | "enum" | "type")) {
                let all = tokens(&mut text[start..].chars().peekable(), true);
                let mut item = &all[..];
                let (_, options) = attributes(&mut item);
                if let [_, Token::Word(name), body @ ..] = item {
                    add_members(
                        &with_options(name, &options),
                        keyword == Some("enum"),
                        body,
                        &mut self.members,
                    );
                    if is_logic {
                        self.uses
                            .entry(name.clone())
                            .or_default()
                            .extend(words(body).into_iter().map(String::from));
                    }
                }
            }
            if !line.starts_with("#[") {
                start = next;
            }
        }
        assert_eq!(
            self.members.len() - before,
            numbers,
            "{path} has numbers in a form that numbers.rs cannot read"
        );
    }

    /// The types that the log and the state contain.
    fn replicated(&self) -> BTreeSet<&str> {
        let mut found = BTreeSet::new();
        let mut next = vec!["Proposal", "State"];
        while let Some(name) = next.pop() {
            if let Some(uses) = self.uses.get(name)
                && found.insert(name)
            {
                next.extend(uses.iter().map(String::as_str));
            }
        }
        found
    }
}

fn recorded() -> Vec<Member> {
    let mut members = Vec::new();
    for line in fs::read_to_string(RECORD).expect("numbers.txt is part of the source").lines() {
        let (owner, rest) = line.split_once(' ').expect("a line has a type and members");
        for (number, name) in rest
            .split(' ')
            .map(|member| member.split_once(':').expect("a member has a number and a name"))
        {
            members.push(Member {
                owner: owner.into(),
                number: number.parse().expect("a number"),
                name: name.into(),
            });
        }
    }
    members
}

fn text(mut members: Vec<Member>) -> String {
    members.sort();
    let line = |of_one: &[Member]| {
        let words: Vec<String> =
            of_one.iter().map(|member| format!("{}:{}", member.number, member.name)).collect();
        format!("{} {}\n", of_one[0].owner, words.join(" "))
    };
    members.chunk_by(|a, b| a.owner == b.owner).map(line).collect()
}

/// Returns the recorded members that have changed, and the new members. Types of one name in
/// different modules count as one.
fn compare(recorded: &[Member], mut new: Vec<Member>) -> (Vec<Member>, Vec<Member>) {
    let (retired, mut changed): (Vec<Member>, Vec<Member>) =
        recorded.iter().cloned().partition(|member| member.name == "-");
    changed.retain(|old| {
        new.iter().position(|member| member == old).map(|at| new.remove(at)).is_none()
    });
    changed.extend(retired.into_iter().filter(|old| {
        new.iter().any(|member| (&member.owner, member.number) == (&old.owner, old.number))
    }));
    (changed, new)
}

#[test]
fn every_released_field_keeps_its_number() {
    let recorded = recorded();
    let (changed, new) = compare(&recorded, Source::read().members);
    assert!(
        changed.is_empty(),
        "\nrecorded, but changed:\n{}\nnew since the release:\n{}\n{HOW_TO_CHANGE}",
        text(changed),
        text(new)
    );
    if std::env::var_os("DISCO_RECORD").is_some_and(|what| what == "numbers") {
        fs::write(RECORD, text([recorded, new].concat())).expect("the record can be written");
    }
}

#[test]
fn anything_new_in_the_log_or_the_state_needs_a_new_level() {
    let source = Source::read();
    let replicated = source.replicated();
    assert!(
        ["ContainerSpec", "TaskRecord", "VolumeRecord"]
            .iter()
            .all(|name| replicated.contains(name)),
        "{replicated:?}"
    );
    let (_, mut new) = compare(&recorded(), source.members.clone());
    new.retain(|member| {
        member.owner.split(['.', '[']).next().is_some_and(|name| replicated.contains(name))
    });
    assert!(
        new.is_empty() || FEATURE_LEVEL_MAX > RELEASED.0,
        "\nnew since the release:\n{}\n{HOW_TO_ADD}",
        text(new)
    );
}

#[test]
fn each_change_of_an_encoding_is_noticed() {
    const FIRST: &str = "enum E {\n #[n(0)]\n A { #[n(0)] a: Map<u8, u8>, #[n(1)] b: Option<u8> \
                         },\n #[n(1)]\n B(#[n(0)] Vec<u8>),\n}";
    let members = |text: &str| {
        let mut source = Source::default();
        source.add_file("a sample", text, false);
        source.members
    };
    let mut recorded = members(FIRST);
    recorded.push(Member { owner: "E".into(), number: 2, name: "-".into() });
    for (from, to, changed) in [
        ("u8>),", "u8>), #[n(3)] C", ""),
        ("u8>),", "u8>), #[n(2)] C", "E 2:-\n"),
        ("#[n(1)] b", "#[n(2)] b", "E.A 1:b?\n"),
        ("#[n(1)]\n", "#[n(3)]\n", "E 1:B\n"),
        ("Option<u8>", "u8", "E.A 1:b?\n"),
        ("#[n(0)] Vec", "#[cbor(n(0), with = \"minicbor::bytes\")] Vec", "E.B 0:0\n"),
        ("enum", "#[cbor(map)]\nenum", "E 0:A 1:B\nE.A 0:a 1:b?\nE.B 0:0\n"),
    ] {
        assert_eq!(text(compare(&recorded, members(&FIRST.replace(from, to))).0), changed, "{to}");
    }
}
