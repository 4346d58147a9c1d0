//! Tests the operations of EC2 and IAM against moto: resources are created, read, changed and
//! deleted.

use crate::setup::{Cloud, launch, name, tags};
use sigv4_ec2::{
    Architecture, ErrorCode, Filter, InstanceState, Market, Peer, PublicKey, RootDisk, Rule,
    RunInstances, UBUNTU_OWNER,
};

const ED25519: &str = include_str!("ed25519.pub");
const RSA: &str = include_str!("rsa.pub");

#[test]
fn a_machine_has_the_requested_settings() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("whole");
    let vpc = client
        .describe_vpcs(&[Filter::new("is-default", ["true"])])
        .expect("this user has the permission")
        .remove(0);
    let subnet = client
        .describe_subnets(&[Filter::new("vpc-id", [&*vpc.id])])
        .expect("this user has the permission")
        .remove(0);
    assert!(
        subnet.free > 0
            && subnet.zone.starts_with(cloud.variable("AWS_REGION"))
            && subnet.vpc == vpc.id,
        "{subnet:?}"
    );
    let group = client
        .create_security_group(&mark, "of a test", Some(&vpc.id), &tags(&[]))
        .expect("the name is free");
    client
        .import_key_pair(&mark, &PublicKey::parse(ED25519).expect("a valid key"), &tags(&[]))
        .expect("the name is free");
    let launch = RunInstances {
        key_name: Some(mark.clone()),
        security_groups: vec![group.clone()],
        subnet: Some(subnet.id.clone()),
        user_data: "#cloud-config\n# ü & =\n".into(),
        tags: tags(&[("mark", &mark), ("Name", "n=1 & <ü>")]),
        root_disk: Some(RootDisk {
            device: "/dev/sda1".to_owned(),
            size_gib: Some(9),
            kind: "gp3".to_owned(),
        }),
        ..launch(&mark)
    };
    let id = client.run_instances(&launch).expect("this user has the permission").remove(0).id;
    let seen = client
        .describe_instances(std::slice::from_ref(&id), &[])
        .expect("this user has the permission")
        .remove(0);
    assert_eq!(
        (seen.state.clone(), seen.instance_type.as_str()),
        (InstanceState::Running, "t4g.micro")
    );
    assert_eq!(
        (seen.key_name.as_deref(), seen.security_groups.as_slice()),
        (Some(mark.as_str()), [group.clone()].as_slice())
    );
    assert_eq!(
        (seen.subnet.as_deref(), seen.vpc.as_deref(), seen.zone.as_deref()),
        (Some(&*subnet.id), Some(&*vpc.id), Some(&*subnet.zone))
    );
    assert_eq!((&seen.tags, seen.client_token.as_deref()), (&launch.tags, Some(mark.as_str())));
    assert!(
        seen.needs_metadata_token && seen.metadata_hops == Some(1) && !seen.is_spot,
        "{seen:?}"
    );
    assert_eq!(seen.architecture.as_deref(), Some("arm64"));
    assert!(seen.private_address.is_some() && seen.launched.is_some());
    let disks = "import boto3,os,sys\ne=boto3.client('ec2')\nv=e.describe_volumes(Filters=[{'Name'\
                 :'attachment.instance-id','Values':[sys.argv[1]]}])['Volumes'][0]\nprint(v['\
                 Encrypted'],v['Size'],v['VolumeType'],sorted((t['Key'],t['Value']) for t in \
                 v['Tags']))\n";
    let disk = cloud.python(disks, &[&id]);
    assert_eq!(disk.trim(), format!("True 9 gp3 [('Name', 'n=1 & <ü>'), ('mark', '{mark}')]"));

    let ids = [id.clone()];
    let status =
        client.describe_instance_status(&ids).expect("this user has the permission").remove(0);
    assert_eq!(
        (status.state, status.instance.as_str(), status.system.as_str()),
        (Some(InstanceState::Running), "ok", "ok")
    );
    assert!(client.console_output(&id).expect("this user has the permission").is_some());
    assert_eq!(
        client.stop_instances(&ids).expect("the instance runs")[0].previous,
        InstanceState::Running
    );
    assert_eq!(
        client.describe_instances(&ids, &[]).expect("this user has the permission")[0].state,
        InstanceState::Stopped
    );
    assert_eq!(
        client.start_instances(&ids).expect("the instance is stopped")[0].previous,
        InstanceState::Stopped
    );
    assert!(
        client.terminate_instances(&ids).expect("this test made the resource")[0].current.is_gone()
    );
    assert!(
        client.terminate_instances(&ids).expect("a repeated call succeeds")[0].previous.is_gone()
    );
    client.delete_security_group(&group).expect("no machine uses it");
    client.delete_key_pair(&mark).expect("this test made the resource");
    client.delete_key_pair(&mark).expect("a repeated call succeeds");
}

