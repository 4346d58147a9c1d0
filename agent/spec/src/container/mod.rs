//! Reads the container fields of a service's spec, the JSON object that declares the service: its
//! image, mounts, devices and other options. Most are as in a Compose file.
//!
//! A parameter `at` is the path of the field that is being read, for error messages.

pub(crate) mod container_options;
pub(crate) mod network;
pub(crate) mod nfs;

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    build::BuildSpec,
    fields::{
        Fields, boolean, container_path, describe_value, integer, normalize_relative_path,
        string_list, string_map, text, truncated,
    },
    options::SERVICE_OPTIONS,
    resources::size,
    secrets::command_words,
};
use disco_model::{
    base::limits::{MOUNTS_MAX, VOLUMES_PER_SERVICE_MAX},
    services::{
        container::{
            ContainerSpec, Image, ImageVolumes, LocalFiles, Mount, MountContent, MountSource,
            VolumesFrom, is_cdi_device,
        },
        container_options::{BindOption, ContainerOptions},
        service::{Replicas, ServiceSpec, is_new_name},
    },
};

/// The most processes that Linux can have (`PID_MAX_LIMIT`).
const KERNEL_PIDS_MAX: u32 = 4_194_304;

/// `ALL`, and the names of all capabilities (capabilities(7)).
const CAPABILITIES: &[&str] = &[
    "ALL",
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "CHECKPOINT_RESTORE",
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "IPC_LOCK",
    "IPC_OWNER",
    "KILL",
    "LEASE",
    "LINUX_IMMUTABLE",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYSLOG",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_CHROOT",
    "SYS_MODULE",
    "SYS_NICE",
    "SYS_PACCT",
    "SYS_PTRACE",
    "SYS_RAWIO",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];

/// Reads the image and the container's options of `service` into `spec`. A service without an image
/// is a plain process, and must have no such options.
pub(crate) fn read(service: &str, fields: &Fields, spec: &mut ServiceSpec) -> Result<(), String> {
    let Some(name) = read_image_name(fields)? else {
        return check_no_container_options(fields);
    };
    let mut container = ContainerSpec::new(Image { name, digest: None });
    container.entrypoint = fields.read("entrypoint", entrypoint)?;
    let bind_options = read_volumes(fields, &mut container)?;
    container.shm_bytes = fields.read("shm", size)?;
    container.read_only = fields.read_flag("read_only")?;
    container.hostname = fields.read("hostname", hostname)?;
    container.init = fields.read_flag("init")?;
    let network = network::read(service, fields, spec, &mut container)?;
    read_privileges(fields, &mut container)?;
    let renamed_devices = read_devices(fields, &mut container)?;
    container.hosts = fields.read("hosts", hosts)?.unwrap_or_default();
    container.pids_max = fields.read("pids", |at, value| integer(at, value, 1, KERNEL_PIDS_MAX))?;
    // `image_volumes: false` ignores the image's `VOLUME` instructions.
    let ignores_image_volumes = fields.read("image_volumes", boolean)? == Some(false);
    container.image_volumes = ignores_image_volumes.then_some(ImageVolumes::Off);
    container.volumes_from =
        fields.read("volumes_from", volumes_from)?.filter(|sources| !sources.is_empty());

    // The less common options are stored in a struct of their own, in which `None` is the default.
    let options = ContainerOptions {
        network: none_if_default(network),
        ipv4_addresses: network::fixed_addresses(fields, spec)?,
        binds: none_if_default(bind_options),
        device_paths: none_if_default(renamed_devices),
        ..ContainerOptions::default()
    };
    container_options::read(fields, options, &mut container)?;

    read_shared_tmpfs(fields, &mut container)?;
    check_volumes(&container, spec)?;
    spec.container = Some(Box::new(container));
    Ok(())
}

fn none_if_default<T: Default + PartialEq>(value: T) -> Option<T> {
    if value == T::default() { None } else { Some(value) }
}

/// Returns the name of the service's image, which either `image` names or `build` produces. Returns
/// `None` if the service has neither field.
fn read_image_name(fields: &Fields) -> Result<Option<String>, String> {
    let named_image = fields.read("image", image)?;
    let Some(build) = fields.get("build") else { return Ok(named_image) };
    let (built_image, _options) = BuildSpec::read(build)?;
    if named_image.is_some() {
        return Err("`build` makes the image, so leave out `image`".into());
    }
    Ok(Some(built_image))
}

