//! Sends this node's regular report, and learns from the answer which node is the leader and which
//! nodes are managers.

use super::{Peers, enrolled_route::prefer_seeds, visit::ReportTarget};
use disco_model::{
    base::ids::NodeId,
    cluster::authority::TrustedCas,
    io::Input,
    query::{LogFacts, ManagerAddress, NodeReport},
    report::DOUBLED,
    services::task::NodeOrders,
};
use disco_pki::PkiError;
use proto::{
    TransportError, v1,
    wire::{from_proto, refusal::code_of, to_proto},
};
use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};
use tonic::{Code, Status};

/// How many addresses one report tries. The limit is high so that the seed addresses (those given
/// to this node for joining) are also tried, even if each manager has several former addresses.
const TRIES_MAX: usize = 32;

/// Records that the leader answers at one of this node's seed addresses, but not at the leader's
/// advertised address.
pub(super) struct SeedFallback {
    advertised: String,
    instead: ManagerAddress,
    until: Instant,
}

/// After this time, the leader's own address is tried again.
const DETOUR_FOR: Duration = Duration::from_secs(10);

/// Sends this node's regular report to one address after the other, until the leader answers.
/// Returns the input for the replica (this node's cluster logic): the leader's answer, `Removed`,
/// or else an answer without orders that at most names the leader.
///
/// The addresses in `try_in_order` come first, and then `others`. A server that is not one of the
/// known managers in `try_in_order` must prove that it is a manager.
pub(super) async fn send(
    peers: &Peers,
    report: &NodeReport,
    mut try_in_order: Vec<ManagerAddress>,
    others: Vec<ManagerAddress>,
) -> Input {
    let route = peers.enrolled_route();
    try_in_order.splice(..0, route.iter().filter_map(|route| route.working.clone()));
    let managers: Vec<NodeId> = try_in_order.iter().filter_map(|target| target.node).collect();
    let mut search = LeaderSearch {
        report: report.clone(),
        pending: try_in_order.into_iter().chain(others).rev().collect(),
        tried: Vec::new(),
        // The result if the leader is never reached. So far, no node has even named a leader.
        fallback: none_of(None),
        certificate_errors: Vec::new(),
    };

    while let Some(target) = search.next_target(peers).await {
        let known = target.node.is_some_and(|node| managers.contains(&node));
        // A device's tables contain the address that works, so another address needs new tables.
        if route.as_ref().is_some_and(|route| route.working.as_ref() != Some(&target)) {
            search.report.tables_edition = None;
        }
        match ask(peers, &search.report, &ReportTarget { way: target.clone(), known }).await {
            Ok(answer) => {
                if let Some(mut answer) = search.accept_or_follow(&target, answer) {
                    // The certificates work, so reset the warning about rejected ones.
                    peers.note_rejected(false, "");
                    peers.follow_enrolled_route(&target, &mut answer);
                    remember_working_address(peers, &search.report, target, &answer);
                    return answer;
                }
                if route.is_some() {
                    prefer_seeds(&mut search.pending, &target);
                }
            }
            // Accept this answer from a seed address too, because the server there has proved that
            // it is a manager. If all managers that this node knows have moved or are gone, it can
            // learn of its removal only from the seeds.
            Err(status) if code_of(&status) == "removed" => return Input::Removed,
            // Another process seems to report with this node's identity.
            Err(status) if code_of(&status) == DOUBLED => {
                peers.0.replica.report(Input::DuplicateDetected(target.node));
                // If another node says so, the cause may just be that this node has a new address.
                // So end this round without setting `is_duplicate`: a report from a new address
                // with that flag is always refused.
                let is_other_node = target.node.is_some_and(|node| node != search.report.node);
                // A device asks only managers, which would all give the same answer.
                if route.is_some() || (is_other_node && !search.report.is_duplicate) {
                    return search.fallback;
                }
                // Otherwise mark the report and keep trying, so that the leader learns of the
                // duplicate and shows it in the status.
                search.report.is_duplicate = true;
            }
            Err(status) => search.record_failure(peers, &target, &status),
        }
        search.tried.push(target);
    }

    // Unreachable nodes may come back, but rejected certificates stay rejected. So warn only if the
    // certificate check failed with every node that we asked.
    if let Some(message) = search.certificate_errors.last()
        && search.certificate_errors.len() == search.tried.len()
    {
        peers.note_rejected(true, message);
    }
    search.fallback
}

/// The state of one attempt to deliver a report to the leader.
struct LeaderSearch {
    report: NodeReport,
    /// The addresses that remain, as a stack: the last one is tried next.
    pending: Vec<ManagerAddress>,
    tried: Vec<ManagerAddress>,
    /// The result if the leader never answers.
    fallback: Input,
    certificate_errors: Vec<String>,
}

