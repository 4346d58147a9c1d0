//! Lets other nodes reach the tasks of this node even though this node accepts no incoming
//! connections, for example because it is behind a NAT router.
//!
//! Traffic between two nodes travels over a carrier, a TLS connection that the calling node
//! normally opens. Here, this node opens the carrier in advance and offers it to the other node.
//! The other node stores the carrier and uses it for its next connection to this node. As soon as
//! the carrier is used, this node offers a new one.

use super::exit;
use crate::links::{
    messages::FrameKind,
    state::{CARRIER_IDLE_TIMEOUT, LinksState},
    transport::carrier::{Carrier, REPLY_TIMEOUT, with_timeout},
};
use disco_model::base::{device_retries, ids::NodeId, limits::DEVICE_RETRY_MS_MAX};
use smol::Task;
use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    rc::Rc,
    time::{Duration, Instant},
};

/// A server's wait after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// An offer that has lasted this long has reached its node, so the failures are counted anew.
const REACHED_AFTER: Duration = Duration::from_millis(DEVICE_RETRY_MS_MAX);
/// An unused offer is replaced after this time, shortly before the other node would close the
/// carrier. A device's offer stays until it is used.
const OFFER_LIFETIME: Duration = CARRIER_IDLE_TIMEOUT.saturating_sub(Duration::from_secs(10));

/// The async tasks that offer carriers, one for each node and address.
#[derive(Default)]
pub(crate) struct CarrierOffers(BTreeMap<(NodeId, String), Task<()>>);

impl CarrierOffers {
    /// Offers carriers to the nodes in the table, and to no others.
    pub(in crate::links) fn apply_table(&mut self, shared: &Rc<LinksState>) {
        let setting = shared.settings();
        self.0.retain(|(node, address), _| setting.table.calls.get(node) == Some(address));
        for (node, address) in &setting.table.calls {
            let start =
                || shared.executor.spawn(keep_offering(shared.clone(), *node, address.clone()));
            self.0.entry((*node, address.clone())).or_insert_with(start);
        }
    }
}

/// Lets `node` reach this node, which accepts no incoming connections. Keeps one unused carrier (a
/// TLS connection) open to `node`, and as soon as `node` uses it, serves it and opens the next one.
async fn keep_offering(shared: Rc<LinksState>, node: NodeId, address: String) {
    let mut failures = 0;
    loop {
        let began = Instant::now();
        let offered = offer(&shared, node, &address).await;
        if offered.is_ok() || began.elapsed() > REACHED_AFTER {
            failures = 0;
        }
        match offered {
            Ok((carrier, first_message)) => {
                let state = shared.clone();
                // A broken carrier is normal when the other node or a task stops.
                let serve = async move {
                    match first_message {
                        // `Join` means that a third node wants to reach us, with `node` as a relay.
                        // The third node now starts its own TLS session inside the carrier.
                        (FrameKind::Join, _) => serve_relayed_session(&state, carrier).await,
                        // `node` itself asks for a connection to one of our tasks.
                        _ => exit::serve_requests(&state, carrier, first_message).await,
                    }
                };
                shared.executor.spawn(serve).detach();
            }

            // Usually a server's offer has merely expired unused, so renew it at once.
            Err(error) if error.kind() == ErrorKind::TimedOut && !shared.keys.is_device.get() => {}
            Err(error) => {
                log::debug!("cannot offer a connection to {address}: {error}");
                let delay = if shared.keys.is_device.get() {
                    Duration::from_millis(device_retries::pause_ms(failures))
                } else {
                    RETRY_DELAY
                };
                failures = failures.saturating_add(1);
                async_io::Timer::after(delay).await;
            }
        }
    }
}

/// Offers a new carrier and waits until the other node uses it. Returns the first message.
async fn offer(
    shared: &LinksState,
    node: NodeId,
    address: &str,
) -> io::Result<(Carrier, (FrameKind, Vec<u8>))> {
    let carrier = Carrier::connect(&shared.keys, node, address).await?;
    carrier.send_control(&shared.buffers, FrameKind::Offer, &[]).await?;
    let first = if carrier.is_from_device() {
        carrier.next_message(&shared.buffers).await?
    } else {
        with_timeout(OFFER_LIFETIME, carrier.next_message(&shared.buffers)).await?
    };
    Ok((carrier, first))
}

/// Handles a `Join` message: the other end has connected this carrier to a third node. Like this
/// node, the third node accepts no incoming connections. Starts a new TLS session with the third
/// node and serves that session. See the module `join`.
async fn serve_relayed_session(shared: &Rc<LinksState>, carrier: Carrier) -> io::Result<()> {
    carrier.send_control(&shared.buffers, FrameKind::Opened, &[]).await?;
    let carrier = Carrier::handshake_as_server(&shared.keys, carrier.into_socket()?).await?;
    let first = with_timeout(REPLY_TIMEOUT, carrier.next_message(&shared.buffers)).await?;
    exit::serve_requests(shared, carrier, first).await
}
