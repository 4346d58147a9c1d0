//! Connections to a node that cannot accept incoming connections, for example because it is behind
//! a router.
//!
//! The client asks that node to call back. The request carries a random id, and is sent over a
//! stream that the node opened earlier. The node then connects to the client's port, and sends
//! `CALLBACK_GREETING` and the id. After that, the two sides swap roles: the client begins the TLS
//! handshake, and the node serves the connection as if it had accepted it. The id is used only to
//! find the waiting client. It is not a credential, because TLS authenticates both sides.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::TcpStream,
    sync::{Arc, Mutex, MutexGuard},
};

use futures_lite::{AsyncReadExt, AsyncWriteExt};
use smol::{
    Async,
    channel::{Receiver, Sender},
};

use crate::explain::ConnectionFailure;

/// The first byte that a node sends when it calls back. No TLS record begins with this byte.
pub(crate) const CALLBACK_GREETING: u8 = b'C';

/// A random number that identifies one callback request.
pub type CallbackId = [u8; 16];

/// The state of one port's callbacks: the callbacks that this process has requested, and the
/// callbacks that it makes for other nodes. Clones share this state.
#[derive(Clone)]
pub struct Callbacks(Arc<CallbackState>);

struct CallbackState {
    /// The callbacks that this process has requested and still waits for, by id.
    expected: Mutex<BTreeMap<CallbackId, Sender<Async<TcpStream>>>>,
    /// Connections that this process has opened to call back. They wait here until this process's
    /// server picks them up.
    made: (Sender<Async<TcpStream>>, Receiver<Async<TcpStream>>),
}

impl Default for Callbacks {
    fn default() -> Callbacks {
        Callbacks(Arc::new(CallbackState {
            expected: Mutex::default(),
            made: smol::channel::bounded(1),
        }))
    }
}

impl fmt::Debug for Callbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Callbacks")
    }
}

impl Callbacks {
    /// Calls back the node at `address`, in answer to its request `id`. The connection is then
    /// served by the server whose `ServerLimits` contain this `Callbacks` value.
    ///
    /// # Errors
    /// The address cannot be reached.
    pub async fn call_back(&self, address: &str, id: CallbackId) -> Result<(), ConnectionFailure> {
        let mut socket = crate::dial::dial(address).await?;
        socket
            .write_all(&[&[CALLBACK_GREETING], id.as_slice()].concat())
            .await
            .map_err(|error| error.to_string())?;
        self.0.made.0.send(socket).await.map_err(|error| error.to_string().into())
    }

    /// Waits for the next connection opened by [`Callbacks::call_back`].
    pub(crate) async fn next_made(&self) -> Async<TcpStream> {
        self.0.made.1.recv().await.expect("this value has the sender")
    }

    /// Sends `id` to `requests`, and waits for the other node to call back. This function has no
    /// timeout, so the caller must apply one.
    pub(crate) async fn request(
        &self,
        requests: &Sender<CallbackId>,
        id: CallbackId,
    ) -> Result<Async<TcpStream>, ConnectionFailure> {
        let (sender, socket) = smol::channel::bounded(1);
        self.expected().insert(id, sender);
        let _expecting = Expecting(self, id);

        let gone = || {
            "the node does not accept incoming connections, and its stream for callback requests \
             has ended"
                .to_owned()
        };
        requests.send(id).await.map_err(|_| gone())?;
        Ok(socket.recv().await.map_err(|_| gone())?)
    }

    /// Takes an accepted connection that begins with `CALLBACK_GREETING`, and passes it to the
    /// channel that is waiting for it.
    pub(crate) async fn accept(&self, mut socket: Async<TcpStream>) -> io::Result<()> {
        let mut greeting = [0; 1 + size_of::<CallbackId>()];
        socket.read_exact(&mut greeting).await?;
        let [_, id @ ..] = greeting;

        let waiting = self.expected().remove(&id);
        waiting
            .and_then(|channel| channel.try_send(socket).ok())
            .ok_or_else(|| io::Error::other("unexpected callback id"))
    }

    fn expected(&self) -> MutexGuard<'_, BTreeMap<CallbackId, Sender<Async<TcpStream>>>> {
        self.0.expected.lock().expect("no code that holds this lock can panic")
    }
}

/// When dropped, removes its request from `expected`, because nothing waits for that callback any
/// more.
struct Expecting<'a>(&'a Callbacks, CallbackId);

impl Drop for Expecting<'_> {
    fn drop(&mut self) {
        self.0.expected().remove(&self.1);
    }
}
