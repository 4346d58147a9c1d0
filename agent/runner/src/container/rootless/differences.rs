//! Produces warnings and errors for services that behave differently, or cannot work, because this
//! node runs without root. The user sees them in the plan, before a change is applied.

use super::id_map::{declares_node_uid, is_owned_by_subordinate_twin, path_and_entries};
use crate::{
    cgroups::groups::Cgroups,
    container::{confinement::resources, network::relay::can_ping},
};
use disco_model::{
    base::{ids::NodeId, shell},
    services::{
        container::{ContainerSpec, MountSource},
        docker::is_socket,
        service::ServiceSpec,
    },
};
use disco_os::{
    syscall,
    user_namespace::{IdRanges, Owner},
};
use rustix::fs::{Access, access};
use std::{collections::BTreeMap, fs, io::ErrorKind, os::unix::fs::MetadataExt, path::Path};

/// Capabilities that count only outside of user namespaces, or mostly so.
const HOST_ONLY_CAPABILITIES: [&str; 11] = [
    "ALL",
    "BPF",
    "IPC_LOCK",
    "PERFMON",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
];

/// Returns warnings about how the service `spec` behaves differently on this node because the node
/// runs without root. `project_services` are all services of its project. Call this as the node's
/// user.
///
/// # Errors
/// The service cannot work. The message names the way out.
pub fn differences(
    spec: &ServiceSpec,
    project_services: &BTreeMap<String, ServiceSpec>,
    node: NodeId,
) -> Result<Vec<String>, String> {
    let Some(container) = &spec.container else { return Ok(Vec::new()) };
    let cgroups = Cgroups::find(node);
    refuse_options(spec, container, cgroups.is_some())?;
    let ranges = IdRanges::find()?;
    let mut warnings = limit_warnings(spec, container, cgroups.as_ref());
    warnings.extend(option_warnings(spec, container));
    for (path, is_writable) in spec.host_paths() {
        warnings.extend(check_bind_mount_access(path, is_writable, &ranges)?);
        warnings.extend(check_subordinate_owners(spec, path, &ranges)?);
    }
    warnings.extend(shared_volume_warning(spec, project_services));
    Ok(warnings.iter().map(|warning| format!("without root, {warning}")).collect())
}

/// Fails if the service uses an option that cannot work without root: an NFS share, the node's PID
/// namespace if there are no cgroups, or a privileged public port. This is checked for the plan,
/// and again at each start.
pub(in crate::container) fn refuse_options(
    spec: &ServiceSpec,
    container: &ContainerSpec,
    has_cgroups: bool,
) -> Result<(), String> {
    if container.has_nfs() {
        return Err(
            "an NFS share needs root on this node: mount it there, and list that folder in \
             `volumes`"
                .into(),
        );
    }
    if container.host_pids && !has_cgroups {
        return Err("`pid: \"host\"` needs root on this node: without control groups, the node \
                    cannot kill all of the container's processes"
            .into());
    }
    let public_ports = spec.ports.iter().filter_map(|port| Some((port.public?, port.port)));
    match public_ports.min() {
        Some((port, container_port)) if port < first_unprivileged_port() => Err(format!(
            "only root can open port {port} of this machine: choose a port above 1023 (`public: \
             8080`, or `8080:{container_port}` in a Compose file), or allow it with `sudo sysctl \
             net.ipv4.ip_unprivileged_port_start={port}`"
        )),
        _ => Ok(()),
    }
}

/// Quotes a path for a command that the user copies into a shell.
fn quoted(path: &Path) -> String {
    shell::quoted(&path.to_string_lossy())
}

/// Checks the bind mount `path` for files that a rootless container has given to one of the user's
/// subordinate ids (/etc/subuid), and explains how to get them back.
///
/// Suppose that the node's user has uid 1000. A container writes files as its own uid 1000, which
/// by default is an id like 100999 on the node. So the user does not own these files, although the
/// number is the same. Returns a warning if there are such files.
///
/// # Errors
/// The service runs with the id of the node's user, who cannot read `path`.
fn check_subordinate_owners(
    spec: &ServiceSpec,
    path: &str,
    ranges: &IdRanges,
) -> Result<Option<String>, String> {
    let uid = Owner::current().uid.to_string();
    // The suggested command runs `chown` in a user namespace with a container's ids. In there,
    // `0:0` is the node's user, and `--from=1000` selects the files that the node sees as 100999.
    let chown_advice = |chown_filter: &str| {
        format!(
            "stop it, and run `unshare --map-auto -r chown -R{chown_filter} 0:0 {}`",
            quoted(path.as_ref())
        )
    };
    // Look for files of the id 100999 from the example, the "twin" of the user's uid 1000.
    let has_files_of_twin =
        path_and_entries(path).any(|(_, metadata)| is_owned_by_subordinate_twin(&metadata, ranges));
    if has_files_of_twin {
        // Setting `PUID=1000` prevents the problem for new files: Disco then maps the container's
        // uid 1000 to the node's uid 1000. Suggest that, unless the service already names this uid.
        let option = if declares_node_uid(spec) { "" } else { "set `PUID` to your user id, " };
        return Ok(Some(format!(
            "files of user {uid} in {path} are not yours: {option}{}",
            chown_advice(&format!(" --from={uid}"))
        )));
    }
    let runs_as_user = spec.user.as_ref().and_then(|user| user.split(':').next()) == Some(&uid);
    if runs_as_user && Path::new(path).exists() && access(path, Access::READ_OK).is_err() {
        return Err(format!(
            "user {uid} cannot read {path}, which a container has given to another user: {}",
            chown_advice("")
        ));
    }
    Ok(None)
}

