//! Sends requests to the cluster's managers. The client tries their addresses in turn until a
//! manager answers or a time limit expires.
//!
//! The managers' ids and addresses are stored in the user's project folder, and TLS accepts only
//! those managers. If none of them answers, the client tries fallback addresses, called seeds.

mod batch;
mod concurrent;
mod expiry;
pub mod feature_level;
pub mod listed_hosts;
pub mod projects;
mod read_group;
mod requests;
mod retry;
mod seeds;
mod slow_nodes;
mod tunnels;

pub use concurrent::join_all;
use read_group::ReadGroup;
use slow_nodes::OVERLOADED_HINT;

use crate::{
    folder::context::{Context, Identity, RESTORING},
    terminal::message::{ErrorCode, Failure, IntoFailure},
};
use disco_model::{
    base::{ids::NodeId, limits},
    machines::instance::parameter,
    refusal::RefusalReason,
};
use disco_pki::{ExpectedServer, KnownManagers, PkiError, TlsTrust};
use proto::{
    Channel, ChannelLimits, Spawner, TransportError,
    states::NodeState,
    v1::{self, disco_client::DiscoClient},
    wire::refusal::RefusalCode,
};
use std::{
    collections::BTreeSet,
    future::Future,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};
use tonic::{Code, Response, Status};

/// Time limit for one attempt at one address. Without this limit, a node that hangs would use up
/// the time for all other addresses.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);

/// The hint for a cluster that has lost all its managers and their disks.
pub const RESTORE_HINT: &str = "if all servers are lost, `disco restore DESTINATION` makes \
    a new cluster from the bucket, folder or file with the backups: run it in a copy of this \
    folder without .disco";
/// Replaces [`RESTORE_HINT`] where volumes can have disks that outlive the servers.
const DISKS_FIRST_HINT: &str = "if all servers are lost, first run `disco bootstrap` in the folder that \
    made the cluster: once no instance is left, it lists the disks that still have the newest data, and \
    prints the way back; `disco restore` alone brings back only the backups";

/// Returns the hint for this folder's cluster if no manager of it is left.
pub fn all_lost_hint(context: &Context) -> &'static str {
    match context.cluster() {
        Ok(Some(cluster)) if cluster.provider == "aws" => DISKS_FIRST_HINT,
        _ => RESTORE_HINT,
    }
}

/// The hint for a cloned project folder that has no login yet.
pub const CONNECT_HINT: &str = "if a colleague runs the cluster, ask for the line that `disco ca \
    issue -` prints, save it outside of this folder, and run `disco connect FILE`";

/// How long to keep retrying a request.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimits {
    /// The time limit that applies once a node has answered, even if the answer is only "busy" or
    /// "no leader now".
    pub if_reachable: Duration,
    /// The time limit if no node can be reached.
    pub if_unreachable: Duration,
}

impl Default for TimeLimits {
    fn default() -> TimeLimits {
        TimeLimits { if_reachable: Duration::from_secs(10), if_unreachable: Duration::from_secs(1) }
    }
}

impl TimeLimits {
    pub fn both(limit: Duration) -> TimeLimits {
        TimeLimits { if_reachable: limit, if_unreachable: limit }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Either the request was refused and nothing was changed, or it failed and is not safe to
    /// repeat (`eval`, `exec`).
    #[error("{why}")]
    Refused { code: Code, why: String, coded: ErrorCode },
    /// No node answered in time. If the request was a write, the cluster may have applied it.
    #[error("no node of the cluster answers")]
    Unanswered { tried: Vec<(String, String)>, remedy: ConnectionHint },
}

/// What the user can do if no node answers. If the nodes fail in different ways, the variant that
/// is declared last takes precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionHint {
    /// The default: the nodes may be stopped, so advise starting them.
    Start,
    /// Like `Start`, for servers that this machine reaches over a network.
    Network,
    /// Like `Start`, for listed servers (provider `hosts`) in a folder that did not create the
    /// cluster. Its list of servers may be out of date.
    Login,
    /// Like `Start`, where a security group admits only some addresses.
    SecurityGroup,
    /// Like `Start`, in a folder that knows no manager yet.
    Seeds,
    /// A node answers, but has reached one of its limits.
    Busy,
    /// The nodes' port is closed, and a server refuses the connection for the tunnel.
    SshRefused,
    /// The nodes' port is closed, and a server refuses the login for the tunnel.
    SshLogin,
    /// A node can be reached, but the node rejects our certificate, or we reject the node's
    /// certificate.
    Certificate,
    /// A manager can be reached, but this folder does not know it.
    UnknownManager,
    /// A node can be reached, but our certificate has expired.
    Expired,
    /// The client uses the `control.sock` of one node, so it cannot ask another one.
    OtherSocket,
    /// A node accepts connections, but does not answer in time.
    Overloaded,
}

