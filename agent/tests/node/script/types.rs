//! Checks that `docs/reference/disco.d.ts` declares exactly the names that scripts can use. Editors
//! use those declarations for completion.

use std::{collections::BTreeSet, future::Future, path::PathBuf, pin::Pin};

use disco_script::{HostOps, Modules, ScriptHost, ScriptOptions};
use serde_json::Value;

const TYPES: &str = include_str!("../../../../docs/reference/disco.d.ts");

/// Names that exist only to give a clear error when a script uses them (see cluster.rs and
/// mistakes.rs). `disco.d.ts` does not declare these names.
const REFUSED: [&str; 1] = ["Cluster.link"];

/// The editor has their types. Ours would collide with those of an app in the same folder.
const STANDARD: [&str; 3] = ["console", "setTimeout", "clearTimeout"];

const INIT: &str = "export function init() { return new Cluster({ name: 'c', provider: new \
                    Provider.Local({ name: 'l' }) }); }\n";

struct Nobody;

impl HostOps for Nobody {
    fn call<'a>(
        &'a self,
        op: &'a str,
        _: Value,
    ) -> Pin<Box<dyn Future<Output = Result<Value, String>> + 'a>> {
        Box::pin(
            async move { Err(format!("this test expects no call, but the script called {op}")) },
        )
    }

    fn console(&self, _: &str, text: &str) {
        panic!("unexpected output: {text}");
    }
}

/// The names that a script can use: `delay`, `Cluster`, `Cluster.scale`, `Provider.Local`,
/// `console.log`, …
fn bound() -> BTreeSet<String> {
    let source = r#"
        import * as disco from "disco";
        const standard = new Set(["constructor", "length", "name", "prototype"]);
        const members = (object) => Object.getOwnPropertyNames(object).filter((name) => !standard.has(name));
        export function list() {
          const found = [];
          for (const name of Object.keys(disco)) {
            const value = disco[name];
            if (globalThis[name] !== value) throw new Error(`${name} is not a global variable`);
            found.push(name);
            if (typeof value === "function" && Object.getOwnPropertyDescriptor(value, "prototype")?.writable === false) {
              found.push(...members(value).map((m) => `${name}.${m}`));
              for (const m of Object.getOwnPropertyNames(value.prototype)) if (m !== "constructor") found.push(`${name}.${m}`);
            } else if (typeof value === "object" && name !== "ENV") {
              found.push(...members(value).map((m) => `${name}.${m}`));
            }
          }
          const cluster = new Cluster({ name: "c", provider: new Provider.Local({ name: "l" }) });
          for (const object of [cluster.key("k"), cluster.service("s")])
            for (const m of Object.getOwnPropertyNames(Object.getPrototypeOf(object))) if (m !== "constructor") found.push(`${object.constructor.name}.${m}`);
          return JSON.stringify(found);
        }
    "#;
    let modules = Modules::Memory([("cluster.js".to_owned(), format!("{INIT}{source}"))].into());
    let options = ScriptOptions {
        exe: PathBuf::from(env!("CARGO_BIN_EXE_discod")),
        ..ScriptOptions::new(modules)
    };
    let list = smol::block_on(ScriptHost::for_cluster(options).evaluate("list()", "c", &Nobody));
    let list: String = serde_json::from_str(&list.expect("the bindings can be listed"))
        .expect("the output is a JSON string");
    serde_json::from_str(&list).expect("a list of names")
}

/// The names that `disco.d.ts` declares, in the same form as the result of `bound`.
fn declared() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut inside: Option<String> = None;
    for line in TYPES.lines() {
        let word = |text: &str| {
            text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect::<String>()
        };
        if let Some(declaration) = ["declare function ", "declare const ", "declare class "]
            .iter()
            .find_map(|d| line.strip_prefix(d))
        {
            names.insert(word(declaration));
            inside = line.ends_with('{').then(|| word(declaration));
        } else if let Some((owner, rest)) = ["Key", "Service"]
            .iter()
            .find_map(|o| Some((o, line.strip_prefix(&format!("interface {o} {{ "))?)))
        {
            let members =
                rest.split("; ").map(|member| word(member.trim_start_matches("readonly ")));
            names.extend(
                members.filter(|name| !name.is_empty()).map(|name| format!("{owner}.{name}")),
            );
        } else if line.starts_with('}') {
            inside = None;
        } else if let (Some(owner), Some(member)) = (&inside, line.strip_prefix("  ")) {
            let member = member.trim_start_matches("static ").trim_start_matches("readonly ");
            if !member.starts_with([' ', '/', '}', '*'])
                && !member.starts_with("private ")
                && !member.starts_with("constructor")
            {
                names.insert(format!("{owner}.{}", word(member)));
            }
        }
    }
    names
}

#[test]
fn the_types_declare_exactly_what_the_bindings_have() {
    let refused = |name: &String| {
        !REFUSED
            .iter()
            .chain(&STANDARD)
            .any(|r| name == r || name.strip_prefix(r).is_some_and(|rest| rest.starts_with('.')))
    };
    let bound = bound();
    let declared = declared();
    assert!(
        declared.contains("Cluster.scale") && declared.contains("Key.set") && declared.len() > 30,
        "names are missing: {declared:?}"
    );
    for name in REFUSED {
        assert!(
            bound.contains(name) && !declared.contains(name),
            "{name} exists only to be refused, so the types must not declare it"
        );
    }
    let bound: BTreeSet<String> = bound.into_iter().filter(refused).collect();
    let undeclared: Vec<_> = bound.difference(&declared).collect();
    let unbound: Vec<_> = declared.difference(&bound).collect();
    assert!(
        undeclared.is_empty() && unbound.is_empty(),
        "not declared: {undeclared:?}; not bound: {unbound:?}"
    );
}

#[test]
fn the_plan_knows_exactly_the_globals_that_exist() {
    let names = "return Object.getOwnPropertyNames(globalThis).filter((name) => globalThis[name] \
                 !== undefined || name === 'undefined');";
    let found: BTreeSet<String> = serde_json::from_value(super::session::returns(names)).unwrap();
    let listed: BTreeSet<String> = disco_script::globals().map(String::from).collect();
    assert_eq!(Vec::from_iter(found.symmetric_difference(&listed)), [""; 0]);
}

#[test]
fn the_types_list_exactly_the_events_that_a_script_can_wait_for() {
    let listed = TYPES
        .split_once("type EventName =")
        .and_then(|(_, rest)| rest.split_once("\n\n"))
        .expect("the type exists")
        .0;
    let listed: BTreeSet<&str> =
        listed.split("| \"").skip(1).filter_map(|name| Some(name.split_once('"')?.0)).collect();
    assert_eq!(listed, disco_model::event::NAMES.split(' ').collect());
}
