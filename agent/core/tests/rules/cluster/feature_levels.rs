//! Tests when commands of a newer build may enter the log. Also tests that a node gets no seat if
//! its build cannot read the log.

use crate::support::plan::{LOST, NOW, Play, READY, play};
use disco_core::logic::plan::{Decision, common_feature_level, feature_level_to_allow, users_note};
use disco_model::{
    base::ids::NodeId,
    cluster::node::TaskUsers,
    command::{Command, FEATURE_LEVEL_IMPLICIT, FEATURE_LEVEL_MAX},
};

const HOUR: u64 = 3_600_000;

/// Makes the cluster look as if an earlier release had created it. The leader has known for
/// `for_ms` which feature level each node's build supports.
fn upgraded(mut play: Play, for_ms: u64) -> Play {
    play.state.feature_level = None;
    play.state.feature_level_in_use = FEATURE_LEVEL_IMPLICIT;
    play.now.mono = NOW.mono + for_ms;
    play.observed.watch_feature_level(common_feature_level(&play.state, &play.group), NOW.mono);
    play.state
        .nodes
        .ids_of_servers_and_devices()
        .for_each(|node| play.observed.hear(*node, NOW.mono + for_ms));
    play
}

fn raises(play: &Play) -> bool {
    play.decide().contains(&Decision::Propose(Command::FeatureLevelRaise(FEATURE_LEVEL_MAX)))
}

#[test]
fn the_feature_level_rises_an_hour_after_the_last_node_was_upgraded() {
    let three =
        || play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, READY, Some(3))], &[1, 2, 3], &[]);
    assert!(!raises(&upgraded(three(), HOUR - 1)));
    assert!(raises(&upgraded(three(), HOUR)));

    let mut one_is_old = three();
    one_is_old.state.nodes.get_mut(&NodeId(3)).expect("the node exists").feature_level =
        FEATURE_LEVEL_IMPLICIT;
    let one_is_old = upgraded(one_is_old, 10 * HOUR);
    assert!(!raises(&one_is_old), "node 3 would be unable to read the log");
    let why = one_is_old
        .with_plan_input(feature_level_to_allow)
        .expect_err("a person cannot finish the upgrade either");
    assert!(why.contains("n3"), "{why}");
}

#[test]
fn an_absent_node_delays_the_new_feature_level_only_while_it_has_a_seat() {
    for (voters, expected) in [(vec![1, 2, 3], false), (vec![1], true)] {
        let mut play =
            play(&[(1, READY, Some(1)), (2, READY, None), (3, LOST, Some(3))], &voters, &[]);
        play.state.nodes.get_mut(&NodeId(3)).expect("the node exists").feature_level =
            FEATURE_LEVEL_IMPLICIT;
        assert_eq!(raises(&upgraded(play, HOUR)), expected, "voters {voters:?}");
    }
}

#[test]
fn a_node_that_cannot_read_the_log_gets_no_seat() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, None), (3, READY, None)], &[1], &[]);
    play.state.nodes.get_mut(&NodeId(3)).expect("the node exists").feature_level =
        FEATURE_LEVEL_IMPLICIT;
    let decisions = play.decide();
    assert!(
        decisions.contains(&Decision::Propose(Command::MemberAssign(NodeId(2)))),
        "{decisions:?}"
    );
    assert!(
        !decisions.contains(&Decision::Propose(Command::MemberAssign(NodeId(3)))),
        "{decisions:?}"
    );
}

#[test]
fn a_note_names_machines_of_an_earlier_release_and_how_to_renew_them() {
    let mut play = play(&[(1, READY, Some(1)), (2, READY, Some(2)), (3, LOST, None)], &[1, 2], &[]);
    for (node, users) in [(1, TaskUsers::Own), (2, TaskUsers::Daemon)] {
        play.observed.runs_tasks_as(NodeId(node), users);
    }
    assert_eq!(play.with_plan_input(users_note), None);
    for node in [2, 3] {
        play.observed.runs_tasks_as(NodeId(node), TaskUsers::Former);
    }
    let note = play.with_plan_input(users_note).expect("there is a note about node 2");
    assert!(
        note.starts_with("an earlier release installed n2, so it runs its tasks")
            && note.contains("`disco instance terminate i-2`"),
        "{note}"
    );
    play.state.nodes.get_mut(&NodeId(2)).expect("the node exists").instance = None;
    assert!(
        play.with_plan_input(users_note).is_some_and(|note| note.contains("`disco bootstrap`"))
    );
}