impl LeaderSearch {
    /// Returns the next address to try in the search for the leader. Returns `None` if no address
    /// is left, or too many have been tried.
    async fn next_target(&mut self, peers: &Peers) -> Option<ManagerAddress> {
        while let Some(target) = self.pending.pop()
            && self.tried.len() < TRIES_MAX
        {
            if self.tried.contains(&target) {
                continue;
            }

            // Replace a seed (an address given for joining) by the addresses that it resolves to.
            // It is `unknown` which nodes are behind them.
            if let Some(addresses) = peers.resolve_seed(&target).await {
                let of_other_nodes =
                    addresses.into_iter().rev().filter(|address| *address != self.report.address);
                self.pending.extend(of_other_nodes.map(ManagerAddress::unknown));
                continue;
            }

            // A recent report could not reach the leader at this address, but did at another one (a
            // "detour"). Count this address as failed, and try the other one at once.
            if let Some(instead) = peers.detour_of(&target.address) {
                self.report.unreachable_managers.push(target.address.clone());
                self.tried.push(target);
                self.pending.push(instead);
                continue;
            }
            return Some(target);
        }
        None
    }

    /// Returns `answer` if `target` is the verified leader. Otherwise queues the nodes that the
    /// answer names, so that they are tried next, and returns `None`.
    fn accept_or_follow(&mut self, target: &ManagerAddress, answer: Input) -> Option<Input> {
        match answer {
            // The target knows no leader, and names the Raft members instead.
            Input::ReportAnswered { leader: None, managers, .. } => {
                let other_members = managers.iter().filter(|peer| peer.node != self.report.node);
                self.pending.extend(
                    other_members.map(|peer| ManagerAddress::to(peer.node, peer.address.clone())),
                );
            }
            // The answer names a leader, but came from a bare address whose node was not verified.
            // Do not act on it. Contact the nodes that it names by their ids, which verifies them.
            Input::ReportAnswered { leader: Some((leader, leader_address)), managers, .. }
                if target.node.is_none() =>
            {
                // Only the leader names both a leader and managers. In that case, also try it at
                // this address, because the address that it advertises may be unreachable.
                let leader_at_target = (!managers.is_empty())
                    .then(|| ManagerAddress::to(leader, target.address.clone()));
                let managers =
                    managers.into_iter().map(|peer| ManagerAddress::to(peer.node, peer.address));
                self.pending.extend(managers.chain(leader_at_target));
                self.pending.push(ManagerAddress::to(leader, leader_address));
            }
            // The target is not the leader, but names the leader.
            Input::ReportAnswered { leader: Some((leader, leader_address)), managers, .. }
                if managers.is_empty() =>
            {
                self.pending.push(ManagerAddress::to(leader, leader_address.clone()));
                // If the leader turns out to be unreachable, return at least its id and address.
                self.fallback = none_of(Some((leader, leader_address)));
            }
            answer => return Some(answer),
        }
        None
    }

    /// Logs and records that the report to `target` has failed with `status`.
    fn record_failure(&mut self, peers: &Peers, target: &ManagerAddress, status: &Status) {
        log::debug!("report to {}: {}", target.address, status.message());
        record_if_unreachable(peers, &mut self.report, target, status);
        warn_if_not_recognized(peers, target, status);
        let is_worker = matches!(TransportError::verdict(status), Some(PkiError::NotAManager(_)));
        if TransportError::rejected(status).is_some() && !is_worker {
            self.certificate_errors.push(status.message().to_owned());
        }
    }
}

/// Remembers a working address of the leader, if the address that it advertises was unreachable and
/// it has answered at `target` instead. For a while (`DETOUR_FOR`), reports then go straight to
/// `target`.
fn remember_working_address(
    peers: &Peers,
    report: &NodeReport,
    target: ManagerAddress,
    answer: &Input,
) {
    if let Input::ReportAnswered { leader: Some((_, advertised)), .. } = answer
        && report.unreachable_managers.contains(advertised)
        && target.address != *advertised
    {
        peers.take_detour(SeedFallback {
            advertised: advertised.clone(),
            instead: target,
            until: Instant::now() + DETOUR_FOR,
        });
    }
}

/// Handles a failure to deliver this node's status `report` to `target`. If the error `status`
/// means that the target is unavailable, tells this node's cluster logic (`replica`). A worker
/// exchanges no Raft messages, so it has no other way to notice that.
fn record_if_unreachable(
    peers: &Peers,
    report: &mut NodeReport,
    target: &ManagerAddress,
    status: &Status,
) {
    let Some(node) = target.node else { return };
    if !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
        return;
    }
    peers.0.replica.report(Input::Unreachable { node });
    // A node that answers adds its own error code. Without one, the connection itself has failed,
    // so list the address in the report that the next manager gets.
    if code_of(status).is_empty() {
        report.unreachable_managers.push(target.address.clone());
        peers.close_standby_line_to(target);
    }
}

