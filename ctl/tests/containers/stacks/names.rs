//! Checks the stack in `names.yaml`, which runs a DNS server. This file also contains a small DNS
//! client, and a second DNS server.

use crate::stacks::{SOON, Stacks, single::udp};
use std::{
    io::{self, Read as _, Write as _},
    net::{TcpStream, UdpSocket},
    process::Command,
    thread,
};
use testkit::wait::wait_until;

/// The address of the second DNS server. A container cannot reach a loopback address, and the
/// test's network may have no other one.
const OTHER_SERVER: &str = "198.51.100.53";
/// The address that the second DNS server (`OtherServer`) returns for every name.
const ELSEWHERE: [u8; 4] = [198, 51, 100, 9];

pub fn names_are_answered(stacks: &Stacks) {
    stacks.all_contain(8053, "/", "1 names");
    let task = stacks.project.tasks("names-filter").pop().expect("it runs");
    // The DNS server may start later than the page.
    wait_until(
        SOON,
        "the DNS server",
        || udp(&task.address, 53, &question("printer.home")).is_some(),
        || stacks.project.tell(),
    );
    for (name, expected) in [("printer.home", [192, 0, 2, 7]), ("ads.example", [0, 0, 0, 0])] {
        let answer = udp(&task.address, 53, &question(name)).expect("an answer by UDP");
        assert!(answer.ends_with(&expected), "{name} by UDP: {answer:?}");
        for address in &stacks.addresses {
            let answer = by_tcp(address, &question(name)).expect("an answer by TCP");
            assert!(answer.ends_with(&expected), "{name} by TCP from {address}: {answer:?}");
        }
    }
    let log = || stacks.project.ok(&["logs", "names-filter"]);
    wait_until(
        SOON,
        "the last query in the log",
        || log().contains("query[A] ads.example from "),
        log,
    );
    let log = log();
    // The nodes of this test have loopback addresses, which cannot reach a container. So the
    // container sees the queries as coming from its node, and not from a loopback address.
    assert!(!log.contains("from 127."), "{log}");

    // Query a second DNS server, both from the machine and from another stack. The stack's public
    // port 53 must not intercept these queries.
    let _server = OtherServer::start().expect("port 53 of this machine is free");
    let answer = udp(OTHER_SERVER, 53, &question("printer.home")).expect("an answer for the node");
    assert!(answer.ends_with(&ELSEWHERE), "{answer:?}");
    let answer =
        stacks.output("blog-site", &format!("busybox nslookup printer.home {OTHER_SERVER}"));
    assert!(answer.contains("198.51.100.9"), "{answer}");
}

/// A DNS server that gives the same answer for every name. This machine has its address until the
/// value is dropped.
struct OtherServer;

impl OtherServer {
    fn start() -> io::Result<OtherServer> {
        assert!(change_address("replace"), "this test needs root and the package iproute2");
        let guard = OtherServer;
        let server = UdpSocket::bind((OTHER_SERVER, 53))?;
        thread::spawn(move || {
            let mut message = [0; 512];
            while let Ok((length, from)) = server.recv_from(&mut message) {
                let _ = server.send_to(&answer(&message[..length]), from);
            }
        });
        Ok(guard)
    }
}

impl Drop for OtherServer {
    fn drop(&mut self) {
        change_address("delete");
    }
}

fn change_address(verb: &str) -> bool {
    Command::new("ip")
        .args(["address", verb, &format!("{OTHER_SERVER}/32"), "dev", "lo"])
        .status()
        .is_ok_and(|end| end.success())
}

/// Builds the reply to a DNS query. The reply repeats the question. If the question asks for an
/// IPv4 address (type 1), an answer record follows (RFC 1035, section 4).
fn answer(question: &[u8]) -> Vec<u8> {
    let is_known = question.ends_with(&[0, 1, 0, 1]);
    let mut message =
        [&question[..2], &[0x81, 0x80, 0, 1, 0, is_known.into(), 0, 0, 0, 0], &question[12..]]
            .concat();
    if is_known {
        // The record's header: a pointer to the name in the question, type A, class IN, a lifetime
        // of 60 s, and 4 bytes of data.
        message.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4]);
        message.extend(ELSEWHERE);
    }
    message
}

/// Builds a DNS query for the IPv4 address of a name (RFC 1035, section 4).
fn question(name: &str) -> Vec<u8> {
    // The header: query id, flags (recursion is desired), one question, no answers.
    let mut message = vec![0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in name.split('.') {
        message.push(label.len() as u8);
        message.extend_from_slice(label.as_bytes());
    }
    message.extend_from_slice(&[0, 0, 1, 0, 1]);
    message
}

/// Sends a DNS query over TCP and returns the reply. Over TCP, each message begins with its length.
fn by_tcp(address: &str, message: &[u8]) -> Option<Vec<u8>> {
    let mut stream = TcpStream::connect((address, 53)).ok()?;
    stream
        .write_all(&(message.len() as u16).to_be_bytes())
        .and_then(|()| stream.write_all(message))
        .ok()?;
    let mut length = [0; 2];
    stream.read_exact(&mut length).ok()?;
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer).ok()?;
    Some(answer)
}
