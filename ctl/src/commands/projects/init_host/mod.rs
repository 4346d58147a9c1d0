//! `disco init --host`: sets a project folder up for one server or a cloud provider, so that no
//! file needs an edit before `disco up`. The main result is cluster.js, the script that declares
//! what the cluster runs.

mod existing_node;
mod script;
mod server;
mod site;

use super::{add, init};
use crate::{
    args::{
        GlobalFlags,
        table::{ComposeFiles, HostArgs},
    },
    folder::{
        call::{default_file, files_of_env_file, inside, no_file},
        context::Context,
        files::replace_file,
        modules::{self, ENTRY, Modules},
    },
    install::session::Session,
    project::take_over::ways_to_join,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        text::plain,
    },
};
use disco_compose::{OVERRIDES, Stack, is_compose, is_dockerfile, read_options::ReadOptions};
use disco_model::base::shell;
use existing_node::ExistingNode;
use proto::Spawner;
use server::Server;
use site::Site;
use std::{collections::BTreeMap, fs, io::IsTerminal as _, path::Path};

/// Runs `disco init --host`: sets the folder up for a server, so that `disco up` works without
/// editing any file. It checks the SSH login, writes or adapts cluster.js for the folder's Compose
/// file, and adds the public name of `--public`. For a cloud provider it does the same, without a
/// login.
///
/// If the server already runs a node, the user may add the folder to that cluster as another
/// project. Nothing is written before all checks have passed.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    args: HostArgs,
) -> Result<Exit, Failure> {
    if global.compose.has_file_or_name_flags() {
        return Err(Failure::error("`disco init` does not accept Compose flags before `init`")
            .hint("write -f and --env-file after `init`; `name:` in the file names the stack"));
    }

    // Check the arguments and the folder before connecting anywhere.
    let mut server = args.host.map(|host| Server::parse(&host, args.host_key)).transpose()?;
    let site = args.public.as_deref().map(Site::parse).transpose()?;
    let context = Context::new(global)?;
    let (mut files, default_next_step) = init::files(global, &args.provider)?;
    let entry = files.iter().position(|(name, _)| *name == ENTRY);
    let (_, example) = files.remove(entry.expect("each example has a cluster.js"));
    check_is_free(&context, &files)?;
    let has_existing_script = Modules::are_there(&context);
    let mut cluster_js = initial_script(&context, args.files)?;
    if cluster_js.is_none() && site.is_some() {
        return Err(no_file(&context.folder).hint("name the file with -f, or leave out --public"));
    }

    // Log in to the server, and look for a node there.
    let session = match &mut server {
        Some(server) => Some(server.log_in(&context, out).await?),
        None => None,
    };

    let node = match &session {
        Some(session) => ExistingNode::find(session).await,
        None => None,
    };

    let Findings { mut notes, first_stack, is_in_docker, mut next_step } = match &mut cluster_js {
        Some(cluster_js) => {
            adapt_script(&context, out, session.as_ref(), site, cluster_js, default_next_step)
                .await?
        }
        None => Findings::without_script(),
    };

    // If the server has a node, offer to add the folder to its cluster. Without a terminal, the
    // folder becomes a first project as usual, because a script may be replacing a lost folder.
    let mut is_added_as_site = false;
    if let Some(node) = &node {
        out.say(node.description());
        if let (Some(cluster_js), Some(stack)) = (&cluster_js, &first_stack)
            && script::is_project_of_stack(cluster_js, stack)
            && std::io::stdin().is_terminal()
        {
            is_added_as_site = node.offer_to_add_site(&context, out, spawner, stack).await?;
        }
        if !is_added_as_site {
            let free_name = match &first_stack {
                Some(stack) => node.free_name(out, spawner, stack).await,
                None => None,
            };
            notes.push(ways_to_join(&context, node.cluster, free_name.as_deref()));
            next_step = "add a site or take the cluster over, as shown above";
        } else if !is_in_docker {
            next_step = "`disco up` starts the services beside the other sites";
        }
    }

    // An added project needs no client.js, because it creates no cluster. Otherwise the folder
    // becomes the cluster's first project, which defines the cluster.
    if is_added_as_site {
        files.retain(|(name, _)| *name != "client.js");
    } else if let (Some(cluster_js), Some(stack)) = (&mut cluster_js, &first_stack) {
        *cluster_js = script::as_first_project(cluster_js, stack, &example);
    }

    if context.node.is_some() {
        notes.push(
            "the project on this machine stays, with its data (see `disco --local ps`); commands \
             without --local now apply to the server, and so does `cluster.backups`"
                .into(),
        );
    }
    notes.iter().flat_map(|note| note.lines()).for_each(|line| out.say(plain(line)));

    if let Some(server) = server {
        files.retain(|(name, _)| *name != "hosts.js");
        files.push(("hosts.js", server.hosts_js()));
    }
    match cluster_js {
        Some(cluster_js) if has_existing_script => replace_script(&context, out, &cluster_js)?,
        Some(cluster_js) => files.push((ENTRY, cluster_js)),
        // Write no example cluster.js: after a restore, the first `disco up` would replace the
        // restored services with it.
        None => {}
    }
    init::write(global, out, &files, next_step)
}

