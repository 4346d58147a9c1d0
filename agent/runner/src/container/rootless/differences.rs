//! Produces the plan's warnings and errors for services that behave differently, or cannot work,
//! without root on this machine.

use super::id_map::{declares_id, has_shifted_id, with_entries};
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
const OF_MACHINE: [&str; 11] = [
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

/// Returns the warnings for one of a project's services. Call this as the node's user.
///
/// # Errors
/// The service cannot work. The message names the way out.
pub fn differences(
    spec: &ServiceSpec,
    all: &BTreeMap<String, ServiceSpec>,
    node: NodeId,
) -> Result<Vec<String>, String> {
    let Some(container) = &spec.container else { return Ok(Vec::new()) };
    let cgroups = Cgroups::find(node);
    refuse_options(spec, container, cgroups.is_some())?;
    let ranges = IdRanges::find()?;
    let mut warnings = of_limits(spec, container, cgroups.as_ref());
    warnings.extend(of_options(spec, container));
    for (path, is_written) in spec.host_paths() {
        warnings.extend(of_bind_mount(path, is_written, &ranges)?);
        warnings.extend(of_further_ids(spec, path, &ranges)?);
    }
    warnings.extend(of_shared_volumes(spec, all));
    Ok(warnings.iter().map(|warning| format!("without root, {warning}")).collect())
}

/// Fails for the options that need root. The runner asks again at each start.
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
    let public = spec.ports.iter().filter_map(|port| Some((port.public?, port.port)));
    match public.min().filter(|(public, _)| *public < first_unprivileged_port()) {
        Some((port, inside)) => Err(format!(
            "only root can open port {port} of this machine: choose a port above 1023 (`public: \
             8080`, or `8080:{inside}` in a Compose file), or allow it with `sudo sysctl \
             net.ipv4.ip_unprivileged_port_start={port}`"
        )),
        None => Ok(()),
    }
}

/// Quotes a path for a command that the user copies into a shell.
fn quoted(path: &Path) -> String {
    shell::quoted(&path.to_string_lossy())
}

/// Looks for files of a bind mount that a container has given to an id from /etc/subuid, although
/// the service means the user's own.
fn of_further_ids(
    spec: &ServiceSpec,
    path: &str,
    ranges: &IdRanges,
) -> Result<Option<String>, String> {
    let uid = Owner::current().uid.to_string();
    let take_back = |only: &str| {
        format!(
            "stop it, and run `unshare --map-auto -r chown -R{only} 0:0 {}`",
            quoted(path.as_ref())
        )
    };
    if with_entries(path).any(|(_, about)| has_shifted_id(&about, ranges)) {
        let option = if declares_id(spec) { "" } else { "set `PUID` to your user id, " };
        return Ok(Some(format!(
            "files of user {uid} in {path} are not yours: {option}{}",
            take_back(&format!(" --from={uid}"))
        )));
    }
    let runs_as_user = spec.user.as_ref().and_then(|user| user.split(':').next()) == Some(&uid);
    if runs_as_user && Path::new(path).exists() && access(path, Access::READ_OK).is_err() {
        return Err(format!(
            "user {uid} cannot read {path}, which a container has given to another user: {}",
            take_back("")
        ));
    }
    Ok(None)
}

/// The services of one volume have the same map of ids.
fn of_shared_volumes(spec: &ServiceSpec, all: &BTreeMap<String, ServiceSpec>) -> Option<String> {
    if declares_id(spec) {
        return None;
    }
    let (path, _) = spec.host_paths().find(|(_, is_written)| *is_written)?;
    let is_shared = |name: &str| !name.starts_with('/') && spec.data().any(|own| own == name);
    let (other, _) = all.iter().find(|(_, it)| declares_id(it) && it.data().any(is_shared))?;
    Some(format!(
        "files that it writes to {path} as root will not belong to you, because it shares a volume \
         with `{other}`: set its `user` to your id too"
    ))
}

fn first_unprivileged_port() -> u16 {
    let setting = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    setting.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(1024)
}

/// Returns a warning for each resource limit that cannot be applied without root.
fn of_limits(
    spec: &ServiceSpec,
    container: &ContainerSpec,
    cgroups: Option<&Cgroups>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    let limits = cgroups.map(Cgroups::limits).unwrap_or_default();
    for (name, is_lost) in [
        ("memory", spec.memory.is_some() && !limits.memory),
        ("cpus", spec.cpus_milli.is_some() && !limits.cpu),
        ("pids", container.pids_max.is_some() && cgroups.is_none()),
    ] {
        if is_lost {
            warnings.push(format!(
                "`{name}` is not enforced, because you have no control group for it"
            ));
        }
    }

    for mount in &container.mounts {
        if mount.tmpfs.as_ref().is_some_and(|options| options.contains("size=")) {
            warnings.push(format!(
                "only the size of /dev/shm limits the shared tmpfs at {}",
                mount.path
            ));
        }
    }

    for (name, resource) in resources() {
        let wanted = match container.surroundings.as_ref().and_then(|all| all.limits.get(name)) {
            Some(limit) => limit.hard.unwrap_or(u64::MAX),
            None if name == "nofile" => container.files_max.unwrap_or(0),
            None => 0,
        };
        if let Some(most) = syscall::limit(resource).maximum.filter(|most| *most < wanted) {
            warnings.push(format!("the ulimit `{name}` stays at your own limit of {most}"));
        }
    }
    warnings
}

