//! `disco recover`: lets the cluster continue after a majority of its managers was lost for good.
//!
//! The command asks every known manager where its Raft log ends. The manager with the newest log,
//! called the survivor, continues alone.

use crate::{
    cluster::{
        client::{Client, TimeLimits, all_lost_hint, distinct},
        status_watch::StatusWatch,
    },
    commands::session::ClusterSession,
    folder::{
        context::JOURNAL,
        journal::{Journal, JournalEntryKind},
    },
    project::reached_at,
    provider::{machines_of, site_of},
    render::volumes::backups_on,
    terminal::{
        message::{Exit, Failure, FailureContext as _},
        out::now_ms,
    },
};
use disco_model::{
    cluster::recovery::{SurvivingManager, find_survivor},
    machines::instance::{InstanceObservation, InstanceState},
};
use proto::{Spawner, states::NodeState, v1, with_timeout};
use std::{
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    path::PathBuf,
    time::Duration,
};

const CANNOT_RECOVER: &str = "cannot recover the cluster";
/// The step's name in the journal.
const STEP: &str = "recover";
/// The time limit for one node. A node that takes longer counts as unreachable.
const TIME_LIMITS: TimeLimits =
    TimeLimits { if_unreachable: Duration::from_secs(2), if_reachable: Duration::from_secs(12) };
/// How long the new leader may take to mark the lost managers as lost.
const NOTICED_MAX: Duration = Duration::from_secs(20);
const CONSENT_BYTES_MAX: u64 = 256;

/// Runs `disco recover`: after a majority of the managers was lost for good, makes the reachable
/// manager with the newest log (the survivor) continue alone.
///
/// If the lost managers came back, there would be two clusters. So either the provider confirms
/// that their instances are gone, or the user confirms with the cluster's name, in `consent` or at
/// a prompt.
pub async fn run(
    mut session: ClusterSession,
    spawner: &Spawner,
    consent: Option<String>,
) -> Result<Exit, Failure> {
    // Hold the folder's lock, so that neither a bootstrap (which starts instances) nor a second
    // recovery can run at the same time.
    let _lock = if session.context.socket.is_none() { Some(session.context.lock()?) } else { None };

    let (mut clients, addresses) = clients(&session, spawner)?;
    let Answers { mut replies, unanswered, hint_if_running } =
        ask_managers(&session, &mut clients, &addresses).await?;

    // Choose the survivor with the newest log.
    let survivors: Vec<SurvivingManager<String>> =
        replies.iter().map(|(_, reply)| survivor_of(reply)).collect();
    let Some((chosen, lost)) = find_survivor(&survivors) else {
        let failure =
            unanswered.into_iter().fold(Failure::negative(CANNOT_RECOVER), Failure::because);
        if let Some(hint) = hint_if_running {
            return Err(failure.hint(hint));
        }
        return Err(failure.hint(format!(
            "run `disco --socket DATA_DIR/control.sock recover` on the machine of a manager that \
             still runs; {}",
            all_lost_hint(&session.context)
        )));
    };
    let (client_index, survivor) = replies.swap_remove(chosen);
    let lost: Vec<v1::Node> =
        survivor.missing.iter().filter(|n| lost.contains(&n.id)).cloned().collect();
    if lost.is_empty() {
        return Err(Failure::negative(CANNOT_RECOVER).because(format!(
            "{} can reach enough managers; a leader is being elected",
            survivor.name
        )));
    }

    let names: Vec<String> = lost.iter().map(|n| format!("{} ({})", n.name, n.address)).collect();
    unanswered
        .iter()
        .for_each(|description| session.out.say(format!("no answer from {description}")));
    announce_losses(&session, &mut clients[client_index], &survivor, &lost, &names).await;

    // To prevent a split brain, the provider or the user must confirm that the others are gone.
    if let Some(confirmation) =
        confirmed_by_provider(&session, &mut clients[client_index], &survivor.node, &lost).await?
    {
        session.out.say(confirmation);
    } else if !consented(&mut session, spawner, consent, &addresses[client_index]).await? {
        return Err(Failure::negative("nothing was changed")
            .hint("if the lost managers are gone for good, confirm with --consent CLUSTER_NAME"));
    }

    // Recover, and record the attempt and its result in the journal.
    let mut journal = RecoveryJournal::begin(&session, &survivor.name, &names)?;
    let ids: Vec<String> = lost.into_iter().map(|n| n.id).collect();
    let done =
        recover_and_record(&mut clients[client_index], &mut journal, &survivor, &ids).await?;

    let staying = with_timeout(NOTICED_MAX, until_lost(&mut clients[client_index], &ids)).await;
    for name in staying.unwrap_or_default() {
        session.out.say(format!(
            "{name} stays as a lost node until `disco node rm {name}`, because it has data or a \
             service that is tied to it: first see `disco status`"
        ));
    }

    if session.out.json {
        session.out.document(&serde_json::json!({ "node": survivor.node, "last_index": survivor.last_index, "index": done.index }))?;
    } else {
        session.out.say(format!(
            "{} continues alone; the other nodes join it again by themselves",
            survivor.name
        ));
    }
    Ok(Exit::Done)
}