#[test]
fn a_launch_can_request_a_public_address() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("public");
    let vpc = client.describe_vpcs(&[]).expect("this user has the permission").remove(0).id;
    let subnet = client
        .describe_subnets(&[Filter::new("vpc-id", [&*vpc])])
        .expect("this user has the permission")
        .remove(0)
        .id;
    let group = client
        .create_security_group(&mark, "of a test", None, &tags(&[]))
        .expect("the name is free");
    let parts = RunInstances {
        security_groups: vec![group.clone()],
        subnet: Some(subnet.clone()),
        public_address: Some(true),
        ..launch(&mark)
    };
    let id = client.run_instances(&parts).expect("this user has the permission").remove(0).id;
    let seen = client
        .describe_instances(std::slice::from_ref(&id), &[])
        .expect("this user has the permission")
        .remove(0);
    assert_eq!((seen.subnet, seen.security_groups), (Some(subnet), vec![group]));
    assert!(seen.public_address.is_some());
    client.terminate_instances(&[id]).expect("this test made the resource");
}

#[test]
fn a_spot_launch_creates_a_spot_instance() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let spot = RunInstances {
        market: Market::Spot { price_max: Some("0.004".to_owned()) },
        ..launch(&name("spot"))
    };
    let launched = client.run_instances(&spot).expect("this user has the permission").remove(0);
    assert!(launched.is_spot, "{launched:?}");
    client.terminate_instances(&[launched.id]).expect("this test made the resource");
    let prices = client
        .spot_prices(&["t4g.micro".to_owned(), "t3.micro".to_owned()])
        .expect("this user has the permission");
    assert!(
        prices
            .iter()
            .any(|price| price.instance_type == "t4g.micro" && price.price.parse::<f64>().is_ok()),
        "{prices:?}"
    );
    let mut places: Vec<_> =
        prices.iter().map(|price| (&price.instance_type, &price.zone)).collect();
    places.dedup();
    assert_eq!(places.len(), prices.len(), "there must be one price for each type and zone");
}

#[test]
fn the_newest_ubuntu_lts_has_the_right_publisher_and_architecture() {
    let cloud = Cloud::take();
    let client = cloud.client();
    // The list also has older images, another release, a test image, and a newer image from another
    // publisher.
    for (architecture, id) in [
        (Architecture::Arm64, "ami-0a00000000000c602"),
        (Architecture::X86_64, "ami-0a00000000000c603"),
    ] {
        let image = client
            .newest_ubuntu_lts(&architecture)
            .expect("this user has the permission")
            .expect("the cloud has such an image");
        assert_eq!(
            (image.id.as_str(), image.owner.as_str(), &image.architecture),
            (id, UBUNTU_OWNER, &architecture)
        );
        assert_eq!((image.root_device.as_deref(), image.is_available), (Some("/dev/sda1"), true));
    }
    assert_eq!(
        cloud.seen("DescribeImages").len(),
        2,
        "a search among thousands of images must take one request"
    );
    let noble = "ubuntu/images/hvm-ssd*/ubuntu-noble-24.04-arm64-server-*";
    let image = client
        .newest_image(UBUNTU_OWNER, noble, &Architecture::Arm64)
        .expect("this user has the permission")
        .expect("the cloud has such an image");
    assert_eq!(
        image.id, "ami-0a00000000000a611",
        "expected the newest image, not the last one in the list"
    );
    assert_eq!(
        client
            .newest_image(UBUNTU_OWNER, "nothing*", &Architecture::Arm64)
            .expect("this user has the permission"),
        None
    );
}

