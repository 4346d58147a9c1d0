//! Reads a project folder's configuration for a plan or an apply. The result, `Modules`, holds
//! cluster.js, its imports, and the Compose files with their `${VARIABLES}` filled in.
//!
//! The cluster stores the variables of each deployed version, so that an apply from a checkout
//! without the `.env` does not erase them.

use super::{
    client::{CallError, Client, mismatched},
    identity,
    version::{self, is_commit},
};
use crate::{
    folder::{
        checkout::Repository,
        context::Context,
        env_files::EnvFiles,
        modules::{Draft, Modules, sources::Sources},
        origin::Origin,
    },
    terminal::message::Failure,
};
use disco_compose::{
    is_compose, is_copy_of_stored,
    stored::{GIT, Git, Known, Manifest, Memory, Place, SecretFile},
};
use disco_model::{
    base::{codec, shell},
    projects::{plan_line::PlannedChange, project::ProjectName, variables::StoredVariables},
};
use proto::{
    v1::{self, project_read::Query, read_reply},
    wire::refusal::RefusalCode,
};
use std::{collections::BTreeSet, fs, path::Path};

/// Reads what the cluster has stored about the Compose variables of `project`. Returns `None` if
/// the cluster's release does not store variables.
pub async fn stored(
    client: &mut Client,
    project: &ProjectName,
) -> Result<Option<StoredVariables>, CallError> {
    match client.look_up(false, project, Query::Variables(v1::Done {})).await {
        Ok(read_reply::Result::Variables(bytes)) if bytes.is_empty() => Ok(None),
        Ok(read_reply::Result::Variables(bytes)) => {
            codec::decode(&bytes).map(Some).map_err(|_| mismatched())
        }
        Ok(_) => Err(mismatched()),
        Err(error) if error.is(RefusalCode::TooOld) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads the folder's modules (cluster.js, its imports and the Compose files) for a plan or an
/// apply. The cluster's stored variables are taken into account, so that a checkout without the
/// `.env` does not erase them.
///
/// # Errors
/// As [`Modules::collect`], or the apply would lose a variable that this folder lacks and the
/// cluster cannot keep.
pub async fn modules(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
) -> Result<Modules, Failure> {
    let stored = match stored(client, project).await {
        Ok(stored) => stored,
        Err(error) => {
            // An error in the folder's own files takes precedence.
            Modules::outline(context)?;
            return Err(error.failure("cannot plan").into_no());
        }
    };
    // Nothing is deployed yet. An old release that stores no variables does not count as new.
    let is_new = stored.as_ref().is_some_and(|stored| !stored.has_version);
    let cluster = stored.unwrap_or_default();
    let manifest = Manifest::of(&cluster).unwrap_or(Manifest {
        fills_unset: is_new,
        is_complete: is_new,
        ..Manifest::default()
    });

    let login = memory_file(context, project).and_then(|_| identity::deploy_login(context));
    let memory = memory(context, project, cluster.has_version && login.is_none());
    let mut deployed_text = String::new();
    if memory.unedited.is_some() && manifest.named.is_none() {
        deployed_text = text_of(deployed_sources(client, project).await);
    }

    // Identify the folder by its path, by whether it has a `.env`, and for a remote cluster by the
    // `--env-file` flags. After a `git clean` or a forgotten flag it then counts as another folder,
    // and not as one that has removed its variables.
    let has_env = context.call.directory.as_ref().unwrap_or(&context.folder).join(".env").exists();

    let call = &context.call;
    let has_env_files = !call.flags.env_files.is_empty() || !call.remembered_env_files.is_empty();
    let env_files = match &call.replacement {
        Some(chosen) if has_env_files && context.remote_cluster().is_some() => {
            &chosen.reading.env_files[..]
        }
        _ => &[],
    };
    let folder_id = if is_commit() {
        GIT.to_owned()
    } else if call.lacks_env_file {
        memory.digest(&format!("{} lacks a file", context.folder.display()))
    } else {
        memory.digest(&format!("{} {has_env} {env_files:?}", context.folder.display()))
    };

    let adjustments = &context.call.flags.adjustments;
    let flags = adjustments.variables.clone();
    let mut known = Known {
        cluster,
        manifest,
        memory,
        checkout_id: folder_id,
        login,
        flags,
        is_outline: false,
        git: Git(Some(is_tracked)),
        deployed_text,
    };
    let mut modules = Modules::collect_with(context, &known)?;
    let unlisted = Box::pin(unlisted_secret_files(client, project, &modules)).await?;
    if !unlisted.is_empty() {
        known.manifest.secret_files.extend(unlisted);
        modules = Modules::collect_with(context, &known)?;
    }
    Box::pin(check_own_files(client, context, project, &modules)).await?;
    known
        .flags
        .check(&modules.variables, !adjustments.named.is_empty())
        .map_err(Failure::negative)?;

    if let Some((file, name)) = known.moved_to_missing_file(&modules.variables) {
        let (source, hint) = if is_commit() {
            let hint = format!(
                "add {name} to `environment`, with its value in `env` of `cluster.deploy`; to drop \
                 the variable, first deploy a commit that has neither {name} nor {file}"
            );
            ("commit", hint)
        } else {
            let hint = format!(
                "apply once from a folder that has {file}; to drop {name}, leave that file empty"
            );
            ("folder", hint)
        };
        return Err(Failure::negative(format!("this {source} lacks the new env_file {file}"))
            .because(format!("the project would lose {name}, which may have moved there"))
            .hint(hint));
    }

    if !is_new && !is_commit() && !modules.variables.unknown.is_empty() {
        check_without_manifest(client, context, project, &modules, has_env).await?;
    }
    Ok(modules)
}

/// Reads the folder's record of its last deploy of `project`. Without a readable record, this is
/// its first deploy. `is_existing` says that its values then count as unedited.
fn memory(context: &Context, project: &ProjectName, is_existing: bool) -> Memory {
    let Some(file) = memory_file(context, project) else { return Memory::default() };
    context.json(&file).ok().flatten().unwrap_or_else(|| {
        // Release 0.4.0 wrote no such record for a deploy without values.
        let last_deploy = context.env_files().unwrap_or_default().remove(&project.to_string());
        let has_deployed = last_deploy.is_some_and(|files| files.used.is_empty());
        Memory {
            salt: hex::encode(disco_pki::random_bytes::<16>()),
            unedited: (is_existing && !has_deployed).then(Default::default),
            ..Memory::default()
        }
    })
}

/// Returns whether git tracks the file at `path`, and the file that it links to.
fn is_tracked(path: &Path) -> bool {
    Repository::tracks(path)
        && path.canonicalize().is_ok_and(|target| target == path || Repository::tracks(&target))
}

/// Returns a record for each unedited secret file that would replace a deployed one, although the
/// cluster does not list it. Release 0.4.0 listed no files, so only a plan can compare them.
async fn unlisted_secret_files(
    client: &mut Client,
    project: &ProjectName,
    modules: &Modules,
) -> Result<Vec<(String, SecretFile)>, Failure> {
    let (known, findings) = (&modules.known, &modules.variables);
    let mut files = findings.secret_files.clone();
    files.retain(|name, _| {
        findings.first_sent.contains(&(name.clone(), name.clone()))
            && !known.flags.send.contains(name)
    });
    if files.is_empty() {
        return Ok(Vec::new());
    }
    let sources = deployed_sources(client, project).await;
    let paths = Vec::from_iter(sources.files.keys().cloned());
    let text = text_of(sources);
    files.retain(|name, _| {
        let path = name.strip_prefix("./").unwrap_or(name);
        paths.iter().any(|deployed| deployed == path) || text.contains(path)
    });
    if files.is_empty() {
        return Ok(Vec::new());
    }

    let mut draft = Draft::new(modules.clone());
    draft.scope.keeps_images = true;
    let planned = client.plan(draft.request(project)).await;
    let planned = planned.map_err(|e| e.failure("cannot plan").into_no())?;
    let mut replaced = Vec::new();
    for encoded_change in planned.changes.iter().filter_map(|change| change.coded.as_ref()) {
        if let Some(PlannedChange::SecretsChanged { changed, .. }) =
            PlannedChange::read(&encoded_change.into())
        {
            replaced.extend(changed);
        }
    }
    // A plan that has failed compares nothing, and an empty file has no secret to compare.
    let givers = Origin::of(&known.cluster).secret_givers;
    let is_compared = planned.error.is_empty();
    let record = |(name, file): (String, SecretFile)| {
        let secret = match file.secret {
            Some(secret) if replaced.contains(&secret) => secret,
            Some(secret) if !is_compared && givers.contains_key(&secret) => secret,
            Some(_) => return None,
            None => secret_of_empty_file(modules, &name).filter(|it| givers.contains_key(it))?,
        };
        Some((name, SecretFile { secret: Some(secret), ..SecretFile::default() }))
    };
    Ok(files.into_iter().filter_map(record).collect())
}

/// Returns the name that the secret of the file `name` would have if the file was not empty.
fn secret_of_empty_file(modules: &Modules, name: &str) -> Option<String> {
    modules.stacks.iter().find_map(|stack| {
        let mut secrets = stack.document["secrets"].as_object()?.iter();
        let path = name.trim_start_matches(['.', '~', '/']);
        let (key, _) = secrets
            .find(|(_, secret)| secret["file"].as_str().is_some_and(|it| it.ends_with(path)))?;
        Some(format!("{}-{key}", stack.name))
    })
}

/// Joins the texts of the Compose files in `sources`.
fn text_of(sources: Sources) -> String {
    let compose_files = sources.files.into_iter().filter(|(file, _)| is_compose(file));
    Vec::from_iter(compose_files.filter_map(|(_, text)| text)).join("\n")
}

/// Refuses a file with variables or secrets that this folder has deployed another environment of the
/// app with, or that is a copy of production's. A project may keep the files that it has, and may use
/// those that git tracks or that `--share` names.
async fn check_own_files(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    modules: &Modules,
) -> Result<(), Failure> {
    let own = EnvFiles::of(context, project, modules);
    if own.used.is_empty() || memory_file(context, project).is_none() {
        return Ok(());
    }
    let real_path = |file: &String| context.folder.join(file).canonicalize().ok();
    let has_deployed = |project: &ProjectName| {
        memory_file(context, project).is_some_and(|file| context.file(&file).exists())
    };
    let mut others = context.env_files()?;
    let last_deploy = others.remove(&project.to_string());
    let allowed = last_deploy.iter().flat_map(|last| &last.used).chain(&context.call.flags.shared);
    let allowed = BTreeSet::from_iter(allowed.filter_map(real_path));

    // Earlier releases kept no record, and a fresh checkout has none. So ask the cluster which files
    // production has read.
    if let Some(production) = modules.file_scope.production.as_deref().and_then(ProjectName::parse)
        && !others.contains_key(&own.production)
        && own.used.iter().filter_map(real_path).any(|path| !allowed.contains(&path))
    {
        let mut files = deployed_files(client, &production).await;
        if !has_deployed(&production) {
            retain_copies(client, context, &production, &mut files.used).await;
        }
        others.insert(own.production.clone(), files);
    }

    others.retain(|_, other| own.is_same_app(other));
    let mut taken = Vec::new();
    for file in &own.used {
        let Some(path) = real_path(file).filter(|path| !allowed.contains(path)) else { continue };
        let has_it =
            |other: &EnvFiles| other.used.iter().filter_map(real_path).any(|it| it == path);
        if let Some((owner, _)) = others.iter().find(|(_, other)| has_it(other))
            && !Repository::tracks(&path)
        {
            taken.push((file, owner));
        }
    }

    // The project may have the file already, from an earlier release or an earlier checkout. The
    // folder that has made the cluster is no such checkout, so its files are not the project's.
    let may_have_files = has_deployed(project) || !matches!(context.own_cluster(), Ok(Some(_)));
    if !taken.is_empty() && last_deploy.is_none() && may_have_files {
        let deployed = deployed_files(client, project).await;
        taken.retain(|(file, _)| !deployed.used.contains(*file));
    }
    let Some((_, owner)) = taken.first() else { return Ok(()) };

    let described = |name: &str| match ProjectName::parse(name) {
        Some(project) if project.is_first() => "the first project".to_owned(),
        _ => format!("project `{name}`"),
    };
    let files = Vec::from_iter(taken.iter().map(|(file, _)| file.as_str())).join(", ");
    let flags = taken.iter().map(|(file, _)| format!("--share {}", shell::word(file)));
    Err(Failure::negative(format!(
        "{} would get the values of {} from {files}",
        described(&project.to_string()),
        described(owner)
    ))
    .hint(format!(
        "give each environment a file of its own, with `--env-file`, and a variable in the path of \
         an `env_file` or secret; to share on purpose, deploy once with `{}`",
        Vec::from_iter(flags).join(" ")
    )))
}

/// Keeps those of `files` that have the values of `project` in this folder. In another checkout, a
/// file of the same name may have quite different ones.
async fn retain_copies(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    files: &mut BTreeSet<String>,
) {
    let cluster = stored(client, project).await.ok().flatten().unwrap_or_default();
    let manifest = Manifest::of(&cluster).unwrap_or_default();
    let known = Known { cluster, manifest, ..Known::default() };
    files.retain(|file| {
        // Do not wait for a pipe.
        let path = context.folder.join(file);
        path.is_file()
            && fs::read_to_string(path).is_ok_and(|text| is_copy_of_stored(&text, &known))
    });
}

/// Returns the files that the project's current version has read. The list is empty if the cluster
/// does not tell, for example because the login is for another project.
async fn deployed_files(client: &mut Client, project: &ProjectName) -> EnvFiles {
    EnvFiles::of_sources(project, deployed_sources(client, project).await)
}

/// Returns the original files of the project's current version, or none if the cluster does not
/// tell.
async fn deployed_sources(client: &mut Client, project: &ProjectName) -> Sources {
    let files = version::current_files(client, project).await;
    files.and_then(|files| Sources::unpack(&files.sources)).unwrap_or_default()
}

/// Saves salted hashes of the variables that this folder has set, in a file in `.disco`. A later
/// apply can then tell a variable that the user has deleted from one that the folder never had.
/// Call this after the modules have been sent.
pub fn remember(
    context: &Context,
    project: &ProjectName,
    modules: &Modules,
) -> Result<(), Failure> {
    // `Memory` is the file's content. Compute the new content from the old one, `known.memory`, and
    // from the variables that the apply has sent.
    let memory = modules.known.next_memory(&modules.variables);
    let Some(file) = memory_file(context, project) else { return Ok(()) };

    // The file also shows that this folder has deployed the project, so it is needed even without
    // variables.
    let has_file = || matches!(context.json::<Memory>(&file), Ok(Some(_)));
    let has_changed = memory != modules.known.memory;
    // A command that reads the configuration offline never loads the file, and leaves that id
    // (`checkout_id`) empty. Its blank `Memory` must not replace the file.
    let has_folder_id = !modules.known.checkout_id.is_empty();
    if has_folder_id && (has_changed || !has_file()) {
        context.write_secret_json(&file, &memory)?;
    }
    context.remember_env_files(project, modules)
}

/// Records that the user has been told which unedited values differ from the project's.
///
/// # Errors
/// The folder's record cannot be read or written.
pub fn note_reported(context: &Context, project: &ProjectName) -> Result<(), Failure> {
    let Some(file) = memory_file(context, project) else { return Ok(()) };
    let Some(memory) = context.json::<Memory>(&file)? else { return Ok(()) };
    context.write_secret_json(&file, &Memory { unreported: BTreeSet::new(), ..memory })
}

/// Returns the name of the file in `.disco` that records which variables this folder has set.
/// `None` with `--socket` or in a deploy from git, where no folder outlasts the command.
fn memory_file(context: &Context, project: &ProjectName) -> Option<String> {
    (context.socket.is_none() && !is_commit()).then(|| format!("variables.{}", project.name()))
}

/// Refuses an apply that seems to lose the value of a deployed variable. `has_env` says whether the
/// folder has a `.env` file.
///
/// Normally the cluster has a manifest, a list of the deployed variables, to compare with. An old
/// release (up to commit 88f832cc) stored none. The only sign of a loss is then a secret that would
/// be removed or changed.
async fn check_without_manifest(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    modules: &Modules,
    has_env: bool,
) -> Result<(), Failure> {
    // The folder seems to have the values if it has a `.env`, or if it needs none because there are
    // no `gaps`. These are unset variables inside a longer value, like `user:${PASSWORD}@db`.
    let seems_to_have_values = has_env || modules.variables.gaps.is_empty();
    // A folder that has applied before, and has missed no later deployment, has current variables.
    if seems_to_have_values && knows_deployed_version(client, context, project, modules).await? {
        return Ok(());
    }

    // Do a dry run in the cluster, and look at the secrets that it would remove or change.
    let planned = client.plan(Draft::new(modules.clone()).request(project)).await;
    // `into_no` sets the exit status to 1, because 2 has another meaning for `disco plan`.
    let planned = planned.map_err(|e| e.failure("cannot plan").into_no())?;
    for encoded_change in planned.changes.iter().filter_map(|change| change.coded.as_ref()) {
        if let Some(PlannedChange::SecretsChanged { stack, removed, changed, .. }) =
            PlannedChange::read(&encoded_change.into())
        {
            check_secret_changes(modules, has_env, &stack, &removed, changed)?;
        }
    }
    Ok(())
}

/// Whether this folder has applied before, and has seen the project's deployed version. Its
/// variables can then be trusted to be up to date.
async fn knows_deployed_version(
    client: &mut Client,
    context: &Context,
    project: &ProjectName,
    modules: &Modules,
) -> Result<bool, Failure> {
    let has_applied_before = context.pushed()?.is_some();
    // There is no plan yet, so assume that the apply changes something.
    let has_changes = true;
    Ok(has_applied_before
        && version::unseen(client, context, project, modules, has_changes).await.is_none())
}

/// Returns the unset variables to blame if a deploy would change or remove secrets of `stack`.
/// These variables have a value neither in this folder nor in the cluster. `removed` names the
/// secrets that would be removed, and `has_env` says whether the folder has a `.env` file.
fn variables_that_may_explain_loss<'a>(
    modules: &'a Modules,
    has_env: bool,
    stack: &str,
    removed: &[String],
) -> Vec<&'a str> {
    let may_explain_loss = |name: &&str| {
        // `gaps` has the unset variables that leave a hole in a value like `user:${PASSWORD}@db`.
        let is_part_of_longer_value = modules.variables.gaps.contains(*name);
        // A variable's own secret is named `STACK-VARIABLE`.
        let is_its_secret_removed = removed.contains(&format!("{stack}-{name}"));
        // Without a `.env`, any unset variable may explain a removed secret.
        let is_env_file_needed = !has_env && !removed.is_empty();
        is_part_of_longer_value || is_its_secret_removed || is_env_file_needed
    };
    modules.variables.unknown.iter().map(String::as_str).filter(may_explain_loss).collect()
}

