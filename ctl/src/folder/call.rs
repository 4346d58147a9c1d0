//! Resolves a command's target: the folder, its cluster (or this machine's shared node), the files
//! to read, and the project.
//!
//! Compose's flags never edit cluster.js. For one command, they replace one of its imports or the
//! whole script.

use super::{
    context::{CLUSTER, ComposeInvocation, Context, JOURNAL, Replacement},
    guard::OWN,
    machine::{FOLLOWS_ENV_FILE, MARK, Machine, Owner},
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

/// The import in a cluster.js that `disco` has made up for one call.
const IMPORT: &str = "compose.yaml";
const COMPOSE_FILE: &str = "COMPOSE_FILE";

impl Context {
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
            discod: global.discod.clone().or_else(|| variable("DISCO_DISCOD")),
            binaries: global.binaries.clone().or_else(|| variable("DISCO_BINARIES")),
            project: global.project.clone(),
            call: ComposeInvocation::default(),
            node: None,
            is_local_run: false,
        };
        context.is_local_run = context.runs_locally(global.local);
        context.call =
            ComposeInvocation::new(&context, &global.compose, context.has_own_cluster())?;
        if !context.has_own_cluster() {
            context.find_on_machine();
        }
        Ok(context)
    }

    /// Decides on `is_local_run`. `has_flag`: `--local`, which changes nothing for a folder that
    /// lives on the machine's node anyway.
    fn runs_locally(&self, has_flag: bool) -> bool {
        let Ok(machine) = Machine::of_user() else { return has_flag };
        if self.has_own_cluster() {
            return has_flag && !machine.folder.canonicalize().is_ok_and(|it| it == self.folder);
        }
        match machine.owners().values().find(|owner| owner.is(&self.folder)) {
            Some(owner) => owner.is_local_run,
            None => has_flag && !self.is_for_machine(),
        }
    }

    /// Whether the command is about a cluster that the folder describes, or has access to.
    pub fn has_own_cluster(&self) -> bool {
        if self.is_local_run {
            return false;
        }
        let own = |name: &str| self.folder.join(name).exists();
        self.socket.is_some()
            || own("client.js")
            || own(&format!(".disco/{CLUSTER}"))
            || own(&format!(".disco/{JOURNAL}"))
    }

    fn find_on_machine(&mut self) {
        let Ok(machine) = Machine::of_user() else { return };
        let is_plain = !self.call.flags.choose_files();
        let is_own = |owner: &Owner| {
            Some(&owner.directory) == self.call.directory.as_ref()
                || is_plain && owner.is(&self.folder)
        };
        let own: Vec<String> = machine
            .owners()
            .into_iter()
            .filter(|(_, owner)| is_own(owner))
            .map(|(project, _)| project)
            .collect();
        let is_found = match modules::project(self) {
            Ok(project) if self.project.is_none() && !project.is_first() => {
                own.iter().any(|name| name == project.name())
            }
            _ => !own.is_empty(),
        };
        // Only `-f` finds its Compose file.
        if let ([only], None, false) =
            (&own[..], &self.call.directory, modules::Modules::are_there(self))
        {
            self.project.get_or_insert(only.clone());
        }
        self.node = is_found.then_some(machine.folder);
    }

    /// Whether `disco up` runs the folder on the machine's node. A cluster.js must say that it was
    /// written for that.
    pub fn is_for_machine(&self) -> bool {
        let is_local = |script: String| {
            modules::stacks_of(&script).iter().any(|(_, reading)| reading.at_localhost)
        };
        let has_project = || modules::project(self).is_ok_and(|project| !project.is_first());
        let fits = || {
            fs::read_to_string(self.folder.join(modules::ENTRY))
                .map_or(true, |script| is_local(script) && has_project())
        };
        !self.has_own_cluster() && (self.is_local_run || self.node.is_some() || fits())
    }
}

/// Returns the first Compose file's directory as the project folder. Returns `None` if that
/// directory is inside the current directory and is not a project itself, so that the file can
/// build and mount paths above it.
fn folder_of(flags: &ComposeFlags) -> Option<PathBuf> {
    let directory = fs::canonicalize(flags.files.first()?).ok()?.parent()?.to_owned();
    let is_below = fs::canonicalize(".")
        .is_ok_and(|here| directory.starts_with(here) && directory.parent().is_some());
    (!is_below || [ENTRY, OWN].iter().any(|name| directory.join(name).exists()))
        .then_some(directory)
}

