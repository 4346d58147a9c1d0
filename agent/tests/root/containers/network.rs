//! Tests the network of containers: outgoing connections, and connections to their ports.

use crate::containers::{
    rig::{Ground, HOST, Network, busybox, layer, order, port, shell},
    switch::Way,
};
use disco_model::services::{
    container::{Mount, MountSource},
    service::PortSpec,
    task::TaskOrder,
};
use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpListener, UdpSocket},
    os::unix::fs::symlink,
    time::Duration,
};
use testkit::wait::{BOUND, until};

/// The address of a simulated second machine, which is directly connected to the node.
pub const OTHER: &str = "198.51.100.2";
pub const NODE: &str = "198.51.100.1";
/// The second machine's address as a private caller.
const PRIVATE: &str = "192.168.9.2";

/// Connects the node with another machine.
pub fn neighbour(ground: &Ground) -> Network {
    let other = Network::new();
    let cable = format!("ip link add wire type veth peer name wire netns {}", other.id());
    ground.network.text(&format!(
        "{cable} && ip addr add {NODE}/24 dev wire && ip addr add fd00:5::1/64 dev wire nodad && \
         ip link set wire up"
    ));
    other.text(&format!(
        "ip addr add {OTHER}/24 dev wire && ip addr add fd00:5::2/64 dev wire nodad && ip link \
         set wire up"
    ));
    other
}

/// A server that answers with the visitor's address.
pub fn server(number: u64, ports: Vec<PortSpec>) -> TaskOrder {
    let script = "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\necho; echo visitor $REMOTE_ADDR at \
                  $HOSTNAME' >/www/cgi-bin/who; chmod 755 /www/cgi-bin/who; exec httpd -f -p 80 \
                  -h /www";
    order(number, &["sh", "-c", script], |spec, _| spec.ports = ports)
}

pub fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().expect("an address"), port)
}

/// Waits for the first answer of a server.
pub fn answer(network: &Network, address: &str, port: u16) -> String {
    until("an answer", BOUND, || network.page(at(address, port)))
}

/// A shell command that prints the last line of a page, or `none`.
fn visit(address: &str, port: u16) -> String {
    visit_within(2, address, port)
}

/// Like `visit`, for a page that must arrive, also on a busy machine.
fn patient_visit(address: &str, port: u16) -> String {
    visit_within(BOUND.as_secs(), address, port)
}

fn visit_within(seconds: u64, address: &str, port: u16) -> String {
    format!(
        "(printf 'GET /cgi-bin/who HTTP/1.0\\r\\n\\r\\n' | nc -w {seconds} {address} {port} \
         || echo none) 2>/dev/null | tail -n 1; echo; "
    )
}

/// Starts a server on port 80 of this address. It answers with the client's address, and runs until
/// the test ends.
fn serve(network: &Network, address: &'static str) {
    serve_at(network, address, 80);
}

fn serve_at(network: &Network, address: &'static str, port: u16) {
    let listener =
        network.inside(|| TcpListener::bind(at(address, port)).expect("the port is free"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let visitor = stream.peer_addr().expect("the socket is connected").ip();
            // Read the request first. Closing a socket with unread data resets the connection, and
            // the client could lose the answer.
            let _ = stream.read(&mut [0; 512]);
            let _ = stream.write_all(format!("{address} was reached by {visitor}\n").as_bytes());
        }
    });
}

