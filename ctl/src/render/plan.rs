//! Shows what `disco apply` would change, one line for each change: `+` new, `~` changed, `-`
//! removed.

use crate::terminal::{
    compact, names,
    text::{Paint, plain},
};
use disco_model::projects::plan_line::PlannedChange;
use proto::v1;
use std::fmt::Write as _;

/// One line for each change, for example `~ service web  replicas 2 -> 3`
pub fn lines(changes: &[v1::PlannedChange], paint: Paint) -> String {
    let mut changes = changes.to_vec();
    // The compact output for terminals uses the names from the user's Compose files, such as `web`
    // for the cluster's `shop-web`.
    if compact::is_on() {
        // If the plan has a service whose whole name is `web`, no other may be shortened to that.
        for name in changes.iter().filter_map(service) {
            names::reserve(&name);
        }
        changes.iter_mut().for_each(rewrite_in_compose_notation);
    }
    let width = changes.iter().map(|c| plain(&c.subject).chars().count()).max().unwrap_or(0);
    let mut text = String::new();
    for change in changes {
        let line = format!(
            "{} {:width$}  {}",
            plain(&change.sign),
            plain(&change.subject),
            plain(&change.detail)
        );
        let line = match change.sign.as_str() {
            "+" => paint.green(line.trim_end()),
            "-" => paint.red(line.trim_end()),
            _ => paint.yellow(line.trim_end()),
        };
        let _ = writeln!(text, "{line}");
    }
    text
}

/// Rewrites a line of a plan in the notation of the user's Compose files: short service names
/// (`web` for `shop-web`), and ports as `PUBLISHED:TARGET`. Lines that do not concern services or
/// their secrets are left alone.
fn rewrite_in_compose_notation(line: &mut v1::PlannedChange) {
    use PlannedChange::*;
    // The protobuf `line` has display text (`subject`, `detail`) and the encoded change (`coded`).
    let Some(mut decoded) = line.coded.as_ref().and_then(|it| PlannedChange::read(&it.into()))
    else {
        return;
    };
    if let ServiceChanged { options, changes, .. } = &decoded {
        // The detail may be the leader's summary, so edit it instead of formatting it again.
        for (option, change) in options.iter().zip(changes) {
            if let Some(rewritten) = option_change_in_compose_notation(option, change) {
                line.detail = line.detail.replacen(change, &rewritten, 1);
            }
        }
    }
    match &mut decoded {
        ServiceAdded { service, .. }
        | ServiceChanged { service, .. }
        | ServiceRemoved { service, .. }
        | UserChanges { service, .. } => {
            *service = names::shown(service);
            line.subject = decoded.subject();
        }
        SecretsChanged { restarts, .. } => {
            restarts.iter_mut().for_each(|service| *service = names::shown(service));
            line.detail = decoded.detail();
        }
        _ => {}
    }
}

/// Rewrites `change`, the text that describes how a service's `option` changes, for users of
/// Compose files: ports get Docker's order, and service names lose their prefix (`web` for
/// `shop-web`). Returns `None` if the option contains neither ports nor service names.
///
/// `change` includes the option's name, such as `ports` or `after.shop-db`, and its values, all
/// separated by spaces. It begins with `-` if the option is removed.
fn option_change_in_compose_notation(option: &str, change: &str) -> Option<String> {
    if option == "ports" {
        // Put the published port first in each mapping: `80=8080` becomes `8080:80`.
        return Some(Vec::from_iter(change.split(' ').map(published_first)).join(" "));
    }
    // The values of these two options are service names.
    if matches!(option, "restart.with" | "place.avoid") {
        return Some(Vec::from_iter(change.split(' ').map(names::shown)).join(" "));
    }

    // The option `after.NAME` makes a service wait for the service NAME, like `depends_on`.
    let dependency = names::shown(option.strip_prefix("after.")?);
    let is_option_removed = change.starts_with('-');
    if is_option_removed {
        Some(format!("no longer waits for {dependency}"))
    } else {
        Some(change.replacen(option, &format!("after.{dependency}"), 1))
    }
}

/// Converts a port mapping to Docker's notation: `53=5353/udp` becomes `5353:53/udp`.
fn published_first(port: &str) -> String {
    let Some((container_port, rest)) = port.split_once('=') else { return port.to_owned() };
    let (published, protocol) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    match published.rsplit_once(':') {
        Some((address, number)) if address.contains(':') => {
            format!("[{address}]:{number}:{container_port}{protocol}")
        }
        _ => format!("{published}:{container_port}{protocol}"),
    }
}

/// Counts the changes, for example `1 to add, 2 to change, 0 to remove`.
pub fn summary(changes: &[v1::PlannedChange]) -> String {
    let count = |sign: &str| changes.iter().filter(|c| c.sign == sign).count();
    format!("{} to add, {} to change, {} to remove", count("+"), count("~"), count("-"))
}

/// The service that this line adds or changes.
pub fn service(change: &v1::PlannedChange) -> Option<String> {
    let coded = change.coded.as_ref()?;
    match PlannedChange::read(&coded.into())? {
        PlannedChange::ServiceAdded { service, .. }
        | PlannedChange::ServiceChanged { service, .. } => Some(service),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(sign: &str, subject: &str, detail: &str) -> v1::PlannedChange {
        v1::PlannedChange {
            sign: sign.into(),
            subject: subject.into(),
            detail: detail.into(),
            coded: None,
        }
    }

    #[test]
    fn ports_read_as_in_a_compose_file() {
        assert_eq!(
            ["80", "80=5432", "53=127.0.0.1:5353/udp", "80=::1:81"].map(published_first),
            ["80", "5432:80", "127.0.0.1:5353:53/udp", "[::1]:81:80"]
        );
    }

    #[test]
    fn the_code_of_a_line_names_its_service_whatever_its_words() {
        let resized = PlannedChange::VolumeResized {
            volume: "data".into(),
            from: None,
            to: Some(1 << 30),
            restarts: true,
        };
        let line = proto::wire::to_proto::planned(&resized);
        let reworded =
            v1::PlannedChange { subject: "service web".into(), detail: "grows".into(), ..line };
        assert_eq!(service(&reworded), None);

        let changed = proto::wire::to_proto::planned(&PlannedChange::ServiceChanged {
            service: "api".into(),
            options: vec!["image".into()],
            changes: Vec::new(),
            notes: Vec::new(),
            lost: None,
        });
        let reworded = v1::PlannedChange { coded: changed.coded, ..reworded };
        assert_eq!(service(&reworded).as_deref(), Some("api"));
    }

    #[test]
    fn a_plan_has_one_line_per_change_and_a_summary() {
        let changes = [
            change("+", "service web", "3 of `python3 -m http.server`"),
            change("~", "service api", "replicas 2 (by hand) -> 3"),
            change("-", "service old", ""),
            change("~", "key motd", "a\x1b[31m -> b"),
        ];
        let expected = "\
+ service web  3 of `python3 -m http.server`
~ service api  replicas 2 (by hand) -> 3
- service old
~ key motd     a?[31m -> b
";
        assert_eq!(lines(&changes, Paint::off()), expected);
        assert_eq!(summary(&changes), "1 to add, 2 to change, 1 to remove");
    }
}
