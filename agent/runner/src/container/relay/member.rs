//! A container's part in the cluster's network: `discod links` knows the names there, and carries
//! the connections.

use super::super::channel::RelayMember;
use async_io::Timer;
use disco_model::{
    network::table::Ipv4Address,
    services::{
        runner::ResidentProcess,
        task::{TaskNumber, TaskOrder},
    },
};
use disco_os::{
    descriptor, frame,
    resident::{self, ProcessFiles},
};
use futures_lite::FutureExt;
use minicbor::{Encode, bytes::ByteVec};
use smol::Async;
use std::{
    io::{self, ErrorKind},
    net::{SocketAddrV4, TcpStream},
    os::unix::net::UnixStream,
    path::Path,
    time::Duration,
};

/// How long a question waits while `discod links` restarts. Resolvers give up after 5 s
/// (resolv.conf(5)).
const NAME_WITHIN: Duration = Duration::from_secs(3);
const CALL_WITHIN: Duration = Duration::from_secs(15);
const TRY_AGAIN: Duration = Duration::from_millis(100);

/// Two of the messages of `discod links`, whose crate the runner may not use. Each is the first on
/// its connection.
#[derive(Encode)]
enum Message {
    #[n(32)]
    Name {
        #[n(0)]
        task: TaskNumber,
        #[n(1)]
        question: ByteVec,
    },
    #[n(33)]
    Call {
        #[n(0)]
        task: TaskNumber,
        #[n(1)]
        to: Ipv4Address,
        #[n(2)]
        port: u16,
    },
}

impl RelayMember {
    /// `folder` is the task's. A runner without root keeps it in `tasks/` of the daemon's data dir.
    pub(super) fn of(order: &TaskOrder, folder: &Path) -> Option<RelayMember> {
        let options = order.spec.container.as_ref()?.network_options().cloned().unwrap_or_default();
        let folder = folder.ancestors().nth(2).unwrap_or(folder).to_string_lossy().into_owned();
        Some(RelayMember {
            task: order.number,
            address: order.address?,
            folder,
            name_servers: options.dns,
            is_internal: options.internal,
        })
    }

    pub(super) fn is_in_cluster(&self, to: SocketAddrV4) -> bool {
        Ipv4Address::from(*to.ip()).range() == self.address.range()
    }

    /// Answers a DNS question. `None`: it is not for a name of the cluster.
    pub(super) async fn look_up(&self, question: &[u8]) -> io::Result<Option<ByteVec>> {
        let message = Message::Name { task: self.task, question: question.to_vec().into() };
        let ask = async || {
            frame::receive(&mut self.send(&message).await?)
                .await?
                .ok_or_else(|| ErrorKind::UnexpectedEof.into())
        };
        until_done(ask).or(late(NAME_WITHIN)).await
    }

    /// Hands over a connection that the container has opened.
    pub(super) async fn call(&self, caller: &Async<TcpStream>, to: SocketAddrV4) -> io::Result<()> {
        let message = Message::Call { task: self.task, to: (*to.ip()).into(), port: to.port() };
        until_done(async || descriptor::send(&self.send(&message).await?, caller).await)
            .or(late(CALL_WITHIN))
            .await
    }

    async fn send(&self, message: &Message) -> io::Result<Async<UnixStream>> {
        let mut links = resident::connect(
            &ProcessFiles { folder: Path::new(&self.folder), role: ResidentProcess::Links }
                .current(),
        )
        .await?;
        frame::send(&mut links, message).await?;
        Ok(links)
    }
}

async fn until_done<T>(attempt: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    loop {
        if let done @ Ok(_) = attempt().await {
            return done;
        }
        Timer::after(TRY_AGAIN).await;
    }
}

pub(super) async fn late<T>(after: Duration) -> io::Result<T> {
    Timer::after(after).await;
    Err(ErrorKind::TimedOut.into())
}