#[test]
fn a_key_pairs_fingerprint_is_the_one_we_compute() {
    let cloud = Cloud::take();
    let client = cloud.client();
    for line in [ED25519, RSA] {
        let key = PublicKey::parse(line).expect("a valid key");
        let name = name("key");
        let made = client
            .import_key_pair(&name, &key, &tags(&[("mark", &name)]))
            .expect("the name is free");
        assert!(
            key.has_fingerprint(&made.fingerprint),
            "{} is not {}",
            made.fingerprint,
            key.fingerprint()
        );
        let found = client
            .describe_key_pairs(&[], &[Filter::tag("mark", &*name)])
            .expect("this user has the permission");
        assert_eq!(
            (found.len(), &found[0].name, &found[0].fingerprint),
            (1, &name, &made.fingerprint)
        );
        let twice = client.import_key_pair(&name, &key, &tags(&[])).expect_err("the name is taken");
        assert!(twice.is_duplicate() && twice.code() == Some(&ErrorCode::KeyPairDuplicate));
        client.delete_key_pair(&name).expect("this test made the resource");
    }
}

#[test]
fn a_security_group_has_the_requested_rules() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("group");
    let id = client
        .create_security_group(&mark, "of a test", None, &tags(&[("mark", &mark)]))
        .expect("the name is free");
    assert!(
        client
            .create_security_group(&mark, "again", None, &tags(&[]))
            .expect_err("the name is taken")
            .is_duplicate()
    );
    let ssh = Rule::tcp(22, Peer::Ipv4("198.51.100.7/32".to_owned()));
    let inside = Rule::tcp(5080, Peer::Group(id.clone()));
    let six = Rule::tcp(5080, Peer::Ipv6("2001:db8::/64".to_owned()));
    // Rules that users add by hand: for ping, for a UDP port, and for all protocols.
    let anybody = Peer::Ipv4("0.0.0.0/0".to_owned());
    let rule = |protocol: &str, ports, peer: &Peer| Rule {
        protocol: protocol.to_owned(),
        ports,
        peer: peer.clone(),
    };
    let ping = rule("icmp", Some((8, -1)), &anybody);
    let strange = [ping, rule("udp", Some((22, 22)), &anybody), rule("-1", None, &anybody)];
    client.authorize_ingress(&id, &strange).expect("this test made the resource");
    let seen = || {
        client
            .describe_security_groups(&[], &[Filter::tag("mark", &*mark)])
            .expect("this user has the permission")
            .remove(0)
    };
    assert!(strange.iter().all(|rule| seen().ingress.contains(rule)), "{:?}", seen().ingress);
    client.revoke_ingress(&id, &strange).expect("the rules exist");
    assert_eq!(seen().ingress, []);

    let all = [ssh.clone(), inside.clone(), six.clone()];
    client.authorize_ingress(&id, &all).expect("this test made the resource");
    client.authorize_ingress(&id, &all).expect("a repeated call succeeds");
    let group = seen();
    assert_eq!(
        (group.name.as_str(), group.ingress.len()),
        (mark.as_str(), 3),
        "{:?}",
        group.ingress
    );
    assert!(all.iter().all(|rule| group.ingress.contains(rule)), "{:?}", group.ingress);
    client.revoke_ingress(&id, std::slice::from_ref(&ssh)).expect("the resource exists");
    client.revoke_ingress(&id, &[ssh]).expect("a repeated call succeeds");
    assert_eq!(seen().ingress.len(), 2);
    client.delete_security_group(&id).expect("no machine uses it");
    assert!(
        client.delete_security_group(&id).expect_err("the group does not exist").is_not_found()
    );
}

#[test]
fn an_address_moves_from_one_machine_to_the_other() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("moves");
    let machines = client
        .run_instances(&RunInstances { count: 2, ..launch(&mark) })
        .expect("this user has the permission");
    let address =
        client.allocate_address(&tags(&[("mark", &mark)])).expect("this user has the permission");
    for machine in &machines {
        client.associate_address(&address.allocation, &machine.id).expect("the instance runs");
        let seen = client
            .describe_addresses(&[Filter::tag("mark", &*mark)])
            .expect("this user has the permission")
            .remove(0);
        assert_eq!((seen.instance.as_ref(), seen.public), (Some(&machine.id), address.public));
        let public = client
            .describe_instances(std::slice::from_ref(&machine.id), &[])
            .expect("this user has the permission")[0]
            .public_address;
        assert_eq!(public, Some(address.public));
    }
    let seen = client
        .describe_addresses(&[Filter::tag("mark", &*mark)])
        .expect("this user has the permission")
        .remove(0);
    let association = seen.association.expect("the address belongs to the second instance");
    client.disassociate_address(&association).expect("this test made the resource");
    client.disassociate_address(&association).expect("a repeated call succeeds");
    client.release_address(&address.allocation).expect("the address is free");
    client
        .terminate_instances(&machines.into_iter().map(|machine| machine.id).collect::<Vec<_>>())
        .expect("this test made the resources");
}

