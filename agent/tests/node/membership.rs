//! Tests with real daemons whose roles change. Roles change when an administrator asks for it, when
//! nodes are lost or removed, and when nodes stop and restart.

use disco_pki::{Authority, Identity, KeyFiles};
use proto::v1::{self, write_request::Op};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use testkit::{
    daemon::{Daemon, address, ask, block_on},
    relay::Relay,
    wait::{BOUND, until},
};
use tonic::Code;

fn managers(status: &v1::Status) -> Vec<&str> {
    let mut names: Vec<&str> =
        status.nodes.iter().filter(|n| n.role == "manager").map(|n| n.name.as_str()).collect();
    names.sort_unstable();
    names
}

fn prefer(node: &str, role: &str) -> Op {
    Op::NodePrefer(v1::NodePrefer { node: node.into(), role: role.into() })
}

/// Starts a cluster of three nodes: n1 creates it, and n2 and n3 join with a manager's token.
fn three_nodes() -> Vec<Daemon> {
    let mut nodes = vec![Daemon::originate()];
    nodes[0].until("the node leads", |status| status.leader.is_some());
    for name in ["n2", "n3"] {
        let node = Daemon::join(name, &nodes[0].token("manager"), &[&nodes[0].address]);
        nodes.push(node);
    }
    nodes
}

#[test]
fn a_manual_promotion_or_demotion_is_a_swap_or_is_refused() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let refused =
        first.write(prefer("n1", "worker")).expect_err("no other node could take the seat");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(
        refused.message().contains("no node can replace n1 as a manager"),
        "{}",
        refused.message()
    );

    let join = |name: &str, role: &str| Daemon::join(name, &first.token(role), &[&first.address]);
    let mut others = vec![join("n2", "manager"), join("n3", "manager")];
    first.until("three managers", |status| status.voters.len() == 3);
    others.push(join("n4", "manager"));
    others.push(join("n5", "worker"));
    first.until("five ready nodes", |status| {
        status.nodes.iter().filter(|n| n.state == "ready").count() == 5
    });

    first.write(prefer("n4", "manager")).expect("a manager gives up its seat");
    first.until("n4 votes", |status| status.voters.len() == 3 && managers(status).contains(&"n4"));
    first.write(prefer("n4", "worker")).expect("another node takes the seat");
    first.until("n4 no longer votes", |status| {
        managers(status) == ["n1", "n2", "n3"] && status.learners.is_empty()
    });
    let keyring = others[2].data().join("keyring");
    testkit::wait::until("the demoted node has no keyring", testkit::wait::BOUND, || {
        (!keyring.exists()).then_some(())
    });

    // A node that joined with a worker's token becomes a manager only if an administrator promotes
    // it.
    first.write(prefer("n5", "manager")).expect("a manager gives up its seat");
    first.until("n5 votes", |status| status.voters.len() == 3 && managers(status).contains(&"n5"));
    first.write(prefer("n5", "worker")).expect("another node takes the seat");
    first.until("n5 no longer votes", |status| {
        status.voters.len() == 3 && !managers(status).contains(&"n5")
    });

    // The leader can be demoted too. It transfers its leadership first.
    first.write(prefer("n4", "manager")).expect("a manager gives up its seat again");
    let leader = first.status().expect("the node answers").leader.expect("the leader answers");
    first.write(prefer(&leader, "worker")).expect("the demoted node takes the seat again");
    let demoted = |status: &v1::Status| {
        status.nodes.iter().any(|n| n.id == leader && n.role == "worker" && !n.leader)
    };
    others[0].until("another node leads, and the old leader is a worker", |status| {
        demoted(status) && status.voters.len() == 3
    });
    others[0].set("k", "v").expect("the cluster writes");
}

/// State and process id of each task.
fn tasks(status: &v1::Status) -> Vec<(&str, u32)> {
    status.services.iter().flat_map(|s| &s.tasks).map(|t| (t.state.as_str(), t.pid)).collect()
}

