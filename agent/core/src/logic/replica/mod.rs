//! The decision logic of a node: `handle(Input, now)` → `poll_effect()`; `poll_deadline()` says when to call again.
//!
//! It combines the other modules: `raft` orders the commands, `state` applies them, and `plan` makes the leader's decisions. It does no
//! I/O: the daemon and the simulator both drive this same type.
//! - `seat.rs`: this node's seat, its membership in the Raft group
//! - `requests.rs`: client requests, writes
//! - `propose.rs`: commands become log entries
//! - `joining.rs`: joins by token
//! - `reads.rs`, `views.rs`: linearizable reads, and the answers to queries
//! - `leading.rs`, `launch.rs`: the leader's work; its requests to launch machines
//! - `reports.rs`: reports from other nodes
//! - `contact.rs`: reports that this node sends when it does not hear from a leader
//! - `moved.rs`: new addresses of managers while no node leads
//! - `returning.rs`, `old_data.rs`, `doubled.rs`: data folders that are old copies, or are in use on two machines
//! - `tasks.rs`, `hidden.rs`: this node's own tasks; links for nodes that the leader cannot connect to
//! - `leases.rs`: for how long a node may run tasks whose volumes have `on_loss`
//! - `scripting/`: which script hook runs when
//! - `notify.rs`: posts problems to an address outside the cluster
//! - `recovery.rs`, `backup.rs`, `shutdown.rs`: continuing after the loss of the majority; the cluster's own backup; SIGTERM
//! - `rotation.rs`: replacing the CA
//! - `access.rs`: which certificates the drivers accept
//! - `time.rs`, `disk.rs`: the cluster's time and wrong clocks; slow and full disks
//! - `secrets.rs`: encrypts secrets, and decrypts those that a node needs
//! - `images.rs`, `certificates.rs`, `dns.rs`: images that nodes get from each other; certificates and DNS records for public names

mod access;
mod backup;
mod certificates;
mod config;
mod contact;
mod copies;
mod disk;
mod disks;
mod dns;
mod doubled;
mod hidden;
mod images;
mod joining;
mod launch;
mod leading;
mod leases;
mod moved;
mod notify;
mod old_data;
mod propose;
mod reads;
mod recovery;
mod reports;
mod requests;
mod returning;
mod rotation;
mod scripting;
mod seat;
mod secrets;
mod shutdown;
mod tasks;
mod time;
mod views;

use super::{
    clock::ClusterClock,
    plan::CallKey,
    raft::{Consensus, Content, Output, RaftError, TickTimings, originate},
    state::State,
};
pub use config::{Build, Config, Genesis, Timings};
use contact::Contact;
use disco_model::{
    authority::CertificateStatus,
    codec::DecodeError,
    command::Joiner,
    container::Image,
    ids::{MemberId, Now},
    io::{Access, Effect, Input, Level, Restored},
    limits::{LOG_BYTES_MAX, SNAPSHOT_BYTES_MAX, TICK_MS},
};
use disk::Disks;
use doubled::Processes;
use leading::Leading;
use moved::Moved;
use reads::Reads;
use requests::Waiting;
use returning::Returning;
use rotation::KeyDistribution;
use scripting::Scripting;
use seat::SeatChange;
use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};
use tasks::Tasks;
use time::OtherClocks;

/// After a pause of the process, Raft gets at most this many ticks at once. That is enough for every timeout to expire, and more ticks
/// would block the node.
const TICKS_FED_MAX: u64 = 100;
/// Take a snapshot after this many applied entries.
const ENTRIES_PER_SNAPSHOT: u64 = 4096;
/// While this node runs a new program on trial, it does not compact its log, because a wrong snapshot would still exist after a return to
/// the previous program. If the log exceeds this size, the node stops, and the previous program starts again.
const TRIAL_LOG_BYTES_MAX: usize = SNAPSHOT_BYTES_MAX;
/// After this long without a new entry, also compact a log of more than `IDLE_ENTRIES` entries.
const IDLE_MS: u64 = 5_000;
const IDLE_ENTRIES: u64 = 256;
/// The hint for a node whose program is too old to read its log.
const OLD_PROGRAM_HINT: &str = "a newer release may have written it: install the release that the other nodes run";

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

