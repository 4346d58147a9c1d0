//! Previews: temporary deployments of a git repository's branches, each as a project of its own.
//!
//! A project's script, cluster.js, yields a *declaration*: the specs of its services and volumes.
//! A branch has the same script as production. So the cluster rewrites the branch's declaration,
//! so that the preview takes nothing from production and costs next to nothing while nobody visits
//! it. For that, its services *sleep*: they stop when idle, and start again on a request.

use super::{
    deploy::{DeploySource, PREVIEW_PREFIX, PreviewSite, service_of},
    project::ProjectName,
    script::Declaration,
    site::{SITE_SERVICE, main_host, routes_without_redirects, unprefixed_service_name},
};
use crate::{
    base::{codec::fingerprint, limits::NAME_BYTES_MAX, per_node},
    network::public::{PublicName, PublicRoute, PublicSpec},
    services::{
        health::WaitCondition,
        service::{PortSpec, Replicas, ServiceSpec},
    },
    volumes::backup_options::{BackupOptions, VolumeBackupOptions},
};
use alloc::{
    boxed::Box,
    collections::{BTreeMap, BTreeSet},
    format,
    string::String,
    vec,
    vec::Vec,
};

/// How many branches may match `previews.branches`. The state stores all of them.
pub const BRANCHES_MAX: usize = 1000;
/// Git stores a branch's name as the name of a file.
const BRANCH_BYTES_MAX: usize = 255;
/// The maximum length of the name of a project with previews. It leaves space in a service's name
/// for `deploy-`, and for a label with its hash.
pub const PROJECT_BYTES_MAX: usize = 40;
const LABEL_BYTES_MAX: usize = 40;
/// RFC 1035, 2.3.4.
const DNS_LABEL_BYTES_MAX: usize = 63;

/// Whether the cluster can store a branch of this name.
pub fn is_branch(name: &str) -> bool {
    name.len() <= BRANCH_BYTES_MAX && !name.contains(char::is_control)
}

/// Returns whether the whole `name` matches `pattern`, in which `*` stands for any characters,
/// including `/`.
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, after_prefix)) = pattern.split_once('*') else { return pattern == name };
    let (middle, suffix) = after_prefix.rsplit_once('*').unwrap_or(("", after_prefix));

    // The name must begin and end like the pattern. What remains must contain the texts between the
    // stars, in order.
    let inner = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    let mut parts = middle.split('*');
    inner
        .and_then(|inner| parts.try_fold(inner, |rest, part| Some(rest.split_once(part)?.1)))
        .is_some()
}

/// Returns two candidates for the DNS label that stands for `branch` in the names of its preview.
/// The first is the branch's name in a form that DNS allows. The second adds a hash of the project
/// and the branch, in case the first is taken.
pub fn labels(project: &ProjectName, branch: &str) -> [String; 2] {
    // The label becomes part of a service's name, so it must fit into the rest of that name.
    let max_bytes =
        NAME_BYTES_MAX.saturating_sub(service_of(project).len() + 1).min(LABEL_BYTES_MAX);
    [dns_label(branch, max_bytes), with_hash(branch, &format!("{project} {branch}"), max_bytes)]
}

/// Reduces `text` to lower-case ASCII letters and digits, with one `-` between words.
fn slug(text: &str) -> String {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.collect::<Vec<_>>().join("-").to_ascii_lowercase()
}

/// Converts `text` to a DNS label of at most `max_bytes`. A label that would be empty or too long
/// gets a hash instead of its end.
fn dns_label(text: &str, max_bytes: usize) -> String {
    let slug = slug(text);
    if (1..=max_bytes).contains(&slug.len()) { slug } else { with_hash(text, text, max_bytes) }
}

/// Converts `text` to a DNS label that ends with a six-digit hash of `hashed`, and shortens the
/// text so that the label fits into `max_bytes`.
fn with_hash(text: &str, hashed: &str, max_bytes: usize) -> String {
    let start = format!("{:.*}", max_bytes.saturating_sub(7), slug(text));
    slug(&format!("{start}-{:06x}", fingerprint(hashed.as_bytes()) % 0xff_fffd))
}

