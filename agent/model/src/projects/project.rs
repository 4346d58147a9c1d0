//! Projects: folders that share one cluster. Each has its own script, cluster.js, and owns the
//! services and other resources that this script declares. `base::names` explains their names.

use crate::{
    base::per_node,
    network::network_options::NetworkMode,
    services::{container::MountSource, service},
};

pub use crate::base::names::ProjectName;

impl ProjectName {
    /// Adds this project's name to each service, network, volume and uploaded image that `spec`
    /// refers to, so that `db` becomes `blog/db`. A project's files use short names, but the
    /// cluster's state needs names that are unique among all projects.
    pub fn use_full_names(&self, spec: &mut service::ServiceSpec) {
        if let Some(container) = &mut spec.container {
            container.image.name = self.image_name(&container.image.name);
            if let Some(NetworkMode::Service(owner)) = container
                .extra_options
                .as_mut()
                .and_then(|options| options.network.as_mut()?.mode.as_mut())
            {
                *owner = self.full_name(owner);
            }
        }

        spec.rename_networks(|network| self.full_name(network));
        // `avoid` names the services that should run on other nodes than this one.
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
                    .map(|(name, condition)| (self.full_name(&name), condition))
                    .collect(),
            );
        }

        for mount in spec.container.iter_mut().flat_map(|container| &mut container.mounts) {
            match &mut mount.source {
                MountSource::Volume(name) => *name = self.full_name(name),
                MountSource::Local(files) => {
                    // Files are uploaded as an image, which is named after their path.
                    files.path = self.image_name(&files.path);
                    files.volume = files.volume.as_ref().map(|name| self.full_name(name));
                }
                MountSource::Node(_) | MountSource::Nfs(_) => {}
            }
        }
        if spec.replicas == service::Replicas::EveryNode {
            spec.volume_names_mut().for_each(|name| *name = per_node::pattern(name));
        }
    }
}