pub struct Replica {
    config: Config,
    state: State,
    applied: u64,
    /// When the newest entry was applied.
    applied_at: u64,
    seed: u64,
    consensus: Option<Consensus>,
    effects: VecDeque<Effect>,
    now: Now,
    clock: ClusterClock,
    others: OtherClocks,
    disks: Disks,
    ticked_at: u64,
    /// Writes that wait for their answer, by log index.
    writes: BTreeMap<u64, Waiting>,
    reads: Reads,
    leading: Option<Leading>,
    seat_change: Option<SeatChange>,
    contact: Contact,
    moved: Moved,
    returning: Returning,
    outage: notify::Outage,
    processes: Processes,
    tasks: Tasks,
    script: Scripting,
    access: Option<Arc<Access>>,
    /// The list of images that was last sent to the driver.
    images: Vec<Image>,
    key_distribution: Option<KeyDistribution>,
    /// The state of this node's certificates, as the drivers report it.
    certificate_status: Option<CertificateStatus>,
    /// After a request to stop: the time at which this node stops, even if no other leader has taken over or some of its tasks still run.
    stopping_by: Option<u64>,
    /// The newest `Command::StateCheck` applied: its log index, and the digest of the state at that index.
    checked: Option<(u64, u64)>,
    transferring_leadership: bool,
    stopped: bool,
    /// Number of the newest batch that was given to the disk.
    batch_number: u64,
}

impl Replica {
    /// # Errors
    /// The stored data cannot be read or is inconsistent: the node must not start from it.
    pub fn new(mut config: Config, restored: Restored, seed: u64, now: Now) -> Result<Replica, StartError> {
        let mut replica = Replica {
            state: State::default(),
            applied: 0,
            applied_at: 0,
            seed,
            consensus: None,
            effects: VecDeque::new(),
            now,
            clock: ClusterClock::new(0, 0, now.mono),
            others: OtherClocks::default(),
            disks: Disks::default(),
            ticked_at: now.mono,
            writes: BTreeMap::new(),
            reads: Reads::default(),
            leading: None,
            seat_change: None,
            contact: Contact::new(now.mono),
            moved: Moved::default(),
            returning: Returning::default(),
            outage: notify::Outage::new(config.timings.notice_after_ms),
            processes: Processes::default(),
            tasks: Tasks::new(config.assignment.take(), now.mono + config.timings.alone_after_ms),
            script: Scripting::default(),
            access: None,
            images: Vec::new(),
            key_distribution: None,
            certificate_status: None,
            stopping_by: None,
            checked: None,
            transferring_leadership: false,
            stopped: false,
            batch_number: 0,
            config,
        };
        if let Some(member) = restored.member {
            if replica.config.keyring.is_none() {
                return Err(StartError::NoKeyring);
            }
            replica.resume(member, &restored)?;
        } else if let Some(genesis) = replica.config.originate.take() {
            replica.originate(genesis)?;
        } else if replica.config.keyring.take().is_some() {
            // Only members of the Raft group may keep the keyring, so delete it. The previous process ended too early: either it had given
            // up its seat but not yet deleted the keyring, or it had received the keyring but not yet taken the seat.
            replica.effects.push_back(Effect::Keyring(None));
        }
        replica.settle();
        Ok(replica)
    }

    fn resume(&mut self, member: MemberId, restored: &Restored) -> Result<(), StartError> {
        let mut consensus = Consensus::new(member, restored, self.tick_timings(), self.seed, self.batch_number)?;
        if let Some(snapshot) = &restored.snapshot {
            self.state = State::decode(&snapshot.data).map_err(StartError::Snapshot)?;
            self.applied = snapshot.index;
        }
        self.clock = ClusterClock::new(self.applied, self.state.stamp_ms, self.now.mono);
        consensus.set_reluctant(self.config.on_trial.is_some());
        self.returning = Returning::default();
        self.returning.ask(self.now.mono);
        self.contact.report_at_once();
        self.consensus = Some(consensus);
        Ok(())
    }

    /// Starts a new cluster. The first state is a snapshot, which is made durable like any other snapshot.
    fn originate(&mut self, genesis: Genesis) -> Result<(), StartError> {
        let joiner = self.as_joiner();
        let mut state = State::genesis(genesis.cluster, genesis.name, genesis.ca, joiner, self.now.wall);
        state.tokens.extend(genesis.tokens.into_iter().map(|token| (token.id.clone(), token)));
        let batch = originate(MemberId(1), 1, 1, Arc::new(state.encode()));
        self.batch_number += 1;
        self.seat_change = Some(SeatChange::begin(self.batch_number, batch.clone(), MemberId(1), None));
        self.effects.push_back(Effect::Persist { number: self.batch_number, batch });
        Ok(())
    }

    fn as_joiner(&self) -> Joiner {
        let config = &self.config;
        Joiner {
            id: config.node,
            name: config.name.clone(),
            address: config.address.clone(),
            public_key: config.public_key.clone(),
            cpus: config.cpus,
            memory: config.memory,
            labels: config.labels.clone(),
            instance: config.instance.clone(),
            commands_known: config.kinds_reported(),
        }
    }

