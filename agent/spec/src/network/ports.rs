//! Reads the field `ports` of a service's spec. In `{ port: 80, public: 8080, at: "127.0.0.1" }`,
//! the program listens on port 80, and the nodes forward 127.0.0.1:8080 to it.
//!
//! In the Rust code, the parameter `at` is the JSON path for error messages, like `ports[0]`.

use serde_json::Value;
use std::collections::BTreeMap;

use crate::fields::{Fields, address, boolean, describe_value, integer, text};
use disco_model::{
    base::limits::PORTS_PER_SERVICE_MAX,
    services::service::{PortScope, PortSpec, ServiceSpec},
};

/// Reads `ports` into `spec`, and checks it against the other fields. Call this after `env` has
/// been read.
pub(crate) fn read(fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    let has_image = fields.has_image();
    spec.ports =
        fields.read("ports", |path, value| ports(path, value, has_image))?.unwrap_or_default();

    // In the host's network, Disco cannot restrict who reaches the program.
    let uses_host_network =
        !has_image || fields.get("network").is_some_and(|network| network == "host");
    if uses_host_network && spec.ports.iter().any(|port| port.at.is_some()) {
        return Err("`at` in `ports` needs a container with a network of its own: let the \
                    program listen at that address"
            .into());
    }
    // `private: false` means "do not open this port to the nodes' private network". It is stored
    // as `Closed`.
    if uses_host_network && spec.ports.iter().any(|port| port.scope == Some(PortScope::Closed)) {
        return Err("`private: false` in `ports` needs a container with a network of its own: \
                    close the port in the node's firewall"
            .into());
    }

    // The node assigns a port to a plain process, and passes it in `PORT`. A container listens on
    // the declared port, so it may set that variable itself.
    let node_sets_port_variable = !has_image && !spec.ports.is_empty();
    let sets_port_variable = spec.env.contains_key("PORT")
        || spec.env_secrets.as_ref().is_some_and(|secrets| secrets.contains_key("PORT"));
    if sets_port_variable && node_sets_port_variable {
        return Err("`env.PORT` cannot be set: the node sets it to the first of `ports`".into());
    }
    Ok(())
}

/// Reads the list `ports`, and refuses entries that conflict. `has_image` says whether the service
/// runs in a container. Only then can one port be published under several public numbers.
fn ports(at: &str, value: &Value, has_image: bool) -> Result<Vec<PortSpec>, String> {
    let Value::Array(items) = value else {
        return Err(format!("`{at}` must be a list of ports, not {}", describe_value(value)));
    };
    if items.len() > PORTS_PER_SERVICE_MAX {
        return Err(format!(
            "`{at}` has {} ports, but at most {PORTS_PER_SERVICE_MAX} are allowed",
            items.len()
        ));
    }
    let mut ports = Vec::new();
    for (index, item) in items.iter().enumerate() {
        ports.push(port(&format!("{at}[{index}]"), item)?);
    }
    check_conflicts(at, &ports, has_image)?;
    Ok(ports)
}

/// Checks each entry of `ports` against the earlier entries that have the same port, or the same
/// public port. `has_image` says whether the service runs in a container.
fn check_conflicts(at: &str, ports: &[PortSpec], has_image: bool) -> Result<(), String> {
    let mut by_port: BTreeMap<u16, Vec<&PortSpec>> = BTreeMap::new();
    let mut by_public_port: BTreeMap<u16, Vec<&PortSpec>> = BTreeMap::new();
    for entry in ports {
        let same_port = by_port.entry(entry.port).or_default();
        if !same_port.iter().all(|earlier| may_share_port(earlier, entry, has_image)) {
            return Err(format!("`{at}` has port {} twice", entry.port));
        }
        same_port.push(entry);

        let Some(public) = entry.public else { continue };
        let same_public_port = by_public_port.entry(public).or_default();
        for earlier in same_public_port.iter() {
            check_addresses(at, earlier, entry)?;
        }
        same_public_port.push(entry);
    }
    Ok(())
}

