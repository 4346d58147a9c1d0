//! Converts a service's mounts: volumes, bind mounts and tmpfs.

use super::{Service, fitting, full_name, plain_name};
use crate::{
    side_services::texts_in,
    yaml::{Entry, FilePosition, Node, Value},
};
use disco_model::{
    services::{
        container_options::{BindOption, Tmpfs},
        docker::is_socket,
    },
    volumes::nfs::NfsShare,
};
use serde_json::{Map as Options, Value as Json, json};
use std::{collections::BTreeMap, path::Path};

/// One entry of `volumes`.
#[derive(Default)]
struct Mount {
    /// Empty: a volume without a name.
    source: String,
    target: String,
    /// The mount's `type`. If it is `None`, the form of `source` decides whether the mount is a
    /// volume or a folder.
    kind: Option<String>,
    read_only: bool,
    no_copy: bool,
    subpath: Option<String>,
    /// The options of a tmpfs.
    options: Vec<String>,
    /// The options of a folder.
    binds: Vec<BindOption>,
}

/// An entry of `volumes` with only a path in the container. The names are those in the project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnonymousVolume {
    pub service: String,
    pub name: String,
    /// Where it gets the image's files from. `None`: it has `nocopy`.
    pub filled_from: Option<String>,
}

/// The source and the target of each volume and folder in a declaration.
pub fn mounts_of(options: &Options<String, Json>) -> impl Iterator<Item = (&str, &str)> {
    let mounts = options.get("volumes").and_then(Json::as_array).into_iter().flatten();
    mounts.filter_map(|mount| {
        let mut parts = mount.as_str()?.split(':');
        parts.next().zip(parts.next())
    })
}

enum Named {
    /// Its name in the declaration, and whether another project may have it.
    Volume(String, bool),
    Folder(String),
    /// The options of a tmpfs.
    InMemory(String),
    Nfs(NfsShare),
}

pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    let mut volumes = Vec::new();
    let mut tmpfs = Vec::new();
    let mut shared_tmpfs = Vec::new();
    let mut mounts = Vec::new();
    for item in service.get("volumes").map_or(Ok(&[][..]), Node::items)? {
        mounts.push((
            item,
            if let Value::Map(_) = item.value {
                long(service, item)?
            } else {
                short(service, &item.place, &item.string()?)?
            },
        ));
    }

    // Of two mounts at one path, the last one counts.
    let last: BTreeMap<&Path, usize> =
        mounts.iter().enumerate().map(|(at, (_, mount))| (Path::new(&mount.target), at)).collect();
    for (_, (item, mount)) in
        mounts.iter().enumerate().filter(|(at, (_, mount))| last[Path::new(&mount.target)] == *at)
    {
        if !mount.target.starts_with('/') {
            return Err(item
                .place
                .error(format!("`{}` is not an absolute path in the container", mount.target)));
        }
        if mount.kind.as_deref() == Some("tmpfs") {
            let options: Vec<&str> = mount
                .options
                .iter()
                .map(String::as_str)
                .chain(mount.read_only.then_some("ro"))
                .collect();
            tmpfs.push(in_memory(&mount.target, &options.join(","), &item.place)?);
            continue;
        }

        let is_path =
            mount.source.starts_with(['.', '/', '~']) || mount.kind.as_deref() == Some("bind");
        let mut binds = mount.binds.clone();
        let below = |path: String| match &mount.subpath {
            Some(subpath) => format!("{}/{subpath}", path.trim_end_matches('/')),
            None => path,
        };
        let source = match &*mount.source {
            path if is_socket(path) && path.starts_with('/') => {
                // A socket works alike if it is read-only, and then does not count as data that
                // binds the service to its node.
                volumes.push(json!(format!("{path}:{}:ro", mount.target)));
                continue;
            }
            path if is_path => service.path(path, &item.place)?,
            "" => {
                let owner = full_name(service.shared.stack, service.name);
                let name = fitting(format!("{owner}{}", plain_name(&mount.target)));
                service.anonymous_volumes.push(AnonymousVolume {
                    service: owner,
                    name: name.clone(),
                    filled_from: (!mount.no_copy).then(|| mount.target.clone()),
                });
                name
            }
            name => match volume(service, name, &item.place)? {
                Named::Folder(path) => {
                    binds.extend((!mount.no_copy && !mount.read_only).then_some(BindOption::Copy));
                    binds.extend(mount.subpath.is_some().then_some(BindOption::NoCreate));
                    below(path)
                }
                Named::Volume(full, is_shared) => {
                    let full = fitting(full);
                    let node = service.defined("volumes", name, &item.place)?;
                    let options = super::x_disco::of_volume(service, node)?;
                    service.volume_options.extend(options.map(|options| (full.clone(), options)));
                    service.shared_volumes.extend(is_shared.then(|| full.clone()));
                    full
                }
                Named::Nfs(share) => {
                    volumes
                        .push(json!({ "nfs": below(share.source), "at": mount.target, "options": share.options, "read_only": mount.read_only }));
                    continue;
                }
                Named::InMemory(options) => {
                    let mounts_it = |other: &&Entry| {
                        texts_in(other, &["volumes"])
                            .iter()
                            .any(|text| text.split([':', '=']).any(|part| part == name))
                    };
                    if mount.subpath.is_some() {
                        return Err(item
                            .place
                            .error("a tmpfs begins empty, so it has no `subpath`"));
                    }
                    let is_shared = service.all().iter().filter(mounts_it).count() > 1;
                    let mode = service.get("deploy").and_then(|deploy| deploy.field("mode"));
                    if is_shared && mode.is_some_and(|mode| mode.string() == Ok("global".into())) {
                        let why = format!(
                            "`{}` runs on each node, so it gets a tmpfs of its own for `{name}`",
                            service.name
                        );
                        service.shared.notes.warn(&item.place, why);
                    } else if is_shared {
                        let volume = full_name(service.shared.stack, name);
                        let mode = if mount.read_only { ":ro" } else { "" };
                        shared_tmpfs.push(format!("{volume}:{}{mode}", mount.target));
                    }
                    tmpfs.push(in_memory(&mount.target, &options, &item.place)?);
                    continue;
                }
            },
        };

        if source.starts_with('.') {
            service.mounts.push((source.clone(), item.place.to_string()));
        }
        if mount.binds.contains(&BindOption::NoCreate)
            && source.starts_with('.')
            && !service.shared.project.join(&source).exists()
        {
            return Err(item.place.error(format!(
                "{} does not exist, and `create_host_path` is false",
                mount.source
            )));
        }

        // Write the mount as `SOURCE:TARGET:OPTIONS`.
        let flags = [(mount.read_only, "ro"), (mount.no_copy, "nocopy")]
            .into_iter()
            .filter_map(|(is_set, word)| is_set.then_some(word));
        let mut options: Vec<String> = flags.map(str::to_owned).collect();
        if source.starts_with(['.', '/']) {
            options.extend(binds.iter().map(|option| option.as_str().to_owned()));
        } else if let Some(subpath) = &mount.subpath {
            options.push(format!("subpath={subpath}"));
        }
        volumes.push(
            format!("{source}:{}:{}", mount.target, options.join(",")).trim_end_matches(':').into(),
        );
    }

    for (place, text) in service.get("tmpfs").map_or(Ok(Vec::new()), Node::texts)? {
        let (path, options) = text.text.split_once(':').unwrap_or((&text.text, ""));
        tmpfs.push(in_memory(path, options, place)?);
    }

    if !volumes.is_empty() {
        service.set("volumes", volumes);
    }
    if !shared_tmpfs.is_empty() {
        service.set("shared_tmpfs", shared_tmpfs);
    }
    if !tmpfs.is_empty() {
        service.set("tmpfs", tmpfs);
    }
    service.get("volumes_from").map_or(Ok(()), |node| volumes_from(service, node))
}

fn volumes_from(service: &mut Service, node: &Node) -> Result<(), String> {
    let mut sources = Vec::new();
    for (place, text) in node.texts()? {
        let (name, mode) = match text.text.split(':').collect::<Vec<_>>()[..] {
            [name] | [name, "rw"] => (name, ""),
            [name, "ro"] => (name, ":ro"),
            _ => {
                return Err(place.error(format!(
                    "`{}` is not a service of this file, like `app` or `app:ro`",
                    text.text
                )));
            }
        };
        service.must_run(name, place)?;
        service.start_after(name);
        sources.push(format!("{}{mode}", full_name(service.shared.stack, name)));
    }
    service.set("volumes_from", sources);
    Ok(())
}

