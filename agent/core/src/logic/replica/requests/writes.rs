//! Turns a client's authorized write request into a command for the Raft log.

use crate::logic::{
    levels, plan,
    replica::{
        Replica,
        batches::{batch_of, dry_run},
        projects::secret_encryption::{seal_run, seal_secret, seal_secrets, seal_version},
    },
    token,
};
use disco_model::{
    base::ids::{NodeId, RequestId, RequestTicket},
    cluster::{admin::PublicKey, node::Role},
    command::{Command, ProjectChange},
    projects::{
        permissions::Permissions, project::ProjectName, secret::SecretName, version::ProjectVersion,
    },
    query::{Answer, WriteOp, WriteResult},
    refusal::RefusalReason,
    volumes::volume::VolumeChange,
};

const ONLY_MANAGER: &str = "it is the only manager, and no other node can become one; to delete \
                            the whole cluster, run `disco destroy`";

/// Why a write request cannot become a command.
enum WriteError {
    /// The client should retry later.
    Busy,
    /// The client should repeat its request to this node.
    AskAgain,
    /// No node has this name or id.
    NoNode(String),
    Refused {
        code: &'static str,
        reason: String,
    },
    /// A write in a batch was refused with this answer.
    InBatch(Box<Answer>),
}

impl WriteError {
    fn invalid(reason: String) -> WriteError {
        WriteError::Refused { code: "invalid", reason }
    }
}

/// The command for a write request.
struct PreparedWrite {
    command: Command,
    /// The text of a new join token, which belongs in the answer but must not enter the log.
    token: Option<String>,
}

impl Replica {
    /// Turns an already authorized write request into a log command, and proposes it. The client
    /// gets its answer when the entry is applied. A node that does not lead redirects the client.
    ///
    /// `sender` is the key of the client's certificate, which identifies the author of events.
    /// `fence` is set for a script's write, and is the only Raft term in which the write may take
    /// effect. `permissions` are those of the client's deploy certificate, if it has one.
    pub(in crate::logic::replica) fn handle_write(
        &mut self,
        ticket: RequestTicket,
        id: RequestId,
        op: WriteOp,
        sender: Option<PublicKey>,
        fence: Option<u64>,
        permissions: Option<Permissions>,
    ) {
        if self.leading.is_none() {
            let answer = self.redirect();
            return self.outbox.reply(ticket, answer);
        }
        // A new leader must apply all earlier entries before it may rely on its state.
        if Self::depends_on_state(&op) && !self.is_caught_up_leader() {
            return self.ask_again(ticket);
        }

        let prepared = match op {
            WriteOp::DryRun(writes) => return self.handle_dry_run(ticket, writes),
            WriteOp::CaRotate(keys) => return self.handle_ca_rotate(ticket, id, sender, *keys),
            op => self.prepare_write(id, op),
        };
        let PreparedWrite { mut command, token } = match prepared {
            Ok(prepared) => prepared,
            Err(error) => return self.reject_write(ticket, error),
        };
        self.clear_newer_service_options(&mut command);
        if let Some(reason) = self.bypass_in_set_service(&command) {
            return self.reject_write(ticket, WriteError::invalid(reason));
        }

        // The user may have moved a service's host folder while the service was stopped. Have the
        // nodes check their folders again while the client retries.
        if self.state.may_start_service_with_bind_mount(&command)
            && let Some(leading) = &mut self.leading
            && !leading.observed.host_paths.try_refresh(&self.state, self.now.mono)
        {
            self.plan_soon();
            return self.outbox.reply(ticket, Answer::Busy);
        }

        if let Some(permissions) = permissions {
            let Some(restricted) = restrict_to_permissions(command, permissions) else {
                let reason = "only administrators may do this".into();
                return self.outbox.refuse(ticket, "denied", reason);
            };
            command = restricted;
        }

        // The leader must hand over leadership before its own node is removed.
        let leader_removal = Command::NodeRemove(self.config.node);
        match command {
            Command::Batch(batch) if batch.contains(&leader_removal) => {
                self.hand_over_before_removal(ticket, batch)
            }
            single if single == leader_removal => {
                self.hand_over_before_removal(ticket, vec![single])
            }
            _ => self.propose_for(ticket, Some(id), sender, fence, command, token),
        }
    }

