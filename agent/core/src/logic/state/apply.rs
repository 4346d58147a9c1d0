//! Applies the commands of the Raft log to the replicated state. The result depends only on the
//! state and the log entry. A refused command has no effect of its own.
//!
//! All managers must compute the same state, so a new rule stays off until the whole cluster is
//! upgraded. `allows(levels::X)` tests whether the cluster has reached the *feature level* X.

use super::{State, events::bounded};
use crate::logic::levels;
use disco_model::{
    base::{
        ids::{MemberId, NodeId, RequestId},
        limits::{NOTIFY_BYTES_MAX, REFUSAL_TEXT_BYTES_MAX},
    },
    cluster::{
        node::{NodeState, Role, is_address},
        notice::{PostedProblems, is_web_address},
        settings::{Settings, SettingsChange},
        token::TokenRecord,
    },
    command::{Command, Proposal},
    network::table::RANGE_RULE,
    projects::project::ProjectName,
    query::LogPosition,
    refusal::RefusalReason,
    topic::CommandTopic,
};

/// The code of a refusal that is only temporary: the client may send the same request again.
pub(crate) const BUSY: &str = "busy";

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    Done,
    Existed(bool),
    TokenCreated {
        id: String,
    },
    Joined {
        node: NodeId,
        stamp_ms: u64,
    },
    AdminIssued {
        name: String,
        stamp_ms: u64,
    },
    /// Nothing was changed.
    Refused {
        code: &'static str,
        why: String,
        reason: Option<Box<RefusalReason>>,
    },
}

impl CommandOutcome {
    /// Creates a refusal. Truncates the text, because the state remembers answers, and the text may
    /// quote the refused input.
    pub(super) fn refused(code: &'static str, why: String) -> CommandOutcome {
        CommandOutcome::Refused { code, why: bounded(&why, REFUSAL_TEXT_BYTES_MAX), reason: None }
    }

