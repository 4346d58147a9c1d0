//! Shortens service names in compact output: `shop-web` and `shop/shop-web` become `web`, as in the
//! Compose file. Other output keeps the full names.

use disco_model::base::spelling::nearest;
use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard},
};

/// Kinds of things that may have the same name as a service. A name that follows one of these words
/// is not shortened.
const OTHER_KINDS: [&str; 5] = ["volume", "secret", "image", "host", "network"];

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

/// Shortens the names of services and tasks in `text`. Use this only on Disco's own messages,
/// because logs and users' values must be shown unchanged.
pub fn shown(text: &str) -> String {
    known().in_text(text)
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
    /// Replaces the full service names in a message with their short forms, like `web` for
    /// `shop-web`.
    ///
    /// A volume can have the same name as a service, so "volumes shop-db and shop-web" is left
    /// alone.
    fn in_text(&self, text: &str) -> String {
        let mut parts = Vec::new();
        // Whether the next word names something other than a service, such as a volume.
        let mut is_other_kind = false;
        for (index, part) in text.split('`').enumerate() {
            let is_in_backticks = index % 2 == 1;
            let is_command = is_in_backticks && part.contains(' ');
            // The user may paste a command, so keep its full names. The exceptions are `disco logs`
            // and `disco service`, which accept short names.
            let is_verbatim = is_command
                && !part.starts_with("disco logs ")
                && !part.starts_with("disco service ");
            let mut words = Vec::new();
            for word in part.split(' ') {
                words.push(if is_verbatim || is_other_kind {
                    word.to_owned()
                } else {
                    self.of_word(word)
                });
                // Decide whether the next word is in a list like "volumes `a`, b and c". A word
                // like "volume" or "secrets" starts such a list. It continues after a quoted name,
                // a comma or "and", and after the empty word that a space next to a backtick
                // yields.
                let starts_list = OTHER_KINDS.contains(&word.trim_end_matches('s'));
                let continues_list = is_other_kind
                    && (is_in_backticks || matches!(word, "" | "and") || word.ends_with(','));
                is_other_kind = !is_command && (starts_list || continues_list);
            }
            parts.push(words.join(" "));
        }
        parts.join("`")
    }

    /// Shortens `word` if it is the name of a service, or of a task like `shop-web.3`. Keeps the
    /// task's number and any trailing punctuation.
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
        assert_eq!(
            names.in_text("volumes `x`, `y` and `a-db` of a-db; image a-db"),
            "volumes `x`, `y` and `a-db` of db; image a-db"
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
