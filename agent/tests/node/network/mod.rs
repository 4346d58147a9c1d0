//! Tests `discod links` with a network table: lanes, names, and the proxy's limit.

mod rig;

use disco_model::{
    base::ids::{ClusterId, TaskNumber},
    network::{
        link::{AllowedCaller, LinkDestination, LinkTable, RelayNode, TaskEndpoint},
        switch::ConnectionCounts,
        table::{Ipv4Address, NetworkPeer, NetworkService, NetworkTable, TaskAddress},
    },
    trouble::NodeTrouble,
};
use disco_net::links::{UpstreamReply, UpstreamRequest};
use disco_os::{descriptor, frame, syscall};
use disco_pki::Authority;
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use proto::Spawner;
use rig::{Node, PAUSE};
use rustix::net::{AddressFamily, SocketType};
use smol::{Async, Timer};
use std::{
    io,
    net::{SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::unix::net::UnixStream,
    process::Command,
    sync::Arc,
    time::Duration,
};

const BOUND: Duration = Duration::from_secs(100);
/// On loopback, so that a test can ask for names from the address of a seat.
const RANGE: u32 = 0x7f4d_0000;

/// What other programs send to `discod links`.
#[derive(minicbor::Encode)]
enum Message {
    #[n(3)]
    Visits,
}

fn play<const N: usize>(play: impl AsyncFnOnce(&Spawner, [Node; N]) -> io::Result<()>) {
    let authority = Authority::create(ClusterId(1), 1_700_000_000_000);
    let spawner = Spawner(Arc::new(smol::Executor::new()));
    let nodes =
        std::array::from_fn(|_| Node::new(&authority, &spawner).expect("loopback has free ports"));
    let late = async {
        Timer::after(BOUND).await;
        panic!("not done within {BOUND:?}")
    };
    smol::block_on(spawner.0.run(play(&spawner, nodes).or(late))).expect("the sockets work");
}

fn seat(node: usize) -> Ipv4Address {
    Ipv4Address(RANGE + 0x402 + 16 * node as u32)
}

/// The table of node `here`. Node N runs task N of the service `sN`, and all services share a
/// network.
fn table(nodes: &[Node], here: usize, change: impl FnOnce(&mut NetworkTable)) -> LinkTable {
    let address = |node: usize| Ipv4Address(RANGE + 1 + node as u32);
    let mut network = NetworkTable { node_address: address(here), ..NetworkTable::default() };
    for (at, node) in nodes.iter().enumerate() {
        let seats = vec![TaskAddress {
            task: TaskNumber(at as u64),
            node: node.id,
            address: seat(at),
            is_direct: true,
            ..TaskAddress::default()
        }];
        let networks = [("all".into(), vec![format!("s{at}")])].into();
        let member = NetworkService {
            blocks: vec![seat(at).block()],
            task_addresses: seats,
            backends: vec![seat(at)],
            networks,
            is_internal: true,
            ..NetworkService::default()
        };
        network.services.insert(format!("s{at}"), member);
        network.peers.extend((at != here).then(|| {
            (node.id, NetworkPeer { address: address(at), at: node.at.to_string(), is_lost: false })
        }));
    }
    change(&mut network);
    LinkTable { network: Some(network), ..LinkTable::default() }
}

fn packet(from: usize, to: usize, port: u16, length: u16) -> Vec<u8> {
    let from = seat(from).0.to_be_bytes();
    let to = seat(to).0.to_be_bytes();
    let head = [
        &[0; 10][..],
        &[0x45, 0],
        &length.to_be_bytes(),
        &[0, 0, 0, 0, 64, 6, 0, 0],
        &from,
        &to,
        &port.to_be_bytes(),
    ]
    .concat();
    head.into_iter().chain((22..length).map(|at| (at % 251) as u8)).collect()
}

/// Sends packets of many flows and sizes, each until it has arrived.
async fn pass(nodes: &[Node], from: usize, to: usize, first_port: u16) -> io::Result<()> {
    for (port, length) in
        (first_port..first_port + 32).zip([40, 1500, 20_000, u16::MAX].into_iter().cycle())
    {
        let sent = packet(from, to, port, length);
        'again: loop {
            nodes[from].tun.send(&sent).await?;
            while let Some(arrived) = nodes[to].arrived().await {
                assert_ne!(arrived[30..32], [0, 0], "a forged packet has arrived");
                if arrived == sent {
                    break 'again;
                }
            }
        }
    }
    Ok(())
}

