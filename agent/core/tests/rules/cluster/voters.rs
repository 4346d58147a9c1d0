//! Tests which nodes the leader's plan makes voters and learners.

use crate::support::plan::*;

#[test]
fn the_plan_for_a_single_node_is_empty() {
    assert_eq!(play(&[(1, READY, Some(1))], &[1], &[]).decide(), vec![]);
}

#[test]
fn a_second_node_gets_a_seat_is_added_and_learns() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, None)], &[1], &[]);
    assert_eq!(play.decide(), vec![Decision::Propose(Command::MemberAssign(NodeId(2)))]);

    let second = play.state.nodes.get_mut(&NodeId(2)).expect("the node exists");
    second.member = Some(MemberId(50));
    assert_eq!(
        play.decide(),
        vec![Decision::Call(PlannedCall::AddMember { node: NodeId(2), member: MemberId(50) })]
    );

    play.observed.member_added(MemberId(50));
    assert_eq!(play.decide(), vec![Decision::Change(MembershipChange::AddLearner(MemberId(50)))]);

    play.state.nodes.get_mut(&NodeId(2)).expect("the node exists").has_joined_raft = true;
    play.group.learners = vec![MemberId(50)];
    assert_eq!(play.decide(), vec![], "a cluster of two nodes has one voter and one learner");
}

#[test]
fn three_nodes_vote_once_the_learners_have_caught_up() {
    let mut play =
        play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3))], &[1], &[2, 3]);
    play.lagging = vec![MemberId(3)];
    assert_eq!(play.decide(), vec![]);
    play.lagging.clear();
    assert_eq!(play.decide(), vec![joint(&[2, 3], &[], &[])]);
    play.group.outgoing = vec![MemberId(1)];
    assert_eq!(play.decide(), vec![Decision::Change(MembershipChange::LeaveJoint)]);
}

#[test]
fn a_dead_voter_keeps_its_seat_until_another_node_can_take_it() {
    let three = [(1, READY, Some(1)), (2, READY, Some(2)), (3, LOST, Some(3))];
    let votes = |play: &Play| {
        play.decide()
            .into_iter()
            .any(|d| matches!(d, Decision::Change(MembershipChange::Joint { .. })))
    };
    let mut play3 = play(&three, &[1, 2, 3], &[]);
    play3.state.settings.replace_after_ms = None;
    play3.state.nodes.get_mut(&NodeId(3)).expect("the node exists").since_ms = NOW.wall - 59_000;
    assert!(!votes(&play3), "no other node can take the seat, and the voter may return");
    play3.state.nodes.get_mut(&NodeId(3)).expect("the node exists").since_ms = NOW.wall - 61_000;
    assert!(
        play3.decide().contains(&joint(&[], &[2], &[3])),
        "the remaining two nodes become a voter and a learner"
    );

    let mut play4 = play(&[three[0], three[1], three[2], (4, READY, Some(4))], &[1, 2, 3], &[4]);
    play4.state.settings.replace_after_ms = None;
    assert!(play4.decide().contains(&joint(&[4], &[], &[3])));
    play4.state.nodes.get_mut(&NodeId(3)).expect("the node exists").since_ms = NOW.wall - 1_000;
    assert!(!votes(&play4), "the voter was just lost, and may return");
}

#[test]
fn a_node_that_was_just_lost_does_not_become_the_only_voter() {
    // Node 2 is leaving, so only one voter will remain. The user has demoted node 1, but node 3 was
    // lost a moment ago. So node 1 must be the remaining voter despite its demotion.
    let mut play =
        play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, LOST, Some(3))], &[1, 2, 3], &[]);
    play.state.nodes.get_mut(&NodeId(3)).expect("the node exists").since_ms = NOW.wall - 1_000;
    play.state.nodes.get_mut(&NodeId(2)).expect("the node exists").leaving = true;
    prefer(&mut play, 1, Role::Worker);
    assert!(play.decide().contains(&joint(&[], &[3], &[2])));
}