/// The file that Compose would read without `-f`, or else the Dockerfile.
pub fn default_file(folder: &Path) -> Option<String> {
    files_of_env_file(folder).map(|files| files.first).or_else(|| usual_file(folder))
}

fn usual_file(folder: &Path) -> Option<String> {
    let listed = std::env::var(COMPOSE_FILE).unwrap_or_default();
    let names = listed.split(SEPARATOR).take(1).chain(DEFAULTS);
    let found = names.map(|name| folder.join(name)).find(|path| path.is_file());
    found.map(|path| path.display().to_string())
}

/// Returns the files that `COMPOSE_FILE` in `.env` selects instead of the default Compose file. A
/// folder that has already run the default file keeps using it.
pub fn files_of_env_file(folder: &Path) -> Option<ComposeFiles> {
    if std::env::var_os(COMPOSE_FILE).is_some() {
        return None;
    }
    let variable =
        |name| modules::variable_in(folder, &[], name).ok()?.filter(|text| !text.is_empty());
    let listed = variable(COMPOSE_FILE)?;
    let separator = variable("COMPOSE_PATH_SEPARATOR").unwrap_or(SEPARATOR.into());
    let whole = |name: &str| plain_path(&folder.join(name)).display().to_string();
    let mut paths: Vec<String> = listed.split(&separator).map(whole).collect();
    let has = |name: &str| folder.join(OWN).join(name).exists();
    let has_run = (has(MARK) || has("pushed")) && !has(FOLLOWS_ENV_FILE);
    if usual_file(folder).is_some_and(|usual| has_run || paths.contains(&usual)) {
        return None;
    }
    let mut files =
        ComposeFiles { first: paths.remove(0), is_of_env_file: true, ..Default::default() };
    // A stack reads the variable again each time, but only in the `.env` beside its file.
    if Path::new(&files.first).parent() != Some(folder) {
        files.merge = Some(paths);
        files.env_files = vec![whole(".env")];
    }
    Some(files)
}

pub fn no_file(folder: &Path) -> Failure {
    Failure::negative(format!("there is no compose.yaml or Dockerfile in {}", folder.display()))
        .hint("name the file with -f, or let `disco init` write an example")
}

impl ComposeInvocation {
    /// `has_cluster`: the folder has or describes a cluster of its own.
    ///
    /// # Errors
    /// Only with flags: a file is missing or invalid.
    pub fn new(
        context: &Context,
        flags: &ComposeFlags,
        has_cluster: bool,
    ) -> Result<ComposeInvocation, Failure> {
        let script = fs::read_to_string(context.folder.join(ENTRY)).ok();
        let plain = ComposeInvocation { flags: flags.clone(), ..ComposeInvocation::default() };
        match script {
            _ if flags.choose_files() => plain.chosen(context, script.as_deref(), has_cluster),
            _ if has_cluster => Ok(plain),
            Some(script) => Ok(ComposeInvocation {
                directory: modules::stacks_of(&script)
                    .first()
                    .map(|(file, _)| directory(context, file)),
                ..plain
            }),
            None if is_run_by_flags(&context.folder) => Ok(plain),
            None => Ok(plain.clone().chosen(context, None, false).unwrap_or(plain)),
        }
    }