impl ServiceSpec {
    /// Compares two specs of a deployer: the service that `cluster.deploy` creates to watch a git
    /// repository and deploy its commits. Returns whether both would deploy production with the
    /// same options, variables and secrets. If not, a commit that has failed is worth another try.
    ///
    /// Settings that only affect the previews of branches are ignored.
    pub fn deploys_alike(&self, other: &ServiceSpec) -> bool {
        let production_settings = |spec: &ServiceSpec| {
            let without_previews = |variables: &BTreeMap<String, String>| {
                let mut without_previews = variables.clone();
                without_previews.retain(|name, _| !name.starts_with(PREVIEW_PREFIX));
                without_previews
            };
            let source =
                spec.deploy.clone().map(|options| DeploySource { previews: None, ..*options });
            (
                source,
                without_previews(&spec.env),
                spec.env_secrets.as_ref().map(without_previews).unwrap_or_default(),
            )
        };
        production_settings(self) == production_settings(other)
    }
}

impl PreviewSite {
    /// Returns the preview's host name for `service`: `fix-web.example.org` for the branch label
    /// `fix`, the service `web` and the pattern `*.example.org`.
    pub fn host_of(&self, service: &str) -> String {
        let label = format!("{}-{service}", self.label);
        self.public.replacen('*', &dns_label(&label, DNS_LABEL_BYTES_MAX), 1)
    }

    /// Rewrites the services of a branch so that they can run as a preview beside production. The
    /// branch has the same cluster.js as production, so without this it would take production's
    /// host names and ports, run its scheduled jobs, and cost as much. All names in `declaration`
    /// must already have the project's prefix, like `blog/web`.
    ///
    /// `knows_address` is true if the project's files use `DEPLOY_URL` or `DEPLOY_DOMAIN`. These
    /// variables announce the preview's host name for a service called `web` (`SITE_SERVICE`). The
    /// project's main public host must then map to exactly that name.
    pub fn confine(&self, declaration: &mut Declaration, knows_address: bool) {
        let services = &mut declaration.services;
        services.retain(|_, spec| spec.schedule.is_none());

        // If nothing is public, serve the published ports under the preview's names.
        if services.values().all(|spec| spec.public.is_none()) {
            // Leave out services that others call. Such a service may be a database, whose port
            // only a firewall keeps private.
            let dependencies = services
                .values()
                .flat_map(|spec| spec.start_dependencies().chain(spec.link_targets()));
            let dependencies: BTreeSet<String> = dependencies.map(String::from).collect();
            let frontends = services.iter_mut().filter(|(name, _)| !dependencies.contains(*name));
            frontends.for_each(|(_, spec)| publish_port(spec));
        }

        // Map production's hosts to the preview's hosts.
        let mut hosts = self.hosts(services);
        if knows_address {
            let announced_host = self.host_of(SITE_SERVICE);
            hosts.extend(
                main_host(services, &announced_host)
                    .map(|production_host| (production_host, announced_host)),
            );
        }

        // Give each service at most one replica and no public port, and let it sleep if it can.
        // A job that another service waits for must stay awake, as must a service whose network
        // another one shares.
        let stay_awake: BTreeSet<String> = services.values().flat_map(kept_awake_by).collect();
        for (name, spec) in services.iter_mut() {
            spec.public = spec.public.take().and_then(|public| self.renamed(&public, &hosts));
            // Clear the port that the nodes open, its IP address, and the limits on who reaches it.
            for port in &mut spec.ports {
                (port.public, port.at, port.scope) = (None, None, None);
            }
            if spec.replicas != Replicas::Count(0) {
                spec.replicas = Replicas::Count(1);
            }
            // Drop production's destination for logs, and its explicit reservation of CPU and
            // memory.
            (spec.logs, spec.reserve) = (None, None);
            // A lease stops a container that has lost contact with the leader, so that its volume
            // can fail over. A preview's volumes do not fail over.
            if let Some(container) = &mut spec.container {
                container.lease_ms = None;
            }
            spec.sleep_ms.get_or_insert(self.sleep_ms);
            if spec.check_sleep().is_err() || stay_awake.contains(name) {
                spec.sleep_ms = None;
            }
        }

        // Turn off all backups.
        let without_backups = |volume: &str| {
            let defaults = VolumeBackupOptions::default_for(volume).clone();
            (
                per_node::declared_name(volume).into(),
                VolumeBackupOptions { every_ms: None, ..defaults },
            )
        };
        let volumes: BTreeMap<_, _> =
            services.values().flat_map(ServiceSpec::stateful_mounts).map(without_backups).collect();
        declaration.backups = (!volumes.is_empty())
            .then(|| Box::new(BackupOptions { volumes, ..BackupOptions::default() }));
    }