/// Checks that a service without an image has none of the options that only a container can have.
fn check_no_container_options(fields: &Fields) -> Result<(), String> {
    for option in SERVICE_OPTIONS {
        if option.needs_image && fields.has(option.name) {
            return Err(format!("`{}` needs `image`", option.name));
        }
    }
    Ok(())
}

/// Reads `entrypoint`. As in Docker, `[""]` removes the image's entrypoint.
fn entrypoint(at: &str, value: &Value) -> Result<Vec<String>, String> {
    let words = command_words(at, value)?;
    Ok(if words == [""] { Vec::new() } else { words })
}

/// Reads the mounts in `volumes` into `container`. Returns the options of the bind mounts that have
/// any, by their path in the container, because those are stored separately.
fn read_volumes(
    fields: &Fields,
    container: &mut ContainerSpec,
) -> Result<BTreeMap<String, Vec<BindOption>>, String> {
    let mut options_by_path = BTreeMap::new();
    for (mount, bind_options) in fields.read("volumes", mounts)?.unwrap_or_default() {
        if !bind_options.is_empty() {
            options_by_path.insert(mount.path.clone(), bind_options);
        }
        container.mounts.push(mount);
    }
    container.mounts.shrink_to_fit();
    Ok(options_by_path)
}

/// Reads `pid`, `capabilities` and `privileged`, which weaken or tighten a container's isolation.
fn read_privileges(fields: &Fields, container: &mut ContainerSpec) -> Result<(), String> {
    container.host_pids = fields.read_choice("pid", &["own", "host"])? == Some("host");
    if let Some(capabilities) = fields.nested_object("capabilities", &["add", "drop"])? {
        container.capabilities_added =
            capabilities.read("add", capability_names)?.unwrap_or_default();
        container.capabilities_dropped =
            capabilities.read("drop", capability_names)?.unwrap_or_default();
    }
    container.privileged = fields.read_flag("privileged")?;
    Ok(())
}

/// Reads `devices` into `container`. Returns the devices that get another path in the container, as
/// a map from the path on the node to that path, because those are stored separately.
fn read_devices(
    fields: &Fields,
    container: &mut ContainerSpec,
) -> Result<BTreeMap<String, String>, String> {
    let devices = fields.read("devices", devices)?.unwrap_or_default();
    container.devices = devices.iter().map(|(on_node, _)| on_node.clone()).collect();
    Ok(devices.into_iter().filter(|(on_node, in_container)| on_node != in_container).collect())
}

/// Reads `shared_tmpfs`, whose entries like `"sockets:/run/php"` mount a named tmpfs that several
/// services share. Call this after `volumes` and `tmpfs` have been read.
fn read_shared_tmpfs(fields: &Fields, container: &mut ContainerSpec) -> Result<(), String> {
    // An entry is written like the mount of a named volume.
    for (mount, _) in fields.read("shared_tmpfs", mounts)?.unwrap_or_default() {
        if !matches!(mount.source, MountSource::Volume(_)) || mount.subpath.is_some() {
            return Err("`shared_tmpfs` needs a name and a path, like \"sockets:/run/php\"".into());
        }
        if container.mounts.iter().any(|other| other.path == mount.path) {
            return Err(format!(
                "`volumes` and `shared_tmpfs` both have {}",
                truncated(&mount.path)
            ));
        }
        // Options like the size come from the entry in `tmpfs` with the same path, if there is one.
        let container_options = container.extra_options.as_ref();
        let mount_options = container_options.and_then(|options| options.tmpfs.get(&mount.path));
        container.mounts.push(Mount {
            tmpfs: Some(mount_options.cloned().unwrap_or_default()),
            // Unlike a volume, the tmpfs gets no copy of the image's files at that path.
            initial_content: Some(MountContent::Nothing),
            ..mount
        });
    }
    Ok(())
}

/// Limits the number of a container's volumes, and refuses several replicas of a service with a
/// volume: a volume is a folder on one node, and two tasks that write to the same database files
/// would corrupt them. A service from a Compose file may have any fixed number of replicas, as in
/// Docker. A service on every node gets a volume on each of them.
fn check_volumes(container: &ContainerSpec, spec: &mut ServiceSpec) -> Result<(), String> {
    let Some(volume) = container.volumes().next() else { return Ok(()) };
    if container.volumes().count() > VOLUMES_PER_SERVICE_MAX {
        return Err(format!("`volumes` has more than {VOLUMES_PER_SERVICE_MAX} volumes"));
    }
    match spec.replicas {
        Replicas::Count(0 | 1) | Replicas::EveryNode => Ok(()),
        Replicas::Count(_) if container.is_from_compose() => Ok(()),
        _ => Err(format!(
            "`replicas` is at most 1 with the volume `{volume}`: a volume is on one node, and \
             only one task may write to it"
        )),
    }
}