    /// Resolves Compose's flags to a Compose file, its read options and its project.
    fn chosen(
        self,
        context: &Context,
        script: Option<&str>,
        has_cluster: bool,
    ) -> Result<ComposeInvocation, Failure> {
        let flags = &self.flags;
        let imports = script.map(modules::stacks_of).unwrap_or_default();
        let file = match (flags.files.first(), &imports[..]) {
            (Some(file), _) => inside(context, file)?,
            (None, [(only, _)]) => only.clone(),
            (None, []) => inside(
                context,
                &default_file(&context.folder).ok_or_else(|| no_file(&context.folder))?,
            )?,
            (None, _) => {
                return Err(Failure::negative("cluster.js imports several Compose files")
                    .hint("name one with -f"));
            }
        };

        // Start with the options of the matching import, then apply `.env` and the flags.
        let here = directory(context, &file);
        let beside = imports
            .first()
            .filter(|(other, _)| imports.len() == 1 && directory(context, other) == here);
        let base = imports.iter().find(|(import, _)| *import == file).or(beside);
        let new =
            ReadOptions { traefik: true, at_localhost: !has_cluster, ..ReadOptions::default() };
        let mut reading = base.map_or(new, |(_, reading)| reading.clone());
        let paths = |paths: &[String]| {
            paths.iter().map(|path| from_project(context, path)).collect::<Result<Vec<_>, _>>()
        };
        if flags.files.is_empty()
            && imports.is_empty()
            && let Some(files) = files_of_env_file(&context.folder)
        {
            reading.merge = files.merge.as_deref().map(paths).transpose()?;
            reading.env_files = paths(&files.env_files)?;
        }
        if let [_, more @ ..] = &flags.files[..] {
            reading.merge = Some(paths(more)?);
        }
        if !flags.env_files.is_empty() {
            reading.env_files = paths(&flags.env_files)?;
        }

        // If cluster.js already imports this stack, replace only that import.
        let name = match &flags.name {
            Some(name) => Some(name.clone()),
            None => modules::stack_name_in(context, &file, &reading)?,
        };
        let own = if script.is_some() { modules::project(context).ok() } else { None };
        let is_base = |(import, base): &&(String, ReadOptions)| {
            let is_named = |name: &String| {
                base.name == Naming::Given(name.clone())
                    || own.as_ref().is_some_and(|own| own.name() == name)
                    || (has_cluster || flags.name.is_none())
                        && modules::stack_name_in(context, import, base)
                            .is_ok_and(|written| written.as_ref() == Some(name))
            };
            // A stack without a name in its import is named after its file.
            name.as_ref().is_none_or(is_named)
                && (*import == file || matches!(base.name, Naming::Given(_)))
        };
        if let Some((import, _)) = base.filter(is_base) {
            return Ok(ComposeInvocation {
                directory: Some(here),
                replacement: Some(Replacement { import: import.clone(), file, reading }),
                ..self
            });
        }

        // Otherwise the stack becomes a project of its own.
        let name = name
            .unwrap_or_else(|| stack_name(&here.file_name().unwrap_or_default().to_string_lossy()));
        let project = ProjectName::parse(&name).filter(|project| {
            !project.is_first() && stack_name(&name) == name && Some(project) != own.as_ref()
        });
        let project = project.ok_or_else(|| {
            let failure = Failure::negative(format!(
                "{} cannot be the project `{}`",
                plain(&file),
                plain(&name)
            ));
            failure.hint("choose another name with -p: use lowercase letters, digits, `-` and `_`")
        })?;
        if has_cluster && script.is_none() && flags.name.is_none() && context.project.is_none() {
            return Err(Failure::negative("this folder has a cluster, but no cluster.js")
                .hint("name a project for it: `disco -p NAME …`"));
        }

        reading.name = Naming::Chosen(name);
        let replacement = Some(Replacement { import: IMPORT.into(), file, reading });
        Ok(ComposeInvocation { directory: Some(here), project: Some(project), replacement, ..self })
    }

    /// Returns the generated script that replaces cluster.js for this command, if any.
    pub fn script(&self, project: &ProjectName) -> Option<String> {
        self.project.as_ref().map(|_| modules::script_for(project, &format!("\"./{IMPORT}\"")))
    }
}

/// Whether the folder has only a Dockerfile by default, but `-f` or `-p` has given it a project.
/// Commands without these flags mean that project.
fn is_run_by_flags(folder: &Path) -> bool {
    default_file(folder).is_some_and(is_dockerfile)
        && Machine::of_user()
            .is_ok_and(|machine| machine.owners().values().any(|owner| owner.is(folder)))
}

fn directory(context: &Context, file: &str) -> PathBuf {
    context.folder.join(file).parent().unwrap_or(&context.folder).to_owned()
}

/// Returns the way from the project folder to a file, which may be outside of it. The file is
/// looked up as in `inside`.
pub fn from_project(context: &Context, file: &str) -> Result<String, Failure> {
    let cannot = || Failure::negative(format!("cannot use {}", plain(file)));
    let path = if Path::new(file).exists() {
        Path::new(".").join(file)
    } else {
        context.folder.join(file)
    };
    // The file itself may be a link that is changed later, like `.env.current`.
    let folder =
        fs::canonicalize(path.parent().unwrap_or(&path)).map_err(|e| cannot().caused_by(&e))?;
    let path = folder.join(path.file_name().unwrap_or_default());
    let way = |(up, folder): (usize, &Path)| {
        Some("../".repeat(up) + path.strip_prefix(folder).ok()?.to_str()?)
    };
    let found = if file.starts_with('/') && !path.starts_with(&context.folder) {
        Some(file.to_owned())
    } else {
        context.folder.ancestors().enumerate().find_map(way)
    };
    found
        .filter(|path| !path.contains(SEPARATOR))
        .ok_or_else(|| cannot().because(format!("its path must be UTF-8, without `{SEPARATOR}`")))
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