fn a_port_is_open_at_the_nodes_address_and_nowhere_else(way: Way) {
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    let mut rig = way.connect(&ground, NODE);
    let (_, ports) = rig.start(&server(1, vec![port(80, None, false)]), &image);
    let (_, public) = rig.start(&server(2, vec![port(80, Some(8080), false)]), &image);
    assert_eq!(public[&80], 8080);
    let seen = |network, address, port, visitor: &str, task: u64| {
        let answer = answer(network, address, port);
        assert!(
            answer.contains(&format!("{visitor}] at web-{task}")),
            "{answer} instead of {visitor} at web-{task}"
        );
    };
    seen(&other, NODE, 8080, OTHER, 2);
    seen(&ground.network, NODE, ports[&80], NODE, 1);
    assert_eq!(
        other.page(at(NODE, ports[&80])),
        None,
        "a non-public port must not answer the internet"
    );
    other.text(&format!(
        "ip addr add {PRIVATE}/32 dev wire && ip route add {NODE} dev wire src {PRIVATE}"
    ));
    ground.network.text(&format!("ip route add {PRIVATE} dev wire"));
    seen(&other, NODE, ports[&80], PRIVATE, 1);
    // A public port is open at all addresses. A container cannot send replies to the node's
    // loopback address, so for connections from there, the client's address is translated to
    // 169.254.77.1.
    seen(&ground.network, "127.0.0.1", 8080, "169.254.77.1", 2);
    assert_eq!(
        ground.network.page(at("127.0.0.1", ports[&80])),
        None,
        "a non-public port must be open at only one address"
    );
    let refused = rig.try_start(&server(3, vec![port(80, Some(8080), false)]), &image);
    assert!(refused.as_ref().is_err_and(|why| why.contains("8080 is in use")), "{refused:?}");
    // The runner chooses the hardware addresses of its interfaces, because udev would change them
    // otherwise.
    assert_eq!(
        ground.network.text("ip -o link").matches("link/ether 02:d1:5c:00:").count(),
        if way == Way::Switch { 1 } else { 2 }
    );
    // Another machine must not reach the container at the container's own address, even if it knows
    // that address.
    let find = "ip -4 -o addr show eth0 | tr -s ' ' | cut -d' ' -f4 | cut -d/ -f1";
    let (inside, _) = ground.exec(1, &["sh", "-c", find], None).expect("the process runs");
    let inside = inside.trim();
    other.text(&format!("ip route add {inside} via {NODE}"));
    assert_eq!(other.page(at(inside, 80)), None);
    // Containers reach only public ports, their own too, and only at the node's address.
    let from = |task, script: String| {
        ground.exec(task, &["sh", "-c", &script], None).expect("the process runs").0
    };
    assert!(!from(2, visit(inside, 80)).contains("visitor"));
    assert!(!from(2, visit(NODE, ports[&80])).contains("visitor"));
    assert!(
        from(1, patient_visit(NODE, 8080)).contains("at web-2")
            && from(2, patient_visit(NODE, 8080)).contains("at web-2")
    );
    for number in [1, 2] {
        rig.stop(number, 9, 0);
    }
    assert_eq!(other.page(at(NODE, 8080)), None, "the port must be closed");
    way.assert_clean(&[&ground]);
}

fn a_container_reaches_other_machines_but_not_the_nodes_loopback_or_the_metadata_service(way: Way) {
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    other.text("ip addr add 169.254.169.254/32 dev lo && ip addr add 203.0.113.9/32 dev lo");
    ground.network.text(&format!("ip route add default via {OTHER}"));
    serve(&other, "203.0.113.9");
    serve(&other, "169.254.169.254");
    serve(&ground.network, "127.0.0.1");
    let mut rig = way.connect(&ground, HOST);
    let forbidden = visit("169.254.169.254", 80) + &visit("127.0.0.1", 80);
    let script = patient_visit("203.0.113.9", 80)
        + "ping -c 1 -W 5 203.0.113.9 >/dev/null && echo ping; "
        + &forbidden;
    let output = rig.script(&shell(1, &script), &image);
    assert!(
        output.contains(&format!("203.0.113.9 was reached by {NODE}"))
            && output.contains(&"ping".to_owned()),
        "{output:#?}"
    );
    assert_eq!(output.iter().filter(|line| line.contains("reached")).count(), 1, "{output:#?}");
    // Even a container that is allowed to reconfigure its network must not reach the node's
    // loopback services or the cloud's credentials.
    let script = "ip route del prohibit 169.254.169.254; ip addr del 127.0.0.1/8 dev lo; ip route \
                  add 127.0.0.1 via 169.254.77.1 && echo ready; ";
    let admin = order(
        2,
        &["sh", "-c", &format!("{script}{forbidden}{}", patient_visit("203.0.113.9", 80))],
        |_, container| {
            container.capabilities_added = vec!["NET_ADMIN".into()];
        },
    );
    let output = rig.script(&admin, &image);
    assert!(output.contains(&"ready".to_owned()), "{output:#?}");
    assert_eq!(output.iter().filter(|line| line.contains("reached")).count(), 1, "{output:#?}");
}

const METADATA: &str = "169.254.169.254";

