//! Converts a service's `secrets` and `configs` into files in its container.

use super::{Service, entries, full_name};
use crate::load::plain_path;
use crate::stored::SecretFile;
use crate::yaml::{Node, Value};
use disco_model::base::digest::Digest;
use disco_pki::sha256;
use serde_json::{Map as Options, Value as Json, json};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The fields of a secret or config with which Docker Swarm fetches or rewrites its content.
pub(super) const DRIVER_FIELDS: [&str; 3] = ["driver", "driver_opts", "template_driver"];

/// A file of `secrets` or `configs` that Docker would mount into a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountedFile {
    /// The service's name in the project.
    pub service: String,
    /// The path on this machine, relative to the project folder if it lies inside.
    pub source: String,
    /// The path in the container.
    pub target: String,
    /// The SHA-256 of the content.
    pub digest: Digest,
    /// Whether the file is one of `secrets`, rather than of `configs`.
    pub is_secret: bool,
}

/// Adds each item of the service's `secrets` and `configs` to its `files` option.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    for section in ["secrets", "configs"] {
        for item in service.get(section).map_or(Ok(&[][..]), Node::items)? {
            let (path, content) = file(service, section, item)?;
            service.set_in("files", &path, content);
        }
    }
    Ok(())
}

/// One item of a service's `secrets` or `configs`.
struct FileRequest {
    /// The name of the entry in the top-level `secrets` or `configs`.
    source: String,
    /// The absolute path in the container.
    path: String,
    /// The `uid`, `gid` and `mode` that the file gets.
    permissions: Options<String, Json>,
}

/// Parses one `item` of a service's `secrets` or `configs`, as `section` says. The item is either a
/// name, or a map with a `source`.
fn parse_request(section: &str, item: &Node) -> Result<FileRequest, String> {
    let mut source = String::new();
    let mut target = None;
    let mut permissions = Options::new();
    match &item.value {
        Value::Text(text) => source.clone_from(&text.text),
        _ => {
            for (field, value) in item.fields(&["source", "target", "uid", "gid", "mode"])? {
                match field {
                    "source" => source = value.string()?,
                    "target" => target = Some(value.string()?),
                    "mode" => {
                        _ = permissions
                            .insert(field.to_owned(), json!(format!("{:o}", value.mode()? & 0o777)))
                    }
                    _ => _ = permissions.insert(field.to_owned(), json!(value.number::<u32>()?)),
                }
            }
        }
    }

    let folder = if section == "secrets" { "/run/secrets/" } else { "/" };
    let path = match target {
        Some(path) if path.starts_with('/') => path,
        name => format!("{folder}{}", name.as_deref().unwrap_or(&source)),
    };
    Ok(FileRequest { source, path, permissions })
}

/// Converts one `item` of the service's `secrets` or `configs`, as `section` says. Returns the path
/// in the container, and the value for the `files` option: the content as text or as a reference to
/// a secret, wrapped in an object if it has permissions.
fn file(service: &mut Service, section: &str, item: &Node) -> Result<(String, Json), String> {
    let mut request = parse_request(section, item)?;

    // Get the content from the top-level `secrets` or `configs` entry. The loop skips fields until
    // one supplies the content, and then returns. For a local file, `mounted_file` describes the
    // bind mount that Docker would make.
    let secrets = service.shared.secrets;
    let definition = service.defined(section, &request.source, &item.place)?;
    check_definition(service, section, definition)?;
    for (field, value) in
        definition.fields(&["file", "environment", "content", "external", "name", "labels"])?
    {
        let (content, mounted_file) = match field {
            _ if value.is_null() => continue,
            "file" => {
                let (content, mounted_file) =
                    read_local_file(service, section, value, &mut request)?;
                (content, Some(mounted_file))
            }
            "environment" => {
                let name = value.string()?;
                // Commands that only need the names of services tolerate an unset variable.
                let text = service
                    .variable(&name)?
                    .or(service.shared.variables.tracker.reads_only_names().then_some(""))
                    .ok_or_else(|| value.place.error(format!("the variable {name} is not set")))?;
                (secrets.variable(&name, service.name, text), None)
            }
            "content" => (secrets.value(value.text()?, service.name, &request.source), None),
            // `external: true` refers to a secret that the cluster already has.
            "external" if section == "secrets" && value.external()?.0 => {
                let name = definition.field("name");
                let name = name.map(Node::string).transpose()?.or(value.external()?.1);
                (secrets.external(&request.source, name), None)
            }
            _ => continue,
        };

        // If two files have the same path in the container, the last one wins.
        let FileRequest { path, mut permissions, .. } = request;
        service.mounted_files.retain(|file| file.target != path);
        service.mounted_files.extend(mounted_file);

        if permissions.is_empty() {
            return Ok((path, content));
        }
        permissions.insert("content".to_owned(), content);
        return Ok((path, permissions.into()));
    }
    let source = request.source;
    let is_external = section == "configs" && definition.field("external").is_some();
    let reason = if is_external { ": a config cannot be `external`" } else { "" };
    Err(item.place.error(format!(
        "`{source}` in `{section}` needs a `file`, `environment` or `content`{reason}"
    )))
}

