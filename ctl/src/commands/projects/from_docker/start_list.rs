//! Chooses the containers that the way back starts. It does no I/O.
//!
//! Compose leaves the container of a renamed service beside the new one, on the same volume. A
//! database's lock does not hold across containers, so only one of them may ever run.
//!
//! 1. The containers of the stack's services start.
//! 2. Those that the move has left out become as they were.
//! 3. All others stay stopped, and so does the second of two writers.

use super::{
    deployed::{Deployed, is_in_file},
    inventory::{Container, Inventory, text},
};
use crate::{
    cluster::taken_over::{FormerContainer, TakenOver, mounts},
    terminal::message::Failure,
};
use disco_compose::full_name;
use disco_model::{services::container::contains, volumes::neighbours::program_of};
use serde_json::{Map, Value};

#[derive(Default)]
pub struct StartList<'a> {
    /// They get their restart policies back, and start if `former.runs`.
    pub resumed: Vec<&'a Container>,
    /// They stay stopped, because the stack no longer has their services.
    pub orphans: Vec<&'a Container>,
    /// The first of each pair stays stopped, because the second has its data.
    pub second_writers: Vec<(&'a Container, &'a Container)>,
}

/// Marks the containers to start: those that have replaced removed ones, and those whose services
/// run in Disco.
pub fn mark_wanted(found: &mut Inventory, deployed: &Deployed, record: &TakenOver) {
    let all = found.containers.iter_mut();
    for container in
        all.filter(|it| it.label("project") == record.docker_project && !it.is_of_run())
    {
        let name = service_of(container, deployed);
        let known = record.container(&container.former.id);
        let is_new = known.is_none() && is_in_file(&deployed.stack, &name);
        let runs_in_disco = record.has_data()
            && deployed.service(&name).is_some_and(|it| it.running + it.asleep > 0);
        let former = &mut container.former;
        former.runs |= is_new || runs_in_disco;
        former.is_added = known.is_none_or(|known| known.is_added || former.runs && !known.runs);
    }
}

impl<'a> StartList<'a> {
    /// Decides which of the project's containers start and which stay stopped. Call [`mark_wanted`]
    /// first.
    ///
    /// # Errors
    /// A container outside of the stack would be a second writer.
    pub fn new(
        found: &'a Inventory,
        deployed: &Deployed,
        record: &TakenOver,
    ) -> Result<StartList<'a>, Failure> {
        // Once Docker has the data, the record lists the containers that go with it.
        let is_settled =
            |it: &Container| !record.has_data() && record.container(&it.former.id).is_some();

        let mut all = found.of_project(&record.docker_project);
        // Of two writers, the earlier one runs.
        all.sort_by_key(|it| {
            let name = service_of(it, deployed);
            (!is_settled(it), deployed.is_off(&name), !is_wanted_by_file(&name, deployed))
        });

        // The record vouches for containers that ran together, or that an earlier attempt has chosen.
        let is_vouched_for = |it: &Container| {
            if it.former.is_added { is_settled(it) } else { it.former.runs && it.has_started() }
        };

        let mut list = StartList::default();
        for container in all {
            let name = service_of(container, deployed);
            let was_left_out = !record.services.contains_key(&name)
                && (!container.former.is_added || container.former.runs);
            if !(is_settled(container) || deployed.options(&name).is_some() || was_left_out) {
                list.orphans.push(container);
                continue;
            }
            let mut earlier = list
                .resumed
                .iter()
                .copied()
                .filter(|other| !(is_vouched_for(container) && is_vouched_for(other)));
            match earlier.find(|other| is_second_writer(container, other, found, deployed)) {
                Some(other) => list.second_writers.push((container, other)),
                None => list.resumed.push(container),
            }
        }

