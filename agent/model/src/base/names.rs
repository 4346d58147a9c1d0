//! The names of projects, and the full names of the services, volumes and images in a project.
//!
//! The first project has no name. Its services have plain names like `web`, as in earlier releases
//! that had only one project. The full name of any other project's service begins with the
//! project's name: `blog/web`. The state, events and nodes use full names.

use super::limits::NAME_BYTES_MAX;
use alloc::{borrow::Cow, format, string::String};
use core::fmt;
use minicbor::{Decode, Encode};

/// Whether a service may have this name: names are used in paths, links and DNS labels.
pub fn is_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    !name.is_empty() && name.len() <= NAME_BYTES_MAX && name.chars().all(plain)
}

/// A project's name; the first project's is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
#[cbor(transparent)]
pub struct ProjectName(#[n(0)] String);

impl ProjectName {
    pub const FIRST: ProjectName = ProjectName(String::new());

    /// Reads a project's name. `/` and the empty string mean the first project. Returns `None` if
    /// `text` is not a valid project name.
    pub fn parse(text: &str) -> Option<ProjectName> {
        match text {
            "" | "/" => Some(ProjectName::FIRST),
            name => is_name(name).then(|| ProjectName(name.into())),
        }
    }

    /// The project of a service (`blog/web`) or of a task (`blog/web.3`).
    pub fn from_full_name(full_name: &str) -> ProjectName {
        ProjectName(split(full_name).0.into())
    }

    /// Whether the service, volume or network with this full name belongs to this project.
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

    /// Returns a hash of the name. Nodes get the hashes of all projects, so that they can delete
    /// the build caches of removed projects.
    pub fn fingerprint(&self) -> u64 {
        crate::base::codec::fingerprint(self.0.as_bytes())
    }

    /// Returns the names of the projects of which this project may be an environment: `my` and
    /// `my-shop` for `my-shop-staging`.
    pub fn possible_parents(&self) -> impl Iterator<Item = &str> {
        self.0.match_indices('-').map(|(at, _)| &self.0[..at])
    }

    /// Returns the full name of a service. `written` is the name in this project's files: `web` for
    /// a service of this project, `shop/web` for a service of another project, or `/web` for a
    /// service of the first project.
    pub fn full_name(&self, written: &str) -> String {
        match written.strip_prefix('/') {
            Some(of_first) => of_first.into(),
            None if self.is_first() || written.contains('/') => written.into(),
            None => format!("{}/{written}", self.0),
        }
    }

    /// Returns the full name of a volume. The full name of a bind mount is its path.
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

    /// Returns the name under which the cluster stores the image that cluster.js calls `written`.
    /// An image from the project's folder gets the project's name as a prefix, like
    /// `blog/./app.tar`, except in the first project. Other names stay unchanged.
    pub fn image_name(&self, written: &str) -> String {
        if written.starts_with("./") && !self.is_first() {
            format!("{}/{written}", self.0)
        } else {
            written.into()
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