    /// Creates a refusal from a structured reason, whose fields hold names or limits for clients.
    /// The state remembers answers, so if the fields are too large, only the truncated message is
    /// retained.
    pub(super) fn because(reason: RefusalReason) -> CommandOutcome {
        let code = reason.refusal_code();
        let message = bounded(&reason.to_string(), REFUSAL_TEXT_BYTES_MAX);
        let fits = disco_model::base::codec::encoded_len(&reason.coded()) <= REFUSAL_TEXT_BYTES_MAX;
        CommandOutcome::Refused { code, why: message, reason: fits.then(|| Box::new(reason)) }
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Applies the log entry at `index`, which was written by the leader of `term`. Returns the
    /// index at which the command took effect, and its outcome. A client's retry of a request is
    /// not applied again: it gets the index and the outcome of the first try.
    pub fn apply(&mut self, index: u64, term: u64, proposal: Proposal) -> (u64, CommandOutcome) {
        // A large command spans several entries, and takes effect with the last one.
        let Some(command) = self.join_pieces(proposal.command) else {
            return (index, CommandOutcome::Done);
        };
        if let Some(id) = proposal.request
            && let Some(answer) = self.answer_without_running(index, id)
        {
            return answer;
        }

        self.stamp_ms = self.stamp_ms.max(proposal.stamp_ms);
        // A new leader announces itself with this command. Add it to the history of leaders.
        if let Command::Leading(leader) = command {
            self.extend_lineage(LogPosition { term, index }, leader, proposal.stamp_ms);
        }

        // The leader runs the user's script, `cluster.js`. That script's commands carry the term in
        // which it ran (the fence), so that an earlier leader's script cannot change anything.
        let is_from_script = proposal.fence.is_some();
        let outcome = match proposal.fence {
            Some(fence) if fence != term => CommandOutcome::refused(
                "stale",
                format!("the script ran in term {fence}, this is term {term}"),
            ),
            _ => self.run_and_update_derived_data(index, command, proposal.author, is_from_script),
        };

        if let Some(id) = proposal.request {
            self.remember_answer(id, index, &outcome);
        }
        (index, outcome)
    }

    /// Stores the `outcome` of the request `id`, so that a retry gets the same answer.
    fn remember_answer(&mut self, id: RequestId, index: u64, outcome: &CommandOutcome) {
        // In early releases, a new client displaces another one if the table of answers is full.
        let evicts_when_full = !self.allows(levels::ANSWERS_BY_AGE);
        // Newer releases store a refusal as its code and fields, instead of its message.
        let keeps_reasons = self.allows(levels::CODES);
        let stored = self.stored_outcome(outcome);
        self.clients.remember(id, index, &stored, evicts_when_full, keeps_reasons);
    }

    /// Returns the answer to the request `id` at this log `index` if its command must not run,
    /// because it might otherwise run twice. A known retry gets the log index and outcome of its
    /// first try.
    fn answer_without_running(&self, index: u64, id: RequestId) -> Option<(u64, CommandOutcome)> {
        if let Some(first_answer) = self.clients.answer(id) {
            return Some(first_answer);
        }
        // The request may be a retry whose answer is no longer stored.
        if self.clients.may_be_forgotten(id) {
            let message =
                format!("request {} of this client is older than those remembered", id.sequence);
            return Some((index, CommandOutcome::refused("stale", message)));
        }
        // If the answer could not be stored, a later retry would run the command again.
        if self.allows(levels::ANSWERS_BY_AGE) && !self.clients.has_room_for(id.client) {
            let message = "too many clients wrote within the last minute; try again";
            return Some((index, CommandOutcome::refused(BUSY, message.into())));
        }
        None
    }

    /// Runs the command at this log `index`, and then updates the records that follow from the rest
    /// of the state: volume mirrors, IP addresses, and the secrets that are no longer needed.
    ///
    /// `author` is the administrator who sent the command, if any. `is_from_script` says that it
    /// comes from a callback in a project's configuration script, cluster.js.
    fn run_and_update_derived_data(
        &mut self,
        index: u64,
        command: Command,
        author: Option<String>,
        is_from_script: bool,
    ) -> CommandOutcome {
        // Inspect the command now, because running it consumes it.
        let may_free_secrets = matches!(command.topic(), CommandTopic::Declaration(_))
            || matches!(
                command,
                Command::RolloutEnded { .. } | Command::Volume(_) | Command::Batch(_)
            );
        let is_frequent = matches!(command.topic(), CommandTopic::Keys(_))
            || matches!(
                command,
                Command::TaskPlace { .. }
                    | Command::TaskSeen { .. }
                    | Command::TaskStop(_)
                    | Command::StateCheck
            );
        let scaled_by_script = match &command {
            Command::ServiceScale { name, .. } if is_from_script => Some(name.clone()),
            _ => None,
        };

        // Run the command, and name `author` in the events that it adds.
        let outcome = self.carry_out_for(author, index, command);
        // Scaling by a script counts as autoscaling, not as a user's change, so record who did it.
        if let (Some(name), CommandOutcome::Done) = (scaled_by_script, &outcome) {
            self.note_scaled_by_script(&name);
        }

        // The commands for tasks, the key-value store and consistency checks arrive all the time.
        // Do not spend time on recomputing the derived records after each of them.
        if !is_frequent {
            if !matches!(outcome, CommandOutcome::Refused { .. }) {
                self.update_mirrors();
                self.update_addresses();
                self.update_folder_uses();
            }
            // Delete the temporary secrets of each `disco run` whose one-off service is gone.
            self.drop_secrets_of_ended_runs();
        }
        // Delete the other secrets that no Compose file, service or volume needs any more.
        if may_free_secrets && outcome == CommandOutcome::Done {
            self.delete_obsolete_secrets();
        }
        outcome
    }

    /// Passes a command to the function that applies it. `index` is the log index of its entry.
    /// Unlike `apply`, this does not detect retries, and does not update derived data such as
    /// addresses.
    pub(super) fn carry_out(&mut self, index: u64, command: Command) -> CommandOutcome {
        self.feature_level_in_use = self.feature_level_in_use.max(command.feature_level());

        let first_project = &ProjectName::FIRST;
        match command {
            Command::Batch(commands) => match self.state_after_batch(index, commands) {
                Ok(changed) => {
                    *self = *changed;
                    CommandOutcome::Done
                }
                Err(refused) => refused,
            },
            Command::Scale(nodes) => self.scale(nodes, None),
            Command::ScaleToReplace { nodes, node } => self.scale(nodes, Some(node)),
            Command::Load(change) => self.follow_load(change),
            Command::Configure(change) => self.configure(&change),
            Command::KvSet { key, value } => self.kv_set(first_project, index, key, value),
            Command::KvDelete(key) => self.kv_delete(first_project, &key),
            Command::TokenCreate {
                id,
                hash,
                role,
                ttl_ms,
                uses,
                labels,
                key,
                opens_device_port,
            } => {
                let stamp = self.stamp_ms;
                let record = TokenRecord {
                    id,
                    hash,
                    role,
                    created_ms: stamp,
                    expires_ms: stamp,
                    uses_left: uses,
                    labels,
                    key,
                    is_for_one: (role == Role::Device && uses == 1).then_some(true),
                    opens_device_port,
                };
                self.token_create(record, ttl_ms)
            }
            Command::TokenRevoke(id) => match self.tokens.remove(&id) {
                Some(_) => CommandOutcome::Done,
                None => CommandOutcome::because(RefusalReason::NoToken { token: id }),
            },
            Command::NodeRemove(id) => self.node_remove(id),
            Command::InstanceSet { id, desired } => self.instance_set(&id, desired),
            Command::Destroy => self.destroy(),
            Command::Join { credential, node } => self.join(&credential, *node),
            Command::NodeUpdate { node, address, cpus, memory, feature_level } => {
                self.node_update(node, address, cpus, memory, feature_level)
            }
            Command::NodeDescribe { node, name, labels } => {
                self.set_node_name_and_labels(node, &name, &labels)
            }
            Command::NodeState { node, state, reason } => self.node_state(node, state, &reason),
            Command::MemberAssign(node) => self.member_assign(node),
            Command::MemberClear(node) => self.member_clear(node),
            Command::Launch { ordinal, parameters } => self.launch(index, ordinal, parameters),
            Command::InstanceSeen { operation, id, address, state, problem } => {
                self.instance_seen(operation, id, address, state, &problem)
            }
            Command::Leading(node) => self.leading(node),
            Command::NodePrefer { node, role } => self.node_prefer(node, role),
            Command::NodeSet { node, name, labels } => self.node_set(node, name, labels),
            Command::MinNodes { below, live } => self.min_nodes(below, live),
            Command::Fleet(change) => self.change_fleet(change),
            Command::DeviceReturn { node, volumes } => self.device_return(node, volumes),
            Command::DeviceTurn { node, change } => self.change_turn(node, change),
            Command::DeviceInherit { from, to } => self.inherit_device(&from, to),
            Command::DevicePort { node, is_used } => self.record_device_port(node, is_used),
            Command::CaIntroduce(ca) => self.begin_ca_rotation(ca),
            Command::CaAdvance { from, force } => self.advance_ca_rotation(from, force),
            Command::NodeCertificateStatus { node, certificate_status } => {
                self.node_certificate_status(node, certificate_status)
            }
            Command::ModulesPut(files) => {
                self.store_version_from_files(first_project, index, files)
            }
            Command::ModulesRollback => self.roll_back_for_user(first_project, index, None, None),
            Command::Declare { version, declaration } => {
                self.declare(first_project, index, version, *declaration)
            }
            Command::ScriptError(error) => self.store_script_error(first_project, &error),
            Command::ScriptLed(term) => self.record_leader_hook_done(first_project, term),
            Command::ServiceSet { name, spec } => {
                self.service_set_by_script(first_project, name, *spec)
            }
            Command::ServiceScale { name, replicas } => self.service_scale(&name, replicas),
            Command::ServiceRestart(name) => self.service_restart(&name),
            Command::ServiceRestartOn { name, node } => self.service_restart_on(&name, node),
            Command::ServiceRollback(name) => self.service_rollback_on_request(&name),
            Command::ServiceRemove(name) => self.service_remove(&name),
            Command::ServiceDue { service, due_ms, next_ms, node } => {
                self.service_due(&service, due_ms, next_ms, node)
            }
            Command::ServiceRun(service) => self.service_run(index, &service),
            Command::ServiceImage { service, image } => self.service_image(&service, image),
            Command::ServiceRerun(service) => {
                self.begin_failover_restart(&service);
                self.begin_rerun(&service)
            }
            Command::ServiceMigrate(service) => self.begin_migration(&service),
            Command::RolloutEnded { service, version, roll } => {
                self.record_rollout(&service, version, roll)
            }
            Command::NodeDrain { node, drain } => self.node_drain(node, drain),
            Command::TaskPlace { service, version, node } => {
                self.task_place(service, version, node)
            }
            Command::TaskStop(number) => self.task_stop(number),
            Command::TaskForget(number) => self.task_forget(number),
            Command::TaskSeen { node, tasks } => self.record_task_reports(node, tasks),
            Command::FeatureLevelRaise(level) => self.finish_upgrade(level),
            Command::Volume(change) => self.change_volume(change),
            Command::Certificate(change) => self.change_certificate(change),
            Command::DnsName { name, is_set } => self.dns_names_change(name, is_set),
            Command::ImageSet { name, digest, bytes, architectures } => {
                self.image_set(name, digest, bytes, architectures)
            }
            Command::BuildStart(order) => self.start_build(index, &order),
            Command::NodePortInUse { node, found: conflict } => {
                self.record_port_in_use(node, conflict)
            }
            Command::NodeRoom { node, step } => self.free_disk_space(node, step),
            Command::NodeMemoryKills { node, kills } => self.node_memory_kills(node, &kills),
            Command::ServiceStopFirst { service, version } => {
                self.service_stop_first(&service, version)
            }
            Command::ServiceLateUpdate { service, version, step } => {
                self.advance_late_update(&service, version, step)
            }
            Command::NodeOffer { node, offer } => self.node_offer(node, offer),
            Command::NodeHostname { node, name } => self.change_host(node, |host| host.name = name),
            Command::NodeShutdown { node, boot } => self.record_shutdown(node, boot),
            Command::NodeBoot { node, boot } => self.record_boot(node, boot),
            Command::NodePaths { node, paths } => self.paths_seen(node, paths),
            Command::FolderSizes { path, sizes } => self.folder_measured(&path, &sizes),
            Command::PathAbandon { node, path } => {
                self.change_host(node, |host| host.forget(&path))
            }
            Command::NodeArchitecture { node, architecture } => {
                self.node_architecture(node, architecture)
            }
            Command::NodeDocker { node, docker } => self.node_docker(node, docker),
            Command::ImageRemove(name) => self.image_remove(&name),
            Command::StateCheck => CommandOutcome::Done,
            Command::DeviceRelease { programs, within_s, returns } => {
                self.record_device_release(index, programs, within_s, returns)
            }
            Command::DeviceProgram { node, program } => self.record_device_program(node, program),
            Command::NodeVisitors { node, trouble } => self.record_ingress_problem(node, trouble),
            Command::NodeDiffered { node, had_writes } => self.record_divergence(node, had_writes),
            Command::Piece { .. } => {
                CommandOutcome::refused("invalid", "the pieces make no command".into())
            }
            Command::Noticed(problems) => self.notice(problems),
            Command::Project { project, change } => self.change_project(index, &project, change),
            Command::InstanceEnd { operation, why: cause } => self.instance_end(operation, cause),
            Command::AdminIssue { name, key, by, scope } => {
                self.record_admin_certificate(&name, key, &by, scope)
            }
            Command::AdminRevoke { name, last } => self.revoke_admin(&name, last),
            Command::ClockSetBack(to) => self.clock_set_back(to),
            Command::ClientsForget(up_to) => {
                self.clients.forget(up_to);
                CommandOutcome::Done
            }
        }
    }

    /// Applies the commands of a batch to a copy of the state, so that they take effect together or
    /// not at all. Returns the changed copy, or the first refusal.
    pub(in crate::logic) fn state_after_batch(
        &self,
        index: u64,
        commands: Vec<Command>,
    ) -> Result<Box<State>, CommandOutcome> {
        let mut state = Box::new(self.clone());
        for command in commands {
            if let refused @ CommandOutcome::Refused { .. } = state.carry_out(index, command) {
                return Err(refused);
            }
            state.update_mirrors();
        }
        Ok(state)
    }

    /// Finishes an upgrade by raising the cluster's feature level to `new_level`, after which older
    /// releases can no longer run in the cluster. Also converts the records that they wrote.
    fn finish_upgrade(&mut self, new_level: u32) -> CommandOutcome {
        if new_level > self.feature_level() {
            self.raise_feature_level(new_level);
            self.event(
                "cluster.upgraded",
                "",
                "programs of before the upgrade can no longer be used",
            );
        }
        CommandOutcome::Done
    }

    /// Sets the desired number of nodes.
    ///
    /// To replace a node, a user first adds a node and then removes the old one. `replaced_node`
    /// names the old one, so that the new machine can be launched in the same availability zone.
    ///
    /// Refuses a number outside the limits or the autoscaling range. Also refuses to go below the
    /// number of machines that hold data.
    fn scale(&mut self, nodes: u32, replaced_node: Option<NodeId>) -> CommandOutcome {
        let supported_nodes = self.capacity().nodes;
        if nodes == 0 || nodes as usize > supported_nodes {
            return CommandOutcome::refused(
                "invalid",
                format!(
                    "a cluster keeps 1 to {supported_nodes} nodes, not {nodes}; `disco destroy` ends it"
                ),
            );
        }
        if nodes > self.settings.max_nodes {
            return CommandOutcome::because(RefusalReason::AboveMaxNodes {
                nodes,
                max: self.settings.max_nodes,
            });
        }
        let autoscaling_range = self.settings.nodes;
        if let Some(range) = autoscaling_range
            && !(range.min..=range.max).contains(&nodes)
        {
            let message = format!(
                "the cluster follows the load with {} to {} nodes; change `nodes` in cluster.js",
                range.min, range.max
            );
            return CommandOutcome::refused("invalid", message);
        }

        let machines_with_data: Vec<String> = self.machines_with_data().collect();
        if nodes < self.desired_nodes && machines_with_data.len() > nodes as usize {
            let message = format!(
                "{} machines have volumes, and end only after `disco node drain NODE --volumes` \
                 has moved them: {}",
                machines_with_data.len(),
                machines_with_data.join("; ")
            );
            return CommandOutcome::refused("has_volumes", message);
        }

        // After a cluster restore, each service waits until a certain number of nodes is ready.
        // Lower that number to at most `nodes`, or the service would wait forever.
        self.cap_awaited_nodes(nodes);
        self.replaced_node = replaced_node;
        if nodes != self.desired_nodes {
            self.desired_nodes = nodes;
            self.event("cluster.scaled", "", &format!("keeps {nodes} nodes"));
        }
        CommandOutcome::Done
    }

    fn configure(&mut self, change: &SettingsChange) -> CommandOutcome {
        match self.with_settings(change) {
            Ok(mut settings) => {
                self.store_options(change, &mut settings);
                self.set_settings(settings);
                if let Some(launch) = &change.launch {
                    self.launch = launch.clone();
                }
                CommandOutcome::Done
            }
            Err(reason) => CommandOutcome::refused("invalid", reason),
        }
    }

    /// Returns the settings that result from applying these changes.
    ///
    /// # Errors
    /// A value is outside its allowed range.
    pub(in crate::logic) fn with_settings(
        &self,
        change: &SettingsChange,
    ) -> Result<Settings, String> {
        let mut settings = self.settings_without(&change.deleted);
        self.change_node_settings(&mut settings, change)?;
        self.change_network_settings(&mut settings, change)?;
        self.change_notification_urls(&mut settings, change)?;
        Ok(settings)
    }

    /// Validates and applies the part of `change` about the number of nodes and their replacement.
    fn change_node_settings(
        &self,
        settings: &mut Settings,
        change: &SettingsChange,
    ) -> Result<(), String> {
        let supported_nodes = self.capacity().nodes;
        if let Some(managers) = change.managers {
            if ![1, 3, 5, 7].contains(&managers) {
                return Err(format!("managers is 1, 3, 5 or 7, not {managers}"));
            }
            settings.managers = managers;
        }
        if let Some(max) = change.max_nodes {
            if max == 0 || max as usize > supported_nodes {
                return Err(format!("max_nodes is 1 to {supported_nodes}, not {max}"));
            }
            settings.max_nodes = max;
        }
        if let Some(min) = change.min_nodes {
            if min as usize > supported_nodes {
                return Err(format!("min_nodes is at most {supported_nodes}, not {min}"));
            }
            settings.min_nodes = min;
        }
        if let Some(autoscaling_range) = change.nodes {
            // An inner `None` turns autoscaling off.
            settings.nodes = autoscaling_range.0;
        }
        State::check_node_range(settings)?;

        settings.max_launches_per_hour =
            change.max_launches_per_hour.unwrap_or(settings.max_launches_per_hour);
        // `below_min` says what happens to services while fewer than `min_nodes` nodes are alive.
        settings.below_min = change.below_min.unwrap_or(settings.below_min);
        if let Some(ms) = change.replace_after_ms {
            settings.replace_after_ms = (ms != 0).then_some(ms);
        }
        settings.device_absence_ms = change.device_absence_ms.or(settings.device_absence_ms);
        Ok(())
    }

    /// Validates and applies the part of `change` about certificates, addresses and DNS.
    fn change_network_settings(
        &self,
        settings: &mut Settings,
        change: &SettingsChange,
    ) -> Result<(), String> {
        // The option `certificates` names the authority that issues TLS certificates.
        if let Some(authority) = &change.certificates {
            authority.check()?;
            settings.certificates = Some(authority.clone());
        }

        // The containers' address range is given by its first address. `is_range` checks that this
        // address begins a block of private addresses.
        if change.network_range.is_some_and(|range| !range.is_range()) {
            return Err(RANGE_RULE.into());
        }
        // A new range of addresses for containers must not contain a node's own address. The
        // current range is not checked again.
        if let Some(range) = change.network_range
            && Some(range) != settings.network_range
            && let Some(node) = self.nodes_in(range).next()
        {
            return Err(format!(
                "`network_range` contains node {} at {}: choose a range that your machines do not \
                 use",
                node.name, node.address
            ));
        }
        settings.network_range = change.network_range.or(settings.network_range);

        if let Some(proxies) = &change.trusted_proxies {
            settings.trusted_proxies.clone_from(&proxies.0);
        }
        if let Some(seeds) = &change.seeds {
            // The option `seeds` says where to look for the managers: `at` is an address, a DNS
            // name or a URL. An empty `at` removes the option.
            settings.seeds = Some(seeds.clone()).filter(|seeds| !seeds.at.is_empty());
        }
        settings.dns = change.dns.or(settings.dns);
        Ok(())
    }

    /// Validates and applies changes to the URLs that the cluster calls: `notify` and `heartbeat`.
    fn change_notification_urls(
        &self,
        settings: &mut Settings,
        change: &SettingsChange,
    ) -> Result<(), String> {
        for (option, url, setting) in [
            ("notify", &change.notify, &mut settings.notify),
            ("heartbeat", &change.heartbeat, &mut settings.heartbeat),
        ] {
            let Some(url) = url else { continue };
            if !url.is_empty() && !is_web_address(url) {
                return Err(format!(
                    "{option} is a URL like \"https://example.org/…\", of at most \
                     {NOTIFY_BYTES_MAX} bytes"
                ));
            }

            // An empty URL removes the setting. A drill is a throwaway copy of a cluster for
            // testing its backups. It gets no URLs, because it could otherwise send notifications
            // and heartbeats in the name of the real cluster.
            *setting = if url.is_empty() || self.is_drill() { None } else { Some(url.clone()) };
        }
        Ok(())
    }

    pub(super) fn set_settings(&mut self, new: Settings) {
        if self.settings.notify != new.notify {
            self.noticed = None;
        }
        self.forget_failed_orders_if_authority_changes(new.certificates.as_ref());
        self.settings = new;
        if !self.sets_dns() {
            // The cluster no longer manages the DNS records, so it forgets them and leaves them to
            // the administrators.
            self.dns_names = None;
        }
    }

    fn notice(&mut self, problems: PostedProblems) -> CommandOutcome {
        // The `notify` URL may have been removed while the notice was under way.
        if self.settings.notify.is_some() {
            self.noticed = Some(problems);
        }
        CommandOutcome::Done
    }

    fn destroy(&mut self) -> CommandOutcome {
        if !self.destroying {
            self.destroying = true;
            self.event("cluster.destroyed", "", "no more launches or repairs");
        }
        CommandOutcome::Done
    }

    /// Updates a node's record with what the node reports about itself. `feature_level` is the
    /// highest one that the node's Disco release supports.
    fn node_update(
        &mut self,
        id: NodeId,
        address: String,
        cpus: u32,
        memory: u64,
        feature_level: u32,
    ) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        if !is_address(&address) {
            return CommandOutcome::refused(
                "invalid",
                "a node's address is host:port in plain letters".into(),
            );
        }
        node.address = address;
        node.cpus = cpus;
        node.memory = memory;
        node.feature_level = feature_level;
        CommandOutcome::Done
    }

