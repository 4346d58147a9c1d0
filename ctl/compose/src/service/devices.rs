//! Converts the Compose fields that give a service access to the node's devices. Each form of GPU
//! request becomes a CDI (Container Device Interface) name in `devices`, like `nvidia.com/gpu=all`.

use super::{Service, is_empty};
use crate::yaml::{Node, Value};
use disco_model::services::container::is_cdi_device;
use serde_json::{Value as Json, json};

const NVIDIA: &str = "nvidia.com/gpu";

/// Converts `devices` and `gpus` into the `devices` option.
///
/// Disco cannot make a device read-only. If the file asks for that, a message is added to
/// `service.unprotected`, which lists the requested protections that Disco cannot provide.
pub(crate) fn read(service: &mut Service) -> Result<(), String> {
    if let Some(node) = service.get("devices") {
        let mut devices = Vec::new();
        for item in node.items()? {
            let (path, permissions) = device(item)?;
            if permissions.is_some_and(|permissions| !permissions.contains('w')) {
                service.unprotected.push(item.place.error(format!(
                    "`{}` can write to {path}: a device cannot be read-only",
                    service.name
                )));
            }
            devices.push(path);
        }
        service.set("devices", devices);
    }

    match service.get("gpus").filter(|node| !is_empty(node)) {
        // The long form is a list of requests, each with its own driver and count or ids.
        Some(node) if matches!(node.value, Value::List(_)) => requests(service, node),
        // The short form, like `gpus: all` or `gpus: 2`, asks for the first NVIDIA cards.
        Some(count) => add(service, count, Some(NVIDIA), first_cards(count)?),
        None => Ok(()),
    }
}

/// Converts a list of GPU requests, from `gpus` or `deploy.resources.reservations.devices`, into
/// CDI (Container Device Interface) names like `nvidia.com/gpu=0`, and adds them to `devices`.
pub(crate) fn requests(service: &mut Service, list: &Node) -> Result<(), String> {
    for request in list.items()? {
        request.fields(&["driver", "count", "device_ids", "capabilities", "options"])?;
        let field = |name| request.field(name).filter(|node| !is_empty(node));
        let capabilities = field("capabilities").map_or(Ok(Vec::new()), Node::strings)?;

        let kind = match field("driver").map(Node::string).transpose()?.as_deref() {
            Some("cdi") => None,
            Some("amd") => Some("amd.com/gpu"),
            Some("nvidia") | None if !capabilities.iter().any(|it| it == "tpu") => Some(NVIDIA),
            _ => {
                return Err(request.place.error(
                    "only the GPU drivers nvidia and amd are known: put the CDI name of this \
                     device into `devices`",
                ));
            }
        };
        let ids = match (field("device_ids"), field("count")) {
            (Some(_), Some(count)) => {
                return Err(count.place.error("set either `count` or `device_ids`, not both"));
            }
            (Some(ids), None) => ids.strings()?,
            (None, Some(count)) => first_cards(count)?,
            (None, None) => vec!["all".into()],
        };

        if let Some(options) = field("options") {
            service.shared.notes.warn(&options.place, "`options` of a device have no effect");
        }
        add(service, request, kind, ids)?;
    }
    Ok(())
}

/// Converts `runtime: nvidia` into a request for GPUs, unless the service already requests NVIDIA
/// GPUs. Runtimes other than `nvidia` and `runc` are errors. Call this after `environment` and all
/// other GPU requests have been read.
pub(crate) fn runtime(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.get("runtime").filter(|node| !is_empty(node)) else { return Ok(()) };
    match node.string()?.as_str() {
        "nvidia" => {}
        "runc" => return Ok(()),
        other => {
            let message = format!("`runtime: {other}` is not supported: only runc and nvidia are");
            return Err(node.place.error(message));
        }
    }

    let devices = service.options.get("devices").and_then(Json::as_array).into_iter().flatten();
    if devices.filter_map(Json::as_str).any(|device| device.starts_with(NVIDIA)) {
        return Ok(());
    }

    // NVIDIA's runtime takes the cards from this variable, which CUDA images set to `all`.
    let variable = service.options.get("env").and_then(|env| env.get("NVIDIA_VISIBLE_DEVICES"));
    let cards = variable.and_then(|value| {
        value.as_str().map(String::from).or_else(|| service.shared.secrets.text_of(value))
    });
    match cards.as_deref().unwrap_or("all") {
        "" | "none" | "void" => Ok(()),
        cards => add(service, node, Some(NVIDIA), vec![cards.into()]),
    }
}

