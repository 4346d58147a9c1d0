//! Finds the project that a command applies to. Its name is read from the source text of cluster.js
//! (`export const project = "blog";`), without running the script.
//!
//! Commands need to know the project before they contact the cluster. When the leader runs the
//! module later, it refuses the module if the exported name differs from the name found here.

use super::{
    ENTRY, Modules, folder_name, stacks_of,
    syntax::{SyntaxError, line_of, parse},
};
use crate::{
    folder::{context::Context, machine::Machine},
    terminal::{message::Failure, text::plain},
};
use boa_ast::{
    Declaration, Expression, Module, ModuleItem,
    declaration::{Binding, ExportDeclaration},
};
use boa_interner::Interner;
use disco_model::projects::project::ProjectName;
use disco_script::read_file;

const NAME: &str = "project";

#[derive(Debug, PartialEq, Eq)]
pub enum ProjectScanError {
    /// This line exports `project` as something other than a plain string.
    NotPlain(usize),
    /// The text cannot be parsed as far as the line that seems to export `project`.
    Unparsed(SyntaxError),
}

/// Returns the project that a command applies to. This is the value of `--project` if given, and
/// otherwise normally the project of this folder's cluster.js.
///
/// Each cluster has one project without a name, its "first" project (`FIRST`, typed as `/`). That
/// is the result if nothing names a project.
///
/// # Errors
/// The name is not valid, or cluster.js exports it as something other than a plain
/// string.
pub fn project(context: &Context) -> Result<ProjectName, Failure> {
    let naming_rule = "a project's name has 1 to 64 letters, digits, `-` and `_`; `/` means the \
                cluster's first project";
    // The flag `--project` takes precedence.
    if let Some(given) = &context.project {
        return ProjectName::parse(given).ok_or_else(|| {
            Failure::error(format!("`{}` is not a valid project name", plain(given)))
                .hint(naming_rule)
        });
    }
    // Compose's flags, like `-p`, can deploy a file as a project of its own, without cluster.js.
    if let Some(compose_project) = &context.call.project {
        return Ok(compose_project.clone());
    }
    let has_cluster_js = Modules::are_there(context);
    if !has_cluster_js {
        return Ok(ProjectName::FIRST);
    }

    let unreadable = |reason| {
        Failure::negative(format!(
            "cannot tell which project this folder is: {ENTRY} cannot be read"
        ))
        .because(reason)
    };
    let text = read_file(&context.folder, ENTRY).map_err(unreadable)?;

    let unclear = |reason: String| {
        Failure::negative("cannot tell which project this folder is")
            .because(reason)
            .hint(naming_rule)
    };
    match exported(&text) {
        // The script exports no name. With `--local`, it runs on a node that all of the user's
        // folders share, so derive a name from the Compose stack or the folder.
        Ok(None) if context.is_local_run => Ok(local_project(context, &text)),
        Ok(None) => Ok(ProjectName::FIRST),
        // The filter rejects `/`, which is valid only on the command line.
        Ok(Some(name)) => {
            ProjectName::parse(&name).filter(|project| project.name() == name).ok_or_else(|| {
                unclear(format!(
                    "{ENTRY} exports the project `{}`, which is not a valid name",
                    plain(&name)
                ))
            })
        }
        Err(ProjectScanError::Unparsed(reason)) => {
            Err(Failure::negative("cannot tell which project this folder is")
                .because(format!("{ENTRY}: {reason}"))
                .hint("correct the file, or name the project with `--project`"))
        }
        Err(ProjectScanError::NotPlain(line)) => {
            Err(unclear(format!("{ENTRY}:{line}: write it as `export const project = \"blog\";`")))
        }
    }
}

/// Returns the name under which a server's first project runs on the local node: a stack's name, or
/// else the folder's name. A name that the folder already owns is preferred.
fn local_project(context: &Context, script: &str) -> ProjectName {
    let stacks = stacks_of(script).into_iter().filter_map(|(_, reading)| match reading.name {
        disco_compose::read_options::Naming::FromImport(name) => Some(name),
        _ => None,
    });
    let mut names = Vec::from_iter(stacks.chain([folder_name(context), "local".into()]));
    let owners = Machine::of_user().map(|it| it.owners()).unwrap_or_default();
    names.sort_by_key(|name| {
        !owners.get(name).is_some_and(|owner| owner.is_same_folder(&context.folder))
    });
    let mut valid = names.iter().filter_map(|name| ProjectName::parse(name));
    valid.find(|project| !project.is_first()).expect("`local` is a valid name")
}