/// What `init` has found out about the folder's stacks, and wants to tell the user.
struct Findings {
    notes: Vec<String>,
    /// The name of the first Compose stack that cluster.js imports.
    first_stack: Option<String>,
    /// Docker on the server has one of the folder's stacks.
    is_in_docker: bool,
    next_step: &'static str,
}

impl Findings {
    /// Returns the findings for a folder that has no cluster.js and gets none.
    fn without_script() -> Findings {
        let next_step = "`disco restore DESTINATION` brings a cluster back from its backups, \
                         and `disco bootstrap` makes an empty one";
        Findings { notes: Vec::new(), first_stack: None, is_in_docker: false, next_step }
    }
}

/// Adapts the script `cluster_js` to run on a server, and adds the domain name from `--public`
/// (`site`). `session` is the SSH login on the server, or `None` for a cloud provider.
///
/// Returns what to tell the user. That includes `next_step`, the advice on which command to run
/// next. The caller passes a default, which is replaced if there is a `session`.
async fn adapt_script(
    context: &Context,
    out: Out,
    session: Option<&Session>,
    site: Option<Site>,
    cluster_js: &mut String,
    mut next_step: &'static str,
) -> Result<Findings, Failure> {
    let mut notes = Vec::new();
    let mut docker_projects = BTreeMap::new();
    if let Some(session) = session {
        next_step = "`disco up` installs Disco on the server, and starts the services";
        docker_projects = server::docker_projects(session).await;
    }

    let stacks = adapt_imports(
        context,
        cluster_js,
        &docker_projects,
        site.is_some(),
        &mut notes,
        &mut next_step,
    )?;

    let is_in_docker = stacks.iter().any(|stack| docker_projects.contains_key(&stack.name));
    notes.extend(other_stacks_note(&docker_projects, &stacks, is_in_docker));

    if let Some(site) = site {
        notes.push(publish(out, site, &stacks, cluster_js).await?);
    }
    notes.extend(stacks.iter().flat_map(site::open_port_warnings));
    let first_stack = stacks.first().map(|stack| stack.name.clone());
    Ok(Findings { notes, first_stack, is_in_docker, next_step })
}

/// Adapts each Compose import in `cluster_js` to the server, and returns the imported stacks. An
/// override file is skipped, unless Docker uses it on the server.
///
/// `docker_projects` maps each Compose project on the server to whether it uses an override file.
/// `has_site` means that `--public` was given. `notes` and `next_step` are advice for the user.
fn adapt_imports(
    context: &Context,
    cluster_js: &mut String,
    docker_projects: &BTreeMap<String, bool>,
    has_site: bool,
    notes: &mut Vec<String>,
    next_step: &mut &'static str,
) -> Result<Vec<Stack>, Failure> {
    let mut stacks = Vec::new();
    for (file, old_options) in modules::stacks_of(cluster_js) {
        let name = script::stack_name(&old_options)?;
        let used_override = docker_projects.get(name).copied();
        if used_override.is_some() {
            *next_step = "Docker on the server has this stack: `disco up --from-docker` takes \
                        it over, with its data";
        }
        // As in Compose, compose.override.yaml is read only if no files to `merge` are listed.
        let may_have_override = old_options.merge.is_none() && !is_dockerfile(&file);
        let skips_override = may_have_override && used_override != Some(true);
        if may_have_override {
            notes.extend(override_note(&context.folder.join(&file), skips_override));
        }
        let mut new_options =
            ReadOptions { binds_ports_to_localhost: false, skips_override, ..old_options.clone() };
        let stack = modules::stack(context, &file, &new_options)?;
        // With `--public`, Disco's reverse proxy (the ingress) needs port 80, so the stack must
        // give that port up.
        new_options.ingress_has_port_80 |= has_site && site::publishes_port_80(&stack);
        stacks.push(stack);
        // Write the new options into the script's `import` statement.
        *cluster_js = script::with_reading(cluster_js, &old_options, &new_options)?;
    }
    Ok(stacks)
}

