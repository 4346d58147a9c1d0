//! Talks to the kernel's DRBD 8.4 through generic netlink. The numbers are those of
//! `include/linux/drbd_genl.h` and `drbd.h`.

use crate::{
    container::netlink::socket::{self, Attributes, Message, find},
    storage::tool,
};
use disco_model::volumes::mirror::{MirrorDisk, MirrorLink, MirrorStatus};
use rustix::net::netlink::GENERIC;
use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    net::SocketAddrV4,
    path::Path,
    sync::{Mutex, PoisonError},
};

const MODULE: &str = "/sys/module/drbd";
/// DRBD asks this program to fence the other node. Its answer 0 leaves the writes frozen.
const HELPER: &str = "/bin/true";

const GET_STATUS: u8 = 2;
const NEW_MINOR: u8 = 5;
const NEW_RESOURCE: u8 = 7;
const CONNECT: u8 = 10;
const DISCONNECT: u8 = 11;
const ATTACH: u8 = 12;
const PRIMARY: u8 = 14;
const SECONDARY: u8 = 15;
const DETACH: u8 = 18;
const RESUME_IO: u8 = 24;
const DOWN: u8 = 27;

const CONTEXT: u16 = 2;
const RESOURCE_NAME: u16 = 2;
const MY_ADDRESS: u16 = 3;
const PEER_ADDRESS: u16 = 4;
const DISK_CONF: u16 = 3;
const NET_CONF: u16 = 5;
const ROLE_PARAMETERS: u16 = 6;
const STATE_INFO: u16 = 8;
const DISCONNECT_PARAMETERS: u16 = 12;
const DETACH_PARAMETERS: u16 = 13;
/// `struct genlmsghdr` and `struct drbd_genlmsghdr`.
const HEADERS_BYTES: usize = 12;
const NO_MINOR: u32 = u32::MAX;

/// A resource with at most one device.
#[derive(Clone, Debug)]
pub(super) struct Resource {
    pub name: String,
    pub minor: u32,
    /// Without the fields that the kernel does not know.
    pub status: MirrorStatus,
    /// The two addresses of its connection, by which the kernel finds that.
    addresses: Option<(Vec<u8>, Vec<u8>)>,
}

pub(super) fn is_loaded() -> bool {
    Path::new(MODULE).exists()
}

/// Loads the kernel module `drbd` if necessary, and checks that Disco can drive it.
pub(super) fn load() -> io::Result<()> {
    if !is_loaded() {
        // With the default `minor_count`, the module reserves 37 MB.
        let command_line = format!("modprobe drbd minor_count=1 usermode_helper={HELPER}");
        tool::run(tool::command(&command_line), &File::open("/dev/null")?, tool::EXIT_SUCCESS)?;
    }
    check()
}

/// Checks that the module `drbd` is loaded, is version 8.4, and has the `usermode_helper` that
/// Disco needs. DRBD runs that program to fence a lost peer, and Disco's choice leaves the writes
/// frozen until the leader decides.
pub(super) fn check() -> io::Result<()> {
    match fs::read_to_string(format!("{MODULE}/parameters/usermode_helper"))?.trim() {
        HELPER => family().map(drop),
        helper => Err(io::Error::other(format!(
            "the module `drbd` was loaded with another usermode_helper ({helper}): if nothing else \
             uses it, run `rmmod drbd`"
        ))),
    }
}

/// Lists the DRBD resources of this machine, also those that are not Disco's. The list is empty if
/// the module is not loaded, or is of an unsupported version.
pub(super) fn resources() -> io::Result<Vec<Resource>> {
    let mut listed = Vec::new();
    // Check this first, because looking up the netlink family would load the module with its
    // default parameters.
    if !is_loaded() {
        return Ok(listed);
    }
    let family_id = match family() {
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(listed),
        result => result?,
    };
    let request = Message::new(family_id, 0, request_header(GET_STATUS, NO_MINOR));
    socket::each(GENERIC, request, |answer| listed.extend(Resource::read(answer)))?;
    Ok(listed)
}