/// Warns if the files that this service writes to a bind mount as root will get an unexpected
/// owner.
///
/// Suppose that Alice runs the node. Normally, root in her containers is Alice on the machine. But
/// if the service `db` runs with Alice's uid, it gets a mapping like Podman's `keep-id`, where root
/// is one of her subordinate ids. If `web` shares a volume with `db`, it must use that mapping too.
/// So the files that `web` writes as root are no longer Alice's.
fn shared_volume_warning(
    spec: &ServiceSpec,
    project_services: &BTreeMap<String, ServiceSpec>,
) -> Option<String> {
    if declares_node_uid(spec) {
        return None;
    }
    let (path, _) = spec.host_paths().find(|(_, is_writable)| *is_writable)?;
    // A name that starts with a slash is a bind mount, not a volume.
    let is_shared =
        |name: &str| !name.starts_with('/') && spec.stateful_mounts().any(|volume| volume == name);
    let (other_service, _) = project_services
        .iter()
        .find(|(_, it)| declares_node_uid(it) && it.stateful_mounts().any(is_shared))?;
    Some(format!(
        "files that it writes to {path} as root will not belong to you, because it shares a volume \
         with `{other_service}`: set its `user` to your id too"
    ))
}

fn first_unprivileged_port() -> u16 {
    let setting = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    setting.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(1024)
}

/// Returns a warning for each resource limit that cannot be applied without root.
fn limit_warnings(
    spec: &ServiceSpec,
    container: &ContainerSpec,
    cgroups: Option<&Cgroups>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let limits = cgroups.map(Cgroups::limits).unwrap_or_default();
    for (name, is_unenforced) in [
        ("memory", spec.memory.is_some() && !limits.memory),
        ("cpus", spec.cpus_milli.is_some() && !limits.cpu),
        ("pids", container.pids_max.is_some() && cgroups.is_none()),
    ] {
        if is_unenforced {
            warnings.push(format!(
                "`{name}` is not enforced, because you have no control group for it"
            ));
        }
    }

    // A shared tmpfs is an in-memory volume that several containers can mount. Without root, it is
    // just a folder in the node's /dev/shm, so its `size=` option has no effect.
    for mount in &container.mounts {
        if mount.tmpfs.as_ref().is_some_and(|options| options.contains("size=")) {
            warnings.push(format!(
                "only the size of /dev/shm limits the shared tmpfs at {}",
                mount.path
            ));
        }
    }

    // An ordinary user cannot raise a hard ulimit.
    let options = container.extra_options.as_ref();
    for (name, resource) in resources() {
        let requested = match options.and_then(|options| options.limits.get(name)) {
            Some(limit) => limit.hard.unwrap_or(u64::MAX),
            None if name == "nofile" => container.files_max.unwrap_or(0),
            None => 0,
        };
        if let Some(maximum) = syscall::limit(resource).maximum
            && maximum < requested
        {
            warnings.push(format!("the ulimit `{name}` stays at your own limit of {maximum}"));
        }
    }
    warnings
}

/// Returns the paths of the node's Docker or Podman sockets that `container` mounts. There are none
/// if it has the option `docker_api`, with which Disco serves that API itself.
fn mounted_docker_sockets(container: &ContainerSpec) -> impl Iterator<Item = &String> {
    let options = container.extra_options.as_deref();
    let is_emulated = options.is_some_and(|options| options.docker_api.is_some());
    container.mounts.iter().filter_map(move |mount| match &mount.source {
        MountSource::Node(path) if is_socket(path) && !is_emulated => Some(path),
        _ => None,
    })
}

