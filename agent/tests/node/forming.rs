//! Tests how nodes form a cluster when they are given only their config files.

use disco_model::base::ids::ClusterId;
use disco_pki::{Authority, ImageFiles, JoinToken};
use proto::v1;
use std::{fs, net::TcpListener, path::Path};
use testkit::{
    daemon::Daemon,
    wait::{BOUND, until},
};

/// How many attempts to find a cluster the test waits for. The attempts are at least half a second
/// apart, so together they take several times as long as `originate_after`.
const LOOKS: usize = 8;

fn bake(folder: &Path) {
    let authority = Authority::create(ClusterId(77), 1_700_000_000_000);
    let token = JoinToken::new(disco_pki::ca_digest(authority.certificate()), "i0123456789".into());
    ImageFiles::new(folder)
        .write(&authority.key(), authority.certificate(), &token.to_string())
        .expect("the disk works");
}

fn config(node: &Daemon, more: &str) {
    let path = node.folder().join("disco.toml");
    let text = fs::read_to_string(&path).expect("the file was written");
    fs::write(path, text + more).expect("the disk works");
}

#[test]
fn three_nodes_of_one_image_that_start_together_form_one_cluster() {
    let image = tempfile::tempdir().expect("a temporary folder");
    bake(image.path());
    let mut nodes: Vec<Daemon> = ["n1", "n2", "n3"]
        .iter()
        .map(|name| Daemon::new(&format!("name = \"{name}\"\n")))
        .collect();
    let list = image.path().join("seeds");
    let addresses: String = nodes.iter().map(|node| format!("{}\n", node.address)).collect();
    fs::write(&list, format!("# all three\n{addresses}")).expect("the disk works");
    for node in &nodes {
        let more = format!(
            "originate = true\nimage = {:?}\nseeds = [\"file://{}\"]\n",
            image.path().display().to_string(),
            list.display()
        );
        config(node, &more);
    }
    nodes.iter_mut().for_each(Daemon::start);
    let whole = |status: &v1::Status| {
        status.nodes.len() == 3 && status.nodes.iter().all(|n| n.state == "ready")
    };
    until("one node leads all three", BOUND, || {
        nodes.iter().find_map(|node| node.status().ok().filter(|status| whole(status)))
    });
    let statuses: Vec<v1::Status> = nodes.iter().filter_map(|node| node.status().ok()).collect();
    assert!(
        statuses.iter().all(|status| status.cluster_id == ClusterId(77).to_string()),
        "{statuses:?}"
    );
    let leader = nodes
        .iter()
        .find(|node| node.status().is_ok_and(|status| whole(&status)))
        .expect("the status was read above");
    let lowest = leader
        .status()
        .expect("the leader answers")
        .nodes
        .into_iter()
        .min_by(|a, b| a.id.cmp(&b.id))
        .expect("the cluster has three nodes");
    assert!(lowest.leader, "the node with the lowest id must create the cluster");

    // The other nodes joined as workers. Promote them by hand.
    let workers: Vec<String> = leader
        .status()
        .expect("the leader answers")
        .nodes
        .into_iter()
        .filter(|n| !n.leader)
        .map(|n| n.id)
        .collect();
    for worker in workers {
        let op = v1::NodePrefer { node: worker, role: "manager".into() };
        until("the leader accepts the promotion", BOUND, || {
            leader.write(v1::write_request::Op::NodePrefer(op.clone())).ok()
        });
    }
    until("three managers", BOUND, || {
        nodes.iter().find_map(|node| {
            node.status()
                .ok()
                .filter(|status| status.voters.len() == 3 && status.learners.is_empty())
        })
    });
}

#[test]
fn a_node_of_an_image_joins_an_existing_cluster_instead_of_creating_one() {
    let others = Daemon::originate();
    others.until("the node leads", |status| status.leader.is_some());
    let image = tempfile::tempdir().expect("a temporary folder");
    bake(image.path());
    let baked = |seeds: &[&str]| {
        let mut node = Daemon::new("name = \"n1\"\n");
        let image = image.path().display().to_string();
        config(
            &node,
            &format!(
                "originate = true\noriginate_after = \"1s\"\nimage = {image:?}\nseeds = \
                 {seeds:?}\n"
            ),
        );
        node.start();
        node
    };
    let mut lost = baked(&[&others.address]);
    assert_eq!(lost.ended().code(), Some(2));
    assert!(lost.log().contains("each has a certificate of another CA"), "{}", lost.log());

    // Seeds are the addresses at which a node looks for its cluster. If no seed answers, the node
    // creates the cluster. If one seed belongs to the node's own cluster, the node joins that
    // cluster.
    let first = baked(&[&testkit::daemon::address()]);
    first.until("the node creates the cluster", |status| status.leader.is_some());
    let _second = baked(&[&others.address, &first.address]);
    let status =
        first.until("the second node has joined its own cluster", |status| status.nodes.len() == 2);
    assert_eq!(status.cluster_id, ClusterId(77).to_string());
    assert_eq!(others.status().expect("the leader answers").nodes.len(), 1);
}

