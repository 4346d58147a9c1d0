//! The simulated daemon around a replica: passes inputs to the replica and carries out its effects.
//!
//! A *mutant* is a deliberate bug that the checkers must find (`mutants.rs`).

use crate::{
    cluster::guests::Lie,
    counts::Count,
    devices::outages::SERVER,
    mutants::Mutant,
    world::{
        Event, World,
        calls::Caller,
        clock::wall,
        cloud::{Launch, STALE_MS_MAX},
        disk::FileWrite,
        node::{Body, Process},
    },
};
use disco_core::logic::{raft::RaftNode, replica::Replica, state::State};
use disco_model::{
    io::{Effect, Input, OrdersFailure, ProviderCall, ProviderResult, SavedFile},
    machines::instance::{InstanceDesired, InstanceObservation, InstanceRecord, InstanceState},
    query::{LaunchRequest, Principal},
    services::service_record::Rollout,
};
use std::rc::Rc;

/// States are compared only at log indexes that are multiples of this number, because encoding a
/// whole state is slow.
const STATE_EVERY: u64 = 16;

impl World {
    pub fn input(&mut self, host: usize, input: Input) {
        let world = self.now;
        self.sees_input(host, &input);
        let Some(running) = self.machines[host].running() else { return };
        let now = running.clock.read(world);
        running.replica.handle(input, now);
        self.drain(host);
    }

    /// Carries out the replica's effects. Sometimes the process dies between two of them.
    pub fn drain(&mut self, host: usize) {
        self.end_if_unanswered(host);
        let midway = self.options.crash_midway;
        let life = self.machines[host].life;
        while let Some(effect) =
            self.machines[host].running().and_then(|running| running.replica.poll_effect())
        {
            if midway > 0 && self.rng.chance(midway) && self.rng.chance(200) {
                self.counts.add(Count::CrashesMidway);
                self.note(7, host as u64, || format!("n{host} crashes between two effects"));
                self.crash(host);
                return;
            }
            if self.is_struck_before(host, &effect) {
                return;
            }
            self.carry_out(host, life, effect);
        }
        if self.machines[host].running().is_none() {
            return;
        }
        if !self.old_disks.outcasts.contains(&host) && !self.forks.has_begun && self.checks_log {
            self.watch(host);
        }
        let world = self.now;
        let Some(running) = self.machines[host].running() else { return };
        let due = running.clock.world_at(running.replica.poll_deadline()).max(world + 1);
        let is_punctual = self.options.turns && host != SERVER;
        let due = if is_punctual { due } else { due.next_multiple_of(self.options.timer_slack_ms) };
        if running.wake_at <= world || due < running.wake_at {
            running.wake_at = due;
            self.at(due, Event::Wake { host, life });
        }
    }

