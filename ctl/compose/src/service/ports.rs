//! Converts the Compose field `ports`.

use super::Service;
use crate::yaml::{FilePosition, Node, Value};
use disco_model::base::limits::PORTS_PER_SERVICE_MAX;
use serde_json::{Value as Json, json};
use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
};

/// The bytes that each port counts against the work limit for reading a stack.
const PORT_BYTES: usize = 1024;

/// The values of a host port that let the node choose one.
const ANY_PORT: [&str; 2] = ["", "0"];

/// The UDP ports of SSDP, WS-Discovery and mDNS.
const MULTICAST: [u16; 3] = [1900, 3702, 5353];

/// One entry of `ports`.
struct Published<'a> {
    place: &'a FilePosition,
    /// The ports inside the container.
    inside: RangeInclusive<u16>,
    /// The ports on the node. `None`: the node chooses them.
    outside: Option<RangeInclusive<u16>>,
    address: Option<String>,
    is_udp: bool,
    is_host_mode: bool,
}

/// One port of a declaration.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Port {
    inside: u16,
    public: Option<u16>,
    is_udp: bool,
    at: Option<IpAddr>,
    is_host_mode: bool,
}

/// Converts the Compose field `ports` into the service's ports. Expands ranges and removes
/// duplicates.
///
/// The user's script, cluster.js, imports the Compose file. Options of that import can bind the
/// ports to localhost, and can reserve port 80 for Disco's reverse proxy (the ingress).
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.network_field("ports") else { return Ok(()) };
    let mut ports = Vec::new();
    let mut seen = BTreeSet::new();
    let mut has_explicit_loopback = false;
    for item in node.items()? {
        let entry = published(item)?;
        let written_address = specific_address(&entry)?;
        if !is_kept(service, &entry, written_address) {
            continue;
        }
        has_explicit_loopback |= written_address.is_some_and(|address| address.is_loopback());
        let bind_address = written_address.or_else(|| default_address(service, &entry));
        check_ranges(service, &entry)?;
        ports.extend(single_ports(&entry, bind_address).filter(|port| seen.insert(*port)));
        if bind_address.is_none() && !entry.is_udp {
            for public in single_ports(&entry, None).filter_map(|port| port.public) {
                service.open_ports.entry(public).or_insert_with(|| entry.place.to_string());
            }
        }
    }

    // If the ingress owns TCP port 80, the service does not publish that port itself.
    let is_for_ingress =
        |port: &Port| service.shared.ingress_has_port_80 && port.public == Some(80) && !port.is_udp;
    let behind_ingress = ports.iter().copied().find(is_for_ingress);
    ports.retain(|port| !is_for_ingress(port));

    // List an unpublished port only once, and not at all if it is also published.
    let mut listed: BTreeSet<u16> =
        ports.iter().filter(|port| port.public.is_some()).map(|port| port.inside).collect();
    ports.retain(|port| port.public.is_some() || listed.insert(port.inside));

    // Drop a binding to one address if the same port is also bound to all addresses.
    ports.retain(|port| port.at.is_none() || !seen.contains(&Port { at: None, ..*port }));

    // On the user's own machine, Disco may have bound ports to localhost that the file leaves open
    // to all. With Docker, containers could reach those through the host. `hairpin` allows that
    // too.
    let has_loopback =
        ports.iter().any(|port| port.at.is_some_and(|address| address.is_loopback()));
    if service.shared.is_on_machine && has_loopback && !has_explicit_loopback {
        service.set("hairpin", true);
    }

    if !ports.is_empty() {
        service.set("ports", ports.into_iter().map(option).collect::<Json>());
    }
    if let Some(port) = behind_ingress {
        leave_to_ingress(service, port, &node.place);
    }
    Ok(())
}

/// Records the places of the option `ports` in `x-disco`, which replaces the Compose field.
pub(crate) fn record_option(service: &mut Service, option: &Node) {
    service.open_ports.clear();
    for item in option.items().into_iter().flatten() {
        let text = |name: &str| item.field(name)?.string().ok();
        let is_at_all = text("at").is_none_or(|at| ["0.0.0.0", "::"].contains(&at.as_str()));
        if let Some(public) = text("public").and_then(|public| public.parse().ok())
            && is_at_all
            && text("protocol").as_deref() != Some("udp")
        {
            service.open_ports.entry(public).or_insert_with(|| item.place.to_string());
        }
    }
}

/// Parses the node's address in `entry`. Returns `None` if there is none, or it is like `0.0.0.0`.
fn specific_address(entry: &Published) -> Result<Option<IpAddr>, String> {
    let Some(text) = &entry.address else { return Ok(None) };
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => Ok(None),
        Ok(address) => Ok(Some(address)),
        Err(_) => Err(entry.place.error(format!("`{text}` is not an IP address"))),
    }
}

