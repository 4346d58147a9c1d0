//! Creates the switch, the network namespace that routes between the node's containers, and
//! connects containers to it. Its "uplink" is a veth pair to the machine, or on a rootless node to
//! the namespace of a relay process, which copies the traffic to the machine.
//!
//! The switch outlives the runner, the process that starts containers. A record in the runner's
//! folder lets the next runner find it again, or remove it.

use super::{
    super::{
        firewall,
        relay::{self, Relay},
        tables, veth,
        veth::{GATEWAY, GATEWAY_6, HostInterface, Subnet, interface_name},
    },
    INTERNAL, NODES, TASKS, UPLINK, rules, sockets,
    sysctl::set,
    traffic,
};
use crate::container::netlink::{
    namespace::{inside, network_of, on_own_thread},
    routes,
    routes::{LOOPBACK, index_of},
    socket::{self, ROUTE_PROTOCOL, send_requests, send_requests_on},
};
use disco_model::{
    base::codec,
    network::{
        network_options::NetworkOptions,
        table::{BLOCKS, Ipv4Address, NAME_SERVER},
    },
};
use disco_os::{
    machine, process, syscall,
    user_namespace::{self, is_rootless},
};
use minicbor::{Decode, Encode};
use rustix::mount::{UnmountFlags, mount_bind, unmount};
use std::{
    fs::{self, DirBuilder, File},
    hash::{BuildHasher, RandomState},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::{
        fd::OwnedFd,
        unix::fs::{DirBuilderExt, MetadataExt},
    },
    path::{Path, PathBuf},
};

/// A bind mount in this folder keeps the namespace while no runner runs. In the runner's own
/// folder, it would hinder `cp` and `rm`.
const MOUNTS: &str = "/run/disco-switches";
/// The name of the record in the runner's folder.
const RECORD: &str = "switch";
/// RFC 8200, 5.
pub(super) const MTU_MIN_6: u16 = 1280;
/// How many packets may wait for `discod links`.
const WAITING_MAX: u32 = 8192;
/// The kernel's table of connections gets one place for this much memory. A place in use takes
/// about 300 bytes.
const BYTES_PER_CONNECTION: u64 = 8 * 1024;

/// A new namespace may inherit the machine's settings, so each one that matters is set, for all
/// interfaces.
const INTERFACE_SYSCTLS: [(&str, &str); 8] = [
    ("forwarding", "1"),
    ("send_redirects", "0"),
    ("accept_redirects", "0"),
    // The rules check sources, before a false packet can disturb a tracked connection.
    ("rp_filter", "0"),
    ("arp_ignore", "0"),
    ("arp_announce", "2"),
    // For the name server's address.
    ("route_localnet", "1"),
    // The TUN device is down while `discod links` restarts. Its routes must stay in force, or
    // its packets would leave the machine by the default route.
    ("ignore_routes_with_linkdown", "0"),
];
const NAMESPACE_SYSCTLS: [(&str, &str); 8] = [
    ("ipv4/icmp_ratemask", "0"),
    // The ingress may open many short connections to one task.
    ("ipv4/ip_local_port_range", "1024 65535"),
    ("ipv4/tcp_tw_reuse", "1"),
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
    // An idle or half-closed connection must not lose its way. Those of ended tasks are deleted by
    // `connections`.
    ("netfilter/nf_conntrack_tcp_timeout_established", "1728000"),
    ("netfilter/nf_conntrack_tcp_timeout_close_wait", "432000"),
    ("netfilter/nf_conntrack_tcp_timeout_fin_wait", "432000"),
    // As long as TIME_WAIT, so that `Switch::keep_half_closed` comes in time.
    ("netfilter/nf_conntrack_tcp_timeout_last_ack", "120"),
];

