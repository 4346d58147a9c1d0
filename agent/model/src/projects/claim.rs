//! A *claim* is a cluster-wide resource that a service uses, like the host name `example.org` or
//! the bind mount `/srv/data`. Such names have no project prefix. So if staging and production are
//! deployed from the same file, both would use the same resource.

use super::project::ProjectName;
use crate::services::{container::MountSource, service::ServiceSpec};
use alloc::{collections::BTreeSet, string::String};
use core::fmt;
use minicbor::{Decode, Encode};

/// Paths that are never claimed. They hold no data of an app, and many files mount them without
/// `:ro`.
const SYSTEM_PATHS: [&str; 9] = [
    "/dev",
    "/etc/localtime",
    "/etc/ssl",
    "/etc/timezone",
    "/lib/modules",
    "/proc",
    "/run",
    "/sys",
    "/var/run",
];

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Claim {
    /// The full name of a volume of another project.
    #[n(0)]
    Volume(#[n(0)] String),
    /// A bind mount, or an NFS share as `HOST:/PATH`.
    #[n(1)]
    Path {
        #[n(0)]
        path: String,
        #[n(1)]
        is_written: bool,
    },
    /// The host of a public name.
    #[n(2)]
    Host(#[n(0)] String),
}

impl Claim {
    /// Returns what a service of `project` uses that another project could use too: its public host
    /// names, bind mounts and NFS shares, and volumes of other projects. Comparing these claims
    /// shows when, for example, staging would write to production's data.
    pub fn all_for_service(project: &ProjectName, spec: &ServiceSpec) -> BTreeSet<Claim> {
        let mut claims: BTreeSet<_> =
            spec.public_hosts().map(|host| Claim::Host(host.into())).collect();
        for mount in spec.container.iter().flat_map(|container| &container.mounts) {
            let path = match &mount.source {
                MountSource::Node(path) => path,
                MountSource::Nfs(share) => &share.source,
                MountSource::Volume(name) if !project.owns(name) => {
                    claims.insert(Claim::Volume(name.clone()));
                    continue;
                }
                MountSource::Volume(_) | MountSource::Local(_) => continue,
            };

            // Many services mount `/` or system paths like `/proc`, which hold no data of an app.
            if path != "/" && !SYSTEM_PATHS.iter().any(|system| is_within(path, system)) {
                claims.insert(Claim::Path { path: path.clone(), is_written: !mount.read_only });
            }
        }
        claims
    }

    pub fn name(&self) -> &str {
        let (Claim::Volume(name) | Claim::Path { path: name, .. } | Claim::Host(name)) = self;
        name
    }

    /// Whether two projects with these claims would share data or clients.
    pub fn overlaps(&self, other: &Claim) -> bool {
        match (self, other) {
            (
                Claim::Path { path: a, is_written },
                Claim::Path { path: b, is_written: is_other_written },
            ) => (*is_written || *is_other_written) && (is_within(a, b) || is_within(b, a)),
            _ => self == other,
        }
    }

    /// Whether this claim includes `new`, so that a project which has this claim gains nothing by
    /// `new`.
    pub fn covers(&self, new: &Claim) -> bool {
        match (self, new) {
            (
                Claim::Path { path, is_written },
                Claim::Path { path: new_path, is_written: is_new_written },
            ) => (*is_written || !is_new_written) && is_within(new_path, path),
            _ => self == new,
        }
    }

    /// Whether `typed`, a name that a user has given to `--share`, refers to this claim. A volume
    /// may be named without its project.
    pub fn is_called(&self, typed: &str) -> bool {
        match self {
            Claim::Volume(name) => {
                name == typed || !typed.contains('/') && have_same_short_name(name, typed)
            }
            Claim::Path { path, .. } => parts(path).eq(parts(typed)),
            Claim::Host(host) => host.eq_ignore_ascii_case(typed),
        }
    }
}

impl fmt::Display for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Claim::Volume(name) => write!(f, "the volume {name}"),
            Claim::Path { path, .. } => write!(f, "the path {path}"),
            Claim::Host(host) => write!(f, "the public name {host}"),
        }
    }
}

/// Whether two volumes have the same name within their projects. `-` and `_` count as equal,
/// because Docker calls `blog-data` `blog_data`.
pub fn have_same_short_name(one: &str, other: &str) -> bool {
    let key = |name: &str| ProjectName::from_full_name(name).short_name(name).replace('_', "-");
    key(one) == key(other)
}

fn parts(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|part| !["", "."].contains(part))
}

fn is_within(path: &str, folder: &str) -> bool {
    let mut path_parts = parts(path);
    parts(folder).all(|part| path_parts.next() == Some(part))
}