/// Reads the local file that `path_node` names for `request`. Returns its content, as text or as a
/// reference to a secret, and a description of the mount that Docker would make.
fn read_local_file(
    service: &Service,
    section: &str,
    path_node: &Node,
    request: &mut FileRequest,
) -> Result<(Json, MountedFile), String> {
    let position = &path_node.place;
    let path = path_node.string()?;
    let file = plain_path(&position.file.folder.join(service.expand_tilde(&path, position)?));
    let bytes = service.shared.files.bytes(&file);
    let bytes = bytes.map_err(|e| position.error(format!("cannot read {path}: {e}")))?;
    let mounted_file = MountedFile {
        service: full_name(service.shared.stack, service.name),
        source: service.shared.files.name_of(&file),
        target: request.path.clone(),
        digest: Digest::new(sha256(&bytes)),
        is_secret: section == "secrets",
    };

    // A config in UTF-8 is written into the service's options as plain text. Secrets and binary
    // files are stored as secrets.
    let mut permissions = permissions_of(&file);
    let content = if mounted_file.is_secret {
        // Outside of the project folder, the absolute path differs between checkouts.
        let is_inside = file.starts_with(service.shared.files.project);
        let name = SecretFile::name(if is_inside { &mounted_file.source } else { &path });
        secret_content(service, &request.source, (&name, &file), &bytes, &mut permissions)
    } else if let Ok(text) = str::from_utf8(&bytes) {
        service.shared.files.record_source(&file, text);
        json!(text)
    } else {
        service.shared.secrets.keep(&request.source, service.name, &bytes)
    };

    // Docker bind-mounts the file, so its own permissions apply where the request declares none.
    // `adapt` lets Disco change the owner to the container's user. A declared `uid` rules that out.
    permissions.retain(|name, _| {
        !request.permissions.contains_key(if name == "adapt" { "uid" } else { name })
    });
    request.permissions.extend(permissions);
    Ok((content, mounted_file))
}

/// Returns a reference to the secret for the entry `key` of `secrets`, whose local file has this
/// `name`, `path` and `bytes`. If the cluster's content stays instead, so do its `permissions`.
fn secret_content(
    service: &Service,
    key: &str,
    (name, path): (&str, &Path),
    bytes: &[u8],
    permissions: &mut Options<String, Json>,
) -> Json {
    let (secrets, tracker) = (service.shared.secrets, &service.shared.variables.tracker);
    let digest = hex::encode(sha256(bytes));
    let (content, record) = match tracker.stored_secret_file(name, path, &digest) {
        Some(stored) => {
            let keep = |source: &String| secrets.keep_stored(key, service.name, name, source);
            (stored.secret.as_ref().map_or(json!(""), keep), stored.clone())
        }
        None => (secrets.keep(key, service.name, bytes), tracker.sent_secret_file(name, &digest)),
    };
    if let Some(deployed) = record.permissions {
        *permissions = deployed;
    }
    let record = SecretFile {
        secret: content["secret"].as_str().map(str::to_owned),
        permissions: Some(permissions.clone()),
        services: BTreeSet::new(),
        ..record
    };
    tracker.record_secret_file(name, full_name(service.shared.stack, service.name), record);
    content
}

/// Returns the mode of a local secret or config file, and its owner if it is not world-readable.
/// Docker bind-mounts such a file, so the container sees these permissions. An empty result selects
/// the default permissions.
fn permissions_of(file: &Path) -> Options<String, Json> {
    let Ok(metadata) = fs::metadata(file) else { return Options::new() };
    let is_world_readable = metadata.mode() & 0o004 != 0;
    let is_executable = metadata.mode() & 0o111 != 0;

    // Use the default for an ordinary file. Its mode may be 644 in one checkout and 664 in another.
    // The mode is part of the service's configuration, so each such change would restart it.
    if is_world_readable && !is_executable {
        return Options::new();
    }

    let mut permissions =
        Options::from_iter([("mode".to_owned(), json!(format!("{:o}", metadata.mode() & 0o777)))]);
    if !is_world_readable {
        // A rootless container has only 16-bit ids, so larger ones become 0.
        let [uid, gid] =
            [metadata.uid(), metadata.gid()].map(|id| json!(u16::try_from(id).unwrap_or(0)));
        permissions.extend([
            ("uid".to_owned(), uid),
            ("gid".to_owned(), gid),
            // `adapt` makes the container's user the owner if it could not otherwise read the file.
            ("adapt".to_owned(), json!(true)),
        ]);
    }
    permissions
}

/// Refuses the fields of a secret's or config's `definition` without which its content would be
/// wrong, and warns of its labels.
fn check_definition(service: &Service, section: &str, definition: &Node) -> Result<(), String> {
    if let Some(entry) = entries(definition).iter().find(|it| DRIVER_FIELDS.contains(&&*it.name)) {
        return Err(entry.place.error(format!(
            "`{}` in `{section}` is not supported: give the finished content as `file`, \
             `environment` or `content`",
            entry.name
        )));
    }
    service.warn_of_fields(section, definition, &["labels"]);
    Ok(())
}