#[test]
fn below_the_minimum_services_stop_pause_or_continue_and_at_the_minimum_all_run() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    // The second node does not vote, so the leader keeps its majority without it.
    let mut second = Daemon::join("n2", &first.token("worker"), &[&first.address]);
    first.until("two nodes", |status| {
        status.nodes.iter().filter(|n| n.state == "ready").count() == 2
    });
    let below = |policy: &str| {
        let change = v1::ConfigureRequest {
            min_nodes: Some(2),
            below_min: Some(policy.into()),
            ..Default::default()
        };
        first.write(Op::Configure(change)).expect("the leader answers");
    };
    below("stop");
    let script = "export async function init() {
        return new Cluster({ name: 'test', provider: await LocalProvider.init({ name: 'l' }) });
    }
    export function configure(cluster) { cluster.service('web', { command: ['sleep', '1000'], replicas: 'every-node' }); }";
    first
        .write(Op::ModulesPut(v1::ModulesPut {
            files: [("cluster.js".to_owned(), script.to_owned())].into(),
        }))
        .expect("the leader answers");
    let both = |status: &v1::Status| {
        tasks(status).iter().filter(|(state, _)| *state == "running").count() == 2
    };
    first.until("both tasks run", both);

    let alive = |pid: u32| disco_os::syscall::process_started(pid).is_some();
    let pid_of = |status: &v1::Status, node: &str| {
        let id = &status.nodes.iter().find(|n| n.name == node).expect("the node exists").id;
        status.services[0].tasks.iter().find(|t| &t.node == id).expect("the service has a task").pid
    };
    let pid = pid_of(&first.status().expect("the leader answers"), "n1");
    second.kill();
    let status = first.until("the tasks on the remaining node stop", |status| {
        tasks(status).iter().any(|(state, _)| *state == "held") && !alive(pid)
    });
    assert!(
        status
            .problems
            .iter()
            .any(|p| p
                .starts_with("only 1 node is alive, but `min_nodes` is 2: services are stopped")),
        "{:?}",
        status.problems
    );
    assert!(status.events.iter().any(|e| e.name == "cluster.below_min"), "{:?}", status.events);
    second.start();
    let status = first.until("both tasks run again", both);
    assert!(status.events.iter().any(|e| e.name == "cluster.at_min"), "{:?}", status.events);

    below("pause");
    let pid = pid_of(&status, "n1");
    second.kill();
    first.until("the tasks on the remaining node are paused", |status| {
        tasks(status).contains(&("paused", pid))
    });
    assert!(alive(pid));
    second.start();
    let status = first.until("both tasks continue", both);
    assert_eq!(pid_of(&status, "n1"), pid, "the task must run in the same process");

    below("keep");
    second.kill();
    let lost =
        |status: &v1::Status| status.nodes.iter().any(|n| n.name == "n2" && n.state == "lost");
    let status = first.until("the status reports that too few nodes are alive", |status| {
        lost(status) && status.problems.iter().any(|p| p.starts_with("only 1 node is alive"))
    });
    assert!(tasks(&status).contains(&("running", pid)) && alive(pid), "{:?}", tasks(&status));
    let web = first.write(Op::ServiceRestart(v1::ServiceName { name: "web".into() }));
    web.expect("a cluster that keeps its services accepts changes");
    first.until("the task runs in a new process", |status| {
        tasks(status).iter().any(|(state, new)| *state == "running" && *new != pid)
    });
}

fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
}

/// Replaces a stopped node's certificate with one that is backdated by `days` days.
fn age_certificate(node: &Daemon, authority: &Authority, days: u64) {
    let files = KeyFiles::new(&node.data());
    let shown = identity(node);
    let disco_pki::Subject::Node(id) = shown.subject else {
        panic!("expected a node's certificate")
    };
    let then = wall_ms() - Duration::from_secs(days * 24 * 3600).as_millis() as u64;
    files
        .save_own(&[authority.sign_node(id, &shown.public_key, then).expect("a valid key")])
        .expect("the disk works");
}

fn authority_of(node: &Daemon) -> Authority {
    let files = KeyFiles::new(&node.data());
    let keyring = files.keyring().expect("the disk works").expect("a manager has a keyring");
    Authority::open(&keyring.ca_key, &files.certificates().expect("the node has its files").1)
        .expect("the key belongs to the certificate")
}