/// Fails if a deploy would damage secrets only because this folder does not set some variables.
///
/// Suppose that an earlier release, which stored no variables, deployed `user:${PASSWORD}@db` as a
/// secret. A deploy from a checkout without `.env` would now replace it with `user:@db`.
///
/// `removed` and `changed` are the secrets of the Compose project `stack` that the deploy would
/// remove or change. `has_env` says whether the folder has a `.env` file.
fn check_secret_changes(
    modules: &Modules,
    has_env: bool,
    stack: &str,
    removed: &[String],
    changed: Vec<String>,
) -> Result<(), Failure> {
    // Collect the secrets that may be lost. A changed secret that consists of one whole variable
    // was changed on purpose. One like `user:${PASSWORD}@db` may have changed only because
    // `PASSWORD` is unset here.
    let entries = &modules.variables.entries;
    let is_whole_variable =
        |name: &String| entries.iter().any(|entry| entry.place == Place::Secret(name.clone()));
    let possibly_incomplete = changed.into_iter().filter(|name| !is_whole_variable(name));
    let lost: Vec<String> = removed.iter().cloned().chain(possibly_incomplete).collect();

    let lacking = variables_that_may_explain_loss(modules, has_env, stack, removed);

    // If the folder no longer has the stack at all, its secrets are removed on purpose.
    let is_stack_in_folder = modules.stacks.iter().any(|local_stack| local_stack.name == stack);
    if lost.is_empty() || lacking.is_empty() || !is_stack_in_folder {
        return Ok(());
    }

    // An upgraded cluster stores the variables at the next apply, and later checkouts need no
    // `.env`. The hint says so.
    Err(Failure::negative(format!("this folder lacks {}", lacking.join(", ")))
        .because(format!("the project would lose the secrets {}", lost.join(", ")))
        .hint(
            "set each variable, or clear it with `NAME=`; an upgraded cluster keeps them after \
             one apply from a folder that has them",
        ))
}
