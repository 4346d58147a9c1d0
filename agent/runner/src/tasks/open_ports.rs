//! Finds out on which ports a container listens, so that the proxy and the ingress send connections
//! only to those ports.
//! Also finds out whether a task still has open client connections.

use crate::{container, record::TaskFile};
use disco_model::base::limits::LISTENING_PORTS_MAX;
use disco_os::{helpers, syscall};
use std::{
    collections::BTreeSet,
    fs,
    io::{self, BufRead as _, BufReader, ErrorKind},
    net::SocketAddr,
    time::{Duration, Instant},
};

/// The limit of the polling interval. The interval is a tenth of the time since the ports last
/// changed. This way, the port of a slow-starting program is noticed quickly, and polling costs
/// little for a program that runs for days.
const LOOK_MAX: Duration = Duration::from_secs(5);
/// Each change becomes an entry in the cluster's log. A program may open and close ports all the
/// time, so after this many changes, the runner polls only every `LOOK_MAX`.
const QUICK_CHANGES: u32 = 50;

/// Reports the ports of a container's network whenever they change, until the container has ended.
/// `pid`: one of its processes.
pub(crate) async fn watch(pid: u32, first_pause: Duration, report: impl Fn(Vec<u16>)) {
    let mut known = None;
    let mut changed = Instant::now();
    let mut changes = 0;
    loop {
        match helpers::unblock(move || ports_of(pid)).await {
            Ok(ports) if known.as_ref() != Some(&ports) => {
                changed = Instant::now();
                changes += 1;
                known = Some(ports.clone());
                report(ports);
            }
            Ok(_) => {}
            // The container has ended.
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => log::debug!("cannot look for the ports of process {pid}: {error}"),
        }
        let pause = if changes > QUICK_CHANGES {
            LOOK_MAX
        } else {
            (changed.elapsed() / 10).clamp(first_pause, LOOK_MAX)
        };
        async_io::Timer::after(pause).await;
    }
}

/// The TCP ports on which programs listen in the network namespace of process `pid`. Ports at
/// loopback addresses do not count: they are only for programs in the same container.
pub(crate) fn ports_of(pid: u32) -> io::Result<Vec<u16>> {
    if syscall::effective_uid() == 0 {
        let all = container::listening(pid)?;
        let ports: BTreeSet<u16> = all
            .iter()
            .filter(|address| !address.ip().is_loopback())
            .map(SocketAddr::port)
            .collect();
        return Ok(ports.into_iter().take(LISTENING_PORTS_MAX).collect());
    }
    let read = |name| fs::read_to_string(format!("/proc/{pid}/net/{name}"));
    // A kernel without IPv6 has only the first file.
    let tcp = read("tcp")?;
    let tcp6 = read("tcp6").unwrap_or_default();
    let ports: BTreeSet<u16> =
        [tcp, tcp6].iter().flat_map(|table| table.lines().filter_map(listening_port)).collect();
    Ok(ports.into_iter().take(LISTENING_PORTS_MAX).collect())
}

/// Whether a connection to one of the task's ports is open.
pub(crate) fn has_callers(task: &TaskFile) -> io::Result<bool> {
    const ESTABLISHED: &str = "01";
    let ports = if task.has_own_network() {
        ports_of(task.pid)?
    } else {
        task.ports.values().copied().collect()
    };
    let is_call = |line: String| {
        socket(&line).is_some_and(|(_, port, state)| state == ESTABLISHED && ports.contains(&port))
    };
    // A busy machine has megabytes of these lines, so read them one by one.
    let tables = ["tcp", "tcp6"]
        .into_iter()
        .filter_map(|name| fs::File::open(format!("/proc/{}/net/{name}", task.pid)).ok());
    Ok(tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)).any(is_call))
}

/// A line of /proc/net/tcp (proc_pid_net(5)): a number, the local address, the remote address, and
/// the state. Returns the local address, its port, and the state.
fn socket(line: &str) -> Option<(&str, u16, &str)> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    Some((address, u16::from_str_radix(port, 16).ok()?, fields.nth(1)?))
}

fn listening_port(line: &str) -> Option<u16> {
    const LISTEN: &str = "0A";
    /// The address ::1. The kernel writes each group of four bytes in reverse order. For the same
    /// reason, 127.x.x.x ends with `7F`.
    const LOOPBACK_6: &str = "00000000000000000000000001000000";
    let (address, port, state) = socket(line)?;
    let is_loopback = address.len() == 8 && address.ends_with("7F") || address == LOOPBACK_6;
    (state == LISTEN && !is_loopback).then_some(port)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sockets_that_others_can_reach_count() {
        let line = |address: &str, state: &str| {
            format!(
                "   0: {address} 00000000:0000 {state} 00000000:00000000 00:00000000 00000000 0 0 \
                 1 1 0 100 0"
            )
        };
        let zeros = "0".repeat(32);
        let cases = [
            (line("00000000:1538", "0A"), Some(5432)),
            (line("0100007F:1538", "0A"), None),
            (line("0100517F:0001", "0A"), None),
            (line("0C004D0A:1538", "01"), None),
            (line("0C004D0A:0050", "0A"), Some(80)),
            (line(&format!("{zeros}:0050"), "0A"), Some(80)),
            (line(&format!("{}:0050", "00000000000000000000000001000000"), "0A"), None),
            (
                "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid"
                    .to_owned(),
                None,
            ),
        ];
        for (line, expected) in cases {
            assert_eq!(listening_port(&line), expected, "{line}");
        }
    }
}