/// What the managers have said about their logs.
struct Answers {
    /// One reply for each manager, with the index of the client that has reached it.
    replies: Vec<(usize, v1::RecoverReply)>,
    /// An error message for each address that has not answered.
    unanswered: Vec<String>,
    /// Advice for the case that a manager runs, but cannot be reached from here.
    hint_if_running: Option<&'static str>,
}

/// Asks each manager where its log ends, and which managers it cannot reach. Fails if the cluster
/// still has a leader. `clients` and `addresses` have the same order.
async fn ask_managers(
    session: &ClusterSession,
    clients: &mut [Client],
    addresses: &[String],
) -> Result<Answers, Failure> {
    let mut replies: Vec<(usize, v1::RecoverReply)> = Vec::new();
    let mut hint_if_running = None;
    let mut unanswered = Vec::new();
    for (client_index, client) in clients.iter_mut().enumerate() {
        // With an empty list of managers to remove, the request only inquires.
        let answer = client.recover(Vec::new()).await;
        // Save the address if a manager has answered there, even if only to say that it has a
        // leader.
        if answer.as_ref().map_or_else(|error| error.has_leader(), |_| true) {
            remember_address(session, &addresses[client_index])?;
        }
        match answer {
            // The cluster's public address leads to a manager that may have answered already.
            Ok(reply) if replies.iter().any(|(_, earlier)| earlier.node == reply.node) => {}
            Ok(reply) => replies.push((client_index, reply)),
            Err(error) if error.has_leader() => return Err(error.failure(CANNOT_RECOVER)),
            Err(error) => {
                hint_if_running = hint_if_running.or(client.hint_if_running());
                unanswered.push(format!(
                    "{}: {}",
                    addresses[client_index],
                    error.failure(CANNOT_RECOVER).in_one_line()
                ))
            }
        }
    }
    Ok(Answers { replies, unanswered, hint_if_running })
}

/// Tells the user what the recovery gives up: the newest changes, the `lost` managers, and the
/// backups on them. `names` describes those managers. `client` is connected to the survivor.
async fn announce_losses(
    session: &ClusterSession,
    client: &mut Client,
    survivor: &v1::RecoverReply,
    lost: &[v1::Node],
    names: &[String],
) {
    session.out.say(format!(
        "{} has the newest log of the managers that answer: it ends at index {}",
        survivor.name, survivor.last_index
    ));
    session.out.say("newer changes are lost if only the lost managers had them");
    session.out.say(format!("lost managers, which will be removed: {}", names.join(", ")));
    if let Ok(status) = client.status(true).await {
        for node in lost {
            backups_on(&status, &node.id).for_each(|backups| {
                session.out.say(format!("warning: {backups} are forgotten with {}", node.name))
            });
        }
    }
}

