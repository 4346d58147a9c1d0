//! Tests what the leader's plan does with nodes that the leader cannot connect to.

use crate::support::plan::*;
use disco_model::{
    cluster::node::{NodeRecord, NodeState},
    io::UnreachableCause,
    network::{
        dns::DnsProvider,
        public::{PublicName, PublicSpec},
    },
    services::{
        service::{PortSpec, ServiceSpec},
        service_record::{Rollout, ServiceRecord},
    },
};

impl Play {
    /// Records that the leader's attempts to connect to the node have failed for `for_ms`, although
    /// messages from the node still arrive.
    fn hide(&mut self, id: u64, for_ms: u64) {
        self.hide_behind(UnreachableCause::NoConnection, id, for_ms);
    }

    fn hide_behind(&mut self, obstacle: UnreachableCause, id: u64, for_ms: u64) {
        for at in [NOW.mono - for_ms, NOW.mono - for_ms + 2_000, NOW.mono] {
            self.observed.hear(NodeId(id), at);
            self.observed.tested(
                NodeId(id),
                ConnectAttempt {
                    address: format!("127.0.0.{id}:5080"),
                    obstacle: Some(obstacle),
                    is_new: false,
                },
                at,
            );
        }
    }

    fn changes_voters(&self) -> bool {
        self.decide()
            .into_iter()
            .any(|d| matches!(d, Decision::Change(MembershipChange::Joint { .. })))
    }
}

#[test]
fn a_node_gets_its_first_seat_only_after_the_leader_has_called_it() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, None)], &[1], &[]);
    let heard = NOW.mono;
    let seat = Decision::Propose(Command::MemberAssign(NodeId(2)));
    play.observed = LeaderObservations::new(0);
    play.observed.described(&[], &[], NOW.mono);
    play.observed.hear(NodeId(2), heard);
    assert_eq!(
        play.decide(),
        vec![Decision::Call(PlannedCall::TestConnection { node: NodeId(2) })]
    );
    play.observed.tested(
        NodeId(2),
        ConnectAttempt { address: "127.0.0.2:5080".into(), obstacle: None, is_new: false },
        NOW.mono,
    );
    assert_eq!(play.decide(), vec![seat]);
}

#[test]
fn an_unreachable_node_gets_no_seat_and_blocks_no_other_node() {
    let mut play = play(
        &[(1, READY, Some(1)), (2, READY, None), (3, READY, Some(3)), (4, READY, Some(4))],
        &[1],
        &[3, 4],
    );
    play.hide(2, 5_000);
    assert!(play.decide().contains(&joint(&[3, 4], &[], &[])));
    let problem =
        "n1 cannot reach n2 at 127.0.0.2:5080: is the port open, and is that the address of n2?";
    assert!(play.can_change_role(2, Role::Manager).is_err_and(|why| why.starts_with(problem)));
}

#[test]
fn an_unreachable_node_is_a_problem_only_if_the_cluster_lacks_its_vote() {
    let is_problem = |others: &[(u64, NodeState, Option<u64>)], change: fn(&mut NodeRecord)| {
        let mut play =
            play(&[&[(1, READY, Some(1)), (2, READY, None)], others].concat(), &[1], &[]);
        play.state.nodes.servers_and_devices_mut().for_each(change);
        play.hide(2, 5_000);
        play.problems().iter().any(|problem| problem.starts_with("n1 cannot reach n2"))
    };
    let third = [(3, READY, None)];
    assert!(
        is_problem(&third, |_| {})
            && !is_problem(&[], |_| {})
            && !is_problem(&[third[0], (4, READY, None)], |_| {})
    );
    assert!(!is_problem(&third, |node| node.preference = (node.id.0 == 2).then_some(Role::Worker)));
    assert!(
        !is_problem(&third, |node| node.address = node.address.replace("127.0.0.1", "203.0.113.1")),
        "it has a private address"
    );
}

#[test]
fn an_unreachable_voter_is_replaced_after_a_while_like_a_lost_one() {
    let mut play = play(
        &[(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3)), (4, READY, Some(4))],
        &[1, 2, 3],
        &[4],
    );
    play.hide(3, 20_000);
    assert!(!play.changes_voters(), "the voter must stay, because it may soon be reachable again");
    play.hide(3, 31_000);
    assert!(!play.changes_voters(), "the time counts from the leader's first failed call");
    play.observed = LeaderObservations::new(0);
    play.observed.described(&[], &[], NOW.mono);
    for id in [2, 3, 4] {
        play.observed.hear(NodeId(id), NOW.mono);
    }
    play.hide(3, 31_000);
    assert!(play.decide().contains(&joint(&[4], &[], &[3])));
}

#[test]
fn lost_large_packets_are_named() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, None)], &[1], &[]);
    play.hide_behind(UnreachableCause::LargePackets, 2, 5_000);
    let problems = play.problems();
    assert!(
        problems
            .iter()
            .any(|text| text.starts_with("large packets do not get through from n1 to n2")),
        "{problems:?}"
    );
}

#[test]
fn dns_records_leave_out_unreachable_nodes_and_private_addresses_beside_public_ones() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, None), (3, READY, None)], &[1], &[]);
    let names = vec![PublicName::parse("a.org").expect("a public name")];
    let public = Some(Box::new(PublicSpec { names, ..PublicSpec::default() }));
    let spec = ServiceSpec {
        public,
        ports: vec![PortSpec { port: 80, public: None, udp: false, at: None, scope: None }],
        ..ServiceSpec::default()
    };
    let service = ServiceRecord {
        name: "web".into(),
        version: 1,
        specs: [(1, spec.into())].into(),
        manual_replicas: None,
        autoscaled_replicas: None,
        rollout: Rollout::Done,
        last_completed: None,
        healthy: false,
        runs: None,
        restart_version: None,
        rollback_reason: None,
        origin: None,
        changed_data: None,
        rejection: None,
        is_scaled_by_script: None,
        served_ports: None,
        stop_first_version: None,
        device_versions: None,
        first_nodes: None,
        has_strict_constraints: None,
        finished_ms: None,
        rerun: None,
        deployed_ms: None,
        long_running: None,
        failover_restart: None,
        late_update: None,
        former: None,
        hostname_suffix: None,
        withheld_files: None,
        update_backups: None,
        migration: None,
        failed_migration: None,
        manual_stop: None,
        resumed_version: None,
        unmigrated: None,
        stopped_by: None,
        is_rolled_back: None,
        urgent_version: None,
        baseline: None,
        deploy: None,
        last_node: None,
        former_nodes: None,
        ports_in_use: None,
        on_devices: None,
    };
    play.state.services.insert("web".into(), service);
    (play.state.settings.dns, play.state.dns_names) =
        (Some(DnsProvider::Script), Some(["a.org".to_owned()].into()));
    play.state.instances.clear();
    let records = |play: &Play| {
        let of = |decision| {
            if let Decision::Call(PlannedCall::Dns { addresses, .. }) = decision {
                Some(format!("{addresses:?}"))
            } else {
                None
            }
        };
        play.decide().into_iter().find_map(of).expect("the leader sets the records")
    };
    play.hide(2, 5_000);
    assert_eq!(records(&play), "[127.0.0.1, 127.0.0.3]");
    for (id, address) in [(1, "203.0.113.1:5080"), (3, "192.168.1.3:5080")] {
        play.state.nodes.get_mut(&NodeId(id)).expect("the node exists").address = address.into();
    }
    assert_eq!(records(&play), "[203.0.113.1]");
}