/// Reads `image`: the name of an image, or a path beginning with `./` from which `disco apply`
/// builds one.
fn image(at: &str, value: &Value) -> Result<String, String> {
    let name = text(at, value)?;
    if name.starts_with("./") {
        return project_path(at, value);
    }
    let is_valid =
        !name.is_empty() && name.len() <= 512 && name.chars().all(|c| c.is_ascii_graphic());
    if is_valid {
        Ok(name)
    } else {
        Err(format!(
            "`{at}` must be the name of an image, like \"postgres:16\", not {}",
            describe_value(value)
        ))
    }
}

/// Reads the path of a file or folder beside cluster.js, and normalizes it to the form `./web`.
/// `disco apply` builds an image from it.
fn project_path(at: &str, value: &Value) -> Result<String, String> {
    let path = normalize_relative_path(&text(at, value)?);
    path.ok_or_else(|| {
        format!(
            "`{at}` must be a file or folder beside cluster.js, like \"./web\", not {}",
            describe_value(value)
        )
    })
}

/// Reads a list of mounts, each a string like `"data:/data"` or an object for an NFS share. Returns
/// each mount with its options for bind mounts, and refuses two mounts at the same path.
fn mounts(at: &str, value: &Value) -> Result<Vec<(Mount, Vec<BindOption>)>, String> {
    let Value::Array(items) = value else {
        return Err(format!("`{at}` must be a list of strings, not {}", describe_value(value)));
    };
    let mut mounts = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let at = format!("{at}[{index}]");
        if item.is_object() {
            mounts.push((nfs::read(&at, item)?, Vec::new()));
        } else {
            mounts.push(mount(&at, &text(&at, item)?)?);
        }
    }

    if mounts.len() > MOUNTS_MAX {
        return Err(format!(
            "`{at}` has {} entries, but at most {MOUNTS_MAX} are allowed",
            mounts.len()
        ));
    }
    for (index, (mount, _)) in mounts.iter().enumerate() {
        if mounts[..index].iter().any(|(earlier, _)| earlier.path == mount.path) {
            return Err(format!("`{at}` has the path {} twice", truncated(&mount.path)));
        }
    }
    Ok(mounts)
}

/// Parses a mount written as `SOURCE:PATH` or `SOURCE:PATH:OPTIONS`, as in a Compose file. Returns
/// the mount, and those of its options that only a bind mount can have.
fn mount(at: &str, text: &str) -> Result<(Mount, Vec<BindOption>), String> {
    let form = "like \"data:/var/lib/data\", \"./site:/site:ro\" or \"/mnt/photos:/photos:ro\"";
    let parts: Vec<&str> = text.split(':').collect();
    let (source, path, options): (_, _, Vec<&str>) = match parts[..] {
        [source, path] => (source, path, Vec::new()),
        [source, path, options] if options.split(',').all(is_mount_option) => {
            (source, path, options.split(',').collect())
        }
        _ => return Err(format!("`{at}` must be {form}, not \"{}\"", truncated(text))),
    };
    let source = mount_source(at, source)?;
    let is_volume = matches!(source, MountSource::Volume(_));

    let is_listed = |option: &BindOption| options.contains(&option.as_str());
    let bind_options: Vec<BindOption> = BindOption::ALL.into_iter().filter(is_listed).collect();
    if is_volume && let Some(option) = bind_options.first() {
        return Err(format!("`{at}`: `{}` is for a folder, not for a volume", option.as_str()));
    }
    let subpath = volume_subpath(at, &options, is_volume)?;

    // A new volume gets a copy of the image's files at its path, unless it has `nocopy`. Other
    // sources never get one, so the option is ignored for them.
    let starts_empty = is_volume && options.contains(&"nocopy");
    let mount = Mount {
        source,
        path: container_path(at, path)?,
        read_only: options.contains(&"ro"),
        initial_content: starts_empty.then_some(MountContent::Nothing),
        subpath,
        tmpfs: None,
    };
    Ok((mount, bind_options))
}

