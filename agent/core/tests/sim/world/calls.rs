//! Simulated gRPC calls. Each call has a request and an answer. Both may be lost, and a request may
//! also arrive twice.
//!
//! This file also reacts to answers as the daemon does. A follower whose replica answers
//! `AskLeader` forwards the request to the leader. A joining node that gets no answer asks the next
//! seed. A node whose report gets no answer tries the next manager.
//!
//! A *history* is one run of the simulator with one seed. A *mutant* is a deliberate bug that the
//! checkers must find (`mutants.rs`).

use crate::{
    cluster::{certificate_status::CertificateFiles, fleet::SHOP_NETWORK},
    counts::Count,
    mutants::Mutant,
    world::{
        Event, World,
        network::{Endpoint, Fate},
        node::{Asked, Body, Process},
    },
};
use disco_core::logic::{raft::SupportedCandidates, token};
use disco_model::{
    base::ids::{MemberId, NodeId, RequestTicket},
    cluster::token::PresentedToken,
    io::Input,
    query::{Answer, LogFacts, ManagerAddress, NodeReport, Principal, Request},
    report::DOUBLED,
};
use std::rc::Rc;

/// The same limit as in the daemon (`drivers/peers/report.rs`).
const REPORT_TRIES_MAX: usize = 32;
/// How often `ask` checks whether the answer has arrived.
const ASKED_EVERY_MS: u64 = 10;

/// Returns the token in the form that the driver passes to the replica after verifying that the
/// client has the secret.
pub fn shown(secret: &str) -> PresentedToken {
    PresentedToken::new(secret, token::key_of(secret))
}

pub struct Call {
    pub caller: Caller,
    to: usize,
}

#[derive(Clone)]
pub enum Caller {
    /// A client of the workload.
    Client(usize),
    /// The administrator of the workload.
    Admin,
    /// A scripted scenario (`plays.rs`), or the simulated user who repairs the cluster at the end
    /// of a history.
    Stage,
    /// A script hook, with the term in which it ran.
    Script {
        term: u64,
    },
    /// A user who runs `disco plan` or `disco eval`.
    Onlooker,
    /// A joining node with a token that expired long ago.
    TooLate,
    /// One of many simultaneous clients, each of which writes once and does not retry
    /// (`cluster/crowd.rs`).
    Crowd,
    /// A client that asks to join but has no machine, for example a thief that uses another node's
    /// token.
    Thief {
        secret: String,
        key: Vec<u8>,
    },
    Join {
        host: usize,
        life: u64,
    },
    Report(Box<Reporting>),
    AddMember {
        host: usize,
        life: u64,
        node: NodeId,
        member: MemberId,
    },
    RemoveMember {
        host: usize,
        life: u64,
        node: NodeId,
        member: MemberId,
    },
    /// A follower that forwards a client's request to the leader.
    Forward {
        host: usize,
        life: u64,
        asked: Asked,
    },
}

/// A report in progress. The node sends it to one manager after another until one of them answers.
#[derive(Clone)]
pub struct Reporting {
    host: usize,
    life: u64,
    report: NodeReport,
    left: Vec<ManagerAddress>,
    /// Nodes that may have become managers. Each gets the report only if it proves to be a manager.
    others: Vec<ManagerAddress>,
    /// The managers that were asked. The last one has not answered yet.
    asked: Vec<ManagerAddress>,
    /// The leader, if a known manager named it instead of answering the report.
    directed: Option<(NodeId, String)>,
}

impl Caller {
    pub fn process(&self) -> Option<(usize, Option<u64>)> {
        match self {
            Caller::Client(_)
            | Caller::Admin
            | Caller::Stage
            | Caller::Script { .. }
            | Caller::Onlooker
            | Caller::Thief { .. } => None,
            Caller::TooLate | Caller::Crowd => None,
            Caller::Report(reporting) => Some((reporting.host, Some(reporting.life))),
            Caller::Join { host, life }
            | Caller::AddMember { host, life, .. }
            | Caller::RemoveMember { host, life, .. }
            | Caller::Forward { host, life, .. } => Some((*host, Some(*life))),
        }
    }

    fn endpoint(&self) -> Endpoint {
        self.process().map_or(Endpoint::Outside, |(host, _)| Endpoint::Host(host))
    }

