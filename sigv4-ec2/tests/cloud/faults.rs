//! Tests the client against a cloud that throttles requests, loses answers, has a wrong clock, and
//! shows changes late.

use crate::setup::{Cloud, TestClock, launch, name, tags};
use sigv4_ec2::{Client, ErrorCode, Filter, Instance, InstanceState, Market, RunInstances};
use std::time::Duration;

fn marked(client: &Client, mark: &str) -> Vec<Instance> {
    client
        .describe_instances(&[], &[Filter::tag("mark", mark)])
        .expect("this user has the permission")
}

#[test]
fn a_repeated_launch_request_launches_only_once() {
    let cloud = Cloud::take();
    let client = cloud.client();
    for kind in ["lose_reply", "lose_request", "error_after", "error_before", "throttle"] {
        let mark = name("lost");
        cloud.order("DELETE", "/log", "");
        cloud.fault("RunInstances", kind, 3);
        let launched = client.run_instances(&launch(&mark)).expect("the fourth request succeeds");
        let forms: Vec<_> =
            cloud.seen("RunInstances").iter().map(|entry| entry["form"].clone()).collect();
        assert_eq!(forms.len(), 4, "{kind}");
        assert!(
            forms.windows(2).all(|pair| pair[0] == pair[1]),
            "{kind}: the repeated requests must be identical"
        );
        assert_eq!(
            marked(&client, &mark).iter().map(|instance| &instance.id).collect::<Vec<_>>(),
            [&launched[0].id],
            "{kind}"
        );
    }
}

#[test]
fn a_repeated_client_token_returns_the_same_instances_and_refuses_other_parameters() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("token");
    let first = client
        .run_instances(&RunInstances { count: 2, ..launch(&mark) })
        .expect("this user has the permission");
    let again = client
        .run_instances(&RunInstances { count: 2, ..launch(&mark) })
        .expect("the parameters are the same");
    assert_eq!(
        first.iter().map(|instance| &instance.id).collect::<Vec<_>>(),
        again.iter().map(|instance| &instance.id).collect::<Vec<_>>()
    );
    let other = client
        .run_instances(&RunInstances { count: 3, ..launch(&mark) })
        .expect_err("the count differs");
    assert_eq!(other.code(), Some(&ErrorCode::IdempotentParameterMismatch));
    assert_eq!(marked(&client, &mark).len(), 2);
}

#[test]
fn throttled_calls_are_repeated_with_growing_pauses_up_to_the_time_limit() {
    let cloud = Cloud::take();
    let clock = TestClock::at(0);
    let client = cloud.client_of("AWS", &clock);
    cloud.fault("*", "throttle", 4);
    client.describe_instances(&[], &[]).expect("the fifth request succeeds");
    // The pauses are half of 200, 400, 800 and 1600 ms, because the test's clock always returns a
    // random number in the middle of the range.
    assert_eq!(clock.slept(), Duration::from_millis(100 + 200 + 400 + 800), "{:?}", clock.slept());

    cloud.fault("*", "throttle", 1000);
    let before = clock.slept();
    let error = client.describe_instances(&[], &[]).expect_err("every request is throttled");
    assert_eq!(error.code(), Some(&ErrorCode::RequestLimitExceeded));
    assert!(clock.slept() - before <= Client::CALL_TIME_MAX, "{:?}", clock.slept());
    assert!(cloud.seen("DescribeInstances").len() > 10);
}

#[test]
fn an_allocation_is_not_repeated_after_a_lost_answer() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let tags = tags(&[("mark", &name("address"))]);
    let filters = [Filter::tag("mark", &tags["mark"])];
    cloud.fault("AllocateAddress", "throttle", 1);
    cloud.fault("AllocateAddress", "lose_reply", 1);
    let error = client.allocate_address(&tags).expect_err("the proxy drops the answer");
    assert!(error.is_ambiguous(), "{error}");
    assert_eq!(
        cloud.seen("AllocateAddress").len(),
        2,
        "expected one refused request and one whose answer was lost"
    );
    let found = client.describe_addresses(&filters).expect("this user has the permission");
    assert_eq!(found.len(), 1);
    client.release_address(&found[0].allocation).expect("the address is free");
    client.release_address(&found[0].allocation).expect("a repeated call succeeds");
    assert_eq!(client.describe_addresses(&filters).expect("this user has the permission"), []);
}

#[test]
fn missing_capacity_is_reported_at_once_without_a_launch() {
    let cloud = Cloud::take();
    let clock = TestClock::at(0);
    let client = cloud.client_of("AWS", &clock);
    let mark = name("full");
    let full = r#"{"action": "RunInstances", "kind": "refuse", "code": "InsufficientInstanceCapacity", "status": 500}"#;
    cloud.order("POST", "/faults", full);
    let spot = RunInstances { market: Market::Spot { price_max: None }, ..launch(&mark) };
    let error = client.run_instances(&spot).expect_err("there is no capacity");
    assert!(error.code().is_some_and(ErrorCode::is_capacity) && !error.is_ambiguous(), "{error}");
    assert_eq!((cloud.seen("RunInstances").len(), clock.slept()), (1, Duration::ZERO));
    assert_eq!(marked(&client, &mark), []);
}

