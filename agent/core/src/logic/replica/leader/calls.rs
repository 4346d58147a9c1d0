//! Makes the leader's calls to other nodes and to the cloud provider, and handles their answers.
//!
//! The leader decides on calls in its *plan*, which is one round of its reconciliation loop. An
//! answer updates the leader's in-memory observations, which the next plan reads.

use super::LeaderState;
use crate::logic::{
    plan::{self, CallKey, PlannedCall, RecordedInstance},
    replica::{Config, Replica, machines::launch::launch_request, outbox::Outbox},
    state::State,
};
use disco_model::{
    base::ids::NodeId,
    command::Command,
    io::{Effect, LogLevel, ProviderCall, ProviderResult},
    machines::{
        instance::{InstanceDesired, InstanceState},
        load::LoadCounters,
    },
    volumes::volume::VolumeChange,
};
use std::collections::BTreeMap;

/// A node that sent a message within this time is alive, even if the provider's list omits its
/// instance.
const HEARD_RECENTLY_MS: u64 = 2_000;

impl LeaderState {
    /// Updates the leader's observations with the provider's answer to a call about machines, and
    /// delays the next attempt if the call failed. `key` identifies the call, and `began` is when
    /// it was made. A list of machines is compared with `recorded_instances`, those in the state.
    fn record_provider_answer(
        &mut self,
        (key, began): (CallKey, u64),
        outcome: ProviderResult,
        recorded_instances: &[RecordedInstance],
        now: u64,
        outbox: &mut Outbox,
    ) {
        let observed = &mut self.observed;
        match (key, outcome) {
            (_, ProviderResult::Disk(_) | ProviderResult::LaunchChecked(_)) => {}
            (key, ProviderResult::RefusedInAllZones { reason }) => {
                if let CallKey::Launch(operation) = key {
                    observed.record_failure_in_all_zones(operation);
                }
                let outcome = ProviderResult::Failed { reason, final_: true };
                self.record_provider_answer((key, began), outcome, recorded_instances, now, outbox);
            }
            (_, ProviderResult::Launched { operation, id, address }) => {
                observed.succeeded(key);
                observed.launch_worked();
                let instance = observed.find(operation);
                (instance.id, instance.address, instance.state) =
                    (Some(id), address, Some(InstanceState::Running));
                instance.problem.clear();
            }
            (_, ProviderResult::Described(listed)) => {
                observed.succeeded(key);
                observed.described(&listed, recorded_instances, began);
            }
            (CallKey::Terminate(operation), ProviderResult::Done) => {
                observed.find(operation).state = Some(InstanceState::Terminated)
            }
            (CallKey::Start(operation), ProviderResult::Done) => {
                // Back off as after a failure, because the machine may not come up. `heard` clears
                // the back-off when the node sends a message.
                observed.back_off(key, now);
                let instance = observed.find(operation);
                instance.state = Some(InstanceState::Pending);
                instance.problem.clear();
            }
            (CallKey::Stop(_), ProviderResult::Done) => observed.back_off(key, now),
            (_, ProviderResult::Attached(attached)) => {
                observed.succeeded(key);
                observed.attachment.succeeded(attached, now);
            }
            (_, ProviderResult::Done) => observed.succeeded(key),
            (key, ProviderResult::Failed { reason, final_: is_final }) => {
                observed.back_off(key, now);
                if key == CallKey::AttachAddress {
                    observed.attachment.failed(reason.clone());
                }

                if let CallKey::Launch(operation)
                | CallKey::Start(operation)
                | CallKey::Stop(operation)
                | CallKey::Terminate(operation) = key
                {
                    let is_last_call =
                        observed.launches.is_last_call(operation, began, observed.since);
                    let instance = observed.find(operation);
                    instance.problem = reason.clone();
                    match key {
                        // The failure is not final, so the machine may have been created.
                        CallKey::Launch(_) if !is_final => {
                            observed.launches.unanswered(operation, now)
                        }
                        CallKey::Launch(_) if is_last_call => {
                            instance.state = Some(InstanceState::Failed);
                            observed.launch_refused(reason.clone(), began, now);
                        }
                        // The machine no longer exists, which is the desired result.
                        CallKey::Terminate(_) if is_final => {
                            instance.state = Some(InstanceState::Terminated)
                        }
                        _ => {}
                    }
                }

                outbox.log(LogLevel::Warn, format!("the provider's call {key:?} failed: {reason}"));
            }
        }
    }
}

