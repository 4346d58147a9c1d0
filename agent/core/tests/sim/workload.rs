//! The users of the cluster: clients (`cluster/clients.rs`), one administrator, and thieves that
//! use another node's token.
//!
//! The cluster is *at rest* when it has reached the desired state and nothing changes any more. A
//! *mutant* is a deliberate bug that the checkers must find (`mutants.rs`).

use crate::{
    cluster::{
        clients::{Client, TRIES_MAX},
        guests::Guests,
    },
    counts::Count,
    mutants::Mutant,
    options::Options,
    world::{
        Event, World,
        calls::{Caller, shown},
        cloud::Cloud,
        node::Body,
    },
};
use disco_model::{
    base::ids::{NodeId, RequestId},
    cluster::{
        node::{NodeState, Role},
        settings::SettingsChange,
    },
    command::{Command, JoiningNode},
    io::Keyring,
    projects::project::ProjectName,
    query::{Answer, Principal, Request, WriteOp, WriteResult},
    volumes::volume::VolumeChange,
};
use std::{
    collections::{BTreeMap, VecDeque},
    rc::Rc,
};

const ADMIN: u64 = 1_000;

#[derive(Default)]
pub struct Workload {
    pub clients: Vec<Client>,
    pub admin: AdminDesk,
    max_nodes: u32,
    max_launches: u32,
    pub managers: u32,
    /// The highest value that the setting `managers` has ever had.
    pub managers_most: u32,
    /// The number of nodes that the administrator last requested.
    pub target: u32,
    pub guests: Guests,
    /// The secret of each token, and the number of different keys that may join with the token.
    pub tokens: BTreeMap<String, u32>,
    pub values: u64,
    /// Certificate and key of every CA that was ever requested, in the order of the requests.
    pub ca_keys: Vec<(Vec<u8>, Vec<u8>)>,
    pub vanished_at: Option<u64>,
    /// The image registry is unavailable until this time.
    pub registry_back_at: u64,
    /// Set when clients must finish their requests and begin no new ones.
    pub closing: bool,
    /// Set when all faults have ended. Then clients repeat every request until they get an answer.
    pub patient: bool,
    /// Set when scripts must not write any more.
    pub quiet: bool,
    /// The events for which each project's hook was called.
    pub events_heard: std::collections::BTreeSet<(String, String)>,
    /// The number of services for which no node has room while the cluster is at rest.
    pub blocked: u64,
    /// For each project: the final modules that the user has applied.
    pub folders: crate::projects::second_project::Folders,
    /// The secrets in the most recent orders sent to any node. Only a mutant uses them.
    pub secrets_sent: disco_model::projects::secret::NodeSecrets,
}

#[derive(Default)]
pub struct AdminDesk {
    sequence: u64,
    pub todo: VecDeque<WriteOp>,
    current: Option<(u64, WriteOp, u32)>,
}

impl Workload {
    pub fn new(options: &Options) -> Workload {
        let max_nodes = options.nodes_max + options.outsiders.min(1);
        let max_launches = 4 * options.nodes_max + 4;
        let mut workload = Workload {
            clients: (0..options.clients).map(|_| Client::default()).collect(),
            max_nodes,
            max_launches,
            managers: options.managers,
            // The default is three, until the administrator's setting is applied.
            managers_most: options.managers.max(3),
            target: 1,
            guests: Guests::new(options),
            ..Workload::default()
        };
        workload.admin.todo.push_back(WriteOp::Command(Command::Configure(SettingsChange {
            managers: Some(options.managers),
            max_nodes: Some(max_nodes),
            max_launches_per_hour: Some(max_launches),
            replace_after_ms: Some(options.replace_after_ms),
            ..SettingsChange::default()
        })));
        workload.scale(options.nodes_max);
        workload
    }

    /// Removes all requests of the administrator. A scripted scenario (`plays.rs`) needs this,
    /// because only its own steps may make requests.
    pub fn quiet(&mut self) {
        self.admin.todo.clear();
        self.target = 1;
    }

    fn scale(&mut self, nodes: u32) {
        self.target = nodes;
        self.admin.todo.push_back(WriteOp::Command(Command::Scale(nodes)));
    }

    /// Lets the checks accept up to `instances` instances at the same time.
    pub fn allow(&mut self, instances: u32) {
        self.max_nodes = self.max_nodes.max(instances);
    }

    /// Requests a cluster of `nodes` nodes, and raises `max_nodes` if necessary.
    pub fn grow(&mut self, nodes: u32) {
        self.max_nodes = self.max_nodes.max(nodes);
        let change =
            SettingsChange { max_nodes: Some(self.max_nodes), ..SettingsChange::default() };
        self.admin.todo.push_back(WriteOp::Command(Command::Configure(change)));
        self.scale(nodes);
    }

