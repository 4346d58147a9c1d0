//! Works out what a command applies to: the project folder, its cluster, and its Compose files.
//!
//! A folder without a cluster of its own runs on the shared node: one local node per user, much
//! like the Docker daemon. The folder's script, cluster.js, normally imports the Compose files.
//! Flags like `-f` and `-p` override that script for one command, and never edit it.

use super::{
    context::{CLUSTER, ComposeInvocation, Context, JOURNAL, Replacement},
    guard::STATE_FOLDER,
    machine::{FOLLOWS_ENV_FILE, Machine, SHARED_NODE_MARKER},
    modules::{self, ENTRY},
};
use crate::{
    args::{ComposeFlags, GlobalFlags, table::ComposeFiles},
    terminal::{
        message::{Failure, FailureContext as _},
        text::plain,
    },
};
use disco_compose::{
    DEFAULTS, is_dockerfile, plain_path,
    read_options::{Naming, ReadOptions, SEPARATOR, stack_name},
};
use disco_model::projects::project::ProjectName;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// The name under which a generated cluster.js imports the selected Compose file.
const IMPORT: &str = "compose.yaml";
const COMPOSE_FILE: &str = "COMPOSE_FILE";

impl Context {
    /// Determines what a command applies to: the project folder, the Compose files, and the
    /// cluster. The folder comes from `--dir`, `DISCO_DIR` or the first `-f` file, and defaults to
    /// the current directory. A folder without a cluster of its own may run on the shared node, the
    /// one local node that all of a user's Compose folders use.
    ///
    /// # Errors
    /// The folder does not exist, or it is a file.
    pub fn new(global: &GlobalFlags) -> Result<Context, Failure> {
        let variable = |name| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
        let folder = global
            .dir
            .clone()
            .or_else(|| variable("DISCO_DIR"))
            .or_else(|| folder_of(&global.compose))
            .unwrap_or_else(|| PathBuf::from("."));
        let absolute = fs::canonicalize(&folder)
            .with_context(|| format!("there is no folder {}", folder.display()))?;
        if !absolute.is_dir() {
            return Err(Failure::error(format!("{} is not a folder", folder.display())));
        }
        let mut context = Context {
            folder: absolute,
            socket: global.socket.clone(),
            // The node daemon's executable, and a folder with its builds for other architectures.
            discod: global.discod.clone().or_else(|| variable("DISCO_DISCOD")),
            binaries: global.binaries.clone().or_else(|| variable("DISCO_BINARIES")),
            project: global.project.clone(),
            // The Compose files and project that this command selects, filled in below.
            call: ComposeInvocation::default(),
            node: None,
            is_local_run: false,
        };
        // With `--local`, a project that is normally deployed to a server runs on the shared node.
        context.is_local_run = context.runs_locally(global.local);
        // Work out which Compose files and project the flags select.
        context.call =
            ComposeInvocation::new(&context, &global.compose, context.has_own_cluster())?;

        if !context.has_own_cluster() {
            context.attach_to_shared_node();
        }
        context.recall_env_files()?;
        Ok(context)
    }

    /// Whether this command is a local run: one that runs a folder written for another cluster on
    /// the user's shared local node.
    ///
    /// A folder with its own cluster needs `--local` each time. A folder that already has a project
    /// on the shared node keeps the mode in which it was started. The flag changes nothing for a
    /// folder that would run on that node anyway.
    fn runs_locally(&self, has_local_flag: bool) -> bool {
        let Ok(machine) = Machine::of_user() else { return has_local_flag };
        if self.has_own_cluster() {
            return has_local_flag
                && !machine
                    .folder
                    .canonicalize()
                    .is_ok_and(|node_folder| node_folder == self.folder);
        }
        match machine.owners().values().find(|owner| owner.is_same_folder(&self.folder)) {
            Some(owner) => owner.is_local_run,
            None => has_local_flag && !self.uses_shared_node(),
        }
    }

    /// Whether the command targets a cluster that this folder describes in client.js or is
    /// connected to, or one given with `--socket`. If not, it targets the user's shared local node.
    pub fn has_own_cluster(&self) -> bool {
        if self.is_local_run {
            return false;
        }
        let has_file = |name: &str| self.folder.join(name).exists();
        self.socket.is_some()
            || has_file("client.js")
            || has_file(&format!(".disco/{CLUSTER}"))
            || has_file(&format!(".disco/{JOURNAL}"))
    }