    fn carry_out(&mut self, host: usize, life: u64, effect: Effect) {
        if let Effect::Invite { address, .. }
        | Effect::Probe { address, .. }
        | Effect::TestReachability { address, .. } = &effect
        {
            let is_device = address.starts_with(crate::cluster::fleet::SHOP_NETWORK);
            assert!(!is_device, "violation: n{host} dials a device: {effect:?}");
        }
        match effect {
            Effect::CallProvider { .. }
            | Effect::Certify { .. }
            | Effect::Measure { .. }
            | Effect::Notify { .. }
            | Effect::Heartbeat(_)
            | Effect::Script { .. }
            | Effect::Task(_)
            | Effect::Links(_)
            | Effect::AwaitRelease(_)
            | Effect::Drains { .. }
            | Effect::AskForPolls(_)
            | Effect::SleepStatus(_)
            | Effect::BackUpOrRestore(_)
            | Effect::DeleteVolume { .. }
                if self.old_disks.outcasts.contains(&host) => {}
            Effect::Persist { number, batch } => {
                self.check_batch(host, &batch);
                if batch.backs_up_store {
                    self.sets_aside(host, life);
                }
                if let (Some(snapshot), Some(running)) =
                    (&batch.snapshot, self.machines[host].running())
                    && snapshot.reset_log
                {
                    // This node's log never contained the entries that the snapshot covers, so the
                    // checkers must skip them.
                    running.watched_applied = running.watched_applied.max(snapshot.index);
                }
                self.sees_batch(host, &batch);
                if !self.is_up(host) {
                    return;
                }
                if self.mutant == Some(Mutant::EarlyPersisted) {
                    self.at(
                        self.now,
                        Event::Tell { host, life: Some(life), input: Input::Persisted { number } },
                    );
                }
                if self.machines[host].disk.push(number, batch) {
                    self.write_takes(host, life);
                }
            }
            Effect::Send { node, address, to, messages, mut clocks } => {
                if self.mutant == Some(Mutant::StatesNotCompared) {
                    clocks.state = None;
                }
                if let (Some(Mutant::OneClockForAll), Some(skew_ms)) =
                    (self.mutant, self.host_of(node).map(|host| self.machines[host].skew_ms))
                {
                    clocks.wall_ms = wall(self.now, skew_ms);
                }
                let from = self.machines[host].identity.node;
                self.post(host, node, &address, || Input::Raft {
                    from,
                    to,
                    messages: messages.clone(),
                    clocks,
                });
            }
            Effect::SendSnapshot { node, address, to, message, data } => {
                self.post_snapshot(host, node, &address, to, message, data.to_vec());
            }
            Effect::Reply { ticket, answer } => self.reply(host, ticket, answer),
            Effect::AddMember { node, address, member, keyring } => {
                let from = self.machines[host].identity.node;
                let body = Rc::new(Body::AddMember { from, member, keyring });
                let to =
                    self.host_at(&address).filter(|to| self.machines[*to].identity.node == node);
                self.call(
                    Caller::AddMember { host, life, node, member },
                    to,
                    Principal::Node(from),
                    body,
                    3_000,
                );
            }
            Effect::RemoveMember { node, address, member } => {
                let from = self.machines[host].identity.node;
                let body = Rc::new(Body::RemoveMember { from, member });
                let to =
                    self.host_at(&address).filter(|to| self.machines[*to].identity.node == node);
                self.call(
                    Caller::RemoveMember { host, life, node, member },
                    to,
                    Principal::Node(from),
                    body,
                    3_000,
                );
            }
            Effect::Invite { node, address, to } => self.invite_lost_node(host, node, &address, to),
            Effect::WakeDevice(device) => self.wake_device(host, device),
            Effect::Probe { node, address } => self.probe(host, node, &address),
            Effect::TestReachability { node, address } => self.test_reach(host, node, address),
            Effect::DeleteVolume { node, address, number, .. } => {
                let to =
                    self.host_at(&address).filter(|to| self.machines[*to].identity.node == node);
                let ok = self.delete_volume(to, number);
                self.later(
                    (1, 200),
                    Event::Tell {
                        host,
                        life: Some(life),
                        input: Input::VolumeDeleted { number, ok },
                    },
                );
            }
            Effect::DeleteFromBucket(..) | Effect::UploadBackup { .. } => {
                unreachable!("no simulated script names a bucket")
            }
            // Simulated repositories have no files, and each simulated node has files at every
            // path.
            Effect::Prune(order) => {
                let input = Input::Pruned {
                    repository: order.repository,
                    round: order.round,
                    outcome: Ok(()),
                };
                self.later((1, 3_000), Event::Tell { host, life: Some(life), input });
            }
            Effect::MeasureBackups { id, .. } => {
                let input = Input::BackupsMeasured { id, sizes: Default::default() };
                self.later((1, 3_000), Event::Tell { host, life: Some(life), input });
            }
            Effect::Transfer(order) => {
                let input =
                    Input::Transferred { from: order.from.0, to: order.to.0, problem: None };
                self.later((1, 3_000), Event::Tell { host, life: Some(life), input });
            }
            Effect::LeaveRepositories | Effect::StopPruning | Effect::LiftBackupRate { .. } => {}
            Effect::InspectPaths { node, address, paths } => {
                let found = self
                    .host_at(&address)
                    .filter(|to| self.is_up(*to))
                    .map(|to| self.look_at(to, &paths));
                self.later(
                    (1, 200),
                    Event::Tell {
                        host,
                        life: Some(life),
                        input: Input::PathsInspected { node, asked: paths, found },
                    },
                );
            }
            Effect::MeasureFolder { path, mut nodes } => {
                nodes.retain(|(_, address)| self.host_at(address).is_some_and(|to| self.is_up(to)));
                let size = disco_model::volumes::host_paths::FolderSize { bytes: 100, digest: 0 };
                let sizes = nodes.into_iter().map(|(node, _)| (node, size)).collect();
                let input = Input::FolderMeasured { path, sizes };
                self.later((1, 200), Event::Tell { host, life: Some(life), input });
            }
            Effect::BackUpOrRestore(orders) => {
                orders.into_iter().for_each(|order| self.copy_volume(host, life, order))
            }
            Effect::OrderMirror { id, to, order } => {
                self.order_mirror(host, life, id, to.0, *order)
            }
            Effect::OrderDisk { id, to, order } => self.order_disk(host, life, id, to, *order),
            Effect::CallProvider { id, call, .. } => {
                self.note(8, host as u64, || format!("n{host} asks the cloud: {call:?}"));
                self.later(self.options.cloud_ms, Event::Cloud { host, life, id, call });
            }
            Effect::Report { report, try_in_order, others } => {
                if !try_in_order.is_empty() {
                    self.machines[host].identity.seeds = try_in_order.clone();
                }
                self.report(host, report, try_in_order, others);
            }
            Effect::Changed { access, .. } => {
                self.note_drains(host);
                if let (Some(access), Some(running)) = (access, self.machines[host].running()) {
                    running.removed = access.removed.iter().copied().collect();
                    running.access = Some(access.clone());
                    self.learn_authorities(host, &access.authorities);
                }
            }
            Effect::Keyring(keyring) => self.queue_file(host, life, FileWrite::Keyring(keyring)),
            Effect::SaveOrders(orders) => {
                if !self.old_disks.outcasts.contains(&host) {
                    self.check_secrets(host, &orders);
                }
                self.queue_file(host, life, FileWrite::Orders(Box::new(orders)));
            }
            Effect::TestDisk => self.queue_file(host, life, FileWrite::DiskTest),
            Effect::Certify { id, call } => self.certify(host, life, id, call),
            Effect::Measure { id, nodes } => self.measure(host, life, id, nodes),
            Effect::SetDns { .. } => panic!("no simulated cluster sets DNS records"),
            // The simulated nodes have no files.
            Effect::Images(_) | Effect::HoldImages(_) | Effect::Prefetch(_) => {}
            Effect::Ingress(table) => self.ingress_ordered(host, &table),
            Effect::AwaitRelease(task) => self.await_release(host, life, task),
            // Simulated tasks have no output.
            Effect::Drains { .. } | Effect::AskForPolls(_) => {}
            Effect::SleepStatus(supply) => self.supplied(host, life, supply),
            Effect::Links(table) => self.links_ordered(host, (*table).clone()),
            Effect::Task(call) => self.task_called(host, life, call),
            Effect::Heartbeat(_) => unreachable!("no simulated cluster has a `heartbeat`"),
            Effect::Notify { id, notice } => self.notified(host, life, id, notice),
            Effect::Script { id, call } => self.script_called(host, life, id, call),
            Effect::ScriptEnd { project } => self.script_ends(host, project),
            Effect::Log { level, text } => {
                assert!(!text.contains("does not allow yet"), "violation: n{host}: {text}");
                assert!(
                    self.forks.has_begun || !text.contains("differs from that of most managers"),
                    "violation: n{host}: {text}"
                );
                self.check_log_line(host, &text);
                self.trace.line(self.now, || format!("n{host} log {level:?}: {text}"));
            }
            Effect::Stop { failed, reason: why } => {
                assert!(
                    !why.contains("cannot be applied by this release"),
                    "violation: n{host}: {why}"
                );
                self.note(9, host as u64, || format!("n{host} stops (failed: {failed}): {why}"));
                if why.contains("removed") {
                    self.check_data_is_given_up(host, "leaves the cluster");
                    self.machines[host].retired = true;
                }
                self.crash(host);
            }
        }
    }

