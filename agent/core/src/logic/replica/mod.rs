//! `Replica` is the decision logic of a node: a state machine without I/O, which both the daemon
//! and the simulator drive. The caller passes events to `handle`, takes the resulting actions from
//! `poll_effect`, and calls again at the time that `poll_deadline` returns.
//!
//! Managers are members of a Raft group, which replicates the cluster's state. Workers are not
//! members, and have no copy of the state.

mod applied_log;
mod batches;
mod cluster;
mod config;
mod devices;
mod heartbeat;
mod leader;
mod machines;
mod network;
mod notices;
mod outbox;
mod projects;
mod proposals;
mod reads;
mod reported_list;
mod reports;
mod requests;
mod services;
mod views;
mod volumes;

use super::{
    clock::ClusterClock,
    plan::CallKey,
    raft::{EntryContent, RaftError, RaftNode, RaftOutput, originate},
    state::State,
};
use applied_log::AppliedLog;
pub use cluster::time::OldDate;
use cluster::{
    access::CertificateTrust,
    ca_rotation::KeyDistribution,
    contact::LeaderContact,
    duplicate_nodes::NodeProcesses,
    manager_addresses::MovedManagers,
    own_seat::LocalRaft,
    shutdown::PendingShutdown,
    slow_storage::{DiskLatencies, WriteQueue},
    stale_members::StaleMemberCheck,
    state_comparison::StateComparison,
    stranded_nodes::StrandedNodes,
    time::ClockTracker,
};
pub use config::{BuildFeatures, Config, Genesis, Timings};
use disco_model::{
    base::{
        codec::DecodeError,
        ids::{MemberId, NodeId, Now},
    },
    command::JoiningNode,
    io::{ClockReadings, Effect, Input, LogLevel, SavedFile, StoredState},
    query::Request,
};
use leader::LeaderState;
use notices::LeaderOutage;
use outbox::Outbox;
use projects::scripting::HookScheduler;
use reads::PendingReads;
use requests::PendingWrites;
use services::tasks::NodeTasks;
use std::sync::Arc;

/// The hint for a node whose program is too old to read its log.
const OLD_PROGRAM_HINT: &str =
    "a newer release may have written it: install the release that the other nodes run";