    fn carries_keyring(&self) -> bool {
        matches!(self, Caller::AddMember { .. } | Caller::RemoveMember { .. })
    }
}

impl World {
    /// Makes one attempt at a call. Within `timeout`, the caller gets either an answer or `None`.
    pub fn call(
        &mut self,
        caller: Caller,
        to: Option<usize>,
        principal: Principal,
        body: Rc<Body>,
        timeout: u64,
    ) -> u64 {
        let call = self.id();
        let from = caller.endpoint();
        let forwarded = matches!(caller, Caller::Forward { .. });
        let keyring = caller.carries_keyring();
        self.calls.insert(call, Call { caller, to: to.unwrap_or(0) });
        self.at(self.now + timeout, Event::CallReturn { call, answer: None });
        let Some(to) = to.filter(|host| self.is_up(*host)) else {
            // Either the connection is refused quickly, or the call times out.
            if self.rng.chance(600) {
                self.later((1, 20), Event::CallReturn { call, answer: None });
            }
            return call;
        };
        // The answer uses the caller's connection, so certificates are checked only here.
        let met = self.believe_each_other(from, Endpoint::Host(to));
        let carried = self.carry(from, Endpoint::Host(to), self.options.call_loss);
        let fate =
            if met && !self.refuses_calls(from, to) { carried } else { Fate::Lost { cut: true } };
        let arrive = |body: &Rc<Body>| Event::CallArrive {
            host: to,
            call,
            from,
            principal: principal.clone(),
            body: body.clone(),
            forwarded,
        };
        match fate {
            Fate::Lost { .. } => {
                self.counts.add(Count::CallsLost);
                if keyring {
                    self.counts.add(Count::KeyringCallsLost);
                }
            }
            Fate::Once(first) => self.at(first, arrive(&body)),
            Fate::Twice(first, second) => {
                self.at(first, arrive(&body));
                self.at(second, arrive(&body));
            }
        }
        call
    }

    /// Sends a user's request to the machine `host`, or to the leader if `host` is `None`. Runs the
    /// simulation until the call ends.
    pub fn ask(
        &mut self,
        host: Option<usize>,
        request: Request,
        patience_ms: u64,
    ) -> Option<Answer> {
        let to = host.or_else(|| self.leader());
        self.heard = None;
        self.call(Caller::Stage, to, Principal::Admin, Rc::new(Body::Ask(request)), patience_ms);
        let end = self.now + patience_ms;
        while self.heard.is_none() && self.now <= end {
            self.run_until(self.now + ASKED_EVERY_MS);
        }
        self.heard.take().flatten()
    }

