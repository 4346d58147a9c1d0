//! Finds the Compose files that cluster.js imports, and reads their stacks.

use super::{ENTRY, imports, with_files};
use crate::{folder::context::Context, terminal::message::Failure};
use disco_compose::{
    PROJECT_NAME, Stack, is_compose,
    read_options::{ReadOptions, stack_name},
};
use disco_model::projects::project::ProjectName;
use disco_script::resolve;
use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

/// Reads the stack of a Compose file in the project folder.
///
/// # Errors
/// The file is invalid, or needs a feature that Disco does not have. The message names the file and
/// line.
pub fn stack(context: &Context, name: &str, options: &ReadOptions) -> Result<Stack, Failure> {
    let (mut stack, outside_files) = with_files(&context.folder, name, |environment, read| {
        disco_compose::read(&context.folder, name, options, environment, read)
    })?;
    stack.outside_files = outside_files;
    let warning_for = |path: &PathBuf| {
        format!("{name} reads {}, which is outside of the project folder", path.display())
    };
    stack.warnings.extend(stack.outside_files.iter().map(warning_for));
    Ok(stack)
}

/// The name that the files or their variables give to the stack.
pub fn stack_name_in(
    context: &Context,
    name: &str,
    reading: &ReadOptions,
) -> Result<Option<String>, Failure> {
    with_files(&context.folder, name, |environment, read| {
        disco_compose::wanted_name(&context.folder, name, reading, environment, read)
    })
    .map(|(name, _)| name)
}

/// Whether the import of `file` would be called `name` only because of the shell's
/// `COMPOSE_PROJECT_NAME`: its stack has another name, and its files do not ask for this one.
pub fn is_named_only_by_shell(
    context: &Context,
    file: &str,
    reading: &ReadOptions,
    name: &str,
) -> bool {
    let without_shell = with_files(&context.folder, file, |mut environment, read| {
        environment.remove(PROJECT_NAME);
        disco_compose::wanted_name(&context.folder, file, reading, environment, read)
    });
    without_shell.is_ok_and(|(wanted, _)| wanted.as_deref() != Some(name))
        && stack_name_of_import(context, file, reading).as_deref() != Some(name)
}

/// The name that the stack of an import without `name` has. `None`: its files cannot be read.
pub(super) fn stack_name_of_import(
    context: &Context,
    name: &str,
    reading: &ReadOptions,
) -> Option<String> {
    let found = with_files(&context.folder, name, |environment, read| {
        disco_compose::name_of_stack(&context.folder, name, reading, environment, read)
    });
    Some(found.ok()?.0)
}

/// Records the volumes that this stack owns. `volumes` maps each volume name seen so far to the
/// Compose file that owns the volume.
///
/// # Errors
/// Volumes of two stacks have the same full name, so they would share their data. An example is
/// volume `staging-db` of stack `blog` and volume `db` of stack `blog-staging`.
pub(super) fn claim(volumes: &mut BTreeMap<String, String>, stack: &Stack) -> Result<(), Failure> {
    for volume in stack.own_volumes() {
        let owner = volumes.entry(volume.to_owned()).or_insert_with(|| stack.file.clone());
        if *owner != stack.file {
            return Err(Failure::negative(format!("cannot use {}", stack.file))
                .because(format!(
                    "{owner} has a volume `{volume}` too, and both stacks would write to it"
                ))
                .hint("rename the volume, or give one of the stacks another `name`"));
        }
    }
    Ok(())
}

/// Whether the text of cluster.js imports this file of the project folder.
pub fn is_imported(text: &str, name: &str) -> bool {
    import_of(text, name).is_some()
}

/// The Compose files that the text of cluster.js imports, and how it reads them.
pub fn stacks_of(text: &str) -> Vec<(String, ReadOptions)> {
    let stack = |import: imports::Import| {
        let name = resolve(&import.specifier, Some(Path::new(ENTRY)))
            .ok()
            .filter(|name| is_compose(name) && !import.is_data())?;
        Some((name, ReadOptions::of_attributes(&import.attributes).ok()?))
    };
    imports::imports(text).into_iter().flatten().filter_map(stack).collect()
}

fn import_of(text: &str, name: &str) -> Option<imports::Import> {
    let is_it = |import: &imports::Import| {
        resolve(&import.specifier, Some(Path::new(ENTRY))).is_ok_and(|found| found == name)
    };
    imports::imports(text).ok()?.into_iter().find(is_it)
}

/// Generates a cluster.js that runs one stack as `project`. `import` is the text after `from` in
/// its import statement, such as `"./compose.yaml"`.
pub(in crate::folder) fn script_for(project: &ProjectName, import: &str) -> String {
    let export = if project.is_first() {
        String::new()
    } else {
        format!("export const project = \"{project}\";\n")
    };
    let configure = "export function configure(cluster) {\n  cluster.stack(stack);\n}\n";
    format!("import stack from {import};\n{export}{configure}")
}

/// The name that a stack gets from the project folder.
pub fn folder_name(context: &Context) -> String {
    stack_name(&context.folder.file_name().unwrap_or_default().to_string_lossy())
}
