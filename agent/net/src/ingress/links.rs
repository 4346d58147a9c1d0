//! The ingress (the HTTP reverse proxy) does not dial tasks itself. It asks `discod links`, the
//! node's internal proxy process, for each connection. This module holds the Unix socket to that
//! process.

use crate::links::{UpstreamReply, UpstreamRequest};
use async_channel::{Receiver, Sender};
use disco_model::services::task::TaskNumber;
use disco_os::{descriptor, frame};
use futures_lite::AsyncReadExt;
use smol::{Async, lock::Mutex};
use std::{
    cell::RefCell,
    io::{self, ErrorKind},
    os::{fd::OwnedFd, unix::net::UnixStream},
    rc::Rc,
};

pub(super) struct Links {
    stream: RefCell<Option<Rc<Async<UnixStream>>>>,
    /// Lets one request at a time create its socket pair and send it to `discod links`. In a burst,
    /// the requests that wait for this lock use no file descriptors yet.
    request_lock: Mutex<()>,
    lost: (Sender<()>, Receiver<()>),
}

impl Default for Links {
    fn default() -> Links {
        Links {
            stream: RefCell::default(),
            request_lock: Mutex::new(()),
            lost: async_channel::bounded(1),
        }
    }
}

impl Links {
    /// Makes `stream` the connection to `discod links`. The caller must spawn the returned future,
    /// which waits until the stream closes and then signals that the connection is lost.
    pub(super) fn set(
        self: &Rc<Links>,
        stream: Async<UnixStream>,
    ) -> impl Future<Output = ()> + use<> {
        let links = self.clone();
        let stream = Rc::new(stream);
        self.stream.replace(Some(stream.clone()));
        // Discard any unread signal about the loss of the previous connection.
        let (_, loss_receiver) = &self.lost;
        let _ = loss_receiver.try_recv();

        async move {
            // `discod links` sends nothing on this connection, so the read returns only when the
            // connection closes.
            let _ = (&*stream).read(&mut [0]).await;
            // Signal the loss only if no newer stream has replaced this one.
            if links.stream.borrow_mut().take_if(|current| Rc::ptr_eq(current, &stream)).is_some() {
                let (loss_sender, _) = &links.lost;
                let _ = loss_sender.try_send(());
            }
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        self.stream.borrow().is_some()
    }

    /// Waits until the connection to `discod links` closes.
    pub(crate) async fn until_lost(&self) {
        // `self` also holds the sender, so the channel stays open.
        let _ = self.lost.1.recv().await;
    }

    /// Connects to a task through `discod links`. Returns the chosen task and the socket.
    ///
    /// # Errors
    /// No task accepts a connection, or the process `discod links` is not connected now.
    /// `QuotaExceeded` means that `discod links` is at its connection limit.
    pub(super) async fn connect(
        &self,
        request: &UpstreamRequest,
    ) -> io::Result<(Option<TaskNumber>, OwnedFd)> {
        // Send the request together with one end of a new socket pair, on which the reply arrives.
        let lock = self.request_lock.lock().await;
        let stream = self.stream.borrow().clone().ok_or(ErrorKind::NotConnected)?;
        let (ours, theirs) = UnixStream::pair()?;
        descriptor::send_with(&stream, theirs, &frame::framed(request)?).await?;
        drop(lock);

        let ours = Async::new(ours)?;

        // If `discod links` relays the bytes, the socket pair itself becomes the connection. For a
        // direct connection, it passes the task's socket over the pair.
        match frame::receive(&mut &ours).await?.ok_or(ErrorKind::UnexpectedEof)? {
            UpstreamReply::Refused(reason) => {
                Err(io::Error::new(ErrorKind::ConnectionRefused, reason))
            }
            UpstreamReply::Full => Err(ErrorKind::QuotaExceeded.into()),
            UpstreamReply::Relayed { task } => Ok((task, ours.into_inner()?.into())),
            UpstreamReply::Direct { task } => Ok((task, descriptor::receive(&ours).await?)),
        }
    }
}