impl Replica {
    /// Starts a planned call to a node, the machine provider or another outside service, and
    /// records it as in progress so that the next plan does not repeat it. The answer arrives later
    /// as an input. Does nothing if this node does not lead, or if the node to call no longer
    /// exists.
    pub(in crate::logic::replica) fn call(&mut self, call: PlannedCall) {
        let silent_machines = if call == PlannedCall::ListMachines {
            self.with_plan_input(plan::silent_machines)
        } else {
            None
        };
        let Some(leading) = &mut self.leading else { return };
        let address = |state: &crate::logic::state::State, node: NodeId| {
            state.nodes.get(&node).map(|n| n.address.clone())
        };

        // Only calls to the provider continue after this match.
        let provider_call = match &call {
            PlannedCall::AddMember { node, member } => {
                let (Some(address), Some(keyring)) =
                    (address(&self.state, *node), self.config.keyring.clone())
                else {
                    return;
                };
                leading.observed.begin(call.key(), self.now.mono);
                return self.outbox.push(Effect::AddMember {
                    node: *node,
                    address,
                    member: *member,
                    keyring,
                });
            }
            PlannedCall::RemoveMember { node, member } => {
                let Some(address) = address(&self.state, *node) else { return };
                leading.observed.begin(call.key(), self.now.mono);
                return self.outbox.push(Effect::RemoveMember {
                    node: *node,
                    address,
                    member: *member,
                });
            }
            PlannedCall::Measure(nodes) => {
                let id = leading.observed.begin(call.key(), self.now.mono);
                return self
                    .outbox
                    .push(Effect::Measure { id: leading.call_id(id), nodes: nodes.clone() });
            }
            PlannedCall::TestConnection { node } => {
                let Some(address) = address(&self.state, *node) else { return };
                leading.observed.begin(call.key(), self.now.mono);
                return self.outbox.push(Effect::TestReachability { node: *node, address });
            }
            PlannedCall::DeleteVolume { node, name, number } => {
                let Some(address) = address(&self.state, *node) else { return };
                leading.observed.begin(call.key(), self.now.mono);
                return self.outbox.push(Effect::DeleteVolume {
                    node: *node,
                    address,
                    name: name.clone(),
                    number: *number,
                    folder: self
                        .state
                        .repository(*number)
                        .and_then(|backups| backups.path(self.state.cluster)),
                });
            }
            PlannedCall::CopyVolume { repository, volume } => {
                return self.copy_volume(*repository, *volume).unwrap_or_default();
            }
            PlannedCall::Prune(repository) => return self.prune(*repository).unwrap_or_default(),
            PlannedCall::StopPruning(_) => {
                leading.observed.end_call(call.key());
                self.outbox.push(Effect::StopPruning);
                return self.plan_soon();
            }
            PlannedCall::InspectPaths { node, paths } => {
                let Some(address) = address(&self.state, *node) else { return };
                leading.observed.begin(call.key(), self.now.mono);
                return self.outbox.push(Effect::InspectPaths {
                    node: *node,
                    address,
                    paths: paths.clone(),
                });
            }
            PlannedCall::MeasureFolder { path, nodes } => {
                let nodes = nodes
                    .iter()
                    .filter_map(|node| Some((*node, address(&self.state, *node)?)))
                    .collect();
                leading.observed.begin(call.key(), self.now.mono);
                leading.observed.host_paths.sizes.begin(&self.state, path, self.now.mono);
                return self.outbox.push(Effect::MeasureFolder { path: path.clone(), nodes });
            }
            PlannedCall::DeleteFromBucket(repository) => {
                return self.delete_from_bucket(*repository);
            }
            PlannedCall::OrderDisk(node, order) => return self.order_disk(*node, order.clone()),
            PlannedCall::OrderMirror(node, order) => {
                return self.order_mirror(*node, order.clone());
            }
            PlannedCall::Disk(_, call) => ProviderCall::Disk(call.clone()),
            PlannedCall::Certificate(step) => return self.start_certificate_step(step),
            PlannedCall::Dns { name, addresses } => {
                return self.set_dns(name.clone(), addresses.clone());
            }
            PlannedCall::Launch(operation) => {
                match launch_request(*operation, &self.state, &self.config) {
                    Some(request) => ProviderCall::Launch(request),
                    None => return,
                }
            }
            PlannedCall::ListMachines => {
                ProviderCall::Describe { silent: silent_machines.unwrap_or_default() }
            }
            PlannedCall::Start { id, .. } => ProviderCall::Start { id: id.clone() },
            PlannedCall::Stop { id, .. } => ProviderCall::Stop { id: id.clone() },
            PlannedCall::Terminate { id, .. } | PlannedCall::TerminateDuplicate { id, .. } => {
                ProviderCall::Terminate { id: id.clone() }
            }
            PlannedCall::AttachAddress { ids, address } => {
                ProviderCall::Attach { ids: ids.clone(), address: address.clone() }
            }
        };

        let Some(leading) = &mut self.leading else { return };
        let id = leading.observed.begin(call.key(), self.now.mono);
        let script = crate::logic::replica::projects::secret_encryption::open_provider(
            &self.state,
            &self.config,
        );
        self.outbox.push(Effect::CallProvider {
            id: leading.call_id(id),
            call: provider_call,
            script,
        });
    }

