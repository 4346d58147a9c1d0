//! What a service mounts into its container: volumes, folders, files, secrets and configurations.

use super::{Service, plain_name};
use crate::compose::load::plain_path;
use crate::compose::yaml::{Node, Place, Value};
use serde_json::{Map as Options, Value as Json, json};

pub const NO_DOCKER: &str = "Disco runs containers without Docker, so this service cannot use the Docker API";

/// One entry of `volumes`.
#[derive(Default)]
struct Mount {
    /// Empty: a volume without a name.
    source: String,
    target: String,
    /// The mount's `type`. If it is `None`, the form of `source` decides whether the mount is a volume or a folder.
    kind: Option<String>,
    read_only: bool,
}

pub fn read(service: &mut Service) -> Result<(), String> {
    let (mut volumes, mut in_memory) = (Vec::new(), Vec::new());
    for item in service.get("volumes").map_or(Ok(&[][..]), Node::items)? {
        let mount = if let Value::Map(_) = item.value { long(service, item)? } else { short(service, &item.place, &item.string()?)? };
        if !mount.target.starts_with('/') {
            return Err(item.place.error(format!("`{}` is not an absolute path in the container", mount.target)));
        }
        if mount.kind.as_deref() == Some("tmpfs") {
            in_memory.push(mount.target);
            continue;
        }
        let is_path = mount.source.starts_with(['.', '/', '~']) || mount.kind.as_deref() == Some("bind");
        let source = match &*mount.source {
            path if path.ends_with("/docker.sock") || path.ends_with("/podman.sock") => {
                return Err(item.place.error(format!("`{}` cannot mount {path}: {NO_DOCKER}", service.name)));
            }
            path if is_path => service.path(path, &item.place)?,
            "" => format!("{}-{}{}", service.shared.stack, service.name, plain_name(&mount.target)),
            name => match volume(service, name, &item.place)? {
                Some(source) => source,
                None => {
                    in_memory.push(mount.target);
                    continue;
                }
            },
        };
        volumes.push(format!("{source}:{}{}", mount.target, if mount.read_only { ":ro" } else { "" }));
    }
    for (place, text) in service.get("tmpfs").map_or(Ok(Vec::new()), Node::texts)? {
        let (path, options) = text.text.split_once(':').unwrap_or((&text.text, ""));
        if !options.is_empty() {
            service.shared.notes.warn(place, format!("`{options}` has no effect on the in-memory folder {path}"));
        }
        in_memory.push(path.to_owned());
    }
    if !volumes.is_empty() {
        service.set("volumes", volumes);
    }
    if !in_memory.is_empty() {
        service.set("tmpfs", in_memory);
    }
    let mut files = Options::new();
    for section in ["secrets", "configs"] {
        for item in service.get(section).map_or(Ok(&[][..]), Node::items)? {
            let (path, content) = file(service, section, item)?;
            files.insert(path, content);
        }
    }
    if !files.is_empty() {
        service.set("files", files);
    }
    Ok(())
}

/// `TARGET`, `SOURCE:TARGET` or `SOURCE:TARGET:OPTIONS`.
fn short(service: &Service, place: &Place, text: &str) -> Result<Mount, String> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, options) = match parts[..] {
        [target] => ("", target, ""),
        [source, target] => (source, target, ""),
        [source, target, options] => (source, target, options),
        _ => return Err(place.error(format!("`{text}` is not a volume like \"data:/var/lib/data\""))),
    };
    let mut mount = Mount { source: source.to_owned(), target: target.to_owned(), ..Mount::default() };
    for option in options.split(',') {
        match option {
            "ro" => mount.read_only = true,
            // These options can safely be ignored: Disco has no SELinux labels, and `cached` and `delegated` are for Docker on a Mac.
            "" | "rw" | "z" | "Z" | "cached" | "delegated" | "consistent" | "private" | "rprivate" => {}
            "nocopy" | "shared" | "rshared" | "slave" | "rslave" => {
                service.shared.notes.warn(place, format!("`{option}` of {target} in `{}` has no effect", service.name));
            }
            other => return Err(place.error(format!("`{other}` is not a volume option"))),
        }
    }
    Ok(mount)
}

