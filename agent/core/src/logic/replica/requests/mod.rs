//! Handles requests: checks the rights of the client, turns a write into a log entry, and answers
//! the client.

mod redirects;
mod writes;

use super::{
    Replica,
    cluster::{join::admission, own_seat::LocalRaft},
    outbox::Outbox,
    proposals::{NOT_YET, ProposeError},
};
use crate::logic::{
    raft::NotProposed,
    state::{BUSY, ClockSetBack, CommandOutcome, State},
};
use disco_model::{
    base::{
        ids::{NodeId, RequestId, RequestTicket, TaskNumber},
        limits::{COMMAND_BYTES_MAX, REQUEST_TIMEOUT_MS, REQUESTS_PENDING_MAX},
    },
    cluster::admin::PublicKey,
    command::{Command, ProjectChange, Proposal},
    projects::{
        key_socket::KeyAccess,
        permissions::{ONLY_READS, Permission, SCALES},
        project::ProjectName,
    },
    query::{Answer, Principal, Query, Request, WriteOp, WriteResult},
    refusal::RefusalReason,
    services::docker::TAKEN_OVER_KEYS,
    topic::CommandTopic,
};
use std::collections::BTreeMap;

/// The writes that wait for their answer, by log index.
#[derive(Default)]
pub(super) struct PendingWrites(BTreeMap<u64, Waiting>);

/// A write in the log whose client waits for the answer.
struct Waiting {
    /// Term of the entry. An entry of another term at the same index is not this write.
    term: u64,
    deadline: u64,
    ticket: RequestTicket,
    /// The text of a new token. The answer must contain it, but the outcome of the command does
    /// not.
    token: Option<String>,
}

impl PendingWrites {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    fn add(&mut self, index: u64, waiting: Waiting) {
        self.0.insert(index, waiting);
    }

    fn take(&mut self, index: u64) -> Option<Waiting> {
        self.0.remove(&index)
    }

    fn forget(&mut self, ticket: RequestTicket) {
        self.0.retain(|_, waiting| waiting.ticket != ticket);
    }

    /// Gives this answer to the writes whose deadline is not after `due_by`.
    fn fail(&mut self, due_by: u64, answer: &Answer, outbox: &mut Outbox) {
        for (_, waiting) in self.0.extract_if(.., |_, waiting| waiting.deadline <= due_by) {
            outbox.reply(waiting.ticket, answer.clone());
        }
    }