/// Returns the address to bind for an `entry` that names no specific one: 127.0.0.1 if the import
/// in cluster.js has `ports: "localhost"`, and otherwise `None`, which means all addresses.
fn default_address(service: &Service, entry: &Published) -> Option<IpAddr> {
    // `outside` is the published port. Without one, there is nothing to bind.
    if !service.shared.at_localhost || entry.outside.is_none() || service.is_on_host() {
        return None;
    }
    // The entry has no specific address, so any address that it has is a wildcard like `0.0.0.0`.
    // Warn that this explicit wish is overridden.
    let asks_for_all_addresses = entry.address.is_some();
    if asks_for_all_addresses {
        let port = entry.inside.start();
        let name = service.name;
        let warning = format!(
            "port {port} of `{name}` is open at localhost only, because its import has \
             `ports: \"localhost\"`, unless it was taken over from Docker"
        );
        service.shared.notes.warn(entry.place, warning);
    }
    Some(Ipv4Addr::LOCALHOST.into())
}

/// Checks that the port ranges of `entry` fit together and are not too large.
fn check_ranges(service: &Service, entry: &Published) -> Result<(), String> {
    // Ranges must have equal lengths, except for a single container port. For that, Docker picks a
    // free host port from the range, and Disco takes the first.
    let count = entry.inside.len();
    if count > 1 && entry.outside.as_ref().is_some_and(|outside| outside.len() != count) {
        return Err(entry.place.error("both ranges of ports must have the same length"));
    }
    if count > PORTS_PER_SERVICE_MAX {
        return Err(entry.place.error(format!(
            "`{}` has more than {PORTS_PER_SERVICE_MAX} ports: use `network_mode: host`",
            service.name
        )));
    }
    service.count_against_work_limit(count * PORT_BYTES)
}

/// Expands the ranges of `entry`. For example, `8000-8001:80-81` yields `8000:80` and `8001:81`.
fn single_ports(entry: &Published, bind_address: Option<IpAddr>) -> impl Iterator<Item = Port> {
    entry.inside.clone().map(move |inside| Port {
        inside,
        public: entry.outside.as_ref().map(|range| range.start() + (inside - entry.inside.start())),
        is_udp: entry.is_udp,
        at: bind_address,
        is_host_mode: entry.is_host_mode,
    })
}

/// Handles `port`, which the Compose file publishes as port 80, although Disco's ingress (its
/// reverse proxy) owns that. Lists the container's port first, as the default for routes.
fn leave_to_ingress(service: &mut Service, port: Port, position: &FilePosition) {
    if let Some(bind_address) = port.at
        && !service.shared.at_localhost
    {
        let warning = format!(
            "port 80 is not limited to {bind_address}: `port_80: \"ingress\"` in cluster.js uses that \
             port for the public domain names"
        );
        service.shared.notes.warn(position, warning);
    }
    put_first(service, port.inside);
}

/// Moves the TCP `port` to the front of the service's `ports`, because the ingress sends clients to
/// the first one. If the port is not listed, adds it, closed to other machines as it would be with
/// Docker.
pub(crate) fn put_first(service: &mut Service, port: u16) {
    let mut ports =
        service.options.get("ports").and_then(Json::as_array).cloned().unwrap_or_default();
    let is_same_tcp_port =
        |entry: &Json| *entry == port || entry["port"] == port && entry.get("protocol").is_none();
    let new_entry =
        if service.is_on_host() { json!(port) } else { json!({ "port": port, "private": false }) };
    let first =
        ports.iter().position(is_same_tcp_port).map_or(new_entry, |index| ports.remove(index));
    ports.insert(0, first);
    service.set("ports", ports);
}

/// Returns whether an `entry` of `ports` can be used, and warns if it cannot. Also warns about a
/// port for multicast discovery, which is kept but receives no multicast. `bind_address` is the
/// entry's host address, or `None` for all addresses.
fn is_kept(service: &Service, entry: &Published, bind_address: Option<IpAddr>) -> bool {
    let name = service.name;
    let port = entry.inside.start();
    let warn = |message: String| service.shared.notes.warn(entry.place, message);
    if service.is_on_host()
        && (bind_address.is_some()
            || entry.outside.as_ref().is_some_and(|outside| *outside != entry.inside))
    {
        warn(format!(
            "`ports` of `{name}` has no effect: it uses the node's network, so it listens \
             directly on the node's ports"
        ));
        return false;
    }
    if let (Some(bind_address), None) = (bind_address, &entry.outside) {
        warn(format!(
            "port {port} of `{name}` is not published: specify a host port for it at {bind_address}"
        ));
        return false;
    }
    if entry.is_udp && MULTICAST.contains(port) && !service.is_on_host() {
        warn(format!(
            "multicast does not reach port {port} of `{name}`: use `network_mode: host` if \
             devices must discover it"
        ));
    }
    true
}

