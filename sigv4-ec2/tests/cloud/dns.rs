//! Tests the Route 53 operations.

use crate::setup::Cloud;
use sigv4_ec2::{Client, Environment, RecordChange, RecordSet};

fn set(name: &str, kind: &str, values: &[&str]) -> RecordSet {
    RecordSet {
        name: name.into(),
        kind: kind.into(),
        ttl: 30,
        values: values.iter().map(|value| (*value).to_owned()).collect(),
    }
}

/// Turns off moto's signature checks until this value is dropped. moto mistakes the query of a GET
/// request for the body, and so refuses valid signatures.
struct Unchecked(String);

impl Unchecked {
    fn begin(moto: &str) -> Unchecked {
        let unchecked = Unchecked(format!("{moto}/moto-api/reset-auth"));
        ureq::post(&unchecked.0).send("inf").expect("moto answers");
        unchecked
    }
}

impl Drop for Unchecked {
    fn drop(&mut self) {
        ureq::post(&self.0).send("0").expect("moto answers");
    }
}

#[test]
fn records_are_created_replaced_listed_and_deleted() {
    let cloud = Cloud::take();
    let create = "import boto3, sys; boto3.client('route53', \
                  endpoint_url=sys.argv[1]).create_hosted_zone(Name='a.org', CallerReference='1')";
    cloud.python(create, &[cloud.variable("CLOUD_MOTO")]);
    let _unchecked = Unchecked::begin(cloud.variable("CLOUD_MOTO"));
    let environment =
        Environment::from_iter([("AWS_ENDPOINT_URL_ROUTE_53", cloud.variable("CLOUD_MOTO"))]);
    let builder = Client::builder("us-east-1")
        .environment(environment)
        .credentials(cloud.running.credentials("ADMIN"));
    let client = builder.build().expect("the settings are valid");
    assert_eq!(
        client.hosted_zone("www.a.org").expect("it answers"),
        None,
        "only a zone with exactly this name counts"
    );
    let zone = client.hosted_zone("a.org").expect("it answers").expect("it was just made");

    let page = set("a.org", "A", &["192.0.2.1", "192.0.2.2"]);
    let any = set("*.a.org", "A", &["192.0.2.1"]);
    let text = set("a.org", "TXT", &["\"x\""]);
    let all = [&page, &any, &text].map(|set| RecordChange::Create(set.clone()));
    let change = client.change_record_sets(&zone, &all).expect("nothing is there yet");
    assert!(client.is_change_known(&change).expect("it answers"));
    let of = |name: &str| {
        let mut sets = client.record_sets(&zone, name).expect("it answers");
        sets.retain(|set| !["NS", "SOA"].contains(&set.kind.as_str()));
        sets.sort_by(|one, other| one.kind.cmp(&other.kind));
        sets
    };
    assert_eq!(
        (of("a.org"), of("*.a.org"), of("b.a.org")),
        (vec![page.clone(), text.clone()], vec![any.clone()], vec![])
    );

    let other = set("a.org", "A", &["192.0.2.3"]);
    client
        .change_record_sets(
            &zone,
            &[RecordChange::Upsert(other.clone()), RecordChange::Delete(text)],
        )
        .expect("both sets exist");
    assert_eq!(of("a.org"), [other]);
    let error = client
        .change_record_sets(&zone, &[RecordChange::Create(page)])
        .expect_err("the set already exists");
    assert!(error.code().is_some(), "{error}");
}