    pub fn uses_of(&self, secret: &str) -> u32 {
        self.tokens.get(secret).copied().unwrap_or(1)
    }

    pub fn check_brakes(&self, cloud: &Cloud) {
        // The cluster cannot prevent the machine of a late repetition. It must end it before it
        // comes to rest.
        let active = cloud.active()
            - cloud
                .late
                .iter()
                .filter(|id| {
                    cloud.instances[*id].state
                        != disco_model::machines::instance::InstanceState::Terminated
                })
                .count();
        assert!(
            active <= self.max_nodes as usize,
            "violation: {active} instances are billed, but max_nodes is {}",
            self.max_nodes
        );
        let launches = cloud.by_operation.len();
        assert!(
            launches <= self.max_launches as usize,
            "violation: {launches} launches, but the limit is {}",
            self.max_launches
        );
    }

    /// Whether the keyring's main key belongs to this CA.
    pub fn is_of(&self, keyring: &Keyring, ca: &[u8]) -> bool {
        keyring.ca_key == self.ca_keys[self.age_of(ca)].1
    }

    /// Whether the keyring contains this CA's key, as its main key or as its next one.
    pub fn can_sign(&self, keyring: &Keyring, ca: &[u8]) -> bool {
        let key = &self.ca_keys[self.age_of(ca)].1;
        self.is_of(keyring, ca)
            || keyring.next.as_ref().is_some_and(|next| next.ca == ca && next.ca_key == *key)
    }

    /// Whether the keyring's main key belongs to a CA that was requested later than `ca`.
    pub fn is_past(&self, keyring: &Keyring, ca: &[u8]) -> bool {
        self.ca_keys[self.age_of(ca) + 1..].iter().any(|(_, key)| keyring.ca_key == *key)
    }

    fn age_of(&self, ca: &[u8]) -> usize {
        self.ca_keys.iter().position(|(known, _)| known == ca).expect("no other CA was asked for")
    }

    pub fn admin_is_idle(&self) -> bool {
        self.admin.current.is_none() && self.admin.todo.is_empty()
    }

    pub fn clients_are_idle(&self) -> bool {
        self.clients.iter().all(|client| client.current.is_none())
    }

    /// Queues the last requests before the cluster must come to rest. They set the final number of
    /// nodes, and limits that are high enough to reach that number.
    pub fn settle(&mut self, nodes: u32, launched: u32) {
        self.patient = true;
        self.max_launches = launched + 40;
        let change = SettingsChange {
            max_launches_per_hour: Some(self.max_launches),
            min_nodes: Some(1),
            ..SettingsChange::default()
        };
        self.admin.todo.push_back(WriteOp::Command(Command::Configure(change)));
        self.scale(nodes);
    }
}

impl World {
    pub fn begin_workload(&mut self) {
        self.ask_for_notices();
        if self.options.services && self.rng.chance(800) {
            let files = self.write_modules(true, &ProjectName::FIRST);
            self.workload.admin.todo.push_back(WriteOp::Command(Command::ModulesPut(files)));
            if self.options.secrets {
                self.apply_with_secret();
            }
        }
        for client in 0..self.workload.clients.len() {
            self.at(200, Event::Client(client));
        }
        self.at(100, Event::Admin);
    }

    /// Returns a random running machine. It is always a running one, because a real user tries one
    /// address after the other until a machine answers.
    pub fn any_host(&mut self) -> Option<usize> {
        let hosts: Vec<usize> = (0..self.machines.len())
            .filter(|host| self.machines[*host].running().is_some())
            .collect();
        // Prefer managers. Workers cannot forward a user's request, so real users often go back to
        // a manager that has answered before.
        let managers: Vec<usize> =
            hosts.iter().copied().filter(|host| self.consensus(*host).is_some()).collect();
        let among = if !managers.is_empty() && self.rng.chance(500) { &managers } else { &hosts };
        self.rng.pick(among).copied()
    }

    // ---- the administrator