#[derive(Encode, Decode)]
struct Record {
    #[n(0)]
    id: u64,
    /// The inode of the runner's folder. A copy of that folder must not touch the original's
    /// switch.
    #[n(1)]
    folder: u64,
    #[n(2)]
    boot: String,
    /// The switch's address as the machine sees it, and the index of the machine's interface.
    #[n(3)]
    uplink: (Ipv4Address, u32),
    #[n(4)]
    has_ipv6: bool,
    #[n(5)]
    has_tun: bool,
    #[n(6)]
    node_address: Ipv4Address,
    /// Set without root: the node's address on its machine.
    #[n(7)]
    relay_host: Option<IpAddr>,
    /// Set if the uplink has got IPv6 after the switch was made. Without `has_ipv6`, no port is
    /// forwarded over it, and a container gets IPv6 only with the option `ipv6`, or if the machine
    /// has no other way out.
    #[n(8)]
    has_outgoing_ipv6: Option<bool>,
}

impl Record {
    fn read(folder: &Path) -> Option<Record> {
        let record: Record = codec::decode(&fs::read(folder.join(RECORD)).ok()?).ok()?;
        (record.folder == fs::metadata(folder).ok()?.ino()).then_some(record)
    }

    fn write(&self, folder: &Path) -> io::Result<()> {
        process::replace_unsynced(&folder.join(RECORD), &codec::encode(self), 0o600)
    }

    fn name(&self) -> String {
        format!("disco-switch-{:016x}", self.id)
    }

    fn mount(&self) -> PathBuf {
        Path::new(MOUNTS).join(self.name())
    }

    fn uplink(&self) -> HostInterface {
        let [first, second, third, fourth] = self.uplink.0.ip().octets();
        let has_ipv6 = self.has_ipv6 || self.has_outgoing_ipv6.is_some();
        HostInterface::new([first, second], u16::from_be_bytes([third, fourth]), has_ipv6)
    }

    /// Returns whether the machine still has the interface to the switch that this record
    /// describes, and not a later one with the same name.
    fn is_connected(&self) -> bool {
        process::boot().is_ok_and(|boot| boot == self.boot)
            && index_of(&interface_name(self.uplink().number))
                .is_ok_and(|index| index == self.uplink.1)
    }
}

pub(super) struct SwitchNamespace {
    pub network: File,
    /// Set without root.
    pub relay: Option<Relay>,
    record: Record,
}

impl SwitchNamespace {
    /// Returns the switch that an earlier runner has left, if it is intact. `folder` is the
    /// runner's folder.
    pub(super) fn find(folder: &Path) -> Option<SwitchNamespace> {
        let record = Record::read(folder)?;
        if let Some(host) = record.relay_host {
            let (network, relay) = Relay::find(folder, host).ok()?;
            return Some(SwitchNamespace { network, relay: Some(relay), record });
        }
        let network = File::open(record.mount()).ok()?;
        let is_intact = record.is_connected() && inside(&network, || Ok(())).is_ok();
        is_intact.then_some(SwitchNamespace { network, relay: None, record })
    }