    fn queue_file(&mut self, host: usize, life: u64, write: FileWrite) {
        if self.mutant == Some(Mutant::EarlySaved) {
            let input = Input::Saved(write.file());
            self.at(self.now, Event::Tell { host, life: Some(life), input });
        }
        let disk = &mut self.machines[host].disk;
        if write.file() != SavedFile::Keyring {
            disk.task_files.push_back(write);
            if disk.task_files.len() == 1 {
                self.after_write(host, Event::TaskFileDone { host, life });
            }
        } else if disk.push_file(write) {
            self.write_takes(host, life);
        }
    }

    /// Ends the current write of orders or of a test, unless the disk stalls.
    pub fn task_file_done(&mut self, host: usize, life: u64) {
        let disk = &mut self.machines[host].disk;
        let stalled_until = disk.stalled_until;
        if self.now < stalled_until {
            return self.at(stalled_until, Event::TaskFileDone { host, life });
        }
        let write = disk.task_files.pop_front().expect("a file is being written");
        if !disk.task_files.is_empty() {
            self.after_write(host, Event::TaskFileDone { host, life });
        }

        // The orders never fail twice in a row, because the node would then stop waiting for them.
        if write.file() == SavedFile::Orders {
            let fails = !self.machines[host].disk.have_orders_failed
                && self.rng.chance(self.options.disk_error);
            self.machines[host].disk.have_orders_failed = fails;
            if fails {
                self.note(10, host as u64, || format!("n{host} cannot write its orders"));
                let why = "input/output error".into();
                let failure = OrdersFailure { why, is_file_deleted: false };
                return self.input(host, Input::OrdersNotSaved(failure));
            }
        }

        let file = self.make_durable(host, write);
        self.note(11, 0, || format!("n{host} saved {file:?}"));
        if self.mutant != Some(Mutant::EarlySaved) {
            self.input(host, Input::Saved(file));
        }
    }