    /// Checks whether this folder runs its project on the shared node. If so, sets `self.node` to
    /// that node's folder, the parent of its `.disco/`. May also set `self.project`, if the
    /// folder's files name no project.
    fn attach_to_shared_node(&mut self) {
        let Ok(shared_node) = Machine::of_user() else { return };
        let projects = self.projects_on_shared_node(&shared_node);
        let is_found = match self.project_named_by_files() {
            Some(project) => projects.iter().any(|name| name == project.name()),
            None => !projects.is_empty(),
        };

        // After `disco -f other.yaml up`, a plain `disco logs` finds no file that names a project.
        // If the folder has just one project on the node, use that one. `call.directory` is the
        // directory of the selected Compose file, so it is `None` if there is no such file.
        let has_compose_file = self.call.directory.is_some();
        let has_script = modules::Modules::are_there(self);
        if !has_compose_file
            && !has_script
            && let [only] = &projects[..]
        {
            self.project.get_or_insert(only.clone());
        }
        self.node = is_found.then_some(shared_node.folder);
    }

    /// Returns the project that the folder's cluster.js or Compose file names. Returns `None` if
    /// they name none, or if `--project` overrides them.
    fn project_named_by_files(&self) -> Option<ProjectName> {
        let project = modules::project(self).ok()?;
        let has_project_flag = self.project.is_some();
        let is_unnamed = project.is_first();
        if has_project_flag || is_unnamed { None } else { Some(project) }
    }

    /// Returns the names of this folder's projects on the shared node. For each project, the node
    /// records the folder in which it was started, and the directory of its Compose file. These can
    /// differ, because `-f` can name a file anywhere.
    fn projects_on_shared_node(&self, machine: &Machine) -> Vec<String> {
        let uses_default_files = !self.call.flags.has_file_or_name_flags();
        let compose_directory = self.call.directory.as_ref();
        let mut projects = Vec::new();
        for (project, record) in machine.owners() {
            let has_same_compose_directory = compose_directory == Some(&record.directory);
            // The project folder alone identifies the project only if no flag selects other files.
            if has_same_compose_directory
                || (uses_default_files && record.is_same_folder(&self.folder))
            {
                projects.push(project);
            }
        }
        projects
    }

    /// Whether `disco up` runs this folder on the user's shared local node. That needs a folder
    /// without a cluster of its own. If it has a cluster.js and is new to that node, the script
    /// must name a project and import a stack for localhost, or `--local` must be given.
    pub fn uses_shared_node(&self) -> bool {
        let binds_localhost = |script: String| {
            modules::stacks_of(&script).iter().any(|(_, options)| options.binds_ports_to_localhost)
        };
        let has_project = || modules::project(self).is_ok_and(|project| !project.is_first());
        let suits_shared_node = || {
            fs::read_to_string(self.folder.join(modules::ENTRY))
                .map_or(true, |script| binds_localhost(script) && has_project())
        };
        !self.has_own_cluster() && (self.is_local_run || self.node.is_some() || suits_shared_node())
    }
}

/// Returns the directory of the first `-f` file, for use as the project folder.
///
/// Returns `None` if that directory is inside the current directory and has neither cluster.js nor
/// `.disco`. The current directory then stays the project folder, so that a file like
/// `deploy/compose.yaml` can build and mount paths above itself.
fn folder_of(flags: &ComposeFlags) -> Option<PathBuf> {
    let directory = fs::canonicalize(flags.files.first()?).ok()?.parent()?.to_owned();
    let is_below = fs::canonicalize(".")
        .is_ok_and(|here| directory.starts_with(here) && directory.parent().is_some());
    (!is_below || [ENTRY, STATE_FOLDER].iter().any(|name| directory.join(name).exists()))
        .then_some(directory)
}

/// Returns the path of the file that Compose would read in `folder` without `-f`, or else that of
/// the folder's Dockerfile.
pub fn default_file(folder: &Path) -> Option<String> {
    files_of_env_file(folder).map(|files| files.first).or_else(|| usual_file(folder))
}

/// Returns the first existing file in `folder` among the first entry of the environment variable
/// `COMPOSE_FILE` and the default file names. Unlike [`default_file`], this ignores `.env`.
fn usual_file(folder: &Path) -> Option<String> {
    let listed = std::env::var(COMPOSE_FILE).unwrap_or_default();
    let names = listed.split(SEPARATOR).take(1).chain(DEFAULTS);
    let found = names.map(|name| folder.join(name)).find(|path| path.is_file());
    found.map(|path| path.display().to_string())
}

