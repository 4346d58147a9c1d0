//! Makes the leader's calls to other nodes and to the cloud provider, and handles their answers.
//!
//! An answer updates the leader's in-memory observations (`observed`), which the next round of its
//! reconciliation loop (the next *plan*) reads. A machine is identified by the id of the
//! `operation` that launched it.

use super::LeaderState;
use crate::logic::{
    plan::{self, CallKey, PlannedCall, RecordedInstance},
    replica::{
        Config, Replica, machines::launch::launch_request, outbox::Outbox,
        projects::secret_encryption::open_provider,
    },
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

/// A failed call to the cloud provider.
struct ProviderFailure {
    reason: String,
    /// If false, the call may have had its effect anyway.
    is_final: bool,
}

impl LeaderState {
    /// Updates the leader's observations with the provider's answer to a call about machines, and
    /// delays the next attempt if the call failed. `key` identifies the call, and `began` is when
    /// it was made. A list of machines is compared with `recorded_instances`, those in the state.
    fn record_provider_answer(
        &mut self,
        key: CallKey,
        began: u64,
        outcome: ProviderResult,
        recorded_instances: &[RecordedInstance],
        now: u64,
        outbox: &mut Outbox,
    ) {
        let observed = &mut self.observed;
        match (key, outcome) {
            // These answers say nothing about a machine's state.
            (_, ProviderResult::Disk(_) | ProviderResult::LaunchChecked(_)) => {}
            (key, ProviderResult::RefusedInAllZones { reason }) => {
                if let CallKey::Launch(operation) = key {
                    observed.record_failure_in_all_zones(operation);
                }
                let failure = ProviderFailure { reason, is_final: true };
                self.record_provider_failure(key, began, failure, now, outbox);
            }
            (_, ProviderResult::Launched { operation, id, address }) => {
                observed.succeeded(key);
                observed.launch_worked();
                let instance = observed.find(operation);
                (instance.id, instance.address, instance.state) =
                    (Some(id), address, Some(InstanceState::Running));
                instance.problem.clear();
            }
            // The provider has listed all machines.
            (_, ProviderResult::Described(listed)) => {
                observed.succeeded(key);
                observed.described(&listed, recorded_instances, began);
            }
            (CallKey::Terminate(operation), ProviderResult::Done) => {
                observed.find(operation).state = Some(InstanceState::Terminated)
            }
            (CallKey::Start(operation), ProviderResult::Done) => {
                // The machine may not come up, so delay any further start as after a failure. The
                // delay is lifted when its node sends a message.
                observed.back_off(key, now);
                let instance = observed.find(operation);
                instance.state = Some(InstanceState::Pending);
                instance.problem.clear();
            }
            // Stopping takes time, so do not repeat the call at once.
            (CallKey::Stop(_), ProviderResult::Done) => observed.back_off(key, now),
            // The call was about attaching the cluster's public IP address to a machine.
            (_, ProviderResult::Attached(attached)) => {
                observed.succeeded(key);
                observed.attachment.succeeded(attached, now);
            }
            (_, ProviderResult::Done) => observed.succeeded(key),
            (key, ProviderResult::Failed { reason, final_: is_final }) => {
                let failure = ProviderFailure { reason, is_final };
                self.record_provider_failure(key, began, failure, now, outbox);
            }
        }
    }

    /// Records and logs the `failure` of the provider call `key`, which was made at the time
    /// `began`. Delays the next attempt.
    ///
    /// A final failure is a definite refusal. After any other, such as a timeout, the call may
    /// still have taken effect.
    fn record_provider_failure(
        &mut self,
        key: CallKey,
        began: u64,
        failure: ProviderFailure,
        now: u64,
        outbox: &mut Outbox,
    ) {
        let ProviderFailure { reason, is_final } = failure;
        let observed = &mut self.observed;
        observed.back_off(key, now);
        // `attachment` tracks which machine has the cluster's public IP address.
        if key == CallKey::AttachAddress {
            observed.attachment.failed(reason.clone());
        }

        // If the call was about one machine, note the failure for that machine.
        if let CallKey::Launch(operation)
        | CallKey::Start(operation)
        | CallKey::Stop(operation)
        | CallKey::Terminate(operation) = key
        {
            let is_last_call = observed.launches.is_last_call(operation, began, observed.since);
            let instance = observed.find(operation);
            instance.problem = reason.clone();
            match key {
                // The failure is not final, so the machine may have been created.
                CallKey::Launch(_) if !is_final => observed.launches.unanswered(operation, now),
                // The launch was refused. It has failed for good only if no earlier call for the
                // same launch can still arrive at the provider and create the machine.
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

impl Replica {
    /// Starts a planned call to a node, the machine provider or another outside service, and
    /// records it as in progress so that the next plan does not repeat it. The answer arrives later
    /// as an input. Does nothing if this node does not lead, or if the node to call no longer
    /// exists.
    pub(in crate::logic::replica) fn call(&mut self, call: PlannedCall) {
        let Some(leading) = &mut self.leading else { return };
        let key = call.key();
        match &call {
            &PlannedCall::AddMember { node, member } => {
                let Some(keyring) = self.config.keyring.clone() else { return };
                self.call_node(key, node, |address| Effect::AddMember {
                    node,
                    address,
                    member,
                    keyring,
                })
            }
            &PlannedCall::RemoveMember { node, member } => {
                self.call_node(key, node, |address| Effect::RemoveMember { node, address, member })
            }
            &PlannedCall::TestConnection { node } => {
                self.call_node(key, node, |address| Effect::TestReachability { node, address })
            }
            PlannedCall::InspectPaths { node, paths } => {
                let inspect =
                    |address| Effect::InspectPaths { node: *node, address, paths: paths.clone() };
                self.call_node(key, *node, inspect)
            }
            PlannedCall::DeleteVolume { node, name, number } => {
                let repository = self.state.repository(*number);
                let folder = repository.and_then(|backups| backups.path(self.state.cluster));
                self.call_node(key, *node, |address| Effect::DeleteVolume {
                    node: *node,
                    address,
                    name: name.clone(),
                    number: *number,
                    folder,
                })
            }
            PlannedCall::Measure(nodes) => {
                let id = leading.observed.begin(key, self.now.mono);
                self.outbox.push(Effect::Measure { id: leading.call_id(id), nodes: nodes.clone() })
            }
            PlannedCall::MeasureFolder { path, nodes } => {
                let with_address =
                    |node: &NodeId| Some((*node, self.state.nodes.get(node)?.address.clone()));
                let nodes = nodes.iter().filter_map(with_address).collect();
                leading.observed.begin(key, self.now.mono);
                leading.observed.host_paths.sizes.begin(&self.state, path, self.now.mono);
                self.outbox.push(Effect::MeasureFolder { path: path.clone(), nodes })
            }
            PlannedCall::CopyVolume { repository, volume } => {
                self.copy_volumes(&[(*repository, *volume)])
            }
            PlannedCall::BackUpTogether(parts) => self.copy_volumes(parts),
            PlannedCall::Prune(repository) => self.prune(*repository).unwrap_or_default(),
            PlannedCall::MeasureBackups(id, retentions) => self.measure_backups(*id, retentions),
            PlannedCall::StopPruning(_) => {
                leading.observed.end_call(key);
                self.outbox.push(Effect::StopPruning);
                self.plan_soon()
            }
            PlannedCall::DeleteFromBucket(repository) => self.delete_from_bucket(*repository),
            PlannedCall::OrderDisk(node, order) => self.order_disk(*node, order.clone()),
            PlannedCall::OrderMirror(node, order) => self.order_mirror(*node, order.clone()),
            PlannedCall::Certificate(step) => self.start_certificate_step(step),
            PlannedCall::Dns { name, addresses } => self.set_dns(name.clone(), addresses.clone()),

            PlannedCall::Disk(_, call) => self.call_provider(key, ProviderCall::Disk(call.clone())),
            PlannedCall::Launch(operation) => {
                if let Some(request) = launch_request(*operation, &self.state, &self.config) {
                    self.call_provider(key, ProviderCall::Launch(request))
                }
            }
            PlannedCall::ListMachines => {
                let silent = self.with_plan_input(plan::silent_machines).unwrap_or_default();
                self.call_provider(key, ProviderCall::Describe { silent })
            }
            PlannedCall::Start { id, .. } => {
                self.call_provider(key, ProviderCall::Start { id: id.clone() })
            }
            PlannedCall::Stop { id, .. } => {
                self.call_provider(key, ProviderCall::Stop { id: id.clone() })
            }
            PlannedCall::Terminate { id, .. } | PlannedCall::TerminateDuplicate { id, .. } => {
                self.call_provider(key, ProviderCall::Terminate { id: id.clone() })
            }
            PlannedCall::AttachAddress { ids, address } => {
                let attach = ProviderCall::Attach { ids: ids.clone(), address: address.clone() };
                self.call_provider(key, attach)
            }
        }
    }

    /// Starts the call that `build_call` builds from the address of `node`, and records it as in
    /// progress under `key`. Does nothing if the node no longer exists.
    fn call_node(&mut self, key: CallKey, node: NodeId, build_call: impl FnOnce(String) -> Effect) {
        let Some(leading) = &mut self.leading else { return };
        let Some(record) = self.state.nodes.get(&node) else { return };
        leading.observed.begin(key, self.now.mono);
        self.outbox.push(build_call(record.address.clone()));
    }

    /// Starts a `call` to the cloud provider, and records it as in progress under `key`.
    fn call_provider(&mut self, key: CallKey, call: ProviderCall) {
        let Some(leading) = &mut self.leading else { return };
        let id = leading.observed.begin(key, self.now.mono);
        let script = open_provider(&self.state, &self.config);
        self.outbox.push(Effect::CallProvider { id: leading.call_id(id), call, script });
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

        // The leader tests its cloud permissions periodically. A failed listing may mean that it
        // has lost them, so run the next test early.
        if key == CallKey::ListMachines && matches!(outcome, ProviderResult::Failed { .. }) {
            self.contact.provider_checks.check_soon(now);
        }

        // The provider manages both cloud disks and machines.
        let is_about_disks = matches!(key, CallKey::Disk(..) | CallKey::Disks)
            || matches!(outcome, ProviderResult::Disk(_));
        if is_about_disks {
            self.handle_disk_answer(key, outcome);
        } else {
            leading.record_provider_answer(
                key,
                began,
                outcome,
                &recorded_instances,
                now,
                &mut self.outbox,
            );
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