    /// Maps each of production's hosts to a host of the preview. Services that share a host still
    /// share it, and the host is named after the service that serves its root path.
    fn hosts(&self, services: &BTreeMap<String, ServiceSpec>) -> BTreeMap<String, String> {
        let mut names = Vec::new();
        for (service, spec) in services {
            let routes = spec.public.iter().flat_map(|public| routes_without_redirects(public));
            names.extend(routes.flat_map(|route| route.names).map(|name| (name, service)));
        }

        // The first service that has a host gives it its name, so put the root paths first.
        names.sort_by_key(|(name, _)| name.path != "/");
        let mut hosts = BTreeMap::new();
        let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
        for (name, service) in names {
            hosts.entry(name.host).or_insert_with(|| {
                // A service with several hosts gets `web`, `web-2` and so on.
                let count = *counts.entry(service).and_modify(|count| *count += 1).or_insert(1);
                let suffix = if count > 1 { format!("-{count}") } else { String::new() };
                self.host_of(&(unprefixed_service_name(service) + &suffix))
            });
        }
        hosts
    }

    /// Returns a service's `public` option for the preview, with each host replaced according to
    /// `hosts`. Redirects are dropped, and so are the routes' passwords if the preview has a
    /// password of its own. Returns `None` if no route is left.
    fn renamed(
        &self,
        public: &PublicSpec,
        hosts: &BTreeMap<String, String>,
    ) -> Option<Box<PublicSpec>> {
        let mut routes = routes_without_redirects(public);
        for route in &mut routes {
            route.names.iter_mut().for_each(|name| name.host = hosts[&name.host].clone());
            route.password.take_if(|_| self.has_password);
        }
        (!routes.is_empty()).then(|| Box::new(PublicSpec::from_routes(routes)))
    }
}

/// Gives the service a route to its first published TCP port. A project without public names is
/// reached at its ports, but a preview gets no public ports.
fn publish_port(spec: &mut ServiceSpec) {
    let is_open = |port: &&PortSpec| {
        port.public.is_some() && !port.udp && port.at.is_none() && port.scope.is_none()
    };
    spec.public = spec.ports.iter().find(is_open).map(|port| {
        // This host is a placeholder that is replaced with a host of the preview afterwards. It
        // only has to differ from those of other services, which the port's number ensures.
        let name = PublicName { host: format!("{:?}", port.public), path: "/".into() };
        let route = PublicRoute { names: vec![name], port: Some(port.port), ..Default::default() };
        Box::new(PublicSpec::from_routes(vec![route]))
    });
}

/// Returns the services that must not sleep because of this service: the jobs that it waits for,
/// and the service whose network it shares.
fn kept_awake_by(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let jobs = spec.after.iter().flatten().filter(|(_, milestone)| {
        matches!(milestone, WaitCondition::Done | WaitCondition::DoneOrFailed)
    });
    jobs.map(|(name, _)| name.clone()).chain(spec.network_owner().map(String::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_characters() {
        for (pattern, name, expected) in [
            ("*", "a/b", true),
            ("feature/*", "feature/a/b", true),
            ("feature/*", "features", false),
            ("v*.*.0", "v1.2.0", true),
            ("v*.*.0", "v1.0", false),
            ("a*a", "a", false),
            ("next", "next-2", false),
        ] {
            assert_eq!(matches(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn labels_fit_into_host_names_and_tell_long_branches_apart() {
        let longest = ProjectName::parse(&"p".repeat(PROJECT_BYTES_MAX)).expect("it is a name");
        let labels = |branch: &str| labels(&longest, branch);
        assert_eq!(labels("Feature/Log_in--")[0], "feature-log-in");
        let long = |end: &str| format!("feature/{}{end}", "x".repeat(80));
        let branches = [long("1"), long("2"), "日本".into(), "中国".into()];
        let all: BTreeSet<String> =
            branches.iter().map(|branch| labels(branch)[0].clone()).collect();
        assert_eq!(all.len(), branches.len());
        for label in all {
            assert!(label.len() <= 16 && PublicName::parse(&format!("{label}.org")).is_ok());
        }
        assert_ne!(labels("a/b")[1], labels("a-b")[1]);
    }
}
