//! Makes a TCP connection to `host:port`.

use std::net::{SocketAddr, TcpStream, ToSocketAddrs};

use smol::Async;

use crate::explain::explain;

/// Tries each address of the host. The error is a human-readable message that says why the last attempt failed. This function has no
/// timeout, so the caller must apply one.
pub(crate) async fn dial(address: &str) -> Result<Async<TcpStream>, String> {
    let mut why = "no such host".to_owned();
    for address in resolve(address).await? {
        match Async::<TcpStream>::connect(address).await {
            Ok(socket) => {
                let _ = socket.get_ref().set_nodelay(true);
                return Ok(socket);
            }
            Err(error) => why = explain(&error).to_string(),
        }
    }
    Err(why)
}

async fn resolve(address: &str) -> Result<Vec<SocketAddr>, String> {
    // First try to parse the text as an IP address. Most targets are IP addresses, and this avoids the extra thread that a name lookup
    // needs.
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let address = address.to_owned();
    let found = smol::unblock(move || address.to_socket_addrs()).await;
    found.map(Iterator::collect).map_err(|error| error.to_string())
}
