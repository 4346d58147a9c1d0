//! Checks links between services: which tasks a node's connections can reach, and which services
//! are allowed to connect to the tasks of a node.
//!
//! The simulation has no real connections. It only stores each node's table of links, which the
//! process `discod links` would use to forward connections. When the cluster is at rest, the checks
//! compare each table with the tasks that really run, and with the links that were declared for
//! those tasks.
//!
//! The cluster is *at rest* when it has reached the desired state and nothing changes any more.

use crate::{counts::Count, mutants::Mutant, world::World};
use disco_core::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    command::Command,
    network::link::{AllowedCaller, LinkTable},
    projects::{
        change::{LinkTarget, ProjectChange},
        project::ProjectName,
        script::Declaration,
    },
    query::WriteOp,
    services::{
        service::service_of_one_off,
        task::{TaskNumber, TaskOrder},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Each pair is a service and the service that it calls.
const LINKS: [(&str, &str); 2] = [("web", "db"), ("all", "web")];
/// A service has no links while it runs this program. This way, updates add and remove links.
const CALLS_NOTHING: &str = "b";

/// Adds links between some of the declared services, and puts some containers into a network.
pub fn declare(declaration: &mut Declaration) {
    for (name, spec) in declaration
        .services
        .iter_mut()
        .filter(|(_, spec)| spec.has_address() && spec.update.parallel > 1)
    {
        spec.networks = Some([("back".into(), vec![name.clone()])].into());
    }
    for (service, target) in LINKS {
        if let Some(spec) =
            declaration.services.get_mut(service).filter(|spec| spec.command[0] != CALLS_NOTHING)
        {
            spec.links = Some(BTreeMap::from([(target.to_owned(), target.to_owned())]));
        }
    }
}

/// Whether simulated scripts can declare this link. Both names are full names.
fn is_ever_declared(caller: &AllowedCaller) -> bool {
    // A service created by `disco run` has the same links as the declared service from which it was
    // derived.
    let short = |name: &str| {
        service_of_one_off(name).unwrap_or(name).rsplit('/').next().unwrap_or_default().to_owned()
    };
    let project = |name: &str| name.rsplit_once('/').map(|(project, _)| project.to_owned());
    project(&caller.service) == project(&caller.target)
        && LINKS
            .iter()
            .chain(&crate::cluster::losses::LINKS)
            .any(|link| (short(&caller.service).as_str(), short(&caller.target).as_str()) == *link)
}

impl World {
    /// `disco link add` or `rm`.
    pub fn change_link(&mut self) {
        self.counts.add(Count::LinksChanged);
        let (service, target) = LINKS[0];
        let links = [(
            target.into(),
            self.rng.chance(500).then(|| LinkTarget { service: target.into(), port: None }),
        )]
        .into();
        let change = ProjectChange::Links { service: service.into(), links };
        self.workload
            .admin
            .todo
            .push_back(WriteOp::Command(Command::Project { project: ProjectName::FIRST, change }));
    }

    /// Checks and stores a new table that the daemon sends to the process `discod links`.
    pub fn links_ordered(&mut self, host: usize, mut table: LinkTable) {
        self.counts.add(Count::LinkTables);
        self.note(47, host as u64, || format!("n{host} has the links {table:?}"));
        for caller in table.callers.iter().filter(|caller| !caller.service.is_empty()) {
            assert!(
                is_ever_declared(caller),
                "violation: n{host} lets {} call {}, which no script declares",
                caller.service,
                caller.target
            );
        }
        let before = std::mem::take(&mut self.machines[host].runtime.links);
        match self.mutant {
            Some(Mutant::LinksToEndedTasks) => {
                for (name, target) in &mut table.targets {
                    let known: BTreeSet<TaskNumber> =
                        target.endpoints.iter().map(|endpoint| endpoint.task).collect();
                    let earlier =
                        before.targets.get(name).into_iter().flat_map(|target| &target.endpoints);
                    target.endpoints.extend(
                        earlier.filter(|endpoint| !known.contains(&endpoint.task)).cloned(),
                    );
                }
            }
            Some(Mutant::CallersOfRemovedLinks) => {
                let is_known = |caller: &AllowedCaller| {
                    table
                        .callers
                        .iter()
                        .any(|c| (&c.service, &c.target) == (&caller.service, &caller.target))
                };
                let earlier: Vec<AllowedCaller> =
                    before.callers.into_iter().filter(|caller| !is_known(caller)).collect();
                table.callers.extend(earlier);
            }
            _ => {}
        }
        self.machines[host].runtime.links = table;
    }

    /// The first difference between a node's table and the processes that run. `None` if there is
    /// none.
    pub fn missing_links(&self, state: &State) -> Option<String> {
        if !self.options.links {
            return None;
        }
        let hosts: Vec<(NodeId, usize)> = state
            .nodes
            .ids_of_servers_and_devices()
            .filter_map(|node| Some((*node, self.host_of(*node)?)))
            .collect();
        let running = |host: usize| {
            let runtime = &self.machines[host].runtime;
            runtime.running.keys().filter_map(|number| runtime.records.get(number))
        };
        let all = || hosts.iter().flat_map(|(node, host)| running(*host).map(|task| (*node, task)));
        for (node, host) in &hosts {
            let table = &self.machines[*host].runtime.links;
            let links: BTreeSet<_> =
                table.links.iter().map(|link| (link.task, link.target.as_str())).collect();
            let fixed = || running(*host).filter(|task| task.address.is_none());
            let wanted: BTreeSet<_> = fixed()
                .flat_map(|task| targets(task, state).map(|target| (task.number, target)))
                .collect();
            if links != wanted {
                return Some(format!("n{host} has the links {links:?}, not {wanted:?}"));
            }
            for target in running(*host).flat_map(|task| targets(task, state)) {
                let endpoints =
                    table.targets.get(target).into_iter().flat_map(|target| &target.endpoints);
                let leads_to: BTreeSet<_> =
                    endpoints.map(|endpoint| (endpoint.task, endpoint.node)).collect();
                let there: BTreeSet<_> = all()
                    .filter(|(_, task)| task.service == target)
                    .map(|(node, task)| (task.number, node))
                    .collect();
                if leads_to != there {
                    return Some(format!(
                        "the links of n{host} to {target} lead to {leads_to:?}, not {there:?}"
                    ));
                }
            }
            let callers = table.callers.iter().filter(|caller| !caller.service.is_empty());
            let accepted: BTreeSet<_> = callers
                .flat_map(|caller| {
                    caller
                        .nodes
                        .iter()
                        .map(|node| (caller.service.as_str(), caller.target.as_str(), *node))
                })
                .collect();
            let here: BTreeSet<&str> = running(*host).map(|task| task.service.as_str()).collect();
            let calls = all().flat_map(|(node, task)| {
                let is_needed = move |target: &&str| {
                    task.address.is_none() || fixed().any(|called| called.service == *target)
                };
                targets(task, state)
                    .filter(is_needed)
                    .map(move |target| (task.service.as_str(), target, node))
            });
            let declared: BTreeSet<_> =
                calls.filter(|(_, target, _)| here.contains(target)).collect();
            if accepted != declared {
                return Some(format!(
                    "n{host} ({node}) accepts the callers {accepted:?}, not {declared:?}"
                ));
            }
        }
        None
    }
}

/// The services that a task calls, by full name. Without an address, it has the links that it was
/// started with.
fn targets<'a>(task: &'a TaskOrder, state: &'a State) -> impl Iterator<Item = &'a str> {
    let changed = task.address.and_then(|_| state.spec_of(state.tasks.get(&task.number)?));
    changed.unwrap_or(&task.spec).link_targets()
}