        if record.has_data() || list.has_new(record) {
            list.check_outsiders(found, record)?;
        }
        Ok(list)
    }

    /// Whether a container would start that the record does not know.
    pub fn has_new(&self, record: &TakenOver) -> bool {
        self.starting().any(|container| record.container(&container.former.id).is_none())
    }

    pub fn starting(&self) -> impl Iterator<Item = &'a Container> {
        self.resumed.iter().copied().filter(|container| container.former.runs)
    }

    /// What the record keeps of all containers during the copy. After their stop, only it has their
    /// restart policies, and only it tells a repeated command which of two writers Disco ran.
    pub fn to_record(&self) -> Vec<FormerContainer> {
        let others = self.resumed.iter().chain(&self.orphans).map(|it| it.former.clone());
        let second_writers = self.second_writers.iter().map(|(it, _)| FormerContainer {
            runs: false,
            restart: "no".into(),
            ..it.former.clone()
        });
        others.chain(second_writers).collect()
    }

    pub fn stopped(&self) -> Vec<&'a Container> {
        self.orphans.iter().copied().chain(self.second_writers.iter().map(|(it, _)| *it)).collect()
    }

    /// Describes what happens to each container, for the move's plan.
    pub fn lines(&self) -> Vec<(String, String)> {
        let mut lines = Vec::new();
        let mut add = |it: &Container, fate: &str| {
            lines.push((format!("container {}", it.name()), fate.into()))
        };
        for container in &self.resumed {
            let runs = container.former.runs;
            add(container, if runs { "starts again" } else { "stays stopped, as it was" });
        }
        for container in &self.orphans {
            add(container, "stays stopped, because its service is not part of the stack now");
        }
        for (container, other) in &self.second_writers {
            add(container, &format!("stays stopped, because {} uses its data", other.name()));
        }
        lines
    }

    fn check_outsiders(&self, found: &Inventory, record: &TakenOver) -> Result<(), Failure> {
        for other in found.outsiders(&record.docker_project) {
            let is_twin = |own: &&Container| {
                has_same_program(own, other) && !found.written_by_both(own, other).is_empty()
            };
            if let Some(own) = self.starting().find(is_twin) {
                let other = other.name();
                return Err(Failure::negative(
                    "nothing was moved: a second writer can destroy the data",
                )
                .because(format!("{other} uses the same image and data as {}", own.name()))
                .hint(format!(
                    "run `docker update --restart no {other}` and `docker stop {other}`"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the name that the container's service has in Disco's project.
fn service_of(container: &Container, deployed: &Deployed) -> String {
    full_name(&deployed.stack.name, container.label("service"))
}

fn is_wanted_by_file(service: &str, deployed: &Deployed) -> bool {
    let is_wanted = |options: &Map<String, Value>| options.get("replicas").is_none_or(|it| it != 0);
    is_in_file(&deployed.stack, service) && deployed.options(service).is_some_and(is_wanted)
}

/// Whether the Compose file declares the service, in any profile.
fn is_declared(service: &String, deployed: &Deployed) -> bool {
    is_in_file(&deployed.stack, service) || deployed.stack.inactive.contains(service)
}

/// Whether two containers would write the same data as duplicates of one service. Different
/// services share data on purpose, so this requires the same program or the same mount path.
fn is_second_writer(
    one: &Container,
    other: &Container,
    found: &Inventory,
    deployed: &Deployed,
) -> bool {
    if !one.is_active() || !other.is_active() {
        return false;
    }
    found.written_by_both(one, other).into_iter().any(|(here, there)| {
        (here == there || has_same_program(one, other))
            && !is_shared_in_disco([(one, here), (other, there)], deployed)
    })
}

fn has_same_program(one: &Container, other: &Container) -> bool {
    let [own, others] = [one, other].map(|it| program_of(text(&it.json["Config"]["Image"])));
    own == others || one.json["Image"] == other.json["Image"]
}

/// Whether the stack itself gives the same data to these containers, at these targets.
fn is_shared_in_disco(pair: [(&Container, &str); 2], deployed: &Deployed) -> bool {
    let [one, other] = pair.map(|(container, target)| {
        let name = service_of(container, deployed);
        let options = deployed.options(&name)?;
        let source = mounts(options).find(|mount| mount.target == target).map(|mount| mount.source);
        let counts = if deployed.is_off(&name) {
            is_wanted_by_file(&name, deployed)
        } else {
            is_declared(&name, deployed)
        };
        counts.then_some((name, options, source))
    });
    match (one, other) {
        (Some((one, ..)), Some((other, ..)))
            if deployed.is_off(&one) != deployed.is_off(&other) =>
        {
            false
        }
        (Some((name, options, _)), Some((other, ..))) if name == other => {
            options.get("replicas").is_some_and(|replicas| replicas != 1)
        }
        (Some((.., Some(one))), Some((.., Some(other)))) => {
            contains(one, other) || contains(other, one)
        }
        (Some((_, one, _)), Some((_, other, _))) => {
            one.contains_key("volumes_from") || other.contains_key("volumes_from")
        }
        _ => false,
    }
}