#[test]
fn a_wrong_clock_is_corrected_with_the_time_of_the_service() {
    let cloud = Cloud::take();
    for ahead_secs in [3600, -86_400 * 400] {
        let client = cloud.client_of("AWS", &TestClock::at(ahead_secs));
        cloud.order("DELETE", "/log", "");
        client.describe_instances(&[], &[]).expect("the second request succeeds");
        assert_eq!(cloud.seen("DescribeInstances").len(), 2, "expected one refusal and one retry");
        client.describe_instances(&[], &[]).expect("the client has corrected its clock");
        assert_eq!(cloud.seen("DescribeInstances").len(), 3);
    }
    // The client also adopts the service's time if the service's clock is wrong.
    let client = cloud.client();
    cloud.order("POST", "/settings", r#"{"clock_ahead": 7200}"#);
    client.describe_instances(&[], &[]).expect("the second request succeeds");
}

#[test]
fn all_pages_are_read_and_no_instance_is_listed_twice() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("pages");
    for index in 0..20 {
        let launch = RunInstances { client_token: format!("{mark}-{index}"), ..launch(&mark) };
        client.run_instances(&launch).expect("this user has the permission");
    }
    cloud.order("POST", "/settings", r#"{"page": 2}"#);
    let mut ids: Vec<String> =
        marked(&client, &mark).into_iter().map(|instance| instance.id).collect();
    assert_eq!(cloud.seen("DescribeInstances").len(), 10);
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 20);
    let tagged = client
        .describe_tags(&[Filter::new("key", ["mark"]), Filter::new("value", [&*mark])])
        .expect("this user has the permission");
    assert!(
        ids.iter().all(|id| tagged.iter().any(|tag| tag.resource == *id)),
        "an instance is missing among the {} tagged resources",
        tagged.len()
    );
    let images = client.describe_images(&[], &[], &[]).expect("this user has the permission");
    assert_eq!(images.len(), 9, "the client must read all pages");
    cloud.order("POST", "/settings", r#"{"page": 0}"#);
    client.terminate_instances(&ids).expect("this test made the resources");
}

#[test]
fn a_delayed_listing_is_correct_in_the_end() {
    let cloud = Cloud::take();
    let client = cloud.client();
    let mark = name("lag");
    let old = client
        .run_instances(&launch(&format!("{mark}-old")))
        .expect("this user has the permission")
        .remove(0)
        .id;
    cloud.order("POST", "/settings", r#"{"lag": 5}"#);
    let id =
        client.run_instances(&launch(&mark)).expect("this user has the permission").remove(0).id;
    assert_eq!(marked(&client, &mark), [], "the listing must not show the new instance yet");
    let unknown = client
        .describe_instances(std::slice::from_ref(&id), &[])
        .expect_err("EC2 does not know the new instance yet");
    assert_eq!(unknown.code(), Some(&ErrorCode::InstanceNotFound));
    until(|| marked(&client, &mark).len() == 1);

    until(|| client.describe_instances(std::slice::from_ref(&old), &[]).is_ok());
    client.stop_instances(&[old.clone(), id.clone()]).expect("both instances run");
    let running = [Filter::tag("mark", &*mark), Filter::new("instance-state-name", ["running"])];
    assert_eq!(
        client.describe_instances(&[], &running).expect("this user has the permission").len(),
        1,
        "the listing must still show the instance as running"
    );
    until(|| {
        marked(&client, &mark)
            .first()
            .is_some_and(|instance| instance.state == InstanceState::Stopped)
    });
    assert_eq!(client.describe_instances(&[], &running).expect("this user has the permission"), []);
}

/// Waits until the condition is true. This takes real time, because the proxy measures its delay
/// with the real clock and not with the test's clock.
fn until(done: impl Fn() -> bool) {
    testkit::wait::wait_until(
        Duration::from_secs(10),
        "the listing to show the change",
        done,
        String::new,
    );
}

#[test]
fn a_connection_failure_is_reported_within_the_time_limit() {
    let cloud = Cloud::take();
    let clock = TestClock::at(0);
    // Nothing listens on port 1 of this loopback address, so each attempt is refused at once.
    let client = cloud.builder(&clock).endpoint("http://127.39.255.254:1");
    let credentials = sigv4_ec2::Credentials::new("AKIAIOSFODNN7EXAMPLE", "secret", None);
    let client = client.credentials(credentials).build().expect("the settings are valid");
    let error = client.run_instances(&launch("nobody")).expect_err("nothing listens there");
    assert!(
        !error.is_ambiguous() && error.to_string().contains("http://127.39.255.254:1/"),
        "{error}"
    );
    assert!(
        clock.slept() <= Client::CALL_TIME_MAX && clock.slept() > Duration::from_secs(10),
        "{:?}",
        clock.slept()
    );
}