    /// Makes the current write durable if it is that of a file, and returns which file it was.
    pub fn finish_file(&mut self, host: usize) -> Option<SavedFile> {
        let write = self.machines[host].disk.finish_file()?;
        Some(self.make_durable(host, write))
    }

    /// Gives a file its new content, and returns which file that is.
    pub fn make_durable(&mut self, host: usize, write: FileWrite) -> SavedFile {
        let file = write.file();
        match write {
            FileWrite::Keyring(keyring) => self.hold_keyring(host, keyring),
            FileWrite::Orders(orders) => self.assigned(host, *orders),
            FileWrite::DiskTest => {}
        }
        file
    }

    fn write_takes(&mut self, host: usize, life: u64) {
        self.after_write(host, Event::DiskDone { host, life });
    }

    /// Schedules `event` after the time that the host's disk needs for one write.
    fn after_write(&mut self, host: usize, event: Event) {
        let (low, high) = self.options.disk_ms;
        let slow_ms = self.machines[host].slow_disk_ms;
        self.later((low + slow_ms, high + slow_ms), event);
    }

    pub fn disk_done(&mut self, host: usize) {
        let life = self.machines[host].life;
        let stalled_until = self.machines[host].disk.stalled_until;
        if self.now < stalled_until {
            return self.at(stalled_until, Event::DiskDone { host, life });
        }
        let full = self.machines[host].full_until > self.now;
        if self.rng.chance(self.options.crash_in_write) {
            self.counts.add(Count::CrashesInWrite);
            self.note(18, host as u64, || format!("n{host} crashes while it writes"));
            return self.crash(host);
        }
        if let Some(file) = self.finish_file(host) {
            if self.machines[host].disk.is_writing() {
                self.write_takes(host, life);
            }
            self.note(11, 0, || format!("n{host} saved {file:?}"));
            if self.mutant != Some(Mutant::EarlySaved) {
                self.input(host, Input::Saved(file));
            }
            return;
        }
        let failed = full || self.rng.chance(self.options.disk_error);
        let swallowed = failed && self.mutant == Some(Mutant::WriteErrorSwallowed);
        if failed && !swallowed {
            self.counts.add(if full { Count::DiskFullErrors } else { Count::DiskErrors });
            self.note(10, host as u64, || {
                format!("n{host} cannot write to its disk (full: {full})")
            });
            let why = if full { "no space left on device" } else { "input/output error" };
            self.input(host, Input::StoreFailed { reason: why.into() });
            // A process whose store fails must stop. Otherwise it would confirm data that is not
            // durable.
            assert!(!self.is_up(host), "violation: n{host} still runs after its store failed");
            return;
        }
        let disk = &mut self.machines[host].disk;
        let vote = disk.writes_a_vote();
        let (number, more) = if swallowed { disk.finish_without() } else { disk.finish() };
        if more {
            self.write_takes(host, life);
        }
        self.note(11, number, || format!("n{host} persisted {number}"));
        if self.mutant != Some(Mutant::EarlyPersisted) {
            self.input(host, Input::Persisted { number });
        }
        if vote && self.rng.chance(self.options.crash_after_vote) {
            self.counts.add(Count::CrashesAfterVote);
            self.note(19, host as u64, || {
                format!("n{host} crashes after its vote, and is back at once")
            });
            self.stop_process(host);
            self.at(self.now + 10, Event::Boot { host });
        }
        self.maybe_crash_inside_apply(host);
    }