fn identity(node: &Daemon) -> Identity {
    Identity::read(&KeyFiles::new(&node.data()).certificates().expect("the node has its files").0)
        .expect("a valid certificate")
}

fn until_renewed(node: &Daemon) {
    let renewed = || {
        (identity(node).not_after_ms
            > wall_ms() + Duration::from_secs(28 * 24 * 3600).as_millis() as u64)
            .then_some(())
    };
    until(&format!("a fresh certificate; the log: {}", node.log()), BOUND, renewed);
}

#[test]
fn a_certificate_past_two_thirds_of_its_life_is_renewed_and_no_connection_breaks() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let mut second = Daemon::join("n2", &first.token("manager"), &[&first.address]);
    let mut worker = Daemon::join("w", &first.token("worker"), &[&first.address]);
    let all_there = |status: &v1::Status| {
        status.nodes.len() == 3 && status.nodes.iter().all(|n| n.state == "ready")
    };
    first.until("a voter, a learner and a worker", |status| {
        all_there(status) && status.learners.len() == 1
    });
    let authority = authority_of(&first);
    for node in [&mut second, &mut worker] {
        node.stop();
        age_certificate(node, &authority, 22);
        node.start();
    }
    let breaks = || first.log().matches("lost the connection").count();
    first.until("all nodes are ready again", all_there);
    until("the leader's new connection", BOUND, || {
        (second.member().leader_member == first.member().member).then_some(())
    });
    let before = breaks();
    assert!(before > 0, "the restart has broken one: {}", first.log());
    until_renewed(&second);
    until_renewed(&worker);
    for turn in 0..20 {
        first.set("k", &turn.to_string()).expect("the leader answers");
    }
    first.until("all nodes are ready", all_there);
    assert_eq!(breaks(), before, "{}", first.log());
}

#[test]
fn a_cluster_that_was_off_for_sixty_days_starts_with_every_certificate_expired() {
    let mut first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let join = |name: &str, role: &str| Daemon::join(name, &first.token(role), &[&first.address]);
    let mut others = [join("n2", "manager"), join("n3", "manager"), join("w", "worker")];
    let whole = |status: &v1::Status| {
        status.voters.len() == 3 && status.nodes.iter().filter(|n| n.state == "ready").count() == 4
    };
    first.until("three voters and a worker", whole);
    first.set("k", "v").expect("the leader answers");
    let authority = authority_of(&first);
    for node in others.iter_mut().chain([&mut first]) {
        node.stop();
        age_certificate(node, &authority, 60);
        assert!(identity(node).not_after_ms < wall_ms(), "the certificate must have expired");
    }
    for node in others.iter_mut().chain([&mut first]) {
        node.start();
    }
    first.until("all nodes are ready again", |status| whole(status) && status.leader.is_some());
    assert_eq!(first.value("k").expect("a majority answers").as_deref(), Some("v"));
    for node in others.iter().chain([&first]) {
        until_renewed(node);
    }
}

/// Whether the kernel may give this process transparent huge pages. `None` if the kernel does not
/// say.
fn huge_pages(pid: u32) -> Option<bool> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    status
        .lines()
        .find_map(|line| line.strip_prefix("THP_enabled:"))
        .map(|allowed| allowed.trim() == "1")
}

