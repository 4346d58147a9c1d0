//! What the cluster's leader has observed since it was elected: when each node last sent a message,
//! which machines the cloud provider lists, and which calls to nodes or the provider are in
//! progress.
//!
//! This data is not replicated. A new leader starts without it on purpose, and makes its own
//! observations. A machine is identified by the id of the operation that launched it.

mod call_key;
mod machines;

pub use call_key::CallKey;
pub use machines::{ListedInstance, RecordedInstance};

use super::{
    cluster::{
        conditions::Conditions,
        memory::MemoryObservations,
        reachability::{ConnectAttempt, Reachability},
    },
    services::{
        crash_loops::CrashLoops, failed_starts::FailedStarts, progress_clocks::ProgressClocks,
        rebalance::NodeStability, unconfirmed_tasks::UnconfirmedTasks,
    },
    volumes::{disk_cleanups::DiskCleanups, host_paths::HostPaths},
};
use crate::logic::{
    plan::{
        machines::{
            aborted_launches::AbortedLaunches, launches::Launches,
            provider_polling::ProviderPolling,
        },
        network::{address_attachment::AddressAttachment, dns_records::DnsRecords},
        retries::RetryBackoff,
        volumes::{disk_calls::DiskCalls, mirror_answers::MirrorAnswers},
    },
    state::State,
};
use disco_model::{
    base::{
        codec::fingerprint_of,
        ids::{MemberId, NodeId, OperationId},
        limits::{CLAIM_WAITS_MS, LAUNCH_WAIT_MS_MAX},
    },
    cluster::{condition::DiskCleanupStep, node::TaskUsers},
    command::Command,
    volumes::volume::VolumeChange,
};
use std::collections::{BTreeMap, BTreeSet};

const BACKOFF_MAX_MS: u64 = 30_000;
/// The longest wait between attempts to prune backups. Each attempt reads a lot of data, and a
/// bucket may forbid pruning permanently.
const PRUNE_BACKOFF_MAX_MS: u64 = 6 * 3_600_000;
/// Maximum wait between two checks of an unfinished certificate order, or of a public name that
/// does not resolve to this cluster.
const ORDER_WAIT_MS_MAX: u64 = 120_000;
/// How often the leader checks which pushed images are unused.
const IMAGE_SCAN_INTERVAL_MS: u64 = 60_000;
/// After a request to remove its own node, a leader keeps trying for this long to give its seat to
/// another node. This is longer than the client's retry interval.
const STEP_DOWN_FOR_MS: u64 = 10_000;

/// The launches that the provider has refused since the last successful launch.
#[derive(Clone, Debug, Default)]
struct Refusals {
    count: u32,
    last_at: u64,
    not_before: u64,
    why: String,
    /// The fingerprint of the launch parameters at the first plan after the last refusal.
    parameters: Option<u64>,
}

/// The memory size that a node reports, and since when it has reported this value.
#[derive(Clone, Copy, Debug)]
struct ReportedMemory {
    memory: u64,
    since: u64,
}

/// A call that has not been answered yet.
#[derive(Clone, Debug)]
struct RunningCall {
    id: u64,
    since: u64,
}

#[derive(Clone, Debug)]
struct UnusedImage {
    /// Tells the image from a later one with the same name.
    pushed_ms: u64,
    /// When this leader first saw that no service needs the image.
    since: u64,
}

