//! Checks that a service's name and spec are valid.

use crate::logic::{
    levels,
    state::{State, events::bounded},
};
use disco_model::{
    base::{
        codec,
        limits::{COMMAND_ARGUMENTS_MAX, LABELS_MAX, NAME_BYTES_MAX},
        per_node,
    },
    projects::project::ProjectName,
    services::{service, service::ServiceSpec},
    volumes::local_files::FolderError,
};

/// Frozen: replaying the log can call these methods.
impl State {
    /// Checks a service before it enters the state. Usually the leader has already refused an
    /// invalid spec. This check protects the state in case the leader missed it.
    ///
    /// # Errors
    /// Returns a message for the user if a name or an option is invalid, or a limit is exceeded.
    pub(in crate::logic::state) fn check_service(
        &self,
        project: &ProjectName,
        name: &str,
        spec: &ServiceSpec,
    ) -> Result<(), String> {
        let tasks_max = self.capacity().tasks;
        let links_max = self.capacity().links;
        let spec_bytes_max = self.capacity().spec_bytes;

        if !project.owns(name) || !service::is_name(&project.short_name(name)) {
            let name = bounded(name, NAME_BYTES_MAX);
            return Err(format!(
                "a service's name has 1 to {NAME_BYTES_MAX} letters, digits, `-` and `_`, not \
                 `{name}`"
            ));
        }
        let lacks_program = spec.command.first().is_none_or(String::is_empty)
            && spec.container.is_none()
            && !spec.is_external();
        if lacks_program || spec.command.len() > COMMAND_ARGUMENTS_MAX {
            return Err(format!(
                "service `{name}`: `command` has 1 to {COMMAND_ARGUMENTS_MAX} parts, the first is \
                 the program"
            ));
        }
        if spec.replicas.max_count().is_some_and(|count| count as usize > tasks_max) {
            return Err(format!("service `{name}`: `replicas` is at most {tasks_max}"));
        }
        if spec.labels.len() > LABELS_MAX {
            return Err(format!("service `{name}`: at most {LABELS_MAX} labels"));
        }
        if spec.links.as_ref().is_some_and(|links| links.len() > links_max) {
            return Err(format!("service `{name}`: at most {links_max} links"));
        }
        if spec.deploy.is_some() && !project.is_first() {
            return Err("cluster.deploy() belongs in the cluster's first project".into());
        }

        spec.check_sleep().map_err(|reason| format!("service `{name}`: {reason}"))?;
        spec.check_replica_range().map_err(|reason| format!("service `{name}`: {reason}"))?;
        spec.check_network(name).map_err(|reason| format!("service `{name}`: {reason}"))?;

        // Each volume needs a valid name, and only one task may write to it unless the service
        // allows sharing. Older releases also require the volume to belong to the service's
        // project.
        for volume in spec.container.iter().flat_map(|container| container.volumes()) {
            let owner = if self.allows(levels::SCOPES) {
                ProjectName::from_full_name(volume)
            } else {
                project.clone()
            };
            let is_per_node = self.allows(levels::DEVICES) && per_node::is_per_node(volume);
            let declared = if is_per_node { per_node::declared_name(volume) } else { volume };
            if !owner.owns(volume) || !service::is_name(&owner.short_name(declared)) {
                return Err(format!(
                    "service `{name}`: `{}` is no volume of its project",
                    bounded(volume, NAME_BYTES_MAX)
                ));
            }
            if !per_node::is_pattern(volume)
                && !spec.has_one_task()
                && !spec.shares_volumes_among_tasks()
            {
                return Err(format!(
                    "service `{name}`: `replicas` is at most 1, because only one task may write \
                     to its volume {volume}"
                ));
            }
        }

        // Only on devices does a folder of the project become a volume on each node.
        let mut mounts = spec.container.iter().flat_map(|container| &container.mounts);
        if spec.has_per_node_volumes()
            && let Some(folder) = mounts.find_map(|mount| mount.location_in_volume())
            && !self.expects_devices_for(name, spec)
        {
            let (service, source) = (project.short_name(name).into_owned(), folder.root.clone());
            return Err(FolderError::SeveralWriters { service, source }.into());
        }

        let bytes = codec::encode(spec).len();
        if bytes > spec_bytes_max {
            return Err(format!(
                "service `{name}` takes {bytes} bytes, the most is {spec_bytes_max}{}",
                self.way_out("mount large files with `volumes`")
            ));
        }
        Ok(())
    }
}