impl ConnectionHint {
    pub fn of(status: &Status) -> ConnectionHint {
        match TransportError::verdict(status) {
            Some(PkiError::UnknownManager(_)) => ConnectionHint::UnknownManager,
            Some(PkiError::NotAManager(_)) => ConnectionHint::Start,
            _ if TransportError::rejected(status).is_some()
                || RefusalCode::Unlisted.is_in(status) =>
            {
                ConnectionHint::Certificate
            }
            _ if RefusalCode::Busy.is_in(status) => ConnectionHint::Busy,
            _ => ConnectionHint::Start,
        }
    }

    fn hint(self) -> &'static str {
        match self {
            ConnectionHint::Start => {
                "`disco bootstrap` starts stopped instances again; if managers are off for good, \
                 `disco recover` continues without them; if all are lost, `disco restore` makes a \
                 new cluster from the backups"
            }
            ConnectionHint::Network => {
                "check this computer's network or VPN, that the servers are on, and that no \
                 firewall blocks this computer. `disco bootstrap` starts stopped nodes again. Only \
                 if managers are off for good, `disco recover` continues without them; if all are \
                 lost, `disco restore` makes a new cluster from the backups"
            }
            ConnectionHint::Login => {
                "if the cluster has other servers by now, copy its current hosts.js into this \
                 folder, or get a new login with `disco ca issue`; if it is down, `disco \
                 bootstrap` in the folder that made it starts stopped instances again"
            }
            ConnectionHint::SecurityGroup => {
                "if your public address has changed, the security group keeps you out: `disco \
                 bootstrap` in the folder that made the cluster admits its new address, or those of \
                 `allow` in client.js. It also starts stopped instances again, so stop a machine that \
                 hangs in the provider's console first, which keeps its data; if managers are off \
                 for good, `disco recover` continues without them. If all are lost, `disco \
                 bootstrap` lists the disks that still have the newest data, and prints the way \
                 back; `disco restore` alone brings back only the backups"
            }
            ConnectionHint::Overloaded => OVERLOADED_HINT,
            ConnectionHint::Busy => "try again when other commands have finished",
            ConnectionHint::SshRefused => {
                "the server refuses SSH connections from this computer; its services may be fine. \
                 Each command makes one connection, and `ufw limit ssh` allows only five in 30 s: \
                 wait a minute, or exempt your address on the server with `ufw insert 1 allow from \
                 ADDRESS to any port 22`. If `ssh` stays refused, check sshd and fail2ban there"
            }
            ConnectionHint::SshLogin => {
                "this folder reaches the cluster through SSH, so `ssh` must be able to log in. \
                 Without a terminal, `ssh-add` your key first, or set SSH_ASKPASS"
            }
            ConnectionHint::Seeds => {
                "start a node; if the name in .disco/seeds does not lead to it from here, write \
                 HOST:PORT into .disco/addresses"
            }
            ConnectionHint::Certificate => {
                "a folder needs a new certificate after `disco ca rotate` or `disco ca revoke`, \
                 or after 6 to 12 months without use: `disco bootstrap` gets one in the folder \
                 that made the cluster. For another folder, run `disco ca issue DIR` in one that \
                 has access. A wrong clock has the same effect: `disco doctor` compares the \
                 clocks"
            }
            ConnectionHint::Expired => {
                "this folder's login has expired: in the folder that made the cluster, `disco \
                 bootstrap` renews it. For another folder or for CI, an administrator makes a new \
                 one with `disco ca issue`"
            }
            ConnectionHint::UnknownManager => {
                "if all managers were replaced since this folder was last used, `disco ca issue \
                 DIR` writes the new ones into DIR: run it in a folder that still has access, or \
                 on a manager with `--socket DATA_DIR/control.sock`; if neither is possible, \
                 remove .disco/managers, and `disco` trusts the first manager of the cluster that \
                 answers"
            }
            ConnectionHint::OtherSocket => {
                "--socket must name the control.sock of a running discod; most commands need a \
                 manager"
            }
        }
    }
}

