//! Tests that the cluster changes only its own records in Route 53. The AWS simulator moto takes
//! the place of Amazon's service.

use agent::drivers::dns::carry_out;
use disco_model::{
    network::dns::{DnsAccess, DnsCall, DnsProvider},
    projects::secret::SecretValue,
};
use sigv4_ec2::{Client, Credentials, RecordChange, RecordSet};
use std::{env, process::Command};
use testkit::cloud::Running;

/// The DNS driver reads the URL of Route 53 from this environment variable, as Amazon's own tools
/// do. So the test runs itself again in a child process in which the variable points to moto.
const ENDPOINT: &str = "AWS_ENDPOINT_URL_ROUTE_53";
const LOGIN: &str = "TEST_LOGIN";

fn start_with_moto() {
    let cloud = Running::start(&[]);
    let [id, secret] = ["ADMIN_ACCESS_KEY_ID", "ADMIN_SECRET_ACCESS_KEY"]
        .map(|name| cloud.variable(name).to_owned());
    let create = "import boto3, sys; boto3.client('route53', \
                  endpoint_url=sys.argv[1]).create_hosted_zone(Name='a.org', CallerReference='1')";
    let mut python = Command::new(cloud.variable("CLOUD_PYTHON"));
    python.args(["-c", create, cloud.variable("CLOUD_MOTO")]).envs(&cloud.variables);
    python.env("AWS_ACCESS_KEY_ID", &id).env("AWS_SECRET_ACCESS_KEY", &secret);
    assert!(python.status().expect("Python starts").success());
    // Turn off moto's signature check. Moto mistakes the query of a GET request for its body, and
    // would therefore reject valid signatures.
    ureq::post(format!("{}/moto-api/reset-auth", cloud.variable("CLOUD_MOTO")))
        .send("inf")
        .expect("moto answers");
    let mut test = Command::new(env::current_exe().expect("Linux knows the path of this program"));
    test.args([
        testkit::test_name!(records_that_somebody_else_has_set_are_never_changed),
        "--exact",
        "--nocapture",
    ])
    .env(ENDPOINT, cloud.variable("CLOUD_MOTO"))
    .env(LOGIN, format!("{id}:{secret}"));
    assert!(test.status().expect("the test starts").success());
}

#[test]
fn records_that_somebody_else_has_set_are_never_changed() {
    let Ok(login) = env::var(LOGIN) else { return start_with_moto() };
    let set = |name: &str, addresses: &[&str]| {
        let login = Some(SecretValue::new(login.clone().into_bytes()));
        let access = DnsAccess {
            provider: DnsProvider::Route53,
            login,
            cluster: disco_model::base::ids::ClusterId(1),
        };
        let addresses =
            addresses.iter().map(|address| address.parse().expect("an address")).collect();
        carry_out(&DnsCall { access, name: name.into(), addresses }, &|_| {
            Err("no script has a part in this".into())
        })
        .map_err(String::from)
    };
    let (id, secret) = login.split_once(':').expect("the login has two parts");
    let client = Client::builder("us-east-1")
        .credentials(Credentials::new(id, secret, None))
        .build()
        .expect("the settings are valid");
    let zone = client.hosted_zone("a.org").expect("moto answers").expect("the zone exists");
    let values = |name: &str| -> Vec<String> {
        client
            .record_sets(&zone, name)
            .expect("moto answers")
            .into_iter()
            .flat_map(|set| set.values)
            .collect()
    };
    let by_hand = |name: &str| {
        let set = RecordSet {
            name: name.into(),
            kind: "A".into(),
            ttl: 300,
            values: vec!["198.51.100.1".into()],
        };
        client.change_record_sets(&zone, &[RecordChange::Upsert(set)]).expect("moto takes it");
    };

    for addresses in [
        &["192.0.2.1", "192.0.2.2"][..],
        &["192.0.2.3"],
        &["192.0.2.3", "2001:db8::1"],
        &["2001:db8::1"],
    ] {
        for name in ["www.a.org", "*.a.org"] {
            assert_eq!(
                (set(name, addresses), values(name)),
                (Ok(()), addresses.iter().map(|address| (*address).to_owned()).collect())
            );
        }
    }
    assert_eq!(
        (set("*.a.org", &[]), values("*.a.org"), values("_disco-any.a.org")),
        (Ok(()), vec![], vec![])
    );

    // Simulate an administrator who sets two records by hand. The cluster had set `www.a.org`
    // before, and has never set `old.a.org`. From now on, the cluster must change neither record.
    assert_eq!(set("www.a.org", &["192.0.2.1"]), Ok(()));
    for name in ["www.a.org", "old.a.org"] {
        by_hand(name);
        assert!(set(name, &["192.0.2.9"]).is_err_and(|why| why.contains("has not made")));
        assert_eq!(
            (set(name, &[]), values(name)),
            (Ok(()), vec!["198.51.100.1".to_owned()]),
            "{name}"
        );
        assert!(values(&format!("_disco.{name}")).is_empty());
    }
    assert!(
        set("b.example", &["192.0.2.1"]).is_err() && set("b.example", &[]).is_ok(),
        "without a zone, only a removal may succeed"
    );
}
