//! The network options of a service (`network`, `networks`, `links` and `ports`): what they mean,
//! and the errors for invalid ones. A *link* is a name under which a service reaches another.

use super::{
    link::{is_link_name, link_variable},
    network_options::{NetworkMode, NetworkOptions},
};
use crate::{
    base::{
        ipv4_address::Ipv4Address,
        limits::{LINKS_PER_SERVICE_MAX, NAME_BYTES_MAX},
        names::ProjectName,
    },
    services::service::{ServiceSpec, is_name},
};
use alloc::{format, string::String};
use core::fmt;

/// The kernel's limit for a host name.
pub const HOST_NAME_BYTES_MAX: usize = 64;
/// The maximum length of a network's name, without the project.
const NETWORK_NAME_BYTES_MAX: usize = 253;

/// Builds a container's host name from its service's full name, such as `blog-web` or
/// `blog-web-17`. `number` is appended unless it is 0. A name that is too long for DNS loses its
/// beginning.
pub fn host_name(service: &str, number: u64, spec: &ServiceSpec) -> String {
    let mut name = service.replace(['/', '_', '.'], "-");

    // Append even 0 if the service has a link of the same name, because the container's host name
    // would hide that link in /etc/hosts.
    if number != 0 || spec.has_link(&name) {
        name = format!("{name}-{number}");
    }
    name[name.len().saturating_sub(HOST_NAME_BYTES_MAX - 1)..].trim_start_matches('-').into()
}

impl ServiceSpec {
    pub fn is_from_compose(&self) -> bool {
        self.container.as_ref().is_some_and(|container| container.is_from_compose())
    }

    pub fn network_options(&self) -> Option<&NetworkOptions> {
        self.container.as_ref()?.network_options()
    }

    /// The NAME of `network: "service:NAME"`.
    pub fn network_owner(&self) -> Option<&str> {
        if let NetworkMode::Service(owner) = self.container.as_ref()?.network_mode()? {
            Some(owner)
        } else {
            None
        }
    }

    /// Whether each task has a network namespace of its own, even if that has only loopback.
    pub fn has_own_network(&self) -> bool {
        self.container.as_ref().is_some_and(|container| !container.host_network)
            && self.network_owner().is_none()
    }

    /// Whether each task gets an address.
    pub fn has_address(&self) -> bool {
        self.container
            .as_ref()
            .is_some_and(|container| !container.host_network && container.network_mode().is_none())
    }

    /// Returns the targets of the service's links.
    pub fn link_targets(&self) -> impl Iterator<Item = &str> {
        self.links.iter().flatten().map(|(_, target)| target.as_str())
    }

    fn has_link(&self, name: &str) -> bool {
        self.links.iter().any(|links| links.contains_key(name))
    }

    pub fn network_names(&self) -> impl Iterator<Item = &str> {
        self.networks.iter().flatten().map(|(network, _)| network.as_str())
    }

    /// Each network in which the service has a fixed address, with that address.
    pub fn fixed_addresses(&self) -> impl Iterator<Item = (&String, &Ipv4Address)> {
        self.container_options()
            .into_iter()
            .flat_map(|options| options.ipv4_addresses.iter().flatten())
    }

    /// Renames the service's networks, in all options that name them.
    pub fn rename_networks(&mut self, new_name: impl Fn(&str) -> String) {
        if let Some(networks) = &mut self.networks {
            *networks =
                networks.iter().map(|(old, names)| (new_name(old), names.clone())).collect();
        }
        if let Some(fixed) = self.container_options_mut().and_then(|it| it.ipv4_addresses.as_mut())
        {
            *fixed = fixed.iter().map(|(old, address)| (new_name(old), *address)).collect();
        }
    }

    /// Returns the services that must start before this service.
    pub fn start_dependencies(&self) -> impl Iterator<Item = &str> {
        self.after.iter().flatten().map(|(name, _)| name.as_str()).chain(self.network_owner())
    }

    /// Returns whether a running task of this spec may keep running under the spec `next`, given
    /// that it finds other services by DNS and so follows changes of links and networks without a
    /// restart.
    ///
    /// A link like `db` also gives the task the variables `DB_HOST` and `DB_PORT`, and a running
    /// process cannot get new variables. Services from a Compose file get no such variables.
    pub fn runs_same_process_ignoring_links(&self, next: &ServiceSpec) -> bool {
        if !self.with_links_of(next).runs_same_process(next) {
            return false;
        }
        next.is_from_compose() || !self.needs_new_link_variables(next)
    }

    /// Returns this spec with the links and networks of `next`. The caller compares the result with
    /// `next`, to find out whether running tasks must restart for any other reason.
    ///
    /// As in Docker, a link is a name, like `db`, under which the service reaches another service.
    fn with_links_of(&self, next: &ServiceSpec) -> ServiceSpec {
        let mut relinked = ServiceSpec {
            links: next.links.clone(),
            networks: next.networks.clone(),
            ..self.clone()
        };

        // If a link `db` names a port, that port is stored in `env` as `DB_PORT`. When `next` drops
        // the link, a running task can keep that variable without harm. So remove it here too, or
        // the comparison would find a difference and restart the task.
        for (name, _target) in self.links.iter().flatten() {
            if next.has_link(name) {
                continue;
            }
            let port_variable = link_variable(name, "PORT");
            if !next.env.contains_key(&port_variable) {
                relinked.env.remove(&port_variable);
            }
        }
        relinked
    }