/// Tells the survivor to continue without the managers `ids`, and records the outcome in `journal`.
async fn recover_and_record(
    client: &mut Client,
    journal: &mut RecoveryJournal,
    survivor: &v1::RecoverReply,
    ids: &[String],
) -> Result<v1::RecoverReply, Failure> {
    let done = match client.recover(ids.to_vec()).await {
        Ok(done) => done,
        Err(error) => {
            let failure = error.failure(CANNOT_RECOVER);
            journal
                .end(JournalEntryKind::Failed { step: STEP.into(), why: failure.in_one_line() })?;
            return Err(failure);
        }
    };
    journal.end(JournalEntryKind::Done {
        step: STEP.into(),
        result: format!("{} continues from index {}", survivor.name, survivor.last_index),
    })?;
    Ok(done)
}

/// Waits until the new leader no longer counts any of the removed managers `ids` as alive. Returns
/// the names of those that stay listed as lost nodes, because they have data or a service is tied
/// to them.
///
/// Such a node counts as ready until the leader notices its absence, so a volume restore right
/// after the recovery could otherwise choose it as its target.
async fn until_lost(client: &mut Client, ids: &[String]) -> Vec<String> {
    let mut watch = StatusWatch::default();
    while let Ok(status) = watch.next(client).await {
        let listed = || status.nodes.iter().filter(|node| ids.contains(&node.id));
        if !listed().any(|node| node.is_alive()) {
            let lost = listed().filter(|node| node.is(NodeState::Lost));
            return lost.map(|node| node.name.clone()).collect();
        }
    }
    // The status cannot be read. That is no error, because the recovery itself has succeeded.
    Vec::new()
}

/// Converts a manager's reply into the input of `find_survivor`: where the manager's log ends, and
/// which managers it cannot reach.
fn survivor_of(reply: &v1::RecoverReply) -> SurvivingManager<String> {
    let missing = reply.missing.iter().map(|n| n.id.clone()).collect();
    SurvivingManager {
        node: reply.node.clone(),
        last_term: reply.last_term,
        last_index: reply.last_index,
        missing,
    }
}

/// The folder's journal. Before the recovery begins, the command records there which managers it is
/// going to remove. The journal is `None` with `--socket`, and in a folder that did not create the
/// cluster.
struct RecoveryJournal(Option<Journal>);

impl RecoveryJournal {
    /// Records in the folder's journal that a recovery begins, and that `survivor` will continue
    /// without the `lost` managers.
    ///
    /// Records nothing if the folder has no journal. The same goes for `--socket`, because that
    /// node may belong to another cluster than the folder does.
    fn begin(
        session: &ClusterSession,
        survivor: &str,
        lost: &[String],
    ) -> Result<RecoveryJournal, Failure> {
        let path = session.context.file(JOURNAL);
        if session.context.socket.is_some() || !path.exists() {
            return Ok(RecoveryJournal(None));
        }
        let journal = Journal::open(&path).context(CANNOT_RECOVER)?;
        let mut note = RecoveryJournal(Some(journal));
        // Despite its name, `end` appends any kind of entry to the journal.
        note.end(JournalEntryKind::Begin { step: STEP.into() })?;
        note.end(JournalEntryKind::Done {
            step: format!("{STEP}: consent"),
            result: format!("{survivor} continues without {}", lost.join(", ")),
        })?;
        Ok(note)
    }

    fn end(&mut self, entry: JournalEntryKind) -> Result<(), Failure> {
        let Some(journal) = &mut self.0 else { return Ok(()) };
        journal.write(now_ms(), entry).context(CANNOT_RECOVER)
    }
}

