//! The ways in which a cluster differs from its desired state, as `disco status` lists them. Nodes
//! are given by their names.
//!
//! Each variant has its code and its fields for programs, and after `=>` its sentence for people.

use super::{
    base::{
        codes::coded,
        limits::SETUP_MS_MAX,
        listing::some_of,
        units::{rough_duration, size, utc},
    },
    volumes::copy_record::restore_command,
};
use crate::{base::shell, network::public::describe_bypass};
use alloc::{format, string::String, vec::Vec};

coded! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub enum Problem {
        /// The node that answers knows no leader.
        NoLeader = "no_leader" { why: String } =>
            "{why}",

        /// The node is lost. `copied_volume` is a volume on it that can be restored from a backup
        /// elsewhere, and `copy_age_ms` is the age of that backup. `kept_because` says why the
        /// node's machine is not replaced.
        NodeLost = "node_lost" {
            node: String, why: String, copied_volume: Option<String>, copy_age_ms: Option<u64>,
            kept_because: Option<String>
        } => {
            let mut text = format!("node {node} is lost: {why}");
            if let Some((name, age)) = copied_volume.as_ref().zip(copy_age_ms.map(rough_duration)) {
                text += &format!(
                    "; its services may still run and write there. Only if its machine is off and \
                     will not return, run `disco node restore {node}` to restore the newest \
                     backups; the backup of volume {name} is {age} old"
                );
            }
            if let Some(why) = kept_because {
                text += &format!("; its machine is not replaced, because {why}");
            }
            text
        },

        /// A device has been absent for longer than the option `device_absence` tolerates.
        DeviceAbsent = "device_absent" { node: String, last_seen_ms: u64 } => {
            format!(
                "device {node} is absent for longer than `device_absence`: last seen {}; if it will \
                 not return, run `disco node rm {node}`",
                utc(*last_seen_ms)
            )
        },

        /// The leader cannot connect to a node that should vote.
        NodeUnreachable = "node_unreachable" { node: String, leader: String, address: String } =>
            "{leader} cannot reach {node} at {address}: is the port open, and is that the address \
             of {node}? If it is behind a router, `disco node demote {node}` makes it a worker \
             permanently",

        /// Something other than the node answers at the node's address.
        NodeAddressWrong = "node_address_wrong" {
            node: String, leader: String, address: String
        } =>
            "{leader} cannot reach {node} at {address}: something else answers there; set \
             `advertise` in the disco.toml of {node}",

        /// Small packets from the leader reach the node, but large ones do not.
        NodeLosesLargePackets = "node_loses_large_packets" {
            node: String, leader: String, address: String
        } =>
            "large packets do not get through from {leader} to {node} at {address}, but small ones \
             do: lower the MTU of the network interfaces, or let the firewall pass ICMP",

        /// The node cannot connect to the leader's address.
        LeaderUnreachable = "leader_unreachable" {
            node: String, leader: String, address: String
        } =>
            "{node} cannot reach {leader} at {address}: is the port open, and is that the address \
             of {leader}?",

        /// The nodes in `peers` need this node and cannot connect to it, although the leader can.
        NodeCutOff = "node_cut_off" { node: String, address: String, peers: Vec<String> } => {
            format!(
                "{} cannot reach {node} at {address}, although the leader can: open that TCP port \
                 for all nodes, in the firewalls of the servers and of their provider",
                some_of(peers)
            )
        },

        /// The node has missed an upgrade, so it cannot be a manager.
        NodeOutdated = "node_outdated" { node: String } =>
            "node {node} runs an older Disco release than the cluster, so it cannot be a manager: \
             run `disco upgrade`",

        /// The node runs at several addresses, because its data folder was copied.
        NodeRunsTwice = "node_runs_twice" { node: String, addresses: Vec<String> } => {
            format!(
                "node {node} runs twice, at {}, because its data folder was copied: stop the copy, \
                 delete its data folder, and let it join with a token",
                addresses.join(" and at ")
            )
        },

        /// The node came back with an old copy of its data folder.
        NodeHasOldData = "node_has_old_data" { node: String } =>
            "node {node} came back with an old copy of its data folder: wait until the leader has \
             sent it the log",

        /// The node's new labels were refused, so it keeps its former ones.
        NodeLabelsRefused = "node_labels_refused" { node: String, why: String } =>
            "node {node} keeps its former labels: {why}",

        /// The node's clock is wrong. `ahead_ms` is negative if the clock is behind.
        NodeClockWrong = "node_clock_wrong" { node: String, ahead_ms: i64 } => {
            let wrong = rough_duration(ahead_ms.unsigned_abs());
            let direction = if *ahead_ms > 0 { "ahead" } else { "behind" };
            format!(
                "the clock of node {node} is {wrong} {direction}: correct it, or let the machine \
                 use a time server"
            )
        },

        /// A disk of the node is [almost full](docs/concepts/node-failures.md#a-full-disk). `disk`
        /// is a folder on that disk, or a volume's name. An earlier release does not report `disk`.
        NodeDiskFull = "node_disk_full" { node: String, free: u64, disk: Option<String> } => {
            let free = size(*free);
            if let Some(volume) = disk.as_ref().filter(|disk| !disk.starts_with('/')) {
                format!(
                    "volume {volume} on node {node} is almost full ({free} free): raise its size, \
                     or let its service delete data"
                )
            } else {
                let with = disk.as_ref().map(|path| format!(" with {path}")).unwrap_or_default();
                format!(
                    "the disk of node {node}{with} is almost full ({free} free): `disco node df \
                     {node}` shows what uses the space"
                )
            }
        },

        /// A disk of the node has almost no inodes left.
        NodeInodesFull = "node_inodes_full" { node: String, disk: String } =>
            "the disk of node {node} with {disk} has almost no inodes left: `disco node df {node}` \
             shows what has many files",

        /// The node stalls for lack of memory (`is_stalling`), or that lack has killed processes in
        /// the last 15 minutes. `killed` lists the tasks of those processes, and `largest` the
        /// largest tasks with their sizes. `is_share` is true if the tasks have used up the node's
        /// [share](docs/reference/capacity.md) of memory, and `by_others` if programs outside of
        /// the cluster have most of the memory.
        NodeOutOfMemory = "node_out_of_memory" {
            node: String, available: u64, is_stalling: bool, is_share: bool, by_others: bool,
            killed: Vec<String>, largest: Vec<String>
        } => {
            let left = size(*available);
            let mut text = match (is_stalling, is_share) {
                (true, _) => format!("node {node} stalls for lack of memory ({left} left)"),
                (false, true) => format!("node {node} has used up its share of memory"),
                (false, false) => format!("node {node} has run out of memory"),
            };
            if !killed.is_empty() {
                text += &format!(", and the shortage has killed processes of {}", killed.join(", "));
            }
            if !largest.is_empty() {
                text += &format!("; its largest tasks are {}", largest.join(", "));
            }

            let more = if *is_share {
                "raise `memory` in its disco.toml"
            } else {
                "add memory or swap (see `disco doctor`)"
            };
            if *by_others {
                format!(
                    "{text}; programs outside the cluster use most of the memory: run `top` on the \
                     node to find them"
                )
            } else {
                format!(
                    "{text}: limit the largest task with `memory` (Compose: `mem_limit`), run \
                     fewer services on the node, or {more}"
                )
            }
        },

        /// The task has reached its own memory limit, and processes in it were killed in the last
        /// 15 minutes. The problem is cleared when the task is replaced.
        TaskOutOfMemory = "task_out_of_memory" {
            service: String, task: String, node: String, limit: Option<u64>
        } => {
            let of = limit.map(|bytes| format!(" of {}", size(bytes))).unwrap_or_default();
            format!(
                "task {task} on {node} has reached its memory limit{of}, and the kernel has killed \
                 processes in it: fix any memory leak, or raise `memory` (Compose: `mem_limit`)"
            )
        },

        /// The node cannot write to one of its disks.
        NodeDiskFails = "node_disk_fails" { node: String, disk: String, why: String } =>
            "node {node} cannot write to the disk with {disk}: {why}; `dmesg` on the node shows \
             the cause. Repair the file system, and reboot",

        /// The node's process `runner`, `links` or `ingress` hangs, or does not start.
        NodeProcessFails = "node_process_fails" { node: String, process: String, why: String } =>
            "`discod {process}` on node {node} {why}: if this persists, see `journalctl -u disco \
             -u disco-runner` on the node",

        /// The node cannot open a public port.
        NodePortClosed = "node_port_closed" { node: String, why: String } =>
            "node {node} {why}: free the port there, and the node opens it by itself",

        /// The node leaves a public port of the service closed, because `holder`, a program on its
        /// machine, uses the port.
        PortInUse = "public_port_in_use" {
            node: String, service: String, port: u64, udp: bool, only_ipv6: bool, holder: String,
            has_task: bool
        } => {
            let udp = if *udp { "/udp" } else { "" };
            let family = if *only_ipv6 { " for IPv6" } else { "" };
            let or_host = if *has_task {
                ""
            } else {
                "; `mode: \"host\"` opens it only on the service's nodes"
            };
            format!(
                "node {node} leaves port {port}{udp} of {service} closed{family}, because {holder} \
                 uses it: choose another port, or free it and run `disco apply`{or_host}"
            )
        },

        /// The node's store is damaged, so the node only keeps its stored tasks running.
        NodeStoreDamaged = "node_store_damaged" { node: String, why: String } =>
            "node {node} only keeps its tasks running, because {why}. Do not use an older copy of \
             the store: {JOIN_AGAIN}",

        /// The service's tasks do not start on this node, and have moved to other nodes.
        StartFails = "start_fails" { node: String, service: String, why: String } =>
            "node {node} cannot start service {service}: {why}; its tasks prefer other nodes for \
             ten minutes",

        /// The node's files take more than its [share](docs/reference/capacity.md) of the disk, so
        /// it runs no tasks.
        NodeShareFull = "node_share_full" { node: String, disk: u64 } => {
            format!(
                "node {node} runs no tasks, because its files exceed its disk share of {}: raise \
                 `disk` in its disco.toml, or remove services or volumes from it",
                size(*disk)
            )
        },

        /// There is no leader, and writes to the node's disk take too long for an election.
        NodeDiskSlow = "node_disk_slow" { node: String, took_ms: u64, max_ms: u64 } => {
            let [took, max] = [took_ms, max_ms].map(|ms| *ms as f64 / 1000.0);
            format!(
                "the disk of node {node} takes {took:.1} s for a write; leader elections need less \
                 than {max:.1} s"
            )
        },

        /// All writes to the node's disk have been
        /// [slow](docs/concepts/node-failures.md#a-slow-disk) for two minutes.
        NodeDiskStaysSlow = "node_disk_stays_slow" { node: String, took_ms: u64 } => {
            format!(
                "the disk of node {node} has been slow for minutes, and its last write took {}, so \
                 tasks start and stop late: stop what keeps the disk busy, or replace the disk",
                rough_duration(*took_ms)
            )
        },

        /// The node cannot set up the network of its containers.
        NodeNetworkFails = "node_network_fails" { node: String, why: String } =>
            "node {node} cannot set up the network of its containers: {why}",

        /// The same service also runs outside of the cluster, as `other`, and both [write to its
        /// bind mount](docs/reference/from-docker.md#no-second-writer).
        SecondWriter = "second_writer" {
            node: String, service: String, path: String, other: String
        } =>
            "service {service} and {other} both write to {path} on {node}, which can destroy the \
             data: stop one of them, or allow it with the option `other_writers`",

        /// The stack's [move from or to
        /// Docker](docs/reference/from-docker.md#interruptions-and-failures) is under way, or was
        /// interrupted.
        MoveUnfinished = "move_unfinished" { stack: String } =>
            "the move of {stack} is not finished, so the stack may be down: run `disco up \
             --from-docker` to move it to Disco, or `disco down --to-docker` to move it to Docker",

        /// Docker runs a stack again that has moved to Disco.
        DockerRunsStack = "docker_runs_stack" { node: String, stack: String } =>
            "Docker on {node} runs {stack} again, with the old data from before its move to Disco: \
             run `docker compose stop` there, or move the stack back with `disco down --to-docker`",

        /// The node cannot get the list of containers from Docker.
        DockerSilent = "docker_silent" { node: String, socket: String, why: String } =>
            "node {node} cannot get the list of containers from Docker at {socket}: {why}",

        /// The Docker container that the service names in `external` is missing, stopped, or on
        /// several nodes.
        DockerContainerUnreachable = "docker_container_unreachable" {
            service: String, container: String, why: String
        } =>
            "service {service} cannot reach Docker's container {container}: {why}",

        /// The kernel's table of connections is full, so the node drops new connections.
        ConnectionTableFull = "connection_table_full" { node: String, max: u64 } =>
            "node {node} drops new connections, because its kernel tracks at most {max}: raise the \
             sysctl net.netfilter.nf_conntrack_max there, or let programs reuse their connections",

        /// The node's proxy has reached its limit, and refuses further connections.
        ProxyFull = "proxy_full" { node: String, max: u64 } =>
            "node {node} refuses connections, because its proxy has reached its limit of {max}: \
             `disco link ls` shows which services use them",

        /// The node cannot send the service's output to the [receiver of its
        /// logs](docs/reference/logs.md).
        LogsNotSent = "logs_not_sent" { node: String, service: String, why: String } =>
            "node {node} cannot send the output of {service} to its `logs.to`: {why}",

        /// The node has dropped `bytes` of the service's output, which will never reach the
        /// receiver of its logs. The problem lasts for 15 minutes after the last loss.
        LogsDropped = "logs_dropped" { node: String, service: String, bytes: u64 } =>
            "node {node} has dropped {bytes} bytes of the output of {service}, which the receiver \
             in `logs.to` did not accept",

        /// The link from `service` to `target` has used up its share of the node's proxy. `service`
        /// is `null` if the callers are clients from outside of the cluster.
        LinkFull = "link_full" {
            node: String, service: Option<String>, target: String, max: u64
        } => {
            format!(
                "node {node} refuses connections from {} to {target}, because its proxy allows at \
                 most {max} for one link: close idle connections, or spread the callers over more \
                 nodes",
                service.as_deref().unwrap_or("visitors")
            )
        },

        /// Clients have taken all [the memory that the node allows
        /// them](docs/reference/public.md#many-clients). The problem lasts for a minute after a
        /// client was refused.
        VisitorMemoryFull = "visitor_memory_full" { node: String } =>
            "node {node} refuses clients, because they take half of its memory: give it more, or \
             add nodes",

        /// The node's ingress may open no more sockets. The problem lasts for a minute after a
        /// client was refused.
        VisitorFilesFull = "visitor_files_full" { node: String } =>
            "node {node} refuses clients, because it may open no more files: raise `LimitNOFILE` \
             or `ulimit -Hn` there",

        /// The node refuses clients of this service, to keep its remaining capacity for other
        /// services. The problem lasts for a minute after a client was refused.
        VisitorShareFull = "visitor_share_full" { node: String, service: String } =>
            "node {node} refuses clients of {service}, to keep room for other services: give it \
             more memory, or add nodes",

        /// One client address, which is not a trusted proxy, has used up its part of the node's
        /// capacity. The problem lasts for a minute after a client was refused.
        VisitorAddressFull = "visitor_address_full" { node: String, address: String } =>
            "node {node} refuses further connections from {address}: if that is your proxy, add it \
             to `trusted_proxies`",

        /// [Nearly all requests to the service fail](docs/reference/public.md#a-failing-site).
        /// `percent` is the share of failures among the requests that have failed or succeeded.
        RequestsFail = "requests_fail" { service: String, percent: u64 } =>
            "service {service} fails {percent} % of its requests with status 500, 502 or 504: \
             `disco logs {service}` shows its output, and `disco logs --requests {service}` the \
             requests",

        /// The node's own address lies in the range of addresses for containers.
        NodeInNetworkRange = "node_in_network_range" {
            node: String, address: String, range: String
        } =>
            "node {node} is at {address}, inside the cluster's own range {range}, so containers \
             cannot reach the machines of its network: set another `network_range` in cluster.js, \
             which restarts the containers",

        /// A service has no address, because none is free in the range for containers.
        NetworkRangeFull = "network_range_full" { range: String } =>
            "no address is free in {range}: remove services, or lost nodes (`disco node rm`), \
             whose tasks keep theirs",

        /// A public port is not open on any node, because no node has the address in the port's
        /// option `at`.
        PortAddressMissing = "port_address_missing" {
            service: String, port: u64, address: String
        } =>
            "port {port} of {service} is not open on any node, because no node has the address \
             {address}: publish the port at a node's address, or without an address",

        /// The service publishes `port` to everybody, although a route with `password`, `allow` or
        /// `auth` leads to the same port of its tasks, `target`.
        PortBypassesRoute = "port_bypasses_route" {
            service: String, route: String, port: u16, target: u16, has_own_network: bool
        } => { describe_bypass(service, route, *port, *target, *has_own_network) },

        /// Writes are lost, because the managers came back with older data. The node has seen the
        /// log entry `index`.
        WritesLost = "writes_lost" { node: String, index: u64 } =>
            "writes are lost: node {node} has seen log entry {index}, but the managers came back \
             with older data. Remove other managers that have newer data with `disco node rm`, \
             restart discod on the workers, and apply your changes again",

        /// Two managers, `node` and `leader`, have [different
        /// states](docs/reference/old-data.md#managers-compare-their-states) now.
        StateDiffers = "state_differs" { node: String, leader: String } =>
            "the state of node {node} differs from that of the leader {leader}, and the majority \
             of managers decides which is right. If this persists, start the other managers; if \
             they are gone, stop the manager with the wrong data, and run `disco recover`",

        /// Within the last hour, the node's state differed from that of the other managers. Its
        /// former data is in `folder` within its data folder.
        StateSetAside = "state_set_aside" { node: String, folder: String } =>
            "node {node} had another state than the other managers. Its former data is in \
             `{folder}` in its data folder. If this happens again, replace the machine",

        /// As `state_set_aside`, and the former data in `folder` has writes that the cluster has
        /// lost.
        WritesSetAside = "writes_set_aside" { node: String, folder: String } =>
            "node {node} had writes that the cluster lost when managers came back with old data. \
             Its former data is in `{folder}` in its data folder. Apply your last changes again",

        /// The node leads a second cluster with the same name.
        SecondLeader = "second_leader" { node: String } =>
            "node {node} leads a second cluster with the same name, because managers came back \
             with old data: stop the managers of one of the two, and remove them from the other \
             with `disco node rm`",

        /// Fewer nodes are alive than the option `min_nodes` requires.
        TooFewNodes = "too_few_nodes" { alive: u32, min_nodes: u32, below_min: String } => {
            let nodes = if *alive == 1 { "node is" } else { "nodes are" };
            let effect = match below_min.as_str() {
                "stop" => format!("services are stopped until {min_nodes} nodes are alive"),
                "pause" => format!("services are paused until {min_nodes} nodes are alive"),
                _ => "services keep running".into(),
            };
            format!("only {alive} {nodes} alive, but `min_nodes` is {min_nodes}: {effect}")
        },

        /// The launch, start or termination of these instances fails.
        InstancesFail = "instances_fail" { instances: Vec<String>, why: String } => {
            format!("instance {}: {why}", instances.join(", "))
        },

        /// More machines keep running than are wanted, because they have volumes.
        MachinesKeepData = "machines_keep_data" { wanted: u32, reasons: Vec<String> } => {
            format!(
                "{} machines keep running, although only {wanted} are wanted: {}; {MOVE_AWAY}",
                reasons.len(),
                reasons.join("; ")
            )
        },

        /// More machines keep running than are wanted, because each zone with a disk needs a
        /// machine.
        MachinesKeepZones = "machines_keep_zones" { wanted: u32 } =>
            "more than {wanted} machines keep running, because each zone with a disk needs a \
             machine; `disco volume restore NAME --to NODE` makes a disk in another zone",

        /// A launched machine did not join within ten minutes, and no replacement has joined yet.
        MachineNotJoined = "machine_not_joined" { instance: String } => {
            format!(
                "machine {instance} did not join within {} minutes of its launch: read its boot \
                 log at the provider, and check that new machines can reach the managers",
                SETUP_MS_MAX / 60_000
            )
        },

        /// The service's tasks need more machines than `nodes.max` allows.
        NodesAtMax = "nodes_at_max" { service: String, max: u32 } =>
            "tasks of {service} need a further machine, but `nodes.max` is {max}",

        /// The service's load needs more tasks than `replicas.max` allows.
        ReplicasAtMax = "replicas_at_max" { service: String, max: u32 } =>
            "the load of service {service} needs more tasks, but `replicas.max` is {max}",

        /// The node does not report its load, so the service keeps tasks that it may not need.
        LoadUnknown = "load_unknown" { service: String, node: String } =>
            "cannot autoscale {service}: node {node} reports no load metrics",

        /// Nodes are missing, and a limit of the cluster prevents it from launching machines.
        LaunchHeldBack = "launch_held_back" { missing: usize, wanted: u32, why: String } =>
            "{missing} of {wanted} nodes are missing, and no machine is launched for them: {why}",

        /// Nodes are missing, and the provider refuses to launch machines.
        LaunchRefused = "launch_refused" { missing: usize, wanted: u32, why: String } =>
            "{missing} of {wanted} nodes are missing, and the provider refuses to launch machines: \
             {why}",

        /// The provider terminated a new machine before its node joined.
        LaunchAborted = "launch_aborted" { why: String } =>
            "the provider terminated a new machine before its node joined: {why}",

        /// The provider keeps refusing the [dry run of a
        /// launch](docs/reference/aws.md#self-repair), so the cluster could not replace a lost
        /// machine.
        LaunchCheckFails = "launch_check_fails" { why: String } =>
            "the cluster could not replace a lost machine: {why}",

        /// A manager's calls to the provider's API keep failing.
        ProviderUnreachable = "provider_unreachable" { node: String, why: String } =>
            "manager {node} cannot use the provider's API, so as the leader it could not replace \
             a machine or move the public address; check its credentials and its route to the \
             internet: {why}",

        /// The cluster's public address might not lead to a node.
        PublicAddressFails = "public_address_fails" { why: String } =>
            "the cluster's public address might not lead to a node: {why}",

        /// `disco ca rotate` has not finished.
        CaRotating = "ca_rotating" { stage: String, waits_for: Vec<String> } => {
            if waits_for.is_empty() {
                format!("the CA is being replaced ({stage}): run `disco ca rotate` to continue")
            } else {
                format!("the CA is being replaced ({stage}): waiting for {}", some_of(waits_for))
            }
        },

        /// The update of the service has stopped.
        UpdateStopped = "update_stopped" { service: String, version: u64, why: String } =>
            "service {service}: the update stopped: {why}",

        /// The service's newest version has failed on a [node that has
        /// returned](docs/concepts/updates.md#absent-nodes), or on a device. The other nodes keep
        /// that version.
        UpdateFailedOnNode = "update_failed_on_node" { service: String, node: String, why: String } =>
            "service {service}: the update failed on {node}: {why}; `disco service restart {service}` \
             tries again",

        /// A global service's task [on one device](docs/reference/devices.md#a-fault-of-one-device)
        /// is in a crash loop, cannot start, or does not get ready. `disco up` tries again there.
        DownOnDevice = "down_on_device" { service: String, node: String, why: String, since_ms: u64 } => {
            format!(
                "service {service} is down on {node} since {}: {why}; `disco logs {service} --node \
                 {node}` shows its output",
                utc(*since_ms)
            )
        },

        /// A device's download has made no progress for `update.deadline`. The device keeps its tasks,
        /// and keeps trying.
        DownloadStalled = "download_stalled" { service: String, node: String, why: String } =>
            "service {service}: the download on {node} makes no progress: {why}",

        /// A device lacks an update, and cannot [upgrade](docs/reference/devices.md#upgrades) to
        /// the release of Disco that it needs for that. It keeps its tasks.
        DeviceTooOld = "device_too_old" { node: String, why: String } =>
            "device {node} gets no updates until it runs the cluster's release: {why}; run `disco upgrade`",

        /// The service's migration (`update.before`) still runs after the default deadline.
        MigrationLate = "migration_late" { service: String, why: String } =>
            "service {service}: `update.before` is late: {why}",

        /// The service's [first start on a new
        /// volume](docs/concepts/updates.md#the-first-start-on-a-new-volume) continues past the
        /// deadline or a failed update, because it may be importing data.
        FirstStartLate = "first_start_late" { service: String, why: String } =>
            "service {service} is still in its first start: {why}. It may be importing data into a \
             new volume, so it keeps starting: watch it with `disco logs -f {service}`, or interrupt \
             it with `disco stop {service}`. After an interruption, remove the new volume with \
             `disco volume rm NAME` to discard the partial data",

        /// The `task` of `service` has ended in the middle of its [first
        /// import](docs/concepts/updates.md#an-unfinished-import) into this volume or mounted
        /// folder, so no task starts on it. `is_deployed`: the service still exists.
        ImportUnfinished = "import_unfinished" {
            volume: String, node: String, service: String, task: String, is_deployed: bool
        } => {
            let name = shell::word(volume);
            let discard = if volume.starts_with('/') {
                format!("empty that folder on {node}")
            } else if *is_deployed {
                // Otherwise the service would at once import the uncorrected files again.
                format!("run `disco down {service}` and `disco volume rm {name}`")
            } else {
                format!("run `disco volume rm {name}`")
            };
            format!(
                "the first import of {task} into {volume} did not finish, so nothing starts on that \
                 data. To import again, correct the cause, {discard}, and deploy again. To use the \
                 partial data, run `disco volume accept {name}`"
            )
        },

        /// The cluster has rolled back a secret, or the update of one service.
        UpdateWentBack = "update_went_back" { service: String, why: String } =>
            "service {service} was rolled back: {why}; fix the cause, or accept the rollback with \
             `disco service restart {service}`",

        /// This `version` failed, so the cluster has [rolled
        /// back](docs/concepts/updates.md#when-an-update-fails) to the version `in_force`. Both are
        /// numbers of `disco history`. `is_whole` is true if no service has stayed on its new
        /// image, or was left out of the rollback because of its first start on a new volume.
        VersionFailed = "version_failed" {
            project: String, version: u32, in_force: u32, why: String, is_whole: bool
        } => {
            let of = of_project(project);
            let mut text = format!(
                "version {version}{of} failed, so the cluster rolled back to version {in_force}: \
                 {why}; fix the cause and run `disco apply`"
            );
            if *is_whole {
                text += &format!(
                    ", or accept the rollback with {}",
                    rollback_command(project, *in_force)
                );
            }
            text
        },

        /// The service was not rolled back, because its new image has run on the `volumes` and may
        /// have changed their data. `snapshots` has a backup from before the update for each
        /// volume, and is empty unless all have one. `version` is the version to roll back to.
        /// `lacks_writes_after_ms` is the time of those backups, if they may lack writes that the
        /// service has confirmed.
        RollbackWaits = "rollback_waits" {
            service: String, volumes: Vec<String>, snapshots: Vec<String>, version: Option<u32>,
            lacks_writes_after_ms: Option<u64>
        } => {
            let restores: Vec<String> = volumes
                .iter()
                .zip(snapshots)
                .map(|(volume, snapshot)| restore_command(volume, snapshot))
                .collect();
            let restore = restores.join(" and ");
            let with_backup = "Roll back with the backup from before the update";

            let project = service.split_once('/').map_or("/", |(project, _)| project);
            let command = version.map_or(format!("`disco service rollback {service}`"), |number| {
                rollback_command(project, number)
            });
            let on_current_data = format!(
                "Roll back on the current data: {command} (the old image may fail on that data, or \
                 damage it)"
            );

            // Name first what loses no confirmed write.
            let choices = match lacks_writes_after_ms.map(utc) {
                _ if restores.is_empty() => {
                    format!("There is no backup from before the update. {on_current_data}")
                }
                None => format!("{with_backup} (loses later writes): {restore}. {on_current_data}"),
                Some(time) => format!(
                    "{on_current_data}. {with_backup} (it is from {time}, and lacks all later \
                     writes): {restore}"
                ),
            };
            format!(
                "service {service} was not rolled back: its new image may have changed the data in \
                 {}. {choices}. Deploy a fix: `disco apply`",
                volumes.join(", ")
            )
        },

        /// The update of the service waits for other services.
        UpdateWaits = "update_waits" { service: String, version: u64, why: String } =>
            "service {service} is not updated yet: {why}",

        /// Too few tasks of the service run. `is_final` is true if a task has failed and is not
        /// started again.
        TasksMissing = "tasks_missing" {
            service: String, up: usize, desired: u32, why: Option<String>, is_final: bool
        } => {
            let stays = if *is_final {
                "; it is not started again, because `restart` is \"never\""
            } else {
                ""
            };
            format!("service {service}: {up} of {desired} tasks run{}{stays}", because(why))
        },

        /// A Compose service without `restart` has failed, and stays exited so that it does not
        /// repeat its work.
        JobFailed = "job_failed" { service: String, why: Option<String> } => {
            format!(
                "service {service} has failed{}; it stays exited until `disco service restart \
                 {service}`. If it must come back by itself, give it `restart: unless-stopped`",
                because(why)
            )
        },

        /// The service has enough tasks, but is blocked, is late, or leaves a published port
        /// closed. `reason` is the reason of the service's condition.
        ServiceNotReady = "service_not_ready" { service: String, reason: String, why: String } =>
            "service {service} is not ready: {why}",

        /// The service's volume, or something else that ties it to a node, is on a lost node.
        ServiceWaitsForVolume = "service_waits_for_volume" { service: String, why: String } =>
            "service {service} waits: {why}",

        /// The replicas of a Compose service see different files in a bind mount.
        FolderSplit = "folder_split" { service: String, path: String, nodes: Vec<String> } => {
            format!(
                "the replicas of {service} see different files in {path} on {}: stop the service, \
                 copy all files to one of these nodes, rename the folder on the others, and run \
                 `disco up -d --force-recreate`; if that is intended, set `place: {{ on_each_node: \
                 [\"{path}\"] }}`",
                nodes.join(" and ")
            )
        },

        /// A task runs on a copy of a read-only folder that is not known to match its original.
        FolderIncomplete = "folder_incomplete" { service: String, path: String, node: String } => {
            format!(
                "service {service} may lack files: {path} on {node} is not known to match its \
                 original; sync the correct folder to the other node (including file times and \
                 deletions), run `disco volume accept {}` if the folder on {node} is correct, or \
                 set `place.on_each_node` if they are meant to differ",
                shell::word(path)
            )
        },

        /// A service has written to an uploaded file without a volume, of which other nodes with
        /// replicas have their own copies.
        FileSplit = "file_split" { service: String, path: String, node: String } =>
            "the replicas of {service} see different content in {path}: it was written to on \
             {node}, and each node has its own copy; run all replicas on {node} with a placement \
             constraint, or mount the file with `:ro` if the service need not write to it",

        /// The service lacks changed files: they would replace what the service has written, or a
        /// restored volume lacks the changes of a restart.
        FilesHeldBack = "files_held_back" { service: String, path: String, files: String } =>
            "service {service} lacks the changes in {path}: they are held back because of {files}; \
             run `disco apply`, which asks before it overwrites the service's files",

        /// A running task has a task note, which says what has gone wrong.
        TaskTroubled = "task_troubled" { service: String, task: String, why: String } =>
            "task {task}: {why}",

        /// A scheduled run of the service cannot begin.
        RunWaits = "run_waits" { service: String, due_ms: u64, why: String } => {
            format!("service {service}: the run of {} waits: {why}", utc(*due_ms))
        },

        /// The newest scheduled run of the service has failed.
        RunFailed = "run_failed" { service: String, why: String } =>
            "service {service}: {why}; `disco logs {service}` shows the output of its runs",

        /// The volume's disk stays attached to a lost node until that node's machine is off.
        DiskOnLostNode = "disk_on_lost_node" { volume: String, node: String } => {
            format!(
                "the disk of volume {volume} stays on {node}, which is lost, until AWS reports its \
                 machine as stopped or terminated; {}",
                terminate_hint(node)
            )
        },

        /// The volume's disk cannot be attached, because a service uses disks in two zones.
        DisksInTwoZones = "disks_in_two_zones" {
            volume: String, volumes: Vec<String>, zones: Vec<String>
        } => {
            let places: Vec<String> = volumes
                .iter()
                .zip(zones)
                .map(|(volume, zone)| format!("{volume} in zone {zone}"))
                .collect();
            format!(
                "the disk of volume {volume} cannot be attached to any node: its services use {}; \
                 {}",
                places.join(" together with "),
                other_zone_hint(volume)
            )
        },

        /// No node can take the volume's disk. `nodes` is the wanted number of nodes.
        DiskHasNoNode = "disk_has_no_node" { volume: String, why: String, nodes: u32 } => {
            format!(
                "the disk of volume {volume} cannot be attached to any node: {why}; `disco scale \
                 {}` adds a machine, and {}",
                nodes.saturating_add(1),
                other_zone_hint(volume)
            )
        },

        /// The provider does not delete the volume's disk.
        DiskNotDeleted = "disk_not_deleted" { volume: String, why: String } =>
            "the disk of volume {volume} cannot be deleted: {why}",

        /// Creating the volume's disk takes too long.
        DiskNotCreated = "disk_not_created" {
            volume: String, took_ms: u64, why: Option<String>
        } => {
            format!(
                "the disk of volume {volume} is not created {}; the cluster keeps trying",
                after(*took_ms, why)
            )
        },

        /// Attaching the volume's disk to the node takes too long. `name` is the volume's name
        /// without a number.
        DiskNotAttached = "disk_not_attached" {
            volume: String, name: String, node: String, took_ms: u64, why: Option<String>
        } => {
            format!(
                "the disk of volume {volume} is not attached to {node} {}; `disco volume move \
                 {} NODE` tries another node",
                after(*took_ms, why),
                shell::word(&name)
            )
        },

        /// Detaching the volume's disk from the node takes too long. `is_off` is true if the node's
        /// machine does not run.
        DiskNotDetached = "disk_not_detached" {
            volume: String, node: String, took_ms: u64, why: Option<String>, is_off: bool
        } => {
            let way_out =
                if *is_off { "the cluster keeps trying".into() } else { terminate_hint(node) };
            format!(
                "the disk of volume {volume} is not detached from {node} {}; {way_out}",
                after(*took_ms, why)
            )
        },

        /// A disk at the provider belongs to no volume.
        DiskStray = "disk_stray" { disk: String } =>
            "disk {disk} costs money, but belongs to no volume: if you need none of its data, `aws \
             ec2 delete-volume --volume-id {disk}` deletes it",

        /// The volume's newest backup is too old, or its last backup into a folder has failed. On
        /// a single server's own disk, its backup has been due for three days.
        /// `age_ms` is `null` if the volume has no backup.
        CopyOverdue = "copy_overdue" {
            volume: String, age_ms: Option<u64>, why: Option<String>
        } => {
            let why = because(why);
            match age_ms.map(rough_duration) {
                Some(age) => format!("the newest backup of volume {volume} is {age} old{why}"),
                None => format!("volume {volume} has no backup{why}"),
            }
        },

        /// The volume's newest backup lacks most of the earlier data. `snapshot` is the last backup
        /// that has the data.
        VolumeShrunk = "volume_shrunk" {
            volume: String, bytes: u64, had_bytes: u64, snapshot: String
        } => {
            format!(
                "volume {volume} has lost most of its data or files (its newest backup has {}, an \
                 earlier one {}), so the older backups are kept: if that is intended, as after a \
                 compaction, run `disco volume accept {}`; otherwise {} brings the data back",
                size(*bytes),
                size(*had_bytes),
                shell::word(volume),
                restore_command(volume, snapshot)
            )
        },

        /// `on_loss` has replaced the volume with a backup of the age `copy_age_ms`. `newer` is the
        /// volume in the trash that has the later writes while its node is a member, or else
        /// `null`.
        VolumeWritesDropped = "volume_writes_dropped" {
            volume: String, copy_age_ms: u64, newer: Option<String>
        } => {
            let mut text = format!(
                "volume {volume} lacks acknowledged writes: `on_loss` has restored a backup that \
                 was {} old",
                rough_duration(*copy_age_ms)
            );
            if let Some(newer) = newer {
                text +=
                    &format!(". The later writes are in {newer}, which `disco volume ls` shows");
            }
            text + "; run `disco volume accept --failover` to dismiss this problem"
        },

        /// A volume with `mirrors` is complete on one node only.
        VolumeAlone = "volume_alone" { volume: String, why: String } =>
            "volume {volume} is on one node only: {why}",

        /// The volume differs from its mirror, or the two cannot be compared.
        VolumeDiffers = "volume_differs" { volume: String, why: String } =>
            "volume {volume} may be damaged: {why}",

        /// No node may write to this volume, which has `mirrors`.
        VolumeWaits = "volume_waits" { volume: String, why: String } =>
            "volume {volume} accepts no writes: {why}",

        /// The volume's mirror is in sync, but could not take over.
        VolumeLacksFailover = "volume_lacks_failover" { volume: String, why: String } =>
            "the mirror of volume {volume} could not take over: {why}",

        /// The secret with the key for the bucket is not set.
        BucketKeyMissing = "bucket_key_missing" { bucket: String, why: String } =>
            "backups to s3://{bucket} need a key: {why}",

        /// The cluster backup cannot be stored in the bucket.
        BackupFails = "backup_fails" { bucket: String, why: String } =>
            "cannot store the cluster's backup in s3://{bucket}: {why}",

        /// The cluster backup cannot be stored in the folder.
        BackupToFolderFails = "backup_to_folder_fails" {
            folder: String, node: String, why: String
        } =>
            "cannot store the cluster's backup in {folder} on {node}: {why}",

        /// Only the cluster has the keys to the backups of these volumes in a bucket or a folder.
        /// `needs_file` is true if the cluster backup goes to no bucket or folder, so that `disco
        /// backup` needs a file name.
        BackupKeysNotSaved = "backup_keys_not_saved" { volumes: String, needs_file: bool } => {
            format!(
                "only this cluster has the keys to the backups of {volumes}: `disco backup{}` \
                 saves them under a passphrase",
                if *needs_file { " FILE" } else { "" }
            )
        },

        /// The public name gets no new certificate.
        CertificateFails = "certificate_fails" { name: String, why: String } =>
            "no new certificate for {name}: {why}",

        /// The DNS records of the name cannot be set.
        DnsFails = "dns_fails" { name: String, why: String } => {
            if name.contains(':') {
                format!("cannot publish the managers at {name}: {why}")
            } else {
                format!("cannot set the DNS records of {name}: {why}")
            }
        },

        /// The node gets no DNS records, because it is known by a name and not by an IP address.
        DnsNeedsAddress = "dns_needs_address" { node: String } =>
            "the cluster sets no DNS records for node {node}: other nodes know it by a name, and a \
             DNS record needs an IP address",

        /// The project's script has failed. `project` is `/` for the first project.
        ScriptFailed = "script_failed" { project: String, why: String } => {
            format!("the script{} failed: {why}", of_project(project))
        },

        /// An earlier release has put `[object Object]` in place of a secret into an option of the
        /// service, such as `env.URL`.
        SecretNotFilled = "secret_not_filled" { service: String, option: String } =>
            "service `{service}` has the text [object Object] in `{option}`, probably in place of \
             a secret, so anybody can guess that password; change the password in the database to \
             the secret's value too, then edit cluster.js and run `disco apply`",

        /// The last poll of the git repository that `cluster.deploy` names has failed.
        GitFails = "git_fails" { project: String, git: String, why: String } =>
            "project `{project}` gets no commits from {git}: {why}",

        /// The deploy of a commit has failed. The problem lasts until a commit succeeds, or until a
        /// rollback.
        DeployFailed = "deploy_failed" { project: String, commit: String, why: String } =>
            "commit {commit:.12} of project `{project}` failed: {why}; see `disco logs --build \
             --project {project}`",

        /// These branches wait for a [preview](docs/reference/previews.md). Only earlier releases
        /// report this as a problem; it is now among the `notes` of the status.
        PreviewsRefused = "previews_refused" { project: String, branches: String, why: String } =>
            "project `{project}` has no preview of {branches}: {why}",

        /// Posting problems to the URL in the option `notify` fails.
        NoticesFail = "notices_fail" { url: String, why: String } =>
            "cannot post problems to {url}: {why}; the URL is set by `notify` in cluster.js",

        /// Calling the URL in the option `heartbeat` fails.
        HeartbeatFails = "heartbeat_fails" { url: String, why: String } =>
            "cannot send the heartbeat to {url}: {why}; the URL is set by `heartbeat` in \
             cluster.js",

        /// A restored cluster [lacks](docs/reference/restoring.md#what-is-missing) nodes, or the
        /// image, volume or host path `name`. The `services` wait for it, and `reason` is the
        /// reason in their condition.
        Restoring = "restoring" {
            reason: String, name: String, services: Vec<String>, why: String
        } => {
            if services.is_empty() {
                format!("restoring: {why}")
            } else {
                format!("restoring {}: {why}", services.join(", "))
            }
        },
    }
}

