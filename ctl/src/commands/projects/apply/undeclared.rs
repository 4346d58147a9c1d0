//! Decides which of the deployed services that a deploy does not declare were deleted by somebody.
//!
//! A service of an inactive profile was not, and neither was one that `-f` has added from a file
//! which this call does not read. These are *unselected*, and every deploy keeps them. The others
//! are *orphans*, and each command has its own rule for those.

use crate::{
    cluster::{rollout::scope, version},
    commands::session::ClusterSession,
    folder::{
        context::Context,
        modules::{Draft, Modules, sources::Sources},
        origin::Origin,
    },
    terminal::{message::Failure, names::shown},
};
use disco_compose::plain_path;
use disco_model::{
    base::shell,
    projects::scope::{MODULE, VersionScope},
};
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};

type FilesByService = BTreeMap<String, BTreeSet<String>>;

/// Makes `draft` keep the unselected services, and returns the orphans. `before` is the cluster's
/// status. Also records in the draft which services `-f` has added, for later deploys.
pub async fn keep_unselected(
    session: &mut ClusterSession,
    draft: &mut Draft,
    before: &v1::Status,
) -> Result<Vec<String>, Failure> {
    let project = session.project()?;
    let deployed = Origin::of(&draft.modules.known.cluster);
    let modules = &draft.modules;
    let undeclared = scope::declared(before, &project)
        .filter(|service| modules.is_of_stack(&project, service))
        .map(|service| project.short_name(&service.name).into_owned())
        .filter(|name| !modules.needs.contains_key(name));
    let undeclared = Vec::from_iter(undeclared);

    // A service that no file of this call has may have come from another file.
    let is_absent = |name: &String| !modules.stack_services.contains_key(name);
    let mut deployed_files = None;
    if undeclared.iter().any(is_absent) {
        deployed_files = version::current_files(&mut session.client, &project).await;
    }
    let deployed_files = deployed_files.unwrap_or_default();

    if draft.origin.added_services.is_none() {
        let mut added = match deployed.added_services {
            Some(added) => added,
            None => added_by_release_0_4_0(&deployed_files, &undeclared),
        };
        added.retain(|name, _| is_absent(name) && undeclared.contains(name));
        added.extend(added_by_flags(&session.context, modules));
        draft.origin.added_services = Some(added);
    }
    let (unselected, orphans): (Vec<_>, Vec<_>) =
        undeclared.into_iter().partition(|name| draft.is_unselected(name));

    // A version stores the labels of all services, and the secrets of labels and volumes.
    let deployed_scope = deployed_files.modules.get(MODULE).map_or("", String::as_str);
    for (name, description) in VersionScope::parse(deployed_scope).descriptions {
        if unselected.contains(&name) {
            draft.scope.descriptions.entry(name).or_insert(description);
        }
    }
    let Draft { modules, origin, .. } = draft;
    for stack in &modules.stacks {
        let secrets = stack.common_secrets().into_iter();
        origin.common_secrets.extend(secrets.map(|secret| (secret, stack.name.clone())));
    }
    for (secret, stack) in deployed.common_secrets {
        let is_stored = modules.known.cluster.composed.contains(&secret);
        if !unselected.is_empty() && is_stored && !origin.common_secrets.contains_key(&secret) {
            if !modules.secrets.contains_key(&secret) {
                modules.keep_stored_secret(&secret, &stack);
            }
            origin.common_secrets.insert(secret, stack);
        }
    }

    draft.scope.kept_if_undeclared.extend(unselected);
    Ok(orphans)
}

/// Returns the services that this call has only because of `-f`, each with its file. For a service
/// from an included file, these are all files of the flag.
fn added_by_flags(context: &Context, modules: &Modules) -> FilesByService {
    let call = &context.call;
    if call.flags.files.is_empty() {
        return FilesByService::new();
    }
    let Some(chosen) = &call.replacement else {
        return FilesByService::new();
    };
    let files = [&chosen.file].into_iter().chain(chosen.reading.merge.iter().flatten());
    // As in the version's sources, a file outside of the project folder has its absolute path.
    let name_of = |file: &String| {
        let path = plain_path(&context.folder.join(file));
        path.strip_prefix(&context.folder).unwrap_or(&path).display().to_string()
    };
    let mut files = BTreeSet::from_iter(files.map(name_of));

    // A project with a generated script has no services of its own.
    let mut usual_services = BTreeMap::new();
    if call.project.is_none() {
        let mut without_flags = context.clone();
        without_flags.call.replacement = None;
        usual_services = Modules::outline(&without_flags).unwrap_or_default().stack_services;
        files.remove(&chosen.import);
    }

    let mut added = FilesByService::new();
    for stack in modules.stacks.iter().filter(|stack| stack.file == chosen.file) {
        for (service, file) in &stack.service_files {
            let is_usual = usual_services.contains_key(service)
                || call.project.is_none() && *file == chosen.import;
            if !is_usual {
                let own = if files.contains(file) { [file.clone()].into() } else { files.clone() };
                added.insert(service.clone(), own);
            }
        }
    }
    added
}

/// Finds those of `services` that `-f` has added to a version of release 0.4.0, which has these
/// `files`. That release recorded only the flags, so this looks for the names in the files' texts.
fn added_by_release_0_4_0(files: &v1::VersionFiles, services: &[String]) -> FilesByService {
    let sources = Sources::unpack(&files.sources).unwrap_or_default();
    let mut added = FilesByService::new();
    for (file, text) in &sources.files {
        if !sources.flags.contains(&format!("-f {}", shell::word(file))) {
            continue;
        }
        let is_separator = |c: char| !c.is_alphanumeric() && !"-_.:".contains(c);
        let words = text.as_deref().unwrap_or_default().split(is_separator);
        for key in words.filter_map(|word| word.strip_suffix(':')) {
            for service in services.iter().filter(|name| name.ends_with(&format!("-{key}"))) {
                added.entry(service.clone()).or_default().insert(file.clone());
            }
        }
    }
    added
}

/// Fails if one of `services`, beside which a new service would write to a volume, came from a file
/// that this call does not read. No flag removes such a service to make room.
pub(super) fn check_none_is_unselected(draft: &Draft, services: &[String]) -> Result<(), Failure> {
    for service in services {
        if let Some(file) = draft.unread_file_of(service) {
            let name = shown(service);
            return Err(Failure::negative(format!(
                "{name} came from {file}, and writes to a volume that a new service would use"
            ))
            .hint(format!(
                "to run both, name that file with a further -f; `disco down {name}` removes it"
            )));
        }
    }
    Ok(())
}
