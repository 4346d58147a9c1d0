//! Compares two versions of the options of a service or of the cluster, and describes each
//! difference for `disco plan`.

use disco_model::{
    base::{duration::DAY_MS, units::duration},
    cluster::{
        notice,
        settings::{BelowMin, Settings},
    },
    projects::secret::without_arguments,
    services::{
        service::{Replicas, ServiceSpec},
        service_record::ServiceRecord,
    },
};
use std::collections::{BTreeMap, BTreeSet};

/// For a value longer than this, only its length is shown.
const SHOWN_BYTES_MAX: usize = 60;

/// The names of the options that differ, each with a text for people.
type Differences = Vec<(String, String)>;

/// Lists the cluster options that differ between `old` and `new`.
pub(super) fn settings(old: &Settings, new: &Settings) -> Differences {
    let mut differences = Vec::new();
    compare(&settings_fields(old), &settings_fields(new), &mut differences);

    // These URLs may contain a secret, so only their hosts were compared above. Also report a
    // change that keeps the host.
    for (option, old, new) in
        [("notify", &old.notify, &new.notify), ("heartbeat", &old.heartbeat, &new.heartbeat)]
    {
        if let (Some(old), Some(new)) = (old, new)
            && old != new
            && notice::shown(old) == notice::shown(new)
        {
            differences.push((
                option.into(),
                format!("{option} changes to another URL at {}", notice::shown(new)),
            ));
        }
    }
    differences
}

/// Returns the cluster's options as names and displayed values, so that two versions can be
/// compared.
fn settings_fields(settings: &Settings) -> Vec<(String, Vec<String>)> {
    // The pattern has no `..` on purpose, so that adding a field to `Settings` causes a compile
    // error here.
    let Settings {
        managers,
        min_nodes,
        max_nodes,
        nodes,
        max_launches_per_hour,
        replace_after_ms,
        below_min,
        notify,
        heartbeat,
        certificates,
        dns,
        seeds,
        network_range,
        trusted_proxies,
        device_absence_ms: _,
    } = settings;

    let below_min = match below_min {
        BelowMin::Stop => "stop",
        BelowMin::Pause => "pause",
        BelowMin::Keep => "keep",
    };
    let device_absence = match settings.tolerated_absence_ms() {
        ms if ms.is_multiple_of(DAY_MS) => format!("{} d", ms / DAY_MS),
        ms => duration(ms),
    };
    let fields = [
        ("managers", managers.to_string()),
        ("min_nodes", min_nodes.to_string()),
        ("below_min", below_min.into()),
        ("max_nodes", max_nodes.to_string()),
        ("nodes", nodes.map_or("fixed".into(), |range| range.to_string())),
        ("max_launches_per_hour", max_launches_per_hour.to_string()),
        ("replace_after", replace_after_ms.map_or("never".into(), duration)),
        ("device_absence", device_absence),
        ("notify", notify.as_deref().map_or("nobody".into(), notice::shown)),
        ("heartbeat", heartbeat.as_deref().map_or("none".into(), notice::shown)),
    ];
    let field = |name: &str, value: String| (name.to_owned(), vec![value]);
    let mut fields = Vec::from(fields.map(|(name, value)| field(name, value)));

    // The remaining options are listed only if they are set.
    if let Some(authority) = certificates {
        let contact = authority.email.as_ref().map(|email| format!(", as {email}"));
        fields.push(field(
            "certificates",
            authority.name().to_owned() + &contact.unwrap_or_default(),
        ));
    }
    if let Some(provider) = dns {
        fields.push(field("dns", provider.as_str().to_owned()));
    }
    if let Some(seeds) = seeds {
        let publisher = if seeds.has_function { ", published by cluster.js" } else { "" };
        fields.push(field("seeds", format!("{}{publisher}", seeds.at)));
    }
    if let Some(range) = network_range {
        fields.push(field("network_range", format!("{range}/16")));
    }
    if let Some(ranges) = trusted_proxies {
        fields.push(("trusted_proxies".into(), ranges.iter().map(ToString::to_string).collect()));
    }
    fields
}

/// Lists the options in which the spec `new` differs from the `existing` service, each with a text
/// for the user. `start` is the text for a stopped service that would start again.
pub(super) fn differences(
    existing: &ServiceRecord,
    new: &ServiceSpec,
    start: Option<String>,
) -> Differences {
    let old = existing.spec();
    let mut changes = Vec::new();
    let before = replicas(old.replicas, existing.manual_replicas);
    // Applying a declaration discards a replica count that was set by hand.
    let after = replicas(new.replicas, None);
    if before != after {
        changes.push(("replicas".into(), format!("replicas {before} -> {after}")));
    }
    changes.extend(start.map(|text| ("stopped".into(), text)));
    // Suppose that an update has failed, and was not rolled back because its image may have changed
    // the data. If the user applies that image again, show that the service keeps it.
    if keeps_image_of_failed_update(existing, new) {
        changes.push(("image".into(), "keeps its new image".into()));
    }
    let (old_options, new_options) = (old.options(), new.options());
    compare(&old_options, &new_options, &mut changes);
    hide_texts_that_become_secrets(&old_options, &new_options, &mut changes);
    if old.is_from_compose() || new.is_from_compose() {
        hide_plain_variables(old, new, &mut changes);
    }
    // The comparison above uses display texts, in which sizes such as a memory limit are rounded.
    // So compare the specs themselves too. Ignore their lists of the image's `VOLUME`s, because any
    // effect of those shows in the mounts.
    if changes.is_empty() && old.without_image_volumes() != new.without_image_volumes() {
        changes.push(("spec".into(), "spec changes".into()));
    }
    changes
}