use Problem::*;

const MOVE_AWAY: &str = "`disco node drain NODE --volumes` moves a node's volumes and backups away";

/// The hint for a node whose store or keys are damaged.
pub const JOIN_AGAIN: &str = "move the data dir aside and keep it, because it may have volumes. \
                              Then remove this node with `disco node rm`, and let it join again \
                              with an empty data dir. If it was the only manager, the cluster \
                              needs `disco restore`";

impl Problem {
    /// Returns the problem of a manager that has set its data aside, because its state differed
    /// from the majority's. `had_writes`: its log had committed entries that the cluster lacks.
    pub fn set_aside(node: String, had_writes: bool) -> Problem {
        let folder = super::cluster::state_comparison::SET_ASIDE.into();
        if had_writes {
            Problem::WritesSetAside { node, folder }
        } else {
            Problem::StateSetAside { node, folder }
        }
    }

    /// Returns the volume whose disk cannot be used, if that is the problem. A given-up or arriving
    /// volume is `NAME.NUMBER`.
    pub fn volume_of_disk(&self) -> Option<&str> {
        match self {
            DiskOnLostNode { volume, .. }
            | DisksInTwoZones { volume, .. }
            | DiskHasNoNode { volume, .. }
            | DiskNotDeleted { volume, .. }
            | DiskNotCreated { volume, .. }
            | DiskNotAttached { volume, .. }
            | DiskNotDetached { volume, .. } => Some(volume),
            _ => None,
        }
    }

