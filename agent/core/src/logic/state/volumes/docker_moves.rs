//! Tracks the Compose stacks that a user has moved from Docker to Disco (this orchestrator), or
//! back. The `disco` command records each such move as JSON in the project's key-value store. From
//! that record, the cluster learns which side has the newest data, and whether a move is finished.
//!
//! `state.allows(levels::X)` is true once the whole cluster is upgraded to a release with feature
//! X.

use crate::logic::{levels, state::State};
use disco_model::{
    base::ids::NodeId,
    problem::Problem,
    projects::project::ProjectName,
    services::{container::contains, docker::TAKEN_OVER_KEYS},
    volumes::neighbours::MovedStack,
};
use serde::{Deserialize, Serialize, de::IgnoredAny};
use std::collections::{BTreeMap, BTreeSet};

/// The phase of a move from Docker, which says whether Docker or Disco has the newest data. Each
/// phase is recorded before the step that makes it final.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MovePhase {
    /// Docker has the newest data, but its containers may be stopped. A move begins in this phase,
    /// and a move back ends in it.
    #[default]
    Between,
    /// Disco has the newest data, and its services may have started.
    Starting,
    AtDisco,
    AtDocker,
}

impl MovePhase {
    pub fn is_at_disco(self) -> bool {
        matches!(self, MovePhase::Starting | MovePhase::AtDisco)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DockerMove {
    stack: String,
    phase: MovePhase,
    is_returning: bool,
    docker_project: String,
    node: String,
    is_local: bool,
    folders: BTreeMap<String, String>,
    services: BTreeMap<String, IgnoredAny>,
    volumes: Vec<CopiedVolume>,
}

#[derive(Deserialize)]
struct CopiedVolume {
    name: String,
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Returns the records of the Compose stacks that were moved from Docker, each with its
    /// project. `disco` stores them as JSON in the project's keys. Unreadable records are skipped.
    fn docker_moves(&self) -> impl Iterator<Item = (&ProjectName, DockerMove)> {
        self.projects().flat_map(|project| {
            let keys = self.keys_of(project).into_iter().flatten();
            let records = keys
                .skip_while(|(key, _)| key.as_str() < TAKEN_OVER_KEYS)
                .take_while(|(key, _)| key.starts_with(TAKEN_OVER_KEYS));
            records.filter_map(move |(_, key)| {
                Some((project, serde_json::from_slice(&key.value).ok()?))
            })
        })
    }

    fn is_halted(&self, service: &str) -> bool {
        self.services.get(service).is_none_or(|service| service.is_stopped())
    }

    /// Returns the volumes whose current data is in Docker. A new backup of such a volume would
    /// look recent, but hold outdated data.
    pub(crate) fn volumes_outdated_by_docker(&self) -> BTreeSet<String> {
        let mut frozen = BTreeSet::new();
        for (project, moved) in self.docker_moves() {
            if self.allows(levels::MOVE_PHASES) && !moved.phase.is_at_disco() {
                frozen.extend(moved.volumes.iter().map(|copied| project.full_name(&copied.name)));
            }
        }
        // A volume that a running Disco service uses still needs its backups.
        frozen.retain(|name| {
            self.volume(name).is_some() && self.users_of_volume(name).all(|it| self.is_halted(it))
        });
        frozen
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The services that the stack has now. They may have been renamed since its move.
    fn services_of_move(&self, project: &ProjectName, moved: &DockerMove) -> Vec<&str> {
        let prefix = project.full_name(&format!("{}-", moved.stack));
        let names = self.services.keys().map(String::as_str);
        names.filter(|name| name.starts_with(&prefix)).collect()
    }

    /// Returns a problem for each Compose stack whose move from Docker to this cluster (Disco), or
    /// back, is not finished. Such a stack may be running nowhere.
    pub(crate) fn move_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (project, moved) in self.docker_moves() {
            let services = self.services_of_move(project, &moved);
            // A move back to Docker has already removed or stopped services in the cluster.
            let is_return_unfinished = || {
                moved.is_returning
                    && (services.is_empty() || services.iter().any(|it| self.is_halted(it)))
            };
            let is_unfinished = match moved.phase {
                // Docker's containers may be stopped, and Disco has not taken over.
                MovePhase::Between => true,
                // The data is copied to Disco, and the services should be deployed next.
                MovePhase::Starting => services.is_empty() || is_return_unfinished(),
                // The stack has arrived in this cluster. Only a move back can be unfinished.
                MovePhase::AtDisco => is_return_unfinished(),
                // Docker runs the stack again.
                MovePhase::AtDocker => false,
            };
            if is_unfinished {
                let stack = project.full_name(&moved.stack);
                problems.push(Problem::MoveUnfinished { stack });
            }
        }
        problems
    }

    /// Returns the Compose stacks that the Docker of this node must not run, because they were
    /// moved to this cluster, which has their newest data. Each lists its services by their Compose
    /// names, both the current ones and those at the time of the move.
    pub fn moved_stacks(&self, node: NodeId) -> Vec<MovedStack> {
        let mut stacks = Vec::new();
        if !self.allows(levels::MOVE_PHASES) {
            return stacks;
        }
        for (project, moved) in self.docker_moves() {
            // If the move's node is unknown, as after a restore, any server may have the old
            // containers.
            let node_of_move =
                self.nodes.ids_of_servers_and_devices().find(|id| id.to_string() == moved.node);
            let was_on_other_node = node_of_move.is_some_and(|id| *id != node);
            let docker_has_newest_data = !moved.phase.is_at_disco();
            if was_on_other_node || docker_has_newest_data {
                continue;
            }

            // In the cluster, a stack's services are named STACK-SERVICE. Strip that prefix to get
            // Compose's names.
            let prefix = format!("{}-", moved.stack);
            let current = self.services_of_move(project, &moved);
            let current_names = current.iter().map(|name| project.short_name(name).into_owned());
            let compose_names = current_names
                .chain(moved.services.into_keys())
                .filter_map(|name| Some(name.strip_prefix(&prefix)?.to_owned()))
                .collect();
            stacks.push(MovedStack {
                name: project.full_name(&moved.stack),
                docker_project: moved.docker_project,
                services: compose_names,
            });
        }
        stacks
    }

    /// Returns the read-only bind mounts of stacks that were moved from Docker, if no backup covers
    /// them. An example is `./nginx.conf`, which has stayed on the server where Docker ran the
    /// stack. It lies in no volume and has no backup options, so it would be lost with that server.
    pub(crate) fn paths_left_by_moves(&self) -> BTreeSet<&str> {
        let mut paths_left = BTreeSet::new();
        // Skip stacks on the user's own computer, because they mount the project's own files.
        for (project, moved) in self.docker_moves().filter(|(_, moved)| !moved.is_local) {
            let is_unprotected = |path: &&str| {
                // `folders` has the path on the node of each bind mount that the stack had in
                // Docker. `contains(a, b)` says that the path `b` is `a` or lies below it.
                let was_mounted_in_docker =
                    moved.folders.values().any(|folder| contains(folder, path));
                // A writable bind mount is listed as a volume, with its path as its name.
                let is_in_volume = || self.volumes().any(|(name, _)| contains(name, path));
                let has_backup_options = self
                    .backup_options(project)
                    .is_some_and(|options| options.declared(path).is_some());
                was_mounted_in_docker && !is_in_volume() && !has_backup_options
            };
            let services = self.services_of_move(project, &moved).into_iter();
            let paths = services.flat_map(|name| self.services[name].spec().host_paths());
            let read_only = paths.filter(|(_, is_writable)| !is_writable).map(|(path, _)| path);
            paths_left.extend(read_only.filter(is_unprotected));
        }
        paths_left
    }
}