/// An entry of the option `tmpfs`.
fn in_memory(path: &str, options: &str, place: &FilePosition) -> Result<String, String> {
    Tmpfs::parse(options).map_err(|why| place.error(format!("the tmpfs at {path}: {why}")))?;
    Ok(if options.is_empty() { path.to_owned() } else { format!("{path}:{options}") })
}

/// `TARGET`, `SOURCE:TARGET` or `SOURCE:TARGET:OPTIONS`.
fn short(service: &Service, place: &FilePosition, text: &str) -> Result<Mount, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => {
            return Err(
                place.error(format!("`{text}` is not a volume like \"data:/var/lib/data\""))
            );
        }
    };

    let mut mount =
        Mount { source: source.to_owned(), target: target.to_owned(), ..Mount::default() };
    for option in options.split(',') {
        match option {
            "ro" => mount.read_only = true,
            // These options can safely be ignored: Disco has no SELinux labels, and `cached` and
            // `delegated` are for Docker on a Mac.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private"
            | "rprivate" => {}
            "nocopy" => mount.no_copy = true,
            "shared" | "rshared" | "slave" | "rslave" => {
                propagate(service, place, option, &mut mount)
            }
            // Docker skips it too, so the mount can be written.
            other => service.shared.notes.warn(
                place,
                format!(
                    "`{other}` of {target} in `{}` is not a volume option, and has no effect",
                    service.name
                ),
            ),
        }
    }
    Ok(mount)
}

fn propagate(service: &Service, place: &FilePosition, how: &str, mount: &mut Mount) {
    if how.ends_with("shared") {
        service.shared.notes.warn(
            place,
            format!(
                "`{how}` is treated as `rslave`: what `{}` mounts does not appear on the node",
                service.name
            ),
        );
    }
    mount.binds.extend((!how.ends_with("private")).then_some(BindOption::Slave));
}

fn long(service: &Service, node: &Node) -> Result<Mount, String> {
    let mut mount = Mount::default();
    let known = [
        "type",
        "source",
        "target",
        "read_only",
        "consistency",
        "bind",
        "volume",
        "tmpfs",
        "image",
    ];
    for (field, value) in node.fields(&known)? {
        match field {
            _ if value.is_null() => {}
            "type" => mount.kind = Some(value.string()?),
            "source" => mount.source = value.string()?,
            "target" => mount.target = value.string()?,
            "read_only" => mount.read_only = value.boolean()?,
            "bind" | "volume" | "tmpfs" => {
                for (option, value) in value.fields(&[
                    "propagation",
                    "create_host_path",
                    "selinux",
                    "recursive",
                    "nocopy",
                    "subpath",
                    "labels",
                    "size",
                    "mode",
                ])? {
                    match option {
                        "subpath" => mount.subpath = subpath(value)?,
                        "selinux" => {}
                        "create_host_path" => {
                            mount.binds.extend((!value.boolean()?).then_some(BindOption::NoCreate))
                        }
                        "propagation" => {
                            propagate(service, &value.place, &value.string()?, &mut mount)
                        }
                        "nocopy" => mount.no_copy = value.boolean()?,
                        "size" => mount.options.push(format!("size={}", value.size()?)),
                        "mode" => mount.options.push(format!("mode={:o}", value.mode()?)),
                        _ => service.shared.notes.warn(
                            &value.place,
                            format!("`{option}` of a volume of `{}` has no effect", service.name),
                        ),
                    }
                }
            }
            _ => {}
        }
    }

    match mount.kind.as_deref() {
        Some("volume" | "bind" | "tmpfs") => Ok(mount),
        Some(other) => {
            Err(node.place.error(format!("a volume of the type `{other}` is not supported")))
        }
        None => Err(node.place.error("a volume needs a `type`: volume, bind or tmpfs")),
    }
}

