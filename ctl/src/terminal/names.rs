//! Gives a service one name on a compact screen: `web`, as in the Compose file, for `shop-web` and
//! `shop/shop-web`. On any other screen nothing is learnt, so all names stay.

use disco_model::base::spelling::nearest;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

static SHORT_NAMES: Mutex<ShortNames> = Mutex::new(ShortNames(BTreeMap::new()));

/// By the longer name.
struct ShortNames(BTreeMap<String, String>);

pub fn learn(names: BTreeMap<String, String>) {
    *known() = ShortNames(names);
}

/// A new service has this very name, so it can stand for no other one.
pub fn reserve(name: &str) {
    known().0.retain(|long, short| short != name || long.rsplit('/').next() == Some(name));
}

/// Shortens the names of services and tasks. The text must be ours, and not a log or a value.
pub fn shown(text: &str) -> String {
    known().in_text(text)
}

/// Like `nearest`, but swapped letters are the likeliest slip: `wbe` is as many edits from `db` as
/// from `web`.
pub fn likeliest(typed: &str, names: impl Iterator<Item = String>) -> Option<String> {
    let (shuffled, others): (Vec<_>, Vec<_>) = names.partition(|name| {
        name.len() == typed.len()
            && name.chars().all(|c| name.matches(c).count() == typed.matches(c).count())
    });
    nearest(typed, shuffled.into_iter()).or_else(|| nearest(typed, others.into_iter()))
}

fn known() -> MutexGuard<'static, ShortNames> {
    SHORT_NAMES.lock().expect("nothing panics with this lock")
}

impl ShortNames {
    fn in_text(&self, text: &str) -> String {
        let parts = text.split('`').enumerate().map(|(index, part)| {
            let is_code = index % 2 == 1 && part.contains(' ');
            // In other code, the same name may be that of a volume or a secret.
            if is_code && !part.starts_with("disco logs ") && !part.starts_with("disco service ") {
                return part.to_owned();
            }
            Vec::from_iter(part.split(' ').map(|word| self.of_word(word))).join(" ")
        });
        Vec::from_iter(parts).join("`")
    }

    fn of_word(&self, word: &str) -> String {
        let name = word.trim_end_matches([',', ';', ':', '.', '?', ')']);
        let service = match name.rsplit_once('.') {
            Some((service, task)) if task.parse::<u64>().is_ok() => service,
            _ => name,
        };
        match self.0.get(service) {
            Some(short) => format!("{short}{}", &word[service.len()..]),
            None => word.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_names_of_services_and_tasks_are_shortened() {
        let names = ShortNames(["a-db", "a/a-db"].map(|long| (long.into(), "db".into())).into());
        assert_eq!(
            names.in_text("`a/a-db` waits for a-db.12: see `disco logs a/a-db`"),
            "`db` waits for db.12: see `disco logs db`"
        );
        let others = "b/a-db a-db2 a-db:1 a-db.org a-db--data `disco volume rm a/a-db`";
        assert_eq!(names.in_text(others), others);
    }

    #[test]
    fn swapped_letters_beat_a_name_that_is_as_near() {
        let names = ["db", "web"].map(String::from);
        assert_eq!(likeliest("wbe", names.into_iter()).as_deref(), Some("web"));
    }
}