/// Whether two entries may have the same `port`. A replica maps each port number to one port of the
/// node, whatever the protocol, so a number may repeat only to publish it in another way.
fn may_share_port(first: &PortSpec, second: &PortSpec, has_image: bool) -> bool {
    let (Some(first_public), Some(second_public)) = (first.public, second.public) else {
        return false;
    };
    // Different public ports work only if the node forwards them into a container.
    first != second && (has_image || first_public == second_public)
}

/// Checks that two entries with the same public port do not conflict. A node chooses the
/// container's port by the number of the public port alone, whichever address the client has
/// called.
fn check_addresses(field_path: &str, earlier: &PortSpec, later: &PortSpec) -> Result<(), String> {
    if (earlier.public, earlier.udp) != (later.public, later.udp) {
        return Ok(());
    }
    let Some(public) = earlier.public else {
        return Ok(());
    };
    match (&earlier.at, &later.at) {
        // Neither entry names an address. An earlier release (f15b0fb3) accepted such duplicates,
        // and the scripts that it stored must still load.
        (None, None) => Ok(()),
        _ if earlier.port != later.port => Err(format!(
            "`{field_path}` maps public port {public} to both {} and {}: choose another public \
             port for one of them",
            earlier.port, later.port
        )),
        // A repeated entry is harmless.
        (Some(first), Some(second)) if first == second => Ok(()),
        // Different addresses are fine, unless a wildcard like `0.0.0.0` covers the other one.
        (Some(_), Some(_)) if !earlier.collides_with(later) => Ok(()),
        _ => Err(format!(
            "`{field_path}` opens port {public} at one address and at all addresses: leave out one \
             of the two"
        )),
    }
}

/// Reads one entry of `ports`: a number, or an object with options.
fn port(at: &str, value: &Value) -> Result<PortSpec, String> {
    let port_number = |at: &str, value: &Value| integer(at, value, 1, u16::MAX);
    if !value.is_object() {
        let port = port_number(at, value)?;
        return Ok(PortSpec { port, public: None, udp: false, at: None, scope: None });
    }

    let allowed_fields = ["port", "public", "protocol", "at", "private", "mode"];
    let fields = Fields::parse(value, &format!("{at}."), &allowed_fields)?;
    if fields.has("at") && !fields.has("public") {
        return Err(format!("`{at}.at` needs `public`, the port to open at that address"));
    }
    Ok(PortSpec {
        // `private` and `mode` restrict on which nodes and addresses the port is open.
        scope: read_scope(at, &fields)?,
        // The node's IP address at which the public port is opened.
        at: fields.read("at", listen_address)?,
        port: fields.read("port", port_number)?.ok_or_else(|| format!("`{at}.port` is missing"))?,
        public: fields.read("public", port_number)?,
        udp: fields.read_choice("protocol", &["tcp", "udp"])? == Some("udp"),
    })
}

/// Reads the two options that restrict where a port is open. Returns `None` if neither is set.
///
/// A port is normally open on the node's private address, and `private: false` turns that off.
/// `mode: "host"` opens the public port only on the nodes that run the service, as in Docker Swarm.
fn read_scope(at: &str, fields: &Fields) -> Result<Option<PortScope>, String> {
    let is_closed = fields.read("private", boolean)? == Some(false);
    let is_host_mode = fields.read_choice("mode", &["ingress", "host"])? == Some("host");
    if is_closed && fields.has("public") {
        return Err(format!(
            "`{at}` cannot have both `public` and `private: false`: to limit a public port to one \
             address, use `at`"
        ));
    }
    if is_host_mode && !fields.has("public") {
        return Err(format!("`{at}.mode` needs `public`, the port to open on the service's nodes"));
    }

    if is_closed {
        Ok(Some(PortScope::Closed))
    } else if is_host_mode {
        Ok(Some(PortScope::Host))
    } else {
        Ok(None)
    }
}

/// Reads a port's `at`: one IP address of the node, or the wildcard `0.0.0.0` or `::`.
fn listen_address(at: &str, value: &Value) -> Result<String, String> {
    let text = text(at, value)?;
    if ["0.0.0.0", "::"].contains(&text.as_str()) { Ok(text) } else { address(at, text) }
}