/// `None`: all of the volume.
fn subpath(node: &Node) -> Result<Option<String>, String> {
    let text = node.string()?;
    let parts: Vec<&str> = text.split('/').filter(|part| !["", "."].contains(part)).collect();
    if text.starts_with('/') || parts.contains(&"..") || text.contains([':', ',']) {
        let form = "a path inside the volume like `app/logs`, without `:` and `,`";
        return Err(node.place.error(format!("`subpath` must be {form}")));
    }
    Ok((!parts.is_empty()).then(|| parts.join("/")))
}

/// Looks up a named volume in the top-level `volumes` section, and returns what it stands for.
fn volume(service: &Service, name: &str, place: &FilePosition) -> Result<Named, String> {
    let node = service.defined("volumes", name, place)?;
    let own = format!("{}-{}", service.shared.stack, plain_name(name));
    if node.is_null() {
        return Ok(Named::Volume(own, false));
    }

    let mut options = Options::new();
    let mut is_external = false;
    let mut named = None;
    for (field, value) in node.fields(&["name", "external", "driver", "driver_opts", "labels"])? {
        match field {
            _ if value.is_null() => {}
            "name" => named = Some(plain_name(&value.string()?)),
            "external" => {
                let (external, name) = value.external()?;
                (is_external, named) = (external, name.map(|name| plain_name(&name)).or(named));
            }
            "driver" if value.string()? != "local" => {
                return Err(value.place.error(format!(
                    "the volume `{name}` needs the driver `{}`, which is not supported",
                    value.string()?
                )));
            }
            "driver_opts" => {
                options = value
                    .pairs(&['='])?
                    .into_iter()
                    .map(|pair| (pair.name, json!(pair.value.map(|text| text.text))))
                    .collect()
            }
            "labels" => service.shared.notes.warn_once(
                &format!("volume {name}"),
                &value.place,
                "labels have no effect",
            ),
            _ => {}
        }
    }

    // An external volume exists before the stack, so its name does not get the stack's name as a
    // prefix.
    let is_shared = is_external || named.is_some() && service.shared.is_on_machine;
    let full = named.unwrap_or_else(|| if is_external { plain_name(name) } else { own });
    let option = |name: &str| options.get(name).and_then(Json::as_str).unwrap_or_default();
    match (option("type"), option("device")) {
        (kind, device) if (kind, device) != ("", "") && node.field("x-disco").is_some() => {
            Err(node.place.error(format!(
                "the volume `{name}` has `driver_opts`, so `x-disco` cannot apply to it"
            )))
        }
        ("", "") => Ok(Named::Volume(full, is_shared)),
        // Unlike `tmpfs`, such a volume may hold programs.
        ("tmpfs", _) => {
            Ok(Named::InMemory(format!("exec,{}", option("o")).trim_end_matches(',').to_owned()))
        }
        ("none" | "", device) if option("o").contains("bind") => {
            service.path(device, &node.place).map(Named::Folder)
        }
        (kind @ ("nfs" | "nfs4"), device) => {
            nfs(kind, device, option("o")).map(Named::Nfs).ok_or_else(|| {
                node.place.error(format!(
                    "the volume `{name}` needs a server and a path, like `o: addr=10.0.0.9` and \
                     `device: \":/photos\"`"
                ))
            })
        }
        (kind, _) => Err(node.place.error(format!(
            "the volume `{name}` is on `{kind}`, which is not supported: mount it on the node, \
             and bind-mount that folder"
        ))),
    }
}

/// Docker gives these to the kernel as they are. There, `addr` names the server, and the type
/// decides the default version.
fn nfs(kind: &str, device: &str, options: &str) -> Option<NfsShare> {
    let (named, path) = device.split_once(":/")?;
    let options = || options.split(',').map(str::trim).filter(|option| !option.is_empty());
    let host = options()
        .find_map(|option| option.strip_prefix("addr="))
        .unwrap_or(named)
        .trim_matches(['[', ']']);
    let source =
        if host.contains(':') { format!("[{host}]:/{path}") } else { format!("{host}:/{path}") };
    let mut others: Vec<&str> = options().filter(|option| !option.starts_with("addr=")).collect();
    let mut share = NfsShare { source, options: others.join(",") };
    if !share.names_version() {
        others.insert(0, if kind == "nfs4" { "vers=4" } else { "vers=3" });
        share.options = others.join(",");
    }
    share.host().is_some().then_some(share)
}