    pub fn call_arrives(
        &mut self,
        host: usize,
        call: u64,
        from: Endpoint,
        principal: Principal,
        body: Rc<Body>,
        forwarded: bool,
    ) {
        if let (Endpoint::Host(from), Body::Ask(Request::Report(report))) = (from, &*body)
            && !self.report_arrives(from, host, report)
        {
            return;
        }
        let ticket = RequestTicket(self.id());
        let sender = match from {
            Endpoint::Host(host) => Some(self.machines[host].identity.node),
            Endpoint::Outside => None,
        };
        let Some(running) = self.machines[host].running() else { return };
        if matches!(&*body, Body::Ask(Request::Report(report)) if running.removed.contains(&report.node))
        {
            let answer = Answer::Refused {
                code: "removed",
                why: "the node was removed".into(),
                reason: None,
            };
            return self.send_back(host, &Asked { call, from, principal, body, forwarded }, answer);
        }
        // Check permissions as the API's authorizer does: refuse unknown nodes, and let only
        // managers assign seats.
        let admitted = match &*body {
            Body::AddMember { from, .. } | Body::RemoveMember { from, .. } => {
                running.knows_as_manager(*from)
            }
            Body::Ask(Request::Report(report)) => running.knows(report.node),
            Body::Ask(Request::Join { .. }) => true,
            Body::Ask(_) => sender.is_none_or(|sender| running.knows_as_manager(sender)),
        };
        if let (false, Body::Ask(Request::Report(_)), Some(access)) =
            (admitted, &*body, &running.access)
            && let Some((leader, address)) = access.leader.clone()
        {
            self.counts.add(Count::StrangersDirected);
            return self.at(
                self.now + 1,
                Event::CallReturn { call, answer: Some(Answer::AskLeader { leader, address }) },
            );
        }
        if !admitted {
            return self.at(self.now + 1, Event::CallReturn { call, answer: None });
        }
        let body = match &*body {
            Body::Ask(Request::Join { token, node })
                if self.mutant == Some(Mutant::TokenNotBoundToItsKey) =>
            {
                let holder = self
                    .machines
                    .iter()
                    .position(|machine| shown(&machine.identity.secret) == *token);
                let node = holder.map_or(node.clone(), |holder| self.joiner(holder));
                Rc::new(Body::Ask(Request::Join { token: token.clone(), node }))
            }
            _ => body,
        };
        let Some(running) = self.machines[host].running() else { return };
        let asked =
            Asked { call, from, principal: principal.clone(), body: body.clone(), forwarded };
        running.tickets.insert(ticket, asked);
        let input = match &*body {
            Body::Ask(request) => Input::Request { ticket, principal, request: request.clone() },
            Body::AddMember { from, member, keyring } => {
                Input::AddMember { ticket, from: *from, member: *member, keyring: keyring.clone() }
            }
            Body::RemoveMember { from, member } => {
                Input::RemoveMember { ticket, from: *from, member: *member }
            }
        };
        self.note(4, host as u64, || format!("n{host} gets a request: {}", brief(&body)));
        self.input(host, input);
        if from == Endpoint::Outside && self.rng.chance(5) {
            self.counts.add(Count::Cancelled);
            let life = Some(self.machines[host].life);
            self.at(self.now, Event::Tell { host, life, input: Input::Cancelled { ticket } });
        }
    }

    /// Carries out `Effect::Reply`.
    pub fn reply(&mut self, host: usize, ticket: RequestTicket, answer: Answer) {
        let Some(running) = self.machines[host].running() else { return };
        let Some(asked) = running.tickets.remove(&ticket) else {
            panic!(
                "violation: n{host} answered ticket {} twice, or without a request: {answer:?}",
                ticket.0
            );
        };
        if let (Answer::AskLeader { address, .. }, Body::Ask(request)) = (&answer, &*asked.body) {
            // Forward a request only once. Otherwise two nodes that each consider the other the
            // leader would forward it forever. Reports are never forwarded, because the reporting
            // node asks the leader itself.
            if !asked.forwarded && !matches!(request, Request::Report(_)) {
                self.counts.add(Count::Forwarded);
                let to = self.host_at(address);
                let principal = asked.principal.clone();
                let body = asked.body.clone();
                let life = self.machines[host].life;
                self.call(Caller::Forward { host, life, asked }, to, principal, body, 8_000);
                return;
            }
        }
        self.send_back(host, &asked, answer);
    }

    fn send_back(&mut self, host: usize, asked: &Asked, answer: Answer) {
        let fate = self.carry(Endpoint::Host(host), asked.from, self.options.call_loss);
        match fate {
            Fate::Lost { .. } => self.counts.add(Count::CallRepliesLost),
            Fate::Once(at) | Fate::Twice(at, _) => {
                self.at(at, Event::CallReturn { call: asked.call, answer: Some(answer) })
            }
        }
    }

    pub fn call_returns(&mut self, call: u64, answer: Option<Answer>) {
        let Some(Call { caller, to }) = self.calls.remove(&call) else { return };
        if let Some(answer) = &answer {
            self.note(5, call, || format!("n{to} answers call {call}: {}", short(answer)));
        }
        match caller {
            Caller::Client(client) => self.client_hears(client, call, answer),
            Caller::Admin => self.admin_hears(call, answer),
            Caller::Stage => self.heard = Some(answer),
            Caller::Script { term } => self.script_hears(term, answer),
            Caller::Onlooker => self.onlooker_hears(answer),
            Caller::Thief { secret, key } => self.thief_hears(&secret, &key, answer),
            Caller::TooLate => {
                assert!(
                    !matches!(answer, Some(Answer::Joined(_))),
                    "violation: an expired token admitted a node"
                )
            }
            Caller::Crowd => {}
            Caller::Join { host, life } => self.join_hears(host, life, answer),
            Caller::Report(reporting) => self.report_hears(*reporting, answer),
            Caller::AddMember { host, life, node, member } => {
                let ok = matches!(answer, Some(Answer::Written { .. }));
                self.at(
                    self.now,
                    Event::Tell {
                        host,
                        life: Some(life),
                        input: Input::MemberAdded { node, member, ok },
                    },
                );
            }
            Caller::RemoveMember { host, life, node, member } => {
                let ok = matches!(answer, Some(Answer::Written { .. }));
                self.at(
                    self.now,
                    Event::Tell {
                        host,
                        life: Some(life),
                        input: Input::MemberRemoved { node, member, ok },
                    },
                );
            }
            Caller::Forward { host, asked, .. } => {
                let none = || Answer::Unavailable { reason: "the leader did not answer".into() };
                let answer = answer
                    .filter(|answer| !matches!(answer, Answer::AskLeader { .. }))
                    .unwrap_or_else(none);
                self.send_back(host, &asked, answer);
            }
        }
    }

