//! Stands in for `discod links`, so that a test's containers can use the node's switch, and tests
//! how long the runner keeps the switch.

use crate::containers::rig::{Ground, HOST, Rig, address_of};
use disco_model::{
    network::{
        switch::SwitchOrder,
        table::{Ipv4Address, NetworkService, NetworkTable, TaskAddress},
    },
    services::{
        runner::{LinkAnswer, LinkRequest, Request, SOCKET},
        task::{TaskCall, TaskNumber},
    },
};
use disco_os::{descriptor, frame};
use smol::Async;
use std::{
    fs::{self, File},
    io,
    os::unix::net::UnixStream,
    time::Duration,
};
use testkit::wait::{BOUND, until};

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
async fn hold(ground: &Ground, host: &str) -> io::Result<UnixStream> {
    let own = Ipv4Address(address_of(0).range().0 + 1);
    let mut stream = ask(ground, LinkRequest::Switch { own, host: host.into() }).await?;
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

async fn ask(ground: &Ground, request: LinkRequest) -> io::Result<Async<UnixStream>> {
    let mut stream = Async::<UnixStream>::connect(ground.tasks().join(SOCKET)).await?;
    frame::send(&mut stream, &Request::Link(request)).await?;
    Ok(stream)
}

#[test]
fn a_busy_runner_removes_the_switch_only_if_nobody_has_taken_it_meanwhile() -> io::Result<()> {
    /// A little longer than the runner keeps an unused switch.
    const UNUSED_FOR: Duration = Duration::from_secs(12);

    let ground = Ground::new();
    let mut rig = Way::Switch.connect(&ground, HOST);
    let has_switch = || ground.network.text("ip -o link").contains("disco");

    // To forget this task, the runner's main loop must wait for the lock of its folder.
    let (task, folder) = (TaskNumber(9), ground.tasks().join("9"));
    fs::create_dir(&folder)?;
    let lock = File::open(&folder)?;
    lock.lock()?;

    // The removal becomes due during that wait.
    rig.switch = None;
    std::thread::sleep(Duration::from_secs(1));
    rig.call(TaskCall::Forget { number: task }, None);
    std::thread::sleep(UNUSED_FOR);

    rig.switch = Some(smol::block_on(hold(&ground, HOST))?);
    drop(lock);
    // This answer comes after the main loop has decided about the removal.
    let mut question = smol::block_on(ask(&ground, LinkRequest::Find { task }))?;
    smol::block_on(frame::receive::<LinkAnswer>(&mut question))?;
    assert!(has_switch());

    rig.switch = None;
    until("the unused switch to be removed", BOUND, || (!has_switch()).then_some(()));
    Ok(())
}