    // ---- the provider

    pub fn cloud_executes(&mut self, host: usize, life: u64, id: u64, call: ProviderCall) {
        let launch = matches!(call, ProviderCall::Launch(_));
        if self.rng.chance(self.options.cloud_failed) {
            self.counts.add(match call {
                ProviderCall::Launch(_) => Count::LaunchesFailed,
                ProviderCall::Terminate { .. } => Count::TerminationsFailed,
                _ => Count::CloudCallsFailed,
            });
            let outcome =
                ProviderResult::Failed { reason: "request limit exceeded".into(), final_: false };
            return self.cloud_answers(host, life, id, outcome);
        }
        self.note(12, id, || format!("cloud carries out {call:?}"));
        if self.rng.chance(self.options.cloud_twice) {
            // Deliver the request twice, as if a proxy had repeated it.
            self.counts.add(Count::CloudCallsTwice);
            self.cloud_does(call.clone());
        }
        let terminate = matches!(call, ProviderCall::Terminate { .. });
        let outcome = self.cloud_does(call);
        if self.rng.chance(self.options.cloud_lost) {
            self.counts.add(match (launch, terminate) {
                (true, _) => Count::LaunchRepliesLost,
                (_, true) => Count::TerminationRepliesLost,
                _ => Count::CloudRepliesLost,
            });
            let final_ = self.mutant == Some(Mutant::NoAnswerTakenForFailure);
            let outcome = ProviderResult::Failed { reason: "no answer within 3 s".into(), final_ };
            self.at(
                self.now + 3_000,
                Event::Tell {
                    host,
                    life: Some(life),
                    input: Input::ProviderAnswered { id, outcome },
                },
            );
            return;
        }
        self.cloud_answers(host, life, id, outcome);
    }

