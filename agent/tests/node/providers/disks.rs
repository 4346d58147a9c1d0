//! Tests the disks of volumes in the test cloud, with the permissions of the nodes' role.

use crate::providers::cloud::Cloud;
use disco_model::{
    base::ids::ClusterId,
    volumes::disk::{DiskAnswer, DiskAttachment, DiskCall, DiskChange},
};
use disco_provider::{
    AwsProvider, Provider,
    aws::{site::MachineChoice, tags},
};
use sigv4_ec2::{Error, Filter, RootDisk, RunInstances};

const ZONE: &str = "eu-central-1a";
const DENIED: &str = "UnauthorizedOperation";

fn code<T>(result: Result<T, Error>) -> String {
    result
        .err()
        .and_then(|error| error.code().map(|code| code.as_str().to_owned()))
        .unwrap_or_default()
}

#[test]
fn a_disk_is_created_once_and_leaves_a_running_machine_only_if_its_node_has_closed_it() {
    let cloud = Cloud::start();
    let cluster = ClusterId(0xd15c);
    // This test checks each single answer. `on_aws/disks.rs` has a leader, which repeats calls for
    // disks that EC2 does not know yet.
    cloud.settings(r#"{"unknown_for": 0}"#);
    let admin = cloud.client("ADMIN");
    let person = AwsProvider::with_client(cloud.client("AWS"), cluster, "demo".into());
    let role = person
        .ensure_profile(&person.resolve(&MachineChoice::default()).expect("EC2 has the image"))
        .expect("IAM works");
    let aws = AwsProvider::with_client(cloud.client_of_role(&role), cluster, "demo".into());
    let creates = |gib: u32| {
        let mut tags = tags::of_cluster(cluster, "probe");
        tags.insert(tags::VOLUME.into(), "1".into());
        code(aws.client().create_volume(ZONE, gib, "probe", &tags))
    };
    let limit =
        |gib| person.set_disk_limit(gib).and_then(|()| person.disk_limit()).expect("IAM works");
    assert_eq!(
        (person.disk_limit().ok(), creates(1)),
        (Some(0), DENIED.into()),
        "a new role has no permissions for disks"
    );
    assert_eq!((limit(20), limit(0), creates(1)), (20, 0, DENIED.into()));
    assert_eq!((limit(20), limit(10), creates(11)), (20, 10, DENIED.into()));
    // Writing the main policy again must leave the permissions for disks.
    person.limit_role(&Default::default()).expect("IAM works");
    let machine = |name: &str, zone: &str, tags| {
        let launch = RunInstances {
            zone: Some(zone.into()),
            tags,
            ..RunInstances::new("ami-0a00000000000c602", "t4g.micro", name)
        };
        DiskAttachment {
            machine: admin.run_instances(&launch).expect("EC2 launches").remove(0).id,
            device: "/dev/xvdaa".into(),
        }
    };
    let [first, second, far] = [("1", ZONE), ("2", ZONE), ("3", "eu-central-1b")]
        .map(|(name, zone)| machine(name, zone, tags::of_cluster(cluster, name)));
    let foreign = machine("4", ZONE, Default::default());
    assert_eq!(
        aws.describe()
            .expect("EC2 answers")
            .iter()
            .filter(|seen| seen.zone.as_deref() == Some(ZONE))
            .count(),
        2
    );
    let call = |call: DiskCall| aws.disk(&call).expect("the role may do this");
    let waits = |answer: DiskAnswer, words: &str| {
        assert!(matches!(&answer, DiskAnswer::Waits(why) if why.contains(words)), "{answer:?}")
    };

    // Lose the answer, so that the client repeats the request. Then repeat the whole call, as a
    // later leader would.
    cloud.fault(r#"{"action": "CreateVolume", "kind": "lose_reply"}"#);
    let create = || {
        call(DiskCall::Create { number: 7, name: "blog/data".into(), gib: 10, zone: ZONE.into() })
    };
    let DiskAnswer::Changed(DiskChange::Created(id)) = create() else {
        panic!("the disk is created")
    };
    assert_eq!(
        (create(), call(DiskCall::List)),
        (
            DiskAnswer::Changed(DiskChange::Created(id.clone())),
            DiskAnswer::Listed(vec![(7, id.clone())])
        )
    );
    let made = admin
        .describe_volumes(&[Filter::new("volume-id", [id.clone()])])
        .expect("EC2 answers")
        .remove(0);
    assert_eq!((made.size_gib, made.is_encrypted, made.zone.as_str()), (10, true, ZONE));

    // The role must not be able to create a disk without the volume tag, attach a disk to a foreign
    // machine, or delete a root disk.
    assert_eq!(
        code(aws.client().create_volume(ZONE, 1, "other", &tags::of_cluster(cluster, "other"))),
        "UnauthorizedOperation"
    );
    assert_eq!(
        code(aws.client().attach_volume(&id, &foreign.machine, &foreign.device)),
        "UnauthorizedOperation"
    );
    let root = admin
        .create_volume(ZONE, 1, "root", &tags::of_cluster(cluster, "root"))
        .expect("EC2 creates it");
    assert_eq!(code(aws.client().delete_volume(&root.id)), "UnauthorizedOperation");
    assert_eq!(
        code(admin.attach_volume(&id, &far.machine, &far.device)),
        "InvalidVolume.ZoneMismatch"
    );

    let attach = |at: &DiskAttachment| call(DiskCall::Attach { id: id.clone(), at: at.clone() });
    let detach = |at: &DiskAttachment, is_closed| {
        call(DiskCall::Detach { id: id.clone(), at: at.clone(), is_closed })
    };
    let [attached, detached, found] =
        [DiskChange::Attached, DiskChange::Detached, DiskChange::Found(first.clone())]
            .map(DiskAnswer::Changed);
    cloud.settings(r#"{"attach_seconds": 3600, "detach_seconds": 3600}"#);
    (0..2).for_each(|_| waits(attach(&first), "attaching"));
    cloud.settings(r#"{"attach_seconds": 0}"#);
    assert_eq!(attach(&first), attached);
    assert_eq!(code(admin.attach_volume(&id, &second.machine, &second.device)), "VolumeInUse");
    let earlier = DiskAttachment { device: "/dev/xvdab".into(), ..first.clone() };
    assert_eq!(
        [attach(&second), detach(&earlier, true), call(DiskCall::Delete { number: 7 })],
        [0; 3].map(|_| found.clone())
    );

    waits(detach(&first, false), "as stopped or terminated");
    assert_eq!(attach(&first), attached);
    aws.stop(&first.machine).expect("EC2 stops it");
    (0..2).for_each(|_| waits(detach(&first, false), "detaching"));
    cloud.settings(r#"{"detach_seconds": 0}"#);
    assert_eq!(detach(&first, false), detached);

    waits(attach(&second), "attaching");
    waits(detach(&second, true), "detaching");
    assert_eq!(
        (detach(&second, true), call(DiskCall::Delete { number: 7 })),
        (detached, DiskAnswer::Deleted)
    );
    assert_eq!(
        (call(DiskCall::Delete { number: 7 }), call(DiskCall::List)),
        (DiskAnswer::Deleted, DiskAnswer::Listed(Vec::new()))
    );

    let launches = |kind: &str| {
        let root_disk =
            Some(RootDisk { device: "/dev/sda1".into(), size_gib: Some(8), kind: kind.into() });
        let tags = tags::of_cluster(cluster, kind);
        let plain = RunInstances::new("ami-0a00000000000c602", "t4g.micro", kind);
        code(aws.client().run_instances(&RunInstances { root_disk, tags, ..plain }))
    };
    assert_eq!(["io2", "gp3"].map(launches), [DENIED, ""]);
    let mut told = Vec::new();
    person.delete_disks(false, &mut |line| told.push(line)).expect("EC2 answers");
    assert_eq!(
        told,
        [format!("deleted disk {}", root.id)],
        "a destroy must also delete a free disk that belongs to no volume"
    );
}