impl Resource {
    /// Parses one netlink answer to `GET_STATUS`. Returns `None` if it names no resource.
    fn read(answer: &[u8]) -> Option<Resource> {
        let (headers, attributes) = answer.split_at_checked(HEADERS_BYTES)?;
        let context = |kind| find(attributes, &[CONTEXT, kind]).map(<[u8]>::to_vec);
        let name = String::from_utf8(context(RESOURCE_NAME)?).ok()?.trim_end_matches('\0').into();
        let state_field = |kind| find(attributes, &[STATE_INFO, kind]);
        let counter = |kind| state_field(kind)?.first_chunk().copied().map(u64::from_ne_bytes);

        // The fields of the kernel's `struct state_info`. DRBD's bitmap has one bit for each block.
        const CURRENT_STATE: u16 = 2;
        const BITS_TOTAL: u16 = 9;
        const BITS_OUT_OF_SYNC: u16 = 10;
        let state_bytes = state_field(CURRENT_STATE).and_then(<[u8]>::first_chunk);
        let state = state_bytes.map_or(0, |bytes| u32::from_ne_bytes(*bytes));
        let total_blocks = counter(BITS_TOTAL).unwrap_or(0).max(1);
        let stale_blocks = counter(BITS_OUT_OF_SYNC).unwrap_or(0);
        Some(Resource {
            name,
            minor: u32::from_ne_bytes(*headers[4..].first_chunk()?),
            status: MirrorStatus {
                percent: (total_blocks.saturating_sub(stale_blocks) * 100 / total_blocks) as u8,
                ..status_of(state)
            },
            addresses: context(MY_ADDRESS).zip(context(PEER_ADDRESS)),
        })
    }

    /// Creates the DRBD resource `name` as an unconnected secondary. `data` and `metadata` are the
    /// paths of the loop devices for its content and for DRBD's metadata. `bytes` is its size, a
    /// multiple of 4096. A half-made resource is deleted again.
    pub(super) fn attach(name: &str, data: &str, metadata: &str, bytes: u64) -> io::Result<()> {
        const VOLUME_ATTRIBUTE: u16 = 1;
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        // The lock keeps two threads from choosing the same free device number.
        let _lock = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let taken: Vec<u32> = resources()?.iter().map(|resource| resource.minor).collect();
        // Take the lowest free minor number. `NO_MINOR` is above all valid ones, so one is free.
        let minor = (0..NO_MINOR).find(|minor| !taken.contains(minor)).unwrap_or(0);

        let disk = Resource::disk_options(data, metadata, bytes);
        send_command(
            "make a resource",
            request_header(NEW_RESOURCE, NO_MINOR).nest(CONTEXT, resource_name_attribute(name)),
        )?;
        // The resource has a single DRBD volume, with the number 0.
        let first_volume = with_numbers(resource_name_attribute(name), &[(VOLUME_ATTRIBUTE, 0)]);
        send_command("make a device", request_header(NEW_MINOR, minor).nest(CONTEXT, first_volume))
            .and_then(|()| {
                send_command("attach", request_header(ATTACH, minor).nest(DISK_CONF, disk))
            })
            .inspect_err(|_| drop(delete_resource(name)))
    }

    /// Returns the netlink attributes of DRBD's `disk_conf` for a device of `bytes` bytes, with its
    /// content on the device `data` and its metadata on the device `metadata`.
    fn disk_options(data: &str, metadata: &str, bytes: u64) -> Attributes {
        const BACKING_DEVICE: u16 = 1;
        const METADATA_DEVICE: u16 = 2;
        const SIZE_IN_SECTORS: u16 = 4;
        const ACTIVITY_LOG_UPDATES: u16 = 23;
        // Each pair is the id of an option in `drbd_genl.h`, and its value.
        let numbers = [
            // meta_dev_idx: the metadata is on a separate device of any size.
            (3, -2_i32 as u32),
            // on_io_error: detach the disk.
            (6, 2),
            // fencing: resource-and-stonith, which freezes all writes when the peer is lost.
            (7, 2),
            // resync_rate: a resync starts at 20 MiB/s. Rates are in KiB/s.
            (8, 20 << 10),
            // c_plan_ahead: adapt that rate to the network, planning 20 tenths of a second ahead.
            (11, 20),
            // c_fill_target: keep 2048 sectors (1 MiB) in flight, which bounds the delay of writes.
            (13, 2048),
            // c_max_rate: at most 256 MiB/s.
            (14, 256 << 10),
            // c_min_rate: slow down to 20 MiB/s while the service writes.
            (15, 20 << 10),
        ];
        let devices =
            Attributes::default().text(BACKING_DEVICE, data).text(METADATA_DEVICE, metadata);
        // Turn the activity log off. There is then no log to replay, but after a crash, DRBD checks
        // all blocks.
        with_numbers(devices, &numbers)
            .with(SIZE_IN_SECTORS, &(bytes / 512).to_ne_bytes())
            .with(ACTIVITY_LOG_UPDATES, &[0])
    }

