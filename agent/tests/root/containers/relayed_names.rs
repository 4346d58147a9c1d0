//! Tests the name server of a container without root. The test plays the container, `discod links`,
//! and a name server outside.

use crate::containers::rig::{Ground, busybox, order};
use disco_model::{
    network::network_options::NetworkOptions, services::container_options::ContainerOptions,
};
use disco_os::{frame::blocking as frame, resident};
use minicbor::bytes::ByteVec;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::{
    fs::{self, File},
    io::{Read, Write},
    net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket},
    os::{
        fd::AsFd,
        unix::{fs::MetadataExt, net::UnixListener},
    },
    thread,
};
use testkit::wait::BOUND;

const INSIDE: &str = "127.0.0.11:53";
const OUTSIDE: &str = "127.0.0.9:53";
const QUESTION: [u8; 2] = [0x01, 0];
const FOUND: [u8; 2] = [0x81, 0x80];
const FAILED: [u8; 2] = [0x81, 0x82];
const UNKNOWN: [u8; 2] = [0x81, 0x83];
const BYTES: usize = 19;

/// A DNS message about a name of one letter.
fn message(name: u8, [high, low]: [u8; 2]) -> [u8; BYTES] {
    [0, name, high, low, 0, 1, 0, 0, 0, 0, 0, 0, 1, name, 0, 0, 1, 0, 1]
}

fn send(mut to: &TcpStream, message: [u8; BYTES]) {
    to.write_all(&[&[0, BYTES as u8], &message[..]].concat()).expect("the relay reads");
}

fn receive(mut from: &TcpStream) -> [u8; BYTES] {
    let mut bytes = [0; 2 + BYTES];
    from.set_read_timeout(Some(BOUND))
        .and_then(|()| from.read_exact(&mut bytes))
        .expect("the relay writes");
    let [_, _, message @ ..] = bytes;
    message
}

/// Knows the name `o`.
fn play_outside(ground: &Ground) {
    let answer = |question: [u8; BYTES]| {
        message(question[1], if question[1] == b'o' { FOUND } else { UNKNOWN })
    };
    let sockets = ground
        .network
        .inside(|| UdpSocket::bind(OUTSIDE).ok().zip(TcpListener::bind(OUTSIDE).ok()));
    let (datagrams, listener) = sockets.expect("the port is free");
    thread::spawn(move || {
        listener.incoming().flatten().for_each(|relay| send(&relay, answer(receive(&relay))))
    });
    thread::spawn(move || {
        let mut question = [0; BYTES];
        while let Ok((_, relay)) = datagrams.recv_from(&mut question) {
            datagrams.send_to(&answer(question), relay).expect("the relay waits");
        }
    });
}

/// Knows the name `s`. Leaves the first question unanswered, like a process that is killed.
fn play_links(listener: UnixListener) {
    for mut relay in listener.incoming().flatten().skip(1) {
        let (_, (_, question)): (u8, (u64, ByteVec)) =
            frame::receive(&mut relay).ok().flatten().expect("the relay asks");
        let answer = (question[1] == b's').then(|| ByteVec::from(message(b's', FOUND).to_vec()));
        frame::send(&mut relay, &answer).expect("the relay waits");
    }
}

/// Asks for all names at once by UDP, or one after the other by TCP, in the network of `pid`.
fn assert_answers(pid: u32, by_tcp: bool, expected: &[(u8, [u8; 2])]) {
    let ask = || {
        let network = File::open(format!("/proc/{pid}/ns/net")).expect("the container runs");
        move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("this process is root");
        let questions = expected.iter().map(|(name, _)| message(*name, QUESTION));
        if by_tcp {
            let relay = TcpStream::connect(INSIDE).expect("the relay listens");
            questions.for_each(|question| send(&relay, question));
            return expected.iter().map(|_| receive(&relay)).collect();
        }
        let socket = UdpSocket::bind("0.0.0.0:0").expect("a port is free");
        socket.connect(INSIDE).and(socket.set_read_timeout(Some(BOUND))).expect("there is a route");
        socket.send(b"?").expect("the relay ignores what is too short");
        questions.for_each(|question| _ = socket.send(&question));
        let mut answers = vec![[0; BYTES]; expected.len()];
        answers.iter_mut().for_each(|answer| _ = socket.recv(answer).expect("the relay answers"));
        answers.sort_unstable();
        answers
    };
    let answers =
        thread::scope(|scope| scope.spawn(ask).join()).expect("all questions are answered");
    assert_eq!(
        answers,
        expected.iter().map(|(name, flags)| message(*name, *flags)).collect::<Vec<_>>()
    );
}

#[test]
fn the_relay_asks_the_cluster_first_and_never_denies_a_name_that_it_could_not_look_up() {
    let ground = Ground::of_person();
    let image = busybox(&ground);
    let mut rig = ground.connect();
    let [open, internal] = [(2, false), (3, true)].map(|(number, internal)| {
        // Nothing listens at the first server.
        let network = Some(NetworkOptions {
            dns: vec!["127.0.0.8".into(), "127.0.0.9".into()],
            internal,
            ..NetworkOptions::default()
        });
        let surroundings = Some(ContainerOptions { network, ..ContainerOptions::default() }.into());
        let mut order = order(number.into(), &["sleep", "1000"], |_, container| {
            container.surroundings = surroundings
        });
        order.address = Some(Ipv4Addr::new(10, 77, 4, number).into());
        rig.start(&order, &image).0
    });
    play_outside(&ground);
    assert_answers(open, false, &[(b'o', FOUND), (b's', FAILED)]);

    let owner = fs::metadata(ground.tasks()).map(|about| (about.uid(), about.gid())).ok();
    let links =
        resident::listen(&ground.path().join("links.sock"), owner).expect("the folder exists");
    thread::spawn(|| play_links(links));
    for by_tcp in [true, false] {
        assert_answers(open, by_tcp, &[(b'o', FOUND), (b's', FOUND), (b'x', UNKNOWN)]);
        assert_answers(internal, by_tcp, &[(b'o', FAILED), (b's', FOUND)]);
    }
    ground.end();
    ground.assert_clean();
}