    /// Handles a write whose log index was taken by another entry. The write will never be applied
    /// at this index.
    pub(super) fn lost_write(&mut self, index: u64, outbox: &mut Outbox) {
        if let Some(waiting) = self.take(index) {
            outbox.reply(waiting.ticket, lost_leadership());
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.0.values().map(|w| w.deadline).min()
    }
}

impl Replica {
    /// Passes a request to its handler, or refuses it if `principal`, the authenticated caller, may
    /// not make it. The answer is sent under `ticket`, either at once or later.
    pub(super) fn handle_request(
        &mut self,
        ticket: RequestTicket,
        principal: &Principal,
        request: Request,
    ) {
        match (request, principal) {
            (Request::Write { op, .. }, _)
                if *principal != Principal::Admin && writes_taken_over(&op) =>
            {
                let reason = format!(
                    "only an administrator may write keys below {TAKEN_OVER_KEYS}; `disco ca issue \
                     NAME` creates an administrator's login"
                );
                self.outbox.refuse(ticket, "denied", reason)
            }
            (request, Principal::Task(node, task)) => {
                self.handle_task_request(ticket, *node, *task, request)
            }
            (request, Principal::Deploy(project, permissions)) => {
                self.handle_deploy(ticket, project, *permissions, request)
            }
            (
                Request::Read {
                    stale,
                    query: query @ (Query::Status | Query::Events { .. } | Query::Losses(_)),
                },
                Principal::Reader,
            ) => self.handle_read(ticket, stale, query),
            (_, Principal::Reader) => self.outbox.refuse(ticket, "denied", ONLY_READS.into()),
            (Request::ScriptSecret(name), Principal::Script { project, .. }) => {
                self.handle_script_secret(ticket, project, &name)
            }
            (Request::Write { id, op, sender }, Principal::Admin | Principal::Script { .. }) => {
                match may_write(principal, &op, &self.raft, &self.state) {
                    Ok(fence) => self.handle_write(ticket, id, op, sender, fence, None),
                    Err((code, reason)) => self.outbox.refuse(ticket, code, reason),
                }
            }
            (
                Request::Read { query: Query::VersionFiles(..) | Query::Variables(_), .. },
                Principal::Node(_) | Principal::Script { .. },
            ) => self.outbox.refuse(ticket, "denied", "only administrators may do this".into()),
            (
                Request::Read { stale, query },
                Principal::Admin | Principal::Node(_) | Principal::Script { .. },
            ) => self.handle_read(ticket, stale, query),
            (Request::Plan { project, subject: of }, Principal::Admin) => {
                self.handle_plan(ticket, project, of, true, None)
            }
            (Request::Eval { project, expression }, Principal::Admin) => {
                self.handle_eval(ticket, project, expression)
            }
            (Request::Hooks(project), Principal::Admin) => {
                self.handle_hooks(ticket, &project, None)
            }
            (Request::RunHook { project, name, subject }, Principal::Admin) => {
                self.handle_hooks(ticket, &project, Some((name, subject)))
            }
            (Request::Recover { lost }, Principal::Admin) => self.handle_recover(ticket, &lost),
            (Request::Backup { index }, Principal::Admin) => self.handle_backup(ticket, index),
            (Request::Restore { content, nodes }, Principal::Admin) => {
                self.handle_restore(ticket, &content, nodes)
            }
            (Request::TaskSecrets(task), Principal::Admin) => {
                self.handle_task_secrets(ticket, task)
            }
            (Request::SecretMask(project), Principal::Admin) => {
                self.handle_secret_mask(ticket, &project)
            }
            (Request::RegistryLogin { project, host }, Principal::Admin) => {
                self.handle_registry_login(ticket, &project, &host)
            }
            (Request::RepositorySecret(repository), Principal::Admin) => {
                self.handle_copies_secret(ticket, repository)
            }
            (Request::RepositoryAccess(repository), Principal::Admin) => {
                self.handle_copies_access(ticket, repository)
            }
            (Request::ImageSources(digest), Principal::Admin) => {
                self.handle_image_sources(ticket, digest)
            }
            (Request::DeviceImages { device, digest }, Principal::Admin) => {
                self.handle_device_images(ticket, device, digest)
            }
            (Request::Uploads { project, sender }, Principal::Admin) => {
                let images = self.state.upload_images_of(&project);
                let reader = self.state.author_of(sender.as_ref());
                self.outbox.reply(ticket, Answer::Uploads { images, reader })
            }
            (Request::DeviceArchitectures, Principal::Admin) => {
                self.handle_device_architectures(ticket)
            }
            (Request::ProjectFingerprints, Principal::Admin) => {
                self.handle_project_fingerprints(ticket)
            }
            (Request::SpareImages, Principal::Admin) => self.handle_spare_images(ticket),
            (Request::MovedStacks, Principal::Admin) => self.handle_moved_stacks(ticket),
            (Request::ProgramStock, Principal::Admin) => self.handle_program_stock(ticket),
            (Request::DeviceProgram { report, server_program }, Principal::Node(node)) => {
                self.handle_device_program(ticket, *node, &report, &server_program)
            }
            (Request::Join { token, node }, _) => self.handle_join(ticket, &token, node),
            (Request::Readmit { node, public_key, volumes }, _) => {
                self.handle_readmit(ticket, node, &public_key, volumes)
            }
            (Request::Invited { token, node }, _) => self.handle_invited(ticket, &token, node),
            (Request::Fetch { token }, _) => self.handle_fetch(ticket, &token),
            (Request::Report(report), Principal::Node(node)) if *node == report.node => {
                self.handle_report(ticket, report)
            }
            (Request::Report(report), Principal::Node(node)) => {
                self.outbox.refuse(
                    ticket,
                    "denied",
                    format!("node {node} may not report for node {}", report.node),
                );
            }
            (Request::Write { .. }, Principal::Node(node)) => {
                self.outbox.refuse(
                    ticket,
                    "denied",
                    format!(
                        "node {node} is a worker: only administrators and managers may change the \
                         cluster"
                    ),
                );
            }
            _ => self.outbox.refuse(ticket, "denied", "only administrators may do this".into()),
        }
    }

