//! Stands in for `discod links`, so that a test's containers can use the node's switch.

use crate::containers::rig::{Ground, Rig, address_of};
use disco_model::{
    network::{
        switch::SwitchOrder,
        table::{Ipv4Address, NetworkService, NetworkTable, TaskAddress},
    },
    services::{
        runner::{LinkAnswer, LinkRequest, Request, SOCKET},
        task::TaskNumber,
    },
};
use disco_os::{descriptor, frame};
use smol::Async;
use std::{io, os::unix::net::UnixStream};

/// Where the `eth0` of containers leads.
#[derive(Clone, Copy, PartialEq)]
pub enum Way {
    Switch,
    Machine,
}

impl Way {
    pub fn connect(self, ground: &Ground, host: &str) -> Rig {
        let mut rig = ground.connect_as(host);
        rig.switch = (self == Way::Switch)
            .then(|| smol::block_on(hold(ground, host)).expect("the runner makes a switch"));
        rig
    }

    /// For all nodes of a machine. A switch outlives its tasks, so its node ends first.
    pub fn assert_clean(self, grounds: &[&Ground]) {
        if self == Way::Switch {
            for ground in grounds {
                ground.end();
            }
        }
        grounds.iter().for_each(|ground| ground.assert_clean());
    }
}

/// Seats the tasks 1 to 3 as three services without links.
pub async fn hold(ground: &Ground, host: &str) -> io::Result<UnixStream> {
    let own = Ipv4Address(address_of(0).range().0 + 1);
    let mut stream =
        ask(ground, Request::Link(LinkRequest::Switch { own, host: host.into() })).await?;
    assert_eq!(frame::receive(&mut stream).await?, Some(LinkAnswer::Switch { has_tun: true }));
    for _ in 0..5 {
        descriptor::receive(&stream).await?;
    }
    let member = |task: u64| {
        let seat = TaskAddress {
            task: TaskNumber(task),
            node: ground.node,
            address: address_of(task),
            is_direct: true,
            ..TaskAddress::default()
        };
        (
            task.to_string(),
            NetworkService {
                blocks: vec![seat.address.block()],
                task_addresses: vec![seat],
                ..NetworkService::default()
            },
        )
    };
    let table = NetworkTable {
        node_address: own,
        services: (1..=3).map(member).collect(),
        ..NetworkTable::default()
    };
    frame::send(
        &mut stream,
        &SwitchOrder {
            node: ground.node,
            table,
            proxied: [].into(),
            closed_ports: [].into(),
            nodes: Vec::new(),
            forwarded: vec![],
        },
    )
    .await?;
    assert_eq!(frame::receive(&mut stream).await?, Some(LinkAnswer::Done));
    stream.into_inner()
}

/// Opens a connection to the runner, and sends its request.
pub async fn ask(ground: &Ground, request: Request) -> io::Result<Async<UnixStream>> {
    let mut stream = Async::<UnixStream>::connect(ground.tasks().join(SOCKET)).await?;
    frame::send(&mut stream, &request).await?;
    Ok(stream)
}
