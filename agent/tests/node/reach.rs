//! Tests real daemons that "cannot be called": they can connect to other nodes, but other nodes
//! cannot connect to them.

use futures_lite::{StreamExt, stream};
use proto::v1::{self, exec_input::Input, exec_output::Output, write_request::Op};
use testkit::{
    daemon::{Daemon, address},
    relay::Relay,
    wait::{BOUND, until},
};

fn named<'a>(status: &'a v1::Status, name: &str) -> &'a v1::Node {
    status.nodes.iter().find(|node| node.name == name).expect("the node has joined")
}

fn votes(status: &v1::Status, name: &str) -> bool {
    status.nodes.iter().any(|node| node.name == name && node.role == "manager")
}

/// The configuration of a node that joins with a manager's token.
fn joining(first: &Daemon, name: &str) -> String {
    format!(
        "name = \"{name}\"\ntoken = \"{}\"\nseeds = [\"{}\"]\n",
        first.token("manager"),
        first.address
    )
}

/// Starts a service with a task on every node.
fn run_everywhere(node: &Daemon) {
    let script = "export async function init() {
        return new Cluster({ name: 'test', provider: await LocalProvider.init({ name: 'l' }) });
    }
    export function configure(cluster) { cluster.service('web', { command: ['sleep', '1000'], replicas: 'every-node' }); }";
    let files = [("cluster.js".to_owned(), script.to_owned())].into();
    node.write(Op::ModulesPut(v1::ModulesPut { files })).expect("the leader answers");
}

/// The nodes on which a task runs.
fn running(status: &v1::Status) -> Vec<&str> {
    let tasks = status.services.iter().flat_map(|service| &service.tasks);
    tasks.filter(|task| task.state == "running").map(|task| task.node.as_str()).collect()
}

#[test]
fn a_node_that_cannot_be_called_runs_tasks_but_gets_no_seat_and_blocks_no_promotion() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    // Nothing listens at the address that n2 advertises.
    let place = address();
    let nowhere = address();
    let mut hidden = Daemon::placed(&place, &nowhere, None, &joining(&first, "n2"));
    hidden.start();
    first.until("n2 has joined", |status| {
        status.nodes.len() == 2 && named(status, "n2").state != "joining"
    });
    let others =
        ["n3", "n4"].map(|name| Daemon::join(name, &first.token("manager"), &[&first.address]));
    let status =
        first.until("the others are managers, and n2 is known to be unreachable", |status| {
            status.voters.len() == 3
                && status.nodes.len() == 4
                && named(status, "n2").state == "unreachable"
        });
    assert!(!votes(&status, "n2"), "{status:#?}");
    let leader = status.nodes.iter().find(|node| node.leader).expect("a leader answers");
    let problem = format!(
        "{} cannot reach n2 at {nowhere}, perhaps because it is behind a router",
        leader.name
    );
    assert_eq!(status.problems, [""; 0], "the cluster has its three voters");
    assert!(named(&status, "n2").reason.starts_with(&problem), "{status:#?}");

    let prefer = Op::NodePrefer(v1::NodePrefer { node: "n2".into(), role: "manager".into() });
    let refused = first.write(prefer).expect_err("a node that cannot be called gets no seat");
    assert!(refused.message().contains(&format!("cannot reach n2 at {nowhere}")), "{refused}");

    run_everywhere(&first);
    let status = first.until("the service runs on n2, too", |status| {
        running(status).contains(&named(status, "n2").id.as_str())
    });

    // Each manager must be able to reach n2 over a connection that n2 opens.
    let n2 = &named(&status, "n2").id;
    let task = status
        .services
        .iter()
        .flat_map(|service| &service.tasks)
        .find(|task| task.node == *n2)
        .expect("it runs");
    for manager in others.iter().chain([&first]) {
        let socket = manager.data().join("control.sock");
        assert_eq!(
            until("a manager runs a program on n2", BOUND, || node_name_in(&socket, &task.id).ok()),
            "n2\n"
        );
        let look =
            v1::ProgramRequest { node: n2.clone(), step: "look".into(), ..Default::default() };
        until("an upgrade can ask n2", BOUND, || {
            testkit::daemon::ask(&socket, async |mut disco| disco.program(look.clone()).await).ok()
        });
    }
    first.until("n2 is still unreachable", |status| named(status, "n2").state == "unreachable");

    // Only a node that cannot be called may fetch its requests over its own connection (callbacks).
    // n3 can be called, so a client with n3's key must not get the requests for n3 in this way.
    let key = others[0].node_certificate();
    let offer = async |spawner| {
        first.channel(spawner, Some(&key)).peer_client().callbacks(v1::Done {}).await.err()
    };
    until("n3 is refused", BOUND, || {
        testkit::daemon::block_on(offer)
            .filter(|refused| refused.message().contains("needs no callbacks"))
    });
}