/// Whether this is a valid option in the third part of `SOURCE:PATH:OPTIONS`.
fn is_mount_option(option: &str) -> bool {
    ["ro", "rw", "nocopy"].contains(&option)
        || option.starts_with("subpath=")
        || BindOption::ALL.iter().any(|bind_option| bind_option.as_str() == option)
}

/// Parses the source of a mount: a path relative to the project's folder on the user's machine, an
/// absolute path on the node, or the name of a volume.
fn mount_source(at: &str, source: &str) -> Result<MountSource, String> {
    if source.starts_with('.') {
        let Some(path) = normalize_local_source(source) else {
            return Err(format!(
                "`{at}`: `{}` must be a path like ./site or ../site",
                truncated(source)
            ));
        };
        Ok(MountSource::Local(LocalFiles::new(path)))
    } else if source.starts_with('/') {
        Ok(MountSource::Node(source.to_owned()))
    } else if is_new_name(source) {
        Ok(MountSource::Volume(source.to_owned()))
    } else {
        Err(format!(
            "`{at}`: `{}` is neither the name of a volume, nor a path beside cluster.js that \
             begins with `./`, nor an absolute path on the node",
            truncated(source)
        ))
    }
}

/// Normalizes a mount's relative source path, so that `./site/` becomes `./site`, and `../site`
/// becomes `./../site`. Returns `None` if it is invalid.
///
/// `..` is allowed only at the start. `disco` later accepts such a path above the project's folder
/// only if the nodes run on the user's machine.
fn normalize_local_source(source: &str) -> Option<String> {
    let segments: Vec<&str> = source.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let leading_parents = segments.iter().take_while(|part| **part == "..").count();
    let rest = segments[leading_parents..].join("/");
    let is_rest_valid = normalize_relative_path(&format!("./{rest}")).is_some();
    is_rest_valid.then(|| format!("./{}", segments.join("/")))
}

/// Returns the value of `subpath=` among a mount's `options`, which mounts only that folder of a
/// volume. Fails if the source is not a volume, or the path could lead out of it.
fn volume_subpath(at: &str, options: &[&str], is_volume: bool) -> Result<Option<String>, String> {
    let Some(subpath) = options.iter().find_map(|option| option.strip_prefix("subpath=")) else {
        return Ok(None);
    };
    let has_invalid_segment = subpath.split('/').any(|part| matches!(part, "" | "." | ".."));
    if has_invalid_segment || !is_volume {
        return Err(format!("`{at}`: `subpath` must be a path inside a volume, like `app/logs`"));
    }
    Ok(Some(subpath.to_owned()))
}

/// Reads `volumes_from`, the services whose volumes this container mounts too. Each entry is
/// `SERVICE`, `SERVICE:ro` or `SERVICE:rw`.
fn volumes_from(at: &str, value: &Value) -> Result<Vec<VolumesFrom>, String> {
    let mut sources = Vec::new();
    for entry in string_list(at, value)? {
        let source = VolumesFrom::parse(&entry);
        // Check only the syntax, by the rules for naming a new service.
        let is_valid_name = is_new_name(&source.service);
        if !is_valid_name {
            return Err(format!(
                "`{at}`: `{}` is not a service of this project, like \"app\" or \"app:ro\"",
                truncated(&entry)
            ));
        }
        sources.push(source);
    }
    Ok(sources)
}

/// Reads a host name. The rules are those of RFC 1123, section 2.1, plus `_`, which Docker allows.
fn hostname(at: &str, value: &Value) -> Result<String, String> {
    let name = text(at, value)?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    let is_valid = !name.is_empty()
        && name.len() <= 63
        && name.chars().all(is_allowed)
        && !name.starts_with(['-', '.']);
    if is_valid {
        Ok(name)
    } else {
        Err(format!(
            "`{at}` must have 1 to 63 letters, digits, `-`, `_` and `.`, not {}",
            describe_value(value)
        ))
    }
}

/// Reads a list of Linux capabilities, and normalizes them to upper case without `CAP_`.
fn capability_names(at: &str, value: &Value) -> Result<Vec<String>, String> {
    let mut names = Vec::new();
    for written in string_list(at, value)? {
        let upper_case = written.to_ascii_uppercase();
        let name = upper_case.strip_prefix("CAP_").unwrap_or(&upper_case);
        if !CAPABILITIES.contains(&name) {
            return Err(format!("`{at}`: there is no capability `{}`", truncated(&written)));
        }
        names.push(name.to_owned());
    }
    Ok(names)
}

