//! The container's name server. It asks `discod links` first, and then the servers outside. Of a
//! message, it reads only the header (RFC 1035, 4.1.1).

use super::{super::channel::RelayMember, member::late, target::node_name_servers};
use crate::container::network::veth::NAMES;
use disco_os::datagrams;
use futures_lite::{AsyncReadExt, AsyncWriteExt, FutureExt};
use smol::{Async, LocalExecutor, lock::Semaphore};
use std::{
    io,
    net::{SocketAddr, TcpStream, UdpSocket},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// Further questions wait in the socket.
const QUESTIONS_MAX: usize = 1024;
/// The largest datagram that EDNS suggests (RFC 6891, 6.2.5).
const DATAGRAM_BYTES_MAX: usize = 4096;
const HEADER_BYTES: usize = 12;
/// How long a server may take before the next one is asked, and how long the last one may take.
const NEXT_AFTER: Duration = Duration::from_secs(2);
const LAST_WITHIN: Duration = Duration::from_secs(5);
const IDLE_MAX: Duration = Duration::from_secs(30);

const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;
const REFUSED: u8 = 5;

/// Returns only if the socket cannot be used at all.
pub(super) async fn serve_datagrams(
    socket: UdpSocket,
    member: &'static RelayMember,
    executor: &LocalExecutor<'static>,
) -> io::Result<()> {
    let socket = Rc::new(Async::new(socket)?);
    let places = Arc::new(Semaphore::new(QUESTIONS_MAX));
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let place = places.acquire_arc().await;
        let Ok((length @ HEADER_BYTES.., asker)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        let question = buffer[..length].to_vec();
        let socket = socket.clone();
        let reply = async move {
            let _place = place;
            let _ = socket.send_to(&answer(member, question, ask_by_udp).await, asker).await;
        };
        executor.spawn(reply).detach();
    }
}

pub(super) async fn serve_connection(
    asker: &Async<TcpStream>,
    member: &RelayMember,
) -> io::Result<()> {
    while let Ok(question) = receive(asker).or(late(IDLE_MAX)).await {
        send(asker, &answer(member, question, ask_by_tcp).await).await?;
    }
    Ok(())
}

async fn answer(
    member: &RelayMember,
    question: Vec<u8>,
    ask: impl AsyncFn(SocketAddr, &[u8]) -> io::Result<Vec<u8>>,
) -> Vec<u8> {
    let may_be_a_service = match member.look_up(&question).await {
        Ok(Some(answer)) => return answer.into(),
        Ok(None) => false,
        Err(_) => true,
    };
    let servers = servers(member);
    for (index, server) in servers.iter().enumerate() {
        let within = if index + 1 < servers.len() { NEXT_AFTER } else { LAST_WITHIN };
        let Ok(answer) = ask(*server, &question).or(late(within)).await else { continue };
        match answer[3] & 0x0f {
            SERVER_FAILURE | REFUSED => {}
            // Programs remember that a name does not exist, but they ask again after a failure.
            NO_SUCH_NAME if may_be_a_service => break,
            _ => return answer,
        }
    }
    failure(question)
}

fn servers(member: &RelayMember) -> Vec<SocketAddr> {
    match &member.name_servers[..] {
        _ if member.is_internal => Vec::new(),
        [] => node_name_servers(),
        own => own
            .iter()
            .filter_map(|server| Some(SocketAddr::new(server.parse().ok()?, NAMES)))
            .collect(),
    }
}

fn failure(mut question: Vec<u8>) -> Vec<u8> {
    const IS_ANSWER: u8 = 0x80;
    const CAN_RECURSE: u8 = 0x80;
    question[2] |= IS_ANSWER;
    question[3] = CAN_RECURSE | SERVER_FAILURE;
    question
}

async fn ask_by_udp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let socket = datagrams::connect(server)?;
    socket.send(question).await?;
    let mut buffer = vec![0; DATAGRAM_BYTES_MAX];
    loop {
        let length = socket.recv(&mut buffer).await?;
        // An answer begins with the id of its question.
        if length >= HEADER_BYTES && buffer[..2] == question[..2] {
            buffer.truncate(length);
            return Ok(buffer);
        }
    }
}

async fn ask_by_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let server = Async::<TcpStream>::connect(server).await?;
    send(&server, question).await?;
    receive(&server).await
}

/// Over TCP, each message follows its length (RFC 1035, 4.2.2).
async fn send(mut to: &Async<TcpStream>, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_be_bytes(), message].concat()).await
}

async fn receive(mut from: &Async<TcpStream>) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    from.read_exact(&mut length).await?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    from.read_exact(&mut message).await?;
    if message.len() < HEADER_BYTES { Err(io::ErrorKind::InvalidData.into()) } else { Ok(message) }
}