fn long(service: &Service, node: &Node) -> Result<Mount, String> {
    let mut mount = Mount::default();
    let known = ["type", "source", "target", "read_only", "consistency", "bind", "volume", "tmpfs", "image"];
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
                        "subpath" => return Err(value.place.error("`subpath` is not supported: use a volume of its own")),
                        "create_host_path" | "selinux" => {}
                        _ => service.shared.notes.warn(&value.place, format!("`{option}` of a volume of `{}` has no effect", service.name)),
                    }
                }
            }
            _ => {}
        }
    }
    match mount.kind.as_deref() {
        Some("volume" | "bind" | "tmpfs") => Ok(mount),
        Some(other) => Err(node.place.error(format!("a volume of the type `{other}` is not supported"))),
        None => Err(node.place.error("a volume needs a `type`: volume, bind or tmpfs")),
    }
}

/// Looks up a named volume in the top-level `volumes` section, and returns its source for the declaration. `None`: the volume is in memory.
fn volume(service: &Service, name: &str, place: &Place) -> Result<Option<String>, String> {
    let node = service.defined("volumes", name, place)?;
    let own = format!("{}-{}", service.shared.stack, plain_name(name));
    if node.is_null() {
        return Ok(Some(own));
    }
    let (mut options, mut is_external, mut named) = (Options::new(), false, None);
    for (field, value) in node.fields(&["name", "external", "driver", "driver_opts", "labels"])? {
        match field {
            _ if value.is_null() => {}
            "name" => named = Some(plain_name(&value.string()?)),
            "external" => is_external = value.boolean()?,
            "driver" if value.string()? != "local" => {
                return Err(value
                    .place
                    .error(format!("the volume `{name}` needs the driver `{}`, which is not supported", value.string()?)));
            }
            "driver_opts" => {
                options = value.pairs(&['='])?.into_iter().map(|pair| (pair.name, json!(pair.value.map(|text| text.text)))).collect()
            }
            "labels" => service.shared.notes.warn_once(&format!("volume {name}"), &value.place, "labels have no effect"),
            _ => {}
        }
    }
    // An external volume exists before the stack, so its name does not get the stack's name as a prefix.
    let full = named.unwrap_or_else(|| if is_external { plain_name(name) } else { own });
    let option = |name: &str| options.get(name).and_then(Json::as_str).unwrap_or_default();
    match (option("type"), option("device")) {
        ("", "") => Ok(Some(full)),
        ("tmpfs", _) => Ok(None),
        ("none" | "", device) if option("o").contains("bind") => service.path(device, &node.place).map(Some),
        (kind, _) => Err(node
            .place
            .error(format!("the volume `{name}` is on `{kind}`, which is not supported: mount it on the node, and name its folder"))),
    }
}

/// Returns the path in the container and the content of a secret or configuration.
fn file(service: &Service, section: &str, item: &Node) -> Result<(String, Json), String> {
    let (mut source, mut target) = (String::new(), None);
    match &item.value {
        Value::Text(text) => source.clone_from(&text.text),
        _ => {
            for (field, value) in item.fields(&["source", "target", "uid", "gid", "mode"])? {
                match field {
                    "source" => source = value.string()?,
                    "target" => target = Some(value.string()?),
                    _ => service
                        .shared
                        .notes
                        .warn(&value.place, format!("`{field}` has no effect: every user of `{}` can read the file", service.name)),
                }
            }
        }
    }
    let place = &item.place;
    let folder = if section == "secrets" { "/run/secrets/" } else { "/" };
    let path = match target {
        Some(path) if path.starts_with('/') => path,
        name => format!("{folder}{}", name.as_deref().unwrap_or(&source)),
    };
    let secrets = service.shared.secrets;
    for (field, value) in
        service.defined(section, &source, place)?.fields(&["file", "environment", "content", "external", "name", "labels"])?
    {
        let content = match field {
            "file" => {
                let path = value.string()?;
                let text = (service.shared.read)(&plain_path(&value.place.file.folder.join(&path)));
                let text = text.map_err(|e| value.place.error(format!("cannot read {path}: {e}")))?;
                if section == "secrets" { secrets.keep(&source, service.name, &text) } else { json!(text) }
            }
            "environment" => {
                let name = value.string()?;
                let text =
                    service.shared.variables.get(&name).ok_or_else(|| value.place.error(format!("the variable {name} is not set")))?;
                secrets.keep(&name, service.name, text)
            }
            "content" => secrets.value(value.text()?, service.name, &source),
            "external" if section == "secrets" && value.boolean()? => json!({ "secret": source }),
            _ => continue,
        };
        return Ok((path, content));
    }
    Err(place.error(format!("`{source}` in `{section}` needs a `file`, `environment` or `content`")))
}