#[test]
fn packets_and_names_go_on_without_daemons_and_runners() {
    play(async |spawner, mut nodes: [Node; 3]| {
        (0..2).for_each(|at| nodes[at].links.set(table(&nodes, at, |_| {})));
        pass(&nodes, 0, 1, 100).await?;
        nodes.iter_mut().for_each(|node| (node.accepting, node.running) = (None, None));
        nodes[1].tun.send(&packet(2, 0, 0, 40)).await?;
        pass(&nodes, 1, 0, 200).await?;

        let link = |network: &mut NetworkTable| {
            network
                .services
                .values_mut()
                .for_each(|one| one.links = [("db".into(), "s1".into())].into())
        };
        nodes[0].links.set(table(&nodes, 0, link));
        let asker = Async::<UdpSocket>::bind((seat(0).ip(), 0))?;
        let mut answer = [0; 36];
        while !answer.ends_with(&(seat(1).0 - 1).to_be_bytes()) {
            asker
                .send_to(
                    b"id\x01\0\0\x01\0\0\0\0\0\0\x02db\0\0\x01\0\x01",
                    nodes[0].runner.names.local_addr()?,
                )
                .await?;
            asker.recv(&mut answer).await?;
        }
        nodes[0].running = Some(nodes[0].runner.start(spawner)?);
        nodes[0].until_ordered(|order| order.table.services["s0"].links.len() == 1).await;
        pass(&nodes, 0, 1, 300).await
    });
}

#[test]
fn packets_reach_nodes_that_accept_no_connections() {
    play(async |_, mut nodes: [Node; 3]| {
        let node = nodes[0].id;
        let address = nodes[0].at.to_string();
        let hidden = vec![nodes[1].id, nodes[2].id];
        nodes[0].links.set(LinkTable { relayed_nodes: hidden.clone(), ..table(&nodes, 0, |_| {}) });
        for at in [1, 2] {
            nodes[at].accepting = None;
            let relay =
                Some(RelayNode { node, address: address.clone(), leads_to: hidden.clone() });
            nodes[at].links.set(LinkTable {
                calls: [(node, address.clone())].into(),
                relay,
                ..table(&nodes, at, |_| {})
            });
        }
        for (from, to) in [(0, 1), (2, 0), (1, 2), (2, 1)] {
            pass(&nodes, from, to, 100).await?;
        }
        Ok(())
    });
}

#[test]
fn a_lost_node_keeps_its_seats_only_while_a_lane_leads_there() {
    play(async |_, mut nodes: [Node; 3]| {
        nodes[2].accepting = None;
        nodes[1].links.set(table(&nodes, 1, |_| {}));
        nodes[0].links.set(table(&nodes, 0, |network| {
            network.peers.values_mut().for_each(|peer| peer.is_lost = true)
        }));
        let until_seats = |counts: [usize; 3]| {
            nodes[0].until_ordered(move |order| {
                order.table.services.values().map(|one| one.task_addresses.len()).eq(counts)
            })
        };
        pass(&nodes, 0, 1, 100).await?;
        until_seats([1, 1, 0]).await;

        let traffic = |(from, to)| ConnectionCounts {
            from: Some(seat(from).block()),
            to: seat(to).block(),
            opened: 7,
            ..ConnectionCounts::default()
        };
        *nodes[0].runner.traffic.lock().expect("no test panics with it") =
            [(0, 1), (0, 2), (1, 0)].map(traffic).into();
        let facts = nodes[0].links.facts().await?;
        let rows =
            Vec::from_iter(facts.iter().map(|link| {
                (&*link.service, &*link.target, link.opened, link.failing_ms.is_some())
            }));
        assert_eq!(rows, [("s0", "s1", 7, false), ("s0", "s2", 7, true)]);

        // A predecessor gets such a table.
        nodes[1].links.set(LinkTable::default());
        until_seats([1, 0, 0]).await;
        nodes[1].links.set(table(&nodes, 1, |_| {}));
        until_seats([1, 1, 0]).await;
        Ok(())
    });
}

/// Stands in for the switch's rules: sends the calls from seat 0 to port 80 of seat 1 to the proxy,
/// until it is dropped.
struct Redirection;