/// Connects the node with a machine that has the metadata address, a web server, and a name server
/// for which each name is 192.0.2.7.
fn cloud(ground: &Ground) -> Network {
    let other = neighbour(ground);
    other.text(&format!("ip addr add {METADATA}/32 dev lo"));
    ground.network.text(&format!("ip route add default via {OTHER}"));
    [53, 80].into_iter().for_each(|port| serve_at(&other, METADATA, port));
    let socket = other.inside(|| UdpSocket::bind(at(METADATA, 53)).expect("the port is free"));
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query) {
            let record = b"\xc0\x0c\0\x01\0\x01\0\0\0\x3c\0\x04\xc0\0\x02\x07";
            let _ = socket.send_to(
                &[&query[..2], b"\x81\x80\0\x01\0\x01\0\0\0\0", &query[12..length], record]
                    .concat(),
                from,
            );
        }
    });
    other
}

fn only_the_name_server_at_the_metadata_address_is_reached(way: Way) {
    let over_tcp = patient_visit(METADATA, 53) + &visit(METADATA, 80);
    let over_both =
        format!("{over_tcp} busybox nslookup -type=a example.org {METADATA} | grep -o 192.0.2.7");
    let reached = |output: &str| output.matches("reached").count();

    let ground = Ground::new();
    let image = busybox(&ground);
    let _cloud = cloud(&ground);
    // Many distributions let the kernel drop packets from addresses to which it has no route.
    let strict = order(1, &["sh", "-c", &over_both], |_, container| {
        container
            .extra_options
            .get_or_insert_default()
            .sysctls
            .insert("net.ipv4.conf.all.rp_filter".into(), "1".into());
    });
    let output = way.connect(&ground, HOST).script(&strict, &image).join("\n");
    assert!(
        output.starts_with(METADATA) && reached(&output) == 1 && output.ends_with("192.0.2.7"),
        "{output}"
    );

    if way == Way::Switch {
        return;
    }
    // Tasks without a container: the rules that the runner's unit adds.
    for line in
        disco_provider::unit::setup().lines().filter_map(|line| line.strip_prefix("ExecStartPre=-"))
    {
        ground.network.text(&line.replace("\\\"", "\""));
    }
    let as_user = |user: &str, script: &str| {
        let output = ground
            .network
            .command("setpriv")
            .args(["--reuid", user, "busybox", "sh", "-c", script])
            .output();
        String::from_utf8_lossy(&output.expect("setpriv runs").stdout).trim().to_owned()
    };
    let output = as_user("70001", &over_both.replace("| nc ", "| busybox nc "));
    assert!(
        output.starts_with(METADATA) && reached(&output) == 1 && output.ends_with("192.0.2.7"),
        "{output}"
    );
    let has_route = |user| {
        ground
            .network
            .run(&format!("ip route get fe80::a9fe:a9fe dev wire uid {user}"))
            .status
            .success()
    };
    assert_eq!((has_route(0), has_route(70001)), (true, false));

    let ground = Ground::of_person();
    let image = busybox(&ground);
    let _cloud = cloud(&ground);
    let output = ground.connect().script(&shell(1, &over_tcp), &image).join("\n");
    assert!(output.starts_with(METADATA) && reached(&output) == 1, "{output}");
}

/// A UDP server that answers with its host name. It is written in Perl, because Busybox has no such
/// server and every Debian system has Perl.
const ECHO: &str = "use Socket; socket(S, PF_INET, SOCK_DGRAM, 0); bind(S, sockaddr_in(53, \
                    INADDR_ANY)); while (my $from = recv(S, my $text, 99, 0)) { send(S, \
                    \"$ENV{HOSTNAME}\\n\", 0, $from) }";

fn datagrams_arrive_also_after_an_update(way: Way) {
    let ground = Ground::new();
    let mut image = busybox(&ground);
    let other = neighbour(&ground);
    image.layers.push(layer(&ground, 2, |root| {
        ["lib", "lib64"].iter().for_each(|name| {
            symlink(format!("usr/{name}"), root.join(name)).expect("the disk works")
        });
    }));
    let mut rig = way.connect(&ground, NODE);
    // Use the same client socket for both containers. After the update, the kernel must not route
    // that socket's datagrams to the old container.
    let socket = other.inside(|| UdpSocket::bind((OTHER, 4000)).expect("the port is free"));
    socket.set_read_timeout(Some(Duration::from_millis(100))).expect("the time limit is not zero");
    for number in [1, 2] {
        let echo = order(number, &["/usr/bin/perl", "-e", ECHO], |spec, container| {
            spec.ports = vec![port(53, Some(5353), true)];
            container.mounts = vec![Mount {
                source: MountSource::Node("/usr".into()),
                path: "/usr".into(),
                read_only: true,
                initial_content: None,
                subpath: None,
                tmpfs: None,
            }];
        });
        rig.start(&echo, &image);
        let expected = format!("web-{number}\n");
        until("an answer", BOUND, || {
            let mut answer = [0; 100];
            // Until the server listens, an error arrives instead of an answer.
            let _ = socket.send_to(b"hello\n", (NODE, 5353));
            let length = socket.recv(&mut answer).ok()?;
            (answer[..length] == *expected.as_bytes()).then_some(())
        });
        rig.stop(number, 9, 0);
    }
}

