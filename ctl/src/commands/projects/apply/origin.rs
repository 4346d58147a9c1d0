//! Compares the folder with the [`Origin`] of the deployed version, and makes the next one.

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

/// Whether git shows that this folder has all of the deployed version, as after `git pull`.
pub fn is_in_folder(context: &Context, draft: &Draft) -> bool {
    let modules = &draft.modules;
    let deployed = Origin::of(&modules.known.cluster);
    let Some(theirs) = deployed.checkout else { return false };

    // Git knows nothing of flags and `.env`. A value in the shell is set on purpose.
    let lacks_a_value = secrets::replaced_values_of_others(draft, &[])
        .iter()
        .any(|name| !modules.shell_variables.contains(name));
    if lacks_a_value || deployed.flags != modules.sources.flags {
        return false;
    }

    read_checkout(context, modules)
        .is_some_and(|(repository, own)| repository.includes(&own, &theirs))
}

/// Returns the record for the version that applies this plan. `before` is the current status.
pub fn next(context: &Context, draft: &Draft, plan: &Plan, before: &v1::Status) -> Origin {
    let modules = &draft.modules;
    let deployed = Origin::of(&modules.known.cluster);
    let is_partial = !draft.scope.only.is_empty();

    // A partial apply leaves services of the unseen version running. And a project that follows a
    // repository is not meant to be applied by hand at all.
    let checkout = if is_commit() || is_partial && plan.unseen.is_some() {
        None
    } else {
        read_checkout(context, modules).map(|(_, checkout)| checkout)
    };

    // After `down` and `up SERVICE`, the ports of the other services are still known.
    let mut ports = port_set(plan.reply.project_ports.as_ref());
    if is_partial {
        ports.extend(&deployed.ports - &port_set(before.open_ports.as_ref()));
    }

    Origin {
        checkout,
        flags: modules.sources.flags.clone(),
        ports,
        secret_givers: next_givers(deployed.secret_givers, modules, plan),
    }
}

/// Names the ports that the plan newly opens to the internet. The ports of the deployed version are
/// not new, even after `down`, and those of a cluster's first site surprise nobody.
pub fn opened_ports(draft: &Draft, planned: &v1::PlanReply, before: &v1::Status) -> Vec<String> {
    let mut expected = Origin::of(&draft.modules.known.cluster).ports;
    expected.extend(port_set(before.open_ports.as_ref()));
    if before.services.is_empty() {
        expected.extend([(80, false), (80, true), (443, false), (443, true)]);
    }

    // Earlier releases send only the ports of all projects.
    let wanted = port_set(planned.project_ports.as_ref().or(planned.open_ports.as_ref()));
    let opened = wanted.difference(&expected);
    opened.map(|(port, udp)| format!("port {port}{}", if *udp { "/udp" } else { "" })).collect()
}

fn port_set(open: Option<&v1::OpenPorts>) -> BTreeSet<(u32, bool)> {
    open.iter().flat_map(|open| &open.ports).map(|open| (open.port, open.udp)).collect()
}

fn next_givers(
    mut givers: BTreeMap<String, String>,
    modules: &Modules,
    plan: &Plan,
) -> BTreeMap<String, String> {
    for change in plan.changes() {
        if let PlannedChange::SecretsChanged { added, changed, .. } = change {
            let names = added.iter().chain(changed);
            givers.extend(names.map(|name| (name.clone(), modules.known.folder.clone())));
        }
    }
    givers.retain(|name, _| {
        modules.secrets.contains_key(name) && modules.composition(name).is_none()
    });
    givers
}

fn read_checkout(context: &Context, modules: &Modules) -> Option<(Repository, Checkout)> {
    let salt = modules.known.cluster.comparison.as_ref()?.salt;
    let repository = Repository::find(&context.folder, salt)?;

    // The sources without a text are files with variables, which have their own rules.
    let compose_files = modules.sources.files.iter().filter(|(_, text)| text.is_some());
    let definitions = modules.texts.keys().chain(compose_files.map(|(path, _)| path));
    let checkout = repository.checkout(&Vec::from_iter(definitions.map(String::as_str)))?;
    Some((repository, checkout))
}