    // ---- reports

    pub fn report(
        &mut self,
        host: usize,
        mut report: NodeReport,
        try_in_order: Vec<ManagerAddress>,
        mut others: Vec<ManagerAddress>,
    ) {
        if self.mutant == Some(Mutant::FirstAddressReported) {
            report.address = self.machines[host].address.clone();
        }
        let life = self.machines[host].life;
        if self.mutant == Some(Mutant::OneProcessNumber) {
            report.boot = 0;
        }
        let is_starting = self
            .consensus(host)
            .is_some_and(|consensus| consensus.supported() == SupportedCandidates::NONE);
        if self.mutant == Some(Mutant::ForgottenVote) && is_starting {
            // The mutant skips the wait for the other voters, because their answers would hide the
            // effect of the forgotten vote.
            let input =
                Input::LogSeen(report.node, LogFacts { is_leader: true, ..LogFacts::default() });
            self.at(self.now, Event::Tell { host, life: Some(life), input });
        }
        if self.mutant
            == Some(if report.is_leader {
                Mutant::LeaderDoesNotAsk
            } else {
                Mutant::StartsWithoutAsking
            })
            && (report.is_leader || is_starting)
        {
            return;
        }
        others.retain(|other| !try_in_order.contains(other));
        let mut left: Vec<ManagerAddress> =
            try_in_order.into_iter().chain(others.clone()).rev().collect();
        if !report.is_leader && (self.machines[host].instance.is_none() || self.network.has_moved) {
            left.splice(0..0, self.managers_in_dns().into_iter().rev());
        }
        self.report_goes_on(Reporting {
            host,
            life,
            report,
            left,
            others,
            asked: Vec::new(),
            directed: None,
        });
    }

    fn report_goes_on(&mut self, mut reporting: Reporting) {
        let next = reporting.left.pop().filter(|_| reporting.asked.len() < REPORT_TRIES_MAX);
        let Some(way) = next else { return self.report_ends(reporting, None) };
        if reporting.asked.contains(&way) {
            return self.report_goes_on(reporting);
        }
        let node = self.machines[reporting.host].identity.node;
        // TLS checks the id of the node that answers. So a different node that now has this address
        // gets no report.
        let to = self.host_at(&way.address).filter(|to| {
            way.node.is_none_or(|expected| self.machines[*to].identity.node == expected)
        });
        let must_be_manager = way.node.is_none() || reporting.others.contains(&way);
        let to = to.filter(|to| !must_be_manager || self.machines[*to].disk.keyring.is_some());
        let body = Rc::new(Body::Ask(Request::Report(reporting.report.clone())));
        reporting.asked.push(way);
        self.call(Caller::Report(Box::new(reporting)), to, Principal::Node(node), body, 1_500);
    }