    fn cloud_does(&mut self, call: ProviderCall) -> ProviderResult {
        match call {
            ProviderCall::Launch(request) => self.launch(request),
            ProviderCall::Describe { silent } => {
                let ago = if self.rng.chance(self.options.describe_stale) {
                    self.rng.between(1, STALE_MS_MAX)
                } else {
                    0
                };
                if ago > 0 {
                    self.counts.add(Count::DescribesStale);
                }
                let mut seen = match self.mutant {
                    Some(Mutant::UnlistedIsEnded) => self.cloud.describe_unlisted_as_ended(),
                    _ => self.cloud.describe(ago),
                };
                if self.mutant == Some(Mutant::SizeByItsOwnWord) {
                    let machine = |id: &String| &self.machines[self.cloud.instances[id].host];
                    seen.iter_mut()
                        .for_each(|seen| seen.memory = Some(machine(&seen.id).claimed_memory()));
                }
                if self.mutant != Some(Mutant::HangingCountsAsRunning) {
                    let hangs = |seen: &&mut InstanceObservation| {
                        silent.contains(&seen.id) && self.hangs(self.cloud.instances[&seen.id].host)
                    };
                    seen.iter_mut()
                        .filter(hangs)
                        .for_each(|seen| seen.state = InstanceState::Stopped);
                }
                self.add_zones(&mut seen);
                ProviderResult::Described(seen)
            }
            ProviderCall::Disk(call) => self.disk_called(call),
            ProviderCall::Start { id } => self.start_instance(&id),
            ProviderCall::Stop { id } => self.stop_instance(&id),
            // The simulation does not use the public address.
            ProviderCall::CheckLaunch(_) | ProviderCall::CheckAccess => {
                unreachable!("simulated clusters have no launch parameters")
            }
            ProviderCall::Attach { .. } => {
                unreachable!("simulated clusters have no public address")
            }
            ProviderCall::Terminate { id } => {
                self.check_has_no_seat(&id);
                let outcome = self.terminate_instance(&id);
                let launch = self
                    .cloud
                    .by_operation
                    .values()
                    .find(|(made, _)| *made == id)
                    .map(|(_, request)| request.clone());
                // A repetition of the machine's launch has been on its way all the time.
                if let Some(request) = launch
                    && self.options.cloud_forgets
                    && !self.cloud.is_healed
                    && self.rng.chance(500)
                {
                    self.launch(request);
                }
                outcome
            }
        }
    }

    fn cloud_answers(&mut self, host: usize, life: u64, id: u64, outcome: ProviderResult) {
        self.later(
            self.options.cloud_ms,
            Event::Tell { host, life: Some(life), input: Input::ProviderAnswered { id, outcome } },
        );
    }

    fn launch(&mut self, request: LaunchRequest) -> ProviderResult {
        let operation = request.operation;
        let host = self.machines.len();
        if self.cloud.refuses(operation, self.options.capacity) {
            self.counts.add(Count::LaunchesRefused);
            if self.mutant == Some(Mutant::RefusedLaunchCounts) {
                return ProviderResult::Launched {
                    operation,
                    id: format!("i-none-{}", request.ordinal),
                    address: String::new(),
                };
            }
            return ProviderResult::Failed {
                reason: "the account's limit of vCPUs is reached (VcpuLimitExceeded)".into(),
                final_: true,
            };
        }
        match self.cloud.launch(
            &request,
            host,
            self.mutant == Some(Mutant::LaunchWithoutClientToken),
            self.options.cloud_forgets,
        ) {
            Launch::Known { id, address } => {
                self.counts.add(Count::LaunchRepeats);
                ProviderResult::Launched { operation, id, address }
            }
            Launch::New { id, address } => {
                self.counts.add(if self.cloud.late.contains(&id) {
                    Count::LaunchesForgotten
                } else {
                    Count::Launches
                });
                let secret = request
                    .token
                    .splitn(3, '-')
                    .nth(2)
                    .expect("a token has three parts")
                    .to_string();
                let host =
                    self.add_machine(address.clone(), Some(id.clone()), secret, request.seeds);
                self.machines[host].lie = self.rng.chance(self.options.lies).then_some(Lie::Memory);
                self.boot_later(host);
                self.cloud.check_one_each();
                self.workload.check_brakes(&self.cloud);
                ProviderResult::Launched { operation, id, address }
            }
        }
    }