/// Returns the project name that the script `source` exports, as in `export const project =
/// "blog";`, without running the script. Returns `None` if it exports none.
///
/// # Errors
/// The export is not a plain string, or a syntax error keeps it from being read.
pub fn exported(source: &str) -> Result<Option<String>, ProjectScanError> {
    let has_word = |line: &str, word| {
        line.split(|c: char| !c.is_alphanumeric() && c != '_' && c != '$')
            .any(|token| token == word)
    };

    // Avoid parsing a script that never contains the word `project`.
    if !source.contains(NAME) {
        return Ok(None);
    }
    let export_line = line_of(source, |line| has_word(line, "export") && has_word(line, NAME));

    // Parse the script, and let `find` search its syntax tree. `export` is `None` if there is no
    // such export, `Some(None)` if its value is not a string literal, and otherwise has the name.
    let export = match (parse(source, find), export_line) {
        (Ok(found), _) => found,
        // Parse only up to the export, because commands like `disco logs` must work while a later
        // part of the file is unfinished.
        (Err(error), Some(line)) => {
            parse(&source.split_inclusive('\n').take(line).collect::<String>(), find)
                .map_err(|_| ProjectScanError::Unparsed(error))?
        }
        // The text does contain `export const project`, but spread over several lines, so there is
        // no line to stop at.
        (Err(error), None) if declares(source) => return Err(ProjectScanError::Unparsed(error)),
        // The script has a syntax error, but nothing that looks like the export.
        (Err(_), None) => None,
    };
    let Some(string_literal) = export else { return Ok(None) };
    let Some(name) = string_literal else {
        let line = export_line.or_else(|| line_of(source, |line| line.contains(NAME)));
        return Err(ProjectScanError::NotPlain(line.unwrap_or(1)));
    };
    Ok(Some(name))
}

/// Whether `text` seems to contain `export const project` or the like, even if it is spread over
/// several lines.
fn declares(text: &str) -> bool {
    text.split_whitespace()
        .collect::<Vec<_>>()
        .windows(3)
        .any(|words| words[0] == "export" && words[2].starts_with(NAME))
}

/// Looks for the export `project` in a parsed module. Returns `None` if there is no such export,
/// `Some(None)` if its value is not a string literal, and otherwise the string.
fn find(module: &Module, interner: &Interner) -> Option<Option<String>> {
    let name = interner.get(NAME).filter(|name| module.items().exported_names().contains(name))?;
    let variable_lists = module.items().items().iter().filter_map(|item| match item {
        ModuleItem::ExportDeclaration(export) => match &**export {
            ExportDeclaration::Declaration(Declaration::Lexical(declaration)) => {
                Some(declaration.variable_list())
            }
            ExportDeclaration::VarStatement(declaration) => Some(&declaration.0),
            _ => None,
        },
        _ => None,
    });
    let text = variable_lists.flat_map(AsRef::as_ref).find_map(|variable| {
        match (variable.binding(), variable.init()) {
            (Binding::Identifier(identifier), Some(Expression::Literal(value)))
                if identifier.sym() == name =>
            {
                value.as_string()
            }
            _ => None,
        }
    });
    Some(text.map(|text| interner.resolve_expect(text).to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_project_is_a_plain_text_or_refused_with_its_line() {
        let named = Ok(Some("blog".to_owned()));
        let table = [
            ("export const project = \"blog\";", named.clone()),
            ("import './a.js'\nexport let project='blog'", named.clone()),
            ("export const a = 1,\n  project = 'blog'", named.clone()),
            ("export const project = 'blog';\nexport function configure( {", named),
            ("const project = 'blog';\nexport function configure( {", Ok(None)),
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
            assert_eq!(exported(source), expected.map_err(ProjectScanError::NotPlain), "{source}");
        }
    }

    #[test]
    fn a_syntax_error_before_the_name_never_leads_to_another_project() {
        for source in [
            "let = = 1;\nexport const project = 'blog';",
            "export const\nproject = 'blog';\nlet = = 1;",
        ] {
            assert!(
                matches!(exported(source), Err(ProjectScanError::Unparsed(SyntaxError::Syntax(_)))),
                "{source}"
            );
        }
    }
}