fn several_runners_share_a_machine_and_a_strict_firewall(way: Way) {
    let ground = Ground::new();
    let image = busybox(&ground);
    let _other = neighbour(&ground);
    // Set the firewall policy that ufw and Docker use.
    ground.network.text(
        "nft 'table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; \
         }; }'",
    );
    let second = ground.beside();
    busybox(&second);
    let mut one = way.connect(&ground, HOST);
    let mut two = way.connect(&second, "127.0.5.2");
    // Each of the two nodes has its own loopback address, so both can use the same public port.
    for rig in [&mut one, &mut two] {
        rig.start(&server(1, vec![port(80, Some(8000), false)]), &image);
    }
    assert!(
        answer(&ground.network, HOST, 8000).ends_with("at web-1")
            && answer(&ground.network, "127.0.5.2", 8000).ends_with("at web-1")
    );
    let out = format!("ping -c 1 -W 5 {OTHER} >/dev/null && echo ping");
    assert_eq!(
        one.script(&shell(2, &out), &image),
        ["ping"],
        "the firewall must let the ping through"
    );
    one.stop(1, 9, 0);
    assert!(
        answer(&ground.network, "127.0.5.2", 8000).ends_with("at web-1"),
        "the task of the second runner must still answer"
    );
    // Simulate an administrator who changes the firewall's policy while a task runs. The runner
    // must not undo that change when it cleans up.
    ground.network.text("nft 'chain ip filter FORWARD { policy accept; }'");
    two.stop(1, 9, 0);
    way.assert_clean(&[&ground, &second]);
    let rules = ground.network.text("nft list table ip filter");
    assert!(!rules.contains("disco") && rules.contains("policy accept"), "{rules}");
    // The runner does not change a firewall table that it does not recognize. Instead, it writes
    // instructions for the user to the task's log.
    ground.network.text(
        "nft 'table inet mine { chain routed { type filter hook forward priority 0; policy drop; \
         }; }'",
    );
    let output = way.connect(&ground, HOST).script(&shell(3, "true"), &image);
    assert!(
        output
            .first()
            .is_some_and(|line| line.contains("inet mine routed") && line.contains("disco*")),
        "{output:?}"
    );
}

fn containers_on_a_node_with_only_ipv6_reach_others_and_can_be_reached(way: Way) {
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    other.text("ip addr add 2001:db8::9/128 dev lo");
    ground.network.text("ip -6 route add default via fd00:5::2");
    let mut rig = way.connect(&ground, "fd00:5::1");
    let (_, ports) = rig.start(&server(1, vec![port(80, None, false)]), &image);
    let visitor = answer(&other, "fd00:5::1", ports[&80]);
    assert!(visitor.contains("fd00:5::2"), "{visitor}");
    assert_eq!(
        rig.script(
            &shell(2, "busybox ping6 -c 1 -W 5 2001:db8::9 >/dev/null && echo ping"),
            &image
        ),
        ["ping"]
    );
    if way == Way::Switch {
        let narrow = order(3, &["true"], |_, it| {
            it.extra_options.get_or_insert_default().network.get_or_insert_default().mtu =
                Some(1279)
        });
        assert!(
            rig.try_start(&narrow, &image)
                .is_err_and(|why| why.contains("`mtu` must be at least 1280"))
        );
    }
    rig.stop(1, 9, 0);
    way.assert_clean(&[&ground]);
}