    fn report_hears(&mut self, mut reporting: Reporting, answer: Option<Answer>) {
        let asked = reporting.asked.last().and_then(|way| way.node);
        let is_known = asked.is_some();
        let host = reporting.host;
        let life = Some(reporting.life);
        if let (Some(node), Some(Answer::Reported { log, .. } | Answer::Leaderless { log, .. })) =
            (asked, &answer)
        {
            let log = if self.mutant == Some(Mutant::LogsNotCompared) {
                Default::default()
            } else {
                *log
            };
            self.at(self.now, Event::Tell { host, life, input: Input::LogSeen(node, log) });
        }
        match answer {
            Some(Answer::Reported { leader, leader_address, managers, .. }) if !is_known => {
                reporting.left.extend(
                    managers.into_iter().map(|peer| ManagerAddress::to(peer.node, peer.address)),
                );
                reporting.left.push(ManagerAddress::to(leader, leader_address));
                self.report_goes_on(reporting);
            }
            Some(Answer::Reported {
                leader,
                leader_address,
                managers,
                removed,
                mut orders,
                authorities,
                leave_seat,
                ..
            }) => {
                if self.mutant == Some(Mutant::OrdersOutOfDate) {
                    self.mix_up(host, &mut orders);
                }
                if self.mutant == Some(Mutant::NeedsLostWithLeader) {
                    orders.memory_needs = None;
                }
                self.mix_up_secrets(&mut orders);
                // The managers' addresses are kept on disk: a restarted worker must find the
                // managers again.
                if !managers.is_empty() {
                    self.machines[host].identity.seeds = managers
                        .iter()
                        .map(|p| ManagerAddress::to(p.node, p.address.clone()))
                        .collect();
                }
                let leader = Some((leader, leader_address));
                let orders = *orders;
                let input = Input::ReportAnswered {
                    leader,
                    managers,
                    removed,
                    orders,
                    authorities,
                    leave_seat,
                };
                self.report_ends(reporting, Some(input));
            }
            Some(Answer::Leaderless { members, log }) => {
                let other_members =
                    members.iter().filter(|peer| peer.node != reporting.report.node);
                reporting.left.extend(
                    other_members.map(|peer| ManagerAddress::to(peer.node, peer.address.clone())),
                );
                self.at(
                    self.now,
                    Event::Tell { host, life, input: Input::MembersNamed(members, log) },
                );
                self.report_goes_on(reporting);
            }
            Some(Answer::Refused { code: "removed", .. }) => {
                self.report_ends(reporting, Some(Input::Removed))
            }
            Some(Answer::Refused { code: DOUBLED, .. }) => {
                self.at(
                    self.now,
                    Event::Tell { host, life, input: Input::DuplicateDetected(asked) },
                );
                if !reporting.report.is_duplicate
                    && asked.is_some_and(|node| node != reporting.report.node)
                {
                    return self.report_ends(reporting, None);
                }
                reporting.report.is_duplicate = true;
                self.report_goes_on(reporting);
            }
            Some(Answer::AskLeader { leader, address }) => {
                reporting.left.push(ManagerAddress::to(leader, address.clone()));
                if is_known {
                    reporting.directed = Some((leader, address));
                }
                self.report_goes_on(reporting);
            }
            answer => {
                if let (None, Some(node)) = (answer, asked) {
                    self.at(
                        self.now,
                        Event::Tell { host, life, input: Input::Unreachable { node } },
                    );
                }
                self.report_goes_on(reporting)
            }
        }
    }

    fn report_ends(&mut self, reporting: Reporting, input: Option<Input>) {
        let Reporting { host, life, directed: leader, .. } = reporting;
        let managers = Vec::new();
        let removed = Vec::new();
        let directed = Input::ReportAnswered {
            leader,
            managers,
            removed,
            orders: Default::default(),
            authorities: Default::default(),
            leave_seat: None,
        };
        self.at(self.now, Event::Tell { host, life: Some(life), input: input.unwrap_or(directed) });
    }

    /// Carries out `Effect::Invite`.
    pub fn invite_lost_node(&mut self, leader: usize, node: NodeId, at: &str, address: String) {
        let Some(host) = self.host_at(at).filter(|host| self.machines[*host].identity.node == node)
        else {
            return;
        };
        let from = self.machines[leader].identity.node;
        let here = Endpoint::Host(leader);
        let there = Endpoint::Host(host);
        let is_admitted =
            self.machines[host].running().is_some_and(|running| !running.removed.contains(&from));
        let is_cut = self.network.is_cut(here, there)
            || self.network.is_cut(there, here)
            || self.refuses_calls(here, host);
        if is_admitted && !is_cut && self.believe_each_other(here, there) {
            self.at(
                self.now + 1,
                Event::Tell {
                    host,
                    life: Some(self.machines[host].life),
                    input: Input::Invited { from, address },
                },
            );
        }
    }

