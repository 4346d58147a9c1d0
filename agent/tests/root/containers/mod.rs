//! Tests containers with real processes. Also tests a node whose IP address changes. The tests need
//! root, and fail on a machine that cannot run containers.

mod address;
mod changes;
mod copies;
mod device;
mod disks;
mod files;
mod health;
mod idle;
mod inside;
mod network;
mod power_cuts;
mod rig;
mod rootless;
mod runners;
mod sizes;
mod switch;

use disco_model::services::task::ProcessExit;
use rig::{Ground, HOST, busybox, order, port, shell};

#[test]
fn a_container_prints_ends_and_answers_at_its_port() {
    let ground = Ground::new();
    let image = busybox(&ground);
    let mut rig = ground.connect();
    rig.start(&shell(1, "echo hello from $HOSTNAME; exit 7"), &image);
    assert_eq!(rig.ended(), ProcessExit::Code(7));
    assert_eq!(rig.output(1), ["hello from web-1"]);
    let serve = "mkdir /www; echo welcome >/www/index.html; exec httpd -f -p $PORT -h /www";
    let (_, ports) = rig.start(
        &order(2, &["sh", "-c", serve], |spec, _| spec.ports = vec![port(80, None, false)]),
        &image,
    );
    let page =
        format!("until busybox wget -q -O - http://{HOST}:{}/; do sleep 0.05; done", ports[&80]);
    assert_eq!(ground.network.text(&page), "welcome\n");
    rig.stop(2, 9, 0);
    ground.assert_clean();
}