/// Reads `devices`, whose entries are `DEVICE` or `DEVICE:PATH`. Returns each device's path on the
/// node and its path in the container.
fn devices(at: &str, value: &Value) -> Result<Vec<(String, String)>, String> {
    let mut devices = Vec::new();
    for entry in string_list(at, value)? {
        let (on_node, in_container) = match entry.split_once(":/dev/") {
            Some((on_node, name)) => (on_node, format!("/dev/{name}")),
            None => (entry.as_str(), entry.clone()),
        };
        if !is_valid_device_mapping(on_node, &in_container) {
            return Err(format!(
                "`{at}`: `{}` is not a path of a device, like \"/dev/ttyUSB0\", or a CDI name, \
                 like \"nvidia.com/gpu=all\"",
                truncated(&entry)
            ));
        }
        devices.push((on_node.to_owned(), in_container));
    }
    Ok(devices)
}

/// Whether the device `on_node` can appear in a container at the path `in_container`.
fn is_valid_device_mapping(on_node: &str, in_container: &str) -> bool {
    let is_below_dev = |path: &str| path.starts_with("/dev/") && !path.contains("..");
    if is_below_dev(on_node) && is_below_dev(in_container) {
        return true;
    }
    // All of `/dev` and a CDI (Container Device Interface) name, like `nvidia.com/gpu=all`, are
    // allowed too, but cannot get another path.
    (on_node == "/dev" || is_cdi_device(on_node)) && in_container == on_node
}

