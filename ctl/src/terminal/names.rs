//! Shortens service names in compact output: `shop-web` and `shop/shop-web` become `web`, as in the
//! Compose file. Other output keeps the full names.
//!
//! A caller shortens a name before it formats its message, because only the caller knows that the
//! name is that of a service: a volume may have the same one. A suggested command keeps the full
//! name, except for `disco logs` and `disco service`.

use disco_model::{base::spelling::nearest, services::condition::Reason};
use proto::v1;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

static SHORT_NAMES: Mutex<ShortNames> = Mutex::new(ShortNames(BTreeMap::new()));

/// Maps each full name to its short form.
struct ShortNames(BTreeMap<String, String>);

/// Sets the short names that later output uses. `names` maps each full name to its short form.
pub fn learn(names: BTreeMap<String, String>) {
    *known() = ShortNames(names);
}

/// Stops shortening other services' names to `name`, because a new service has exactly that name.
pub fn reserve(name: &str) {
    known().0.retain(|long, short| short != name || long.rsplit('/').next() == Some(name));
}

/// Returns the short form of the name of a service, or of a task like `shop-web.3`.
pub fn shown(name: &str) -> String {
    known().shorten(name)
}

/// Returns the short forms of `names`, separated by commas.
pub fn joined(names: &[impl AsRef<str>]) -> String {
    Vec::from_iter(names.iter().map(|name| shown(name.as_ref()))).join(", ")
}

/// Shortens the names of `services`, and the ids of tasks, in a `message` that the cluster has sent
/// as finished text.
pub fn within(message: &str, services: &[String]) -> String {
    known().within(message, services)
}

/// Like [`within`], for a message about the condition of `service`. That may name the services
/// which it waits for.
pub fn in_condition(message: &str, service: &v1::Service) -> String {
    use Reason::*;
    let condition = service.condition();
    let Some(cause) = condition.cause() else { return within(message, &[]) };
    match cause.reason {
        Starting | Fetching | Ending | Queued | JobRuns | FirstStart | Migrating
        | DependencyIdle | NotListening | UpdateStopped | Exited | Crashing => {
            let awaited = service.needs.iter().chain([&cause.service]);
            within(message, &Vec::from_iter(awaited.filter(|it| **it != service.name).cloned()))
        }
        // The other messages name volumes and secrets, often in a command to paste.
        _ => message.to_owned(),
    }
}

/// Returns the name that the user most likely meant by `typed`, if any is close. Prefers names with
/// the same letters, because swapping letters is the most common slip: `wbe` is as many edits from
/// `db` as from `web`.
pub fn likeliest(typed: &str, names: impl Iterator<Item = String>) -> Option<String> {
    let (anagrams, others): (Vec<_>, Vec<_>) = names.partition(|name| {
        name.len() == typed.len()
            && name.chars().all(|c| name.matches(c).count() == typed.matches(c).count())
    });
    nearest(typed, anagrams.into_iter()).or_else(|| nearest(typed, others.into_iter()))
}

fn known() -> MutexGuard<'static, ShortNames> {
    SHORT_NAMES.lock().expect("nothing panics with this lock")
}

impl ShortNames {
    fn shorten(&self, name: &str) -> String {
        let service = service_of(name);
        match self.0.get(service) {
            Some(short) => format!("{short}{}", &name[service.len()..]),
            None => name.to_owned(),
        }
    }

    fn within(&self, message: &str, services: &[String]) -> String {
        let shorten = |word: &str| {
            let name = word.trim_end_matches([' ', '`', ',', ';', ':', '.', ')']);
            let short = self.shorten(name);
            // The cluster names a service with or without its project, so compare the short forms.
            let is_meant =
                service_of(name) != name || services.iter().any(|it| self.shorten(it) == short);
            if is_meant { short + &word[name.len()..] } else { word.to_owned() }
        };
        message.split_inclusive([' ', '`']).map(shorten).collect()
    }
}

/// Returns `name` without the number of a task, if it has one.
fn service_of(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((service, task)) if task.parse::<u64>().is_ok() => service,
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> ShortNames {
        ShortNames(["a-db", "a/a-db"].map(|long| (long.into(), "db".into())).into())
    }

    #[test]
    fn only_whole_names_of_services_and_tasks_are_shortened() {
        assert_eq!(["a/a-db", "a-db.12"].map(|name| names().shorten(name)), ["db", "db.12"]);
        for other in ["b/a-db", "a-db2", "a-db:1", "a-db.org", "a-db--data", "volume a-db"] {
            assert_eq!(names().shorten(other), other);
        }
    }

    #[test]
    fn a_message_of_the_cluster_changes_only_in_tasks_and_in_the_given_services() {
        let message = "it waits for `a-db`; a-db: a/a-db.12: no image a-db:1";
        assert_eq!(
            names().within(message, &["a/a-db".into()]),
            "it waits for `db`; db: db.12: no image a-db:1"
        );
        assert_eq!(
            names().within(message, &[]),
            "it waits for `a-db`; a-db: db.12: no image a-db:1"
        );
    }

    #[test]
    fn swapped_letters_beat_a_name_that_is_as_near() {
        let names = ["db", "web"].map(String::from);
        assert_eq!(likeliest("wbe", names.into_iter()).as_deref(), Some("web"));
    }
}