impl Redirection {
    fn to(proxy: SocketAddr) -> io::Result<Redirection> {
        let (from, to) = (seat(0).ip(), seat(1).ip());
        let rules = format!(
            "add table ip pool; \
             add chain ip pool calls {{ type nat hook output priority -100; }}; \
             add rule ip pool calls ip saddr {from} ip daddr {to} tcp dport 80 dnat to {proxy}"
        );
        assert!(Command::new("nft").arg(rules).status()?.success());
        Ok(Redirection)
    }

    fn call(&self) -> io::Result<Async<TcpStream>> {
        let socket = rustix::net::socket(AddressFamily::INET, SocketType::STREAM, None)?;
        rustix::net::bind(&socket, &SocketAddr::from((seat(0).ip(), 0)))?;
        rustix::net::connect(&socket, &SocketAddr::from((seat(1).ip(), 80)))?;
        Async::new(socket.into())
    }
}

impl Drop for Redirection {
    fn drop(&mut self) {
        let _ = Command::new("nft").arg("delete table ip pool").status();
    }
}

#[test]
fn a_large_pool_leaves_the_sites_up() {
    if syscall::effective_uid() != 0 {
        return testkit::not_run("it needs root");
    }
    play(async |_, nodes: [Node; 2]| {
        syscall::raise_files_max()?;
        let node = &nodes[0];
        let server = Async::<TcpListener>::bind(([127, 0, 0, 1], 0))?;
        let redirection = Redirection::to(node.runner.proxy)?;
        let target = LinkDestination {
            external: Some(server.get_ref().local_addr()?.to_string()),
            public_ports: vec![80],
            ..LinkDestination::default()
        };
        let targets = [
            ("s1".into(), target.clone()),
            ("site".into(), target.clone()),
            ("new".into(), LinkDestination { is_starting: true, ..target }),
        ]
        .into();
        node.links.set(LinkTable {
            targets,
            ingress: vec!["site".into(), "new".into()],
            ..table(&nodes, 0, |_| {})
        });
        node.until_ordered(|_| true).await;
        let mut pool = Vec::new();
        for _ in 0..600 {
            let mut caller = redirection.call()?;
            let (mut called, _) = server.accept().await?;
            caller.write_all(b"?").await?;
            called.read_exact(&mut [0]).await?;
            pool.push((caller, called));
        }
        for (target, expected) in [
            ("site", UpstreamReply::Direct { task: None }),
            ("new", UpstreamReply::Refused("no task is healthy yet".into())),
        ] {
            let (mut ours, theirs) = Async::<UnixStream>::pair()?;
            let visit = UpstreamRequest { target: target.into(), port: 80, preferred_task: None };
            descriptor::send_with(
                &node.tell(&Message::Visits).await?,
                theirs,
                &frame::framed(&visit)?,
            )
            .await?;
            assert_eq!(frame::receive(&mut ours).await?, Some(expected));
        }
        assert!(node.links.facts().await?.iter().any(|link| link.open == 600));
        drop(pool);
        while node.links.facts().await?.iter().any(|link| link.open > 0) {
            Timer::after(PAUSE).await;
        }
        Ok(())
    });
}