#[test]
fn a_node_with_seeds_joins_their_cluster_and_creates_one_only_if_there_is_none() {
    let first = Daemon::originate();
    first.until("the node leads", |status| status.leader.is_some());
    let token = first.token("manager");
    let config = |token: &str, seed: &str| {
        format!(
            "name = \"n2\"\noriginate = true\noriginate_after = \"1s\"\nseeds = \
             [\"{seed}\"]\n{token}"
        )
    };
    let mut second = Daemon::new(&config(&format!("token = \"{token}\"\n"), &first.address));
    second.start();
    let status = first.until("n2 has joined", |status| status.nodes.len() == 2);
    second.until("n2 is in the same cluster", |seen| seen.cluster_id == status.cluster_id);

    // A cluster exists, but this node has no token for it.
    let mut third = Daemon::new(&config("", &first.address));
    third.start();
    assert_eq!(third.ended().code(), Some(2));
    assert!(third.log().contains("each has a certificate of another CA"), "{}", third.log());

    let mut alone = Daemon::new(&config("", &testkit::daemon::address()));
    alone.start();
    let other = alone.until("no seed answers, so the node originates a cluster", |status| {
        status.leader.is_some()
    });
    assert_ne!(other.cluster_id, status.cluster_id);

    // Clusters never merge: a node stays in its own cluster, even if its seeds now name another
    // one.
    alone.stop();
    let path = alone.folder().join("disco.toml");
    let text = fs::read_to_string(&path).expect("the file was written");
    let line = text
        .lines()
        .find(|line| line.starts_with("seeds"))
        .expect("the config names seeds")
        .to_owned();
    let token = first.token("manager");
    fs::write(
        &path,
        text.replace(&line, &format!("seeds = [\"{}\"]\ntoken = \"{token}\"", first.address)),
    )
    .expect("the disk works");
    alone.start();
    let still = alone.until("the node leads again", |status| status.leader.is_some());
    assert_eq!((still.cluster_id, still.nodes.len()), (other.cluster_id, 1));
    assert_eq!(first.status().expect("the leader answers").nodes.len(), 2);
}

#[test]
fn a_node_waits_for_a_cluster_without_a_majority_and_creates_no_second_one() {
    let mut nodes = vec![Daemon::originate()];
    nodes[0].until("the node leads", |status| status.leader.is_some());
    for name in ["n2", "n3"] {
        nodes.push(Daemon::join(name, &nodes[0].token("manager"), &[&nodes[0].address]));
    }
    let cluster = nodes[0].until("three managers", |status| status.voters.len() == 3).cluster_id;
    let token = nodes[0].token("manager");
    nodes[1].kill();
    nodes[2].kill();

    // This listener is a seed that never answers. The test uses it to count how often the node
    // looks for a cluster.
    let counter = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let seeds =
        [nodes[0].address.clone(), counter.local_addr().expect("the socket is bound").to_string()];
    let mut late = Daemon::new(&format!(
        "name = \"n4\"\noriginate = true\noriginate_after = \"1s\"\ntoken = \"{token}\"\nseeds = \
         {seeds:?}\n"
    ));
    late.start();
    counter.set_nonblocking(true).expect("the socket has settings");
    (0..LOOKS).for_each(|_| {
        until("the node asks its seeds again", BOUND, || counter.accept().is_ok().then_some(()))
    });
    assert!(late.log().contains("cannot join yet"), "{}", late.log());

    nodes[1].start();
    nodes[2].start();
    let status = nodes[0].until("n4 has joined", |status| {
        status.nodes.iter().filter(|n| n.state == "ready").count() == 4
    });
    assert_eq!(status.cluster_id, cluster);
    assert!(late.is_running(), "{}", late.log());
}

#[test]
fn a_seed_may_be_a_host_name_and_an_unknown_name_is_skipped() {
    // `localhost` is 127.0.0.1, which other tests use too. So let the system choose a free port.
    let port = std::net::TcpListener::bind("127.0.0.1:0")
        .and_then(|free| free.local_addr())
        .expect("a free port")
        .port();
    let address = format!("127.0.0.1:{port}");
    let mut first = Daemon::placed(
        &address,
        &address,
        None,
        "originate = true\ncluster_name = \"test\"\nname = \"n1\"\n",
    );
    first.start();
    first.until("the node leads", |status| status.leader.is_some());
    let seeds = ["no-such-host.invalid".to_owned(), format!("localhost:{port}")];
    let second = Daemon::join("n2", &first.token("manager"), &[&seeds[0], &seeds[1]]);
    let cluster = first
        .until("n2 has joined", |status| {
            status.nodes.iter().filter(|n| n.state == "ready").count() == 2
        })
        .cluster_id;
    second.until("n2 is in the same cluster", |seen| seen.cluster_id == cluster);
}