    /// Handles a request that a node makes on behalf of a task. Any worker can send such a request,
    /// so the leader checks in its own state where the task runs and what it may do.
    ///
    /// A task may list the containers if it mounts Docker's socket, and may use its project's
    /// key-value store if its service has the option `keys`.
    fn handle_task_request(
        &mut self,
        ticket: RequestTicket,
        node: NodeId,
        task: TaskNumber,
        request: Request,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        if !self.is_caught_up_leader() {
            return self.ask_again(ticket);
        }

        let task = self.state.tasks.get(&task).filter(|task| task.node == node);
        if let Request::Read { query: Query::Containers, .. } = request {
            return match task
                .and_then(|task| self.state.spec_of(task))
                .is_some_and(|spec| spec.mounts_docker_socket())
            {
                true => {
                    let view = self.containers_view(self.state.is_device(node).then_some(node));
                    self.outbox.reply(ticket, Answer::Read { index: self.applied.index(), view })
                }
                false => self.outbox.refuse(
                    ticket,
                    "denied",
                    "the cluster has no such task with Docker's socket on this node".into(),
                ),
            };
        }

        // Otherwise, a task may use only the key-value store of its own project.
        let Some((task_project, access)) = task.and_then(|task| {
            Some((
                ProjectName::from_full_name(&task.service),
                self.state.spec_of(task)?.key_access()?,
            ))
        }) else {
            return self.outbox.refuse(
                ticket,
                "denied",
                "the cluster has no such task with the option `keys` on this node".into(),
            );
        };
        let reads_task_project = |query: &Query| matches!(query, Query::ProjectKey { project, .. } | Query::ProjectKeys { project, .. } if *project == task_project);
        match request {
            Request::Read { query, .. } if reads_task_project(&query) => {
                self.handle_read(ticket, false, query)
            }
            Request::Write { id, op, .. }
                if op.topic() == CommandTopic::Keys(task_project.clone()) =>
            {
                match access {
                    KeyAccess::Write => self.handle_write(ticket, id, op, None, None, None),
                    KeyAccess::Read => self.outbox.refuse(
                        ticket,
                        "denied",
                        "the service needs `keys: \"write\"` for this".into(),
                    ),
                }
            }
            _ => self.outbox.refuse(
                ticket,
                "denied",
                "a task may use only the keys of its own project".into(),
            ),
        }
    }

    /// Proposes a command on behalf of a client, who is answered when the entry is applied or the
    /// request times out. If the command cannot be proposed, answers at once with the reason.
    ///
    /// `request` lets the state recognize a retry. `sender` is the key of the client's certificate.
    /// `fence` is the only Raft term in which a script's command may take effect. `token` is the
    /// text of a new join token, which belongs in the answer but must not enter the log.
    pub(super) fn propose_for(
        &mut self,
        ticket: RequestTicket,
        request: Option<RequestId>,
        sender: Option<PublicKey>,
        fence: Option<u64>,
        command: Command,
        token: Option<String>,
    ) {
        // To recognize retries, the state remembers its answers to a limited number of clients.
        let has_too_many_clients = request.is_some_and(|id| !self.can_remember_client(id.client));
        if self.pending.writes.len() >= REQUESTS_PENDING_MAX || has_too_many_clients {
            return self.outbox.reply(ticket, Answer::Busy);
        }

        match self.propose_as(sender.as_ref(), request, fence, command) {
            Ok((term, index)) => {
                let deadline = self.now.mono + REQUEST_TIMEOUT_MS;
                self.pending.writes.add(index, Waiting { term, deadline, ticket, token });
            }
            Err(ProposeError::TooLarge(bytes)) => self.outbox.reply(
                ticket,
                RefusalReason::RequestTooLarge { bytes, max: COMMAND_BYTES_MAX }.into(),
            ),
            Err(ProposeError::NoRoom(reason)) => self.outbox.refuse(ticket, "limit", reason),
            Err(ProposeError::TooOld(name)) => self.outbox.refuse(
                ticket,
                "too_old",
                format!(
                    "node {name} runs an older release that does not support this command; upgrade \
                     it first"
                ),
            ),
            // Until the current upgrade is finished, older releases must be able to read the log.
            Err(ProposeError::NotYet) => self.outbox.refuse(ticket, "too_old", NOT_YET.into()),
            Err(ProposeError::Raft(NotProposed::Full)) => self.outbox.reply(ticket, Answer::Busy),
            Err(ProposeError::Raft(NotProposed::NotLeader)) => {
                let answer = self.unavailable();
                self.outbox.reply(ticket, answer);
            }
        }
    }