#[test]
fn on_a_node_with_both_families_only_a_container_with_the_option_has_ipv6_and_no_port_opens() {
    const FAR: &str = "2001:db8::9";
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    other.text(&format!("ip addr add {FAR}/128 dev lo"));
    ground.network.text(&format!(
        "ip route add default via {OTHER} && ip -6 route add default via fd00:5::2"
    ));
    let mut rig = Way::Switch.connect(&ground, NODE);
    let with_ipv6 = |mut order: TaskOrder| {
        let container = order.spec.container.as_mut().expect("it is a container");
        container.extra_options.get_or_insert_default().ipv6 = Some(true);
        order
    };
    let ping = format!("busybox ping6 -c 1 -W 5 {FAR} >/dev/null 2>&1 && echo ping; ");
    let script = format!("{ping}grep -c '[[:space:]]localhost' /etc/hosts");

    // Without the option, nothing changes on the machine.
    assert_eq!(rig.script(&shell(2, &script), &image), ["1"]);
    let forwarding = || ground.network.text("cat /proc/sys/net/ipv6/conf/all/forwarding");
    assert_eq!(forwarding().trim(), "0");

    let at_ipv6 = PortSpec { at: Some("fd00:5::1".into()), ..port(81, Some(8081), false) };
    rig.start(&with_ipv6(server(1, vec![port(80, Some(8080), false), at_ipv6])), &image);
    assert!(answer(&other, NODE, 8080).ends_with("at web-1"));
    let tables = ground.network.text("nft list ruleset ip6");
    assert!(tables.contains("masquerade") && !tables.contains("dnat to"), "{tables}");

    // `localhost` is still only 127.0.0.1, and the rules return after a reload of the firewall.
    ground.network.text("nft flush ruleset");
    assert_eq!(rig.script(&with_ipv6(shell(3, &script)), &image), ["ping", "1"]);
    assert_eq!(rig.script(&shell(4, &script), &image), ["1"]);

    // On a machine whose interfaces cannot have IPv6, the container starts without it.
    rig.stop(1, 9, 0);
    Way::Switch.assert_clean(&[&ground]);
    let ground = Ground::new();
    let image = busybox(&ground);
    ground.network.text("echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6");
    let output = Way::Switch.connect(&ground, HOST).script(&with_ipv6(shell(1, "true")), &image);
    assert!(output.concat().contains("this one has no IPv6"), "{output:?}");
    Way::Switch.assert_clean(&[&ground]);
}

fn one_port_leads_to_two_services_at_two_addresses_also_after_a_firewall_reload(way: Way) {
    let ground = Ground::new();
    let image = busybox(&ground);
    let _other = neighbour(&ground);
    let mut rig = way.connect(&ground, NODE);
    let tasks = [(1, NODE), (2, "127.0.0.1")];
    for (number, at) in tasks {
        rig.start(
            &server(number, vec![PortSpec { at: Some(at.into()), ..port(80, Some(8080), false) }]),
            &image,
        );
    }
    for step in ["true", "nft flush ruleset"] {
        ground.network.text(step);
        tasks.iter().for_each(|(number, at)| {
            assert!(answer(&ground.network, at, 8080).ends_with(&format!("web-{number}")), "{at}")
        });
    }
}

fn segments_fit_the_way_out(way: Way) {
    let ground = Ground::new();
    let image = busybox(&ground);
    let other = neighbour(&ground);
    let mut rig = way.connect(&ground, NODE);
    ground.network.text("ip link set wire mtu 1300");
    // Only the other machine believes in 1500 bytes, and the cable drops its large packets without
    // a word.
    other.text("ip link set wire gso_max_segs 1");
    let listener = other.inside(|| TcpListener::bind(at(OTHER, 80)).expect("the port is free"));
    std::thread::spawn(move || listener.accept()?.0.write_all(&[0; 50_000]));
    assert_eq!(rig.script(&shell(1, &format!("nc {OTHER} 80 | wc -c")), &image), ["50000"]);
}

macro_rules! in_both_ways {
    ($($name:ident,)*) => {$(
        mod $name {
            #[test]
            fn through_the_switch() {
                super::$name(super::Way::Switch);
            }

            #[test]
            fn without_an_address() {
                super::$name(super::Way::Machine);
            }
        }
    )*};
}

in_both_ways! {
    a_port_is_open_at_the_nodes_address_and_nowhere_else,
    a_container_reaches_other_machines_but_not_the_nodes_loopback_or_the_metadata_service,
    only_the_name_server_at_the_metadata_address_is_reached,
    datagrams_arrive_also_after_an_update,
    several_runners_share_a_machine_and_a_strict_firewall,
    containers_on_a_node_with_only_ipv6_reach_others_and_can_be_reached,
    one_port_leads_to_two_services_at_two_addresses_also_after_a_firewall_reload,
    segments_fit_the_way_out,
}