/// Returns a warning for each container option that behaves differently without root.
fn option_warnings(spec: &ServiceSpec, container: &ContainerSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if container.privileged {
        warnings.push("`privileged` gives it no more rights on this machine than you have".into());
    }
    for name in &container.capabilities_added {
        if HOST_ONLY_CAPABILITIES.contains(&name.as_str()) {
            warnings.push(format!("the capability {name} gives it no rights on this machine"));
        }
    }
    if container.capabilities_added.iter().any(|name| name == "NET_RAW") && !can_ping() {
        warnings.push(
            "it cannot ping other machines: allow that with `sudo sysctl \
             net.ipv4.ping_group_range='0 2147483647'`"
                .into(),
        );
    }

    // Do not warn about Disco's own service for deploying from git (`spec.deploy`).
    if container.host_network && spec.deploy.is_none() {
        warnings.push(format!(
            "it can neither change this machine's network, nor open raw sockets or ports \
             below {} there",
            first_unprivileged_port()
        ));
    }

    // Devices and Docker's socket are usually opened through a group like `docker`, but the
    // container does not have the user's supplementary groups.
    for path in container.devices.iter().chain(mounted_docker_sockets(container)) {
        let is_unwritable = |(_, metadata): (_, std::fs::Metadata)| {
            !metadata.is_dir() && !mode_allows(&metadata, Access::WRITE_OK)
        };
        if path_and_entries(path).any(is_unwritable) {
            warnings.push(format!(
                "it may be unable to open {path}: it has your rights, but not those of your groups"
            ));
        }
    }

    for port in &spec.ports {
        if let Some((public, address)) = port.public.zip(port.address())
            && !address.is_loopback()
        {
            warnings.push(format!("it does not see the IP addresses of clients on port {public}"));
        }
    }
    warnings
}

/// Whether the mode of a file gives the node's user this access, without the user's further groups.
fn mode_allows(metadata: &fs::Metadata, access: Access) -> bool {
    let Owner { uid, gid } = Owner::current();
    let shift = if metadata.uid() == uid { 6 } else { 3 * u32::from(metadata.gid() == gid) };
    metadata.mode() >> shift & access.bits() == access.bits()
}

/// Checks a bind mount and its direct entries for files that a rootless container cannot access
/// because of their owner, such as files that Docker has left. `ranges` are the ids that exist in
/// the container. Returns a warning, or an error if the whole mount is unusable.
fn check_bind_mount_access(
    path: &str,
    is_writable: bool,
    ranges: &IdRanges,
) -> Result<Option<String>, String> {
    let Owner { uid, gid } = Owner::current();
    let is_foreign = |metadata: &fs::Metadata| ranges.inside(metadata.uid()).is_none();
    let mut ancestors =
        Path::new(path).ancestors().filter_map(|entry| Some((entry, fs::metadata(entry).ok()?)));

    // If the path is missing or unreachable, the nearest existing parent decides.
    if let Err(error) = fs::metadata(path) {
        let verb = if error.kind() == ErrorKind::NotFound { "make" } else { "reach" };
        return match ancestors.next() {
            Some((entry, metadata))
                if is_foreign(&metadata) && access(entry, Access::WRITE_OK).is_err() =>
            {
                Err(format!(
                    "without root, it cannot {verb} {path}, because {} belongs to user {}: mount \
                     a folder of yours, or run Disco with `sudo`",
                    entry.display(),
                    metadata.uid()
                ))
            }
            _ => Ok(None),
        };
    }

    let (verb, needed) = match is_writable {
        true => ("write to", Access::READ_OK | Access::WRITE_OK),
        false => ("read", Access::READ_OK),
    };
    let files: Vec<_> =
        path_and_entries(path).filter(|(entry, _)| !entry.ends_with("lost+found")).collect();
    let is_inaccessible =
        |metadata: &fs::Metadata| is_foreign(metadata) && !mode_allows(metadata, needed);
    let Some((inaccessible, metadata)) =
        files.iter().find(|(_, metadata)| is_inaccessible(metadata))
    else {
        return Ok(None);
    };
    let shown = inaccessible.display();
    let problem = format!("it cannot {verb} {shown}, which belongs to user {}", metadata.uid());

    // Folders of the system are often mounted without `:ro`, only to be read. Data that lies among
    // the user's own files is meant to be written.
    let is_in_users_folder = ancestors.any(|(_, metadata)| metadata.uid() == uid);
    let is_data = is_in_users_folder && metadata.is_dir() && access(inaccessible, needed).is_err();

    // Hidden files like `.gitkeep` do not make a mount usable.
    let is_hidden =
        |entry: &Path| entry.file_name().is_some_and(|name| name.as_encoded_bytes()[0] == b'.');
    let is_all_inaccessible = is_inaccessible(&files[0].1)
        || files[1..].iter().all(|(entry, metadata)| is_inaccessible(metadata) || is_hidden(entry));

    let remedy = match is_in_users_folder {
        true => format!(
            "stop anything else that uses it, and take ownership with `sudo chown -R {uid}:{gid} \
             {}`; or run Disco with `sudo`",
            quoted(inaccessible)
        ),
        false => "run Disco with `sudo` if the service needs that access".into(),
    };
    let is_readable = access(inaccessible, Access::READ_OK).is_ok();
    let or_read = if is_writable && is_readable { "; or add `:ro` if it only reads" } else { "" };
    if is_all_inaccessible && (is_data || !is_readable) {
        return Err(format!("without root, {problem}: {remedy}{or_read}"));
    }
    Ok(Some(format!("{problem}: {remedy}{or_read}")))
}