    /// Changes a node's state, and adds an event with the `reason`. Then updates what depends on
    /// which nodes are available, such as volume failovers and the health of services.
    fn node_state(&mut self, id: NodeId, state: NodeState, reason: &str) -> CommandOutcome {
        let stamp = self.stamp_ms;
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        // An administrator may have begun or ended a drain since this change was proposed. So for a
        // live node, `node.drained` decides between `Ready` and `Draining`.
        let state = match state {
            NodeState::Ready | NodeState::Draining if node.drained => NodeState::Draining,
            NodeState::Ready | NodeState::Draining => NodeState::Ready,
            NodeState::Joining | NodeState::Lost => state,
        };
        let previous = node.state;
        if previous == state {
            return CommandOutcome::Done;
        }
        node.state = state;
        let previous_since_ms = std::mem::replace(&mut node.since_ms, stamp);
        // This text is stored for every state, but only matters while the node is lost.
        node.lost_reason = super::events::bounded(reason, 256);
        let name = node.name.clone();
        if previous == NodeState::Lost && self.is_device(id) {
            self.add_absence_to_volumes(id, previous_since_ms);
        }
        // Record whether the node is now among the lost nodes.
        if !self.is_device(id) {
            self.record_absence(id);
        }
        match (previous, state) {
            (NodeState::Joining, NodeState::Ready) => self.event("node.joined", &name, reason),
            (_, NodeState::Ready) => self.event("node.back", &name, reason),
            (_, NodeState::Lost) => self.event("node.lost", &name, reason),
            (_, NodeState::Draining) => self.event("node.draining", &name, reason),
            (_, NodeState::Joining) => {}
        }
        self.react_to_changed_availability();
        CommandOutcome::Done
    }