impl CallError {
    /// Converts the error into a message for the user, whose first line is `summary`, for example
    /// "cannot set key `a`". If no node has answered, it lists each address with its error, and
    /// adds a hint.
    pub fn failure(self, summary: impl Into<String>) -> Failure {
        match self {
            CallError::Refused { code: Code::Unauthenticated, why: reason, coded } => {
                Failure::negative(summary)
                    .coded(coded)
                    .because(reason)
                    .hint(ConnectionHint::Certificate.hint())
            }
            CallError::Refused { why: reason, coded, .. } => {
                Failure::negative(summary).coded(coded).because(reason)
            }
            CallError::Unanswered { tried, remedy } => {
                let failure = Failure::negative(summary).coded(ErrorCode::own("unanswered"));
                let failure = if tried.is_empty() {
                    failure.because("this folder does not know any node's address")
                } else {
                    failure
                };
                let failure = tried.into_iter().fold(failure, |f, (address, reason)| {
                    f.because(format!("{address}: {reason}"))
                });
                failure.hint(remedy.hint())
            }
        }
    }

    pub fn is_unanswered(&self) -> bool {
        matches!(self, CallError::Unanswered { .. })
    }

    /// Whether a node was reached, but one side has rejected the other's certificate.
    pub fn is_certificate_refused(&self) -> bool {
        matches!(
            self,
            CallError::Refused { code: Code::Unauthenticated, .. }
                | CallError::Unanswered {
                    remedy: ConnectionHint::Certificate | ConnectionHint::Expired,
                    ..
                }
        )
    }

    /// Whether a recovery was refused because there is a leader.
    pub fn has_leader(&self) -> bool {
        let CallError::Refused { coded, .. } = self else { return false };
        let reason = coded.reason.as_ref().and_then(RefusalReason::read);
        matches!(reason, Some(RefusalReason::HasLeader { .. }))
    }

    /// Whether a node has refused the call with this code.
    pub fn is(&self, code: RefusalCode) -> bool {
        matches!(self, CallError::Refused { coded, .. } if coded.code == code.as_str())
    }

    pub fn is_not_found(&self) -> bool {
        matches!(self, CallError::Refused { code: Code::NotFound, .. })
    }
}

impl IntoFailure for CallError {
    fn into_failure(self, what: String) -> Failure {
        self.failure(what)
    }
}

/// The managers listed in a status reply.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ManagerList {
    pub ids: Vec<NodeId>,
    /// The addresses, in the order in which to try them. The leader comes first, and lost nodes
    /// come last.
    pub addresses: Vec<String>,
}

impl ManagerList {
    /// Lists the managers in `status`. Raft learners count as managers, too, because each member of
    /// the Raft group has the cluster's keys. The result is empty if the node that answered knows
    /// no leader, because that node's list may be out of date.
    pub fn of(status: &v1::Status) -> ManagerList {
        // `member` is the node's Raft member id, or 0 if it is not in the Raft group.
        let mut nodes: Vec<&v1::Node> = status
            .nodes
            .iter()
            .filter(|node| node.member != 0 && !node.address.is_empty())
            .collect();
        if status.leader.is_none() {
            nodes.clear();
        }
        // Put the most useful addresses first: the leader, the other voters (role `manager`), the
        // learners, and last the lost nodes.
        nodes.sort_by_key(|node| (node.is(NodeState::Lost), !node.is_manager(), !node.leader));
        ManagerList {
            ids: nodes.iter().filter_map(|node| node.id.parse().ok()).collect(),
            addresses: nodes.into_iter().map(|node| node.address.clone()).collect(),
        }
    }
}