#[test]
fn a_new_leader_relies_only_on_nodes_that_have_reported_to_it() {
    // Scenario: nodes 4 and 5 were unreachable for a long time, and returned just as nodes 2 and 3
    // failed. The state shows neither change yet.
    let five = [
        (1, READY, Some(1)),
        (2, READY, Some(2)),
        (3, READY, Some(3)),
        (4, LOST, Some(4)),
        (5, LOST, Some(5)),
    ];
    let mut play = play(&five, &[1, 2, 3, 4, 5], &[]);
    play.state.settings.managers = 5;
    for id in [4, 5] {
        play.state.nodes.get_mut(&NodeId(id)).expect("the node exists").since_ms =
            NOW.wall - 61_000;
    }
    play.observed = LeaderObservations::new(NOW.mono);
    play.observed.described(&[], &[], NOW.mono);
    play.observed.hear(NodeId(4), NOW.mono);
    play.observed.hear(NodeId(5), NOW.mono);
    let shrinks = |play: &Play| play.decide().contains(&joint(&[], &[], &[4, 5]));
    assert!(!shrinks(&play), "the leader must wait until it has heard from node 2 or 3");
    play.observed.hear(NodeId(2), NOW.mono);
    assert!(shrinks(&play), "two of the three voters are present");
}

#[test]
fn a_promoted_node_takes_a_seat_and_a_demoted_one_gives_it_up() {
    let four = [(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3)), (4, READY, Some(4))];
    let calm = || play(&four, &[1, 2, 3], &[4]);
    assert!(
        !calm()
            .decide()
            .iter()
            .any(|d| matches!(d, Decision::Change(MembershipChange::Joint { .. }))),
        "no swap is needed"
    );

    let mut promoted = calm();
    promoted.state.nodes.get_mut(&NodeId(2)).expect("the node exists").memory = 4 << 30;
    promoted.list_machines();
    prefer(&mut promoted, 4, Role::Manager);
    assert_eq!(
        promoted.decide(),
        vec![joint(&[4], &[], &[3])],
        "the worst voter gives up its seat"
    );

    let mut demoted = calm();
    prefer(&mut demoted, 2, Role::Worker);
    assert_eq!(demoted.decide(), vec![joint(&[4], &[], &[2])]);
    demoted.state.nodes.get_mut(&NodeId(4)).expect("the node exists").state = LOST;
    demoted.state.settings.replace_after_ms = None;
    assert!(
        !demoted
            .decide()
            .iter()
            .any(|d| matches!(d, Decision::Change(MembershipChange::Joint { .. }))),
        "without a replacement, the demoted node keeps its seat"
    );

    let mut leader = calm();
    prefer(&mut leader, 1, Role::Worker);
    assert_eq!(
        leader.decide(),
        vec![Decision::Transfer(MemberId(2))],
        "a demoted leader transfers leadership first"
    );
}

#[test]
fn the_only_manager_can_be_swapped_too() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, Some(2))], &[1], &[2]);
    prefer(&mut play, 1, Role::Worker);
    assert_eq!(play.decide(), vec![joint(&[2], &[1], &[])]);
    play.group = Membership {
        voters: vec![MemberId(2)],
        learners: vec![MemberId(1)],
        outgoing: vec![MemberId(1)],
        pending: false,
    };
    assert_eq!(
        play.decide(),
        vec![Decision::Transfer(MemberId(2))],
        "only a voter of the new set may end the joint configuration"
    );
}

#[test]
fn a_swap_without_a_suitable_node_is_refused_with_the_reason() {
    let mut three =
        play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3))], &[1, 2, 3], &[]);
    assert!(
        three
            .can_change_role(2, Role::Worker)
            .unwrap_err()
            .contains("no node can replace n2 as a manager")
    );
    assert_eq!(three.can_change_role(2, Role::Manager), Ok(()));

    three.state.nodes.insert(NodeId(4), node(4, READY, None));
    assert_eq!(three.can_change_role(2, Role::Worker), Ok(()));
    assert_eq!(three.can_change_role(4, Role::Manager), Ok(()));
    (1..=3).for_each(|id| prefer(&mut three, id, Role::Manager));
    assert!(
        three
            .can_change_role(4, Role::Manager)
            .unwrap_err()
            .contains("n4 cannot replace a manager")
    );
    three.state.nodes.get_mut(&NodeId(4)).expect("the node exists").admitted_role = Role::Worker;
    assert_eq!(
        three.can_change_role(4, Role::Manager),
        Err("n4 cannot replace a manager, because each was promoted by hand; run `disco node \
             demote` on one first"
            .into())
    );
    assert!(three.can_change_role(2, Role::Worker).is_err(), "a worker cannot take the seat");
    let four = three.state.nodes.get_mut(&NodeId(4)).expect("the node exists");
    (four.admitted_role, four.state) = (Role::Manager, LOST);
    assert!(three.can_change_role(4, Role::Manager).unwrap_err().contains("n4 is lost"));
}

