//! Tests that machines stay in different zones through replacements.

use crate::support::plan::*;
use disco_model::command::Proposal;

/// A cluster with a machine in each of these zones. The first three are managers.
pub fn in_zones(zones: &[&str]) -> Play {
    let nodes: Vec<_> =
        (1..=zones.len() as u64).map(|id| (id, READY, (id <= 3).then_some(id))).collect();
    let mut play = play(&nodes, &[1, 2, 3], &[]);
    play.state.launch = [(parameter::ZONES.to_owned(), "a,b,c".to_owned())].into();
    for (id, zone) in (1..).zip(zones) {
        play.instance(id).parameters.insert(parameter::ZONE.into(), zone.to_string());
    }
    play
}

pub fn next_zone(play: &Play) -> Option<String> {
    play.decide().into_iter().find_map(|decision| match decision {
        Decision::Propose(Command::Launch { mut parameters, .. }) => {
            parameters.remove(parameter::ZONE)
        }
        _ => None,
    })
}

#[test]
fn a_new_machine_takes_the_zone_of_a_drained_or_lost_one() {
    for state in [NodeState::Draining, LOST] {
        let mut play = in_zones(&["a", "b", "c"]);
        play.state.desired_nodes = 4;
        assert_eq!(next_zone(&play).as_deref(), Some("a"), "no machine departs");

        let third = play.state.nodes.get_mut(&NodeId(3)).expect("node 3 exists");
        (third.state, third.drained) = (state, state == NodeState::Draining);
        if state == LOST {
            play.observed.hear(NodeId(3), 0);
        }
        assert_eq!(next_zone(&play).as_deref(), Some("c"), "{state:?}");
    }
}

#[test]
fn scaling_down_leaves_a_machine_in_each_zone() {
    for (zones, ending) in [
        (&["a", "b", "c", "a"][..], &["i-4"][..]),
        (&["a", "b", "a", "c"], &["i-3"]),
        (&["a", "b", "b", "c", "c"], &["i-5", "i-3"]),
    ] {
        let mut play = in_zones(zones);
        play.state.desired_nodes = 3;
        let ends: Vec<String> = play.ends().into_iter().map(|(id, _)| id).collect();
        assert_eq!(ends, ending, "{zones:?}");
    }
}

#[test]
fn a_replacement_goes_to_the_zone_of_the_node_that_it_replaces() {
    let apply = |play: &mut Play, command| {
        let proposal =
            Proposal { stamp_ms: 1, term: 1, request: None, command, fence: None, author: None };
        play.state.apply(99, 1, proposal);
    };
    for (node, zone) in [(1, "a"), (2, "b"), (3, "c")] {
        let mut play = in_zones(&["a", "b", "c"]);
        apply(&mut play, Command::ScaleToReplace { nodes: 4, node: NodeId(node) });
        assert_eq!(next_zone(&play).as_deref(), Some(zone));

        apply(&mut play, Command::Scale(3));
        assert_eq!(play.state.replaced_node, None, "scaling back abandons the replacement");
    }
}

#[test]
fn the_forecast_covers_zones_with_several_nodes() {
    for (zones, expected) in [
        (&["a", "b", "c"][..], &[][..]),
        (&["a", "b", "a"], &[("a", false)]),
        (&["a", "b", "c", "c"], &[("c", true)]),
        (&["a", "a", "a"], &[("a", false)]),
    ] {
        let mut play = in_zones(zones);
        for (node, zone) in play.state.nodes.servers_and_devices_mut().zip(zones) {
            node.labels.insert("zone".into(), zone.to_string());
        }
        let forecasts = play.with_plan_input(|input| plan::forecasts(input, None));
        assert!(forecasts.iter().all(|node| node.keeps_majority));
        let of_zones = forecasts.iter().filter_map(|node| node.zone.as_deref());
        let found: Vec<_> =
            of_zones.map(|zone| (zone.name.as_str(), zone.forecast.keeps_majority)).collect();
        assert_eq!(found, expected, "{zones:?}");
    }
}
