//! EBS volumes: what the client creates, and the rules of EC2 that the test cloud adds to moto.

use crate::setup::{Cloud, launch, name, tags};
use sigv4_ec2::{Error, Filter, RunInstances};

const ZONE: &str = "eu-central-1b";

fn code<T>(result: Result<T, Error>) -> String {
    result
        .err()
        .and_then(|error| error.code().map(|code| code.as_str().to_owned()))
        .unwrap_or_default()
}

#[test]
fn a_volume_is_created_once_and_has_one_machine_in_its_zone_at_a_time() {
    let cloud = Cloud::take();
    let mark = name("volume");
    let client = cloud.client();
    let marked = tags(&[("mark", &mark)]);
    let machine = |zone: &str| {
        let launch = RunInstances { zone: Some(zone.into()), ..launch(&name("holder")) };
        client.run_instances(&launch).expect("EC2 launches it").remove(0).id
    };
    let [first, second, far] = [ZONE, ZONE, "eu-central-1a"].map(machine);
    let all = || client.describe_volumes(&[Filter::tag("mark", &mark)]).expect("EC2 answers");
    let state = || all().remove(0).attachment.map(|attachment| attachment.state);

    cloud.fault("CreateVolume", "lose_reply", 2);
    let id =
        client.create_volume(ZONE, 3, &mark, &marked).expect("the client repeats the request").id;
    assert_eq!((cloud.seen("CreateVolume").len(), all().len()), (3, 1));
    assert_eq!(code(client.create_volume(ZONE, 4, &mark, &marked)), "IdempotentParameterMismatch");
    let read = "import boto3, sys; v = \
                boto3.client('ec2').describe_volumes(VolumeIds=[sys.argv[1]])['Volumes'][0]; \
                print(v['VolumeType'], v['Encrypted'], v['Size'], v['AvailabilityZone'])";
    assert_eq!(cloud.python(read, &[&id]).trim(), format!("gp3 True 3 {ZONE}"));

    assert_eq!(code(client.attach_volume(&id, &far, "/dev/xvdaa")), "InvalidVolume.ZoneMismatch");
    client.attach_volume(&id, &first, "/dev/xvdaa").expect("it is available");
    assert_eq!(
        [code(client.attach_volume(&id, &second, "/dev/xvdaa")), code(client.delete_volume(&id))],
        ["VolumeInUse"; 2]
    );
    assert_eq!(code(client.detach_volume(&id, &first, "/dev/xvdab")), "InvalidAttachment.NotFound");
    assert_eq!(state().as_deref(), Some("attached"));

    // The detach is stuck until the machine ends.
    cloud.order("POST", "/settings", r#"{"detach_seconds": 3600}"#);
    client.detach_volume(&id, &first, "/dev/xvdaa").expect("it is attached there");
    assert_eq!(state().as_deref(), Some("detaching"));
    assert!(
        cloud
            .seen("DetachVolume")
            .iter()
            .all(|request| !request["form"].to_string().contains("Force"))
    );
    client.terminate_instances(&[first, second, far]).expect("EC2 terminates them");
    assert_eq!((state(), all()[0].state.as_str()), (None, "available"));
    (0..2)
        .for_each(|_| client.delete_volume(&id).expect("a volume that is gone counts as deleted"));
    assert_eq!(all(), []);
}