#[derive(Clone, Debug, Default)]
pub struct LeaderObservations {
    /// Monotonic time at which this leader began to lead.
    pub since: u64,
    /// The nodes whose scheduled backups wait, because a clock shows an old date.
    pub old_dates: BTreeSet<NodeId>,
    /// Whether this leader has started with a clock earlier than the stored time, and cannot tell
    /// yet which of the two is right.
    pub is_time_in_doubt: bool,
    heard: BTreeMap<NodeId, u64>,
    /// The devices that were woken and have not fetched their orders yet, and since when.
    pub woken: BTreeMap<NodeId, u64>,
    unreachable: BTreeSet<NodeId>,
    reach: Reachability,
    calls_in_progress: BTreeMap<CallKey, RunningCall>,
    found: BTreeMap<OperationId, ListedInstance>,
    backoffs: BTreeMap<CallKey, RetryBackoff>,
    added_members: BTreeSet<MemberId>,
    removed_members: BTreeSet<MemberId>,
    last_polled_at: Option<u64>,
    pub polling: ProviderPolling,
    /// When the provider's list of machines last showed a change, or this leader began to change a
    /// machine.
    machines_changed_at: u64,
    /// The machines that were launched twice for one decision, each with the operation of that
    /// launch. See `twins()`.
    duplicates_to_terminate: Vec<(OperationId, String)>,
    /// Whether the last list had two machines of one launch, even if it is not known yet which of
    /// them stays.
    has_duplicates: bool,
    pub attachment: AddressAttachment,
    /// Instances that are being billed, but had no live record in the state when the provider was
    /// last asked.
    strays: Vec<(OperationId, String)>,
    /// Like `strays`, but an instance stays in this list after the call to terminate it has begun.
    unaccounted: Vec<OperationId>,
    pub launches: Launches,
    pub gauges: super::services::gauges::LoadGauges,
    pub(super) machines_needed: super::machines::spare_nodes::MachinesNeeded,
    refusals: Refusals,
    aborts: AbortedLaunches,
    /// The launches that have failed for a reason that applies to every zone.
    failed_in_all_zones: BTreeSet<OperationId>,
    reported_memory: BTreeMap<NodeId, ReportedMemory>,
    round_trips: BTreeMap<NodeId, u32>,
    task_users: BTreeMap<NodeId, TaskUsers>,
    /// The voters as this leader sees them, and when the set last changed.
    voters: Vec<MemberId>,
    voters_since: u64,
    step_down_asked_at: Option<u64>,
    /// Pushed images that no service needs.
    unused_images: BTreeMap<String, UnusedImage>,
    images_scanned_at: Option<u64>,
    /// For each public name, the back-off before the next step of its certificate order.
    certificate_backoffs: BTreeMap<String, RetryBackoff>,
    pub(crate) advice: super::network::renewal_advice::RenewalAdvice,
    pub(crate) departures: super::cluster::departures::Departures,
    pub dns: DnsRecords,
    pub disks: DiskCalls,
    pub mirrors: MirrorAnswers,
    /// The newest feature level that every node understands, and when this value last changed.
    feature_level: Option<(u32, u64)>,
    next_call: u64,
    pub conditions: Conditions,
    pub memory: MemoryObservations,
    pub(super) failed_starts: FailedStarts,
    pub(super) progress: ProgressClocks,
    pub(super) crash_loops: CrashLoops,
    pub unconfirmed: UnconfirmedTasks,
    pub host_paths: HostPaths,
    pub(super) stability: NodeStability,
    pub disk_cleanups: DiskCleanups,
    /// The error of the last attempt to prune each repository.
    pub(super) prune_failures: BTreeMap<u64, String>,
    /// When this leader last proposed to record its running time, by which the trash expires
    /// (`VolumeChange::Waited`), or else when it began to lead.
    pub(super) waited_until: u64,
    /// The same for `VolumeChange::BackupsDue`.
    pub(super) due_backups_counted_until: u64,
}

impl LeaderObservations {
    pub fn new(since: u64) -> LeaderObservations {
        LeaderObservations {
            since,
            machines_changed_at: since,
            waited_until: since,
            due_backups_counted_until: since,
            ..LeaderObservations::default()
        }
    }

    /// Disables timeouts while a node failure is simulated: answers about host paths do not expire,
    /// and no update misses its deadline.
    pub(super) fn stop_timers(&mut self) {
        self.progress = ProgressClocks::default();
        self.host_paths.trusts_state = true;
    }

    pub fn hear(&mut self, node: NodeId, now: u64) {
        self.heard.insert(node, now);
        self.unreachable.remove(&node);
    }

    /// When this leader last received a message from the node. If it has received none yet, the
    /// time when it began to lead.
    pub(crate) fn heard_at(&self, node: NodeId) -> u64 {
        self.heard.get(&node).copied().unwrap_or(self.since)
    }

    /// Since when this leader has expected a report from the node. A server owes one after each
    /// message, and a device only after it was woken.
    pub(crate) fn silent_since(&self, node: NodeId, state: &State) -> Option<u64> {
        if state.is_device(node) {
            self.woken.get(&node).copied()
        } else {
            Some(self.heard_at(node))
        }
    }

    /// Records whether the node is about to stop.
    pub fn hear_departure(&mut self, node: NodeId, departs: bool, now: u64) {
        self.departures.hear(node, departs, now);
    }

    pub(crate) fn has_heard(&self, node: NodeId) -> bool {
        self.heard.contains_key(&node)
    }

    pub fn set_unreachable(&mut self, node: NodeId) {
        self.reach.doubt(node);
        self.unreachable.insert(node);
    }