/// Removes empty and duplicate addresses, and keeps the order of the others.
pub fn distinct(addresses: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    addresses
        .into_iter()
        .filter(|address| !address.is_empty() && seen.insert(address.clone()))
        .collect()
}

/// The addresses at which a client outside the provider's network reaches these managers. `None`:
/// the leader does not know all of these addresses yet.
///
/// The cluster's public address is the only address that never changes. So the list includes it
/// too, even if it is currently attached to a worker.
fn public_addresses(status: &v1::Status, managers: &[NodeId]) -> Option<Vec<String>> {
    let manager_addresses: Option<Vec<String>> = managers
        .iter()
        .map(|id| status.public_node_addresses.get(&id.to_string()).cloned())
        .collect();
    let awaits_cluster_address =
        status.launch.contains_key(parameter::ADDRESS) && status.public_address.is_none();
    if awaits_cluster_address {
        return None;
    }
    Some(distinct(manager_addresses?.into_iter().chain(status.public_address.clone())))
}

#[derive(Clone)]
struct Endpoint {
    address: String,
    grpc: DiscoClient<Channel>,
    channel: Channel,
    /// A longer timeout for each attempt, set once the node has proved slow; see `slow_nodes`.
    raised_timeout: Option<Duration>,
}

impl Endpoint {
    fn new(channel: Channel) -> Endpoint {
        Endpoint {
            address: channel.address().to_owned(),
            grpc: channel.admin_client(),
            channel,
            raised_timeout: None,
        }
    }
}

/// How the client authenticates itself and the nodes.
#[derive(Clone)]
enum Key {
    /// The `control.sock` of one node: there are no other addresses.
    Socket,
    Certificate(Arc<TlsTrust>, KnownManagers),
}

/// A connection to a cluster. The stored managers, addresses and certificate authorities are
/// updated only from the answers of managers.
///
/// Each write has a client id and a sequence number, so the cluster applies it only once. The
/// client can therefore repeat a write after every temporary failure: no connection, a lost answer,
/// a busy node, no leader. It does not repeat a request that was refused.
pub struct Client {
    spawner: Spawner,
    key: Key,
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint that the next request tries first.
    preferred_endpoint: usize,
    time_limits: TimeLimits,
    /// This client's random id, and the number of its last write. Together they let the cluster
    /// recognize a repeated write.
    client: u64,
    sequence: u64,
    /// True if this machine cannot reach the addresses that nodes advertise. The client then
    /// ignores those addresses.
    needs_public_addresses: bool,
    /// Where to look if no known manager answers.
    seeds: Vec<String>,
    /// The project folder, whose hosts.js provides additional seeds.
    folder: Option<Box<Context>>,
    /// For tunnels to nodes whose port is closed.
    ssh: Option<Box<tunnels::SshAccess>>,
    /// The default advice if no node can be reached. A more specific failure overrides it.
    hint: ConnectionHint,
    /// The diagnosis of the last request, if no node has answered it.
    last_failure_hint: Option<ConnectionHint>,
    /// Reads that are sent together, or their saved replies.
    read_group: ReadGroup,
}