/// Returns a warning for each container option that behaves differently without root.
fn of_options(spec: &ServiceSpec, container: &ContainerSpec) -> Vec<String> {
    let mut warnings = Vec::new();
    if container.privileged {
        warnings.push("`privileged` gives it no more rights on this machine than you have".into());
    }
    for name in &container.capabilities_added {
        if OF_MACHINE.contains(&name.as_str()) {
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

    if container.host_network && spec.deploy.is_none() {
        warnings.push(format!(
            "it can neither change this machine's network, nor open raw sockets or ports \
             below {} there",
            first_unprivileged_port()
        ));
    }

    let options = container.surroundings.as_deref();
    let sockets = container.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Node(path)
            if is_socket(path) && options.is_none_or(|it| it.docker_api.is_none()) =>
        {
            Some(path)
        }
        _ => None,
    });
    for path in container.devices.iter().chain(sockets) {
        if !with_entries(path).all(|(_, about)| about.is_dir() || may(&about, Access::WRITE_OK)) {
            warnings.push(format!(
                "it may be unable to open {path}: it has your rights, but not those of your groups"
            ));
        }
    }

    for port in &spec.ports {
        if let Some((public, at)) = port.public.zip(port.address())
            && !at.is_loopback()
        {
            warnings.push(format!("it does not see the IP addresses of clients on port {public}"));
        }
    }
    warnings
}

/// Whether the mode of a file gives the node's user this access, without the user's further groups.
fn may(about: &fs::Metadata, access: Access) -> bool {
    let Owner { uid, gid } = Owner::current();
    let shift = if about.uid() == uid { 6 } else { 3 * u32::from(about.gid() == gid) };
    about.mode() >> shift & access.bits() == access.bits()
}

/// Checks a bind mount for files that a rootless container cannot access because of their owner,
/// such as files that Docker has left. Returns a warning, or an error if the whole mount is
/// unusable.
fn of_bind_mount(
    path: &str,
    is_written: bool,
    ranges: &IdRanges,
) -> Result<Option<String>, String> {
    let Owner { uid, gid } = Owner::current();
    let is_foreign = |about: &fs::Metadata| ranges.inside(about.uid()).is_none();
    let mut above = Path::new(path).ancestors().filter_map(|at| Some((at, fs::metadata(at).ok()?)));

    if let Err(error) = fs::metadata(path) {
        let verb = if error.kind() == ErrorKind::NotFound { "make" } else { "reach" };
        return match above.next() {
            Some((at, about)) if is_foreign(&about) && access(at, Access::WRITE_OK).is_err() => {
                Err(format!(
                    "without root, it cannot {verb} {path}, because {} belongs to user {}: mount \
                     a folder of yours, or run Disco with `sudo`",
                    at.display(),
                    about.uid()
                ))
            }
            _ => Ok(None),
        };
    }

    let (verb, needed) = match is_written {
        true => ("write to", Access::READ_OK | Access::WRITE_OK),
        false => ("read", Access::READ_OK),
    };
    let files: Vec<_> = with_entries(path).filter(|(at, _)| !at.ends_with("lost+found")).collect();
    let is_closed = |about: &fs::Metadata| is_foreign(about) && !may(about, needed);
    let Some((closed, about)) = files.iter().find(|(_, about)| is_closed(about)) else {
        return Ok(None);
    };
    let shown = closed.display();
    let trouble = format!("it cannot {verb} {shown}, which belongs to user {}", about.uid());

    // Folders of the system are often mounted without `:ro`, only to be read. Data that lies among
    // the user's own files is meant to be written.
    let is_among_own = above.any(|(_, about)| about.uid() == uid);
    let is_data = is_among_own && about.is_dir() && access(closed, needed).is_err();
    // Like `.gitkeep`.
    let is_hidden =
        |at: &Path| at.file_name().is_some_and(|name| name.as_encoded_bytes()[0] == b'.');
    let is_whole = is_closed(&files[0].1)
        || files[1..].iter().all(|(at, about)| is_closed(about) || is_hidden(at));

    let way_out = match is_among_own {
        true => format!(
            "stop anything else that uses it, and take ownership with `sudo chown -R {uid}:{gid} \
             {}`; or run Disco with `sudo`",
            quoted(closed)
        ),
        false => "run Disco with `sudo` if the service needs that access".into(),
    };
    let is_readable = access(closed, Access::READ_OK).is_ok();
    let or_read = if is_written && is_readable { "; or add `:ro` if it only reads" } else { "" };
    if is_whole && (is_data || !is_readable) {
        return Err(format!("without root, {trouble}: {way_out}{or_read}"));
    }
    Ok(Some(format!("{trouble}: {way_out}{or_read}")))
}