/// Why a node cannot start from its stored data.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("the stored Raft data cannot be used")]
    Raft(#[from] RaftError),
    #[error("the stored snapshot of the state cannot be read")]
    Snapshot(#[source] DecodeError),
    #[error("this node is a member of the Raft group, but its keyring is missing")]
    NoKeyring,
}

/// Combines three modules: `raft` replicates a log of commands, `state` applies them to the
/// cluster's state, and `plan` makes the leader's decisions.
///
/// Each of these components is given the state, the time and the outbox (the queue of actions):
///
/// - `outbox.rs`, `applied_log.rs`: the effects that wait for the drivers; how far the log is
///   applied, and its compaction
/// - `cluster/seat.rs`: joining and leaving the Raft group
/// - `requests/`: client requests, writes
/// - `proposals.rs`: commands become log entries
/// - `cluster/join.rs`: joins by token
/// - `reads.rs`, `views.rs`: linearizable reads, and the answers to queries
/// - `leader/`, `machines/launch.rs`: the leader's work; its requests to launch machines
/// - `reports.rs`: reports from other nodes
/// - `cluster/contact.rs`: reports that this node sends when it does not hear from a leader
/// - `devices/`: when a device reports, and when the leader wakes it
/// - `cluster/manager_addresses.rs`: new addresses of managers while no node leads
/// - `cluster/stale_members.rs`, `cluster/old_data.rs`, `cluster/duplicate_nodes.rs`: data folders
///   that are old copies, or are in use on two machines
/// - `cluster/state_comparison.rs`, `cluster/digests.rs`, `cluster/state_mismatches.rs`: managers
///   whose states differ
/// - `cluster/stranded_nodes.rs`: nodes that know none of the present managers
/// - `services/tasks.rs`, `network/hidden_nodes.rs`: this node's own tasks; links for nodes that
///   the leader cannot connect to
/// - `volumes/leases.rs`: for how long a node may run tasks whose volumes have `on_loss`
/// - `projects/scripting/`: which script hook runs when
/// - `notices.rs`: posts problems to an address outside the cluster
/// - `cluster/recovery.rs`, `cluster/backup.rs`, `cluster/shutdown.rs`: continuing after the loss
///   of the majority; the cluster's own backup; SIGTERM
/// - `cluster/ca_rotation.rs`: replacing the CA
/// - `cluster/access.rs`: which certificates the drivers accept
/// - `cluster/time.rs`, `cluster/slow_storage.rs`: the cluster's time and wrong clocks; slow disks
/// - `cluster/conditions.rs`: what the nodes find when they test themselves
/// - `projects/secret_encryption.rs`, `projects/secrets.rs`: encrypting and decrypting secrets; a
///   node's orders, with the secrets that its tasks need
/// - `services/images.rs`, `network/certificates.rs`, `network/dns.rs`: images that nodes get from
///   each other; certificates and DNS records for public names
pub struct Replica {
    config: Config,
    now: Now,
    state: State,
    applied: AppliedLog,
    time: ClockTracker,
    raft: LocalRaft,
    leading: Option<LeaderState>,
    pending: Pending,
    contact: LeaderContact,
    monitors: Monitors,
    trust: CertificateTrust,
    tasks: NodeTasks,
    script: HookScheduler,
    stopping: Option<PendingShutdown>,
    outbox: Outbox,
}

/// The requests that wait for their answer.
#[derive(Default)]
struct Pending {
    writes: PendingWrites,
    reads: PendingReads,
    key_distribution: Option<KeyDistribution>,
}

impl Pending {
    fn forget_requests(&mut self) {
        self.writes = PendingWrites::default();
        self.reads = PendingReads::default();
    }
}

/// The parts that each detect one kind of trouble with this node or with other nodes.
struct Monitors {
    disks: DiskLatencies,
    duplicate_processes: NodeProcesses,
    moved_managers: MovedManagers,
    stale_data_check: StaleMemberCheck,
    outage: LeaderOutage,
    state_comparison: StateComparison,
    /// Finds the managers again for nodes that know none of the present ones.
    manager_search: StrandedNodes,
}

impl Replica {
    /// Creates the decision logic of a node from `restored`, the Raft data on its disk. `seed`
    /// determines the election timeouts, so that a run can be replayed.
    ///
    /// # Errors
    /// The stored data cannot be read or is inconsistent: the node must not start from it.
    pub fn new(
        mut config: Config,
        restored: StoredState,
        seed: u64,
        now: Now,
    ) -> Result<Replica, StartError> {
        // `assignment` was read from disk, and lists the tasks that this node was last told to run.
        // The node runs them again if no manager has answered within `alone_after_ms`.
        let saved_orders = config.assignment.take();
        let manager_deadline = now.mono + config.timings.alone_after_ms;

        let mut replica = Replica {
            now,
            state: State::default(),
            applied: AppliedLog::default(),
            time: ClockTracker::new(now.mono),
            raft: LocalRaft::new(seed, now.mono),
            leading: None,
            pending: Pending::default(),
            contact: LeaderContact::new(now.mono),
            monitors: Monitors {
                disks: DiskLatencies::default(),
                duplicate_processes: NodeProcesses::default(),
                moved_managers: MovedManagers::default(),
                // Checks after a restart whether this member's Raft data is an old copy.
                stale_data_check: StaleMemberCheck::default(),
                state_comparison: StateComparison::default(),
                // Finds the managers again for nodes that know none of the present ones.
                manager_search: StrandedNodes::default(),
                outage: LeaderOutage::new(config.timings.notice_after_ms),
            },
            trust: CertificateTrust::default(),
            tasks: NodeTasks::new(saved_orders, manager_deadline),
            script: HookScheduler::default(),
            stopping: None,
            outbox: Outbox::default(),
            config,
        };

        replica.start_in_stored_role(&restored)?;

        // Apply the stored log, and queue the first actions.
        replica.run_pending_work();
        Ok(replica)
    }

    /// Resumes as a member of the Raft group if the `restored` data says so. Otherwise creates
    /// a new cluster if the configuration asks for one, or else starts as a worker.
    ///
    /// The keyring holds the cluster's private keys. Every member must have it, and no worker
    /// may.
    fn start_in_stored_role(&mut self, restored: &StoredState) -> Result<(), StartError> {
        if let Some(member) = restored.member {
            if self.config.keyring.is_none() {
                return Err(StartError::NoKeyring);
            }
            self.resume(member, restored)?;
            // Detect a wall clock that is behind the stored log, as on a machine without an RTC.
            self.check_date_at_start();
        } else if let Some(first_cluster_settings) = self.config.originate.take() {
            self.originate(first_cluster_settings)?;
        } else if self.config.keyring.take().is_some() {
            // The previous process ended halfway through joining or leaving the Raft group, and
            // left the keyring behind. Delete it.
            self.outbox.save_keyring(None);
        }
        Ok(())
    }

    /// Starts Raft as `member` from stored data, and loads the state from its snapshot, if there is
    /// one. The data may be outdated, so the node also begins to check it with other nodes.
    fn resume(&mut self, member: MemberId, restored: &StoredState) -> Result<(), StartError> {
        self.raft.resume(member, restored, &self.config)?;
        if let Some(snapshot) = &restored.snapshot {
            self.state = State::decode(&snapshot.data).map_err(StartError::Snapshot)?;
            self.applied.set_index(snapshot.index);
        }
        *self.time.clock_mut() =
            ClusterClock::new(self.applied.index(), self.state.stamp_ms, self.now.mono);
        self.monitors.stale_data_check = StaleMemberCheck::default();
        self.monitors.stale_data_check.start_asking_peers(self.now.mono);
        self.contact.report_at_once();
        Ok(())
    }

    /// Starts a new cluster. The first state is a snapshot, which is made durable like any other
    /// snapshot.
    fn originate(&mut self, genesis: Genesis) -> Result<(), StartError> {
        let joiner = as_joiner(&self.config);
        let mut state =
            State::genesis(genesis.cluster, genesis.name, genesis.ca, joiner, self.now.wall);
        state.tokens.extend(genesis.tokens.into_iter().map(|token| (token.id.clone(), token)));
        let batch = originate(MemberId(1), 1, 1, Arc::new(state.encode()));
        self.raft.start_new_group(batch, MemberId(1), None, &mut self.outbox);
        Ok(())
    }

    /// Processes one input, such as a message, a client's request or the result of an effect, and
    /// then does all the work that follows from it. The caller collects the resulting effects with
    /// `poll_effect`.
    ///
    /// Never fails: if a queue is full, the client gets the answer `Busy`.
    pub fn handle(&mut self, input: Input, now: Now) {
        self.now = Now { mono: self.now.mono.max(now.mono), wall: now.wall };
        self.raft.feed_ticks(self.now.mono);
        let is_routine = matches!(
            input,
            Input::Tick
                | Input::DeviceHeartbeat(_)
                | Input::Request { request: Request::Report(_), .. }
        );
        if !is_routine {
            self.trust.holds_at = None;
        }
        self.dispatch(input);
        self.run_pending_work();
    }

    /// Passes `input` to its handler.
    fn dispatch(&mut self, input: Input) {
        match input {
            Input::Tick => {}
            Input::Persisted { number } => {
                self.monitors.disks.batch_ends(self.now.mono);
                self.handle_persisted(number);
            }
            Input::Saved(SavedFile::Keyring) => {
                self.monitors.disks.write_ends(WriteQueue::Store, self.now.mono);
                self.outbox.handle_keyring_saved();
            }
            Input::Saved(SavedFile::Orders) => {
                self.monitors.disks.write_ends(WriteQueue::Tasks, self.now.mono);
                self.tasks.handle_orders_saved(&mut self.outbox);
            }
            Input::OrdersNotSaved(failure) => {
                self.monitors.disks.write_ends(WriteQueue::Tasks, self.now.mono);
                self.tasks.handle_orders_not_saved(failure, self.now.mono, &mut self.outbox);
            }
            Input::Saved(SavedFile::DiskTest) => {
                self.monitors.disks.write_ends(WriteQueue::Tasks, self.now.mono);
            }
            Input::Conditions(list) => self.handle_conditions(list),
            Input::Memory(memory) => self.handle_memory(*memory),
            Input::StoreFailed { reason: why } => {
                self.outbox.stop(true, format!("the store failed: {why}"))
            }
            Input::Raft { from, to, messages, clocks } => {
                self.record_peer_readings(from, clocks);
                if self.hear_state(from, clocks.state) {
                    self.handle_raft(from, to, &messages);
                }
            }
            Input::Snapshot { from, to, message, data } => {
                self.handle_snapshot(from, to, &message, data)
            }
            Input::SnapshotSent { to, ok } => self
                .raft
                .consensus_mut()
                .into_iter()
                .for_each(|consensus| consensus.snapshot_sent(to, ok)),
            Input::Unreachable { node } => self.handle_unreachable(node),
            Input::Request { ticket, principal, request } => {
                self.handle_request(ticket, &principal, request)
            }
            Input::Cancelled { ticket } => {
                self.forget(ticket);
                self.script.forget(ticket);
                self.forget_key_distribution(ticket);
            }
            Input::AddMember { ticket, from, member, keyring } => {
                self.handle_add_member(ticket, from, member, keyring)
            }
            Input::RemoveMember { ticket, from: _, member } => {
                self.handle_remove_member(ticket, member)
            }
            Input::MemberAdded { member, ok, .. } => {
                self.handle_node_answer(CallKey::AddMember(member), ok)
            }
            Input::MemberRemoved { member, ok, .. } => {
                self.handle_node_answer(CallKey::RemoveMember(member), ok)
            }
            Input::ReachabilityTested { node, address, obstacle } => {
                self.handle_connection_test(node, address, obstacle)
            }
            Input::Probed { node, is_open } => {
                self.contact.probes.handle_probed(node, is_open, &self.state)
            }
            Input::VolumeDeleted { number, ok } => {
                self.handle_node_answer(CallKey::DeleteVolume(number), ok)
            }
            Input::BackupProgressed { volume, progress } => {
                self.handle_copy_advanced(volume, progress)
            }
            Input::BackupFinished { repository, volume, step, outcome } => {
                self.handle_copied(repository, volume, step, outcome)
            }
            Input::Transferred { from, to, problem } => self.handle_transferred(from, to, problem),
            Input::Pruned { repository, round, outcome } => {
                self.handle_pruned(repository, round, outcome)
            }
            Input::BackupsMeasured { id, sizes } => self.handle_backups_measured(id, sizes),
            Input::FolderMeasured { path, sizes } => self.handle_folder_measured(&path, sizes),
            Input::PathsInspected { node, asked, found } => {
                self.handle_paths_seen(node, asked, found)
            }
            Input::BackupUploaded { id, outcome } => {
                if let Some(leading) = &mut self.leading {
                    leading.uploads.handle_uploaded(
                        id,
                        outcome,
                        &self.state,
                        self.now.mono,
                        &mut self.outbox,
                    );
                }
                // Begin the next upload, and wake the commands that watch the status for this one.
                self.plan_soon();
                self.outbox.push(Effect::Changed { index: self.applied.index(), access: None });
            }
            Input::MirrorAnswered { id, answer } => self.handle_mirror_answer(id, answer),
            Input::MirrorSupport(support) => self.config.offer.mirrors = Some(support),
            Input::Measured { id, nodes } => self.handle_measured(id, nodes),
            Input::ProviderAnswered { id, outcome } if self.contact.provider_checks.awaits(id) => {
                self.contact.provider_checks.handle_answer(outcome, self.now.mono)
            }
            Input::ProviderAnswered { id, outcome } => self.handle_provider_answer(id, outcome),
            Input::Certified { id, name, outcome } => self.handle_certified(id, &name, outcome),
            Input::DnsSet { id, name, addresses, outcome } => {
                self.handle_dns_set(id, &name, addresses, outcome)
            }
            Input::Task { number, event } => {
                self.tasks.handle_task(number, event, self.now.mono, &mut self.outbox)
            }
            Input::TasksFound { orders } => self.tasks.handle_found(orders, self.now.mono),
            Input::HeartbeatSent { url, outcome } => self.handle_heartbeat_sent(&url, outcome),
            Input::Notified { id, outcome } => self.handle_notified(id, outcome),
            Input::ScriptFinished { id, outcome } => {
                self.handle_scripted(id, outcome.map(|report| *report))
            }
            Input::ReloadScript => self.handle_reload(),
            Input::ReportAnswered {
                leader,
                managers,
                removed,
                orders,
                authorities,
                leave_seat,
            } => {
                self.handle_report_answered(leader, managers, removed, orders, authorities);
                self.leave_group_if_removed(leave_seat);
            }
            Input::MembersNamed(members, log) => self.handle_members_named(members, log),
            Input::LogSeen(node, log) => self.handle_log_seen(node, log),
            Input::DuplicateDetected(by) => self.handle_doubled(by),
            Input::Invited { from, address } => {
                self.monitors.manager_search.handle_invitation(from, address)
            }
            Input::Woken => self.contact.report_again_at = Some(self.now.mono),
            Input::DeviceHeartbeat(device) => self.handle_device_heartbeat(device),
            Input::CertificateStatus(certificate_status) => {
                self.handle_certificate_status(certificate_status)
            }
            Input::OldProcesses(list) => self.contact.old_processes.set(list),
            Input::ShareTrouble(trouble) => self.config.offer.problem = trouble,
            Input::Troubles(source, list) => self.handle_troubles(&source, list),
            Input::Released(task) => self.handle_released(task),
            Input::Docker(seen) => {
                if self.state.docker_change(self.config.node, Some(&seen)).is_some() {
                    self.plan_soon();
                }
                self.contact.docker = Some(seen);
            }
            Input::WakeDemand(demand) => self.tasks.handle_demand(demand),
            Input::Removed => self.tasks.handle_removed(self.now.mono),
            Input::ImagesAwaited(are_awaited) => self.tasks.images.are_awaited = are_awaited,
            Input::Shutdown => self.handle_shutdown(),
            Input::Restart => self.stop_within(0),
            Input::Confirmed => self.handle_confirmed(),
        }
    }

    /// Records the facts that the member `from` sends along with its Raft messages: its clocks, its
    /// disk's latency, the id of its process, and whether it is about to leave.
    fn record_peer_readings(&mut self, from: NodeId, readings: ClockReadings) {
        let now = self.now.mono;
        self.time.hear_clocks(from, readings, &self.state, self.leading.is_some(), now);
        self.monitors.disks.hear(from, readings.disk_slowest_ms, &self.state, now);
        self.monitors.duplicate_processes.hear(from, readings.boot, None, &self.state, now);
        self.hear_departure(from, readings.is_departing);
    }

    /// Returns the next action for the drivers to carry out. If it writes to the disk, starts
    /// timing the write, so that a slow or hanging disk is detected.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.outbox.poll();
        let queue = match effect {
            Some(Effect::Persist { .. } | Effect::Keyring(_)) => WriteQueue::Store,
            Some(Effect::SaveOrders(_) | Effect::TestDisk) => WriteQueue::Tasks,
            _ => return effect,
        };
        self.monitors.disks.write_begins(queue, self.now.mono);
        effect
    }

    /// The monotonic time, in milliseconds, at which `Input::Tick` is due.
    pub fn poll_deadline(&self) -> u64 {
        let mut due = u64::MAX;
        for candidate in [
            self.raft.deadline(),
            self.leading
                .as_ref()
                .and_then(|leading| leading.deadline(self.applied.index(), self.now.mono)),
            self.leading.as_ref().and_then(|leading| leading.devices.deadline()),
            self.pending.reads.deadline(),
            self.contact_deadline(),
            self.monitors.disks.deadline(self.now.mono),
            self.tasks.deadline(),
            self.script.deadline(&self.state, self.now.mono),
            self.pending.writes.deadline(),
            self.stopping.as_ref().map(|stopping| stopping.deadline(self.now.mono)),
        ] {
            due = due.min(candidate.unwrap_or(u64::MAX));
        }
        due.max(self.now.mono + 1).min(self.now.mono + 3_600_000)
    }

    /// The replicated state as applied on this node, for checks and views.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Log index up to which entries are applied to the state.
    pub fn applied(&self) -> u64 {
        self.applied.index()
    }

    /// This node's membership in the Raft group, if it has one.
    pub fn consensus(&self) -> Option<&RaftNode> {
        self.raft.consensus()
    }

    /// Does all the work that follows from one input: first everything that involves Raft, and then
    /// the timeouts and periodic jobs.
    fn run_pending_work(&mut self) {
        // Report the disk if it stays slow or hangs.
        self.watch_disk();
        // `has_stopped` means that the daemon is exiting.
        while !self.outbox.has_stopped() {
            self.catch_up_with_raft();

            // Handle managers whose copy of the state differs from the leader's. That may propose a
            // command or make this leader step down, which Raft must process first.
            if self.compare_states() {
                continue;
            }
            let has_new_raft_work = self.act_on_state();
            if !has_new_raft_work {
                break;
            }
        }

        // Fail overdue requests only now, after every chance to answer them. `expire` also
        // completes a pending shutdown. It comes before the jobs below, so that a stopped node
        // sends no report.
        self.expire();
        self.probe_peers_if_due();
        self.check_provider_if_due();
        self.send_report_if_due();
        self.wake_devices();
        // Post to the user's webhook if the cluster has been without a leader for a while.
        self.notify_outage();

        // If a CA rotation has finished, switch to the new CA's keys. Finally, tell the I/O layer
        // which certificates to accept.
        self.promote_next_keys();
        self.refresh_access();
    }

    /// Processes Raft's pending output, so that later steps see the newest state and know whether
    /// this node leads.
    fn catch_up_with_raft(&mut self) {
        // Send messages, hand entries to the disk, apply committed entries and answer their
        // callers.
        self.drain_consensus();
        // After a restart, this member may have outdated data, so it votes only for certain
        // candidates. If that restriction changes now, Raft may have more output to process.
        if self.restrict_elections() {
            self.drain_consensus();
        }

        // If the log has grown enough, replace its old entries with a snapshot of the state. Do so
        // now, while the state is exactly as the last applied entry left it.
        self.applied.compact(
            &self.state,
            &self.config,
            &mut self.raft,
            self.now.mono,
            &mut self.outbox,
        );

        // If leadership was lost, this fails the requests that were not answered above.
        self.check_leadership();
    }

    /// Acts on the newest state: updates this node's tasks and, on the leader, reconciles the whole
    /// cluster. Returns whether that gave Raft new work.
    fn act_on_state(&mut self) -> bool {
        // Start and stop this node's tasks. This comes first, so that the leader's reconciliation
        // below can react to any change in their status.
        self.update_tasks();

        // Call the due callbacks of the user's cluster.js.
        let has_proposed_script_progress = self.call_due_scripts();

        // On the leader, compare the desired state with the actual one, propose commands and call
        // the cloud provider.
        let has_proposed = self.lead() || has_proposed_script_progress;

        // Tasks whose volumes can fail over need a lease, a time-limited permission to run. The
        // leader grants its own lease only once a majority has confirmed that it still leads.
        self.ask_for_own_lease();

        // Have the other managers confirm that this node still leads, once for all waiting reads.
        let has_asked = self.pending.reads.ask(&self.config, &mut self.raft, self.now.mono);
        has_proposed || has_asked
    }

    /// Carries out Raft's pending work until there is none left. Stops the daemon if Raft fails.
    fn drain_consensus(&mut self) {
        while let Some(consensus) = self.raft.consensus_mut() {
            consensus.set_awaits_keyring(self.outbox.is_saving_keyring());
            match consensus.poll() {
                Ok(Some(output)) => self.carry_out(output),
                Ok(None) => break,
                Err(error) => return self.outbox.stop(true, error.to_string()),
            }
        }
    }

    /// Processes one output of Raft, in order: sends its messages, hands its batch to the disk,
    /// installs a snapshot, applies the committed entries, and answers the reads that are now
    /// ready.
    ///
    /// Stops the daemon if a snapshot or an entry cannot be read, because skipping it would make
    /// this node's state differ from that of the other managers.
    fn carry_out(&mut self, output: RaftOutput) {
        self.send(output.send);
        if let Some((number, batch)) = output.persist {
            self.raft.persist(number, batch, &mut self.outbox);
        }

        // A snapshot from the leader replaces the whole state.
        if let Some((index, data)) = output.restore {
            match State::decode(&data) {
                Ok(state) => {
                    self.state = state;
                    self.applied.set_index(index);
                    self.time.clock_mut().restored(index, self.state.stamp_ms, self.now.mono);
                    self.outbox.log(
                        LogLevel::Info,
                        format!(
                            "installed the leader's snapshot of log entry {index} ({} bytes)",
                            data.len()
                        ),
                    );
                    self.tasks.orders_changed();
                }
                Err(error) => {
                    return self
                        .outbox
                        .stop(true, format!("the leader's snapshot cannot be read: {error}"));
                }
            }
        }

        let applied_before = self.applied.index();
        for entry in output.committed {
            self.applied.set_index(entry.index);
            match entry.content {
                EntryContent::Command(bytes) => match self.config.build.read(&bytes) {
                    Ok(proposal) => self.apply(entry.index, entry.term, proposal),
                    Err(error) => {
                        return self.outbox.stop(
                            true,
                            format!(
                                "log entry {} cannot be applied by this release: {error}; \
                                 {OLD_PROGRAM_HINT}",
                                entry.index
                            ),
                        );
                    }
                },
                EntryContent::Membership { group, has_new_voters } => {
                    self.state.seats_taken(|m| group.contains(m));
                    if has_new_voters {
                        self.state.voters_changed(&group.voters);
                    }
                    self.pending.writes.lost_write(entry.index, &mut self.outbox);
                }

                // A client's write that was proposed at this index has been overwritten.
                EntryContent::Empty => {
                    self.pending.writes.lost_write(entry.index, &mut self.outbox)
                }
            }
        }

        self.pending.reads.confirmed(output.reads);
        if self.applied.index() != applied_before || output.membership_changed {
            self.applied.record_change(self.now.mono);
            self.plan_soon();
            self.outbox.push(Effect::Changed { index: self.applied.index(), access: None });
        }
        self.answer_reads();
    }

    fn expire(&mut self) {
        self.expire_writes();
        self.expire_reads();
        self.stop_if_due();
    }
}

/// Describes this node as if it were joining, to record it as the first node of a new cluster.
fn as_joiner(config: &Config) -> JoiningNode {
    JoiningNode {
        id: config.node,
        name: config.name.clone(),
        address: config.address.clone(),
        public_key: config.public_key.clone(),
        cpus: config.cpus,
        memory: config.memory,
        labels: config.labels.clone(),
        instance: config.instance.clone(),
        feature_level: config.reported_feature_level(),
    }
}
