//! `disco instance ls | start | stop | terminate | replace`: the cluster's instances.

use crate::{
    args::{GlobalFlags, table::InstanceCommand},
    commands::session::ClusterSession,
    folder::context::Context,
    project::folder_copies::Folders,
    provider::machines_of,
    render::{json, status as screen, volumes::backups_on},
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::Out,
        prompt::ask,
        text::plain,
    },
};
use disco_model::machines::instance::{InstanceDesired, InstanceObservation};
use proto::{
    Spawner,
    v1::{self, write_request},
};

const CANNOT_LIST: &str = "cannot list the instances";

pub async fn run(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    command: InstanceCommand,
) -> Result<Exit, Failure> {
    match command {
        InstanceCommand::Ls { stale } => list(global, out, spawner, stale).await,
        InstanceCommand::Replace { ids, yes } => {
            super::instance_replace::run(ClusterSession::open(global, out, spawner)?, ids, yes)
                .await
        }
        InstanceCommand::Set { id, desired, yes } => {
            set(ClusterSession::open(global, out, spawner)?, id, desired, yes).await
        }
    }
}

/// Runs `disco instance ls`. If the cluster cannot be reached, asks the provider instead.
async fn list(
    global: &GlobalFlags,
    out: Out,
    spawner: &Spawner,
    stale: bool,
) -> Result<Exit, Failure> {
    let context = Context::new(global)?;
    let (instances, nodes) = match ClusterSession::open(global, out, spawner) {
        Ok(mut session) => match session.client.status(stale).await {
            Ok(status) => {
                session.remember(&status).await;
                (status.instances, status.nodes)
            }
            Err(error) if error.is_unanswered() => {
                (from_provider(&context, out, error.failure(CANNOT_LIST))?, Vec::new())
            }
            Err(error) => return Err(error.failure(CANNOT_LIST)),
        },
        Err(failure) => (from_provider(&context, out, failure)?, Vec::new()),
    };
    if out.json {
        out.document(&instances.iter().map(json::instance).collect())?;
    } else {
        out.data(screen::instances(&instances, &nodes, out.paint))?;
    }
    Ok(Exit::Done)
}

/// The instances as the provider reports them. The provider knows neither the desired state of an
/// instance nor its node. Only the folder that created the cluster or took it over can ask the
/// provider. In any other folder, this function returns `failure`.
fn from_provider(
    context: &Context,
    out: Out,
    failure: Failure,
) -> Result<Vec<v1::Instance>, Failure> {
    let cluster = context.own_cluster()?;
    let Some(cluster) = cluster else { return Err(failure) };
    let Some(id) = cluster.cluster_id() else { return Err(failure) };
    let provider = machines_of(context, id, &cluster)?;
    let observed = provider.describe().map_err(|e| Failure::error(CANNOT_LIST).caused_by(&e))?;
    out.say("the cluster does not answer: this is what the provider reports");
    let instance = |observed: InstanceObservation| v1::Instance {
        address: if observed.public_address.is_empty() {
            observed.address.clone()
        } else {
            observed.public_address.clone()
        },
        private_address: observed.address,
        id: observed.id,
        state: observed.state.as_str().to_owned(),
        ..Default::default()
    };
    Ok(observed.into_iter().map(instance).collect())
}

/// Runs `disco instance start`, `stop` or `terminate`: sets the state that the instance `id` should
/// have, and does not wait for it. Asks for confirmation before a termination.
async fn set(
    mut session: ClusterSession,
    id: String,
    desired: InstanceDesired,
    yes: bool,
) -> Result<Exit, Failure> {
    let mut question = format!("Terminate instance {} and delete its data?", plain(&id));
    if desired == InstanceDesired::Terminated {
        // `false` forbids a stale status.
        let status = session
            .client
            .status(false)
            .await
            .with_context(|| format!("cannot terminate instance `{id}`"))?;
        let nodes = status.nodes.iter().filter(|node| node.instance.as_ref() == Some(&id));
        // Refuse if the node's bind-mounted folders have files that their copies on other nodes
        // lack.
        for node in nodes.clone() {
            let checked = Folders::on(&status, node).check(&mut session.client).await;
            checked.with_context(|| format!("cannot terminate instance `{id}`"))?;
        }
        question.extend(
            nodes
                .flat_map(|node| backups_on(&status, &node.id))
                .map(|backups| format!(" This deletes {backups}.")),
        );
    }
    if desired == InstanceDesired::Terminated && !ask(session.out, yes, &question).await? {
        return Err(Failure::negative("nothing was terminated"));
    }

    let verb = match desired {
        InstanceDesired::Running => "start",
        InstanceDesired::Stopped => "stop",
        InstanceDesired::Terminated => "terminate",
    };
    let op = write_request::Op::InstanceSet(v1::InstanceSet {
        instance: id.clone(),
        desired: desired.as_str().into(),
    });
    let reply =
        session.client.write(op).await.with_context(|| format!("cannot {verb} instance `{id}`"))?;

    // A command that talks to a node's local socket has no project folder to update.
    if session.context.socket.is_none() {
        // Store which instances are stopped: `disco bootstrap` must not start them, even if no node
        // answers at that time.
        let mut stopped = session.context.wanted_stopped()?;
        stopped.retain(|s| *s != id);
        if desired == InstanceDesired::Stopped {
            stopped.push(id.clone());
        }
        session.context.write_wanted_stopped(&stopped)?;
    }
    session.changed(&reply, format!("instance {id} will be {}", desired.as_str()))
}