impl Client {
    /// A client for the cluster of `context`. The client uses `--socket`, or the folder's addresses
    /// and certificate.
    ///
    /// # Errors
    /// The folder has no cluster yet, or its files are damaged.
    pub fn open(context: &Context, spawner: &Spawner) -> Result<Client, Failure> {
        if let Some(path) = &context.socket {
            return Ok(Client::through_socket(path.clone(), spawner));
        }

        let shown = context.folder.display();
        let Some(cluster) = context.cluster()? else {
            let hint = if context.is_local_run {
                "`disco --local up` runs the folder on this machine"
            } else if context.folder.join("client.js").exists() {
                &format!(
                    "`disco up` or `disco bootstrap` creates the one that client.js describes; \
                     {CONNECT_HINT}"
                )
            } else {
                "`disco up` creates one for a Compose file; otherwise run `disco init`, then \
                 `disco bootstrap`; use `--dir` for another folder"
            };
            return Err(Failure::negative(format!("there is no cluster in {shown}"))
                .coded(ErrorCode::own("no_cluster"))
                .hint(hint));
        };

        // A partly restored cluster would look healthy, and start services with empty volumes.
        if context.file(RESTORING).exists() {
            return Err(Failure::negative("the restore of this cluster has not finished")
                .hint("the same `disco restore` continues it, and `disco destroy` abandons it"));
        }
        let (Some(identity), addresses) = (context.identity()?, context.addresses()?) else {
            return Err(Failure::negative(format!(
                "the creation of cluster `{}` was interrupted",
                cluster.name
            ))
            .hint(
                "`disco bootstrap` continues the creation; `disco destroy` deletes the cluster's \
                 machines, which cost money in a cloud",
            ));
        };
        if !disco_provider::LocalProvider::moved_instances(&context.disco()).is_empty() {
            return Err(Failure::negative("this folder was moved since its nodes started")
                .hint("`disco up` or `disco bootstrap` restarts them here, with their data"));
        }

        // Choose the advice to show if no node answers.
        let seeds = context.seeds()?;
        let hint = if addresses.is_empty() && !seeds.is_empty() {
            ConnectionHint::Seeds
        } else if cluster.provider == "aws" {
            ConnectionHint::SecurityGroup
        } else if cluster.provider == "hosts" && context.own_cluster()?.is_none() {
            ConnectionHint::Login
        } else if cluster.provider == "local" {
            ConnectionHint::Start
        } else {
            ConnectionHint::Network
        };

        let client = Client {
            hint,
            seeds,
            folder: Some(Box::new(context.clone())),
            ..Client::with_certificate(&identity, &addresses, spawner)?.with_ssh_of(context)
        };
        if !client.renews_itself() {
            client.warn_of_expiry();
        }
        Ok(if cluster.is_elsewhere() { client.called_from_outside() } else { client })
    }

    /// A client for the node with this `control.sock`, and for no other node.
    pub fn through_socket(path: PathBuf, spawner: &Spawner) -> Client {
        Client::through_socket_with(path, spawner, slow_nodes::socket_limits())
    }

    pub fn through_socket_with(path: PathBuf, spawner: &Spawner, limits: ChannelLimits) -> Client {
        let channel = Channel::unix(spawner.clone(), path, limits);
        let endpoint = Endpoint::new(channel);
        Client::new(spawner, Key::Socket, vec![endpoint])
    }

    /// # Errors
    /// The certificate, its key or the CA is damaged.
    pub fn with_certificate(
        identity: &Identity,
        addresses: &[String],
        spawner: &Spawner,
    ) -> Result<Client, Failure> {
        let managers = KnownManagers::new(identity.managers.clone());
        let mut client = Client::new(
            spawner,
            Key::Certificate(crate::cluster::certificate::trust(identity)?, managers),
            Vec::new(),
        );
        client.use_advertised_addresses_if_reachable(addresses);
        Ok(client)
    }

    /// Creates a client for `endpoints` with the default settings: no seeds, no SSH tunnels, and a
    /// random client id. `key` says how it authenticates: with a certificate, or through a Unix
    /// socket.
    fn new(spawner: &Spawner, key: Key, endpoints: Vec<Endpoint>) -> Client {
        Client {
            spawner: spawner.clone(),
            key,
            endpoints,
            preferred_endpoint: 0,
            time_limits: TimeLimits::default(),
            client: random(),
            sequence: 0,
            // Assume that this machine can reach the addresses that the nodes advertise.
            needs_public_addresses: false,
            seeds: Vec::new(),
            folder: None,
            ssh: None,
            // If no node answers, the error advises the user to start the cluster.
            hint: ConnectionHint::Start,
            last_failure_hint: None,
            // No reads are being batched, and no replies are cached.
            read_group: ReadGroup::None,
        }
    }