/// Returns the files that `COMPOSE_FILE` in `.env` selects instead of the default Compose file.
/// Returns `None` if `.env` does not replace that file.
pub fn files_of_env_file(folder: &Path) -> Option<ComposeFiles> {
    // The process's environment takes precedence over `.env`.
    if std::env::var_os(COMPOSE_FILE).is_some() {
        return None;
    }
    let variable =
        |name| modules::variable_in(folder, &[], name).ok()?.filter(|text| !text.is_empty());
    let listed = variable(COMPOSE_FILE)?;
    let separator = variable("COMPOSE_PATH_SEPARATOR").unwrap_or(SEPARATOR.into());
    let absolute = |name: &str| plain_path(&folder.join(name)).display().to_string();
    let mut paths: Vec<String> = listed.split(&separator).map(absolute).collect();

    // The folder also has a default Compose file, like `compose.yaml`.
    if let Some(default_path) = usual_file(folder) {
        // An existing deployment must not silently switch to other files.
        if has_deployed_default_file(folder) {
            return None;
        }
        // The list includes the default file. The Compose loader reads `COMPOSE_FILE` itself when
        // it loads that file, and merges the others.
        if paths.contains(&default_path) {
            return None;
        }
    }
    // `is_of_env_file` records that `.env`, and not a `-f` flag, has chosen these files.
    let mut files =
        ComposeFiles { first: paths.remove(0), is_of_env_file: true, ..Default::default() };

    // The first file is normally enough, because the Compose loader reads the `.env` beside it and
    // finds the list there. For a first file like `deploy/app.yaml`, it would look in the wrong
    // folder, so pass the remaining files and the `.env` explicitly.
    if Path::new(&files.first).parent() != Some(folder) {
        files.merge = Some(paths);
        files.env_files = vec![absolute(".env")];
    }
    Some(files)
}

/// Returns whether the folder has been deployed with its default Compose file, rather than with the
/// files that its `.env` lists. Earlier commands have left marker files in `.disco/` that tell.
fn has_deployed_default_file(folder: &Path) -> bool {
    let has_marker = |name: &str| folder.join(STATE_FOLDER).join(name).exists();
    let has_run_on_shared_node = has_marker(SHARED_NODE_MARKER);
    let has_deployed_to_own_cluster = has_marker("pushed");
    let has_used_env_file = has_marker(FOLLOWS_ENV_FILE);
    (has_run_on_shared_node || has_deployed_to_own_cluster) && !has_used_env_file
}

pub fn no_file(folder: &Path) -> Failure {
    Failure::negative(format!("there is no compose.yaml or Dockerfile in {}", folder.display()))
        .hint("name the file with -f, or let `disco init` write an example")
}

impl ComposeInvocation {
    /// Works out which Compose file and project the `flags` select in this folder. `has_cluster` is
    /// false if the command targets the shared node.
    ///
    /// # Errors
    /// The flags choose files, and one of those is missing or invalid.
    pub fn new(
        context: &Context,
        flags: &ComposeFlags,
        has_cluster: bool,
    ) -> Result<ComposeInvocation, Failure> {
        let script = fs::read_to_string(context.folder.join(ENTRY)).ok();
        // Start from an invocation that has the flags, but selects no Compose file.
        let without_file =
            ComposeInvocation { flags: flags.clone(), ..ComposeInvocation::default() };
        // Flags like `-f` and `-p` take precedence over everything else.
        if flags.has_file_or_name_flags() {
            return without_file.select_compose_file(context, script.as_deref(), has_cluster);
        }

        // Without such flags, a folder with its own cluster runs its cluster.js unchanged.
        if has_cluster {
            return Ok(without_file);
        }
        // On the shared node, cluster.js runs unchanged too. That node identifies a project by the
        // directory of its first Compose file, so record that directory.
        if let Some(script) = script {
            let imports = modules::stacks_of(&script);
            let compose_directory = imports.first().map(|(file, _)| directory(context, file));
            return Ok(ComposeInvocation { directory: compose_directory, ..without_file });
        }

        // Suppose that the folder has a Dockerfile but no default Compose file, and that the user
        // has run `disco -f other.yaml up`. A command without flags means that project. Selecting
        // the default here would turn the Dockerfile into a second project.
        if is_run_by_flags(&context.folder) {
            return Ok(without_file);
        }

        // Use the default Compose file. Many commands need none, so a failure is no error here.
        let with_default_file =
            without_file.clone().select_compose_file(context, script.as_deref(), has_cluster);
        Ok(with_default_file.unwrap_or(without_file))
    }