/// Returns whether applying `new` confirms the image of a failed update.
///
/// A new image may have changed the data, for example by upgrading a database's files. The old
/// image might not read them, so Disco postpones the rollback. By applying the new image again, the
/// user decides to keep it.
fn keeps_image_of_failed_update(existing: &ServiceRecord, new: &ServiceSpec) -> bool {
    let is_rollback_postponed = existing.changed_data.is_some();
    is_rollback_postponed && existing.spec().image_fingerprint() == new.image_fingerprint()
}

/// Removes the old value from the difference of each option that gets a further secret. That value
/// is most likely the secret's, and a version keeps its plan for `disco ui`.
fn hide_texts_that_become_secrets(
    old: &[(String, Vec<String>)],
    new: &[(String, Vec<String>)],
    differences: &mut Differences,
) {
    let secrets_in = |words: &[String]| words.iter().flat_map(|it| it.matches("secret(\"")).count();
    for (name, text) in differences {
        if let Some((_, before)) = old.iter().find(|(option, _)| option == name)
            && let Some((_, after)) = new.iter().find(|(option, _)| option == name)
            && secrets_in(after) > secrets_in(before)
        {
            *text = format!("{name} changes to {}", format_value(after));
        }
    }
}

/// Removes values from the `differences` that may be a Compose file's variables, because plans end
/// up in CI logs. Releases before feature level 14 stored those as plain text in hooks, checks and
/// headers.
///
/// A hook is named by its program alone. Any other option is shown without values if only one of
/// the two specs has a secret in it.
fn hide_plain_variables(old: &ServiceSpec, new: &ServiceSpec, differences: &mut Differences) {
    let has_secret = |words: &[String]| words.iter().any(|word| word.contains("${secret("));
    let old = BTreeMap::from_iter(old.options());
    for (name, words) in new.options() {
        let Some((_, text)) = differences.iter_mut().find(|(option, _)| *option == name) else {
            continue;
        };
        let is_hook = name.strip_prefix("post_start.").is_some_and(|rest| !rest.contains('.'));
        if is_hook || name == "update.before" {
            *text = format!("{name} changes to {}", format_value(&without_arguments(&words)));
        } else if old.get(&name).is_some_and(|old| has_secret(old) != has_secret(&words)) {
            *text = format!("{name} changes");
        }
    }
}

/// Compares two lists of options, each a name with the words of its value. For each difference,
/// appends the option's name and a text like `memory 1G -> 2G`, `+env.PATH /bin` (added) or
/// `-env.PATH` (removed).
fn compare(
    old: &[(String, Vec<String>)],
    new: &[(String, Vec<String>)],
    differences: &mut Differences,
) {
    let before: BTreeMap<&str, &Vec<String>> =
        old.iter().map(|(name, value)| (name.as_str(), value)).collect();
    let after: BTreeSet<&str> = new.iter().map(|(name, _)| name.as_str()).collect();
    for (name, value) in new {
        match before.get(name.as_str()) {
            None => differences.push((name.clone(), format!("+{name} {}", format_value(value)))),
            Some(before) if *before != value => differences.push((
                name.clone(),
                format!("{name} {} -> {}", format_value(before), format_value(value)),
            )),
            Some(_) => {}
        }
    }
    for removed in before.into_keys().filter(|name| !after.contains(name)) {
        differences.push((removed.to_owned(), format!("-{removed}")));
    }
}

pub(super) fn replicas(declared: Replicas, by_hand: Option<u32>) -> String {
    match (declared, by_hand) {
        (Replicas::EveryNode, _) => "every-node".into(),
        (Replicas::Range(range), None) => range.to_string(),
        (_, Some(count)) => format!("{count} (by hand)"),
        (Replicas::Count(count), None) => count.to_string(),
    }
}

/// What a service runs: its image, or the program on the node.
pub(super) fn program(spec: &ServiceSpec) -> String {
    spec.container
        .as_ref()
        .map_or_else(|| format_value(&spec.command), |container| container.image.to_string())
}

/// Formats the parts of a value, such as a program and its arguments. For a long part, such as a
/// whole script, only the length is shown.
fn format_value(value: &[String]) -> String {
    if value.is_empty() {
        "none".into()
    } else {
        value.iter().map(|part| text_or_length(part)).collect::<Vec<_>>().join(" ")
    }
}

pub(super) fn text_or_length(text: &str) -> String {
    if text.len() <= SHOWN_BYTES_MAX && !text.chars().any(char::is_control) {
        text.into()
    } else {
        format!("({} bytes)", text.len())
    }
}
