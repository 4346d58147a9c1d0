//! Checks that devices without tasks that come and go change no server's tables, problems or plan.

use super::{
    outages::{Outage, SERVER},
    project::NO_ROLLBACK,
    turns::{User, WAITING_SLACK_MS},
};
use crate::{cluster::fleet, services::tasks::BROKEN};
use disco_model::{
    cluster::node::NodeState,
    network::{ingress::IngressTable, link::LinkTable},
    problem::Problem,
    query::{Answer, Query, QueryResult, Request, WriteOp},
    services::{service_record::Rollout, task::TaskNumber},
};

/// What no device without tasks may change.
#[derive(Debug, PartialEq)]
struct ServerView {
    links: LinkTable,
    ingress: IngressTable,
    problems: Vec<String>,
    desired_nodes: u32,
    machines: usize,
    /// The version, the rollout and the desired number of tasks of each service.
    services: Vec<(u64, Rollout, u32)>,
    tasks: Vec<(TaskNumber, bool)>,
}

impl User<'_> {
    /// Gives the server a site, a global service and one that crashes. Then the devices enrol, and a
    /// further one leaves, and returns or is removed.
    pub(super) fn enrol_beside_server(&mut self, devices: u32) {
        // A token is shown only once, so its request must not arrive twice.
        let duplicate = std::mem::take(&mut self.world.options.duplicate);
        let crashing = format!("{BROKEN}{NO_ROLLBACK}");
        self.apply(
            &[("site", "site".into()), ("agent", "agent".into()), ("mail", crashing)].into(),
        );
        self.wait("the server's services do not come to rest", |user| {
            let state = user.state();
            let is_done = |name| state.services.get(name).is_some_and(|it| !it.is_updating());
            ["site", "agent", "mail"].into_iter().all(is_done)
        });
        let before = self.server_view();
        self.check(!before.problems.is_empty(), "the crashing service is no problem");

        self.devices = fleet::boot_devices(self.world, devices + 1);
        self.world.options.duplicate = duplicate;
        for host in self.devices.clone() {
            self.await_state(host, Some(NodeState::Ready), &before);
        }

        let visitor = self.devices.pop().expect("it has just enrolled");
        let outage = if self.world.rng.chance(500) { Outage::Link } else { Outage::Power };
        self.world.begin_outage(visitor, outage);
        let slack_ms = std::mem::replace(&mut self.world.options.timer_slack_ms, WAITING_SLACK_MS);
        self.await_state(visitor, Some(NodeState::Lost), &before);
        self.world.options.timer_slack_ms = slack_ms;
        if self.world.rng.chance(500) {
            self.world.end_outages(visitor, true);
            self.await_state(visitor, Some(NodeState::Ready), &before);
        }
        self.world.begin_outage(visitor, Outage::Power);
        self.send(WriteOp::NodeRemove(self.world.machines[visitor].identity.node.to_string()));
        self.await_state(visitor, None, &before);
    }

    /// Waits until the device has the `wanted` state, and compares the server with `before`.
    fn await_state(&mut self, host: usize, wanted: Option<NodeState>, before: &ServerView) {
        let node = self.world.machines[host].identity.node;
        self.wait(&format!("n{host} does not become {wanted:?}"), |user| {
            user.state().nodes.get(&node).map(|node| node.state) == wanted
        });
        if self.devices.iter().rev().skip(1).any(|earlier| *earlier == host) {
            return;
        }
        self.world.run_until(self.world.now + self.world.options.timer_slack_ms);
        let after = self.server_view();
        assert!(
            after == *before,
            "violation: a device without tasks changes the server when it becomes {wanted:?}\n\
             {before:?}\n{after:?}"
        );
    }

    fn server_view(&mut self) -> ServerView {
        let answer =
            self.world.ask(None, Request::Read { stale: false, query: Query::Status }, 30_000);
        let Some(Answer::Read { view: QueryResult::Status(status), .. }) = answer else {
            panic!("violation: no status: {answer:?}");
        };
        let (state, server) = (self.state(), self.world.machines[SERVER].identity.node);
        let services = status.services.iter();
        ServerView {
            links: state.link_table_for(server),
            ingress: state.ingress_table_for(server, |_| None),
            problems: status.problems.iter().map(Problem::about).collect(),
            desired_nodes: state.desired_nodes,
            machines: state.instances.len(),
            services: services
                .map(|it| (it.record.version, it.record.rollout.clone(), it.desired))
                .collect(),
            tasks: state.tasks.values().map(|task| (task.number, task.should_run)).collect(),
        }
    }
}
