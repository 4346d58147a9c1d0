//! Converts the Compose fields that determine a container's /etc/resolv.conf and /etc/hosts.
//!
//! Reading a Compose project has a work limit, so that a crafted file cannot exhaust time or
//! memory. Steps whose cost can grow quadratically first count their estimated cost against it.

use super::{Service, entries, is_empty};
use crate::{
    fields::Pair,
    yaml::{Entry, Node, Value},
};
use disco_model::network::table::NAME_SERVER;
use serde_json::{Map as Options, json};
use std::net::IpAddr;

/// Converts the fields for the container's host name, /etc/resolv.conf and /etc/hosts. Call this
/// after `network_mode` has been read.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    for option in ["hostname", "domainname"] {
        if let Some(node) = service.get(option) {
            service.set(option, node.string()?);
        }
    }
    for (field, option) in
        [("dns", "dns"), ("dns_search", "dns_search"), ("dns_opt", "dns_options")]
    {
        // These fields are ignored, with a warning, if `network_mode` leaves the service without a
        // network of its own.
        let texts = service.network_field(field).map_or(Ok(Vec::new()), Node::strings)?;
        let mut words = Vec::new();
        // Splitting also drops empty entries, such as a `${DNS}` whose variable is not set.
        for word in texts.iter().flat_map(|text| text.split_whitespace()) {
            if field != "dns" || is_usable_dns_server(service, word)? {
                words.push(word);
            }
        }
        if !words.is_empty() {
            service.set(option, words);
        }
    }
    service.get("extra_hosts").map_or(Ok(()), |node| hosts(service, node))
}

/// Returns whether `server`, an entry of the Compose field `dns`, should be used as one of the
/// service's DNS servers. In Disco, the node sends DNS queries on the container's behalf. If that
/// cannot work for this server, warns and returns false.
fn is_usable_dns_server(service: &Service, server: &str) -> Result<bool, String> {
    let networks =
        service.all().iter().filter_map(|other| other.value.field("networks")).flat_map(entries);
    // The checks below scan the network settings of all services.
    let networks_cost: usize =
        networks.clone().map(|network| network.value.processing_cost()).sum();
    service.count_against_work_limit(service.all().len() + networks_cost)?;

    // Disco's own name server is always asked first, so it need not be listed.
    let address = server.parse::<IpAddr>();
    if address.as_ref().is_ok_and(|address| *address == NAME_SERVER) {
        return Ok(false);
    }
    if address.is_ok_and(|address| address.is_loopback()) && !service.is_on_host() {
        warn_of_unreachable_server(
            service,
            server,
            "the node, not the container, sends the DNS queries",
        );
        return Ok(false);
    }
    if is_running_service_in_same_network(service, server) {
        return Ok(true);
    }

    // If the address belongs to any other service, that service cannot answer: it is not started,
    // or is in another network, or the address is IPv6.
    let is_address_of_service = networks
        .flat_map(|network| {
            ["ipv4_address", "ipv6_address"].map(|field| network.value.field(field))
        })
        .flatten()
        .any(|address| address.string().is_ok_and(|address| address == server));
    if is_address_of_service {
        let reason = "only the `ipv4_address` of an active service in the same network answers";
        warn_of_unreachable_server(service, server, reason);
        return Ok(false);
    }
    Ok(true)
}

fn warn_of_unreachable_server(service: &Service, server: &str, reason: &str) {
    let warning = format!(
        "`dns: {server}` of `{}` has no effect: {reason}; publish the server's port 53, and use a \
         node's address",
        service.name
    );
    service.shared.notes.warn(service.place_of("dns"), warning);
}

/// Returns whether `address` belongs to a service of the stack that `service` can reach. That is so
/// if a service that will be started has `address` as its fixed `ipv4_address`, in a network that
/// `service` also joins.
fn is_running_service_in_same_network(service: &Service, address: &str) -> bool {
    let joined: Vec<String> = match service.get("networks").filter(|node| !is_empty(node)) {
        _ if service.is_on_host() => Vec::new(),
        None => vec!["default".into()],
        Some(Node { value: Value::Map(map), .. }) => {
            map.0.iter().map(|network| network.name.clone()).collect()
        }
        Some(list) => list.strings().unwrap_or_default(),
    };

    // `active` has the services that will be started, as opposed to those of a disabled profile.
    let active = service.all().iter().filter(|other| service.shared.active.contains(&other.name));
    active.filter_map(|other| other.value.field("networks")).flat_map(entries).any(|network| {
        let fixed = network.value.field("ipv4_address").and_then(|node| node.string().ok());
        fixed.as_deref() == Some(address) && joined.contains(&network.name)
    })
}

/// Converts `extra_hosts` into the `hosts` option. Docker's `host-gateway` becomes `node`. A name
/// keeps only its first address.
fn hosts(service: &mut Service, node: &Node) -> Result<(), String> {
    let mut pairs = Vec::new();
    if let Value::Map(names) = &node.value {
        for Entry { name, value, .. } in &names.0 {
            // A name can have a list of addresses, and is copied once for each of them.
            let address_count = value.items().map_or(1, <[Node]>::len);
            service.count_against_work_limit(name.len() * address_count)?;
            pairs.extend(value.texts()?.into_iter().map(|(position, text)| Pair {
                name: name.clone(),
                place: position.clone(),
                value: Some(text.clone()),
            }));
        }
    } else {
        pairs = node.pairs(&['=', ':'])?;
    }
    let mut hosts = Options::new();
    for Pair { name, place: position, value } in pairs {
        let address =
            value.ok_or_else(|| position.error("this must be like \"name:10.0.0.9\""))?.text;
        let address = if address == "host-gateway" {
            "node"
        } else {
            address.trim().trim_matches(['[', ']'])
        };
        // Programs take the first address of a name.
        if *hosts.entry(&name).or_insert(json!(address)) != address {
            service.shared.notes.warn(
                &position,
                format!("{address} has no effect: `{name}` has an address already"),
            );
        }
    }
    service.set("hosts", hosts);
    Ok(())
}