    /// Creates the switch, the network namespace that routes between this node's containers, and
    /// connects it to the machine. Replaces any switch that is recorded in the runner's `folder`.
    /// At first, no container may connect to another.
    ///
    /// `node_address` is the node's address in the cluster's network, and `host` is its address on
    /// the machine.
    pub(super) fn make(
        folder: &Path,
        node_address: Ipv4Address,
        host: IpAddr,
    ) -> io::Result<SwitchNamespace> {
        remove(folder);
        let new_network = || {
            syscall::new_network_namespace().and_then(|()| File::open("/proc/thread-self/ns/net"))
        };

        // An ordinary user cannot connect a namespace to the machine. Without root, the switch is
        // connected to a second namespace instead, the "edge", which the relay process serves.
        let (network, edge) = if is_rootless() {
            user_namespace::in_new_user_namespace(|| Ok((new_network()?, Some(new_network()?))))?
        } else {
            (on_own_thread(new_network)?, None)
        };

        let id = RandomState::new().hash_one(folder);
        let [first, second, ..] = node_address.ip().octets();
        // The interface number is also the end of the switch's address, so skip those of services.
        let numbers = BLOCKS.end as u16..=u16::MAX;

        // Start the search for a free interface number at a random point, so that a new switch does
        // not meet rules that a killed node has left.
        let numbers = numbers.clone().cycle().skip(id as usize % numbers.len()).take(numbers.len());
        let connect = |host| {
            let link = HostInterface::connect(&network, [first, second], numbers, host)
                .map_err(|error| io::Error::other(String::from(error)))?;
            io::Result::Ok((link, index_of(&interface_name(link.number))?))
        };
        let (link, index) = match &edge {
            Some(edge) => inside(edge, || {
                relay::catch_outgoing()?;
                NAMESPACE_SYSCTLS.iter().try_for_each(|(name, value)| set(name, value))?;
                // The relay speaks IPv4 with the switch, whatever the machine has.
                connect(Ipv4Addr::LOCALHOST.into())
            })?,
            None => connect(host)?,
        };

        // Configure the inside, and record the switch so that the next runner can find it.
        let has_tun = inside(&network, || set_up(link, node_address, edge.as_ref()))?;
        let uplink = (link.address.into(), index);
        let has_ipv6 = link.address_6.is_some();
        let record = Record {
            id,
            folder: fs::metadata(folder)?.ino(),
            boot: process::boot()?,
            uplink,
            has_ipv6,
            has_tun,
            node_address,
            relay_host: edge.is_some().then_some(host),
            has_outgoing_ipv6: None,
        };
        record.write(folder)?;

        if let Some(edge) = edge {
            let relay = Some(Relay::new(folder, &network, edge, host)?);
            return Ok(SwitchNamespace { network, relay, record });
        }

        pin_namespace(&network, &record);
        enlarge_conntrack_table();
        Ok(SwitchNamespace { network, relay: None, record })
    }

    /// The name of its tables on the machine.
    pub(super) fn name(&self) -> String {
        self.record.name()
    }

    pub(super) fn uplink(&self) -> HostInterface {
        self.record.uplink()
    }

    pub(super) fn has_tun(&self) -> bool {
        self.record.has_tun
    }

    /// Whether all containers have IPv6, and the node's ports can be forwarded over it.
    pub(super) fn has_ipv6(&self) -> bool {
        self.record.has_ipv6
    }

    /// Gives the uplink IPv6, and saves that in the switch's record in `folder`. It serves only the
    /// connections that containers make, unless `forwards_ports`. `install_rules` runs first, so that
    /// no packet passes unfiltered. After a failure, the switch works on as before.
    pub(super) fn add_ipv6(
        &mut self,
        folder: &Path,
        forwards_ports: bool,
        install_rules: impl FnOnce(&SwitchNamespace) -> io::Result<()>,
    ) -> io::Result<()> {
        let before = (self.record.has_ipv6, self.record.has_outgoing_ipv6);
        (self.record.has_ipv6, self.record.has_outgoing_ipv6) = (forwards_ports, Some(true));
        let uplink = self.uplink();
        let configure_switch = || {
            enable_ipv6()?;
            let index = index_of(UPLINK)?;
            let addresses = uplink.address_6.map(|ip| routes::address(index, ip.into()));
            send_requests(ROUTE_PROTOCOL, addresses.as_slice())
        };
        let result = install_rules(self)
            .and_then(|()| uplink.open_ipv6())
            .and_then(|()| uplink.enable_forwarding())
            .and_then(|()| inside(&self.network, configure_switch))
            .and_then(|()| self.record.write(folder));
        if result.is_err() {
            (self.record.has_ipv6, self.record.has_outgoing_ipv6) = before;
        }
        result
    }