/// Warns, only once, if the error `status` means that a manager does not know this node. This
/// applies only to a `target` of which just the address is known, such as one given for joining.
fn warn_if_not_recognized(peers: &Peers, target: &ManagerAddress, status: &Status) {
    if target.node.is_some() || code_of(status) != "unauthenticated" {
        return;
    }
    let has_warned = peers.0.has_logged_unknown_node.swap(true, Ordering::Relaxed);
    if !has_warned {
        log::warn!(
            "the manager at {} does not recognize this node. If that manager has started from the \
             same image while this cluster was off, it is a second cluster: stop it, and let it \
             join with an empty data dir",
            target.address
        );
    }
}

/// The result if no manager has answered the report itself. `leader` is the leader that another
/// node has named, if any.
fn none_of(leader: Option<(NodeId, String)>) -> Input {
    let managers = Vec::new();
    let removed = Vec::new();
    Input::ReportAnswered {
        leader,
        managers,
        removed,
        orders: NodeOrders::default(),
        authorities: TrustedCas::default(),
        leave_seat: None,
    }
}

impl Peers {
    /// If the leader advertises `address` but recently failed to answer there, returns the address
    /// to use instead.
    fn detour_of(&self, address: &str) -> Option<ManagerAddress> {
        let detour = self.0.detour.lock().expect("no code that holds this lock can panic");
        detour
            .as_ref()
            .filter(|detour| detour.advertised == address && detour.until > Instant::now())
            .map(|detour| detour.instead.clone())
    }

    /// Stores `new` unless a detour is still active. A detour is never extended, so that the
    /// leader's own address is tried again.
    fn take_detour(&self, new: SeedFallback) {
        let mut detour = self.0.detour.lock().expect("no code that holds this lock can panic");
        if detour.as_ref().is_none_or(|old| old.until <= Instant::now()) {
            *detour = Some(new);
        }
    }
}

/// Sends this node's status `report` to `target`, and returns the answer as an input for the
/// replica, this node's cluster logic. Also tells the replica about the target's Raft log.
async fn ask(peers: &Peers, report: &NodeReport, target: &ReportTarget) -> Result<Input, Status> {
    let channel = peers.channel_to(target);
    let mut client = channel.peer_client();

    // Replies rarely change, so the last one is cached. Its `edition` works like an HTTP ETag:
    // `exchange` passes it to `send`, and returns the cached reply if that is still current.
    let send = |edition| async move {
        let request =
            v1::ReportRequest { known_edition: Some(edition), ..to_proto::report(report) };
        client.report(request).await.map(tonic::Response::into_inner)
    };
    let reply = peers.0.last_reply.exchange(target, send).await?;

    // `log` has the target's Raft term, its role, and the position at which its log ends.
    let mut log: LogFacts = from_proto::records("log", &reply.log)?;
    // `way` is the target's address and node id. The id is `None` if only the address is known.
    if let Some(node) = target.way.node {
        // Only a leader names both leader and managers.
        let is_leader = !reply.leader.is_empty() && !reply.managers.is_empty();
        log.is_leader |= is_leader;
        if is_leader && reply.keeps_standby_line {
            peers.keep_standby_line(target, &channel, &reply);
        } else if is_leader {
            // The leader's reply says whether this node is unreachable, as behind NAT. If so, keep
            // streams open on which the managers can ask this node to connect to them.
            peers.offer_callbacks(report.node, node, &channel, &reply);
        }
        peers.0.replica.report(Input::LogSeen(node, log));
    }

    let answer = decode_reply(reply)?;
    // A manager that knows no leader lists the Raft members in the field `managers`.
    if let Input::ReportAnswered { leader: None, managers: members, .. } = &answer {
        peers.0.replica.report(Input::MembersNamed(members.clone(), log));
    }
    Ok(answer)
}

/// Converts the reply to a report into `Input::ReportAnswered`. Fails if it is malformed.
fn decode_reply(reply: v1::ReportReply) -> Result<Input, Status> {
    // The nodes that were removed from the cluster.
    let removed = reply
        .removed
        .iter()
        .map(|id| from_proto::node_id(id))
        .collect::<Result<Vec<NodeId>, Status>>()?;
    // The tasks that this node must run.
    let orders: NodeOrders = from_proto::records("orders", &reply.orders)?;
    Ok(Input::ReportAnswered {
        // The field is empty if the answering manager knows no leader.
        leader: if reply.leader.is_empty() {
            None
        } else {
            Some((from_proto::node_id(&reply.leader)?, reply.leader_address))
        },
        managers: from_proto::peers(reply.managers)?,
        removed,
        // The lease says how long this node may keep running tasks that another node could take
        // over. Old leaders send it inside the orders, and newer ones separately, so that the
        // orders can be cached.
        orders: NodeOrders { lease: reply.lease.or(orders.lease), ..orders },
        // The certificate authorities to trust.
        authorities: from_proto::records("authorities", &reply.authorities)?,
        // A Raft member id that was removed from the group, and that this node must stop using.
        leave_seat: from_proto::member(reply.leave_seat),
    })
}