    pub fn admin_acts(&mut self) {
        if self.workload.admin.current.is_none() {
            if self.workload.admin.todo.is_empty() && !self.workload.patient {
                self.plan_admin();
            }
            let Some(op) = self.workload.admin.todo.pop_front() else {
                return self.later((200, 1_000), Event::Admin);
            };
            self.workload.admin.sequence += 1;
            self.workload.admin.current = Some((0, op, 0));
        }
        let to = self.any_host();
        let Some((_, mut op, tries)) = self.workload.admin.current.clone() else { return };
        if let (
            Some(Mutant::ProjectForgottenOnTheWay),
            WriteOp::Command(Command::Project { project, .. }),
        ) = (self.mutant, &mut op)
        {
            *project = ProjectName::FIRST;
        }
        if let (Some(Mutant::LabelsWithoutBounds), WriteOp::TokenCreate { labels, .. }) =
            (self.mutant, &mut op)
        {
            *labels = None;
        }
        // Change only the request that is sent, because the checker needs the number of uses that
        // the user wanted.
        let mut sent = op.clone();
        if let (Some(Mutant::TokenGoodForTwo), WriteOp::TokenCreate { uses, .. }) =
            (self.mutant, &mut sent)
        {
            *uses = 2;
        }
        let id = RequestId { client: ADMIN, sequence: self.workload.admin.sequence };
        let timeout = self.rng.between(1_000, 6_000);
        let call = self.call(
            Caller::Admin,
            to,
            Principal::Admin,
            Rc::new(Body::Ask(Request::Write { id, op: sent, sender: None })),
            timeout,
        );
        self.workload.admin.current = Some((call, op, tries + 1));
    }

    fn plan_admin(&mut self) {
        let due =
            |world: &mut World, every: u64| every > 0 && world.rng.chance(600_000 / every.max(600));
        if due(self, self.options.scale_every_ms) {
            let nodes = self.rng.between(1, self.options.nodes_max.into()) as u32;
            self.counts.add(Count::Scales);
            self.workload.scale(nodes);
        } else if due(self, self.options.remove_every_ms) {
            let known: Vec<NodeId> =
                self.hosts().iter().map(|host| self.machines[*host].identity.node).collect();
            if let Some(node) = self.rng.pick(&known).copied() {
                self.counts.add(Count::NodeRemovals);
                self.workload.admin.todo.push_back(WriteOp::NodeRemove(node.to_string()));
            }
        } else if due(self, self.options.prefer_every_ms) {
            self.counts.add(Count::Preferences);
            let known: Vec<NodeId> =
                self.hosts().iter().map(|host| self.machines[*host].identity.node).collect();
            if let Some(node) = self.rng.pick(&known).copied() {
                let role = if self.rng.chance(500) { Role::Manager } else { Role::Worker };
                self.workload
                    .admin
                    .todo
                    .push_back(WriteOp::NodePrefer { node: node.to_string(), role });
            }
        } else if due(self, self.options.managers_every_ms) {
            self.counts.add(Count::ManagersChanged);
            let managers = *self.rng.pick(&[1, 3, 5, 7]).expect("not empty");
            self.workload.managers = managers;
            self.workload.managers_most = self.workload.managers_most.max(managers);
            self.workload.admin.todo.push_back(WriteOp::Command(Command::Configure(
                SettingsChange { managers: Some(managers), ..SettingsChange::default() },
            )));
        } else if due(self, self.options.rotate_every_ms) {
            self.rotate_ca();
        } else if due(self, 4 * self.options.upgrade_every_ms) {
            self.workload.admin.todo.push_back(WriteOp::UpgradeFinish);
        } else if self.options.secrets && due(self, self.options.whim_every_ms) {
            if self.rng.chance(500) { self.whim_of_secrets() } else { self.apply_with_secret() }
        } else if self.options.services && due(self, self.options.whim_every_ms) {
            self.counts.add(Count::ServicesChanged);
            if self.options.projects && self.rng.chance(500) {
                self.whim_of_second()
            } else {
                self.whim()
            }
        } else if self.options.leap > 0 && self.rng.chance(150) {
            self.ask_for_short_token();
        } else if self.options.leap > 0 && self.rng.chance(500) {
            self.come_too_late();
        } else if self.invite() {
            // The guests join as soon as the token exists.
        } else if self.rng.chance(self.options.steal) {
            self.steal();
        }
    }

