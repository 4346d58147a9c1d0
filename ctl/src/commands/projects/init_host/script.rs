//! Generates and edits the text of cluster.js, the script that declares a project's services, for
//! `disco init --host`. An existing script is edited in place, so that the user's additions stay.
//!
//! A stack is the set of services of one Compose file, and has the name of the Compose project.

use crate::{
    commands::projects::{
        add::{CONFIGURE_OPENING_LINE, identifier},
        init::TYPES_HEADER,
    },
    terminal::message::Failure,
};
use disco_compose::{
    Stack,
    read_options::{Naming, ReadOptions},
    script::one_line,
};
use serde_json::{Value, json};

const ORDINARY_PROJECT_TEMPLATE: &str =
    include_str!("../../../../../scripts/examples/project/cluster.js");

pub fn cannot_adapt(why: &str) -> Failure {
    Failure::negative("cannot adapt cluster.js to a server")
        .because(why)
        .hint("move it away, run this again, and then copy your own lines into the new one")
}

/// Returns a cluster.js like the one that `disco up` writes: it imports `stack` with the options
/// `reading`, and names the project after the stack.
pub fn new(stack: &Stack, reading: &ReadOptions) -> String {
    let name = identifier(&stack.name, "");
    let file = Value::from(format!("./{}", stack.file));
    format!(
        "import {name} from {file} {};\n\n{}{CONFIGURE_OPENING_LINE}  cluster.stack({name});\n}}\n",
        reading.attributes(&stack.name),
        project_export_line(&stack.name)
    )
}

fn project_export_line(project: &str) -> String {
    format!("export const project = \"{project}\";\n\n")
}

pub fn stack_name(reading: &ReadOptions) -> Result<&str, Failure> {
    match &reading.name {
        Naming::FromImport(name) => Ok(name),
        _ => Err(cannot_adapt("the import of a Compose file has no `name`")),
    }
}

/// Rewrites the `with { … }` clause of a Compose import in the cluster.js `text`, from the options
/// `old` to `new`. Fails if the clause no longer looks as `disco` has written it.
pub fn with_reading(text: &str, old: &ReadOptions, new: &ReadOptions) -> Result<String, Failure> {
    let name = stack_name(old)?;
    let written = old.attributes(name);
    if !text.contains(&written) {
        return Err(cannot_adapt(&format!("no import ends with `{written}`")));
    }
    Ok(text.replace(&written, &new.attributes(name)))
}

/// Edits the `cluster.stack(…)` call in the cluster.js `text`, so that it passes `options` for
/// `service`. `--public` uses this. Fails if the call no longer looks as `disco` has written it.
pub fn with_options(text: &str, service: &str, options: Value) -> Result<String, Failure> {
    /// The start of the generated comment that shows how to add options by hand.
    const EXAMPLE_COMMENT: &str = " // as a site:";

    for line in text.lines() {
        let Some(call) = line.strip_prefix("  cluster.stack(") else { continue };
        let Some((arguments, rest)) = call.split_once(");") else { continue };
        let has_options_already = arguments.contains(',');
        if has_options_already {
            continue;
        }
        let rest = if rest.starts_with(EXAMPLE_COMMENT) { "" } else { rest };
        let options = one_line(&json!({ service: options }));
        let new_line = format!("  cluster.stack({arguments}, {options});{rest}");
        return Ok(text.replacen(line, &new_line, 1));
    }
    Err(cannot_adapt("its call of `cluster.stack` was edited")
        .hint("leave out --public, and give the service the option `public` there"))
}

/// Whether the script declares a project that is named after its stack, and has no cluster options.
pub fn is_project_of_stack(text: &str, stack: &str) -> bool {
    text.contains(&project_export_line(stack)) && !text.contains("new Cluster")
}

/// Adapts the cluster.js in `text` to be the first project of a new cluster.
///
/// The script of any later project has a line like `export const project = "shop";`. The first
/// project has a function `init()` instead, which configures the cluster. So this replaces that
/// line with the `init()` of the script `example`. `stack` is the stack's name, here `shop`.
pub fn as_first_project(text: &str, stack: &str, example: &str) -> String {
    // Without that line, the project on the user's own machine is named after the stack. So remove
    // the line only if it gives that same name. Otherwise the local project would be renamed, and
    // lose access to its volumes.
    if !is_project_of_stack(text, stack) {
        return text.to_owned();
    }

    // The `// @ts-check` header for editors must stay at the top.
    if let Some(rest) = text.strip_prefix(TYPES_HEADER) {
        return TYPES_HEADER.to_owned() + &as_first_project(rest, stack, example);
    }

    // The example consists of imports, `export function init()`, and the function `configure`.
    let (before_configure, _) =
        example.split_once(CONFIGURE_OPENING_LINE).expect("the example has this line");
    let init_start = before_configure.find("\nexport").expect("the example has init()");
    let (imports, init_function) = before_configure.split_at(init_start);

    // Remove the generated comment "One of several projects on a cluster", which no longer applies.
    let (opening_comment, _) =
        ORDINARY_PROJECT_TEMPLATE.split_once("export").expect("the example has exports");
    let body = text.strip_prefix(opening_comment).unwrap_or(text);

    let project_line = project_export_line(stack);
    imports.to_owned() + &body.replacen(&project_line, init_function.trim_start(), 1)
}
