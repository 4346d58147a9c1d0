//! Decides whether enough nodes are alive for services to run (`min_nodes`).
//!
//! With fewer nodes, tasks stop, pause or keep running, depending on `below_min`. The cluster
//! itself (membership, joins, launches) always keeps working. The leader counts the nodes; every
//! node gets the result with its orders.

use crate::logic::plan::{Decision, PlanInput};
use disco_model::{command::Command, problem::Problem};

/// Proposes to record when the number of live nodes drops below `min_nodes`, or reaches it again.
pub(in crate::logic::plan) fn decide(input: &PlanInput, decisions: &mut Vec<Decision>) {
    let alive_count = live_nodes(input);
    let below = alive_count < input.state.settings.min_nodes && !input.state.destroying;
    if below != input.state.has_too_few_nodes {
        decisions.push(Decision::Propose(Command::MinNodes { below, live: alive_count }));
    }
}

pub(in crate::logic::plan) fn problem(input: &PlanInput) -> Option<Problem> {
    let settings = &input.state.settings;
    let problem = || Problem::TooFewNodes {
        alive: live_nodes(input),
        min_nodes: settings.min_nodes,
        below_min: settings.below_min.as_str().into(),
    };
    input.state.has_too_few_nodes.then(problem)
}

fn live_nodes(input: &PlanInput) -> u32 {
    input.state.servers().filter(|n| input.is_alive(n) && !input.state.is_leaving(n)).count() as u32
}