#[test]
fn a_clearly_better_node_replaces_the_worst_voter_if_the_cluster_is_healthy() {
    let assign = vec![Decision::Propose(Command::MemberAssign(NodeId(4)))];
    let gains = |change: &dyn Fn(&mut Play)| {
        let mut play = calm_four();
        change(&mut play);
        play.list_machines();
        play.decide()
    };
    let bigger = |play: &mut Play, id: u64, memory: u64| {
        play.state.nodes.get_mut(&NodeId(id)).expect("the node exists").memory = memory
    };
    assert_eq!(gains(&|_| {}), vec![], "an equal node must not replace a voter");
    assert_eq!(gains(&|p| bigger(p, 4, 2 << 30)), assign);
    assert_eq!(
        gains(&|p| bigger(p, 4, (2 << 30) - (64 << 20))),
        vec![],
        "a slightly better node must not replace a voter"
    );
    assert_eq!(gains(&|p| bigger(p, 1, 1 << 28)), vec![], "the leader is never replaced");
    let changed_recently = |p: &mut Play| {
        bigger(p, 4, 2 << 30);
        p.observed.watch_voters(vec![MemberId(1)], NOW.mono - 59_000);
    };
    assert_eq!(gains(&changed_recently), vec![], "no swap may follow a recent change of voters");
    let joined_recently = |p: &mut Play| {
        bigger(p, 4, 2 << 30);
        p.state.nodes.get_mut(&NodeId(4)).expect("the node exists").since_ms = NOW.wall - 59_000;
    };
    assert_eq!(
        gains(&joined_recently),
        vec![],
        "a node that joined recently must not replace a voter"
    );
    let distant = |p: &mut Play| {
        bigger(p, 4, 2 << 30);
        p.observed.record_round_trip(NodeId(4), 40);
    };
    assert_eq!(gains(&distant), vec![], "a node with a high latency must not replace a voter");
    let same_zone = |p: &mut Play| {
        for (id, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "c")] {
            p.state
                .nodes
                .get_mut(&NodeId(id))
                .expect("the node exists")
                .labels
                .insert("zone".into(), zone.into());
        }
    };
    assert_eq!(
        gains(&same_zone),
        assign,
        "a node in a new zone must replace one of two voters that share a zone"
    );
    let promoted = |p: &mut Play| {
        bigger(p, 4, 2 << 30);
        (2..=3).for_each(|id| prefer(p, id, Role::Manager));
    };
    assert_eq!(gains(&promoted), vec![], "voters that a user has promoted must stay");
}

#[test]
fn after_the_worst_voter_is_replaced_no_further_swap_follows() {
    let mut play = calm_four();
    let nodes = &mut play.state.nodes;
    nodes.get_mut(&NodeId(3)).expect("the node exists").memory = 1 << 29;
    let fourth = nodes.get_mut(&NodeId(4)).expect("the node exists");
    (fourth.memory, fourth.member, fourth.has_joined_raft) = (2 << 30, Some(MemberId(4)), true);
    play.group.learners = vec![MemberId(4)];
    play.list_machines();
    assert_eq!(play.decide(), vec![joint(&[4], &[], &[3])]);
    play.group = Membership { voters: [1, 2, 4].map(MemberId).to_vec(), ..Membership::default() };
    play.state.nodes.get_mut(&NodeId(3)).expect("the node exists").member = None;
    play.observed.watch_voters(play.group.voters.clone(), NOW.mono - 60_000);
    assert_eq!(play.decide(), vec![]);
}

