//! Limits what a project may do if it was deployed with a *deploy certificate*: a restricted login
//! for one project, as a CI job would have. Without extra permissions, the project's script
//! (cluster.js) may declare only ordinary containers within the project.

use super::project::ProjectName;
use crate::services::{image, privileges::NodePrivilege, service::ServiceSpec};
use alloc::{format, string::String};
use core::net::{IpAddr, SocketAddr};

pub use crate::cluster::permissions::{Permission, PermissionError, Permissions};

/// The refusal of a request that a certificate for monitoring does not allow.
pub const ONLY_READS: &str = "this certificate may read the cluster's status, events and metrics, and nothing else; this \
     needs an administrator's login (`disco ca issue NAME`), or for deploys and logs a deploy \
     certificate (`disco ca issue --deploy PROJECT`)";

/// What [`Permission::Cluster`] is needed for in a hook.
pub const SCALES: &str = "cluster.scale() changes the number of nodes";

/// The refusal of a request that a deploy certificate does not allow.
pub fn only_deploys(project: &ProjectName) -> String {
    format!(
        "this certificate may deploy project `{project}` and nothing else; this needs an \
         administrator's login: `disco ca issue NAME`"
    )
}

/// Files that a service may mount read-only without a permission. Many Compose files mount them for
/// the time zone, and they hold no secret.
const HARMLESS_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

impl Permissions {
    /// Whether the service's `oom_score_adj` is ignored for lack of a permission. A negative value
    /// makes the kernel kill the tasks of other projects first. It is ignored and not refused,
    /// because Compose files with it have always been accepted.
    pub fn ignores_oom_score(self, spec: &ServiceSpec) -> bool {
        !self.has(Permission::Node) && spec.oom_score_adj().is_some_and(i16::is_negative)
    }

    /// Returns the first privilege on its node, such as a device or a bind mount, that the service
    /// uses although these permissions do not allow it, together with the missing permission.
    /// Returns `None` if all are allowed.
    pub fn first_forbidden_privilege(
        self,
        spec: &ServiceSpec,
    ) -> Option<(Permission, NodePrivilege)> {
        for privilege in spec.node_privileges() {
            let required = match &privilege {
                NodePrivilege::NoContainer { .. } => Permission::Processes,
                // Anyone may read the node's time zone files.
                NodePrivilege::Folder { path, writable: false }
                    if HARMLESS_FILES.contains(&path.as_str()) =>
                {
                    continue;
                }
                // The service forwards to an address outside the cluster. That needs no permission
                // if the deployed service has the same address already. Only the caller,
                // `check_service`, knows the deployed address, so it checks this case.
                NodePrivilege::Address(_) => continue,
                _ => Permission::Node,
            };
            if !self.has(required) {
                return Some((required, privilege));
            }
        }
        None
    }

    /// Checks that the service `name` of `project` uses no service, network or volume of another
    /// project, unless these permissions allow that.
    fn check_use_of_other_projects(
        self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), PermissionError> {
        if let Some(foreign) = spec.link_targets().find(|foreign| !project.owns(foreign)) {
            let foreign = project.short_name(foreign);
            self.require(Permission::Projects, || {
                format!("service `{name}` has a link to `{foreign}` of another project")
            })?;
        }
        if let Some(foreign) = spec.auth_services().find(|foreign| !project.owns(foreign)) {
            let foreign = project.short_name(foreign);
            self.require(Permission::Projects, || {
                format!(
                    "service `{name}` has its clients checked by `{foreign}` of another project"
                )
            })?;
        }
        if let Some(foreign) = spec.network_names().find(|foreign| !project.owns(foreign)) {
            let foreign = project.short_name(foreign);
            self.require(Permission::Projects, || {
                format!("service `{name}` is in the network `{foreign}` of another project")
            })?;
        }
        if let Some(foreign) = spec
            .container
            .iter()
            .flat_map(|container| container.volumes())
            .find(|foreign| !project.owns(foreign))
        {
            self.require(Permission::Projects, || {
                format!("service `{name}` uses the volume `{foreign}` of another project")
            })?;
        }
        Ok(())
    }