    fn tick_timings(&self) -> TickTimings {
        let ticks = |ms: u64| (ms / TICK_MS).max(1) as usize;
        let timings = self.config.timings;
        TickTimings {
            heartbeat: ticks(timings.heartbeat_ms),
            election_min: ticks(timings.election_min_ms),
            election_max: ticks(timings.election_max_ms),
        }
    }

    /// Processes one input. Never fails: if a queue is full, the caller gets the answer `Busy`.
    pub fn handle(&mut self, input: Input, now: Now) {
        self.now = Now { mono: self.now.mono.max(now.mono), wall: now.wall };
        self.feed_ticks();
        match input {
            Input::Tick => {}
            Input::Persisted { number } => {
                self.disks.write_ends(self.now.mono);
                self.handle_persisted(number);
            }
            Input::DiskFree(bytes) => self.disks.has_free(bytes),
            Input::StoreFailed { why } => self.stop(true, format!("the store failed: {why}")),
            Input::Raft { from, to, messages, clocks } => {
                self.hear_clocks(from, clocks);
                self.hear_disk(from, clocks.disk);
                self.hear_process(from, clocks.boot, None);
                self.handle_raft(from, to, &messages);
            }
            Input::Snapshot { from, to, message, data } => self.handle_snapshot(from, to, &message, data),
            Input::SnapshotSent { to, ok } => self.consensus.iter_mut().for_each(|consensus| consensus.snapshot_sent(to, ok)),
            Input::Unreachable { node } => self.handle_unreachable(node),
            Input::Request { ticket, principal, request } => self.handle_request(ticket, &principal, request),
            Input::Cancelled { ticket } => {
                self.forget(ticket);
                self.forget_script_ticket(ticket);
                self.forget_key_distribution(ticket);
            }
            Input::AddMember { ticket, from, member, keyring } => self.handle_add_member(ticket, from, member, keyring),
            Input::RemoveMember { ticket, from: _, member } => self.handle_remove_member(ticket, member),
            Input::MemberAdded { member, ok, .. } => self.handle_node_answer(CallKey::AddMember(member), ok),
            Input::MemberRemoved { member, ok, .. } => self.handle_node_answer(CallKey::RemoveMember(member), ok),
            Input::Tested { node, address, obstacle } => self.handle_tested(node, address, obstacle),
            Input::VolumeDeleted { number, ok } => self.handle_node_answer(CallKey::DeleteVolume(number), ok),
            Input::VolumeCopied { repository, volume, step, outcome } => self.handle_copied(repository, volume, step, outcome),
            Input::BackupUploaded { id, outcome } => self.handle_backup_uploaded(id, outcome),
            Input::Provided { id, outcome } => self.handle_provided(id, outcome),
            Input::Certified { id, name, outcome } => self.handle_certified(id, &name, outcome),
            Input::DnsSet { id, name, addresses, outcome } => self.handle_dns_set(id, &name, addresses, outcome),
            Input::Task { number, event } => self.handle_task(number, event),
            Input::TasksFound { orders } => self.handle_tasks_found(orders),
            Input::Notified { id, outcome } => self.handle_notified(id, outcome),
            Input::Scripted { id, outcome } => self.handle_scripted(id, outcome),
            Input::ReloadScript => self.handle_reload(),
            Input::ReportAnswered { leader, managers, removed, orders, authorities, leave_seat } => {
                self.handle_report_answered(leader, managers, removed, orders, authorities);
                self.leave_seat(leave_seat);
            }
            Input::MembersNamed(members, log) => self.handle_members_named(members, log),
            Input::LogSeen(node, log) => self.handle_log_seen(node, log),
            Input::Doubled(by) => self.handle_doubled(by),
            Input::Seeds(more) => self.config.seeds.extend(more),
            Input::CertificateStatus(certificate_status) => self.handle_certificate_status(certificate_status),
            Input::Removed => self.handle_removed(),
            Input::Shutdown => self.handle_shutdown(),
            Input::Restart => self.stop_within(0),
            Input::Confirmed => self.handle_confirmed(),
        }
        self.settle();
    }

    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.effects.pop_front();
        if let Some(Effect::Persist { .. }) = effect {
            self.disks.write_begins(self.now.mono);
        }
        effect
    }

    /// The monotonic time, in milliseconds, at which `Input::Tick` is due.
    pub fn poll_deadline(&self) -> u64 {
        let mut due = u64::MAX;
        if let Some(consensus) = &self.consensus {
            due = due.min(self.ticked_at + consensus.ticks_until_due() * TICK_MS);
        }
        for candidate in [
            self.leading_deadline(),
            self.reads.deadline(),
            self.contact_deadline(),
            self.tasks_deadline(),
            self.script_deadline(),
            self.writes_deadline(),
            self.stopping_by,
        ] {
            due = due.min(candidate.unwrap_or(u64::MAX));
        }
        due.max(self.now.mono + 1).min(self.now.mono + 3_600_000)
    }

    /// The replicated state as applied on this node, for checks and views. Only `apply` changes it.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Log index up to which entries are applied to the state.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// This node's membership in the Raft group, if it has one.
    pub fn consensus(&self) -> Option<&Consensus> {
        self.consensus.as_ref()
    }

    fn feed_ticks(&mut self) {
        let due = (self.now.mono - self.ticked_at) / TICK_MS;
        self.ticked_at += due * TICK_MS;
        if let Some(consensus) = &mut self.consensus {
            for _ in 0..due.min(TICKS_FED_MAX) {
                consensus.tick();
            }
        }
    }

    /// Repeats the steps until none of them creates more work. Committed entries come first, so that the other steps decide on the newest
    /// state. `docs/contributing.md` explains the order of the steps.
    fn settle(&mut self) {
        while !self.stopped {
            self.drain_consensus();
            if self.restrict_elections() {
                self.drain_consensus();
            }
            self.compact();
            self.check_leadership();
            self.update_tasks();
            self.call_due_scripts();
            let has_proposed = self.lead() | self.ask_reads();
            if !has_proposed {
                break;
            }
        }
        self.expire();
        self.send_report_if_due();
        self.notify_outage();
        self.promote_next_keys();
        self.refresh_access();
    }

    fn drain_consensus(&mut self) {
        while let Some(consensus) = &mut self.consensus {
            match consensus.poll() {
                Ok(Some(output)) => self.carry_out(output),
                Ok(None) => break,
                Err(error) => return self.stop(true, error.to_string()),
            }
        }
    }

    fn carry_out(&mut self, output: Output) {
        self.send(output.send);
        if let Some((number, batch)) = output.persist {
            self.batch_number = number;
            self.effects.push_back(Effect::Persist { number, batch });
        }
        if let Some((index, data)) = output.restore {
            match State::decode(&data) {
                Ok(state) => {
                    self.state = state;
                    self.applied = index;
                    self.clock.restored(index, self.state.stamp_ms, self.now.mono);
                    self.log(Level::Info, format!("installed the leader's snapshot of log entry {index} ({} bytes)", data.len()));
                    self.orders_changed();
                }
                Err(error) => return self.stop(true, format!("the leader's snapshot cannot be read: {error}")),
            }
        }
        let applied_before = self.applied;
        for entry in output.committed {
            self.applied = entry.index;
            match entry.content {
                Content::Command(bytes) => match self.config.build.read(&bytes) {
                    Ok(proposal) => self.apply(entry.index, entry.term, proposal),
                    Err(error) => {
                        return self.stop(
                            true,
                            format!("log entry {} cannot be applied by this program: {error}; {OLD_PROGRAM_HINT}", entry.index),
                        );
                    }
                },
                Content::Membership(group) => {
                    self.state.seats_taken(|m| group.contains(m));
                    self.lost_write(entry.index);
                }
                Content::Empty => self.lost_write(entry.index),
            }
        }
        self.reads.confirmed(output.reads);
        if self.applied != applied_before || output.membership_changed {
            self.applied_at = self.now.mono;
            self.plan_soon();
            self.effects.push_back(Effect::Changed { index: self.applied, access: None });
        }
        self.answer_reads();
    }

    fn compact(&mut self) {
        let Some(consensus) = &mut self.consensus else { return };
        if self.config.on_trial.is_some() {
            if consensus.log_bytes() > TRIAL_LOG_BYTES_MAX {
                self.stop(true, "this program was not confirmed before its log was full".into());
            }
            return;
        }
        let many_entries = consensus.entries_since_snapshot() >= ENTRIES_PER_SNAPSHOT;
        let many_bytes = consensus.log_bytes() > LOG_BYTES_MAX / 2 && consensus.entries_since_snapshot() > 0;
        // Compact the log of an idle node. Otherwise the entries of its last busy period would stay in memory until it is busy again.
        let idle = self.now.mono >= self.applied_at + IDLE_MS && consensus.entries_since_snapshot() > IDLE_ENTRIES;
        if consensus.take_wants_snapshot() || many_entries || many_bytes || idle {
            consensus.compact(Arc::new(self.state.encode()));
        }
    }

    fn log(&mut self, level: Level, text: String) {
        self.effects.push_back(Effect::Log { level, text });
    }

    fn stop(&mut self, failed: bool, why: String) {
        if !self.stopped {
            self.stopped = true;
            self.effects.push_back(Effect::Stop { failed, why });
        }
    }

    fn expire(&mut self) {
        self.expire_writes();
        self.expire_reads();
        if let Some(by) = self.stopping_by
            && (self.now.mono >= by || !self.has_to_wait())
        {
            self.stop(false, "asked to stop".into());
        }
    }
}