    /// Returns whether the links of `next` set an environment variable, such as `DB_HOST` or
    /// `DB_PORT` for the link `db`, that a task of this spec may lack or have with another value.
    fn needs_new_link_variables(&self, next: &ServiceSpec) -> bool {
        next.links.iter().flatten().any(|(name, target)| {
            // A link does not set a variable that the user has declared in `env`.
            let link_sets = |suffix| !next.env.contains_key(&link_variable(name, suffix));
            match self.links.as_ref().and_then(|links| links.get(name)) {
                None => link_sets("HOST") || link_sets("PORT"),
                // The host name stays the same, but another service may have another port.
                Some(old_target) => old_target != target && link_sets("PORT"),
            }
        })
    }

    /// Validates the options `network`, `networks`, `links` and the addresses in `ports`, for the
    /// service with the full name `name`.
    ///
    /// # Errors
    /// The first option that is wrong.
    pub fn check_network(&self, name: &str) -> Result<(), ServiceNetworkError> {
        self.check_network_mode(name)?;
        self.check_joined_networks()?;

        for port in &self.ports {
            // `at` is the text of the IP address to listen on, and `address` parses that text.
            let has_invalid_address = port.at.is_some() && port.address().is_none();
            if has_invalid_address {
                return Err(ServiceNetworkError::PortAddress { port: port.port });
            }
        }
        Ok(())
    }

    /// Validates the option `network` of the service with the full name `name`.
    fn check_network_mode(&self, name: &str) -> Result<(), ServiceNetworkError> {
        let project = ProjectName::from_full_name(name);

        // `network: "service:OWNER"` shares the network of another service of the same project.
        if let Some(owner) = self.network_owner()
            && (owner == name || !project.owns(owner) || !is_name(&project.short_name(owner)))
        {
            return Err(ServiceNetworkError::Owner);
        }

        // The only modes are `"service:OWNER"` and `"none"`. Neither allows links.
        let has_mode = self.network_options().is_some_and(|options| options.mode.is_some());
        if has_mode && self.links.is_some() {
            return Err(match self.network_owner() {
                Some(owner) => {
                    ServiceNetworkError::LinksInShared { owner: project.short_name(owner).into() }
                }
                None => ServiceNetworkError::LinksWithoutNetwork,
            });
        }
        Ok(())
    }

    /// Validates the option `networks`: the networks that the service joins, and its aliases in
    /// them. Networks, and aliases in one network, have the same maximum number as links.
    fn check_joined_networks(&self) -> Result<(), ServiceNetworkError> {
        // Only a container with a network of its own has an IP address with which to join.
        if self.networks.is_some() && !self.has_address() {
            return Err(ServiceNetworkError::NoOwnNetwork);
        }
        if self.network_names().count() > LINKS_PER_SERVICE_MAX {
            return Err(ServiceNetworkError::TooManyNetworks);
        }

        for (network, aliases) in self.networks.iter().flatten() {
            let short_name = match network.split_once('/') {
                Some((project, short_name)) if is_name(project) => short_name,
                _ => network.as_str(),
            };
            let is_plain =
                short_name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
            if !is_plain || !(1..=NETWORK_NAME_BYTES_MAX).contains(&short_name.len()) {
                return Err(ServiceNetworkError::NetworkName);
            }
            if aliases.len() > LINKS_PER_SERVICE_MAX
                || !aliases.iter().all(|alias| is_link_name(alias))
            {
                return Err(ServiceNetworkError::Aliases { network: short_name.into() });
            }
        }
        Ok(())
    }
}

/// What is wrong with a service's network options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceNetworkError {
    Owner,
    LinksInShared { owner: String },
    LinksWithoutNetwork,
    NoOwnNetwork,
    TooManyNetworks,
    NetworkName,
    Aliases { network: String },
    PortAddress { port: u16 },
}

impl fmt::Display for ServiceNetworkError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // These two concern `network: "service:OWNER"`, which shares another service's network.
            Self::Owner => f.write_str("`network` must name another service of its project"),
            Self::LinksInShared { owner } => {
                write!(f, "its network is that of `{owner}`, so give the link to that service")
            }
            Self::LinksWithoutNetwork => {
                f.write_str("its `network` is \"none\", so it can have no links")
            }
            Self::NoOwnNetwork => f.write_str(
                "only a container with a network of its own can have `networks`; use `links`",
            ),
            Self::TooManyNetworks => write!(f, "at most {LINKS_PER_SERVICE_MAX} networks"),
            Self::NetworkName => write!(
                f,
                "a network's name has 1 to {NETWORK_NAME_BYTES_MAX} letters, digits, `-`, `_` and \
                 `.`"
            ),
            Self::Aliases { network } => {
                let rule =
                    format!("each of 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` and `.`");
                write!(
                    f,
                    "it may have at most {LINKS_PER_SERVICE_MAX} aliases in network `{network}`, \
                     {rule}, and not `localhost`"
                )
            }
            Self::PortAddress { port } => write!(f, "`at` of port {port} is no IP address"),
        }
    }
}

impl core::error::Error for ServiceNetworkError {}