    /// From now on, the client ignores the addresses that nodes advertise, and uses the public ones
    /// that the provider reports.
    pub fn called_from_outside(mut self) -> Client {
        self.needs_public_addresses = true;
        self
    }

    /// Lets the client use the folder's SSH logins if the nodes' port is closed.
    pub fn with_ssh_of(mut self, context: &Context) -> Client {
        self.ssh = tunnels::SshAccess::of(context).map(Box::new);
        self
    }

    pub fn with_time_limits(mut self, time_limits: TimeLimits) -> Client {
        self.time_limits = time_limits;
        self
    }

    pub fn set_time_limits(&mut self, time_limits: TimeLimits) {
        self.time_limits = time_limits;
    }

    pub fn time_limits(&self) -> TimeLimits {
        self.time_limits
    }

    /// Returns the error for a request that no node has answered. `tried` pairs each address with
    /// its failure. The error's advice is `remedy`, unless this client's default hint takes
    /// precedence.
    pub fn unanswered(&self, tried: Vec<(String, String)>, remedy: ConnectionHint) -> CallError {
        let least =
            if matches!(self.key, Key::Socket) { ConnectionHint::OtherSocket } else { self.hint };
        CallError::Unanswered { tried, remedy: remedy.max(least) }
    }

    /// The hint for the last request, if it has failed although a node runs. Callers show it
    /// instead of advising a recovery or a restore, which would harm a healthy cluster.
    pub fn hint_if_running(&self) -> Option<&'static str> {
        self.last_failure_hint
            .filter(|remedy| *remedy >= ConnectionHint::Busy)
            .map(ConnectionHint::hint)
    }

    /// Updates the known managers and their addresses from a manager's status.
    pub fn learn(&mut self, status: &v1::Status) {
        let managers = ManagerList::of(status);
        if managers.ids.is_empty() {
            return;
        }
        // Nodes in a cloud advertise private addresses, which this machine cannot reach. Connect to
        // their public addresses instead.
        if self.needs_public_addresses
            && let Some(addresses) = public_addresses(status, &managers.ids)
        {
            self.set_addresses(&addresses);
        }
        if let Key::Certificate(_, trusted_managers) = &self.key {
            trusted_managers.replace(managers.ids);
        }
        self.use_advertised_addresses_if_reachable(&managers.addresses);
    }

    /// Uses the addresses that nodes advertise, if this machine can reach them.
    fn use_advertised_addresses_if_reachable(&mut self, addresses: &[String]) {
        if !self.needs_public_addresses {
            self.set_addresses(addresses);
        }
    }

    /// Replaces the list of addresses. If an address is in both the old and the new list, its
    /// connection is kept. Does nothing for a client that uses a node's Unix socket.
    pub fn set_addresses(&mut self, addresses: &[String]) {
        let Key::Certificate(trust, managers) = &self.key else { return };
        let last_good =
            self.endpoints.get(self.preferred_endpoint).map(|endpoint| endpoint.address.clone());
        let mut old = std::mem::take(&mut self.endpoints);
        for address in addresses.iter().take(limits::NODES_MAX) {
            let reused = old
                .iter()
                .position(|endpoint| endpoint.address == *address)
                .map(|i| old.swap_remove(i));
            let new_endpoint = || {
                let tls = trust.client_tls(ExpectedServer::SavedManager(managers.clone()));
                // The channel connects directly, or through an SSH tunnel if one has been opened.
                let timeouts = slow_nodes::port_limits();
                Endpoint::new(tunnels::channel(&self.spawner, address.clone(), tls, timeouts))
            };
            self.endpoints.push(reused.unwrap_or_else(new_endpoint));
        }
        self.preferred_endpoint = self
            .endpoints
            .iter()
            .position(|endpoint| Some(&endpoint.address) == last_good.as_ref())
            .unwrap_or(0);
    }

    /// The known addresses, in the order in which the next request tries them.
    pub fn addresses(&self) -> Vec<String> {
        let count = self.endpoints.len();
        (0..count)
            .map(|offset| {
                self.endpoints[(self.preferred_endpoint + offset) % count].address.clone()
            })
            .collect()
    }

    /// Whether the node that has answered last is on this machine.
    pub fn is_local(&self) -> bool {
        let is_loopback = |endpoint: &Endpoint| {
            endpoint.address.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_loopback())
        };
        matches!(self.key, Key::Socket)
            || self.endpoints.get(self.preferred_endpoint).is_some_and(is_loopback)
    }

    /// Makes the next request begin with another address.
    pub fn try_next_address(&mut self) {
        if !self.endpoints.is_empty() {
            self.preferred_endpoint = (self.preferred_endpoint + 1) % self.endpoints.len();
        }
    }

    /// Sends a request with the default timeout for each attempt, and retries temporary errors.
    async fn call<T, F>(
        &mut self,
        attempt: impl Fn(DiscoClient<Channel>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_timeout(ATTEMPT_TIMEOUT, worth_another_try, attempt).await
    }

    /// Sends a request by calling `attempt` for each address, until a node answers. `may_retry`
    /// decides whether an error allows another attempt.
    ///
    /// `attempt_timeout` limits each attempt. If it is longer than the default, `ATTEMPT_TIMEOUT`,
    /// a request that times out is not repeated, because the node may have carried it out.
    async fn call_with_timeout<T, F>(
        &mut self,
        attempt_timeout: Duration,
        may_retry: fn(&Status) -> bool,
        attempt: impl Fn(DiscoClient<Channel>) -> F,
    ) -> Result<T, CallError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        // The "read group" caches the replies to earlier reads. Discard it, because this request
        // may change the cluster. Callers that only read restore it afterwards.
        self.end_read_group();

        // Box this large future. Inlined into every caller, it overflows a debug build's stack.
        Box::pin(self.try_each_node(attempt_timeout, may_retry, attempt)).await
    }

    /// Looks for another route to a node, usually an SSH tunnel, after requests have been failing
    /// since `failed_since`. Returns whether it found one; the next attempt then takes it.
    async fn turn_to_ssh(&mut self, failed_since: Instant) -> bool {
        let Some(ssh) = &mut self.ssh else { return false };
        let channels = Vec::from_iter(self.endpoints.iter().map(|it| it.channel.clone()));
        let found = Box::pin(ssh.find_route(&channels, failed_since)).await;
        self.preferred_endpoint = found.unwrap_or(self.preferred_endpoint);
        found.is_some()
    }
}

fn is_not_a_manager(status: &Status) -> bool {
    matches!(TransportError::verdict(status), Some(PkiError::NotAManager(_)))
}

/// Returns whether the error may be temporary, so that the request should be repeated.
fn worth_another_try(status: &Status) -> bool {
    // gRPC has the same code for "too much to do now" and "more than is allowed". Our own codes
    // (`disco-code`) tell them apart.
    let exceeds_limit = RefusalCode::Limit.is_in(status);
    let temporary_codes = [
        Code::Unavailable,
        Code::ResourceExhausted,
        Code::DeadlineExceeded,
        Code::Cancelled,
        Code::Aborted,
        Code::Unknown,
    ];
    temporary_codes.contains(&status.code()) && !exceeds_limit
}

/// The error for an answer whose type does not match the request.
pub fn mismatched() -> CallError {
    CallError::Refused {
        code: Code::Internal,
        why: "internal error: the answer belongs to another request".into(),
        coded: ErrorCode::own("internal"),
    }
}

/// A random 64-bit number. Two calls practically never return the same number.
pub fn random() -> u64 {
    u64::from_le_bytes(disco_pki::random_bytes())
}

#[cfg(test)]
pub mod tests;
