//! Narrows the scheduler's choice of nodes by a service's placement constraints.
//!
//! A *constraint* is something that a service needs and only some nodes have, such as a
//! bind-mounted folder or a device. It is either required or only preferred.

use super::{FreeCapacity, NodeCapacity};
use crate::logic::state::State;
use disco_model::{
    base::ids::NodeId,
    services::{container::cdi_hint, service::ServiceSpec},
    volumes::ties::{ConstraintKind, PlacementConstraint},
};

impl<'a> FreeCapacity<'a> {
    /// Returns the service's placement constraints other than volumes, such as bind mounts and
    /// devices. They reflect the nodes' latest reports, and the placements made earlier in this
    /// plan.
    fn constraints(&self, service: &str, spec: &ServiceSpec) -> Vec<PlacementConstraint> {
        let mut constraints = self.reported_constraints(service, spec);

        // A `NewFolder` is a bind mount that the replicas will write to, but have not written to
        // yet. They see each other's files only if they run on the same node. So if this round of
        // scheduling has already placed one of them, allow only its node.
        for folder in constraints.iter_mut().filter(|it| it.kind == ConstraintKind::NewFolder) {
            if let Some(node) = self.node_of_planned_writer(&folder.name) {
                folder.nodes = vec![node];
            }
        }

        // Leave volumes to `node_of_volumes`, which also knows those that this plan creates or
        // moves.
        constraints.retain(|constraint| constraint.kind != ConstraintKind::Volume);
        constraints
    }

    /// Returns all placement constraints of the service. To tell which nodes have files at a host
    /// path, prefers a node's fresh report to the one that is stored in the state.
    fn reported_constraints(&self, service: &str, spec: &ServiceSpec) -> Vec<PlacementConstraint> {
        let state = self.state;
        let Some(observed) = self.observed else { return state.ties(service, spec) };
        let content_at = |node: NodeId, path: &str| {
            let fresh_report = observed.host_paths.content(node, path, observed.now);
            fresh_report.or(state.content_at(node, path))
        };
        state.ties_from_reports(service, spec, &content_at)
    }

    /// Returns the node on which this round of scheduling has already placed a task that writes to
    /// the bind-mounted folder `path`.
    fn node_of_planned_writer(&self, path: &str) -> Option<NodeId> {
        // The task may be one of several replicas.
        if let Some(node) = self.folder_nodes.get(path) {
            return Some(*node);
        }
        // Or it is its service's only task, whose folder is about to be registered as a volume.
        let is_registered = self.state.volume(path).is_some();
        if is_registered { None } else { self.volume_nodes.get(path).copied() }
    }

    /// Chooses the best of `candidates` for one task, respecting the service's placement
    /// constraints, such as bind mounts and devices that exist only on some nodes.
    ///
    /// # Errors
    /// Why no node can be chosen now, as a sentence for the user.
    pub(super) fn choose_within_constraints(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
        mut candidates: Vec<&NodeCapacity>,
    ) -> Result<NodeId, String> {
        let state = self.state;
        let has_labels_and_architecture =
            |it: &&NodeCapacity| state.admits(it.node, service, spec) && state.suits(it.node, spec);
        let is_on_devices = state.has_devices_for(service, spec);

        // With a single node, constraints change nothing. If no node is suitable, `choose` explains
        // why.
        let has_one_node = state.has_one_server() && !is_on_devices;
        if has_one_node || !candidates.iter().any(has_labels_and_architecture) {
            return self.choose(service, version, spec, candidates);
        }
        candidates.retain(has_labels_and_architecture);

        // The constraints are not known until the nodes have reported which of them have the
        // service's bind-mounted paths.
        if !is_on_devices {
            self.check_host_paths_are_known(service, spec, &candidates)?;
        }
        let (required, preferences): (Vec<PlacementConstraint>, Vec<PlacementConstraint>) =
            self.constraints(service, spec).into_iter().partition(|it| it.is_required);
        // Drop the candidates that miss a requirement. `error_suffix` tells the user why they were
        // dropped, in case none of the remaining nodes fits.
        let error_suffix = self.apply_requirements(service, spec, required, &mut candidates)?;
        self.choose_by_preferences(service, version, spec, &preferences, candidates, &error_suffix)
    }

    /// Chooses the best of `candidates` for one task, trying first the nodes that meet the
    /// service's `preferences`, which are its optional placement constraints.
    ///
    /// # Errors
    /// Why no node can be chosen now. If no candidate fits, `error_suffix` is appended to the
    /// reason.
    fn choose_by_preferences(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
        preferences: &[PlacementConstraint],
        mut candidates: Vec<&NodeCapacity>,
        error_suffix: &str,
    ) -> Result<NodeId, String> {
        // One preference is binding if any candidate meets it: the node with a folder that the
        // service has written to. Moving away from a full node would split the data.
        for folder in preferences.iter().filter(|it| it.kind == ConstraintKind::WrittenFolder) {
            retain_if_any_match(&mut candidates, |node| folder.nodes.contains(&node));
        }

        let mut preferred = candidates.clone();
        for preference in preferences {
            retain_if_any_match(&mut preferred, |node| {
                preference.nodes.contains(&node) && !self.is_likely_to_fail_on(service, node)
            });
        }
        if preferred.len() < candidates.len() {
            match self.choose(service, version, spec, preferred.clone()) {
                Ok(node) => return Ok(node),
                // The task will fit on a preferred node once the service's old tasks have ended.
                // Fail for now, so that a later plan can place it there.
                Err(reason) if self.fits_after_old_tasks(service, version, spec, &preferred) => {
                    return Err(reason);
                }
                // Fall back to the other nodes.
                Err(_) => {}
            }
        }
        self.choose(service, version, spec, candidates).map_err(|reason| reason + error_suffix)
    }