    /// Returns the first Compose file to read: that of `-f`, or the only one among the `imports` of
    /// cluster.js, or the folder's default file.
    fn first_file(
        &self,
        context: &Context,
        imports: &[(String, ReadOptions)],
    ) -> Result<String, Failure> {
        match (self.flags.files.first(), imports) {
            (Some(file), _) => inside(context, file),
            (None, [(only, _)]) => Ok(only.clone()),
            (None, []) => {
                let file = default_file(&context.folder).ok_or_else(|| no_file(&context.folder))?;
                inside(context, &file)
            }
            (None, _) => Err(Failure::negative("cluster.js imports several Compose files")
                .hint("name one with -f")),
        }
    }

    /// Adds to `options` the files that are read along with the main Compose file: the override
    /// files that are merged into it (`options.merge`), and the env files.
    fn add_further_files(
        &self,
        context: &Context,
        imports: &[(String, ReadOptions)],
        options: &mut ReadOptions,
    ) -> Result<(), Failure> {
        let flags = &self.flags;
        let paths = |paths: &[String]| {
            paths.iter().map(|path| from_project(context, path)).collect::<Result<Vec<_>, _>>()
        };
        // If neither `-f` nor the `imports` of cluster.js name a Compose file, `COMPOSE_FILE` in
        // `.env` may list several. That `.env` may then have to be passed explicitly too.
        if flags.files.is_empty()
            && imports.is_empty()
            && let Some(files) = files_of_env_file(&context.folder)
        {
            options.merge = files.merge.as_deref().map(paths).transpose()?;
            options.env_files = paths(&files.env_files)?;
        }
        // Flags take precedence. Each `-f` after the first names an override file.
        if let [_, override_files @ ..] = &flags.files[..] {
            options.merge = Some(paths(override_files)?);
        }
        if !flags.env_files.is_empty() {
            options.env_files = paths(&flags.env_files)?;
        }
        Ok(())
    }

    /// Resolves Compose's flags to a Compose file, the options for reading it, and its project.
    /// `script` is the text of cluster.js, if there is one.
    ///
    /// If cluster.js already imports that stack, the result replaces only that import for this
    /// command. Otherwise the stack becomes a separate project, with a generated script.
    fn select_compose_file(
        self,
        context: &Context,
        script: Option<&str>,
        has_cluster: bool,
    ) -> Result<ComposeInvocation, Failure> {
        let flags = &self.flags;
        let imports = script.map(modules::stacks_of).unwrap_or_default();
        let file = self.first_file(context, &imports)?;

        // Start with the options of the matching import, then apply `.env` and the flags.
        let file_directory = directory(context, &file);
        let sibling_import = imports.first().filter(|(imported, _)| {
            imports.len() == 1 && directory(context, imported) == file_directory
        });
        let base = imports.iter().find(|(import, _)| *import == file).or(sibling_import);
        let defaults = ReadOptions {
            traefik: true,
            binds_ports_to_localhost: !has_cluster,
            ..ReadOptions::default()
        };
        let mut options = base.map_or(defaults, |(_, options)| options.clone());
        self.add_further_files(context, &imports, &mut options)?;

        // If cluster.js already imports this stack, replace only that import.
        let name = match &flags.name {
            Some(name) => Some(name.clone()),
            None => modules::stack_name_in(context, &file, &options)?,
        };
        let script_project = if script.is_some() { modules::project(context).ok() } else { None };
        // On a server, a name from the shell selects a further project, as `-p` does. `--project`
        // has selected one already.
        let shell_selects_project = has_cluster && context.project.is_none();
        // Whether an import of cluster.js is the stack that this command selects. The stack's name,
        // if it has one, must be that of the import or of the script's project.
        let is_base = |(import, base): &&(String, ReadOptions)| {
            let is_named = |name: &String| {
                base.name == Naming::FromImport(name.clone())
                    || script_project
                        .as_ref()
                        .is_some_and(|script_project| script_project.name() == name)
                    || (has_cluster || flags.name.is_none())
                        && modules::stack_name_in(context, import, base)
                            .is_ok_and(|name_in_file| name_in_file.as_ref() == Some(name))
                        && !(shell_selects_project
                            && modules::is_named_only_by_shell(context, import, base, name))
            };
            // Another file may replace the import only if the import names its stack. Otherwise the
            // stack's name depends on the file.
            name.as_ref().is_none_or(is_named)
                && (*import == file || matches!(base.name, Naming::FromImport(_)))
        };
        if let Some((import, _)) = base.filter(is_base) {
            return Ok(ComposeInvocation {
                directory: Some(file_directory),
                replacement: Some(Replacement { import: import.clone(), file, reading: options }),
                ..self
            });
        }

        // Otherwise the stack becomes a project of its own.
        let name = name.unwrap_or_else(|| {
            stack_name(&file_directory.file_name().unwrap_or_default().to_string_lossy())
        });
        let project = separate_project(&name, &file, script_project.as_ref())?;
        if has_cluster && script.is_none() && flags.name.is_none() && context.project.is_none() {
            return Err(Failure::negative("this folder has a cluster, but no cluster.js")
                .hint("name a project for it: `disco -p NAME …`"));
        }

        options.name = Naming::FromFlags(name);
        let replacement = Some(Replacement { import: IMPORT.into(), file, reading: options });
        Ok(ComposeInvocation {
            directory: Some(file_directory),
            project: Some(project),
            replacement,
            ..self
        })
    }