    fn start_instance(&mut self, id: &str) -> ProviderResult {
        let Some(instance) = self.cloud.instances.get(id).filter(|instance| !instance.vanished)
        else {
            return ProviderResult::Failed {
                reason: format!("there is no instance {id}"),
                final_: true,
            };
        };
        let host = instance.host;
        let state = instance.state;
        match state {
            InstanceState::Terminated => {
                return ProviderResult::Failed {
                    reason: format!("{id} is terminated"),
                    final_: true,
                };
            }
            InstanceState::Stopped => {
                self.counts.add(Count::InstancesStarted);
                self.cloud.set(id, InstanceState::Pending);
                self.boot_later(host);
            }
            _ if self.hangs(host) => {
                self.counts.add(Count::InstancesStarted);
                self.stop_process(host);
                self.cloud.set(id, InstanceState::Pending);
                self.boot_later(host);
            }
            _ => {}
        }
        ProviderResult::Done
    }

    fn stop_instance(&mut self, id: &str) -> ProviderResult {
        let Some(instance) = self.cloud.instances.get(id) else {
            return ProviderResult::Failed {
                reason: format!("there is no instance {id}"),
                final_: true,
            };
        };
        let host = instance.host;
        self.crash(host);
        self.tasks_end(host);
        self.cloud.set(id, InstanceState::Stopped);
        ProviderResult::Done
    }

    pub fn terminate_instance(&mut self, id: &str) -> ProviderResult {
        let Some(instance) = self.cloud.instances.get(id) else {
            return ProviderResult::Failed {
                reason: format!("there is no instance {id}"),
                final_: true,
            };
        };
        let host = instance.host;
        if instance.state != InstanceState::Terminated {
            self.counts.add(Count::InstancesTerminated);
            self.check_data_is_given_up(host, "is terminated");
            self.stop_process(host);
            self.machines[host].gone = true;
            self.tasks_end(host);
            self.cloud.set(id, InstanceState::Terminated);
        }
        ProviderResult::Done
    }

    // ---- what the checkers see

    fn watch(&mut self, host: usize) {
        let Some(running) = self.machines[host].running() else { return };
        let applied = running.replica.applied();
        let news = applied != running.watched_applied;
        // All members encode their state at the same log indexes, so that the states can be
        // compared.
        let state = (news && applied % STATE_EVERY == 0).then(|| running.replica.state().encode());
        if news {
            self.see_entries(host);
            self.check_apply_is_whole(host);
        }
        let Some(running) = self.machines[host].running() else { return };
        running.watched_applied = applied;
        let state_now = running.replica.state();
        let fenced = state_now
            .projects()
            .filter_map(|project| state_now.key(project, crate::projects::scripts::FENCED));
        let fenced: Vec<_> = fenced.map(|record| (record.version, record.value.clone())).collect();
        let Some(consensus) = running.replica.consensus() else { return };
        let member = consensus.member();
        let term = consensus.term();
        let commit = consensus.commit_index();
        let leads = consensus.is_leader();
        let membership = news.then(|| consensus.membership());
        self.trace.mix(term << 40 ^ applied << 20 ^ commit);
        assert!(
            applied <= commit,
            "violation: member {} applied {applied} but only {commit} is committed",
            member.0
        );
        if leads {
            self.hears_itself(host);
        }
        if leads && self.mutant == Some(Mutant::VoterRemovedBeforeTransfer) {
            self.end_leaving_machines(host);
        }
        if news {
            self.check_keys(host);
        }
        if leads && self.checkers.leads(member, term, applied) {
            self.counts.add(Count::Elections);
            self.note(13, term, || format!("n{host} (member {}) leads term {term}", member.0));
        }
        for (index, value) in fenced {
            self.checkers.fenced(index, &value);
        }
        if let Some(state) = state {
            self.counts.add(Count::StatesCompared);
            self.checkers.state(member, applied, state);
        }
        if let Some(membership) = membership.filter(|membership| membership.contains(member)) {
            let managers = self.workload.managers_most;
            if self.checkers.membership(
                applied,
                &membership.voters,
                membership.is_joint(),
                managers,
            ) {
                self.check_swap(&membership);
                self.note(17, applied, || {
                    format!(
                        "voters {:?}, learners {:?}, joint {}",
                        membership.voters,
                        membership.learners,
                        membership.is_joint()
                    )
                });
                self.counts.add(if membership.is_joint() {
                    Count::JointChanges
                } else {
                    Count::VoterSets
                });
            }
        }
    }