    /// Tells the client why its write request has not become a command.
    fn reject_write(&mut self, ticket: RequestTicket, error: WriteError) {
        match error {
            WriteError::Busy => self.outbox.reply(ticket, Answer::Busy),
            WriteError::AskAgain => self.ask_again(ticket),
            WriteError::NoNode(node) => {
                self.outbox.reply(ticket, RefusalReason::NoNode { node }.into())
            }
            WriteError::Refused { code, reason } => self.outbox.refuse(ticket, code, reason),
            WriteError::InBatch(answer) => self.outbox.reply(ticket, *answer),
        }
    }

    /// Builds the log command for the write request `id`. Resolves node names, and encrypts
    /// ("seals") secrets with the cluster's keyring.
    fn prepare_write(&self, id: RequestId, op: WriteOp) -> Result<PreparedWrite, WriteError> {
        let keyring = || self.config.keyring.as_ref().ok_or(WriteError::Busy);
        let mut token = None;
        let command = match op {
            WriteOp::Command(command) => self.prepare_client_command(command)?,
            WriteOp::TokenCreate { role, ttl_ms, uses, labels, opens_device_port } => {
                // Create a join token for an administrator. A retry of the request gets the same
                // one.
                let new_token = token::person_token(keyring()?, &self.state.ca, id);
                token = Some(new_token.text);
                // Below this feature level, the command has the token's hash instead of its key.
                let (hash, key) = if self.state.allows(levels::TOKEN_KEYS) {
                    (Vec::new(), Some(new_token.key))
                } else {
                    (new_token.hash, None)
                };
                // Older builds cannot restrict a token's labels. So until the upgrade is finished,
                // an empty list of labels means no restriction.
                let labels = labels
                    .filter(|labels| !labels.is_empty() || self.state.allows(levels::TOKEN_LIMITS));
                Command::TokenCreate {
                    id: new_token.id,
                    hash,
                    role,
                    ttl_ms,
                    uses,
                    labels,
                    key,
                    opens_device_port: opens_device_port.then_some(true),
                }
            }
            WriteOp::Batch(writes) => {
                Command::Batch(batch_of(&self.state, writes).map_err(WriteError::InBatch)?)
            }
            WriteOp::NodeRemove(node) => Command::NodeRemove(self.resolve_node_name(node)?),
            WriteOp::NodeDrain { node, drain } => {
                Command::NodeDrain { node: self.resolve_node_name(node)?, drain }
            }
            // `disco node promote` or `demote`. Refuse it if the voters cannot change that way, for
            // example because no other node could swap roles with this one.
            WriteOp::NodePrefer { node, role } => {
                let node = self.resolve_node_name(node)?;
                let checked =
                    self.with_plan_input(|input| plan::can_change_role(input, node, role));
                if let Some(Err(reason)) = checked {
                    return Err(WriteError::Refused { code: "no_partner", reason });
                }
                Command::NodePrefer { node, role }
            }
            WriteOp::SecretSet { project, name, value } => {
                seal_secret(keyring()?, SecretName { project, name }, &value)
                    .map_err(WriteError::invalid)?
            }
            WriteOp::SecretsSet { project, values, skips_migrations } => {
                // Until an upgrade is finished, no secret waits for a migration anyway.
                let skips = skips_migrations && self.state.allows(levels::SECRET_MIGRATIONS);
                seal_secrets(keyring()?, project, values, skips).map_err(WriteError::invalid)?
            }
            WriteOp::Apply { project, draft } => {
                let version = seal_version(keyring()?, &self.state, &project, *draft)
                    .map_err(WriteError::invalid)?;
                Command::Project { project, change: ProjectChange::Apply(Box::new(version)) }
            }
            // `compositions` say where variables were substituted in the secrets.
            WriteOp::Run { project, mut run, secrets, compositions } => {
                run.secrets = seal_run(keyring()?, &self.state, &project, secrets, &compositions)
                    .map_err(WriteError::invalid)?;
                Command::Project { project, change: ProjectChange::Run(run) }
            }
            WriteOp::UpgradeFinish => self.finish_upgrade_command()?,
            WriteOp::DryRun(_) | WriteOp::CaRotate(_) => {
                unreachable!("`handle_write` passes these requests to their own handlers")
            }
        };
        Ok(PreparedWrite { command, token })
    }

    /// Returns the id of the node that a user has named.
    fn resolve_node_name(&self, name: String) -> Result<NodeId, WriteError> {
        match self.state.find_node(&name) {
            Some(record) => Ok(record.id),
            None => Err(WriteError::NoNode(name)),
        }
    }