    /// Simulates a DNS lookup. Each machine's disco.toml contains a DNS name that resolves to the
    /// managers.
    pub fn managers_in_dns(&self) -> Vec<ManagerAddress> {
        let managers = self.hosts().into_iter().filter(|host| self.consensus(*host).is_some());
        managers
            .map(|host| ManagerAddress::unknown(self.machines[host].present_address().clone()))
            .collect()
    }

    // ---- joining

    pub fn try_join(&mut self, host: usize) {
        if self.machines[host].instance.is_none() {
            // A machine started by a user gets the current seeds from DNS. A machine launched by
            // the cluster has only the seeds that it was launched with.
            let addresses =
                self.hosts().into_iter().map(|host| self.machines[host].present_address());
            let addresses = addresses.filter(|it| !it.starts_with(SHOP_NETWORK)).cloned();
            self.machines[host].identity.seeds = addresses.map(ManagerAddress::unknown).collect();
        } else if self.network.has_moved {
            self.machines[host].identity.seeds = self.managers_in_dns();
        }
        let machine = &mut self.machines[host];
        let Some(Process::Joining { tried }) = &mut machine.process else { return };
        *tried += 1;
        let tried = *tried;
        let life = machine.life;
        let seed =
            machine.identity.seeds.get((tried - 1) % machine.identity.seeds.len().max(1)).cloned();
        let joiner = self.joiner(host);
        let token = shown(&self.machines[host].identity.secret);
        let to = seed.and_then(|seed| self.host_at(&seed.address));
        if tried > 1 {
            self.counts.add(Count::JoinRetries);
        }
        let body = Rc::new(Body::Ask(Request::Join { token, node: joiner }));
        self.call(Caller::Join { host, life }, to, Principal::Joiner, body, 4_000);
    }

    fn join_hears(&mut self, host: usize, life: u64, answer: Option<Answer>) {
        match answer {
            Some(Answer::Joined(admission)) => {
                assert!(
                    admission.node == self.machines[host].identity.node,
                    "violation: admitted as another node"
                );
                let identity = &mut self.machines[host].identity;
                let secret = identity.secret.clone();
                let key = identity.key.clone();
                self.checkers.admitted(
                    &secret,
                    self.workload.uses_of(&secret),
                    &key,
                    admission.stamp_ms,
                );
                if !admission.managers.is_empty() {
                    identity.seeds = admission
                        .managers
                        .iter()
                        .map(|p| ManagerAddress::to(p.node, p.address.clone()))
                        .collect();
                }
                if self.mutant == Some(Mutant::JoinEndsMachine)
                    && self.machines[host].instance.is_none()
                {
                    self.ends_the_newest_machine();
                }
                self.machines[host].certificate_files = CertificateFiles::of(&admission.ca);
                self.machines[host].identity.admission = Some(admission);
                self.counts.add(Count::Joins);
                let boot = self.rng.next();
                let mono_base = self.rng.below(1 << 40);
                let seed = self.rng.next();
                let world = self.now;
                self.machines[host].start(boot, mono_base, seed, world);
                self.report_certificates(host);
                self.find_tasks(host);
                self.drain(host);
            }
            Some(Answer::Refused { code, why, .. }) => {
                self.note(6, host as u64, || format!("n{host} may not join: {code}: {why}"));
                self.stop_process(host);
            }
            _ => self.later((200, 1_000), Event::Join { host, life }),
        }
    }
}

fn brief(body: &Body) -> String {
    match body {
        Body::Ask(Request::Write { id, op, .. }) => {
            let mut op = format!("{op:?}");
            if let Some((cut, _)) = op.char_indices().nth(100) {
                op.truncate(cut);
            }
            format!("write {}/{} {op}", id.client, id.sequence)
        }
        Body::Ask(request) => format!("{request:?}"),
        Body::AddMember { from, member, .. } => format!("add as member {} by {from}", member.0),
        Body::RemoveMember { from, member } => format!("remove as member {} by {from}", member.0),
    }
}

fn short(answer: &Answer) -> String {
    let mut text = format!("{answer:?}");
    if let Some((cut, _)) = text.char_indices().nth(160) {
        text.truncate(cut);
    }
    text
}