/// Returns a note that lists the Compose projects in the server's Docker, other than this folder's
/// `stacks`. Only the keys of `docker_projects` are used.
///
/// `is_in_docker` means that one of `stacks` was found in Docker. If none was, it may run there
/// under another name, so the note explains how to take it over.
fn other_stacks_note(
    docker_projects: &BTreeMap<String, bool>,
    stacks: &[Stack],
    is_in_docker: bool,
) -> Option<String> {
    let mut other_projects = Vec::from_iter(docker_projects.keys().map(String::as_str));
    other_projects
        .retain(|name| !name.is_empty() && stacks.iter().all(|stack| stack.name != *name));
    if other_projects.is_empty() {
        return None;
    }
    let advice = if is_in_docker {
        ""
    } else {
        "; if one is this stack, a plain `disco up` would start it without its data: run \
                 `disco up --from-docker --docker-project NAME`"
    };
    Some(format!("Docker on the server has other stacks: {}{advice}", other_projects.join(", ")))
}

/// Replaces the folder's cluster.js with the adapted text `cluster_js`.
fn replace_script(context: &Context, out: Out, cluster_js: &str) -> Result<(), Failure> {
    replace_file(&context.folder.join(ENTRY), cluster_js.as_bytes(), 0o644)
        .with_context(|| format!("cannot write {ENTRY}"))?;
    out.say(format!("adapted {ENTRY}"));
    Ok(())
}

/// Runs `disco init` when the command line names no Compose file. Usually that writes an example
/// cluster.js, or one that runs the folder's Dockerfile.
///
/// For a new cluster in a cloud, a Compose file in the folder is used even though it was not named.
/// Otherwise the user would pay for machines that run only the example.
pub async fn without_file(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    provider: String,
) -> Result<Exit, Failure> {
    // Look for a Compose file with a standard name, or else a Dockerfile.
    let found_file = Context::new(global).ok().and_then(|context| default_file(&context.folder));
    let is_cloud = !["local", "hosts"].contains(&provider.as_str());
    // With `--project`, the folder is for an existing cluster, and creates no machines.
    let creates_cluster = global.project.is_none();
    if found_file.is_some() && is_cloud && creates_cluster {
        // Continue as for `--host`, which finds the file itself.
        return run(global, out, spawner, HostArgs { provider, ..HostArgs::default() }).await;
    }

    // Write cluster.js (`ENTRY`). If that leaves a Compose file unused, say how to add it.
    let exit = add::init_plain(global, out, &provider)?;
    if let Some(file) = found_file
        && !is_dockerfile(&file)
    {
        out.say(format!(
            "{ENTRY} has an example: `disco add {}` adds your services",
            shell::word(&plain(&file))
        ));
    }
    Ok(exit)
}

/// Fails if the folder has one of the `files` that `init` would write, or is connected to a cluster
/// of its own already.
fn check_is_free(context: &Context, files: &[(&str, String)]) -> Result<(), Failure> {
    let exists = |name: &&str| context.folder.join(name).symlink_metadata().is_ok();
    if let Some(name) = files.iter().map(|(name, _)| *name).rfind(exists) {
        return Err(Failure::negative(format!("{name} exists already")).hint(
            "if the folder is set up, hosts.js lists its servers, and `disco connect` connects a \
             clone of the folder; otherwise move that file away",
        ));
    }
    if context.has_own_cluster() {
        return Err(Failure::negative("this folder is connected to a cluster already")
            .hint("for another server, use a copy of this folder without .disco"));
    }
    Ok(())
}

/// Returns the text of cluster.js that `disco init --host` starts from, before it adapts it to the
/// server: the folder's existing script, or a new one that imports a Compose file. Returns `None`
/// if the folder has neither.
///
/// `compose_files` holds the files on the command line, if any.
///
/// # Errors
/// The existing cluster.js cannot be adapted, or the Compose file cannot be read.
fn initial_script(
    context: &Context,
    compose_files: ComposeFiles,
) -> Result<Option<String>, Failure> {
    let has_cluster_js = Modules::are_there(context);
    if has_cluster_js {
        return read_existing_script(context, &compose_files).map(Some);
    }
    let Some(compose_files) = with_default_files(context, compose_files) else { return Ok(None) };

    // Make the main Compose file's path relative to the project folder.
    let main_file = inside(context, &compose_files.first)?;
    if !is_compose(&main_file) {
        return Err(Failure::negative(format!("cannot use {}", plain(&main_file)))
            .because("its name must end with .yaml or .yml, or be Dockerfile"));
    }

    // Parse the file, only to learn its Compose project name. Include compose.override.yaml only if
    // the file is incomplete on its own.
    let read_options = add::read_options_for_new_stack(context, &compose_files)?;
    let without_override = ReadOptions { skips_override: true, ..read_options.clone() };
    let stack = modules::stack(context, &main_file, &without_override)
        .or_else(|_| modules::stack(context, &main_file, &read_options))?;
    Ok(Some(script::new(&stack, &read_options)))
}

