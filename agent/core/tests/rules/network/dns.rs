//! Tests how the leader sets the DNS records of public names. The tests act as the DNS provider.

use crate::support::single_node::{World, spec};
use disco_model::{
    cluster::settings::SettingsChange,
    command::Command,
    io::Input,
    network::{
        dns::{DnsCall, DnsProvider},
        public::{PublicName, PublicSpec},
    },
    query::{Principal, Query, WriteOp},
    services::service::ServiceSpec,
};
use std::net::{IpAddr, Ipv4Addr};

const HERE: &[IpAddr] = &[IpAddr::V4(Ipv4Addr::LOCALHOST)];

fn public(names: &[&str]) -> ServiceSpec {
    let names = names.iter().map(|name| PublicName::parse(name).expect("a public name")).collect();
    ServiceSpec {
        public: Some(Box::new(PublicSpec { names, ..PublicSpec::default() })),
        ..spec("a", 1)
    }
}

impl World {
    fn choose_dns(&mut self, provider: DnsProvider) {
        let change = SettingsChange { dns: Some(provider), ..SettingsChange::default() };
        self.ask(Principal::Admin, WriteOp::Command(Command::Configure(change)));
        self.advance(1_000);
    }

    /// Answers the leader's pending call, and returns the name and the addresses in that call.
    fn dns_answers(&mut self, outcome: Result<(), &str>) -> (String, Vec<IpAddr>) {
        let (id, DnsCall { name, addresses, .. }) =
            self.dns_call.take().expect("the leader sets records");
        let outcome = outcome.map_err(str::to_owned);
        self.input(Input::DnsSet { id, name: name.clone(), addresses: addresses.clone(), outcome });
        self.advance(1_000);
        (name, addresses)
    }

    fn dns_problems(&mut self) -> Vec<String> {
        self.status(Query::Status)
            .problem_texts()
            .into_iter()
            .filter(|problem| problem.contains("DNS"))
            .collect()
    }
}

#[test]
fn public_names_get_the_addresses_of_the_nodes_and_lose_them_with_their_service() {
    let mut world = World::new();
    world.set("web", public(&["a.org", "b.org"]));
    world.advance(1_000);
    assert!(world.dns_call.is_none(), "by default, the user sets the records by hand");
    world.choose_dns(DnsProvider::Route53);
    let set = [world.dns_answers(Ok(())), world.dns_answers(Ok(()))];
    assert_eq!(set, ["a.org", "b.org"].map(|name| (name.to_owned(), HERE.to_vec())));
    assert!(world.dns_call.is_none(), "no DNS call may follow while nothing changes");

    world.set("web", public(&["a.org"]));
    world.advance(1_000);
    assert_eq!(world.dns_answers(Ok(())), ("b.org".to_owned(), Vec::new()));
    assert!(world.dns_call.is_none(), "the records must be removed only once");

    // A new leader sets the records again, because it cannot know whether the previous leader
    // finished setting them.
    let mut world = world.restart();
    world.advance(5_000);
    assert_eq!(world.dns_answers(Ok(())), ("a.org".to_owned(), HERE.to_vec()));
    assert!(world.dns_call.is_none());
    world.choose_dns(DnsProvider::Script);
    assert_eq!(
        world.dns_answers(Ok(())).0,
        "a.org",
        "the records must be set again with the new provider"
    );
    world.choose_dns(DnsProvider::People);
    world.set("web", spec("a", 1));
    world.advance(1_000);
    assert!(world.dns_call.is_none(), "the user manages the records by hand again");
}

#[test]
fn records_are_set_again_after_an_hour_because_somebody_may_have_changed_them() {
    let mut world = World::new();
    world.set("web", public(&["a.org"]));
    world.choose_dns(DnsProvider::Route53);
    let first = world.dns_answers(Ok(()));
    for is_due in [false, true] {
        // The call to the certificate authority gets no answer, and will be repeated.
        world.certificate_call = None;
        world.now.mono += 1_800_000;
        world.now.wall += 1_800_000;
        world.advance(2_000);
        assert_eq!(world.dns_call.is_some(), is_due);
    }
    assert_eq!(world.dns_answers(Ok(())), first);
}

#[test]
fn a_name_that_fails_is_reported_waits_longer_each_time_and_does_not_stop_the_others() {
    let mut world = World::new();
    world.set("web", public(&["a.org", "b.org"]));
    world.choose_dns(DnsProvider::Route53);
    assert_eq!(world.dns_answers(Err("no zone")).0, "a.org");
    assert_eq!(world.dns_answers(Ok(())).0, "b.org");
    assert_eq!(world.dns_problems(), ["cannot set the DNS records of a.org: no zone"]);
    for wait_ms in [2_000, 4_000, 8_000] {
        world.advance(wait_ms);
        assert_eq!(world.dns_answers(Err("no zone")).0, "a.org");
        assert!(world.dns_call.is_none(), "the retry must wait");
    }
    world.advance(120_000);
    world.dns_answers(Ok(()));
    assert!(world.dns_problems().is_empty());
}

#[test]
fn a_name_with_an_asterisk_needs_the_option_for_its_certificate() {
    let mut world = World::new();
    world.set("web", public(&["*.a.org"]));
    world.advance(1_000);
    assert!(world.dns_problems()[0].contains("set the option `dns`"));
    world.choose_dns(DnsProvider::Route53);
    world.dns_answers(Ok(()));
    assert!(world.dns_problems().is_empty());
}
