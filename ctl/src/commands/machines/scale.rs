//! `disco scale N`: changes the number of nodes.

use crate::{
    args::GlobalFlags,
    cluster::{
        access::logins,
        node_count::{self, until_ready},
    },
    commands::session::{ClusterSession, at as print_json_index},
    folder::context::Context,
    project::{Project, scale_down, steps::BRIEFLY},
    provider::site_of,
    render::volumes::backups_on,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        progress::Progress,
    },
};
use proto::{Spawner, v1};

/// Runs `disco scale`, after confirmation if that endangers data. With the `hosts` provider,
/// `disco` itself installs or removes the nodes. With other providers, it asks the leader to do so.
pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    nodes: u32,
    yes: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    // With `--socket`, the command talks to that node, and ignores the folder's own cluster.
    let cluster = if context.socket.is_some() { None } else { context.cluster()? };
    // `site_of` looks up a provider's implementation by its name.
    let provider = cluster.map(|cluster| site_of(&cluster.provider)).transpose()?;
    if provider.is_some_and(|provider| provider.scales_from_here()) {
        let mut project = Project::open(context, out, spawner, site_of)?;
        // If the cluster answers within a short timeout, ask the user before endangering data.
        if let Some(status) = project.status(BRIEFLY).await? {
            scale_down::confirm(
                out,
                yes,
                &status,
                &project.backend()?.endangered(&project.context, &status, nodes)?,
            )
            .await?;
        }
        // `None` leaves the cluster's other settings unchanged.
        let reply = project.backend()?.scale(&mut project, None, nodes).await?;
        // With `--json`, print the Raft log index of the change.
        return print_json_index(out, &reply).map(|()| Exit::Done);
    }
    // Otherwise the leader does the scaling.
    scale_through_leader(ClusterSession::open(global, out, spawner)?, nodes, yes).await
}

/// Asks the leader to scale the cluster to `nodes` nodes, and waits until they are ready. Confirms
/// first if data is endangered, and afterwards warns about the backups that were lost with removed
/// nodes.
async fn scale_through_leader(
    mut session: ClusterSession,
    nodes: u32,
    yes: bool,
) -> Result<Exit, Failure> {
    let what = format!("cannot scale to {nodes}");
    // `false` forbids a stale status.
    let before = session.client.status(false).await.context(&what)?;
    // Check that copies of bind-mounted folders on other nodes are complete.
    scale_down::check_folders(&mut session.client, &before, nodes).await?;
    scale_down::confirm(session.out, yes, &before, &scale_down::endangered(&before, nodes)).await?;
    let reply = node_count::set(&mut session.client, nodes).await.context(&what)?;
    let progress = Progress::new(session.out);
    let reached = until_ready(&mut session.client, nodes, |message| progress.line(message)).await;
    let status = reached.map_err(|e| e.failure(nodes))?;
    // Store the managers' new addresses in the project folder.
    session.remember(&status).await;
    for removed in
        before.nodes.iter().filter(|old| status.nodes.iter().all(|node| node.id != old.id))
    {
        backups_on(&before, &removed.id).for_each(|backups| {
            session.out.say(format!("warning: {backups} were lost with node {}", removed.name))
        });
        // Also warn if other users' credentials list no manager but this one, because they may now
        // be locked out.
        if let Some(warning) =
            logins::removal_warning(&mut session.client, &session.context, removed).await
        {
            session.out.say(warning);
        }
    }
    if let Some(note) = more_than_wanted(&status) {
        session.out.say(note);
    }
    print_json_index(session.out, &reply).map(|()| Exit::Done)
}

/// Returns a note if nodes that were started by hand make the cluster larger than requested. The
/// cluster never removes such nodes.
fn more_than_wanted(status: &v1::Status) -> Option<String> {
    let has_machine = |node: &v1::Node| status.instances.iter().any(|i| i.node == node.id);
    let by_hand: Vec<&str> =
        status.servers().filter(|node| !has_machine(node)).map(|node| node.name.as_str()).collect();
    let present = status.servers().count();
    let desired = status.desired_nodes as usize;
    (present > desired && !by_hand.is_empty()).then(|| {
        format!(
            "{present} nodes are in the cluster, because a person started {}; remove such a node \
             with `disco node rm`",
            by_hand.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_names_surplus_nodes_that_a_person_started() {
        let mut status = crate::render::samples::status();
        assert_eq!(more_than_wanted(&status), None);
        status.nodes.iter_mut().for_each(|node| node.state = "ready".into());
        status.instances[0].state = "running".into();
        status.desired_nodes = 1;
        let note = more_than_wanted(&status).expect("two nodes are there");
        assert!(
            note.starts_with("2 nodes are in the cluster, because a person started n1;"),
            "{note}"
        );
    }
}