/// Formats a port for the declaration: a plain number for an unpublished TCP port, or else an
/// object without the fields that have default values.
fn option(Port { inside, public, is_udp, at, is_host_mode }: Port) -> Json {
    if public.is_none() && !is_udp {
        return json!(inside);
    }
    let at = at.map(|at| at.to_string());
    let fields = [
        ("port", json!(inside)),
        ("public", json!(public)),
        ("protocol", json!(is_udp.then_some("udp"))),
        ("at", json!(at)),
    ];
    let mode = ("mode", if is_host_mode && public.is_some() { json!("host") } else { json!(null) });
    fields.into_iter().chain([mode]).filter(|(_, value)| !value.is_null()).collect()
}

/// Returns the container's TCP port if the Compose fields `expose` and `ports` together name
/// exactly one.
pub(crate) fn only(service: &Service) -> Option<u16> {
    let items = ["expose", "ports"]
        .into_iter()
        .filter_map(|field| service.get(field)?.items().ok())
        .flatten();
    let all = items.filter_map(|item| published(item).ok()).filter(|entry| !entry.is_udp);
    let ends: BTreeSet<u16> =
        all.flat_map(|entry| [*entry.inside.start(), *entry.inside.end()]).collect();
    if ends.len() == 1 { ends.first().copied() } else { None }
}

fn published(item: &Node) -> Result<Published<'_>, String> {
    if let Value::Map(_) = item.value { long(item) } else { short(&item.place, &item.string()?) }
}

/// Parses the short syntax of a port, `[[ADDRESS:][HOST_PORT]:]PORT[/PROTOCOL]`, in which each port
/// can be a range.
fn short<'a>(position: &'a FilePosition, text: &str) -> Result<Published<'a>, String> {
    let invalid = || position.error(format!("`{text}` is not a port like \"8080:80\""));
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    // Split from the right, because an IPv6 address has colons too. `127.0.0.1:8080:80` becomes the
    // host part `127.0.0.1:8080` and the container's port (`inside`) `80`.
    let (host_part, inside) = ports
        .rsplit_once(':')
        .map_or((None, ports), |(host_part, inside)| (Some(host_part), inside));
    // Split the host part, if any, into an optional address and the host's port (`outside`). A port
    // that is empty or `0` (`ANY_PORT`) becomes `None`, which lets the node choose one.
    let (address, outside) = match host_part.map(|host_part| {
        host_part
            .rsplit_once(':')
            .map_or((None, host_part), |(address, port)| (Some(address), port))
    }) {
        Some((address, port)) => {
            (address.map(str::to_owned), Some(port).filter(|port| !ANY_PORT.contains(port)))
        }
        None => (None, None),
    };
    Ok(Published {
        place: position,
        inside: range(inside).ok_or_else(invalid)?,
        outside: outside.map(|port| range(port).ok_or_else(invalid)).transpose()?,
        address: address.filter(|address| !address.is_empty()),
        is_udp: is_udp(position, protocol)?,
        is_host_mode: false,
    })
}

/// Parses the long syntax of a port: a map with `target`, and optionally `published`, `host_ip`,
/// `protocol` and `mode`.
fn long(node: &Node) -> Result<Published<'_>, String> {
    let mut port = Published {
        place: &node.place,
        // Port 0 is invalid, so the check at the end detects a missing `target`.
        inside: 0..=0,
        outside: None,
        address: None,
        is_udp: false,
        is_host_mode: false,
    };

    for (field, value) in node.fields(&[
        "target",
        "published",
        "host_ip",
        "protocol",
        "mode",
        "name",
        "app_protocol",
    ])? {
        let ports =
            || range(&value.string()?).ok_or_else(|| value.place.error("this is not a valid port"));
        match field {
            _ if value.is_null() => {}
            "target" => port.inside = ports()?,
            // With an empty value or 0, the node chooses the port.
            "published" if ANY_PORT.contains(&value.string()?.as_str()) => {}
            "published" => port.outside = Some(ports()?),
            "host_ip" => port.address = Some(value.string()?).filter(|address| !address.is_empty()),
            "protocol" => port.is_udp = is_udp(&value.place, &value.string()?)?,
            "mode" => port.is_host_mode = value.string()? == "host",
            // `name` and `app_protocol` are only descriptions.
            _ => {}
        }
    }

    if *port.inside.start() == 0 {
        Err(node.place.error("a port needs a `target`"))
    } else {
        Ok(port)
    }
}

fn is_udp(place: &FilePosition, protocol: &str) -> Result<bool, String> {
    match protocol.to_ascii_lowercase().as_str() {
        "tcp" | "" => Ok(false),
        "udp" => Ok(true),
        other => {
            Err(place
                .error(format!("the protocol `{other}` is not supported: only tcp and udp are")))
        }
    }
}

/// Parses a port like `80` or a range like `80-90`. Returns `None` if it is invalid or includes 0.
fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.trim().parse().ok()?;
    let last: u16 = last.trim().parse().ok()?;
    (first > 0 && first <= last).then_some(first..=last)
}
