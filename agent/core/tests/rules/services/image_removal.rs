//! Tests when the leader removes pushed images that no service needs.

use crate::support::plan::{NOW, Play, READY, play};
use disco_core::logic::plan::Decision;
use disco_model::{
    base::{digest::Digest, limits::IMAGE_UNUSED_MS_MAX},
    command::Command,
    services::{
        container::{ContainerSpec, Image},
        image::PushedImage,
        service::ServiceSpec,
        service_record::{Rollout, ServiceRecord},
    },
};
use std::collections::BTreeMap;

const MINUTE: u64 = 60_000;

fn push(play: &mut Play, pushed_ms: u64) {
    let image =
        PushedImage { digest: Digest::new([1; 32]), bytes: 1, pushed_ms, architectures: None };
    play.state.images = Some(BTreeMap::from([("app:latest".into(), image)]));
}

/// Lets `ms` pass, and returns whether the plan then removes the image.
fn removes_after(play: &mut Play, ms: u64) -> bool {
    play.now.mono += ms;
    play.observed.watch(&play.state, play.now.mono);
    play.decide().contains(&Decision::Propose(Command::ImageRemove("app:latest".into())))
}

#[test]
fn an_image_is_removed_a_day_after_the_last_service_needed_it() {
    let mut play = play(&[(1, READY, Some(1))], &[1], &[]);
    push(&mut play, NOW.wall);
    assert!(!removes_after(&mut play, 0));
    assert!(!removes_after(&mut play, IMAGE_UNUSED_MS_MAX - 1));

    // Add a service whose previous version uses the image. The image counts as needed, because a
    // rollback would return to that version.
    let with = |image: &str| ServiceSpec {
        container: Some(Box::new(ContainerSpec::new(Image { name: image.into(), digest: None }))),
        ..ServiceSpec::default()
    };
    let specs = BTreeMap::from([(1, with("app").into()), (2, with("nginx").into())]);
    let name = "web".to_owned();
    let roll = Rollout::Done;
    let web = ServiceRecord {
        name,
        version: 2,
        specs,
        manual_replicas: None,
        autoscaled_replicas: None,
        rollout: roll,
        last_completed: Some(1),
        healthy: true,
        runs: None,
        restart_version: None,
        rollback_reason: None,
        origin: None,
        changed_data: None,
        rejection: None,
        is_scaled_by_script: None,
        served_ports: None,
        stop_first_version: None,
        device_versions: None,
        first_nodes: None,
        has_strict_constraints: None,
        finished_ms: None,
        rerun: None,
        deployed_ms: None,
        long_running: None,
        failover_restart: None,
        late_update: None,
        former: None,
        hostname_suffix: None,
        withheld_files: None,
        update_backups: None,
        migration: None,
        failed_migration: None,
        manual_stop: None,
        resumed_version: None,
        unmigrated: None,
        stopped_by: None,
        is_rolled_back: None,
        urgent_version: None,
        baseline: None,
        deploy: None,
        last_node: None,
        former_nodes: None,
        ports_in_use: None,
        on_devices: None,
    };
    play.state.services.insert("web".into(), web);
    assert!(
        !removes_after(&mut play, 1),
        "the leader's observation is old, but the state shows that a service needs the image"
    );
    assert!(!removes_after(&mut play, 10 * IMAGE_UNUSED_MS_MAX));

    play.state.services.clear();
    assert!(!removes_after(&mut play, MINUTE), "the one-day wait starts only now");
    assert!(!removes_after(&mut play, IMAGE_UNUSED_MS_MAX - 1));
    push(&mut play, NOW.wall + 1);
    assert!(
        !removes_after(&mut play, MINUTE),
        "pushing a newer image with this name restarts the wait"
    );
    assert!(removes_after(&mut play, IMAGE_UNUSED_MS_MAX));
}
