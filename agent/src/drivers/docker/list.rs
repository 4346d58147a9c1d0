//! Reads Docker's answer to `GET /containers/json`. Commands, labels and mounts are skipped: they may have secrets.

use disco_model::docker::{ContainerAddress, ContainerSeen, EXPOSED_PORTS_MAX, Presence};
use proto::v1;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

pub(super) struct Container {
    pub shown: v1::DockerContainer,
    pub address: Option<ContainerAddress>,
}

/// Go writes an empty list or map as `null`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listed {
    id: String,
    names: Option<Vec<String>>,
    image: String,
    state: String,
    ports: Option<BTreeSet<Port>>,
    host_config: Option<HostConfig>,
    network_settings: Option<NetworkSettings>,
}

#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase")]
struct Port {
    private_port: u16,
    public_port: Option<u16>,
    r#type: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HostConfig {
    network_mode: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NetworkSettings {
    networks: Option<BTreeMap<String, Option<Network>>>,
}

#[derive(Deserialize)]
struct Network {
    #[serde(rename = "IPAddress")]
    v4: Option<String>,
    #[serde(rename = "GlobalIPv6Address")]
    v6: Option<String>,
}

/// The containers by their names.
pub(super) fn read(json: &[u8]) -> serde_json::Result<BTreeMap<String, Container>> {
    let all: Vec<Listed> = serde_json::from_slice(json)?;
    let container = |listed: &Listed| {
        let owner = match listed.mode().strip_prefix("container:") {
            Some(owner) => all.iter().find(|other| other.id == owner || other.name() == owner),
            None => Some(listed),
        };
        let address = owner.filter(|_| runs(&listed.state)).and_then(Listed::address);
        let port = |port: &Port| v1::ContainerPort {
            port: port.private_port.into(),
            published: port.public_port.map(u32::from),
            protocol: port.r#type.clone(),
        };
        let shown = v1::DockerContainer {
            name: listed.name().to_owned(),
            id: listed.id.clone(),
            image: listed.image.clone(),
            state: listed.state.clone(),
            ip: if let Some(ContainerAddress::Ip(ip)) = &address { ip.clone() } else { String::new() },
            ports: listed.ports.iter().flatten().map(port).collect(),
        };
        (shown.name.clone(), Container { shown, address })
    };
    Ok(all.iter().map(container).collect())
}

fn runs(state: &str) -> bool {
    ["running", "paused"].contains(&state)
}

impl Listed {
    /// `docker run --link` adds names like `/web/db`.
    fn name(&self) -> &str {
        self.names.iter().flatten().map(|name| name.trim_start_matches('/')).find(|name| !name.contains('/')).unwrap_or(&self.id)
    }

    fn mode(&self) -> &str {
        self.host_config.as_ref().and_then(|config| config.network_mode.as_deref()).unwrap_or_default()
    }

    /// The node always reaches `bridge`, but not a network of the driver `overlay` or `macvlan`.
    fn address(&self) -> Option<ContainerAddress> {
        if self.mode() == "host" {
            return Some(ContainerAddress::Node);
        }
        let networks = self.network_settings.as_ref()?.networks.as_ref()?;
        let in_order = networks.get("bridge").into_iter().chain(networks.get(self.mode())).chain(networks.values()).flatten();
        let mut addresses = in_order.flat_map(|network| [&network.v4, &network.v6]).flatten();
        addresses.find(|ip| ip.parse::<IpAddr>().is_ok()).cloned().map(ContainerAddress::Ip)
    }
}

impl Container {
    pub(super) fn seen(&self) -> ContainerSeen {
        let presence = match self.address {
            Some(_) => Presence::Running,
            None if runs(&self.shown.state) => Presence::WithoutAddress,
            None => Presence::Stopped,
        };
        let tcp = self.shown.ports.iter().filter(|port| port.protocol == "tcp");
        ContainerSeen { presence, ports: tcp.map(|port| port.port as u16).take(EXPOSED_PORTS_MAX).collect() }
    }
}