    /// A mutant: ends machines before their nodes have given up their seats.
    fn end_leaving_machines(&mut self, host: usize) {
        let Some(replica) = self.replica(host) else { return };
        let leaving = |i: &&InstanceRecord| {
            i.desired == InstanceDesired::Terminated && !i.ended() && i.node.is_some()
        };
        let ids: Vec<String> = replica
            .state()
            .instances
            .values()
            .filter(leaving)
            .filter_map(|i| i.id.clone())
            .collect();
        for id in ids {
            self.cloud_does(ProviderCall::Terminate { id });
        }
    }

    /// Reads the newly applied entries from the node's disk and passes them to the checkers.
    /// Entries that the node got only as part of a snapshot are not on its disk and are skipped.
    fn see_entries(&mut self, host: usize) {
        let mut new = Vec::new();
        let machine = &self.machines[host];
        let Some(Process::Running(running)) = &machine.process else { return };
        let replica = &running.replica;
        let from = running.watched_applied;
        let Some(member) = replica.consensus().map(RaftNode::member) else { return };
        let rolls =
            replica.state().services.values().any(|service| service.rollout == Rollout::InProgress);
        for index in from + 1..=replica.applied() {
            let Some(bytes) = machine.disk.entry(index) else { continue };
            let proposal =
                self.checkers.logs.committed(member, index, bytes, rolls, &mut self.counts);
            if self.options.projects {
                self.checkers.replayed.take(index, proposal.as_ref());
            }
            if let Some(proposal) = &proposal {
                self.trace.line(self.now, || {
                    format!(
                        "entry {index} of term {}: {}",
                        proposal.term,
                        cut(format!("{:?}", proposal.command))
                    )
                });
                new.push(proposal.clone());
            }
            self.checkers.machines.committed(index, proposal, &self.cloud);
        }
        self.checkers.logs.level_at(replica.applied(), replica.state().feature_level());
        if self.options.projects {
            self.checkers.replayed.catch_up(replica.applied(), replica.state());
        }
        self.checkers.machines.take_over(replica.state(), replica.applied());
        self.check_times(host, &new);
    }

    pub fn replica(&self, host: usize) -> Option<&Replica> {
        match &self.machines[host].process {
            Some(Process::Running(running)) => Some(&running.replica),
            _ => None,
        }
    }

    pub fn consensus(&self, host: usize) -> Option<&RaftNode> {
        self.replica(host)?.consensus()
    }

    /// The machine whose node considers itself the leader. If several nodes do, returns the machine
    /// with the highest term.
    pub fn leader(&self) -> Option<usize> {
        let term = |host: usize| {
            self.consensus(host).filter(|consensus| consensus.is_leader()).map(RaftNode::term)
        };
        let hosts = (0..self.machines.len())
            .filter(|host| !self.hangs(*host) && !self.old_disks.outcasts.contains(host));
        hosts.filter_map(|host| Some((term(host)?, host))).max().map(|(_, host)| host)
    }

    pub fn leader_state(&self) -> Option<&State> {
        Some(self.replica(self.leader()?)?.state())
    }
}

/// Shortens a text to the length of one line in the trace.
pub fn cut(mut text: String) -> String {
    if let Some((at, _)) = text.char_indices().nth(200) {
        text.truncate(at);
    }
    text
}