    /// Updates what depends on which nodes are available, after a node has changed its state.
    fn react_to_changed_availability(&mut self) {
        // If a node is back, cancel the restores of its volumes on other nodes.
        self.cancel_obsolete_loss_recoveries();
        // An update may be waiting for a volume's backup. End the wait if that backup will not
        // come.
        self.check_update_backups();
        // After a cluster restore, services wait until enough nodes are ready. End that wait if
        // there are enough now, without lowering the required number.
        self.cap_awaited_nodes(u32::MAX);
        self.update_service_health();
    }

    /// Begins or ends the drain of a node, during which its tasks move to other nodes.
    pub(super) fn node_drain(&mut self, id: NodeId, drain: bool) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        node.drained = drain;

        // This command overrides a drain that autoscaling has begun. Forget that drain, so that
        // autoscaling neither terminates the machine nor ends the drain.
        self.retiring.take_if(|retiring| *retiring == id);
        match (node.state, drain) {
            (NodeState::Ready, true) => {
                let volume_note = if self.volumes_on(id).next().is_some() {
                    "; those with volumes stay"
                } else {
                    ""
                };
                self.node_state(
                    id,
                    NodeState::Draining,
                    &format!("its tasks move to other nodes{volume_note}"),
                )
            }
            (NodeState::Draining, false) => {
                self.node_state(id, NodeState::Ready, "takes tasks again")
            }
            // If the node is absent, the change takes effect when it returns.
            _ => CommandOutcome::Done,
        }
    }

    /// Records that an administrator wants this node to be a manager or a worker. The leader
    /// changes the Raft group later, once another node can swap roles with this one.
    fn node_prefer(&mut self, id: NodeId, role: Role) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        if let Err(reason) = node.check_role_change(role) {
            return CommandOutcome::refused("invalid", reason);
        }
        // A node that joined with a worker's token cannot become a manager by itself, but an
        // administrator may promote it.
        if role == Role::Manager {
            node.admitted_role = Role::Manager;
        }
        if node.preference.replace(role) != Some(role) {
            let name = node.name.clone();
            self.event("node.preferred", &name, &format!("is to be a {}", role.as_str()));
        }
        CommandOutcome::Done
    }

    /// Records that the number of nodes that are `alive` has fallen below the option `min_nodes`,
    /// or has reached it again. The option `below_min` says what happens to services meanwhile.
    fn min_nodes(&mut self, is_below: bool, alive: u32) -> CommandOutcome {
        if std::mem::replace(&mut self.has_too_few_nodes, is_below) == is_below {
            return CommandOutcome::Done;
        }
        let min = self.settings.min_nodes;
        let policy = self.settings.below_min.as_str();
        let (name, text, legacy_text) = match is_below {
            true => (
                "cluster.below_min",
                format!("{alive} nodes are alive, but min_nodes is {min}; below_min: {policy}"),
                format!("{alive} of {min} nodes live; services: {policy}"),
            ),
            false => (
                "cluster.at_min",
                format!("{alive} nodes are alive, and min_nodes is {min}: services run again"),
                format!("{alive} nodes live, {min} are the minimum"),
            ),
        };
        // All managers must store the same event, so `reworded` picks the older releases' text
        // until the whole cluster is upgraded.
        self.event(name, "", &self.reworded(text, legacy_text));
        CommandOutcome::Done
    }

    /// Gives a node a new Raft member id (a seat), with which the leader then adds it to the group.
    /// Ids are never reused.
    fn member_assign(&mut self, id: NodeId) -> CommandOutcome {
        let next = self.next_member;
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        // A node keeps its seat until the seat is cleared. If it got a second one now, the state
        // would lose the record of a seat that may still be in use.
        if node.member.is_some() {
            return CommandOutcome::refused("taken", format!("node {id} has a seat already"));
        }
        node.member = Some(MemberId(next));
        self.next_member += 1;
        CommandOutcome::Done
    }

    fn member_clear(&mut self, id: NodeId) -> CommandOutcome {
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        node.member = None;
        node.has_joined_raft = false;
        CommandOutcome::Done
    }

    fn leading(&mut self, id: NodeId) -> CommandOutcome {
        let Some(node) = self.nodes.get(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        let name = node.name.clone();
        self.event("leader", &name, "leads now");
        CommandOutcome::Done
    }
}