    /// Makes DRBD listen at `local` and connect to `peer`, with synchronous replication. Both nodes
    /// must use the same `secret`. With `discards_local_data`, the other node's data wins if the
    /// two have diverged.
    pub(super) fn connect(
        &self,
        (local, peer): (SocketAddrV4, SocketAddrV4),
        secret: &str,
        discards_local_data: bool,
    ) -> io::Result<()> {
        let context = resource_name_attribute(&self.name)
            .with(MY_ADDRESS, &address(local))
            .with(PEER_ADDRESS, &address(peer));
        // The options of DRBD's `net_conf`. Each pair is the number of an option and its value.
        let numbers = [
            (6, 3),   // wire_protocol C: a write ends when both disks have it
            (7, 1),   // connect_int in seconds
            (8, 20),  // timeout in tenths of a second
            (9, 3),   // ping_int in seconds
            (10, 30), // ping_timeo in tenths
            (13, 7),  // ko_count: so many timeouts end the link to a mirror whose disk hangs
        ];
        const SHARED_SECRET: u16 = 1;
        const HMAC_ALGORITHM: u16 = 2;
        // With checksums, a resync sends only the blocks that differ.
        const CHECKSUM_ALGORITHM: u16 = 5;
        const DISCARD_MY_DATA: u16 = 25;
        let net = Attributes::default()
            .text(SHARED_SECRET, secret)
            .text(HMAC_ALGORITHM, "sha256")
            .text(CHECKSUM_ALGORITHM, "sha256");
        let net = with_numbers(net, &numbers).with(DISCARD_MY_DATA, &[discards_local_data.into()]);
        send_command(
            "connect",
            request_header(CONNECT, NO_MINOR).nest(CONTEXT, context).nest(NET_CONF, net),
        )
    }

    /// Closes the connection to the other node, if there is one. This is always done by force:
    /// after an orderly disconnect, the primary would go on writing alone instead of freezing its
    /// writes.
    pub(super) fn disconnect(&self) -> io::Result<()> {
        let Some((local, peer)) = &self.addresses else { return Ok(()) };
        let context = Attributes::default().with(MY_ADDRESS, local).with(PEER_ADDRESS, peer);
        let request = request_header(DISCONNECT, NO_MINOR).nest(CONTEXT, context);
        send_command("disconnect", request.nest(DISCONNECT_PARAMETERS, forced()))
    }

    /// Makes this node the DRBD primary. The promotion is forced, because DRBD cannot know that the
    /// other node has stopped writing. Force would also promote a partly synced disk.
    pub(super) fn promote(&self) -> io::Result<()> {
        send_command(
            "become primary",
            request_header(PRIMARY, self.minor).nest(ROLE_PARAMETERS, forced()),
        )
    }

    /// Fails with `ResourceBusy` while the device is open.
    pub(super) fn demote(&self) -> io::Result<()> {
        let request =
            request_header(SECONDARY, self.minor).nest(ROLE_PARAMETERS, Attributes::default());
        send_command("become secondary", request)
    }

    pub(super) fn resume_io(&self) -> io::Result<()> {
        send_command("resume", request_header(RESUME_IO, self.minor))
    }

    pub(super) fn fail_disk(&self) -> io::Result<()> {
        send_command("detach", request_header(DETACH, self.minor).nest(DETACH_PARAMETERS, forced()))
    }
}

/// Deletes a resource, which frees its loop devices.
pub(super) fn delete_resource(name: &str) -> io::Result<()> {
    send_command("end", request_header(DOWN, NO_MINOR).nest(CONTEXT, resource_name_attribute(name)))
}