    /// Makes the switch refuse the containers' outgoing IPv6 packets, so that they use IPv4 at once.
    /// Saves that in the switch's record in `folder`. The containers keep their addresses.
    pub(super) fn remove_outgoing_ipv6(&mut self, folder: &Path) -> io::Result<()> {
        inside(&self.network, || {
            // Ignore an error: there is no such route while the machine has no IPv6 address.
            let anywhere = Ipv6Addr::UNSPECIFIED.into();
            let _ = send_requests(ROUTE_PROTOCOL, &[routes::delete_route(anywhere)]);
            Ok(())
        })?;
        self.record.has_outgoing_ipv6 = None;
        self.record.write(folder)
    }

    /// Routes the containers' outgoing IPv6 packets to the machine while it has an IPv6 address.
    /// Otherwise the switch refuses them at once. The machine could not do that, because an error
    /// from its link-local address is not forwarded to the container.
    pub(super) fn route_outgoing_ipv6(&self) -> io::Result<()> {
        if self.record.has_outgoing_ipv6.is_none() {
            return Ok(());
        }
        let has_address = veth::routable_addresses_6().next().is_some();
        inside(&self.network, || {
            let anywhere = Ipv6Addr::UNSPECIFIED.into();
            if !has_address {
                // Ignore an error: usually there is no such route.
                let _ = send_requests(ROUTE_PROTOCOL, &[routes::delete_route(anywhere)]);
                return Ok(());
            }
            let route = routes::route(index_of(UPLINK)?, anywhere, Some(GATEWAY_6.into()));
            send_requests(ROUTE_PROTOCOL, &[route])
        })
    }

    /// Gives IPv6 to the running container with the process `pid` and this `address`, unless it has
    /// IPv6 or cannot use it. Does nothing if the uplink has no IPv6.
    pub(super) fn add_ipv6_to_container(&self, pid: u32, address: Ipv4Address) -> io::Result<()> {
        let (Some(ip_6), Ok(container)) = (self.address_6(address), network_of(pid)) else {
            return Ok(());
        };
        if !veth::awaits_ipv6(&container, address.ip(), ip_6) {
            return Ok(());
        }
        inside(&self.network, || {
            let mut name = format!("{TASKS}{pid}");
            if index_of(&name).is_err() {
                name = format!("{INTERNAL}{pid}");
            }
            // The interface may be older than the switch's IPv6.
            enable_ipv6_on(&name)?;
            route_ipv6_to_container(index_of(&name)?, ip_6)
        })?;
        veth::add_ipv6(&container, ip_6)
    }

    /// Opens a new queue of the switch's TUN device, through which `discod links` carries packets
    /// to other nodes. If that fails on a rootless node, opens a packet socket on the veth pair
    /// that substitutes for the device.
    pub(super) fn open_tun(&self) -> io::Result<OwnedFd> {
        inside(&self.network, sockets::to_nodes).or_else(|error| match &self.relay {
            Some(relay) => inside(&relay.edge, || syscall::open_packet_socket(index_of("eth0")?)),
            None => Err(error),
        })
    }

    pub(super) fn node_address(&self) -> Ipv4Address {
        self.record.node_address
    }

    /// Changes the node's address in the cluster's network, and saves it in the switch's record in
    /// `folder`.
    pub(super) fn set_node_address(
        &mut self,
        folder: &Path,
        node_address: Ipv4Address,
    ) -> io::Result<()> {
        if node_address == self.node_address() {
            return Ok(());
        }
        inside(&self.network, || {
            take_address(node_address)?;

            // Ignore an error: a runner that was killed before it wrote the record has already
            // removed the old address.
            let _ = send_requests(
                ROUTE_PROTOCOL,
                &[routes::delete_address(LOOPBACK, self.node_address().ip().into())],
            );
            Ok(())
        })?;
        self.record.node_address = node_address;
        self.record.write(folder)
    }

