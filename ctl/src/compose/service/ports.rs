//! The published ports of a service.

use super::Service;
use crate::compose::yaml::{Node, Place, Value};
use serde_json::{Value as Json, json};
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// One entry of `ports`.
struct Published<'a> {
    place: &'a Place,
    /// The ports inside the container.
    inside: RangeInclusive<u16>,
    /// The ports on the node. `None`: the node chooses them.
    outside: Option<RangeInclusive<u16>>,
    address: Option<String>,
    is_udp: bool,
}

pub fn read(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.get("ports") else { return Ok(()) };
    let mut ports: Vec<Json> = Vec::new();
    for item in node.items()? {
        let entry = match &item.value {
            Value::Map(_) => long(item)?,
            _ => short(&item.place, &item.string()?)?,
        };
        if service.options.contains_key("network") && entry.outside.as_ref().is_some_and(|outside| *outside != entry.inside) {
            let why = format!("`ports` of `{}` has no effect: in the node's network, its own ports are the node's", service.name);
            service.shared.notes.warn(entry.place, why);
            continue;
        }
        let address = entry.address.as_deref().map(|address| {
            address.trim_matches(['[', ']']).parse::<IpAddr>().map_err(|_| entry.place.error(format!("`{address}` is not an IP address")))
        });
        match address.transpose()? {
            Some(address) if address.is_loopback() => {
                let why = format!("port {} is not published, because only programs on the node could use it", entry.inside.start());
                service.shared.notes.warn(entry.place, why);
                continue;
            }
            Some(address) if !address.is_unspecified() => {
                let why = format!(
                    "port {} of `{}` is open at all addresses of the nodes, not only at {address}",
                    entry.inside.start(),
                    service.name
                );
                service.unprotected.push(entry.place.error(why));
            }
            _ => {}
        }
        let (inside, outside) = (entry.inside.clone(), entry.outside.clone());
        if outside.as_ref().is_some_and(|outside| outside.len() != inside.len()) {
            return Err(entry.place.error("both ranges of ports must have the same length"));
        }
        for (at, port) in inside.enumerate() {
            let public = outside.as_ref().map(|range| range.start() + at as u16);
            let port = match (public, entry.is_udp) {
                (None, false) => json!(port),
                (None, true) => json!({ "port": port, "protocol": "udp" }),
                (Some(public), false) => json!({ "port": port, "public": public }),
                (Some(public), true) => json!({ "port": port, "public": public, "protocol": "udp" }),
            };
            if !ports.contains(&port) {
                ports.push(port);
            }
        }
    }
    if !ports.is_empty() {
        service.set("ports", ports);
    }
    Ok(())
}

/// `[[ADDRESS:][PORT]:]PORT[/PROTOCOL]`, where each port can be a range.
fn short<'a>(place: &'a Place, text: &str) -> Result<Published<'a>, String> {
    let wrong = || place.error(format!("`{text}` is not a port like \"8080:80\""));
    let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (before, inside) = ports.rsplit_once(':').map_or((None, ports), |(before, inside)| (Some(before), inside));
    let (address, outside) =
        match before.map(|before| before.rsplit_once(':').map_or((None, before), |(address, port)| (Some(address), port))) {
            Some((address, port)) => (address.map(str::to_owned), Some(port).filter(|port| !port.is_empty())),
            None => (None, None),
        };
    Ok(Published {
        place,
        inside: range(inside).ok_or_else(wrong)?,
        outside: outside.map(|port| range(port).ok_or_else(wrong)).transpose()?,
        address: address.filter(|address| !address.is_empty()),
        is_udp: is_udp(place, protocol)?,
    })
}

fn long(node: &Node) -> Result<Published<'_>, String> {
    let mut port = Published { place: &node.place, inside: 0..=0, outside: None, address: None, is_udp: false };
    for (field, value) in node.fields(&["target", "published", "host_ip", "protocol", "mode", "name", "app_protocol"])? {
        let ports = || range(&value.string()?).ok_or_else(|| value.place.error("this is not a valid port"));
        match field {
            _ if value.is_null() => {}
            "target" => port.inside = ports()?,
            "published" if !value.string()?.is_empty() => port.outside = Some(ports()?),
            "host_ip" => port.address = Some(value.string()?).filter(|address| !address.is_empty()),
            "protocol" => port.is_udp = is_udp(&value.place, &value.string()?)?,
            // `mode` is for Docker Swarm; `name` and `app_protocol` are only descriptions.
            _ => {}
        }
    }
    if *port.inside.start() == 0 { Err(node.place.error("a port needs a `target`")) } else { Ok(port) }
}

fn is_udp(place: &Place, protocol: &str) -> Result<bool, String> {
    match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Ok(false),
        "udp" => Ok(true),
        other => Err(place.error(format!("the protocol `{other}` is not supported: only tcp and udp are"))),
    }
}

fn range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last): (u16, u16) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
    (first > 0 && first <= last).then_some(first..=last)
}
