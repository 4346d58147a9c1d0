//! Adds nodes to the cluster, and removes them.
//!
//! A node joins with one of two credentials: a *join token* that a user has created, or the
//! single-use *launch token* of a machine ("instance") that the cluster has launched itself.

use crate::logic::{
    levels,
    state::{State, apply::CommandOutcome},
    token,
};
use disco_model::{
    base::{
        duration::DAY_MS,
        ids::{NodeId, OperationId},
        limits::{DEVICES_MAX, LABELS_MAX, NAME_BYTES_MAX, TOKENS_MAX},
        shell,
    },
    cluster::{
        authority::CertificateStatus,
        node::{NodeRecord, NodeState, ROLE_LABEL, Role, is_address},
        token::{JoinCredential, TokenKey, TokenLabels, TokenRecord},
    },
    command::JoiningNode,
    machines::instance::InstanceDesired,
    refusal::RefusalReason,
};
use std::collections::BTreeMap;

/// Token lifetimes are limited to ten years, so that a time stamp plus a lifetime cannot overflow.
const TTL_MAX_MS: u64 = 10 * 365 * DAY_MS;

/// Creates the record of a node that has just been admitted and has not reported yet. `admitted` is
/// the highest role that the node's credential permits.
pub(in crate::logic::state) fn new_node_record(
    joiner: JoiningNode,
    admitted: Role,
    stamp_ms: u64,
) -> NodeRecord {
    NodeRecord {
        id: joiner.id,
        name: joiner.name,
        address: joiner.address,
        public_key: joiner.public_key,
        state: NodeState::Joining,
        member: None,
        cpus: joiner.cpus,
        memory: joiner.memory,
        labels: joiner.labels,
        instance: joiner.instance,
        joined_ms: stamp_ms,
        lost_reason: String::new(),
        feature_level: joiner.feature_level,
        admitted_role: admitted,
        since_ms: stamp_ms,
        has_joined_raft: false,
        drained: false,
        preference: None,
        certificate_status: CertificateStatus::default(),
        leaving: false,
        label_limits: None,
        token: None,
        program: None,
        uses_device_port: None,
        last_memory_kill: None,
        shutdown: None,
        machine_boot: None,
        host: None,
        offer: None,
        docker: None,
        architecture: None,
    }
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Adds a join token that is valid for `ttl_ms` from now on. Refuses an invalid token, and any
    /// token if the list is full of tokens that are still usable.
    pub(in crate::logic::state) fn token_create(
        &mut self,
        mut record: TokenRecord,
        ttl_ms: u64,
    ) -> CommandOutcome {
        if let Err(reason) = check_new_token(&record, ttl_ms) {
            return CommandOutcome::refused("invalid", reason);
        }
        if record.role != Role::Device
            && let Some(Err(reason)) =
                record.labels.as_ref().map(|it| self.check_claims_no_role(it))
        {
            return CommandOutcome::refused("invalid", reason);
        }
        if let Err(refused) = self.check_token_can_open_port(&record) {
            return refused;
        }
        if self.tokens.len() >= TOKENS_MAX {
            let Some(oldest) = self.oldest_unusable_token() else {
                return CommandOutcome::because(RefusalReason::TooManyTokens { max: TOKENS_MAX });
            };
            self.tokens.remove(&oldest);
        }
        record.expires_ms = self.stamp_ms + ttl_ms;
        let id = record.id.clone();
        self.tokens.insert(id.clone(), record);
        // Earlier releases identify a token by a hash instead of a key. Convert it, in case the
        // command was proposed just before the upgrade was finished.
        self.keep_only_keys_of_tokens();
        CommandOutcome::TokenCreated { id }
    }

    /// Returns the id of the oldest join token that is used up or expired.
    fn oldest_unusable_token(&self) -> Option<String> {
        let is_unusable =
            |token: &&TokenRecord| token.uses_left == 0 || token.expires_ms <= self.stamp_ms;
        let oldest =
            self.tokens.values().filter(is_unusable).min_by_key(|token| token.created_ms)?;
        Some(oldest.id.clone())
    }

    /// Admits a new node to the cluster, and consumes one use of its `credential`. The node starts
    /// in the state `Joining`, and is not a member of the Raft group yet.
    pub(in crate::logic::state) fn join(
        &mut self,
        credential: &JoinCredential,
        mut joiner: JoiningNode,
    ) -> CommandOutcome {
        if let Err(refused) = check_joining_node(&joiner) {
            return refused;
        }
        if let Some(existing) = self.nodes.get(&joiner.id) {
            return answer_repeated_join(existing, &joiner);
        }
        if let Err(refused) = self.check_requested_role(credential, &mut joiner) {
            return refused;
        }
        if let Err(refused) = self.check_can_add_node(&joiner, credential) {
            return refused;
        }
        if let Err(reason) = self.check_description_for_role(credential, &joiner) {
            return CommandOutcome::refused("invalid", reason);
        }
        // Use the credential last, so that a refused request does not consume it.
        let granted_role = match credential {
            JoinCredential::Token(id) => self.use_token(id, &mut joiner),
            JoinCredential::Launch(operation) => self.use_launch_token(*operation, joiner.id),
        };
        let highest_role = match granted_role {
            Ok(role) => role,
            Err(refused) => return refused,
        };

        // Keep node names unique. A lost server gives up its name to a new server; in any other
        // conflict, the new server gets a suffix.
        if highest_role == Role::Device {
            joiner.name = self.name_for_new_device(credential, &joiner);
        } else {
            self.free_name_of_lost(&joiner.name);
            if self.nodes.servers_and_devices().any(|node| node.name == joiner.name) {
                joiner.name = name_with_id_suffix(&joiner.name, joiner.id);
            }
        }
        let id = joiner.id;
        let mut node = new_node_record(joiner, highest_role, self.stamp_ms);
        self.apply_join_credential(credential, &mut node);
        if node.is_device() {
            node.labels.insert(ROLE_LABEL.into(), Role::Device.as_str().into());
        }
        self.nodes.insert(id, node);
        CommandOutcome::Joined { node: id, stamp_ms: self.stamp_ms }
    }

    /// Checks that the cluster can take this new node. Does not check that `credential` is valid.
    fn check_can_add_node(
        &self,
        joiner: &JoiningNode,
        credential: &JoinCredential,
    ) -> Result<(), CommandOutcome> {
        if self.removed.contains(&joiner.id) {
            let reason = format!(
                "node {} was removed from the cluster; to join as a new one, delete its data dir",
                joiner.id
            );
            return Err(CommandOutcome::refused("removed", reason));
        }
        if self.nodes.servers_and_devices().any(|node| node.public_key == joiner.public_key) {
            return Err(CommandOutcome::refused("taken", "another node has this key".into()));
        }
        // Devices and servers have separate limits, so that devices never keep a server out.
        let is_device = self.device_token(credential).is_some();
        if is_device && self.devices().count() >= DEVICES_MAX {
            let reason = format!(
                "a cluster has at most {DEVICES_MAX} devices; remove one with `disco node rm`"
            );
            return Err(CommandOutcome::refused("limit", reason));
        }
        let max = self.capacity().nodes;
        if !is_device && self.servers().count() >= max {
            return Err(CommandOutcome::because(RefusalReason::TooManyNodes { max }));
        }
        // A device never reads the log, and upgrades itself once it has joined.
        let needed = if is_device { levels::DEVICES } else { self.feature_level_in_use };
        if joiner.feature_level < needed {
            let reason = format!(
                "this build understands commands up to {}, the cluster uses {}",
                joiner.feature_level, self.feature_level_in_use
            );
            return Err(CommandOutcome::refused("too_old", reason));
        }
        Ok(())
    }

    /// Updates the record of a new `node` with what its `credential` says about it: on which
    /// machine it runs, and which labels it may have.
    fn apply_join_credential(&self, credential: &JoinCredential, node: &mut NodeRecord) {
        match credential {
            JoinCredential::Launch(operation) => {
                if let Some(instance_id) =
                    self.instances.get(operation).and_then(|instance| instance.id.clone())
                {
                    node.instance = Some(instance_id);
                }
            }
            // Two different releases added the two rules below. `allows` turns each rule on once
            // the whole cluster has been upgraded to its release.
            JoinCredential::Token(token_id) => {
                if node.is_device() {
                    node.token = Some(token_id.clone());
                    // The device may have used the token up, and needs the port for its first report.
                    node.uses_device_port =
                        self.tokens.get(token_id).and_then(|token| token.opens_device_port);
                }
                // The joining node may claim to run on a certain machine. A join token does not
                // prove that, so discard the claim.
                if self.allows(levels::TOKEN_LIMITS) {
                    node.instance = None;
                }
                // Remember which labels the token allows, because the node can change its labels
                // later.
                if self.allows(levels::DESCRIPTIONS) {
                    node.label_limits =
                        self.tokens.get(token_id).and_then(|token| token.labels.clone());
                }
            }
        }
    }

    /// Consumes one use of the join token `id`, and returns the highest role that it permits. If
    /// the token defines labels, sets the `joiner`'s labels accordingly.
    ///
    /// # Errors
    /// The token is unknown, expired or used up, or does not allow the node's labels.
    fn use_token(&mut self, id: &str, joiner: &mut JoiningNode) -> Result<Role, CommandOutcome> {
        let stamp = self.stamp_ms;
        let Some(token) = self.tokens.get_mut(id) else {
            return Err(CommandOutcome::refused(
                "token_unknown",
                "the token is not of this cluster, or was revoked".into(),
            ));
        };
        if token.expires_ms <= stamp {
            return Err(CommandOutcome::refused("token_expired", format!("token {id} expired")));
        }
        if token.uses_left == 0 {
            return Err(CommandOutcome::refused(
                "token_used",
                format!("token {id} was used already"),
            ));
        }
        if let Some(labels) = &token.labels {
            joiner.labels = labels_granted_by_token(labels, &joiner.labels)
                .map_err(|reason| CommandOutcome::refused("invalid", reason))?;
        }
        token.uses_left -= 1;
        Ok(token.role)
    }

    /// Consumes the token that the cluster gave to the machine of the launch `operation`, and links
    /// that machine to `node`. Returns the highest role that the node may take, which is always
    /// `Manager`.
    ///
    /// # Errors
    /// The launch is unknown, its machine has ended or is marked for termination, or a node has
    /// used the token already.
    fn use_launch_token(
        &mut self,
        operation: OperationId,
        node: NodeId,
    ) -> Result<Role, CommandOutcome> {
        // Older releases accepted the token of an ended machine. This flag is true once the whole
        // cluster has been upgraded to the stricter rule.
        let expires_with_machine = self.launch_tokens_expire_with_machine();
        let Some(instance) = self.instances.get_mut(&operation) else {
            return Err(CommandOutcome::refused(
                "token_unknown",
                "the launch this token belongs to is not known".into(),
            ));
        };
        let has_expired = expires_with_machine && instance.ended();
        if instance.desired == InstanceDesired::Terminated || has_expired {
            return Err(CommandOutcome::refused(
                "token_expired",
                "the instance of this token is being terminated".into(),
            ));
        }
        if instance.node.is_some() {
            return Err(CommandOutcome::refused(
                "token_used",
                "the token of this launch was used already".into(),
            ));
        }
        instance.node = Some(node);
        Ok(Role::Manager)
    }

    /// Whether a launch token expires when its machine ends. A retried launch request may create a
    /// second machine with the same token, which must not join.
    fn launch_tokens_expire_with_machine(&self) -> bool {
        // All managers must decide alike, so they must all run the release that added this rule.
        self.allows(levels::SCRIPT_PROVIDER)
    }

    /// Removes a node from the cluster for good, and marks its machine for termination if a
    /// provider has created it. Refuses a node that still has data, such as volumes.
    ///
    /// A member of the Raft group is only marked as leaving. It is removed by a later call, once it
    /// has left the group.
    pub(in crate::logic::state) fn node_remove(&mut self, id: NodeId) -> CommandOutcome {
        if let Err(refused) = self.check_removal_loses_no_data(id) {
            return refused;
        }
        let Some(node) = self.nodes.get_mut(&id) else {
            return CommandOutcome::refused("not_found", format!("no node {id}"));
        };
        if let Some(instance) = self.instances.values_mut().find(|i| i.node == Some(id)) {
            instance.desired = InstanceDesired::Terminated;
        }

        // The node stays in the cluster until it has left the Raft group, because the group may
        // need the node's vote to commit the removal.
        if node.member.is_some() {
            if !node.leaving {
                node.leaving = true;
                let name = node.name.clone();
                self.event("node.leaving", &name, "gives up its seat first");
            }
            return CommandOutcome::Done;
        }

        // Remember the id, so that the node cannot join again with its old data.
        let node = self.nodes.remove(&id).expect("just seen");
        self.removed.push_back(id);
        if self.removed.len() > self.capacity().removed_nodes {
            self.removed.pop_front();
        }
        // Earlier releases always use the second text, so the first waits until the cluster is
        // upgraded.
        let never_reported = node.state == NodeState::Joining && self.allows(levels::END_REASONS);
        let text = if never_reported {
            "it was let in and never reported"
        } else {
            "removed from the cluster"
        };
        self.event("node.left", &node.name, text);
        if node.is_device() {
            self.keep_volumes_of_removed(&node);
            self.keep_record_of_removed(&node);
        }
        self.forget_trashed_on(id);
        CommandOutcome::Done
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// The token with this key. Also finds tokens for which an earlier build stored only a hash.
    pub fn token_by_key(&self, key: &TokenKey) -> Option<&TokenRecord> {
        let has_key = |record: &&TokenRecord| match &record.key {
            Some(stored) => stored == key,
            None => token::key_of_hash(&record.hash).as_ref() == Some(key),
        };
        self.tokens.values().find(has_key)
    }

    /// Returns true if this credential would admit the node now, or if the node was already
    /// admitted and may repeat its request. This is only a check. It does not use up the
    /// credential, and `join` makes the final decision.
    pub(crate) fn would_admit(
        &self,
        credential: &JoinCredential,
        node: NodeId,
        now_ms: u64,
    ) -> bool {
        let joins_again = self
            .nodes
            .get(&node)
            .is_some_and(|existing| matches!(existing.state, NodeState::Joining | NodeState::Lost));
        if joins_again {
            return true;
        }
        match credential {
            JoinCredential::Token(id) => self
                .tokens
                .get(id)
                .is_some_and(|token| token.uses_left > 0 && token.expires_ms > now_ms),
            JoinCredential::Launch(operation) => {
                self.instances.get(operation).is_some_and(|instance| {
                    instance.node.is_none() && instance.desired != InstanceDesired::Terminated
                })
            }
        }
    }
}

/// Returns the labels that a node gets: those to which its join `token` gives a fixed value, and
/// those that the node has `requested` in its configuration. A label without a value in the token
/// allows any value.
///
/// # Errors
/// The node has a label that its token does not allow. Such a node is refused because task
/// placement and the choice of managers rely on labels.
pub(super) fn labels_granted_by_token(
    token: &TokenLabels,
    requested: &BTreeMap<String, String>,
) -> Result<BTreeMap<String, String>, String> {
    let is_allowed = |(key, value): &(&String, &String)| match token.get(*key) {
        Some(Some(fixed_value)) => fixed_value == *value,
        Some(None) => true,
        None => false,
    };
    let refused: Vec<String> = requested
        .iter()
        .filter(|label| !is_allowed(label))
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    if !refused.is_empty() {
        let labels = refused.join(",");
        return Err(format!(
            "its token does not allow the labels {labels}: make one that does with `disco token \
             create --labels {}`, or take them out of its configuration",
            shell::word(&labels)
        ));
    }
    let fixed = token.iter().filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
    Ok(fixed.chain(requested.clone()).collect())
}

/// Appends the first digits of the node's id to the name. Used if another node already has the
/// name.
pub(in crate::logic::state) fn name_with_id_suffix(name: &str, id: NodeId) -> String {
    format!("{name}-{:.4}", id.to_string())
}

pub(in crate::logic::state) fn is_invalid_text(text: &str) -> bool {
    text.len() > NAME_BYTES_MAX || text.chars().any(char::is_control)
}

pub(super) fn is_invalid_name(name: &str) -> bool {
    name.is_empty() || is_invalid_text(name)
}

/// Checks the lifetime, the number of uses and the labels of a new join token.
fn check_new_token(token: &TokenRecord, ttl_ms: u64) -> Result<(), String> {
    if ttl_ms == 0 || ttl_ms > TTL_MAX_MS {
        return Err("a token lives between 1 ms and ten years".into());
    }
    if token.uses_left == 0 {
        return Err("a token has at least one use".into());
    }
    let Some(labels) = &token.labels else { return Ok(()) };
    let is_invalid_label = |(key, value): (&String, &Option<String>)| {
        is_invalid_text(key) || value.as_deref().is_some_and(is_invalid_text)
    };
    if labels.len() > LABELS_MAX || labels.iter().any(is_invalid_label) {
        return Err(invalid_labels());
    }
    Ok(())
}

/// Answers a join request from a node whose id is in the cluster already.
///
/// The first reply may get lost, so a node may repeat its request with the same key until it is
/// ready. It may even count as lost by then, if its machine has stopped since the first request.
fn answer_repeated_join(existing: &NodeRecord, joiner: &JoiningNode) -> CommandOutcome {
    let is_retry = existing.public_key == joiner.public_key
        && matches!(existing.state, NodeState::Joining | NodeState::Lost);
    if !is_retry {
        return CommandOutcome::refused(
            "taken",
            format!("node {} is in the cluster already", joiner.id),
        );
    }
    CommandOutcome::Joined { node: joiner.id, stamp_ms: existing.joined_ms }
}

pub(in crate::logic::state) fn invalid_labels() -> String {
    format!("at most {LABELS_MAX} labels of {NAME_BYTES_MAX} printable bytes each")
}

/// Checks the format and the size of everything that a joining node says about itself, because
/// these values are stored in the replicated state.
fn check_joining_node(joiner: &JoiningNode) -> Result<(), CommandOutcome> {
    let refuse = |reason: String| Err(CommandOutcome::refused("invalid", reason));
    if joiner.public_key.len() != 32 {
        return refuse(format!(
            "a node's key is an ed25519 key of 32 bytes, this one has {}",
            joiner.public_key.len()
        ));
    }
    if is_invalid_name(&joiner.name) {
        return refuse(format!("a node's name has 1 to {NAME_BYTES_MAX} printable bytes"));
    }
    if !is_address(&joiner.address) {
        return refuse("a node's address is host:port in plain letters".into());
    }
    if joiner.labels.len() > LABELS_MAX
        || joiner.labels.iter().any(|(k, v)| is_invalid_text(k) || is_invalid_text(v))
    {
        return refuse(invalid_labels());
    }
    if joiner.instance.as_deref().is_some_and(is_invalid_text) {
        return refuse(format!("an instance id has at most {NAME_BYTES_MAX} printable bytes"));
    }
    Ok(())
}
