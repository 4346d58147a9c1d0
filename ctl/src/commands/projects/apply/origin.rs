//! Reads and builds the [`Origin`] that is stored with each version of a project: a record of the
//! git checkout, flags, public ports and secrets with which that version was deployed.
//!
//! `disco` warns before it replaces somebody else's work or opens a new port. The record shows when
//! such a warning is unnecessary.

use crate::{
    cluster::version::is_commit,
    folder::{
        checkout::{Checkout, Repository},
        context::Context,
        modules::{Draft, Modules},
        origin::Origin,
    },
    review::{Plan, secrets},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::v1;
use std::collections::{BTreeMap, BTreeSet};

/// Returns whether git shows that this folder includes everything in the deployed version, as after
/// `git pull`. If so, applying `draft`, the folder's proposed version, undoes nobody's work and
/// needs no warning.
pub fn folder_includes_deployed_version(context: &Context, draft: &Draft) -> bool {
    let deployed = deployed_origin(draft);
    let Some(deployed_checkout) = deployed.checkout else { return false };

    // Git tracks neither `.env` nor command-line flags, so compare those separately.
    if overwrites_variable_of_another_folder(draft) {
        return false;
    }
    if deployed.flags != draft.modules.sources.flags {
        return false;
    }

    let Some((repository, local_checkout)) = read_checkout(context, &draft.modules) else {
        return false;
    };
    repository.includes(&local_checkout, &deployed_checkout)
}

/// Returns the record of the version that is deployed now. It was fetched from the cluster when
/// `draft` was prepared.
fn deployed_origin(draft: &Draft) -> Origin {
    Origin::of(&draft.modules.known.cluster)
}

/// Returns whether applying `draft` would overwrite a Compose variable that may have been deployed
/// from another folder, such as a value in a colleague's `.env`. A variable that the user has set
/// in the shell does not count, because it replaces the deployed value on purpose.
fn overwrites_variable_of_another_folder(draft: &Draft) -> bool {
    // Only variables are compared here, not secrets.
    let secrets_to_compare = [];
    let overwritten = secrets::replaced_values_of_others(draft, &secrets_to_compare);
    overwritten.iter().any(|name| !draft.modules.shell_variables.contains(name))
}

/// Returns the [`Origin`] to store with the new version `draft`, which makes the changes in `plan`.
/// `before` is the cluster's current status.
pub fn for_new_version(
    context: &Context,
    draft: &Draft,
    plan: &Plan,
    before: &v1::Status,
) -> Origin {
    let modules = &draft.modules;
    let deployed = deployed_origin(draft);

    // Record this folder's git checkout. A later deploy whose git history includes it then needs no
    // warning about overwriting somebody's work. Leave it out where that warning is still needed.
    let checkout = if should_record_checkout(draft, plan) {
        read_checkout(context, modules).map(|(_repository, checkout)| checkout)
    } else {
        None
    };

    Origin {
        checkout,
        flags: modules.sources.flags.clone(),
        ports: ports_to_record(draft, plan, before, &deployed),
        // For each secret, this records which project folder has last changed its value.
        secret_givers: update_secret_givers(deployed.secret_givers, modules, plan),
        ..draft.origin.clone()
    }
}

/// Returns the public ports that the user already knows about, as `(port, is_udp)`. A later deploy
/// may open them without a warning.
///
/// `before` is the cluster's current status, and `deployed` is the record of the previous version.
fn ports_to_record(
    draft: &Draft,
    plan: &Plan,
    before: &v1::Status,
    deployed: &Origin,
) -> BTreeSet<(u32, bool)> {
    let mut ports = port_set(plan.reply.project_ports.as_ref());

    // After `disco down` and `disco up web`, the port of `db` is closed and not in the plan. A
    // later `disco up db` must not call it new. So also keep the recorded ports that are closed
    // now.
    let applies_only_some_services = !draft.scope.only.is_empty();
    if applies_only_some_services {
        let open_ports = port_set(before.open_ports.as_ref());
        ports.extend(deployed.ports.difference(&open_ports));
    }
    ports
}

/// Returns whether the new version's record should name the folder's git checkout.
///
/// Whoever has that checkout in their git history can later replace the version without a warning.
/// So it is left out where that warning is still needed.
fn should_record_checkout(draft: &Draft, plan: &Plan) -> bool {
    // A project that the cluster deploys automatically from git is not meant to be applied by hand.
    let is_automatic_git_deploy = is_commit();
    if is_automatic_git_deploy {
        return false;
    }

    // If only some services are applied, the rest stay at the previous version. If that came from
    // somebody else, this checkout does not describe all that will be running.
    let applies_only_some_services = !draft.scope.only.is_empty();
    let is_previous_version_unknown_here = plan.unseen_version_warning.is_some();
    !(applies_only_some_services && is_previous_version_unknown_here)
}

/// Returns the ports that the plan newly opens to the internet, as texts like `port 53/udp`, for a
/// warning.
///
/// A port is not new if it is open already, or if the deployed version declares it, even after
/// `down`. Ports 80 and 443 are also expected for a cluster's first services.
pub fn opened_ports(draft: &Draft, plan_reply: &v1::PlanReply, before: &v1::Status) -> Vec<String> {
    let mut expected = Origin::of(&draft.modules.known.cluster).ports;
    expected.extend(port_set(before.open_ports.as_ref()));
    if before.services.is_empty() {
        expected.extend([(80, false), (80, true), (443, false), (443, true)]);
    }

    // Earlier releases send only the ports of all projects.
    let requested = port_set(plan_reply.project_ports.as_ref().or(plan_reply.open_ports.as_ref()));
    let opened = requested.difference(&expected);
    opened.map(|(port, udp)| format!("port {port}{}", if *udp { "/udp" } else { "" })).collect()
}

fn port_set(open: Option<&v1::OpenPorts>) -> BTreeSet<(u32, bool)> {
    open.iter().flat_map(|open| &open.ports).map(|open| (open.port, open.udp)).collect()
}

/// Updates `givers`, which maps each secret's name to the id of the project folder that last
/// changed its value. The secrets that `plan` adds or changes get this folder's id.
///
/// A later deploy uses this map to warn before it replaces a value from another folder.
fn update_secret_givers(
    mut givers: BTreeMap<String, String>,
    modules: &Modules,
    plan: &Plan,
) -> BTreeMap<String, String> {
    let folder_id = &modules.known.checkout_id;
    for change in plan.changes() {
        if let PlannedChange::SecretsChanged { added, changed, .. } = change {
            let names = added.iter().chain(changed);
            givers.extend(names.map(|name| (name.clone(), folder_id.clone())));
        }
    }

    // Drop removed secrets. Also drop those that are built from Compose variables, like
    // `postgres://app:${PASSWORD}@db`, because each variable's origin is tracked separately.
    let files = || modules.variables.secret_files.values();
    let is_built_from_variables = |name: &str| {
        modules.composition(name).is_some() && !files().any(|it| it.secret.as_deref() == Some(name))
    };
    givers.retain(|name, _| modules.secrets.contains_key(name) && !is_built_from_variables(name));
    givers
}

/// Returns the folder's git repository, and a description of its checkout that covers the modules
/// and Compose files. Returns `None` if git cannot describe the folder, or if the cluster has
/// supplied no salt for the description's hashes.
fn read_checkout(context: &Context, modules: &Modules) -> Option<(Repository, Checkout)> {
    let salt = modules.known.cluster.comparison.as_ref()?.salt;
    let repository = Repository::find(&context.folder, salt)?;

    // The sources without a text are files with variables, which have their own rules.
    let compose_files = modules.sources.files.iter().filter(|(_, text)| text.is_some());
    let definitions = modules.texts.keys().chain(compose_files.map(|(path, _)| path));
    let checkout = repository.checkout(&Vec::from_iter(definitions.map(String::as_str)))?;
    Some((repository, checkout))
}