/// Converts a GPU `count` into device ids. As in Docker, a number selects the node's first cards,
/// so 2 gives `0` and `1`. Both `all` and -1 give `all`.
fn first_cards(count: &Node) -> Result<Vec<String>, String> {
    match count.string()?.as_str() {
        "all" | "-1" => Ok(vec!["all".into()]),
        text => match text.parse::<u8>() {
            Ok(count) => Ok((0..count).map(|index| index.to_string()).collect()),
            Err(_) => Err(count.place.error(format!("`{text}` must be `all` or a number of GPUs"))),
        },
    }
}

/// Adds a CDI (Container Device Interface) name to the service's `devices` for each of the `ids`,
/// which may be comma-separated. `kind`, like `nvidia.com/gpu`, is put before ids that are not
/// complete names. Errors point to `node`.
fn add(
    service: &mut Service,
    node: &Node,
    kind: Option<&str>,
    ids: Vec<String>,
) -> Result<(), String> {
    for id in ids.iter().flat_map(|ids| ids.split(',')).map(str::trim) {
        let name = match kind {
            Some(kind) if !is_cdi_device(id) => format!("{kind}={id}"),
            _ => id.to_owned(),
        };
        if !is_cdi_device(&name) {
            return Err(node.place.error(format!("`{name}` is not a CDI name like {NVIDIA}=0")));
        }

        service.count_against_work_limit(size_of::<Json>() + name.len())?;
        if let Json::Array(devices) = service.options.entry("devices").or_insert(json!([])) {
            devices.push(name.into());
        }
    }
    Ok(())
}

/// Approximates `device_cgroup_rules` by moving mounts under `/dev/` into `devices`, because the
/// rules usually serve to make such mounts usable. Call this after `volumes` has been read.
pub(crate) fn cgroup_rules(service: &mut Service) -> Result<(), String> {
    let Some(node) = service.get("device_cgroup_rules").filter(|node| !is_empty(node)) else {
        return Ok(());
    };
    let as_device = |mount: &Json| match mount.as_str()?.split(':').collect::<Vec<_>>()[..] {
        [source, path, ..] if source.starts_with("/dev/") && path.starts_with("/dev/") => {
            Some(if source == path { source.to_owned() } else { format!("{source}:{path}") })
        }
        _ => None,
    };
    let [mut mounts, mut devices] = ["volumes", "devices"].map(|option| {
        service.options.get(option).and_then(Json::as_array).cloned().unwrap_or_default()
    });
    let name = service.name;
    let mounted_devices = mounts.iter().filter_map(as_device).collect::<Vec<_>>();

    // Without such mounts, the rules cannot be approximated. The service can probably still work if
    // it lists its devices.
    if mounted_devices.is_empty() && !devices.is_empty() {
        let warning = format!("these rules have no effect: `{name}` may use only its `devices`");
        service.shared.notes.warn(&node.place, warning);
        return Ok(());
    }
    if mounted_devices.is_empty() {
        return Err(node.place.error(format!(
            "`device_cgroup_rules` of `{name}` is not supported: name the devices with `devices`"
        )));
    }
    service.shared.notes.warn(
        &node.place,
        format!(
            "instead of these rules, `{name}` may use all devices of {}",
            mounted_devices.join(" and ")
        ),
    );
    mounts.retain(|mount| as_device(mount).is_none());
    devices.extend(mounted_devices.into_iter().map(Json::from));
    service.set("volumes", mounts);
    service.set("devices", devices);
    Ok(())
}

/// Parses one item of `devices`: a path, `SOURCE:TARGET:PERMISSIONS`, a CDI name like
/// `nvidia.com/gpu=all`, or the long syntax. Returns the device as `SOURCE` or `SOURCE:TARGET`, and
/// its permissions, like `rwm`, if the item has any.
fn device(node: &Node) -> Result<(String, Option<String>), String> {
    let (source, target, permissions) = match &node.value {
        Value::Map(map) => {
            let text = |name: &str| map.get(name).map(Node::string).transpose();
            let source =
                text("source")?.ok_or_else(|| node.place.error("a device needs a `source`"))?;
            (source.clone(), text("target")?.unwrap_or(source), text("permissions")?)
        }
        _ => {
            let text = node.string()?;

            // Do not split a CDI name: that of a GPU partition contains a colon.
            if is_cdi_device(&text) {
                return Ok((text, None));
            }
            let mut parts = text.split(':');
            let source = parts.next().unwrap_or_default().to_owned();
            let (targets, permissions): (Vec<&str>, Vec<&str>) =
                parts.partition(|part| part.starts_with('/'));
            (
                source.clone(),
                targets.first().map_or(source, |target| (*target).to_owned()),
                permissions.first().map(|permissions| (*permissions).to_owned()),
            )
        }
    };
    if !source.starts_with("/dev/") && source != "/dev" && !is_cdi_device(&source) {
        return Err(node
            .place
            .error(format!("`{source}` must be a path like /dev/ttyUSB0, or like {NVIDIA}=all")));
    }
    Ok((if source == target { source } else { format!("{source}:{target}") }, permissions))
}