#[test]
fn tags_can_be_set_found_and_removed() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("tags");
    let id =
        client.run_instances(&launch(&mark)).expect("this user has the permission").remove(0).id;
    client
        .create_tags(
            std::slice::from_ref(&id),
            &tags(&[("disco:cluster-id", &mark), ("Name", "a b+c")]),
        )
        .expect("this test made the resource");
    let found = client
        .describe_tags(&[Filter::new("resource-id", [&*id])])
        .expect("this user has the permission");
    let mut found: Vec<_> =
        found.iter().map(|tag| (tag.kind.as_str(), tag.key.as_str(), tag.value.as_str())).collect();
    found.sort_unstable();
    assert_eq!(
        found,
        [
            ("instance", "Name", "a b+c"),
            ("instance", "disco:cluster-id", &mark),
            ("instance", "mark", &mark)
        ]
    );
    client
        .delete_tags(std::slice::from_ref(&id), &["Name".to_owned()])
        .expect("this test made the resource");
    assert_eq!(
        client
            .describe_instances(std::slice::from_ref(&id), &[])
            .expect("this user has the permission")[0]
            .tags
            .len(),
        2
    );
    client.terminate_instances(&[id]).expect("this test made the resource");
}

#[test]
fn a_machine_type_is_described() {
    let cloud = Cloud::take();
    let found = cloud
        .client()
        .describe_instance_types(&["t4g.micro".to_owned()])
        .expect("this user has the permission")
        .remove(0);
    assert_eq!((found.name.as_str(), found.cpus, found.memory_mib), ("t4g.micro", 2, 1024));
    assert_eq!(
        (found.architectures.as_slice(), found.has_spot),
        ([Architecture::Arm64].as_slice(), true)
    );
}

#[test]
fn a_profile_gives_a_machine_its_role_and_both_can_be_deleted() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("disco-role");
    assert_eq!(client.role(&mark).expect("this user has the permission"), None);
    let role = client.create_role(&mark, &tags(&[("mark", &mark)])).expect("the name is free");
    assert!(client.create_role(&mark, &tags(&[])).expect_err("the name is taken").is_duplicate());
    assert!(role.arn.ends_with(&format!(":role/{mark}")), "{role:?}");
    let policy = r#"{"Version":"2012-10-17","Statement":[{"Effect":"Allow","Action":"ec2:DescribeInstances","Resource":"*"}]}"#;
    client.put_role_policy(&mark, "look", policy).expect("this test made the resource");
    assert_eq!(client.role_policies(&mark).expect("this user has the permission"), ["look"]);
    client.create_instance_profile(&mark, &tags(&[])).expect("the name is free");
    client.add_role_to_instance_profile(&mark, &mark).expect("this test created both");
    let profile = client
        .instance_profile(&mark)
        .expect("this user has the permission")
        .expect("the resource exists");
    assert_eq!(profile.roles, [&*mark]);
    let with_role = RunInstances { instance_profile: Some(mark.clone()), ..launch(&mark) };
    let id = client.run_instances(&with_role).expect("this user has the permission").remove(0).id;
    let seen = client
        .describe_instances(std::slice::from_ref(&id), &[])
        .expect("this user has the permission")
        .remove(0);
    assert_eq!(seen.instance_profile.as_ref(), Some(&profile.arn));
    client.terminate_instances(&[id]).expect("this test made the resource");

    assert_eq!(
        client.delete_role(&mark).expect_err("a role with a policy cannot be deleted").code(),
        Some(&ErrorCode::DeleteConflict)
    );
    client.remove_role_from_instance_profile(&mark, &mark).expect("the resource exists");
    client.delete_instance_profile(&mark).expect("the profile has no role");
    client.delete_role_policy(&mark, "look").expect("the resource exists");
    client.delete_role(&mark).expect("the role has no policies");
    // Deleting a profile, a policy or a role twice is not an error, so that a clean-up can be
    // repeated.
    client.delete_instance_profile(&mark).expect("a repeated deletion succeeds");
    client.delete_role_policy(&mark, "look").expect("a repeated deletion succeeds");
    client.delete_role(&mark).expect("a repeated deletion succeeds");
    assert_eq!(
        (
            client.role(&mark).expect("this user has the permission"),
            client.instance_profile(&mark).expect("this user has the permission")
        ),
        (None, None)
    );
}