#[test]
fn a_node_that_stops_keeps_or_ends_its_tasks_and_restarts_with_its_identity() {
    for (on_stop, outlive) in [("keep", true), ("stop", false)] {
        let mut node = Daemon::new(&format!(
            "originate = true\ncluster_name = \"test\"\nname = \"n1\"\non_stop = \"{on_stop}\"\n"
        ));
        node.start();
        node.until("the node leads", |status| status.leader.is_some());
        let script = "export async function init() {
            return new Cluster({ name: 'test', provider: await LocalProvider.init({ name: 'l' }) });
        }
        export function configure(cluster) { cluster.service('web', { command: ['sleep', '1000'] }); }";
        node.write(Op::ModulesPut(v1::ModulesPut {
            files: [("cluster.js".to_owned(), script.to_owned())].into(),
        }))
        .expect("the leader answers");
        let runs = |status: &v1::Status| {
            tasks(status).iter().any(|(state, pid)| *state == "running" && *pid != 0)
        };
        let before = node.until("the task runs", runs);
        let pid = tasks(&before)[0].1;
        let ours = huge_pages(std::process::id());
        assert_eq!(
            (huge_pages(node.pid()), huge_pages(pid)),
            (ours.map(|_| false), ours),
            "huge pages must be disabled for the node, but not for its tasks"
        );
        let lives = || disco_os::syscall::process_started(pid).is_some();
        assert_eq!(node.stop().code(), Some(0), "{}", node.log());
        assert_eq!(lives(), outlive, "{on_stop}");
        node.start();
        let running = |status: &v1::Status| {
            runs(status) && status.leader == before.leader && (tasks(status)[0].1 == pid) == outlive
        };
        node.until("the node leads again, and its task runs", running);
        node.write(Op::ServiceRemove(v1::ServiceName { name: "web".into() }))
            .expect("the leader answers");
        node.until("the task ends", |status| status.services.is_empty() && !lives());
    }
}

#[test]
fn the_leader_can_be_removed_and_a_new_node_takes_its_old_address() {
    let mut nodes = three_nodes();
    nodes[0].until("three managers", |status| status.voters.len() == 3);
    nodes[0].set("k", "v").expect("the leader answers");
    let token = nodes[0].token("manager");
    // When asked to remove itself, the leader transfers its leadership and refuses the request. So
    // repeat the request, as `disco` does.
    let remove = || nodes[1].write(Op::NodeRemove(v1::NodeRemove { node: "n1".into() })).ok();
    until("the cluster accepts the removal", BOUND, remove);
    nodes[1].until("the old leader is removed", |status| {
        status.nodes.len() == 2 && status.leader.is_some()
    });
    let mut old = nodes.remove(0);
    assert_eq!(old.ended().code(), Some(2), "{}", old.log());

    let seeds: Vec<&str> = nodes.iter().map(|node| node.address.as_str()).collect();
    let mut new = Daemon::new(&format!("name = \"n4\"\ntoken = \"{token}\"\nseeds = {seeds:?}\n"));
    let config =
        std::fs::read_to_string(new.folder().join("disco.toml")).expect("the file was written");
    std::fs::write(new.folder().join("disco.toml"), config.replace(&new.address, &old.address))
        .expect("the disk works");
    new.start();
    let status =
        nodes[0].until("the new node votes at the old address", |status| status.voters.len() == 3);
    let found = status.nodes.iter().find(|n| n.name == "n4").expect("the new node is listed");
    assert_eq!((found.address.as_str(), found.state.as_str()), (old.address.as_str(), "ready"));
    assert_eq!(new.value("k").expect("the cluster answers").as_deref(), Some("v"));
}

#[test]
fn the_leader_is_removed_again_and_again_until_one_node_is_left() {
    let nodes = three_nodes();
    nodes[0].until("three managers", |status| status.voters.len() == 3);
    nodes[0].set("k", "v").expect("the leader answers");
    let remove =
        |by: &Daemon, node: &str| by.write(Op::NodeRemove(v1::NodeRemove { node: node.into() }));
    let mut left: Vec<&Daemon> = nodes.iter().collect();
    for (count, voters) in [(3, 3), (2, 1)] {
        let status = left[0].until("all nodes are ready, and one leads", |status| {
            let ready = status.nodes.iter().filter(|n| n.state == "ready").count();
            (ready, status.voters.len()) == (count, voters) && status.leader.is_some()
        });
        let leader = status
            .nodes
            .iter()
            .find(|n| Some(&n.id) == status.leader.as_ref())
            .expect("the leader is listed");
        left.retain(|node| node.address != leader.address);
        // In a cluster of two nodes, only the leader votes. The other node must become a voter
        // before it can take over, so repeat the request.
        until("the cluster accepts the removal", BOUND, || remove(left[0], &leader.id).ok());
        left[0].until("the old leader is removed", |status| {
            status.nodes.len() == left.len() && status.leader.is_some()
        });
    }
    assert_eq!(left[0].value("k").expect("the cluster answers").as_deref(), Some("v"));
    let last = left[0]
        .until("the node leads", |status| status.leader.is_some())
        .leader
        .expect("`until` has seen a leader");
    let refused = remove(left[0], &last).expect_err("the last node cannot be removed");
    assert!(
        refused.message().contains("to delete the whole cluster, run `disco destroy`"),
        "{}",
        refused.message()
    );
}