    /// Handles the provider's answer to the call `id`, and requests a new plan. Ignores answers to
    /// calls that were made in an earlier term or have been forgotten.
    pub(in crate::logic::replica) fn handle_provider_answer(
        &mut self,
        id: u64,
        outcome: ProviderResult,
    ) {
        let now = self.now.mono;
        let recorded_instances =
            known_instances(&self.state, &self.config, self.leading.as_ref(), self.now.mono);
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_made(id)) else {
            return;
        };

        // Remove the call from the list of pending calls. `key` says what was asked, and `began`
        // when. The upper 32 bits of the id are the term, and the lower ones are the call's number.
        let Some((key, began)) = leading.observed.end(id & 0xffff_ffff) else { return };
        leading.plan_soon = true;
        // A failed listing may mean that this node has lost its access to the cloud. So bring
        // forward the periodic test of whether it could still replace a machine.
        if key == CallKey::ListMachines && matches!(outcome, ProviderResult::Failed { .. }) {
            self.contact.provider_checks.check_soon(now);
        }
        match (key, outcome) {
            (CallKey::Disk(..) | CallKey::Disks, outcome)
            | (_, outcome @ ProviderResult::Disk(_)) => self.handle_disk_answer(key, outcome),
            (key, outcome) => leading.record_provider_answer(
                (key, began),
                outcome,
                &recorded_instances,
                now,
                &mut self.outbox,
            ),
        }
    }

    /// Records what `node` has at the host paths that the leader asked about, so that the plan can
    /// place services where the files of their bind mounts are. Ignores an answer that is not
    /// awaited.
    pub(in crate::logic::replica) fn handle_paths_seen(
        &mut self,
        node: NodeId,
        requested_paths: Vec<String>,
        contents: Option<BTreeMap<String, disco_model::volumes::host_paths::PathContent>>,
    ) {
        if let Some(leading) = self
            .leading
            .as_mut()
            .filter(|leading| leading.observed.is_in_progress(CallKey::InspectPaths(node)))
        {
            leading.observed.end_call(CallKey::InspectPaths(node));
            leading.observed.host_paths.set(node, requested_paths, contents, self.now.mono);
            leading.plan_soon = true;
        }
    }

    /// Records the size of the host folder `path` on each node, if the leader awaits a measurement.
    pub(in crate::logic::replica) fn handle_folder_measured(
        &mut self,
        path: &str,
        sizes: BTreeMap<NodeId, disco_model::volumes::host_paths::FolderSize>,
    ) {
        if let Some(leading) = &mut self.leading
            && leading.observed.is_in_progress(CallKey::MeasureFolder)
        {
            leading.observed.end_call(CallKey::MeasureFolder);
            leading.observed.host_paths.sizes.end(path, sizes, self.now.mono);
            leading.plan_soon = true;
        }
    }

    /// Records the load counters that the call `id` has collected from the nodes, for autoscaling.
    /// Ignores the answer to a call from an earlier term.
    pub(in crate::logic::replica) fn handle_measured(
        &mut self,
        id: u64,
        nodes: BTreeMap<NodeId, LoadCounters>,
    ) {
        let Some(leading) = self.leading.as_mut().filter(|leading| leading.has_made(id)) else {
            return;
        };
        if leading.observed.end(id & 0xffff_ffff).is_some() {
            leading.observed.gauges.record_reading(&self.state, nodes, self.now.mono);
            leading.plan_soon = true;
        }
    }

    /// Handles a node's answer to a call that asked it to join or leave the Raft group, or to
    /// delete data. If the call failed (`ok` is false), delays the next attempt.
    pub(in crate::logic::replica) fn handle_node_answer(&mut self, key: CallKey, ok: bool) {
        let now = self.now.mono;
        let Some(leading) = &mut self.leading else { return };
        let was_awaited = leading.observed.end_call(key);
        if !was_awaited {
            return;
        }
        leading.plan_soon = true;

        // `DeleteVolume` deletes either a volume's data or a backup repository. The folder of a
        // repository that never received a backup may not exist. Forget such a repository even if
        // the deletion fails, or its record would stay for ever.
        let is_unused_backup_folder = |number| {
            let Some(repository) = self.state.repository(number) else { return false };
            repository.is_in_folder() && repository.newest.is_none()
        };
        match key {
            CallKey::AddMember(member) if ok => {
                leading.observed.succeeded(key);
                leading.observed.member_added(member);
                // The call also delivered the CA's private keys, which a CA rotation may wait for.
                self.handle_keys_stored(member);
            }
            CallKey::RemoveMember(member) if ok => leading.observed.member_removed(member),
            CallKey::DeleteVolume(number) if ok || is_unused_backup_folder(number) => {
                leading.observed.succeeded(key);
                self.propose_soon(Command::Volume(VolumeChange::Forget(number)));
            }
            _ => leading.observed.back_off(key, now),
        }
    }
}

/// Returns the cloud instances that the state records as not ended, for comparison with the
/// provider's list of machines. The result is empty if this node does not lead.
fn known_instances(
    state: &State,
    config: &Config,
    leading: Option<&LeaderState>,
    now: u64,
) -> Vec<RecordedInstance> {
    let Some(leading) = leading else { return Vec::new() };
    let was_heard = |node: NodeId| {
        let recently = leading.observed.heard_at(node) + HEARD_RECENTLY_MS > now;
        node == config.node || leading.observed.has_heard(node) && recently
    };
    let not_ended = state.instances.values().filter(|instance| !instance.ended());
    not_ended
        .map(|instance| {
            let is_alive = instance.node.is_some_and(was_heard);
            // The provider has not returned an id yet, and the launch has not been called off.
            let is_launching =
                instance.id.is_none() && instance.desired != InstanceDesired::Terminated;
            let node = instance.node.and_then(|node| state.nodes.get(&node));
            RecordedInstance {
                // The id of the decision to launch this instance.
                operation: instance.operation,
                id: instance.id.clone(),
                // We expect such a machine to exist, even if the provider does not list it.
                expected: is_alive || is_launching,
                node_address: node.map(|node| node.address.clone()),
            }
        })
        .collect()
}
