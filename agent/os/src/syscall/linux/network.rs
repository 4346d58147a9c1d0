//! TUN devices (the kernel's networking/tuntap.rst), and options of sockets.

use super::check;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};
use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::OpenOptionsExt,
    },
    time::Duration,
};

/// `struct ifreq`, with the flags of its union.
#[repr(C)]
#[derive(Default)]
struct Request {
    name: [u8; 16],
    flags: u16,
    unused: [u8; 22],
}

/// Opens a new queue of a TUN device in this thread's network namespace, and creates the device if
/// it is missing. The device outlives its queues.
///
/// Each packet is preceded by a `struct virtio_net_hdr`. That enables offloading, so the kernel
/// passes TCP data in packets of up to 64 KB, and does not compute their checksums.
///
/// # Errors
/// The kernel has no TUN devices, or this process may not use them.
pub fn open_tun(name: &str) -> io::Result<File> {
    let queue = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;

    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;
    let mut request = Request { flags: flags as u16, ..Request::default() };
    request.name[..name.len()].copy_from_slice(name.as_bytes());
    // SAFETY: the kernel reads and writes a `struct ifreq`, which has at most the 40 bytes of
    // `request`.
    check(unsafe { libc::ioctl(queue.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;

    for (request, value) in
        [(libc::TUNSETOFFLOAD, libc::TUN_F_CSUM | libc::TUN_F_TSO4), (libc::TUNSETPERSIST, 1)]
    {
        // SAFETY: the argument of these requests is a number.
        check(unsafe { libc::ioctl(queue.as_raw_fd(), request, libc::c_ulong::from(value)) })?;
    }
    Ok(queue)
}

/// The MAC address of the other end of the veth pair whose packets `open_packet_socket` reads.
pub const PACKET_PEER: [u8; 6] = [2, 0xd1, 0x5c, 2, 0, 1];

/// Opens a socket for the IPv4 packets of an interface (packet(7)). At one end of a veth pair, it
/// stands in for a TUN device.
///
/// Each frame on the socket has three parts: a `struct virtio_net_hdr`, an Ethernet header, and the
/// IP packet.
///
/// # Errors
/// As socket(2) and bind(2).
pub fn open_packet_socket(interface: u32) -> io::Result<OwnedFd> {
    const PACKET_VNET_HDR: i32 = 15;
    const RECEIVE_BUFFER_BYTES: usize = 4 << 20;
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::PACKET, SocketType::RAW, flags, None)?;
    set_option(&socket, libc::SOL_PACKET, PACKET_VNET_HDR, 1)?;
    sockopt::set_socket_recv_buffer_size(&socket, RECEIVE_BUFFER_BYTES)?;

    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_IP as u16).to_be(),
        sll_ifindex: interface.cast_signed(),
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    let length = size_of_val(&address) as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which is the size of `address`.
    check(unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), length) })?;
    Ok(socket)
}

/// Marks the packets of a socket for nftables (`SO_MARK`). A process without privileges cannot
/// change the mark.
///
/// # Errors
/// As setsockopt(2).
pub fn mark_socket(socket: impl AsFd, mark: u32) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_MARK, mark)
}

fn set_option(socket: impl AsFd, level: i32, option: i32, value: u32) -> io::Result<()> {
    let socket = socket.as_fd().as_raw_fd();
    let length = size_of::<u32>() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, which is the size of `value`.
    check(unsafe { libc::setsockopt(socket, level, option, (&raw const value).cast(), length) })
        .map(drop)
}

/// The beginning of `struct tcp_info`.
#[repr(C)]
#[derive(Default)]
struct TcpInfo {
    states: [u8; 3],
    unanswered_probes: u8,
    backoff: u8,
    unused: [u8; 19],
    unacknowledged: u32,
    losses_and_times: [u32; 10],
    smoothed_round_trip_us: u32,
    variance_and_windows: [u32; 3],
    advertised_segment_bytes: u32,
    reordering: u32,
    receiving_round_trip_us: u32,
    space_and_rates: [u32; 6],
    bytes_acknowledged: u64,
    bytes_received: u64,
}

/// Measurements of a TCP connection.
#[derive(Clone, Copy)]
pub struct TcpProgress {
    /// The round-trip time, as measured while sending.
    pub smoothed_round_trip: Duration,
    /// The round-trip time, as measured while receiving, or zero before the first measurement. It
    /// shows a rise only if the peer uses TCP timestamps.
    pub receiving_round_trip: Duration,
    /// How many sent bytes the peer has acknowledged since the connection was made.
    pub bytes_acknowledged: u64,
    /// How many bytes have arrived since the connection was made.
    pub bytes_received: u64,
    /// The size of the largest segment that the peer may send.
    pub segment_bytes: u32,
}

/// Returns the kernel's measurements of a connection.
///
/// # Errors
/// The socket is not a TCP socket.
pub fn tcp_progress(socket: impl AsFd) -> io::Result<TcpProgress> {
    let info = tcp_info(socket)?;
    Ok(TcpProgress {
        smoothed_round_trip: Duration::from_micros(info.smoothed_round_trip_us.into()),
        receiving_round_trip: Duration::from_micros(info.receiving_round_trip_us.into()),
        bytes_acknowledged: info.bytes_acknowledged,
        bytes_received: info.bytes_received,
        segment_bytes: info.advertised_segment_bytes,
    })
}

/// Makes the kernel send at most this many bytes a second. `u32::MAX` removes the limit.
///
/// # Errors
/// As setsockopt(2).
pub fn limit_sending_rate(socket: impl AsFd, bytes_per_second: u32) -> io::Result<()> {
    set_option(socket, libc::SOL_SOCKET, libc::SO_MAX_PACING_RATE, bytes_per_second)
}

/// Lets the peer send at most this many bytes in each round trip. The kernel replaces the limit
/// whenever it enlarges the socket's buffer, so the caller must repeat the call regularly.
///
/// # Errors
/// As setsockopt(2).
pub fn limit_receive_window(socket: impl AsFd, bytes: u32) -> io::Result<()> {
    set_option(socket, libc::IPPROTO_TCP, libc::TCP_WINDOW_CLAMP, bytes)
}

/// Returns whether unsent data is waiting only because the peer does not read: its receive window
/// is closed, but it still answers the kernel's probes.
///
/// # Errors
/// The socket is not a TCP socket.
pub fn waits_for_reader(socket: impl AsFd) -> io::Result<bool> {
    let info = tcp_info(socket)?;
    Ok(info.backoff > 0 && info.unacknowledged == 0 && info.unanswered_probes < 3)
}

fn tcp_info(socket: impl AsFd) -> io::Result<TcpInfo> {
    let mut info = TcpInfo::default();
    let mut length = size_of::<TcpInfo>() as libc::socklen_t;
    // SAFETY: the kernel writes at most `length` bytes, and any bytes are a valid `TcpInfo`.
    check(unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &mut length,
        )
    })?;
    Ok(info)
}