#[test]
fn free_seats_go_to_the_best_nodes_in_different_zones() {
    let five = [
        (1, READY, Some(1)),
        (2, READY, None),
        (3, READY, None),
        (4, READY, None),
        (5, READY, None),
    ];
    let mut play = play(&five, &[1], &[]);
    for (id, zone, memory) in [
        (1, "a", 1 << 30),
        (2, "a", 1 << 30),
        (3, "b", 1 << 29),
        (4, "b", 1 << 30),
        (5, "a", 2 << 30),
    ] {
        let node = play.state.nodes.get_mut(&NodeId(id)).expect("the node exists");
        node.labels.insert("zone".into(), zone.into());
        node.memory = memory;
    }
    play.list_machines();
    let assigned: Vec<u64> = play
        .decide()
        .into_iter()
        .filter_map(|d| {
            if let Decision::Propose(Command::MemberAssign(node)) = d { Some(node.0) } else { None }
        })
        .collect();
    assert_eq!(assigned, [4, 5], "first a node in another zone, then the one with more memory");
}

#[test]
fn scaling_down_takes_nodes_out_of_the_group_before_it_ends_their_machines() {
    let mut play =
        play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3))], &[1, 2, 3], &[]);
    play.state.desired_nodes = 1;
    let too_many = |id: &str| (id.to_owned(), EndReason::TooMany);
    assert_eq!(play.ends(), [too_many("i-3"), too_many("i-2")], "the leader's machine stays");
    assert_eq!(play.decide().len(), 2);

    play.instance(2).desired = InstanceDesired::Terminated;
    play.instance(3).desired = InstanceDesired::Terminated;
    let decisions = play.decide();
    assert_eq!(decisions, vec![joint(&[], &[], &[2, 3])]);

    play.group.voters = vec![MemberId(1)];
    let clear = |id| Decision::Propose(Command::MemberClear(NodeId(id)));
    assert_eq!(&play.decide()[..2], &[clear(2), clear(3)], "the nodes give up their seats first");

    play.state
        .nodes
        .servers_and_devices_mut()
        .filter(|n| n.id != NodeId(1))
        .for_each(|n| n.member = None);
    let remove = |id| Decision::Propose(Command::NodeRemove(NodeId(id)));
    let decisions = play.decide();
    assert_eq!(&decisions[..2], &[remove(2), remove(3)]);
    assert!(
        !decisions.iter().any(|d| matches!(d, Decision::Call(PlannedCall::Terminate { .. }))),
        "a machine must not end while its node is in the cluster"
    );

    play.state.nodes.retain(|id, _| *id == NodeId(1));
    let ended = play
        .decide()
        .into_iter()
        .filter(|d| matches!(d, Decision::Call(PlannedCall::Terminate { .. })))
        .count();
    assert_eq!(ended, 2);
}

#[test]
fn a_leader_whose_instance_must_end_transfers_leadership_first() {
    let mut play =
        play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3))], &[1, 2, 3], &[]);
    play.instance(1).desired = InstanceDesired::Terminated;
    play.lagging = vec![MemberId(2)];
    assert!(play.decide().contains(&Decision::Transfer(MemberId(3))));
    assert!(!play.decide().iter().any(|d| matches!(d, Decision::Change(_))));
}

#[test]
fn a_leader_that_is_removed_makes_the_learner_a_voter_and_transfers_leadership() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, Some(2))], &[1], &[2]);
    assert_eq!(play.decide(), vec![], "the plan is empty without a request");
    play.observed.ask_to_step_down(NOW.mono);
    assert_eq!(play.decide(), vec![joint(&[2], &[1], &[])]);

    (play.group.voters, play.group.learners, play.group.outgoing) =
        (vec![MemberId(2)], vec![], vec![MemberId(1)]);
    assert_eq!(play.decide(), vec![Decision::Transfer(MemberId(2))]);

    // Let the request to step down expire, as it does when the client stops repeating it.
    (play.group.voters, play.group.learners, play.group.outgoing) =
        (vec![MemberId(1)], vec![MemberId(2)], vec![]);
    play.observed.ask_to_step_down(NOW.mono - 10_000);
    assert_eq!(play.decide(), vec![]);
}

#[test]
fn a_node_outside_the_group_gives_up_its_seat_before_it_gets_another() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, Some(2))], &[1], &[]);
    assert_eq!(
        play.decide(),
        vec![Decision::Call(PlannedCall::RemoveMember { node: NodeId(2), member: MemberId(2) })]
    );
    play.observed.member_removed(MemberId(2));
    assert_eq!(play.decide(), vec![Decision::Propose(Command::MemberClear(NodeId(2)))]);
}