    /// Returns the problem's subject, like `node n2 lost`. The subject stays the same while the
    /// problem lasts. The replicated state remembers posted problems by their subjects, so these
    /// texts must not change.
    pub fn about(&self) -> String {
        match self {
            NoLeader { .. } => "leader".into(),
            NodeLost { node, .. } | DeviceAbsent { node, .. } => format!("node {node} lost"),
            NodeUnreachable { node, .. }
            | NodeAddressWrong { node, .. }
            | NodeLosesLargePackets { node, .. }
            | LeaderUnreachable { node, .. } => {
                format!("node {node} unreachable")
            }
            NodeCutOff { node, .. } => format!("node {node} cut off"),
            NodeOutdated { node } => format!("program of {node}"),
            NodeRunsTwice { node, .. } => format!("node {node} twice"),
            NodeHasOldData { node } => format!("old data of {node}"),
            NodeLabelsRefused { node, .. } => format!("labels of {node}"),
            NodeClockWrong { node, .. } => format!("clock of {node}"),
            NodeDiskFull { node, disk: None, .. } => format!("disk of {node}"),
            NodeDiskFull { node, disk: Some(disk), .. } => format!("disk of {node} with {disk}"),
            NodeInodesFull { node, disk } => format!("inodes of {node} with {disk}"),
            NodeOutOfMemory { node, .. } => format!("memory of {node}"),
            TaskOutOfMemory { service, node, .. } => format!("memory of {service} on {node}"),
            NodeDiskFails { node, disk, .. } => format!("writes to {disk} on {node}"),
            NodeProcessFails { node, process, .. } => format!("{process} of {node}"),
            NodePortClosed { node, why } => format!("port of {node}: {why}"),
            PortInUse { node, service, port, .. } => format!("port {port} of {service} on {node}"),
            NodeStoreDamaged { node, .. } => format!("store of {node}"),
            StartFails { node, service, .. } => format!("service {service} on {node}"),
            NodeShareFull { node, .. } => format!("share of {node}"),
            NodeDiskSlow { node, .. } => format!("slow disk of {node}"),
            NodeDiskStaysSlow { node, .. } => format!("slow writes on {node}"),
            NodeNetworkFails { node, .. } => format!("network of {node}"),
            SecondWriter { node, service, path, .. } => format!("{path} of {service} on {node}"),
            MoveUnfinished { stack } => format!("move of {stack}"),
            DockerRunsStack { stack, .. } => format!("{stack} in Docker"),
            DockerSilent { node, .. } => format!("Docker of {node}"),
            DockerContainerUnreachable { service, .. } => format!("container of {service}"),
            ConnectionTableFull { node, .. } => format!("connections of {node}"),
            ProxyFull { node, .. } => format!("proxy of {node}"),
            LogsNotSent { node, service, .. } => format!("logs of {service} on {node}"),
            LogsDropped { node, service, .. } => format!("dropped logs of {service} on {node}"),
            LinkFull { node, service, target, .. } => format!(
                "link {} to {target} on {node}",
                service.as_deref().unwrap_or("of visitors")
            ),
            VisitorMemoryFull { node } => format!("memory for visitors of {node}"),
            VisitorFilesFull { node } => format!("files for visitors of {node}"),
            VisitorShareFull { node, service } => format!("visitors of {service} on {node}"),
            VisitorAddressFull { node, .. } => format!("visitors from one address on {node}"),
            RequestsFail { service, .. } => format!("service {service} requests"),
            NodeInNetworkRange { node, .. } => format!("address of {node}"),
            NetworkRangeFull { .. } => "network range".into(),
            PortAddressMissing { service, port, address } => {
                format!("port {port} of {service} at {address}")
            }
            PortBypassesRoute { service, port, .. } => format!("open port {port} of {service}"),
            WritesLost { .. } => "lost writes".into(),
            StateDiffers { node, .. } => format!("state of {node}"),
            StateSetAside { node, .. } | WritesSetAside { node, .. } => {
                format!("former state of {node}")
            }
            SecondLeader { node } => format!("second leader {node}"),
            TooFewNodes { .. } => "min_nodes".into(),
            InstancesFail { why, .. } => format!("instances: {why}"),
            MachinesKeepData { .. }
            | MachinesKeepZones { .. }
            | LaunchHeldBack { .. }
            | LaunchRefused { .. } => "machines".into(),
            MachineNotJoined { .. } => "new machines".into(),
            LaunchAborted { .. } => "aborted launches".into(),
            LaunchCheckFails { .. } => "launch check".into(),
            ProviderUnreachable { node, .. } => format!("provider of {node}"),
            NodesAtMax { .. } => "nodes at max".into(),
            ReplicasAtMax { service, .. } => format!("service {service} at max"),
            LoadUnknown { service, .. } => format!("service {service} load"),
            PublicAddressFails { .. } => "public address".into(),
            CaRotating { .. } => "ca".into(),
            UpdateStopped { service, .. } | UpdateWentBack { service, .. } => {
                format!("service {service} update")
            }
            VersionFailed { project, version, .. } => {
                format!("version {version}{}", of_project(project))
            }
            UpdateFailedOnNode { service, node, .. } => {
                format!("service {service} update on {node}")
            }
            DownOnDevice { service, node, .. } => format!("service {service} on {node}"),
            DownloadStalled { service, node, .. } => {
                format!("service {service} download on {node}")
            }
            DeviceTooOld { node, .. } => format!("node {node} release"),
            MigrationLate { service, .. } => format!("service {service} migration"),
            FirstStartLate { service, .. } => format!("service {service} first start"),
            ImportUnfinished { volume, .. } => format!("volume {volume} import"),
            RollbackWaits { service, .. } => format!("service {service} rollback"),
            UpdateWaits { service, .. } | RunWaits { service, .. } => {
                format!("service {service} waits")
            }
            TasksMissing { service, .. } | JobFailed { service, .. } => {
                format!("service {service} tasks")
            }
            ServiceNotReady { service, .. } => format!("service {service}"),
            ServiceWaitsForVolume { service, .. } => format!("service {service} data"),
            FolderSplit { service, path, .. } => format!("service {service} folder {path}"),
            FolderIncomplete { service, path, node } => {
                format!("service {service} folder {path} on {node}")
            }
            FileSplit { service, .. } => format!("service {service} shared file"),
            FilesHeldBack { service, .. } => format!("service {service} files"),
            TaskTroubled { service, .. } => format!("service {service} output"),
            RunFailed { service, .. } => format!("service {service} run"),
            DiskOnLostNode { volume, .. }
            | DisksInTwoZones { volume, .. }
            | DiskHasNoNode { volume, .. }
            | DiskNotDeleted { volume, .. }
            | DiskNotCreated { volume, .. }
            | DiskNotAttached { volume, .. }
            | DiskNotDetached { volume, .. } => format!("disk of {volume}"),
            DiskStray { disk } => format!("disk {disk}"),
            CopyOverdue { volume, .. } => format!("copies of {volume}"),
            VolumeShrunk { volume, .. } => format!("data of {volume}"),
            VolumeWritesDropped { volume, .. } => format!("writes to {volume}"),
            VolumeAlone { volume, .. }
            | VolumeDiffers { volume, .. }
            | VolumeWaits { volume, .. }
            | VolumeLacksFailover { volume, .. } => format!("mirror of {volume}"),
            BucketKeyMissing { bucket, .. } => format!("copies to s3://{bucket}"),
            BackupFails { .. } => "backup".into(),
            BackupToFolderFails { folder, node, .. } => format!("backup in {folder} on {node}"),
            BackupKeysNotSaved { .. } => "keys of backups".into(),
            CertificateFails { name, .. } => format!("certificate for {name}"),
            DnsFails { name, .. } => format!("dns of {name}"),
            DnsNeedsAddress { node } => format!("dns of node {node}"),
            ScriptFailed { project, .. } => format!("script{}", of_project(project)),
            SecretNotFilled { service, .. } => format!("secret of {service}"),
            GitFails { project, .. } => format!("git of {project}"),
            DeployFailed { project, commit, .. } => format!("commit {commit:.12} of {project}"),
            PreviewsRefused { project, .. } => format!("previews of {project}"),
            NoticesFail { .. } => "notices".into(),
            HeartbeatFails { .. } => "heartbeat".into(),
            Restoring { reason, name, .. } => format!("restoring {reason} {name}"),
        }
    }
}

fn because(why: &Option<String>) -> String {
    why.as_ref().map(|why| format!(": {why}")).unwrap_or_default()
}

fn after(took_ms: u64, why: &Option<String>) -> String {
    format!("after {}: {}", rough_duration(took_ms), why.as_deref().unwrap_or("no answer yet"))
}

fn terminate_hint(node: &str) -> String {
    format!("`disco node rm {node}` terminates the machine, which frees the disk")
}

fn other_zone_hint(volume: &str) -> String {
    format!(
        "`disco volume restore {} --to NODE` restores the newest backup in another zone",
        shell::word(&volume)
    )
}

fn rollback_command(project: &str, version: u32) -> String {
    let project = if project == "/" { String::new() } else { format!(" --project {project}") };
    format!("`disco apply --rollback {version}{project}`")
}

fn of_project(project: &str) -> String {
    if project == "/" { String::new() } else { format!(" of project {project}") }
}
