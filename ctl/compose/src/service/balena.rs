//! Warns of the labels with which a service asks balenaOS for a feature, like
//! `io.balena.features.dbus`. They do nothing in Disco, so the warning names what replaces each.

use super::{Service, mounts_of};

/// `io.resin.` is the former name, which balenaOS still accepts.
const PREFIXES: [&str; 2] = ["io.balena.features.", "io.resin.features."];

/// The bind mounts that replace each feature. They are those that balenaOS adds, except that a
/// container's /proc cannot be replaced.
const MOUNTS: [(&str, &[&str]); 6] = [
    ("dbus", &["/run/dbus:/host/run/dbus"]),
    ("firmware", &["/lib/firmware:/lib/firmware"]),
    (
        "journal-logs",
        &[
            "/var/log/journal:/var/log/journal:ro",
            "/run/log/journal:/run/log/journal:ro",
            "/etc/machine-id:/etc/machine-id:ro",
        ],
    ),
    ("kernel-modules", &["/lib/modules:/lib/modules"]),
    ("procfs", &["/proc:/host/proc:ro"]),
    ("sysfs", &["/sys:/sys"]),
];

/// Warns of each such label that is turned on, unless the service has its mounts already. Call this
/// after the mounts have been read.
pub(super) fn warn_of_labels(service: &Service) {
    let labels = service.get("labels").and_then(|labels| labels.pairs(&['=']).ok());
    for label in labels.unwrap_or_default() {
        let Some(feature) = PREFIXES.iter().find_map(|it| label.name.strip_prefix(it)) else {
            continue;
        };
        let value = label.value.map(|value| value.text.to_lowercase()).unwrap_or_default();
        if !["", "0", "false", "off"].contains(&value.as_str())
            && let Some(advice) = replacement(service, feature)
        {
            let warning = format!("`{}` of `{}` has no effect: {advice}", label.name, service.name);
            service.shared.notes.warn(&label.place, warning);
        }
    }
}

/// Says what to write in place of `feature`. Returns `None` if the service has its mounts.
fn replacement(service: &Service, feature: &str) -> Option<String> {
    if let Some((_, mounts)) = MOUNTS.iter().find(|(name, _)| *name == feature) {
        let missing = mounts.iter().filter(|mount| !has_target_of(service, mount));
        let missing = Vec::from_iter(missing.map(|mount| format!("`{mount}`")));
        return (!missing.is_empty()).then(|| format!("add {} to `volumes`", missing.join(", ")));
    }
    let advice = match feature {
        "balena-socket" => {
            "add `/var/run/docker.sock:/var/run/docker.sock` to `volumes`, which gives a read-only \
             Docker API"
        }
        "gpu" => "write `gpus: all`",
        "supervisor-api" => {
            "there is no supervisor; a task finds its node's name and labels in the variables \
             DISCO_NODE and DISCO_LABEL_*"
        }
        "balena-api" | "resin-api" => "Disco gives a task no key for balena's cloud",
        _ => "it is for balenaOS",
    };
    Some(advice.into())
}

/// Whether the service mounts something at the target of `mount`, which is `SOURCE:TARGET[:ro]`.
fn has_target_of(service: &Service, mount: &str) -> bool {
    mounts_of(&service.options).any(|(_, target)| Some(target) == mount.split(':').nth(1))
}
