//! Decides whether enough nodes are alive for services to run (`min_nodes`).
//!
//! With fewer nodes, tasks stop, pause or keep running, depending on `below_min`. The cluster itself (membership, joins, launches) always
//! keeps working. The leader counts the nodes; every node gets the result with its orders.

use super::{Decision, PlanInput};
use disco_model::{command::Command, settings::BelowMin};

pub(super) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let live = live_nodes(input);
    let below = live < input.state.settings.min_nodes && !input.state.destroying;
    if below != input.state.has_too_few_nodes {
        decisions.push(Decision::Propose(Command::MinNodes { below, live }));
    }
}

pub(super) fn problem(input: &PlanInput) -> Option<String> {
    if !input.state.has_too_few_nodes {
        return None;
    }
    let min = input.state.settings.min_nodes;
    let services = match input.state.settings.below_min {
        BelowMin::Stop => format!("services are stopped until {min} nodes are alive"),
        BelowMin::Pause => format!("services are paused until {min} nodes are alive"),
        BelowMin::Keep => "services keep running".into(),
    };
    let alive = match live_nodes(input) {
        1 => "only 1 node is alive".into(),
        live => format!("only {live} nodes are alive"),
    };
    Some(format!("{alive}, but `min_nodes` is {min}: {services}"))
}

fn live_nodes(input: &PlanInput) -> u32 {
    input.state.nodes.values().filter(|n| input.is_alive(n) && !input.state.is_leaving(n)).count() as u32
}