    /// Applies a committed entry, and answers the client that waits for it.
    pub(super) fn apply(&mut self, index: u64, term: u64, proposal: Proposal) {
        let topic = self
            .state
            .completed_by(&proposal.command)
            .as_ref()
            .unwrap_or(&proposal.command)
            .topic();
        let sets_clock_back = matches!(proposal.command, Command::ClockSetBack(_));
        let is_state_check = proposal.command == Command::StateCheck;
        let devices = super::devices::waking::devices_concerned(&proposal.command, &self.state);
        let stamp_ms = proposal.stamp_ms;
        let from = stamp_ms.max(self.state.stamp_ms);

        let (applied_at, outcome) =
            (self.config.build.apply)(&mut self.state, index, term, proposal);
        if is_state_check {
            self.applied.record_check(index, &self.state);
        }
        self.digest_if_due(index, stamp_ms);

        // Keep this node's clock in step with the timestamps in the log.
        let to = self.state.stamp_ms;
        if to < from && sets_clock_back {
            self.time.clock_mut().set_back(ClockSetBack { from, to }, self.now.mono);
        }
        self.time.clock_mut().applied(index, to, self.now.mono);

        // If a project's declaration was refused, its script runner must learn the reason.
        if let CommandOutcome::Refused { code, why: message, .. } = &outcome
            && let CommandTopic::Declaration(project) = &topic
            && *code != "stale"
        {
            self.declaration_refused(project, message.clone());
        }
        if !matches!(topic, CommandTopic::Keys(_)) {
            self.plan_soon();
            self.tasks.orders_changed();
            if let (Some(devices), Some(leading)) = (devices, &mut self.leading) {
                leading.devices.record_change_of(devices, self.now.mono);
            }
        }

        // Answer the waiting client. If the term differs, another leader's entry has replaced its
        // write.
        let Some(waiting) = self.pending.writes.take(index) else { return };
        if waiting.term != term {
            let answer = lost_leadership();
            return self.outbox.reply(waiting.ticket, answer);
        }
        let written = |result| Answer::Written { index: applied_at, result };
        let answer = match outcome {
            CommandOutcome::Done => written(WriteResult::Done),
            CommandOutcome::Existed(existed) => written(WriteResult::Existed(existed)),
            CommandOutcome::TokenCreated { id } => {
                written(WriteResult::TokenCreated { id, token: waiting.token.unwrap_or_default() })
            }
            CommandOutcome::Joined { node, stamp_ms } => {
                admission(node, stamp_ms, &self.state, &self.raft)
            }
            CommandOutcome::AdminIssued { name, stamp_ms } => {
                written(WriteResult::AdminIssued { name, stamp_ms })
            }
            CommandOutcome::Refused { code: BUSY, .. } => Answer::Busy,
            CommandOutcome::Refused { code, why: message, reason } => {
                Answer::Refused { code, why: message, reason }
            }
        };
        self.outbox.reply(waiting.ticket, answer);
    }

    pub(super) fn fail_all(&mut self, why: &str) {
        let answer =
            Answer::Unavailable { reason: format!("{why}; retrying the same request is safe") };
        self.pending.writes.fail(u64::MAX, &answer, &mut self.outbox);
        self.pending.reads.fail(&answer, &mut self.outbox);
        self.fail_key_distribution(&answer);
    }