#[test]
fn a_burst_of_visits_fills_the_places_of_either_node_and_goes_on_to_a_local_task() {
    for small in [0, 1] {
        play(async |spawner, nodes: [Node; 2]| {
            syscall::raise_files_max()?;
            nodes[small].runner.is_small.store(true, std::sync::atomic::Ordering::Relaxed);
            let server = Async::<TcpListener>::bind(([127, 0, 0, 1], 0))?;
            // On a busy machine, the burst would overflow the usual backlog of 128.
            rustix::net::listen(&server, 4096)?;
            let port = server.get_ref().local_addr()?.port();
            let _serving = spawner.0.spawn(async move { while server.accept().await.is_ok() {} });
            let endpoint = |at: usize| {
                let task = TaskNumber(at as u64);
                let node = nodes[at].id;
                let address = nodes[at].at.to_string();
                TaskEndpoint {
                    task,
                    node,
                    address,
                    ports: [(80, port)].into(),
                    own_network: false,
                    routed: None,
                }
            };
            let target = |first| LinkDestination {
                endpoints: (first..2).map(endpoint).collect(),
                public_ports: vec![80],
                ..LinkDestination::default()
            };
            for (at, node) in nodes.iter().enumerate() {
                let targets = [("both".into(), target(0)), ("far".into(), target(1))].into();
                let ingress = vec!["both".into(), "far".into()];
                let callers = ["both", "far"]
                    .map(|target| AllowedCaller {
                        service: String::new(),
                        target: target.into(),
                        nodes: vec![],
                    })
                    .into();
                node.links.set(LinkTable {
                    targets,
                    ingress,
                    callers,
                    ..table(&nodes, at, |_| {})
                });
                node.until_ordered(|_| true).await;
            }
            let links = nodes[0].tell(&Message::Visits).await?;
            let mut open = Vec::new();
            // Of 250 places, each service gets seven eighths of those that are left.
            for (target, count, relayed, others) in [
                ("both", 3_000, 219, UpstreamReply::Direct { task: Some(TaskNumber(0)) }),
                ("far", 100, 28, UpstreamReply::Full),
            ] {
                let visit = frame::framed(&UpstreamRequest {
                    target: target.into(),
                    port: 80,
                    preferred_task: Some(TaskNumber(1)),
                })?;
                let mut answers = Vec::new();
                for _ in 0..count {
                    let (ours, theirs) = Async::<UnixStream>::pair()?;
                    descriptor::send_with(&links, theirs, &visit).await?;
                    open.push(ours);
                }
                for mut ours in &open[open.len() - count..] {
                    answers.push(frame::receive::<UpstreamReply>(&mut ours).await?);
                }
                answers.retain(|answer| answer.as_ref() != Some(&others));
                let far = Some(UpstreamReply::Relayed { task: Some(TaskNumber(1)) });
                let (right, wrong): (Vec<_>, Vec<_>) =
                    answers.into_iter().partition(|answer| *answer == far);
                assert_eq!(
                    (right.len(), wrong),
                    (relayed, vec![]),
                    "{target}, node {small} is small"
                );
            }
            Ok(())
        });
    }
}

#[test]
fn a_visit_goes_on_to_a_task_of_a_newer_table_when_the_old_tasks_time_out() {
    play(async |_, nodes: [Node; 2]| {
        let server = Async::<TcpListener>::bind(([127, 0, 0, 1], 0))?;
        let port = server.get_ref().local_addr()?.port();
        // The node of the old tasks accepts connections, and never answers.
        let silent = Async::<TcpListener>::bind(([127, 0, 0, 1], 0))?;
        let address = silent.get_ref().local_addr()?.to_string();
        let set_tasks = |tasks: &[(u64, usize)]| {
            let endpoint = |&(task, node): &(u64, usize)| TaskEndpoint {
                task: TaskNumber(task),
                node: nodes[node].id,
                address: address.clone(),
                ports: [(80, port)].into(),
                own_network: false,
                routed: None,
            };
            let target = LinkDestination {
                endpoints: tasks.iter().map(endpoint).collect(),
                public_ports: vec![80],
                ..LinkDestination::default()
            };
            nodes[0].links.set(LinkTable {
                targets: [("site".into(), target)].into(),
                ingress: vec!["site".into()],
                ..table(&nodes[..1], 0, |_| {})
            });
        };
        set_tasks(&[(1, 1), (2, 1)]);
        nodes[0].until_ordered(|_| true).await;

        let (mut ours, theirs) = Async::<UnixStream>::pair()?;
        let visit = UpstreamRequest { target: "site".into(), port: 80, preferred_task: None };
        let links = nodes[0].tell(&Message::Visits).await?;
        descriptor::send_with(&links, theirs, &frame::framed(&visit)?).await?;
        let _first_attempt = silent.accept().await?;
        set_tasks(&[(2, 1), (3, 0)]);

        let reply = frame::receive(&mut ours).await?;
        assert_eq!(reply, Some(UpstreamReply::Direct { task: Some(TaskNumber(3)) }));
        Ok(())
    });
}

#[test]
fn the_daemon_learns_of_a_refused_order_and_of_its_end() {
    play(async |spawner, nodes: [Node; 1]| {
        let (report, reports) = async_channel::unbounded();
        let _watching = spawner.0.spawn(
            nodes[0].links.clone().watch_limits(move |limits| drop(report.try_send(limits))),
        );
        let refusal = NodeTrouble::NoSwitch { reason: "no members".into() };
        nodes[0].links.set(table(&nodes, 0, |network| network.services.clear()));
        while !reports.recv().await.expect("it watches").contains(&refusal) {}
        nodes[0].links.set(table(&nodes, 0, |_| {}));
        while reports.recv().await.expect("it watches").contains(&refusal) {}
        Ok(())
    });
}