    /// Checks a log command that a client has built itself. If nodes with an older build could not
    /// read the command, converts it to a form that they know.
    fn prepare_client_command(&self, command: Command) -> Result<Command, WriteError> {
        Ok(match command {
            // `ServiceReject` rolls an update back and marks it as failed. Until the whole cluster
            // is upgraded, use the plain rollback that older builds know.
            Command::Project { project, change: ProjectChange::ServiceReject(name) }
                if !self.state.allows(levels::REJECTIONS) && project.owns(&name) =>
            {
                Command::ServiceRollback(name)
            }
            // Older builds know only the default project, and have separate commands for most
            // changes to it. `within` converts those changes, and leaves all others as they are.
            Command::Project { project, change } => Command::within(project, change),
            // Older builds do not know an image's CPU architectures.
            Command::ImageSet { name, digest, bytes, .. } if !self.state.allows(levels::BUILDS) => {
                Command::ImageSet { name, digest, bytes, architectures: None }
            }
            // Refuse a request that is unsafe for a mirrored volume. `checked` is `None` on a node
            // that does not lead.
            Command::Volume(change) => {
                let checked =
                    self.with_plan_input(|input| plan::mirrors::check_request(input, &change));
                if let Some(Err(reason)) = checked {
                    return Err(WriteError::invalid(reason));
                }
                Command::Volume(change)
            }
            command => command,
        })
    }

    /// Returns the command for `disco upgrade --finish`, which allows the new release's commands
    /// in the Raft log. Fails unless the state records that all nodes can read those commands.
    fn finish_upgrade_command(&self) -> Result<Command, WriteError> {
        let too_old = |reason| WriteError::Refused { code: "too_old", reason };
        // `with_plan_input` returns `None` if this node does not lead, so the client must ask
        // again.
        let Some(level_or_refusal) = self.with_plan_input(plan::feature_level_to_allow) else {
            return Err(WriteError::AskAgain);
        };
        let level = level_or_refusal.map_err(too_old)?;

        // Refuse a level below this build's, because allowing it would not finish the upgrade. That
        // happens while the state has not yet recorded every node's new release.
        if level < self.config.build.feature_level {
            return Err(too_old(
                "the cluster has not yet recorded that its nodes run the new release; try again in \
                 a moment"
                    .to_owned(),
            ));
        }
        Ok(Command::FeatureLevelRaise(level))
    }

    /// If `command` sets a service, clears the options that were introduced after the last deploy
    /// of the service's project.
    fn clear_newer_service_options(&self, command: &mut Command) {
        if let Command::ServiceSet { name, spec }
        | Command::Project { change: ProjectChange::ServiceSet { name, spec }, .. } = command
        {
            let script = self.state.script_of(&ProjectName::from_full_name(name));
            let version = script.and_then(|script| script.current());
            self.state.clear_options_newer_than_version(version, spec);
        }
    }

    /// If `command` sets a service, as a hook does, returns the message for a port of it that would
    /// newly bypass the protection of a route.
    fn bypass_in_set_service(&self, command: &Command) -> Option<String> {
        let (Command::ServiceSet { name, spec }
        | Command::Project { change: ProjectChange::ServiceSet { name, spec }, .. }) = command
        else {
            return None;
        };
        let services = [(name.clone(), (**spec).clone())].into();
        Some(self.new_bypass(&ProjectName::from_full_name(name), &services)?.to_string())
    }

    /// Whether the leader reads its state to handle this write, for example to look up a node by
    /// its name.
    fn depends_on_state(op: &WriteOp) -> bool {
        let names_node = matches!(
            op,
            WriteOp::NodeRemove(_) | WriteOp::NodeDrain { .. } | WriteOp::NodePrefer { .. }
        );
        names_node
            || matches!(
                op,
                WriteOp::TokenCreate { .. }
                    | WriteOp::CaRotate(_)
                    | WriteOp::UpgradeFinish
                    | WriteOp::Batch(_)
                    | WriteOp::DryRun(_)
                    | WriteOp::Command(Command::Volume(VolumeChange::Promote { .. }))
            )
    }