/// Creates a separate client for each known node address, because each manager must report on its
/// own log. Returns the clients and, in the same order, their addresses. With `--socket`, there is
/// one client, and its address is the socket's path.
fn clients(
    session: &ClusterSession,
    spawner: &Spawner,
) -> Result<(Vec<Client>, Vec<String>), Failure> {
    if let Some(path) = &session.context.socket {
        return Ok((
            vec![Client::through_socket(path.clone(), spawner).with_time_limits(TIME_LIMITS)],
            vec![path.display().to_string()],
        ));
    }
    let Some(identity) = session.context.identity()? else {
        return Err(
            Failure::negative(CANNOT_RECOVER).because("this folder has no certificate".to_owned())
        );
    };
    let current = current_addresses(session).unwrap_or_else(|failure| {
        session.out.say(format!("warning: {}", failure.in_one_line()));
        Vec::new()
    });
    let addresses = distinct(session.client.addresses().into_iter().chain(current));
    let client_for = |address: &String| {
        Client::with_certificate(&identity, std::slice::from_ref(address), spawner)
    };
    let clients = addresses
        .iter()
        .map(|address| {
            Ok(client_for(address)?.with_ssh_of(&session.context).with_time_limits(TIME_LIMITS))
        })
        .collect::<Result<_, Failure>>()?;
    Ok((clients, addresses))
}

/// Asks the cloud provider for the addresses of the running machines. A machine that was stopped
/// and started has a new public address. This folder normally learns addresses from the leader, but
/// now there is none.
fn current_addresses(session: &ClusterSession) -> Result<Vec<String>, Failure> {
    let Some(cluster) = session.context.own_cluster()? else { return Ok(Vec::new()) };
    let Some(id) = cluster.cluster_id() else { return Ok(Vec::new()) };
    // Look up the provider. Only one that launches machines can list them.
    let provider = site_of(&cluster.provider)?;
    if !provider.launches_machines() {
        return Ok(Vec::new());
    }
    let instances = machines_of(&session.context, id, &cluster)?.describe().map_err(|error| {
        Failure::error("cannot ask the provider for the current addresses").caused_by(&error)
    })?;
    // `reached_at` returns an instance's address, preferring the public one.
    Ok(instances
        .into_iter()
        .filter(|it| it.state == InstanceState::Running)
        .map(reached_at)
        .collect())
}

/// Stores the address at which a manager has answered, if the folder did not know it, so that later
/// commands reach the cluster.
fn remember_address(session: &ClusterSession, address: &String) -> Result<(), Failure> {
    if session.context.socket.is_some() || session.client.addresses().contains(address) {
        return Ok(());
    }
    let known = session.context.addresses()?;
    session.context.write_addresses(&distinct([address.clone()].into_iter().chain(known)))
}

/// Returns a message for the user if the provider confirms that the instances of all lost managers
/// are gone; otherwise `None`.
///
/// Managers that do not answer may still be running. If they formed a majority again later, there
/// would be two clusters. So the provider must confirm two things: that their instances are
/// terminated, and that the survivor's instance is running. If the provider cannot confirm both,
/// the user must type the cluster's name to confirm that those managers are gone.
async fn confirmed_by_provider(
    session: &ClusterSession,
    client: &mut Client,
    survivor: &str,
    lost: &[v1::Node],
) -> Result<Option<String>, Failure> {
    let Some((cluster, id)) =
        session.context.own_cluster()?.and_then(|c| Some((c.clone(), c.cluster_id()?)))
    else {
        return Ok(None);
    };
    let provider = machines_of(&session.context, id, &cluster)?;
    let instances =
        provider.describe().map_err(|e| Failure::error(CANNOT_RECOVER).caused_by(&e))?;
    // The provider must show the survivor's own instance, too: with another account's credentials,
    // it would show no instances, even if they were all running.
    let status = client.status(true).await.ok();
    let survivor_instance = status
        .and_then(|status| status.nodes.into_iter().find(|node| node.id == survivor)?.instance);
    let gone = survivor_instance
        .is_some_and(|survivor_instance| are_gone(&instances, &survivor_instance, lost));
    Ok(gone.then(|| "the provider confirms that their instances do not exist any more".to_owned()))
}