/// Asks a task for the name of its node, as `disco exec` would.
fn node_name_in(socket: &std::path::Path, task: &str) -> Result<String, tonic::Status> {
    let command = ["sh", "-c", "echo $DISCO_NODE_NAME"].map(str::to_owned).into();
    let start = v1::ExecInput {
        input: Some(Input::Start(v1::ExecStart {
            task: task.into(),
            command,
            ..Default::default()
        })),
    };
    testkit::daemon::ask(socket, async |mut disco| {
        let mut outputs =
            disco.exec(stream::once(start).chain(stream::pending())).await?.into_inner();
        let mut printed = Vec::new();
        while let Some(Output::Out(bytes)) = outputs.message().await?.and_then(|next| next.output) {
            printed.extend(bytes);
        }
        Ok(tonic::Response::new(String::from_utf8_lossy(&printed).into_owned()))
    })
}

/// A cluster.js with two linked services. Only the `db` task on n2 answers. `caller` connects to
/// `db` repeatedly, and ends when it receives the answer from n2.
const LINKED: &str = r#"export async function init() {
    return new Cluster({ name: 'test', provider: await LocalProvider.init({ name: 'l' }) });
}
export function configure(cluster) {
    const perl = script => ['perl', '-MIO::Socket::INET', '-e', script];
    cluster.service('db', { replicas: 'every-node', ports: [80], command: perl(`
        sleep 1000 if $ENV{DISCO_NODE_NAME} ne 'n2';
        my $server = IO::Socket::INET->new(LocalAddr => $ENV{DISCO_ADDRESS}, LocalPort => $ENV{PORT}, Listen => 9, ReuseAddr => 1) or die $!;
        while (my $caller = $server->accept) { print $caller "n2 answers"; close $caller }`) });
    cluster.service('caller', { replicas: 'every-node', restart: 'never', links: ['db'], command: perl(`
        for (;;) {
            my $db = IO::Socket::INET->new(PeerAddr => $ENV{DB_HOST}, PeerPort => $ENV{DB_PORT});
            exit if $db && (<$db> // '') eq 'n2 answers';
            select undef, undef, undef, 0.1;
        }`) });
}"#;

#[test]
fn links_lead_to_a_node_that_cannot_be_called_even_from_another_one() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    // Nothing listens at the addresses that n2 and n3 advertise.
    let _hidden = ["n2", "n3"].map(|name| {
        let mut hidden = Daemon::placed(&address(), &address(), None, &joining(&first, name));
        hidden.start();
        hidden
    });
    first.until("n2 and n3 cannot be called", |status| {
        status.nodes.iter().filter(|node| node.state == "unreachable").count() == 2
    });
    let files = [("cluster.js".to_owned(), LINKED.to_owned())].into();
    first.write(Op::ModulesPut(v1::ModulesPut { files })).expect("the leader answers");
    let ended = |status: &v1::Status| {
        let callers = status
            .services
            .iter()
            .filter(|service| service.name == "caller")
            .flat_map(|service| &service.tasks);
        callers.filter(|task| task.state == "exited").count()
    };
    first.until("all callers have an answer from n2", |status| ended(status) == 3);
}

#[test]
fn a_leader_with_a_wrong_address_is_named_and_its_nodes_run_tasks() {
    let place = address();
    let nowhere = address();
    let mut first = Daemon::placed(
        &place,
        &nowhere,
        None,
        "originate = true\ncluster_name = \"test\"\nname = \"n1\"\n",
    );
    first.start();
    first.until("the node leads", |status| status.leader.is_some());
    let _others =
        ["n2", "n3"].map(|name| Daemon::join(name, &first.token("manager"), &[&first.address]));
    let problem = |name: &str| {
        format!(
            "{name} cannot reach n1 at {nowhere}: is the port open, and is that the address of n1?"
        )
    };
    let status = first.until("the status names the wrong address", |status| {
        ["n2", "n3"].iter().all(|name| status.problems.contains(&problem(name)))
    });
    assert_eq!(status.voters.len(), 1);
    run_everywhere(&first);
    first.until("the others have tasks", |status| running(status).len() == 3);
}

#[test]
fn a_manager_that_can_no_longer_be_called_gives_its_seat_to_another_node() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let second = Daemon::join("n2", &first.token("manager"), &[&first.address]);
    let place = address();
    let advertised = address();
    let relay = Relay::start(&advertised, &place);
    let mut third = Daemon::placed(&place, &advertised, None, &joining(&first, "n3"));
    third.start();
    first.until("three managers", |status| status.voters.len() == 3);
    let _fourth = Daemon::join("n4", &first.token("manager"), &[&first.address]);
    first.until("four nodes", |status| {
        status.nodes.iter().filter(|node| node.state == "ready").count() == 4
    });

    relay.delay(3_600_000);
    second.until("n4 has the seat", |status| {
        votes(status, "n4") && status.voters.len() == 3 && !votes(status, "n3")
    });
    // A new leader must first find that out for itself.
    second.until("n3 is unreachable", |status| named(status, "n3").state == "unreachable");
    // n3 still sends reports to the leader. From the leader's answer, n3 learns that it has lost
    // its seat, and deletes the cluster's keys.
    let keyring = third.data().join("keyring");
    until("n3 has no keys", BOUND, || (!keyring.exists()).then_some(()));
    second.until("n3 has no seat", |status| named(status, "n3").member == 0);

    relay.delay(0);
    second.until("n3 can be called again", |status| {
        named(status, "n3").state == "ready" && status.problems.is_empty()
    });
}