    /// Returns the generated script that replaces cluster.js for this command, if any.
    pub fn script(&self, project: &ProjectName) -> Option<String> {
        self.project.as_ref().map(|_| modules::script_for(project, &format!("\"./{IMPORT}\"")))
    }
}

/// Whether the folder's default file is a Dockerfile, but the folder already runs a project on the
/// shared node, as after `disco -f other.yaml up`. Commands without flags mean that project.
fn is_run_by_flags(folder: &Path) -> bool {
    default_file(folder).is_some_and(is_dockerfile)
        && Machine::of_user().is_ok_and(|machine| {
            machine.owners().values().any(|owner| owner.is_same_folder(folder))
        })
}

fn directory(context: &Context, file: &str) -> PathBuf {
    context.folder.join(file).parent().unwrap_or(&context.folder).to_owned()
}

/// Parses the `name` of the project that the Compose `file` becomes. It must be a valid name for a
/// stack too, and must differ from the project that cluster.js declares.
fn separate_project(
    name: &str,
    file: &str,
    script_project: Option<&ProjectName>,
) -> Result<ProjectName, Failure> {
    let project = ProjectName::parse(name).filter(|project| {
        !project.is_first() && stack_name(name) == name && Some(project) != script_project
    });
    project.ok_or_else(|| {
        Failure::negative(format!("{} cannot be the project `{}`", plain(file), plain(name)))
            .hint("choose another name with -p: use lowercase letters, digits, `-` and `_`")
    })
}

/// Returns the path of `file` relative to the project folder, with `../` if necessary. An absolute
/// path outside the project stays as it is. A relative `file` is looked up in the current folder
/// first, then in the project folder.
pub fn from_project(context: &Context, file: &str) -> Result<String, Failure> {
    let failure = || Failure::negative(format!("cannot use {}", plain(file)));
    let path = if Path::new(file).exists() {
        Path::new(".").join(file)
    } else {
        context.folder.join(file)
    };

    // Resolve links only in the parent. The file itself may be a link whose target is changed
    // later, like `.env.current`.
    let folder =
        fs::canonicalize(path.parent().unwrap_or(&path)).map_err(|e| failure().caused_by(&e))?;
    let path = folder.join(path.file_name().unwrap_or_default());
    let relative_from = |(levels_up, ancestor): (usize, &Path)| {
        Some("../".repeat(levels_up) + path.strip_prefix(ancestor).ok()?.to_str()?)
    };
    let result = if file.starts_with('/') && !path.starts_with(&context.folder) {
        Some(file.to_owned())
    } else {
        context.folder.ancestors().enumerate().find_map(relative_from)
    };
    // `SEPARATOR` separates the entries in a list of files, as in `COMPOSE_FILE=a.yaml:b.yaml`.
    result
        .filter(|path| !path.contains(SEPARATOR))
        .ok_or_else(|| failure().because(format!("its path must be UTF-8, without `{SEPARATOR}`")))
}

/// Returns the path of a Compose file, relative to the project folder. A relative `file` is looked
/// up in the current folder first, then in the project folder.
pub fn inside(context: &Context, file: &str) -> Result<String, Failure> {
    let cannot = || Failure::negative(format!("cannot use {}", plain(file)));
    let found = fs::canonicalize(file)
        .or_else(|_| fs::canonicalize(context.folder.join(file)))
        .map_err(|e| cannot().caused_by(&e))?;
    let inside = found.strip_prefix(&context.folder).ok().and_then(Path::to_str);
    let inside = inside.ok_or_else(|| {
        let failure = cannot()
            .because(format!("it is not in the project folder {}", context.folder.display()));
        failure.hint(
            "it must be there, with the files it uses: run this in the Compose file's folder, or \
             name that folder with --dir",
        )
    })?;
    Ok(inside.to_owned())
}