    /// Returns the IPv6 address for the container with this IPv4 `address`, if the uplink has IPv6.
    /// It is used only for outgoing connections and for the node's forwarded ports.
    pub(super) fn address_6(&self, address: Ipv4Address) -> Option<Ipv6Addr> {
        let [a, b, c, d] = if self.has_ipv6() { veth::PREFIX_6 } else { veth::OUTGOING_PREFIX_6 };
        let ip = Ipv6Addr::new(a, b, c, d, 0, 0, (address.0 >> 16) as u16, address.0 as u16);
        self.uplink().address_6.and(Some(ip))
    }

    /// Connects the network namespace `container` to the switch, replacing any earlier connection.
    /// `pid` makes the interface's name unique. With `wants_ipv6`, the container gets IPv6 if the
    /// uplink has it.
    ///
    /// The container has the whole range as its subnet, although the switch routes all its packets.
    /// So both ends of the pair have the same hardware address and use no ARP, which makes each end
    /// send all frames to the other. Each destination still takes an entry in the machine's
    /// neighbour table, which holds only 1,024. But the kernel drops such entries when it needs the
    /// space, whereas those of proxy ARP would stay and overflow the table.
    pub(super) fn plug_in(
        &self,
        container: &File,
        pid: u32,
        address: Ipv4Address,
        options: &NetworkOptions,
        wants_ipv6: bool,
    ) -> io::Result<()> {
        let name = format!("{}{pid}", if options.internal { INTERNAL } else { TASKS });
        let address_6 = if self.has_ipv6() || wants_ipv6 { self.address_6(address) } else { None };
        if address_6.is_some() && options.mtu.is_some_and(|mtu| mtu < MTU_MIN_6) {
            return Err(io::Error::other(format!(
                "this node uses IPv6, so `mtu` must be at least {MTU_MIN_6}"
            )));
        }

        let unplug = |name| {
            index_of(name).map_or(Ok(()), |index| {
                send_requests(ROUTE_PROTOCOL, &[routes::delete_interface(index)])
            })
        };
        inside(container, || unplug("eth0"))?;

        // Create the pair from here, through a socket that belongs to the switch. Without root,
        // only a process outside of both user namespaces has rights in both networks.
        let switch_socket =
            inside(&self.network, || unplug(&name).and_then(|()| socket::open(None)))?;
        let hardware = hardware_address(address);
        send_requests_on(
            switch_socket,
            &[routes::create_veth_pair(&name, hardware, container, options.mtu)],
        )?;

        // Configure the switch's end, and then the container's.
        inside(&self.network, || {
            let index = index_of(&name)?;
            send_requests(
                ROUTE_PROTOCOL,
                &[routes::disable_arp(index), routes::route(index, address.ip().into(), None)],
            )?;
            address_6.map_or(Ok(()), |ip_6| route_ipv6_to_container(index, ip_6))
        })?;

        inside(container, || {
            let index = index_of("eth0")?;
            send_requests(
                ROUTE_PROTOCOL,
                &[routes::hardware_address(index, hardware), routes::disable_arp(index)],
            )?;
            veth::configure(address.ip(), Subnet::Range, address_6)?;

            // The name server has a loopback address, but runs in the switch. Routing that address
            // there needs no NAT, and leaves port 53 free for the container's own programs.
            set("ipv4/conf/eth0/route_localnet", "1")?;
            let name_server_route =
                routes::route_in(routes::LOCAL, index, NAME_SERVER.into(), Some(GATEWAY.into()));
            send_requests(ROUTE_PROTOCOL, &[name_server_route])
        })
    }
}

/// Makes the switch's interface `index` the gateway of the container with the address `ip_6`.
fn route_ipv6_to_container(index: u32, ip_6: Ipv6Addr) -> io::Result<()> {
    send_requests(
        ROUTE_PROTOCOL,
        &[routes::address(index, GATEWAY_6.into()), routes::route(index, ip_6.into(), None)],
    )
}