    pub fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.contains(&node)
    }

    /// Records whether the node could be called at this address.
    pub fn tested(&mut self, node: NodeId, attempt: ConnectAttempt, now: u64) {
        self.reach.tested(node, attempt, self.heard_at(node), now);
    }

    /// Records whether the node can connect to this leader at the address that the leader
    /// advertises.
    pub(crate) fn record_reaches_leader(&mut self, node: NodeId, has_way_back: bool, now: u64) {
        self.reach.record_reaches_leader(node, has_way_back, now);
    }

    pub fn reach(&self) -> &Reachability {
        &self.reach
    }

    /// Records the round-trip time of the node's reports, as measured by the node itself.
    pub fn record_round_trip(&mut self, node: NodeId, round_trip_ms: u32) {
        self.round_trips.insert(node, round_trip_ms);
    }

    pub fn round_trip_ms(&self, node: NodeId) -> Option<u32> {
        self.round_trips.get(&node).copied()
    }

    /// Records which Unix users run the node's tasks, according to the node itself.
    pub fn runs_tasks_as(&mut self, node: NodeId, users: TaskUsers) {
        self.task_users.insert(node, users);
    }

    pub fn task_users(&self) -> &BTreeMap<NodeId, TaskUsers> {
        &self.task_users
    }

    /// Called with the current voters before each plan.
    pub fn watch_voters(&mut self, voters: Vec<MemberId>, now: u64) {
        if self.voters != voters {
            (self.voters, self.voters_since) = (voters, now);
        }
    }

    /// When the set of voters last changed; `None` before the first plan.
    pub(crate) fn voters_since(&self) -> Option<u64> {
        (!self.voters.is_empty()).then_some(self.voters_since)
    }

    /// Called before each plan with the newest feature level that every node understands.
    pub fn watch_feature_level(&mut self, level: u32, now: u64) {
        if self.feature_level.is_none_or(|(known, _)| known != level) {
            self.feature_level = Some((level, now));
        }
    }

    /// The newest feature level that every node has understood for at least this long.
    pub(crate) fn feature_level_understood_for(&self, ms: u64, now: u64) -> Option<u32> {
        self.feature_level.filter(|(_, since)| since + ms <= now).map(|(level, _)| level)
    }

    /// When the value passed to `watch_feature_level` last changed.
    pub(crate) fn feature_level_changed_at(&self) -> Option<u64> {
        self.feature_level.map(|(_, since)| since)
    }

    /// Records that an administrator asked at `now` to remove the leader's node.
    pub fn ask_to_step_down(&mut self, now: u64) {
        self.step_down_asked_at = Some(now);
    }

    /// Whether the leader must give its seat to another node that can take it. A waiting client
    /// keeps repeating its request to remove the leader's node, so the result becomes false soon
    /// after the client stops waiting.
    pub(crate) fn was_asked_to_step_down(&self, now: u64) -> bool {
        self.step_down_asked_at.is_some_and(|since| since + STEP_DOWN_FOR_MS > now)
    }

    pub(crate) fn is_in_progress(&self, key: CallKey) -> bool {
        self.calls_in_progress.contains_key(&key)
    }

    /// When the call `key` began, if it is under way.
    pub(crate) fn in_progress_since(&self, key: CallKey) -> Option<u64> {
        self.calls_in_progress.get(&key).map(|call| call.since)
    }

    /// Whether the call may be made now: it is not under way, and its back-off has passed.
    pub(crate) fn may_call(&self, key: CallKey, now: u64) -> bool {
        !self.is_in_progress(key) && self.backoffs.get(&key).is_none_or(|t| t.not_before <= now)
    }

    /// Records that the leader has started the call `key`, such as a request to the provider to
    /// launch a machine, so that it does not start the same call again meanwhile. Returns an id for
    /// matching the answer.
    pub fn begin(&mut self, key: CallKey, now: u64) -> u64 {
        // Forget calls that have gone unanswered for too long.
        self.calls_in_progress.retain(|key, call| call.since + key.forgotten_after_ms() > now);
        let changes_machine = matches!(
            key,
            CallKey::Launch(_)
                | CallKey::Start(_)
                | CallKey::Stop(_)
                | CallKey::Terminate(_)
                | CallKey::AttachAddress
        );

        // Polls of the provider are more frequent after a machine has changed, so note the time.
        // Moving the public IP address is such a change too. Retries of a failing call are not.
        if changes_machine && !self.backoffs.contains_key(&key) {
            self.machines_changed_at = now;
        }
        // Once a call terminates a machine, remove that machine from the list of those to
        // terminate.
        match key {
            // A duplicate (`twin`) is a second machine that a repeated launch call has created.
            CallKey::TerminateDuplicate(operation) => {
                self.duplicates_to_terminate.retain(|(twin, _)| *twin != operation)
            }
            // From now on, the provider may have a machine for this launch.
            CallKey::Launch(operation) => self.launches.called(operation),
            // A stray is a machine of which the cluster has no record.
            CallKey::Terminate(operation) => self.strays.retain(|(stray, _)| *stray != operation),
            _ => {}
        }
        self.next_call += 1;
        self.calls_in_progress.insert(key, RunningCall { id: self.next_call, since: now });
        self.next_call
    }

    /// Ends the call with this id. Returns its key, and when it began.
    pub fn end(&mut self, id: u64) -> Option<(CallKey, u64)> {
        let (&key, &RunningCall { since, .. }) =
            self.calls_in_progress.iter().find(|(_, call)| call.id == id)?;
        self.calls_in_progress.remove(&key);
        Some((key, since))
    }

    pub(crate) fn end_call(&mut self, key: CallKey) -> bool {
        self.calls_in_progress.remove(&key).is_some()
    }

    /// Delays the next attempt of a failed call: by 1 s, then 2 s, 4 s … 30 s.
    pub(crate) fn back_off(&mut self, key: CallKey, now: u64) {
        let tries = self.backoffs.entry(key).or_default();
        tries.not_before = now + tries.fail(BACKOFF_MAX_MS);
    }

    pub(crate) fn tries_of(&self, key: CallKey) -> u32 {
        self.backoffs.get(&key).map_or(0, |tries| tries.failed)
    }

    pub fn succeeded(&mut self, key: CallKey) {
        self.backoffs.remove(&key);
    }

    /// Records that the provider refused a launch that began at `began`. The next launch waits 1 s,
    /// then 2 s, 4 s … 5 min. Refusals of launches that were under way at the same time count as a
    /// single refusal.
    pub fn launch_refused(&mut self, reason: String, began: u64, now: u64) {
        let overlaps_last_refusal = self.refusals.count > 0 && began < self.refusals.last_at;
        if overlaps_last_refusal {
            return;
        }
        let count = self.refusals.count + 1;
        let wait_ms = (500u64 << count.min(10)).min(LAUNCH_WAIT_MS_MAX);
        self.refusals = Refusals {
            count,
            last_at: now,
            not_before: now + wait_ms,
            why: reason,
            parameters: None,
        };
    }

    pub fn launch_worked(&mut self) {
        self.refusals = Refusals::default();
    }

    /// If the provider refused the last launch, returns its reason.
    pub fn refusal(&self) -> Option<&str> {
        (self.refusals.count > 0).then_some(self.refusals.why.as_str())
    }

    pub fn may_launch(&self, now: u64) -> bool {
        self.refusals.not_before <= now && self.aborts.may_launch(now)
    }

    /// If the provider has been terminating new machines, returns its reason.
    pub(super) fn abort_reason(&self) -> Option<&str> {
        self.aborts.reason()
    }

    /// Records that this launch would have failed in any zone, so its zone need not be avoided.
    pub fn record_failure_in_all_zones(&mut self, launch: OperationId) {
        self.failed_in_all_zones.insert(launch);
    }

    pub(super) fn failed_in_all_zones(&self, launch: OperationId) -> bool {
        self.failed_in_all_zones.contains(&launch)
    }

    /// The memory that a node reports, once it has reported the same value for long enough.
    pub fn claimed_memory(&self, node: NodeId, now: u64) -> Option<u64> {
        self.reported_memory
            .get(&node)
            .filter(|claim| claim.since + CLAIM_WAITS_MS <= now)
            .map(|claim| claim.memory)
    }

    /// Brings the observations up to date with the replicated `state`. The leader calls this each
    /// time before it decides what to do. Each `watch` method below does the same for one subject:
    /// it forgets objects that no longer exist, and updates its timers.
    pub fn watch(&mut self, state: &State, now: u64) {
        self.forget_removed_nodes(state);
        self.watch_launches(state, now);
        // `gauges` holds the load measurements for autoscaling, and `mirrors` the state of
        // replicated volumes.
        self.gauges.watch(state);
        self.mirrors.watch(state);
        self.machines_needed.watch(state, now);
        self.forget_released_member_ids(state);
        self.forget_obsolete_call_backoffs(state, now);
        self.watch_reported_memory(state, now);
        self.forget_old_certificate_backoffs(now);
        self.watch_dns(state);
        self.watch_images(state, now);
        self.watch_nodes(state, now);
        self.crash_loops.watch(state, now);
        self.progress.watch(state, &self.conditions, now);
    }

    /// Forgets what was observed about nodes that are no longer in the cluster.
    fn forget_removed_nodes(&mut self, state: &State) {
        self.round_trips.retain(|node, _| state.nodes.contains_key(node));
        self.task_users.retain(|node, _| state.nodes.contains_key(node));
        self.heard.retain(|node, _| state.nodes.contains_key(node));
        self.woken.retain(|node, _| state.nodes.contains_key(node));
        self.unreachable.retain(|node| state.nodes.contains_key(node));
        self.reach.watch(state);
    }

    /// Forgets the Raft member ids that no node has any more.
    fn forget_released_member_ids(&mut self, state: &State) {
        let is_assigned = |member: &MemberId| state.node_of_member(*member).is_some();
        self.added_members.retain(is_assigned);
        self.removed_members.retain(is_assigned);
    }

    /// Forgets the retry back-off of each call whose back-off has expired and whose target is gone.
    fn forget_obsolete_call_backoffs(&mut self, state: &State, now: u64) {
        self.backoffs
            .retain(|key, backoff| backoff.not_before > now || key.has_target(state, &self.strays));
    }

    /// Forgets the retry back-offs of TLS certificate orders some time after they have expired.
    /// Until then, another failure makes the back-off grow instead of starting it afresh.
    fn forget_old_certificate_backoffs(&mut self, now: u64) {
        self.certificate_backoffs.retain(|_, backoff| backoff.not_before + ORDER_WAIT_MS_MAX > now);
    }

    /// Updates the observations about DNS records. If the DNS configuration has changed, ignores
    /// the result of any call that was made with the old one.
    fn watch_dns(&mut self, state: &State) {
        let is_same_dns_configuration = self.dns.watch(state);
        if !is_same_dns_configuration {
            self.end_call(CallKey::Dns);
        }
    }

    /// Forgets the launches of machines that are over. If the provider has been refusing launches
    /// and the user has changed the launch parameters, also ends the back-off, because the change
    /// may have removed the cause.
    fn watch_launches(&mut self, state: &State, now: u64) {
        self.launches.watch(state);
        self.aborts.watch(state);
        if self.refusals.count > 0 {
            let current = fingerprint_of(&state.launch);
            let previous = self.refusals.parameters.replace(current);
            if previous.is_some_and(|previous| previous != current) {
                self.refusals.not_before = now;
            }
        }
        self.failed_in_all_zones.retain(|launch| state.instances.contains_key(launch));
    }

    /// Tracks since when each node has reported its current memory size. The choice of managers
    /// trusts a self-reported size only after it has been stable for a while.
    fn watch_reported_memory(&mut self, state: &State, now: u64) {
        self.reported_memory.retain(|node, _| state.nodes.contains_key(node));
        for node in state.nodes.servers_and_devices() {
            let current = ReportedMemory { memory: node.memory, since: now };
            let known = self.reported_memory.entry(node.id).or_insert(current);
            if known.memory != node.memory {
                *known = current;
            }
        }
    }

    /// Brings the observations about the nodes' health, memory and disks up to date with `state`.
    fn watch_nodes(&mut self, state: &State, now: u64) {
        self.conditions.watch(state);
        self.memory.watch(state, now);
        self.failed_starts.watch(state, now);
        self.stability.watch(state, |node| self.conditions.is_broken(node), now);
        self.forget_obsolete_prune_failures(state);
        self.disk_cleanups.watch(state, |node| self.conditions.of(node), now);
    }

    /// Forgets the errors of backup repositories that no longer wait to be pruned.
    fn forget_obsolete_prune_failures(&mut self, state: &State) {
        self.prune_failures.retain(|number, _| {
            state.repository(*number).is_some_and(|repository| repository.pruning.is_some())
        });
    }

    /// Notes that this leader has proposed `command` to the Raft log. Some commands need such a
    /// note, so that the leader does not propose the same thing again.
    pub fn proposed(&mut self, command: &Command, now: u64) {
        match command {
            // A node's disk is nearly full, and this command frees space by deleting an old version
            // or backups.
            Command::NodeRoom { node, step } if !matches!(step, DiskCleanupStep::Freed(_)) => {
                self.disk_cleanups.taken(*node, self.conditions.of(*node));
            }
            // A removed volume stays in the trash for a while. Wall clocks may be wrong, so the
            // leader measures that time itself, and logs `Waited` for every 30 minutes that pass.
            // The next 30 minutes begin now.
            Command::Volume(VolumeChange::Waited(_)) => self.waited_until = now,
            Command::Volume(VolumeChange::BackupsDue(_)) => self.due_backups_counted_until = now,
            _ => {}
        }
    }

    /// Records the end of an attempt to prune a backup repository, with its error if it failed, and
    /// delays the next attempt. Returns false, and does nothing, if no such call was in progress.
    pub(crate) fn pruned(&mut self, repository: u64, failure: Option<String>, now: u64) -> bool {
        let key = CallKey::Prune(repository);
        if !self.end_call(key) {
            return false;
        }
        if failure.is_none() {
            self.succeeded(key);
        }
        self.prune_failures.remove(&repository);
        if let Some(reason) = failure {
            self.prune_failures.insert(repository, reason);
        }
        // Wait briefly even after a success. The repository stays marked for pruning until the
        // success is committed to the Raft log, so it would otherwise be pruned again at once.
        self.delay_next_prune(key, now);
        true
    }

    /// Delays the next prune call `key`. The delay doubles each time, until a success resets it.
    fn delay_next_prune(&mut self, key: CallKey, now: u64) {
        let backoff = self.backoffs.entry(key).or_default();
        let delay_ms = backoff.fail(PRUNE_BACKOFF_MAX_MS);
        backoff.not_before = now + delay_ms;
    }

    /// Tracks since when each pushed image has been unused, so that it can be deleted later. Scans
    /// at most once per `IMAGE_SCAN_INTERVAL_MS`. Pushing an image again restarts its timer.
    fn watch_images(&mut self, state: &State, now: u64) {
        if self.images_scanned_at.is_some_and(|at| now < at + IMAGE_SCAN_INTERVAL_MS) {
            return;
        }
        self.images_scanned_at = Some(now);
        let previously_unused = std::mem::take(&mut self.unused_images);
        let needed = state.needed_images();
        for (name, image) in state.pushed_images().filter(|(name, _)| !needed.contains(*name)) {
            let pushed_ms = image.pushed_ms;
            let same_push =
                previously_unused.get(name).filter(|unused| unused.pushed_ms == pushed_ms);
            let since = same_push.map_or(now, |unused| unused.since);
            self.unused_images.insert(name.to_owned(), UnusedImage { pushed_ms, since });
        }
    }

    /// When this leader first noticed that this pushed image is unused.
    pub(crate) fn image_unused_since(&self, name: &str) -> Option<u64> {
        self.unused_images.get(name).map(|unused| unused.since)
    }

    /// The earliest time for the next step of this name's certificate order.
    pub(crate) fn next_certificate_step_at(&self, name: &str) -> u64 {
        self.certificate_backoffs.get(name).map_or(0, |tries| tries.not_before)
    }

    /// How many consecutive steps of this name's certificate order made no progress.
    pub(crate) fn order_tries(&self, name: &str) -> u32 {
        self.certificate_backoffs.get(name).map_or(0, |tries| tries.failed)
    }

    /// Records that a step of the certificate order made no progress. The next step waits for
    /// `wait_ms`, or by default 1 s, then 2 s, 4 s … 2 min.
    pub(crate) fn order_waits(&mut self, name: &str, wait_ms: Option<u64>, now: u64) {
        let tries = self.certificate_backoffs.entry(name.to_owned()).or_default();
        let own_ms = tries.fail(ORDER_WAIT_MS_MAX);
        tries.not_before = now + wait_ms.unwrap_or(own_ms);
    }

    pub(crate) fn order_pauses(&mut self, name: &str, until: u64) {
        self.certificate_backoffs.entry(name.to_owned()).or_default().not_before = until;
    }

    pub(crate) fn order_moved(&mut self, name: &str) {
        self.certificate_backoffs.remove(name);
    }

    pub fn member_added(&mut self, member: MemberId) {
        self.added_members.insert(member);
    }

    pub fn is_added(&self, member: MemberId) -> bool {
        self.added_members.contains(&member)
    }

    pub fn member_removed(&mut self, member: MemberId) {
        self.removed_members.insert(member);
    }

    pub(crate) fn is_removed_member(&self, member: MemberId) -> bool {
        self.removed_members.contains(&member)
    }
}