    /// Checks that a deploy certificate with these permissions may declare the service `full_name`.
    /// Without permissions, it may declare only ordinary containers that stay within their project.
    ///
    /// The names inside `spec` must include their projects. `old_address` is the address in
    /// the service's deployed `external` option, which it may keep without a permission.
    ///
    /// # Errors
    /// The first permission that is missing, with a sentence that says what needs it.
    pub fn check_service(
        self,
        full_name: &str,
        spec: &ServiceSpec,
        old_address: Option<&str>,
    ) -> Result<(), PermissionError> {
        let project = ProjectName::from_full_name(full_name);
        let name = project.short_name(full_name);

        if spec.deploy.is_some() {
            self.require(Permission::Cluster, || {
                "cluster.deploy() gives out a deploy certificate".into()
            })?;
        }

        if let Some((permission, privilege)) = self.first_forbidden_privilege(spec) {
            return Err(PermissionError {
                permission,
                what: format!("service `{name}` {privilege}"),
            });
        }

        // An `external` address may be the node itself. A host name counts too, because it can lead
        // to any address later.
        let may_be_node =
            |new: &str| !new.parse::<SocketAddr>().is_ok_and(|new| !is_node_only_address(new.ip()));
        if let Some(new) =
            spec.external.as_deref().filter(|new| Some(*new) != old_address && may_be_node(new))
        {
            self.require(Permission::Node, || {
                format!(
                    "service `{name}` makes the node connect to {new}, which may be the node \
                     itself"
                )
            })?;
        }

        self.check_use_of_other_projects(&project, &name, spec)?;

        // The node queries the container's name servers on its behalf, so they must not be
        // addresses that only the node can reach.
        if let Some(server) = spec
            .network_options()
            .iter()
            .flat_map(|options| &options.dns)
            .find(|ip| ip.parse().ok().is_none_or(is_node_only_address))
        {
            self.require(Permission::Node, || {
                format!(
                    "service `{name}` asks the name server {server}, which only the node reaches"
                )
            })?;
        }

        // An image that was built from another project's folder belongs to that project.
        let image = spec.container.as_ref().map(|container| &container.image.name);
        if let Some(image) = image.filter(|name| {
            image::owner(&image::full_name(name)).is_some_and(|owner| owner != project)
        }) {
            self.require(Permission::Projects, || {
                format!("service `{name}` uses the image {image} of another project")
            })?;
        }
        Ok(())
    }
}

/// Returns whether a node can reach `address`, but an ordinary container cannot. A restricted
/// project must not make the node connect to such an address on its behalf.
///
/// These are the node's loopback and link-local addresses, and those of the cloud's metadata
/// service, which hands out the machine's credentials. The addresses of containers are not among
/// them.
pub fn is_node_only_address(address: IpAddr) -> bool {
    match address.to_canonical() {
        // Linux takes 0.0.0.0 for its loopback address.
        IpAddr::V4(address) => {
            address.is_loopback() || address.is_link_local() || address.octets()[0] == 0
        }
        // AWS has its services for machines in fd00:ec2::/32.
        IpAddr::V6(address) => {
            address.is_loopback()
                || address.is_unspecified()
                || address.is_unicast_link_local()
                || address.segments()[..2] == [0xfd00, 0xec2]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_a_node_are_known_in_each_notation() {
        let of_node = |text: &str| is_node_only_address(text.parse().expect("it is an address"));
        for address in [
            "127.0.0.1",
            "127.80.0.3",
            "0.0.0.0",
            "169.254.77.2",
            "::1",
            "::",
            "::ffff:127.0.0.1",
            "fe80::1",
            "fd00:ec2::1",
        ] {
            assert!(of_node(address), "{address}");
        }
        for address in ["10.0.0.9", "203.0.113.7", "::ffff:203.0.113.7", "2001:db8::1", "fd00::5"] {
            assert!(!of_node(address), "{address}");
        }
    }

    #[test]
    fn permissions_are_read_and_only_shrink_when_they_meet() {
        let permissions = Permissions::parse;
        assert_eq!(permissions("node,run").map(Permissions::words), Some(["run", "node"].into()));
        assert_eq!(
            (permissions(""), permissions("run,root")),
            (Some(Permissions::default()), None)
        );
        assert_eq!(
            Permissions::intersection(permissions("run,node"), permissions("node,cluster")),
            permissions("node")
        );
        assert_eq!(
            [
                Permissions::intersection(None, permissions("")),
                Permissions::intersection(permissions(""), None)
            ],
            [permissions(""); 2]
        );
        assert_eq!(Permissions::intersection(None, None), None);
    }
}