/// Bind-mounts the switch's `network` namespace at the path from its `record`, which keeps it alive
/// while the runner restarts. A failure is only logged.
fn pin_namespace(network: &File, record: &Record) {
    let pinned = inside(network, || {
        DirBuilder::new().recursive(true).mode(0o700).create(MOUNTS)?;
        File::create(record.mount())?;
        Ok(mount_bind("/proc/thread-self/ns/net", record.mount())?)
    });
    if let Err(error) = pinned {
        log::warn!(
            "cannot mount the switch in {MOUNTS}, so connections of containers may break when \
             the runner restarts: {error}"
        );
    }
}

/// Returns the hardware address for the container at `address`. The first byte (2) marks it as a
/// locally administered unicast address.
fn hardware_address(address: Ipv4Address) -> [u8; 6] {
    let [first, second, third, fourth] = address.ip().octets();
    [2, 0xd1, first, second, third, fourth]
}

/// Removes the switch that is recorded in the runner's `folder`, with its rules on the machine.
/// Errors are ignored, because a step fails only if its part is gone already.
pub(crate) fn remove(folder: &Path) {
    let Some(record) = Record::read(folder) else { return };
    let uses_relay = record.relay_host.is_some();
    if uses_relay {
        let _ = relay::end(folder);
    } else {
        remove_from_machine(&record);
    }
    let _ = fs::remove_file(folder.join(RECORD));
}

/// Removes what a node with root has created on the machine for the switch of `record`.
fn remove_from_machine(record: &Record) {
    if record.is_connected() {
        let (_address, interface_index) = record.uplink;
        let _ = send_requests(ROUTE_PROTOCOL, &[routes::delete_interface(interface_index)]);
    }
    // Remove Disco's own nftables tables, and then its rules in the chains of other firewalls.
    tables::remove(&record.name(), record.uplink().number);
    firewall::remove_rules(&record.name());
    // This mount has kept the network namespace alive.
    let _ = unmount(record.mount(), UnmountFlags::DETACH);
    let _ = fs::remove_file(record.mount());
}

/// Sets the sysctls of the switch's network namespace, which this thread must be in.
fn set_sysctls() -> io::Result<()> {
    for interface in ["all", "default", "eth0"] {
        for (name, value) in INTERFACE_SYSCTLS {
            set(&format!("ipv4/conf/{interface}/{name}"), value)?;
        }
    }
    for (name, value) in NAMESPACE_SYSCTLS {
        set(name, value)?;
    }
    // This fails if the kernel has no IPv6.
    let _ = set("ipv6/conf/all/disable_ipv6", "1");
    Ok(())
}

/// Configures the switch from inside its new network namespace: its rules, sysctls, TUN device and
/// routes. `node_address` is the node's address in the cluster's network. `edge` is set only on a
/// rootless node, and is the network namespace of the relay process.
///
/// Returns whether the switch has a device that carries packets to other nodes.
fn set_up(
    uplink: HostInterface,
    node_address: Ipv4Address,
    edge: Option<&File>,
) -> io::Result<bool> {
    // Install the rules first, because that loads the connection tracking module, whose sysctls are
    // set below.
    rules::install_deny_all(node_address)?;
    set_sysctls()?;

    // Create the TUN device for packets to other nodes. Its name is in the constant `NODES`.
    // Without it, connections between services ("links") go through a userspace TCP proxy.
    let tun = match (syscall::open_tun(NODES), edge) {
        (Ok(tun), _) => Ok(Some(tun)),
        // A rootless node may have no access to /dev/net/tun. Create a veth device with the same
        // name instead. It needs no descriptor, and `bring_up_tun` handles it too.
        (Err(_), Some(edge)) => stand_in_for_tun(edge).map(|()| None),
        (Err(error), None) => Err(error),
    };
    match &tun {
        Ok(_) => bring_up_tun()?,
        Err(error) => {
            log::warn!("no TUN device, so links use the proxy and carry only TCP: {error}")
        }
    }
    if uplink.address_6.is_some() {
        enable_ipv6()?;
    }

    send_requests(ROUTE_PROTOCOL, &[routes::up(LOOPBACK)])?;
    // `eth0` is the switch's end of the uplink. It gets a single address (a /32), with no subnet.
    veth::configure_eth0(uplink.address, Subnet::None, uplink.address_6)?;
    // Give the switch the node's address, and route the cluster's network to the TUN device.
    take_address(node_address)?;
    if let Err(error) = traffic::install_counters() {
        log::warn!("cannot count the connections of links: {error}");
    }
    Ok(tun.is_ok())
}

