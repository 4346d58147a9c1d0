//! Reads Docker's answer to `GET /containers/json`. Commands, labels and mounts are skipped: they
//! may have secrets.

use disco_model::services::docker::{
    ContainerAddress, ContainerObservation, ContainerPresence, EXPOSED_PORTS_MAX,
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

#[derive(Clone)]
pub(crate) struct Container {
    pub name: String,
    pub id: String,
    pub image: String,
    pub state: String,
    pub ports: Vec<Port>,
    pub address: Option<ContainerAddress>,
}

/// One container in Docker's answer. Lists and maps are optional, because Docker may send an empty
/// one as `null`.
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

#[derive(Clone, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Port {
    pub private_port: u16,
    pub public_port: Option<u16>,
    pub r#type: String,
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

/// Parses Docker's answer to `GET /containers/json`, and returns the containers by name.
pub(super) fn read(json: &[u8]) -> serde_json::Result<BTreeMap<String, Container>> {
    let all: Vec<Listed> = serde_json::from_slice(json)?;
    let container = |listed: &Listed| {
        // A container that shares another one's network has that container's address.
        let network_owner = match listed.mode().strip_prefix("container:") {
            Some(network_owner) => all.iter().find(|candidate| {
                candidate.id == network_owner || candidate.name() == network_owner
            }),
            None => Some(listed),
        };
        let address =
            if runs(&listed.state) { network_owner.and_then(Listed::address) } else { None };
        let container = Container {
            name: listed.name().to_owned(),
            id: listed.id.clone(),
            image: listed.image.clone(),
            state: listed.state.clone(),
            ports: listed.ports.iter().flatten().cloned().collect(),
            address,
        };
        (container.name.clone(), container)
    };
    Ok(all.iter().map(container).collect())
}

fn runs(state: &str) -> bool {
    ["running", "paused"].contains(&state)
}

impl Listed {
    /// Returns the container's name, skipping aliases like `/web/db` that `docker run --link` adds.
    fn name(&self) -> &str {
        self.names
            .iter()
            .flatten()
            .map(|name| name.trim_start_matches('/'))
            .find(|name| !name.contains('/'))
            .unwrap_or(&self.id)
    }

    fn mode(&self) -> &str {
        self.host_config
            .as_ref()
            .and_then(|config| config.network_mode.as_deref())
            .unwrap_or_default()
    }

    /// Returns the address at which this node can reach the container, if it has one. Prefers the
    /// default `bridge` network, which the node always reaches, unlike an `overlay` or `macvlan`
    /// one.
    fn address(&self) -> Option<ContainerAddress> {
        if self.mode() == "host" {
            return Some(ContainerAddress::Node);
        }
        let networks = self.network_settings.as_ref()?.networks.as_ref()?;
        let in_order = networks
            .get("bridge")
            .into_iter()
            .chain(networks.get(self.mode()))
            .chain(networks.values())
            .flatten();
        let mut addresses = in_order.flat_map(|network| [&network.v4, &network.v6]).flatten();
        addresses.find(|ip| ip.parse::<IpAddr>().is_ok()).cloned().map(ContainerAddress::Ip)
    }
}

impl Container {
    /// Returns what the cluster needs to know about this container: whether it runs with a
    /// reachable address, and its TCP ports.
    pub(super) fn seen(&self) -> ContainerObservation {
        let presence = match self.address {
            Some(_) => ContainerPresence::Running,
            None if runs(&self.state) => ContainerPresence::WithoutAddress,
            None => ContainerPresence::Stopped,
        };
        let tcp = self.ports.iter().filter(|port| port.r#type == "tcp");
        ContainerObservation {
            presence,
            ports: tcp.map(|port| port.private_port).take(EXPOSED_PORTS_MAX).collect(),
        }
    }
}