/// Whether the provider's list of `instances` shows `survivor_instance` as running, and the
/// instances of all `lost` nodes as terminated or absent. A node without an instance does not count
/// as gone, because the provider knows nothing about its machine.
fn are_gone(instances: &[InstanceObservation], survivor_instance: &str, lost: &[v1::Node]) -> bool {
    let state = |id: &str| {
        instances.iter().find(|instance| instance.id == id).map(|instance| instance.state)
    };
    let gone = |node: &v1::Node| {
        node.instance
            .as_deref()
            .is_some_and(|id| state(id).is_none_or(|s| s == InstanceState::Terminated))
    };
    state(survivor_instance) == Some(InstanceState::Running) && lost.iter().all(gone)
}

/// Returns the cluster's name from the project folder. With `--socket`, asks the node at
/// `socket_path` instead, which answers from its own copy of the state.
async fn cluster_name(
    session: &ClusterSession,
    spawner: &Spawner,
    socket_path: &str,
) -> Result<String, Failure> {
    if session.context.socket.is_none()
        && let Some(cluster) = session.context.cluster()?
    {
        return Ok(cluster.name);
    }
    let mut client =
        Client::through_socket(PathBuf::from(socket_path), spawner).with_time_limits(TIME_LIMITS);
    Ok(client.status(true).await.context(CANNOT_RECOVER)?.cluster)
}

/// Whether the user has confirmed the recovery with the cluster's name, in `--consent` or at a
/// prompt. A wrong name in `--consent` is an error.
async fn consented(
    session: &mut ClusterSession,
    spawner: &Spawner,
    consent: Option<String>,
    survivor_address: &str,
) -> Result<bool, Failure> {
    let name = cluster_name(session, spawner, survivor_address).await?;
    if let Some(typed) = consent {
        return match typed == name {
            true => Ok(true),
            false => Err(Failure::negative(format!(
                "the cluster is called `{name}`, not `{typed}`: nothing was changed"
            ))),
        };
    }

    if !io::stdin().is_terminal() {
        return Ok(false);
    }
    session.out.say(
        "If these managers come back together, there will be two clusters. Type the cluster's \
         name to continue without them:",
    );
    let mut typed = String::new();
    let read = io::stdin().lock().take(CONSENT_BYTES_MAX).read_line(&mut typed);
    read.context("cannot read the answer")?;
    Ok(typed.trim() == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_provider_is_trusted_only_if_it_lists_the_remaining_manager() {
        use InstanceState::{Running, Stopped, Terminated};
        let lost = |instance: Option<&str>| v1::Node {
            instance: instance.map(str::to_owned),
            ..Default::default()
        };
        let both = [lost(Some("i-2")), lost(Some("i-3"))];
        let cases: [(&[(&str, InstanceState)], bool); 7] = [
            (&[("i-1", Running)], true),
            (&[("i-1", Running), ("i-2", Terminated)], true),
            (&[("i-1", Running), ("i-2", Stopped)], false),
            (&[("i-1", Running), ("i-2", Running)], false),
            (&[], false),
            (&[("i-4", Running)], false),
            (&[("i-1", Stopped)], false),
        ];
        for (listed, expected) in cases {
            let seen = |(id, state): &(&str, InstanceState)| InstanceObservation {
                id: (*id).to_owned(),
                operation: None,
                address: String::new(),
                state: *state,
                public_address: String::new(),
                memory: None,
                zone: None,
                aborted: None,
            };
            let seen: Vec<InstanceObservation> = listed.iter().map(seen).collect();
            assert_eq!(are_gone(&seen, "i-1", &both), expected, "{listed:?}");
            assert!(
                !are_gone(&seen, "i-1", &[lost(None)]),
                "the provider knows nothing about a node without an instance"
            );
        }
    }
}