/// Configures the queue of the interface that leads to other nodes, and brings it up.
fn bring_up_tun() -> io::Result<()> {
    let index = index_of(NODES)?;
    // Turn off queueing disciplines. Otherwise each of the 256 possible queues gets one, and
    // fq_codel takes 64 KB each time.
    let _ = send_requests(ROUTE_PROTOCOL, &[routes::disable_qdisc(index)]);
    send_requests(ROUTE_PROTOCOL, &[routes::queue_length(index, WAITING_MAX), routes::up(index)])
}

/// Turns on IPv6 and its forwarding in this network namespace, also for future interfaces.
fn enable_ipv6() -> io::Result<()> {
    set("ipv6/conf/all/forwarding", "1")?;
    ["default", UPLINK, "lo"].into_iter().try_for_each(enable_ipv6_on)
}

/// Turns on IPv6 for one interface. Turns off duplicate address detection, so that new addresses
/// work at once.
fn enable_ipv6_on(interface: &str) -> io::Result<()> {
    set(&format!("ipv6/conf/{interface}/accept_dad"), "0")?;
    set(&format!("ipv6/conf/{interface}/disable_ipv6"), "0")
}

/// Creates a veth pair as a substitute for the TUN device. Some machines keep /dev/net/tun for
/// root. A veth pair with a packet socket needs no device file.
fn stand_in_for_tun(edge: &File) -> io::Result<()> {
    send_requests(
        ROUTE_PROTOCOL,
        &[routes::create_veth_pair(NODES, syscall::PACKET_PEER, edge, None)],
    )?;
    send_requests(ROUTE_PROTOCOL, &[routes::disable_arp(index_of(NODES)?)])?;
    inside(edge, || send_requests(ROUTE_PROTOCOL, &[routes::up(index_of("eth0")?)]))
}

/// Gives the switch the node's address in the cluster's network, and routes that network's range to
/// the TUN device. Without such a device, the route refuses packets.
fn take_address(node_address: Ipv4Address) -> io::Result<()> {
    send_requests(
        ROUTE_PROTOCOL,
        &[
            routes::address(LOOPBACK, node_address.ip().into()),
            routes::route_to_range(index_of(NODES).ok(), node_address.ip()),
        ],
    )
}

/// Enlarges the kernel's connection tracking table, which by default holds only about 8,000
/// connections for 1 GB of memory. Never lowers the setting.
fn enlarge_conntrack_table() {
    const ENTRIES_MAX: u64 = 1 << 21;
    let entries = (machine::memory() / BYTES_PER_CONNECTION).min(ENTRIES_MAX);
    for (name, desired) in
        [("netfilter/nf_conntrack_max", entries), ("netfilter/nf_conntrack_buckets", entries / 4)]
    {
        let Ok(text) = fs::read_to_string(format!("/proc/sys/net/{name}")) else { continue };
        let Ok(current) = text.trim().parse::<u64>() else { continue };
        // 0 means that there is no limit.
        let is_too_small = current != 0 && current < desired;
        // This can fail, because only the machine's initial network namespace may change it.
        if is_too_small && let Err(error) = set(name, &desired.to_string()) {
            log::debug!("cannot enlarge the table of connections: {error}");
        }
    }
}