#[test]
fn a_leader_that_stops_transfers_the_leadership_first() {
    let mut nodes = three_nodes();
    let whole = |status: &v1::Status| {
        status.voters.len() == 3 && status.nodes.iter().all(|n| n.state == "ready")
    };
    for _ in 0..2 {
        let status =
            nodes[0].until("three managers", |status| whole(status) && status.leader.is_some());
        let old =
            status.nodes.iter().find(|n| n.leader).expect("the cluster has a leader").name.clone();
        let term = nodes[0].member().term;
        let place = ["n1", "n2", "n3"]
            .iter()
            .position(|name| *name == old)
            .expect("the leader is one of these nodes");
        assert_eq!(nodes[place].stop().code(), Some(0), "{}", nodes[place].log());
        // The leader must have transferred its leadership before it ended. If it did, its successor
        // was elected in the very next term, without waiting for an election timeout.
        let next = &nodes[(place + 1) % 3];
        let terms = || [1, 2].map(|n| nodes[(place + n) % 3].member().term);
        assert!(terms().contains(&(term + 1)), "{old} stopped in term {term}: {:?}", terms());
        // The old leader's vote is enough, so the third node may hear of the election later.
        let terms = until("both know of the election", BOUND, || {
            Some(terms()).filter(|terms| terms.iter().all(|seen| *seen > term))
        });
        assert_eq!(terms, [term + 1; 2]);
        next.set("k", &old).expect("the new leader accepts a write");
        nodes[place].start();
    }
    let back = nodes[0].until("all nodes are ready again", whole);
    assert_eq!(back.nodes.len(), 3, "the nodes and their identities must be the same");
}

#[test]
fn a_node_that_leaves_stays_until_its_heir_has_the_pushed_images() {
    let place = address();
    let advertised = address();
    let relay = Relay::start(&advertised, &place);
    let mut first = Daemon::placed(
        &place,
        &advertised,
        None,
        "originate = true\ncluster_name = \"test\"\nname = \"n1\"\non_stop = \"leave\"\n",
    );
    first.start();
    first.until("the node leads", |status| status.leader.is_some());
    let archive = std::fs::read(testkit::image::archive(first.folder(), "web"))
        .expect("the archive was just written");
    let mut pieces = vec![v1::ImagePiece { name: "web".into(), ..Default::default() }];
    pieces.extend(
        archive
            .chunks(16 << 10)
            .map(|data| v1::ImagePiece { data: data.into(), ..Default::default() }),
    );
    let pushed = ask(&first.data().join("control.sock"), async |mut disco| {
        let mut replies = disco.push_image(futures_lite::stream::iter(pieces)).await?.into_inner();
        loop {
            if let Some(v1::push_progress::Progress::Done(pushed)) =
                replies.message().await?.expect("the push has a result").progress
            {
                return Ok(tonic::Response::new(pushed));
            }
        }
    });
    let digest: disco_model::base::digest::Digest =
        pushed.expect("the node takes the image").digest.parse().expect("it is a digest");

    // On this line, the copy takes longer than the handover of the vote.
    relay.delay(60);
    let second = Daemon::join("n2", &first.token("manager"), &[&place]);
    first.until("n2 is a learner", |status| status.learners.len() == 1);
    assert_eq!(first.stop().code(), Some(0), "{}", first.log());
    second.until("n2 has the vote", |status| managers(status) == ["n2"]);
    let key = first.node_certificate();
    let query =
        v1::ImageQuery { digest: digest.bytes().to_vec(), only_here: true, origin: String::new() };
    let reply = block_on(async |spawner| {
        second.channel(spawner, Some(&key)).peer_client().image_documents(query).await
    });
    assert!(
        !reply.expect("n2 answers").into_inner().documents.is_empty(),
        "n2 lacks the image:\n{}\n{}",
        first.log(),
        second.log()
    );
}