    pub fn admin_hears(&mut self, call: u64, answer: Option<Answer>) {
        let Some((expected, op, tries)) = self.workload.admin.current.clone() else { return };
        if expected != call {
            return;
        }
        match answer {
            Some(Answer::Written { result: WriteResult::TokenCreated { token, .. }, .. }) => {
                self.counts.add(Count::TokensMade);
                if crate::cluster::time::expires_soon(&op) {
                    self.short_token_made(&token);
                } else if let WriteOp::TokenCreate { uses, .. } = op {
                    self.guest_arrives(&token, uses);
                }
                self.workload.admin.current = None;
            }
            Some(Answer::Written { .. }) => {
                match op {
                    WriteOp::Command(Command::CaAdvance { from, .. }) => self.count_stage(from),
                    WriteOp::Command(Command::AdminRevoke { .. }) => {
                        self.counts.add(Count::AdminsRevoked)
                    }
                    WriteOp::SecretSet { .. } => self.counts.add(Count::SecretsSet),
                    WriteOp::Command(Command::Volume(VolumeChange::Remove { .. })) => {
                        self.counts.add(Count::VolumesRemoved)
                    }
                    _ => {}
                }
                self.workload.admin.current = None;
            }
            Some(Answer::Refused { code, why, .. }) => {
                // New commands of a newer build are refused until the upgrade is finished.
                let not_yet = code == "too_old" && self.options.older_build;
                let has_volumes = code == "has_volumes";
                if has_volumes {
                    self.counts.add(Count::KeptForVolumes);
                }
                if has_volumes
                    && self.workload.patient
                    && matches!(op, WriteOp::Command(Command::Scale(_)))
                {
                    self.keep_machines();
                }
                if let (true, WriteOp::Command(Command::Project { project, .. })) = (not_yet, &op) {
                    self.workload.folders.remove(project);
                }
                let may = matches!(
                    op,
                    WriteOp::NodeRemove(_)
                        | WriteOp::NodePrefer { .. }
                        | WriteOp::CaRotate(_)
                        | WriteOp::Command(Command::CaAdvance { .. })
                        | WriteOp::Command(Command::AdminRevoke { .. })
                );
                let may = may
                    || not_yet
                    || has_volumes
                    || crate::services::changes::is_whim(&op)
                    || crate::projects::secrets::is_removal(&op);
                assert!(may, "violation: {op:?} was refused: {code}: {why}");
                self.workload.admin.current = None;
            }
            _ if tries >= TRIES_MAX
                && !self.workload.patient
                && !matches!(
                    op,
                    WriteOp::Command(Command::Configure(_)) | WriteOp::Command(Command::Scale(_))
                ) =>
            {
                if matches!(op, WriteOp::TokenCreate { .. }) {
                    self.workload.guests.given_up();
                }
                self.workload.admin.current = None;
            }
            _ => {}
        }
        self.later((50, 600), Event::Admin);
    }

    /// Tries to join with a token that was used before. The caller is either a thief with its own
    /// key, or the original node, which repeats its request because it got no answer.
    fn steal(&mut self) {
        let known = |host: &usize| {
            self.leader().and_then(|leader| {
                self.replica(leader)?.state().nodes.get(&self.machines[*host].identity.node)
            })
        };
        // Prefer the tokens of joining and lost nodes. These nodes are allowed to reuse their
        // tokens, so this is a thief's best chance.
        let away: Vec<usize> = self
            .hosts()
            .into_iter()
            .filter(|host| {
                known(host).is_some_and(|n| matches!(n.state, NodeState::Joining | NodeState::Lost))
            })
            .collect();
        let admitted: Vec<usize> =
            self.hosts().into_iter().filter(|host| known(host).is_some()).collect();
        let among = if away.is_empty() || self.rng.chance(300) { &admitted } else { &away };
        let Some(victim) = self.rng.pick(among).copied() else { return };
        let secret = self.machines[victim].identity.secret.clone();
        let mut node = self.joiner(victim);
        if self.rng.chance(700) {
            self.counts.add(Count::TokenReplaysOtherKey);
            node.id = NodeId(self.rng.next());
            node.public_key = self.rng.bytes(32);
        } else {
            self.counts.add(Count::TokenReplaysSameKey);
        }
        let to = self.any_host();
        let key = node.public_key.clone();
        let body = Rc::new(Body::Ask(Request::Join { token: shown(&secret), node }));
        self.call(Caller::Thief { secret, key }, to, Principal::Joiner, body, 3_000);
    }

    pub fn thief_hears(&mut self, secret: &str, key: &[u8], answer: Option<Answer>) {
        if let Some(Answer::Joined(admission)) = answer {
            self.checkers.admitted(secret, self.workload.uses_of(secret), key, admission.stamp_ms);
        }
    }

    pub fn joiner(&self, host: usize) -> JoiningNode {
        let machine = &self.machines[host];
        JoiningNode {
            id: machine.identity.node,
            name: machine.name(),
            address: machine.present_address().clone(),
            public_key: machine.identity.key.clone(),
            cpus: 2,
            memory: machine.claimed_memory(),
            labels: machine.labels(),
            instance: machine.claimed_instance(),
            feature_level: machine.feature_level,
        }
    }
}
