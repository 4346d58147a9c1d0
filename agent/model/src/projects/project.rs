//! Projects: folders that share one cluster. Each owns what its cluster.js declares: services,
//! keys, modules, hooks.
//!
//! The first project has no name. Its services have plain names like `web`, as in earlier releases
//! that had only one project. The full name of any other project's service begins with the
//! project's name: `blog/web`. The state, events and nodes use full names.

use crate::{
    network::network_options::NetworkMode,
    services::{container::MountSource, service},
};
use alloc::{borrow::Cow, format, string::String};
use core::fmt;
use minicbor::{Decode, Encode};

/// A project's name; the first project's is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct ProjectName(#[n(0)] String);

impl ProjectName {
    pub const FIRST: ProjectName = ProjectName(String::new());

    /// `/` and the empty string mean the first project. Returns `None` if `text` is not a valid
    /// project name.
    pub fn parse(text: &str) -> Option<ProjectName> {
        match text {
            "" | "/" => Some(ProjectName::FIRST),
            name => service::is_name(name).then(|| ProjectName(name.into())),
        }
    }

    /// The project of a service (`blog/web`) or of a task (`blog/web.3`).
    pub fn of(full_name: &str) -> ProjectName {
        ProjectName(split(full_name).0.into())
    }

    pub fn owns(&self, full_name: &str) -> bool {
        split(full_name).0 == self.0
    }

    pub fn is_first(&self) -> bool {
        self.0.is_empty()
    }

    /// Empty for the first project.
    pub fn name(&self) -> &str {
        &self.0
    }

    /// Returns a hash of the name, by which a node can recognize a project that it knows already.
    pub fn fingerprint(&self) -> u64 {
        crate::base::codec::fingerprint(self.0.as_bytes())
    }

    /// The names of which this may be an environment: `my` and `my-shop` for `my-shop-staging`.
    pub fn stems(&self) -> impl Iterator<Item = &str> {
        self.0.match_indices('-').map(|(at, _)| &self.0[..at])
    }

    /// The full name of a service. `written` is the name in this project's files: `web` for a
    /// service of this project, `shop/web` for one of another project, or `/web` for one of the
    /// first project.
    pub fn full_name(&self, written: &str) -> String {
        match written.strip_prefix('/') {
            Some(of_first) => of_first.into(),
            None if self.is_first() || written.contains('/') => written.into(),
            None => format!("{}/{written}", self.0),
        }
    }

    /// The full name of a volume. That of a node's folder is its path.
    pub fn volume_name(&self, written: &str) -> String {
        if written.starts_with('/') { written.into() } else { self.full_name(written) }
    }

    /// The reverse of `volume_name`.
    pub fn short_volume_name<'a>(&self, full_name: &'a str) -> Cow<'a, str> {
        if full_name.starts_with('/') { full_name.into() } else { self.short_name(full_name) }
    }

    /// The reverse of `full_name`: the service's name as written in this project's files.
    pub fn short_name<'a>(&self, full_name: &'a str) -> Cow<'a, str> {
        match split(full_name) {
            (project, short) if project == self.0 => short.into(),
            ("", of_first) => format!("/{of_first}").into(),
            _ => full_name.into(),
        }
    }

    /// The name of an image in the cluster. `written` is the name in cluster.js: see
    /// `image::owner`.
    pub fn image_name(&self, written: &str) -> String {
        if written.starts_with("./") && !self.is_first() {
            format!("{}/{written}", self.0)
        } else {
            written.into()
        }
    }

    /// Replaces the names of services, networks, volumes and images inside a spec with their full
    /// names.
    pub fn use_full_names(&self, spec: &mut service::ServiceSpec) {
        if let Some(container) = &mut spec.container {
            container.image.name = self.image_name(&container.image.name);
            if let Some(NetworkMode::Service(owner)) = container
                .surroundings
                .as_mut()
                .and_then(|around| around.network.as_mut()?.mode.as_mut())
            {
                *owner = self.full_name(owner);
            }
        }
        spec.rename_networks(|network| self.full_name(network));
        for name in spec.avoid.iter_mut().chain(spec.restart_with.iter_mut().flatten()) {
            *name = self.full_name(name);
        }
        for service in spec.links.iter_mut().flat_map(|links| links.values_mut()) {
            *service = self.full_name(service);
        }
        let routes = spec.public.iter_mut().flat_map(|public| public.routes.iter_mut().flatten());
        for auth in routes.filter_map(|route| route.options.auth.as_mut()) {
            auth.service = self.full_name(&auth.service);
        }
        if let Some(after) = spec.after.take() {
            spec.after = Some(
                after
                    .into_iter()
                    .map(|(name, milestone)| (self.full_name(&name), milestone))
                    .collect(),
            );
        }
        for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
            match &mut mount.source {
                MountSource::Volume(name) => *name = self.full_name(name),
                MountSource::Local(files) => {
                    files.path = self.image_name(&files.path);
                    files.volume = files.volume.as_ref().map(|name| self.full_name(name));
                }
                MountSource::Node(_) | MountSource::Nfs(_) => {}
            }
        }
    }
}

/// Formats the name as users write it: `/` for the first project.
impl fmt::Display for ProjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_first() { "/" } else { &self.0 })
    }
}

fn split(full_name: &str) -> (&str, &str) {
    full_name.split_once('/').unwrap_or(("", full_name))
}