/// Changes a stopped daemon's configuration.
fn configure(node: &Daemon, change: impl Fn(String) -> String) {
    let path = node.folder().join("disco.toml");
    let config = std::fs::read_to_string(&path).expect("the test wrote it");
    std::fs::write(path, change(config)).expect("the disk works");
}

#[test]
fn managers_that_all_have_new_addresses_find_each_other_with_their_seeds() {
    let mut nodes = vec![Daemon::originate()];
    nodes[0].until("the node leads", |status| status.leader.is_some());
    for name in ["n2", "n3"] {
        let node = Daemon::join(name, &nodes[0].token("manager"), &[&nodes[0].address]);
        nodes.push(node);
    }
    nodes[0].until("three managers", |status| status.voters.len() == 3);
    nodes[0].set("k", "before").expect("the leader answers");
    for node in &mut nodes {
        node.stop();
    }
    // Give each node a new address, but configure only the first node's new address as a seed. The
    // nodes must learn the other addresses from each other.
    let seed = address();
    for (number, node) in nodes.iter_mut().enumerate() {
        let new = if number == 0 { seed.clone() } else { address() };
        configure(node, |config| {
            let lines = config
                .lines()
                .filter(|line| !line.starts_with("seeds"))
                .map(|line| line.replace(&node.address, &new) + "\n");
            format!("seeds = [\"{seed}\"]\n{}", lines.collect::<String>())
        });
        node.address = new;
        node.start();
    }
    let status = nodes[2].until("the managers have a leader", |status| status.leader.is_some());
    assert_eq!(status.voters.len(), 3);
    assert_eq!(
        until("n2 has found the others, too", BOUND, || nodes[1].value("k").ok()).as_deref(),
        Some("before")
    );
    nodes[1].set("k", "after").expect("the cluster writes");
    nodes[0].until("the state has the new addresses", |status| {
        status.nodes.iter().all(|known| nodes.iter().any(|node| node.address == known.address))
    });
}

#[test]
fn the_name_and_the_labels_follow_the_configuration_at_each_start() {
    let mut first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let mut worker = Daemon::join("w1", &first.token("worker"), &[&first.address]);
    first.until("the worker is there", |status| {
        status.nodes.iter().any(|node| node.name == "w1" && node.state == "ready")
    });
    for node in [&mut first, &mut worker] {
        node.stop();
        configure(node, |config| {
            config
                .replace("name = \"n1\"", "name = \"boss\"")
                .replace("name = \"w1\"", "name = \"helper\"")
                + "[labels]\nzone = \"b\"\n"
        });
        node.start();
    }
    let status = first.until("both nodes have their new names", |status| {
        ["boss", "helper"]
            .iter()
            .all(|name| status.nodes.iter().any(|node| node.name == *name && node.state == "ready"))
    });
    assert_eq!(named(&status, "boss").labels.get("zone").map(String::as_str), Some("b"));
    // The worker's token allows no labels.
    let status = first.until("the status reports the refused labels", |status| {
        status.problems.iter().any(|problem| {
            problem.starts_with(
                "node helper keeps its former labels: its token does not allow the labels zone=b",
            )
        })
    });
    assert!(named(&status, "helper").labels.is_empty());
}

#[test]
fn without_an_address_a_member_keeps_its_last_one_and_a_new_node_fails() {
    let lose_address = |node: &Daemon| {
        let path = node.folder().join("disco.toml");
        let config = std::fs::read_to_string(&path).expect("the node has a configuration");
        let advertise = format!("advertise = \"{}\"", node.address);
        let config = config.replace(&advertise, "bind_interface = \"nosuch0\"");
        std::fs::write(path, config).expect("the disk works");
    };

    let mut member = Daemon::originate();
    member.until("the node leads", |status| status.leader.is_some());
    member.stop();
    lose_address(&member);
    member.start();
    let status = member.until("the node leads again", |status| status.leader.is_some());
    assert_eq!(named(&status, "n1").address, member.address);

    let mut new = Daemon::new("originate = true\n");
    lose_address(&new);
    new.start();
    assert!(!new.ended().success());
    assert!(new.log().contains("has no address that other nodes could reach"), "{}", new.log());
}