    /// Tells the client whether `writes` would succeed as one batch, without changing the state.
    fn handle_dry_run(&mut self, ticket: RequestTicket, writes: Vec<WriteOp>) {
        // Removing a node is refused if services mount host folders that exist only there. The user
        // may just have copied such a folder to another node, so get fresh reports first.
        // `try_refresh` returns false until they have arrived, and the client retries meanwhile.
        if writes.iter().all(|write| matches!(write, WriteOp::NodeRemove(_)))
            && let Some(leading) = &mut self.leading
            && !leading.observed.host_paths.try_refresh(&self.state, self.now.mono)
        {
            // Run the leader's reconciliation loop, which asks the nodes for the reports.
            self.plan_soon();
            return self.outbox.reply(ticket, Answer::Busy);
        }
        let answer =
            match batch_of(&self.state, writes).and_then(|batch| dry_run(&self.state, batch)) {
                Ok(()) => Answer::Written { index: self.applied(), result: WriteResult::Done },
                Err(refused) => *refused,
            };
        self.outbox.reply(ticket, answer);
    }

    /// Handles a request to remove the leader's own node. A leader cannot remove itself, so it
    /// transfers leadership, and the client must repeat the request to the next leader. If the
    /// leader is the only voter, another node must become a voter first.
    fn hand_over_before_removal(&mut self, ticket: RequestTicket, commands: Vec<Command>) {
        // Whether this node could stop being a manager, for example because a worker can replace
        // it.
        let can_leave = self
            .with_plan_input(|input| plan::can_change_role(input, input.me, Role::Worker).is_ok())
            .unwrap_or_default();
        let Some(consensus) = self.raft.consensus_mut() else { return };
        let local_member = consensus.member();
        let other_voters: Vec<_> = consensus
            .membership()
            .voters
            .into_iter()
            .filter(|voter| *voter != local_member)
            .collect();
        let successor = consensus.most_caught_up(&other_voters);
        if successor.is_none() && !can_leave {
            return self.outbox.refuse(ticket, "invalid", ONLY_MANAGER.into());
        }

        // Do not give up leadership for a request that the next leader would refuse.
        if let Err(refused) = dry_run(&self.state, commands) {
            return self.outbox.reply(ticket, *refused);
        }
        match successor {
            Some(successor) => consensus.transfer(successor),
            // Have the reconciliation loop make another node a voter, which can then take over.
            None => self.ask_to_step_down(),
        }
        self.outbox.reply(
            ticket,
            Answer::Unavailable {
                reason: "that node is the leader, and is transferring leadership now; try again"
                    .into(),
            },
        );
    }
}

/// Restricts a command from a client with a deploy certificate, such as a CI pipeline. If the
/// command applies or rolls back a version of a project, the certificate's `permissions` are
/// attached to it, so that the state enforces them. Returns `None` if such a client may not send
/// the command.
fn restrict_to_permissions(command: Command, permissions: Permissions) -> Option<Command> {
    let (project, change) = match command {
        Command::Project { project, change } => (project, change),
        // These commands name no project, and apply to the default one.
        Command::ModulesPut(files) => (ProjectName::FIRST, ProjectChange::ModulesPut(files)),
        Command::ModulesRollback => (ProjectName::FIRST, ProjectChange::ModulesRollback),
        _ => return None,
    };
    let apply = |version| {
        ProjectChange::Apply(Box::new(ProjectVersion { permissions: Some(permissions), ..version }))
    };
    // In these commands, "return" means rollback. This variant carries permissions.
    let roll_back_to = |number| ProjectChange::LimitedReturn { number, permissions };
    let change = match change {
        // These need no restriction: a progress report of a deploy, a request from `disco deploy`,
        // and a request to retry ports that were in use, or failed certificate orders.
        unchanged @ (ProjectChange::DeployReport(_)
        | ProjectChange::DeployWish(_)
        | ProjectChange::PortsRetry
        | ProjectChange::CertificatesRetry) => unchanged,
        // A new version, either complete or as its script files alone.
        ProjectChange::Apply(version) => apply(*version),
        ProjectChange::ModulesPut(files) => {
            apply(ProjectVersion { files, ..ProjectVersion::default() })
        }
        // A rollback to the previous version (`None`), or to the one with the given number.
        ProjectChange::ModulesRollback => roll_back_to(None),
        ProjectChange::ReturnTo(number) => roll_back_to(Some(number)),
        // A rollback that the user has previewed. `base` identifies what the preview was based on.
        ProjectChange::PlannedReturn { number, base, .. } => {
            ProjectChange::PlannedReturn { number, base, permissions: Some(permissions) }
        }
        _ => return None,
    };
    Some(Command::Project { project, change })
}