/// Reads `hosts`, the extra entries for the container's /etc/hosts. Each name maps to an IP
/// address, or to `"node"` for the node that runs the container.
fn hosts(at: &str, value: &Value) -> Result<BTreeMap<String, String>, String> {
    let hosts = string_map(at, value)?;
    for (name, address) in &hosts {
        // In /etc/hosts, `#` would begin a comment.
        let is_valid_name =
            !name.is_empty() && name.chars().all(|c| c.is_ascii_graphic() && c != '#');
        let is_valid_address = address == "node" || address.parse::<std::net::IpAddr>().is_ok();
        if !is_valid_name || !is_valid_address {
            return Err(format!(
                "`{at}.{}` must be an address like \"10.0.0.9\", or \"node\"",
                truncated(name)
            ));
        }
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse;
    use serde_json::json;

    fn with(more: &Value) -> Value {
        let mut spec = json!({ "image": "postgres:16" });
        spec.as_object_mut()
            .expect("the spec is an object")
            .extend(more.as_object().expect("the spec is an object").clone());
        spec
    }

    #[test]
    fn every_option_of_a_container_is_read() {
        let spec = with(&json!({
            "command": ["postgres", "-c", "fsync=on"], "entrypoint": ["/entry"],
            "volumes": ["data:/var/lib/data", "/mnt/photos:/photos:ro", "./conf//x/:/x"],
            "tmpfs": ["/run/"], "shm": "256MiB", "read_only": true, "hostname": "db", "init": true, "network": "host", "pid": "host",
            "capabilities": { "add": ["CAP_NET_ADMIN"], "drop": ["all"] }, "privileged": true, "devices": ["/dev/ttyUSB0"],
            "hosts": { "registry": "10.0.0.9", "host": "node" }, "pids": 100, "limits": { "nofile": 4096 },
        }));
        let spec = parse("db", &spec).expect("the spec is valid");
        let expected = ContainerSpec {
            image: Image { name: "postgres:16".into(), digest: None },
            entrypoint: Some(vec!["/entry".into()]),
            mounts: vec![
                Mount {
                    source: MountSource::Volume("data".into()),
                    path: "/var/lib/data".into(),
                    read_only: false,
                    initial_content: None,
                    subpath: None,
                    tmpfs: None,
                },
                Mount {
                    source: MountSource::Node("/mnt/photos".into()),
                    path: "/photos".into(),
                    read_only: true,
                    initial_content: None,
                    subpath: None,
                    tmpfs: None,
                },
                Mount {
                    source: MountSource::Local(LocalFiles::new("./conf/x".into())),
                    path: "/x".into(),
                    read_only: false,
                    initial_content: None,
                    subpath: None,
                    tmpfs: None,
                },
            ],
            tmpfs: vec!["/run".into()],
            shm_bytes: Some(256 << 20),
            read_only: true,
            hostname: Some("db".into()),
            init: true,
            host_network: true,
            host_pids: true,
            capabilities_added: vec!["NET_ADMIN".into()],
            capabilities_dropped: vec!["ALL".into()],
            privileged: true,
            devices: vec!["/dev/ttyUSB0".into()],
            hosts: BTreeMap::from([
                ("registry".into(), "10.0.0.9".into()),
                ("host".into(), "node".into()),
            ]),
            pids_max: Some(100),
            files_max: Some(4096),
            files: BTreeMap::new(),
            lease_ms: None,
            extra_options: None,
            image_volumes: None,
            volumes_from: None,
            shared_folders: None,
        };
        assert_eq!(spec.container.as_deref(), Some(&expected));
        assert_eq!(
            parse("db", &with(&json!({}))).map(|spec| spec.command),
            Ok(Vec::new()),
            "the image names the program"
        );
    }

    #[test]
    fn an_image_may_be_made_of_a_file_or_folder_beside_the_script() {
        for (spec, name) in [
            (json!({ "image": "./app.tar" }), "./app.tar"),
            (json!({ "build": "." }), "./"),
            (json!({ "build": "web/" }), "./web"),
            (json!({ "build": "./a//b" }), "./a/b"),
        ] {
            assert_eq!(
                parse("db", &spec)
                    .expect("the spec is valid")
                    .container
                    .expect("the service has an image")
                    .image
                    .name,
                name
            );
        }
    }

    #[test]
    fn a_wrong_option_of_a_container_is_named() {
        let table = [
            (
                json!({ "command": ["/bin/web"], "volumes": ["data:/data"] }),
                "`volumes` needs `image`",
            ),
            (with(&json!({ "image": "two words" })), "`image` must be the name of an image"),
            (
                with(&json!({ "image": "./../app.tar" })),
                "`image` must be a file or folder beside cluster.js",
            ),
            (with(&json!({ "build": "." })), "`build` makes the image, so leave out `image`"),
            (
                json!({ "image": "./../a" }),
                "`image` must be a file or folder beside cluster.js, like \"./web\", not \
                 \"./../a\"",
            ),
            (
                with(&json!({ "volumes": ["data"] })),
                "`volumes[0]` must be like \"data:/var/lib/data\"",
            ),
            (
                with(&json!({ "volumes": ["data:data"] })),
                "`data` is not an absolute path inside the container",
            ),
            (
                with(&json!({ "volumes": ["data:/"] })),
                "`/` is not an absolute path inside the container",
            ),
            (
                with(&json!({ "volumes": ["a b:/data"] })),
                "`a b` is neither the name of a volume, nor",
            ),
            (
                with(&json!({ "volumes": ["a:/data", "b:/data/"] })),
                "`volumes` has the path /data twice",
            ),
            (
                with(&json!({ "volumes": ["./a/../b:/site"] })),
                "`./a/../b` must be a path like ./site or ../site",
            ),
            (
                with(&json!({ "volumes": ["site/html:/site"] })),
                "nor a path beside cluster.js that begins with `./`",
            ),
            (
                with(&json!({ "volumes": ["data:/data"], "replicas": 2 })),
                "`replicas` is at most 1 with the volume `data`",
            ),
            (
                with(&json!({ "volumes": ["data:/data"], "replicas": { "max": 2 } })),
                "`replicas` is at most 1",
            ),
            (with(&json!({ "capabilities": { "add": ["FLY"] } })), "there is no capability `FLY`"),
            (with(&json!({ "volumes": ["a:/a:subpath=../b"] })), "a path inside a volume"),
            (with(&json!({ "volumes": ["/a:/a:subpath=b"] })), "a path inside a volume"),
            (with(&json!({ "shared_tmpfs": ["./a:/a"] })), "needs a name and a path"),
            (with(&json!({ "hosts": { "a": "somewhere" } })), "`hosts.a` must be an address"),
            (
                with(&json!({ "devices": ["/etc/shadow"] })),
                "`/etc/shadow` is not a path of a device",
            ),
            (with(&json!({ "network": "bridge" })), "`network` must be one of \"own\", \"host\""),
            (with(&json!({ "hostname": "-x" })), "`hostname` must have 1 to 63 letters"),
        ];
        for (spec, expected) in table {
            let error = parse("db", &spec).expect_err(expected);
            assert!(error.contains(expected), "{spec}\n--- gave\n{error}\n--- not\n{expected}");
        }
    }
}
