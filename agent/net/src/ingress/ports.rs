//! Opens the ports for visitors on behalf of the process `discod ingress`, which lacks the
//! privileges to open them itself.

use crate::{lifecycle::runner, links::ProcessSetup};
use disco_model::services::runner::LinkRequest;
use disco_os::port_holder;
use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    ops::Range,
};

/// The standard port, and a range of fallback ports that an ordinary user may open. We chose
/// unusual fallback ports, so that common ports like 8080 stay free for other services on a
/// developer's machine.
type Ports = (u16, Range<u16>);
const HTTP: Ports = (80, 8880..8900);
const HTTPS: Ports = (443, 8843..8863);

/// Opens the port for HTTP or HTTPS. On a developer's machine, this function may use a fallback
/// port if the standard port is not available. That does no harm, because no public name points to
/// such a machine.
///
/// # Errors
/// The port cannot be opened. The error names the port, and the program that is using it.
pub(super) async fn open(setup: &ProcessSetup, secure: bool) -> io::Result<TcpListener> {
    let (standard_port, fallback_ports) = if secure { HTTPS } else { HTTP };
    let addresses = addresses(&setup.host);
    let failure = match listen(setup, &addresses, standard_port, port_holder::explain).await {
        Ok(socket) => return Ok(socket),
        Err(error) => error,
    };

    // A developer's node listens on loopback, or is not a system service and lacks the right to
    // open ports below 1024.
    let is_local = addresses.iter().any(IpAddr::is_loopback);
    let is_unprivileged = !setup.is_under_systemd && failure.kind() == ErrorKind::PermissionDenied;
    if is_local || is_unprivileged {
        for port in fallback_ports {
            if let Ok(socket) = listen(setup, &addresses, port, |error, _| error).await {
                return Ok(socket);
            }
        }
    }
    Err(io::Error::other(format!("cannot open port {standard_port}: {failure}")))
}

/// Opens `port` for a moment, to find out whether that is possible.
///
/// # Errors
/// The port cannot be opened. The error names the program that is using it.
pub(super) async fn try_port(setup: &ProcessSetup, port: u16) -> io::Result<()> {
    listen(setup, &addresses(&setup.host), port, port_holder::explain).await.map(drop)
}

/// The addresses to listen on: normally all addresses of the machine. A node with a loopback
/// address listens only on 127.0.0.1, because browsers resolve `localhost` to that address. If
/// several such nodes share a machine, each gets a different port.
fn addresses(host: &str) -> Vec<IpAddr> {
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(host) if host.is_loopback() => vec![Ipv4Addr::LOCALHOST.into()],
        // The IPv6 address also accepts IPv4 connections. The IPv4 address is a fallback for a
        // kernel without IPv6.
        _ => vec![Ipv6Addr::UNSPECIFIED.into(), Ipv4Addr::UNSPECIFIED.into()],
    }
}

/// Opens the port at the first of the addresses that works. `explain` turns an error from bind(2)
/// and the port number into the error to return.
async fn listen(
    setup: &ProcessSetup,
    addresses: &[IpAddr],
    port: u16,
    explain: fn(io::Error, u16) -> io::Error,
) -> io::Result<TcpListener> {
    let mut last_error = io::Error::from(ErrorKind::AddrNotAvailable);
    for address in addresses {
        let address = SocketAddr::new(*address, port);
        last_error = match TcpListener::bind(address) {
            Ok(socket) => return Ok(socket),
            // Under systemd, the runner (the process that starts tasks) is a separate service. It
            // may have the right to open ports below 1024 even though the daemon does not.
            Err(error) if error.kind() == ErrorKind::PermissionDenied && setup.is_under_systemd => {
                let request =
                    LinkRequest::Listen { address: address.to_string(), only_ipv6: false };
                match runner::ask(&setup.runner, request).await {
                    Ok((_answer, Some(socket))) => return Ok(socket.into()),
                    // The answer came without a socket, so keep the original error.
                    Ok((_answer, None)) => error,
                    Err(refused) => refused,
                }
            }
            Err(error) => explain(error, port),
        };
        // Do not try the remaining addresses. A program that occupies the port usually occupies it
        // at all addresses.
        if last_error.kind() == ErrorKind::AddrInUse {
            break;
        }
    }
    Err(last_error)
}