    pub(super) fn expire_writes(&mut self) {
        if self.pending.writes.deadline().is_some_and(|by| by <= self.now.mono) {
            let answer = self.unavailable();
            self.pending.writes.fail(self.now.mono, &answer, &mut self.outbox);
        }
    }

    pub(super) fn forget(&mut self, ticket: RequestTicket) {
        self.pending.writes.forget(ticket);
        self.pending.reads.forget(ticket);
    }
}

fn lost_leadership() -> Answer {
    Answer::Unavailable {
        reason:
            "another node became the leader before the request was complete; retrying the same \
              request is safe"
                .into(),
    }
}

/// Checks that the client may perform this write. If a script sent the write, returns the script's
/// term as a fence: the write takes effect only in that term.
///
/// The error contains the code and the message of the refusal.
fn may_write(
    principal: &Principal,
    op: &WriteOp,
    raft: &LocalRaft,
    state: &State,
) -> Result<Option<u64>, (&'static str, String)> {
    let denied = |reason: &str| Err(("denied", reason.to_owned()));
    let Principal::Script { term, project } = principal else {
        return match op.topic() {
            CommandTopic::Keys(_)
            | CommandTopic::Modules(_)
            | CommandTopic::ServiceOperation(_)
            | CommandTopic::NodeCount
            | CommandTopic::Cluster => Ok(None),
            CommandTopic::Service(_) => denied(
                "only cluster.js may change services: declare them there and run `disco apply`",
            ),
            CommandTopic::Declaration(_) | CommandTopic::Leader => {
                denied("only the leader may send this command")
            }
        };
    };

    // A script may write only while this node still leads in the term in which the script ran.
    let leading_term = raft
        .consensus()
        .filter(|consensus| consensus.is_leader())
        .map(|consensus| consensus.term());
    if leading_term != Some(*term) {
        return Err((
            "stale",
            format!(
                "the script ran while this node was the leader in term {term}, but there has been \
                 an election since"
            ),
        ));
    }

    if let Some(permissions) = state.permissions_of(project) {
        // The project was sent with a deploy certificate. Until this version is deployed, its
        // services may still have rights that the certificate does not grant.
        if state.script_of(project).is_some_and(|script| script.applied != script.version) {
            return denied(
                "this script was sent with a deploy certificate and is not the deployed version, \
                 so it may not change anything",
            );
        }
        if op.topic() == CommandTopic::NodeCount && project.is_first() {
            permissions
                .require(Permission::Cluster, || SCALES.into())
                .map_err(|error| ("denied", error.into()))?;
        }
    }

    match op.topic() {
        CommandTopic::Keys(owner)
        | CommandTopic::Service(owner)
        | CommandTopic::ServiceOperation(owner)
            if owner == *project =>
        {
            Ok(Some(*term))
        }
        CommandTopic::Keys(_) | CommandTopic::Service(_) | CommandTopic::ServiceOperation(_) => {
            denied("a script may change only the keys and services of its own project")
        }
        CommandTopic::NodeCount if project.is_first() => Ok(Some(*term)),
        CommandTopic::NodeCount => {
            denied("only the script of the cluster's first project may change the number of nodes")
        }
        CommandTopic::Modules(_)
        | CommandTopic::Cluster
        | CommandTopic::Declaration(_)
        | CommandTopic::Leader => {
            denied("a script may change only keys, services and the number of nodes")
        }
    }
}

/// Whether the write changes a key in which `disco` records how it has taken a stack over from
/// Docker. Only administrators may write these keys, because they name host paths that later
/// applies mount.
fn writes_taken_over(op: &WriteOp) -> bool {
    match op {
        WriteOp::Command(
            Command::KvSet { key, .. }
            | Command::KvDelete(key)
            | Command::Project {
                change: ProjectChange::KvSet { key, .. } | ProjectChange::KvDelete(key),
                ..
            },
        ) => key.starts_with(TAKEN_OVER_KEYS),
        _ => false,
    }
}