    /// Fails while the nodes have yet to report which of them have the service's bind mounts. There
    /// is no need to wait if the only candidate is a node on which the service ran last.
    fn check_host_paths_are_known(
        &self,
        service: &str,
        spec: &ServiceSpec,
        candidates: &[&NodeCapacity],
    ) -> Result<(), String> {
        let Some(observed) = self.observed else { return Ok(()) };
        let Some(path) = observed.host_paths.path_awaiting_reports(self.state, spec, observed.now)
        else {
            return Ok(());
        };
        if let [only] = candidates
            && self.state.last_nodes(service).contains(&only.node.id)
        {
            return Ok(());
        }
        Err(format!("the leader is checking which nodes have {path}"))
    }

    /// Removes the `candidates` that do not meet the `required` placement constraints.
    ///
    /// The remaining nodes may later turn out to be full, and the user should then learn why the
    /// others were ruled out. So on success, this returns a suffix for that error message. It
    /// describes the last constraint that removed a node, and is empty if none did.
    ///
    /// # Errors
    /// No candidate meets one of the constraints.
    fn apply_requirements(
        &self,
        service: &str,
        spec: &ServiceSpec,
        mut required: Vec<PlacementConstraint>,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<String, String> {
        let state = self.state;
        if let Some(device) = state.missing_device(service, spec, &required) {
            return Err(format!("no node has the device {device}: {}", cdi_hint(device)));
        }

        // If no candidate has files in a bind-mounted folder, the service may still start with the
        // empty folder on the node where it last ran. The other constraints have no such exception,
        // so apply them first.
        required.sort_by_key(|constraint| constraint.kind == ConstraintKind::Folder);
        let mut error_suffix = String::new();
        for constraint in &required {
            let count_before = candidates.len();
            let is_met = retain_if_any_match(candidates, |node| constraint.nodes.contains(&node));
            if !is_met {
                if constraint.kind != ConstraintKind::Folder {
                    return Err(state.describe_constraint_with_advice(constraint));
                }
                self.accept_emptied_folder(service, spec, constraint, candidates)?;
            }
            if candidates.len() < count_before {
                error_suffix = format!("; {}", state.describe_placement_constraint(constraint));
            }
        }
        Ok(error_suffix)
    }

    /// Decides whether the service may start although its bind-mounted `folder` is empty or missing
    /// on all `candidates`. It may do so on a node where it last ran, because there the folder was
    /// probably emptied on purpose. All other candidates are removed.
    ///
    /// # Errors
    /// Why the service must not start with the empty folder, with advice for the user.
    fn accept_emptied_folder(
        &self,
        service: &str,
        spec: &ServiceSpec,
        folder: &PlacementConstraint,
        candidates: &mut Vec<&NodeCapacity>,
    ) -> Result<(), String> {
        let state = self.state;
        let last_nodes = state.last_nodes(service);
        if !retain_if_any_match(candidates, |node| last_nodes.contains(&node)) {
            return Err(format!(
                "it mounts {}, which is missing or empty on each suitable node: put its files on \
                 one",
                folder.name
            ));
        }
        // The user may have stopped the service, moved its files to another node, and started it
        // again. It should then not run without them.
        if state.may_have_moved(service, spec, &folder.name) {
            let nodes_with_files_message = state.describe_placement_constraint(folder);
            return Err(format!(
                "{nodes_with_files_message}: let it run there, or bring the files back; \
                 `place.on_each_node` accepts the empty folder"
            ));
        }
        Ok(())
    }

    /// Returns whether a task of `version` would fit on one of `nodes` once the service's tasks of
    /// all other versions have ended.
    fn fits_after_old_tasks(
        &self,
        service: &str,
        version: u64,
        spec: &ServiceSpec,
        nodes: &[&NodeCapacity],
    ) -> bool {
        let mut capacity = self.clone();
        let state: &'a State = self.state;
        let Some(record) = state.services.get(service) else { return false };
        for task in state.tasks_of(&record.name).filter(|task| task.version != version) {
            capacity.release_task(task);
        }
        let nodes_without_old_tasks = nodes.iter().map(|it| &capacity.nodes[&it.node.id]).collect();
        capacity.choose(service, version, spec, nodes_without_old_tasks).is_ok()
    }
}

/// Keeps only the `candidates` that `allows` accepts, and returns true. If it accepts none, leaves
/// the list unchanged and returns false.
fn retain_if_any_match(
    candidates: &mut Vec<&NodeCapacity>,
    allows: impl Fn(NodeId) -> bool,
) -> bool {
    let has_any = candidates.iter().any(|capacity| allows(capacity.node.id));
    if has_any {
        candidates.retain(|capacity| allows(capacity.node.id));
    }
    has_any
}