/// Returns the text of the folder's existing cluster.js.
///
/// # Errors
/// The script cannot be read, imports no Compose file, or conflicts with `compose_files`, the files
/// on the command line.
fn read_existing_script(
    context: &Context,
    compose_files: &ComposeFiles,
) -> Result<String, Failure> {
    let text = fs::read_to_string(context.folder.join(ENTRY))
        .with_context(|| format!("cannot read {ENTRY}"))?;
    if names_other_files(context, compose_files, &text)? {
        return Err(script::cannot_adapt(
            "it already specifies which Compose and env files to read",
        ));
    }
    let imported_compose_files = modules::stacks_of(&text);
    if imported_compose_files.is_empty() {
        return Err(script::cannot_adapt("it imports no Compose file"));
    }
    Ok(text)
}

/// Returns whether the file arguments (`compose_files`) ask for anything that `cluster_js` may
/// lack: an env file, a second Compose file, or a first one that the script does not import.
fn names_other_files(
    context: &Context,
    compose_files: &ComposeFiles,
    cluster_js: &str,
) -> Result<bool, Failure> {
    let ComposeFiles { first: main_file, merge: further_files, env_files, .. } = compose_files;
    let has_further_files = further_files.as_ref().is_some_and(|files| !files.is_empty());
    if !env_files.is_empty() || has_further_files {
        return Ok(true);
    }
    if main_file.is_empty() {
        return Ok(false);
    }

    // Imports are relative to the project folder. `inside` fails for a file outside of it.
    let relative_path = inside(context, main_file)?;
    Ok(!modules::is_imported(cluster_js, &relative_path))
}

/// Fills in the folder's default Compose files if the command line (`given`) names none. Returns
/// `None` if the folder has none either.
fn with_default_files(context: &Context, given: ComposeFiles) -> Option<ComposeFiles> {
    let names_compose_file = !given.first.is_empty();
    if names_compose_file {
        return Some(given);
    }
    let main_file = default_file(&context.folder)?;

    // `COMPOSE_FILE` in `.env` may select further files. `--env-file` takes precedence.
    let from_dot_env = files_of_env_file(&context.folder).unwrap_or_default();
    let env_files =
        if given.env_files.is_empty() { from_dot_env.env_files } else { given.env_files };
    Some(ComposeFiles { first: main_file, env_files, ..from_dot_env })
}

/// Returns a note on whether the server uses the override file next to `compose_file`, or a warning
/// if the server needs one that this folder lacks. `is_skipped` means that the server runs without
/// an override file.
fn override_note(compose_file: &Path, is_skipped: bool) -> Option<String> {
    let override_file =
        OVERRIDES.into_iter().find(|name| compose_file.with_file_name(name).exists());
    Some(match (override_file, is_skipped) {
        (Some(name), true) => {
            format!("{name} is left to `disco --local`: the server runs without it")
        }
        (Some(name), false) => {
            format!("{name} applies to the server too, because Docker uses it there")
        }
        (None, true) => return None,
        (None, false) => "warning: Docker on the server uses an override file; copy it here".into(),
    })
}

/// Implements `--public NAME`: edits the text of cluster.js so that one service is served at
/// `https://NAME`. Returns a sentence for the user about the result.
///
/// `site` holds that domain name, and the service and port if the user has given them. Otherwise
/// this may ask for them. `stacks` has one entry for each Compose file that cluster.js imports, and
/// there must be exactly one.
async fn publish(
    out: Out,
    site: Site,
    stacks: &[Stack],
    cluster_js: &mut String,
) -> Result<String, Failure> {
    let [stack] = stacks else {
        return Err(Failure::negative("--public needs a cluster.js with one Compose file")
            .hint("leave it out, and give a service `x-disco: { public: NAME }`"));
    };
    let name = site.name.clone();
    let (service, options) = site.choose_service_and_port(out, stack).await?;
    *cluster_js = script::with_options(cluster_js, &service, options)?;
    Ok(format!("{service} will serve https://{name}, once DNS points that name to the server"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::terminal::text::Paint;

    #[test]
    fn a_cloud_runs_the_compose_file_of_the_folder() {
        let out = Out { json: false, paint: Paint::off() };
        for (provider, class) in [("aws", "AwsProvider"), ("hetzner", "ScriptProvider")] {
            let folder = tempfile::tempdir().unwrap();
            let compose = "name: shop\nservices: { web: { image: nginx } }";
            fs::write(folder.path().join("compose.yaml"), compose).unwrap();
            let global = GlobalFlags { dir: Some(folder.path().into()), ..GlobalFlags::default() };
            let spawner = Spawner(std::sync::Arc::new(smol::Executor::new()));
            smol::block_on(without_file(&global, out, &spawner, provider.into())).unwrap();
            let modules = Modules::collect(&Context::new(&global).unwrap()).unwrap();
            let script = &modules.texts[ENTRY];
            assert!(script.contains(class) && !script.contains("beat"), "{script}");
            assert_eq!(modules.stacks[0].name, "shop");
        }
    }
}
