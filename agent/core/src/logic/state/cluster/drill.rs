//! Isolates a disaster recovery *drill*: a throwaway cluster that is restored from the backups of a
//! real cluster in order to test them.
//!
//! The real cluster is still running, so the drill must affect neither it nor the outside world.
//! `disco` removes all outside access from the backup before restoring it. The projects' scripts do
//! not run in a drill, so nothing adds that access again. A task that cannot be isolated does not
//! start.

use crate::logic::{levels, state::State};
use disco_model::{
    cluster::settings::Settings,
    services::{
        container::{MountContent, MountSource, contains},
        privileges::NodePrivilege,
        service::{PortScope, ServiceSpec},
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// Linux capabilities that have an effect only inside the container.
const HARMLESS_CAPABILITIES: [&str; 6] =
    ["IPC_LOCK", "NET_ADMIN", "NET_BROADCAST", "SYS_NICE", "SYS_PTRACE", "SYS_RESOURCE"];
/// A read-only mount does not keep a task from using the sockets and devices in these folders.
const SOCKET_FOLDERS: [&str; 4] = ["/run", "/var/run", "/dev", "/proc"];
/// Many files mount these without `:ro`, and no program writes to them.
const CLOCK_FILES: [&str; 2] = ["/etc/localtime", "/etc/timezone"];

/// Frozen: replaying the log can call these methods.
impl State {
    pub(crate) fn is_drill(&self) -> bool {
        self.drill == Some(true)
    }

    /// If the cluster is a recovery drill and a task of this spec could act on the outside world,
    /// returns a message that says why the task does not start. Otherwise returns `None`.
    pub(crate) fn excluded_from_drill(&self, spec: &ServiceSpec) -> Option<String> {
        if !self.is_drill() {
            return None;
        }
        let through_shared_network = || {
            let owner = self.services.get(spec.network_owner()?)?;
            Some(format!(
                "shares the network of {}, which {}",
                owner.name,
                isolation_breach(owner.spec())?
            ))
        };
        isolation_breach(spec)
            .or_else(through_shared_network)
            .map(|reason| format!("it does not run in a drill, because it {reason}"))
    }

    /// Keeps the commands in a drill's text from working when pasted in the original's folder.
    pub(crate) fn point_commands_at_drill(&self, text: String) -> String {
        if self.is_drill() { text.replace("`disco ", "`disco --dir DRILL ") } else { text }
    }
}

/// Not frozen: replaying the log never calls these methods.
impl State {
    /// Turns the state of a cluster backup into that of a drill: a restored cluster that tests the
    /// backups, and must not affect the original cluster or the outside world. Removes its
    /// devices, settings, certificates, DNS names and backup options, and isolates its services.
    ///
    /// Backed-up host paths become named volumes. Returns the names of these volumes by path.
    pub fn make_drill(&mut self) -> BTreeMap<String, String> {
        self.drill = Some(true);
        self.leave_devices_out();
        // A daemon must support the state's feature level to load it. Raise the level, because a
        // daemon that does not know about drills would run the projects' scripts.
        self.feature_level = Some(self.feature_level().max(levels::DRILLS));
        // Reset all settings except the range of the containers' IP addresses.
        let network_range = self.settings.network_range;
        self.settings = Settings { network_range, ..Settings::default() };
        self.certificates = None;
        self.dns_names = None;

        // These options refer to the original's backup locations, cloud disks and mirrors.
        self.scripts_mut().for_each(|script| script.backups = None);

        // A volume is a folder. So where a host path is a single file, the container must mount
        // that file from inside the new volume. Note these paths before they are converted.
        let single_files = self.backed_up_single_files();
        let volumes = self.turn_host_paths_into_volumes();
        for service in self.services.values_mut() {
            // Forget the published ports on which the original's tasks listened, and their
            // conflicts.
            service.served_ports = None;
            service.ports_in_use = None;
            service.specs.values_mut().for_each(|spec| isolate_spec(spec, &volumes, &single_files));
        }
        volumes
    }

    /// Returns the backed-up host paths that are single files rather than folders.
    fn backed_up_single_files(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for (path, volume) in self.volumes() {
            let mut newest_backups =
                self.repositories_of(volume.number).flat_map(|(_, repository)| &repository.newest);
            if newest_backups
                .any(|backup| backup.details.is_some_and(|facts| facts.is_file.is_some()))
            {
                paths.push(path.to_owned());
            }
        }
        paths
    }

    /// Turns backed-up host paths into named volumes, and returns the names by path. The original
    /// cluster may use these paths on the same machine, so a drill must not restore into them.
    fn turn_host_paths_into_volumes(&mut self) -> BTreeMap<String, String> {
        let mut names = BTreeMap::new();
        // A host path is recorded as a volume whose name is the path.
        for (path, volume) in self.volumes().filter(|(name, _)| name.starts_with('/')) {
            let has_backup = self
                .repositories_of(volume.number)
                .any(|(_, repository)| repository.newest.is_some());
            if has_backup {
                let short = format!("host-path-{}", volume.number);
                names.insert(path.to_owned(), self.project_of_volume(path).full_name(&short));
            }
        }
        // Rename the volume records, and assign their backup repositories to the new names.
        let Some(volumes) = &mut self.volumes else { return names };
        for (path, name) in &names {
            if let Some(record) = volumes.by_name.remove(path) {
                volumes.by_name.insert(name.clone(), record);
            }
        }
        for repository in volumes.repositories.values_mut() {
            if let Some(name) = names.get(repository.volume_name()) {
                repository.owner = Some(name.clone());
            }
        }
        names
    }

    pub(crate) fn drill_note(&self) -> Option<String> {
        let origin = self.origin.as_ref()?.cluster;
        self.is_drill().then(|| {
            self.point_commands_at_drill(format!(
                "this is a drill with the backups of cluster {origin}; run `disco destroy` to \
                 delete the drill cluster"
            ))
        })
    }
}

/// Isolates a service for a drill: removes its public names, published ports and outbound network
/// access, and replaces bind mounts with volumes. `volumes` maps host paths to the volumes that
/// replace them. `single_files` lists the paths that are files rather than folders.
fn isolate_spec(
    spec: &mut ServiceSpec,
    volumes: &BTreeMap<String, String>,
    single_files: &[String],
) {
    // Do not send logs to the real cluster's log destinations.
    spec.logs = None;
    spec.public = None;
    // Drop the placement constraints, so that the service can run on any node of the drill.
    spec.labels.clear();
    spec.placement = None;
    close_published_ports(spec);

    let Some(container) = &mut spec.container else { return };
    // Let the container run without a time limit. A real cluster uses this limit (a lease) to stop
    // it on an unreachable node before a failover, which a drill does not need.
    container.lease_ms = None;
    // Folders that are shared with other services would bind the container to one node.
    container.shared_folders = None;
    let options = container.extra_options.get_or_insert_default();
    // As in Docker, an internal network has no route to the outside.
    options.network.get_or_insert_default().internal = true;
    // Turn off hairpin NAT, through which the container could reach the host's loopback ports.
    options.hairpin = None;
    // Drop the options of bind mounts, such as mount propagation from the host.
    options.binds = None;

    for mount in &mut container.mounts {
        let MountSource::Node(host_path) = &mount.source else { continue };
        // Keep mounts like `/etc/localtime`, but make them read-only, which is all that programs
        // need. If they stayed writable, the drill would refuse to start the service, because it
        // could change the host.
        let is_time_zone_file = CLOCK_FILES.contains(&host_path.as_str());
        if is_time_zone_file {
            mount.read_only = true;
        }
        let Some(volume) = volumes.get(host_path) else { continue };
        if single_files.contains(host_path) {
            let file_name = host_path.rsplit('/').next();
            mount.subpath = file_name.map(str::to_owned);
        }
        mount.source = MountSource::Volume(volume.clone());
        mount.initial_content = Some(MountContent::Nothing);
    }
}

/// Stops publishing the service's ports. A port that was published several times keeps one entry.
fn close_published_ports(spec: &mut ServiceSpec) {
    let mut seen_ports = BTreeSet::new();
    spec.ports.retain(|port| seen_ports.insert((port.port, port.udp)));
    for port in &mut spec.ports {
        port.public = None;
        port.at = None;
        port.scope = Some(PortScope::Closed);
    }
}

/// Describes how a task with this spec could act outside of the drill, or returns `None` if it is
/// isolated. The text completes a sentence like "it does not run in a drill, because it …".
fn isolation_breach(spec: &ServiceSpec) -> Option<String> {
    if spec.deploy.is_some() {
        Some("follows a repository".into())
    } else if spec.schedule.is_some() {
        Some("runs on a schedule".into())
    } else if let Some(privilege) =
        spec.node_privileges().into_iter().find(|access| !is_harmless(access))
    {
        Some(privilege.to_string())
    } else if spec.network_options().is_some_and(|options| options.internal) {
        None
    } else {
        Some("could call out".into())
    }
}

/// Whether a task with this access to its node still cannot affect anything outside of a recovery
/// drill. A read-only mount is harmless unless it may contain sockets or devices, which work even
/// through such a mount.
fn is_harmless(privilege: &NodePrivilege) -> bool {
    match privilege {
        NodePrivilege::Capability(name) => HARMLESS_CAPABILITIES.contains(&name.as_str()),
        NodePrivilege::Folder { path, writable: false } => {
            let has_sockets = SOCKET_FOLDERS
                .iter()
                .any(|folder| contains(folder, path) || contains(path, folder));
            !has_sockets && path != "/tmp" && !path.ends_with(".sock") && !path.ends_with(".socket")
        }
        NodePrivilege::NoSyscallFilter | NodePrivilege::Priority(_) => true,
        _ => false,
    }
}