/// Decodes the kernel's `union drbd_state`, a bit field with the node's role, the state of the
/// connection, the states of both disks, and whether I/O is suspended.
fn status_of(state: u32) -> MirrorStatus {
    const ROLE_PRIMARY: u32 = 1;
    const UP_TO_DATE: u32 = 8;
    // I/O can be suspended by a user, for lack of data, or for fencing.
    const SUSPENDED_BITS: u32 = 1 << 17 | 1 << 21 | 1 << 22;
    let role = state & 3;
    let connection = state >> 4 & 31;
    let local_disk = state >> 9 & 15;
    let peer_disk = state >> 13 & 15;
    MirrorStatus {
        is_primary: role == ROLE_PRIMARY,
        is_frozen: state & SUSPENDED_BITS != 0,
        // The values of `enum drbd_conns`.
        link: match connection {
            0 => MirrorLink::StandAlone,
            1..10 => MirrorLink::Unconnected,
            10 => MirrorLink::Connected,
            _ => MirrorLink::Syncing,
        },
        // The values of `enum drbd_disk_state`.
        disk: match local_disk {
            0..4 => MirrorDisk::Failed,
            4 => MirrorDisk::Inconsistent,
            UP_TO_DATE => MirrorDisk::UpToDate,
            _ => MirrorDisk::Consistent,
        },
        is_peer_up_to_date: peer_disk == UP_TO_DATE,
        ..MirrorStatus::default()
    }
}

/// Looks up the id of DRBD's generic netlink family, which every request needs. Fails with
/// `Unsupported` if this process cannot see the family, or if it is not that of DRBD 8.4.
fn family() -> io::Result<u16> {
    const CONTROLLER: u16 = 16;

    const GET_FAMILY: u8 = 3;
    const FAMILY_ID: u16 = 1;
    const FAMILY_NAME: u16 = 2;
    const FAMILY_VERSION: u16 = 3;
    // Request and answer begin with a header of 4 bytes: the command, a version, and padding.
    let request = Attributes::with_header(&[GET_FAMILY, 1, 0, 0]).text(FAMILY_NAME, "drbd");
    let unsupported = |reason| Err(io::Error::new(ErrorKind::Unsupported, reason));
    let answer = match socket::call(GENERIC, Message::new(CONTROLLER, 0, request)) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return unsupported(
                "DRBD is not available: a node that runs in a container cannot use it",
            );
        }
        answer => answer?,
    };
    let field = |kind| find(answer.get(4..)?, &[kind]);
    if field(FAMILY_VERSION) != Some(&1_u32.to_ne_bytes()) {
        return unsupported("this kernel has DRBD 9 or later, but mirrors need DRBD 8.4");
    }
    let id = field(FAMILY_ID).and_then(<[u8]>::first_chunk).ok_or(ErrorKind::InvalidData)?;
    Ok(u16::from_ne_bytes(*id))
}

fn request_header(command: u8, minor: u32) -> Attributes {
    const SET_DEFAULTS: u32 = 1;
    Attributes::with_header(
        &[[command, 1, 0, 0], minor.to_ne_bytes(), SET_DEFAULTS.to_ne_bytes()].concat(),
    )
}

/// Sends a command to DRBD, and turns its return code into a result. `action` completes the error
/// message "DRBD cannot ...". A device that is in use gives `ResourceBusy`.
fn send_command(action: &str, request: Attributes) -> io::Result<()> {
    const NO_ERROR: i32 = 101;
    const DEVICE_IN_USE: i32 = -12;
    let answer = socket::call(GENERIC, Message::new(family()?, 0, request))?;
    let code = answer.get(8..).and_then(<[u8]>::first_chunk).ok_or(ErrorKind::InvalidData)?;

    // Changes of state report success with the codes 1 to 4.
    match i32::from_ne_bytes(*code) {
        NO_ERROR | 1..=4 => Ok(()),
        DEVICE_IN_USE => Err(io::Error::new(ErrorKind::ResourceBusy, "it is still mounted")),
        code => Err(io::Error::other(format!("DRBD cannot {action} (code {code}): see `dmesg`"))),
    }
}

fn resource_name_attribute(name: &str) -> Attributes {
    Attributes::default().text(RESOURCE_NAME, name)
}

fn forced() -> Attributes {
    Attributes::default().with(1, &[1])
}

fn with_numbers(attributes: Attributes, numbers: &[(u16, u32)]) -> Attributes {
    numbers.iter().fold(attributes, |all, (kind, value)| all.with(*kind, &value.to_ne_bytes()))
}

/// A `struct sockaddr_in`.
fn address(at: SocketAddrV4) -> Vec<u8> {
    let family = (libc::AF_INET as u16).to_ne_bytes();
    [&family[..], &at.port().to_be_bytes(), &at.ip().octets(), &[0; 8]].concat()
}
