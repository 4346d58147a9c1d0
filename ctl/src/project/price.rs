//! What a cluster costs when `nodes: { min, max }` has reached `max`.

use crate::{folder::context::Context, project::ProviderBackend, terminal::message::Failure};
use disco_model::projects::plan_line::PlannedChange;
use proto::{v1, wire::to_proto::planned};

/// `None`: the planned cluster does not follow the load.
pub fn highest(
    site: Result<&dyn ProviderBackend, Failure>,
    context: &Context,
    plan: &v1::PlanReply,
) -> Option<v1::PlannedChange> {
    let nodes = plan.nodes_max?;
    let is_own = matches!(context.own_cluster(), Ok(Some(cluster)) if !cluster.provider.is_empty());
    let price = if is_own && let Ok(site) = site { site.price(context, nodes) } else { None };
    Some(planned(&PlannedChange::HighestPrice { nodes, price }))
}

pub fn line(highest: &v1::PlannedChange) -> String {
    format!("{}: {}", highest.subject, highest.detail)
}
