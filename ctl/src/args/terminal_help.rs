//! Formats `--help` for a terminal: wrapped to its width, with the flags in groups.
//!
//! Piped output is formatted by `help.rs` instead. It is not wrapped, so that `grep` works on it.

use super::{
    help::{self, EXIT, PURPOSE, explained, groups, sentence, spelled, with_operands},
    spec::Flag,
    table::{self, Spec},
};
use crate::terminal::{raw, text::Paint};
use disco_model::base::duration::TIME_HELP;

const COLUMNS_MIN: usize = 40;
/// Longer lines are hard to read.
const COLUMNS_MAX: usize = 120;
/// A command with more flags shows them in groups.
const UNGROUPED_MAX: usize = 8;

/// The groups in which a command's flags are shown: each has a title, and flag names separated by
/// spaces. Flags that are in no group are shown first.
const FLAG_GROUPS: [(&str, &str); 8] = [
    (
        "Files and variables",
        "file env-file profile share add-protection send-files send-var remove-var reset-options \
         delete-files eject",
    ),
    ("Containers", "force-recreate no-recreate renew-anon-volumes scale"),
    ("The container", "env workdir user volume entrypoint privileged service-ports publish"),
    ("Images", "build no-build pull quiet-pull image oci volunteer arch"),
    ("Waiting", "wait wait-timeout exit-code-from abort-on-container-exit"),
    ("The server", "host public host-key provider"),
    ("Moving from or to Docker", "from-docker to-docker docker-project keep-path accept node ssh"),
    ("Output", "no-log-prefix times timestamps no-color"),
];

/// The summaries of command groups like `node`, which have no row of their own in the table.
const FAMILIES: &[(&str, &str)] = &[
    ("project", "list, fetch and remove the cluster's projects"),
    ("hook", "list and run the hooks of cluster.js"),
    ("service", "inspect, scale, update and remove single services"),
    ("link", "show and change which services reach each other"),
    ("image", "push, list and remove the cluster's own images"),
    ("volume", "inspect, back up, restore and move volumes"),
    ("secret", "set, list and remove secrets"),
    ("kv", "read, write and watch the cluster's keys"),
    ("node", "inspect, drain and remove nodes"),
    ("instance", "start, stop and replace the provider's machines"),
    ("token", "create and revoke the tokens with which nodes join"),
    ("ca", "give people access, and revoke it"),
];

/// Like [`help::text`], which it returns unless standard output is a terminal.
pub fn text(words: &[String]) -> String {
    match raw::window() {
        None => help::text(words),
        // Some terminals do not say how large they are.
        Some((_, 0)) => wrapped(words, 80, Paint::stdout()),
        Some((_, columns)) => wrapped(words, columns as usize, Paint::stdout()),
    }
}

/// Formats the help for `words`, which name a command, a group like `node`, or nothing for the
/// overview. Lines are wrapped to `columns`, within a readable range.
fn wrapped(words: &[String], columns: usize, paint: Paint) -> String {
    let mut page =
        Page { text: String::new(), columns: columns.clamp(COLUMNS_MIN, COLUMNS_MAX), paint };
    let spec = table::find(words);
    match (spec, words.first()) {
        (Some(spec), _) => page.command(spec),
        (None, Some(first)) => page.family(first),
        (None, None) => page.overview(),
    }
    page.flags("Flags of every command", table::GLOBAL);
    if words.is_empty() {
        page.flags("Flags of Compose, before the command", table::COMPOSE);
    }
    if spec.is_none() {
        page.paragraph(&format!("`disco COMMAND --help` explains a command.\n{EXIT}"));
    }
    page.text.trim_start().to_owned()
}

fn summary(first: &str) -> &'static str {
    match table::find(&[first.to_owned()]) {
        Some(spec) => spec.summary,
        None => FAMILIES.iter().find(|family| family.0 == first).map_or("", |family| family.1),
    }
}

struct Page {
    text: String,
    columns: usize,
    paint: Paint,
}

impl Page {
    /// Appends the overview for `disco --help`: first steps, and all top-level commands by section.
    fn overview(&mut self) {
        self.paragraph(&format!("disco {PURPOSE}."));
        self.paragraph("usage: disco COMMAND");
        self.paragraph(
            "In a folder with a Compose file, `disco up` runs it on this machine.\n\
             To run it on a server, with HTTPS (docs/start/server.md):\n  \
             disco init --host admin@203.0.113.10 --public shop.example.org\n  \
             disco up",
        );
        for (title, mut specs) in groups() {
            specs.dedup_by_key(|spec| spec.words[0]);
            let commands = specs.iter().map(|spec| spec.words[0]);
            self.list(title, commands.map(|name| (format!("{name:11}"), summary(name).into())));
        }
    }

    fn family(&mut self, first: &str) {
        self.paragraph(&sentence(summary(first)));
        self.paragraph(&format!("usage: disco {first} COMMAND"));
        let specs = table::commands().filter(|spec| spec.words[0] == first);
        self.list("Commands", specs.map(|spec| (with_operands(spec), spec.summary.into())));
    }

    /// Appends the help for one command. If the command has many flags, they are shown in titled
    /// groups.
    fn command(&mut self, spec: &Spec) {
        let mut usage = with_operands(spec);
        for flag in spec.flags.iter().filter(|flag| flag.required) {
            usage += &format!(" {}", spelled(flag));
        }

        // Show flags before the operands, because `exec` and `run` take everything after those.
        usage.insert_str(spec.words.join(" ").len(), " [FLAGS]");
        self.paragraph(&sentence(spec.summary));
        self.paragraph(&format!("usage: disco {usage}"));
        self.paragraph(spec.about);

        let mut ungrouped = Vec::from_iter(spec.flags);
        let mut groups = Vec::new();
        for (title, names) in FLAG_GROUPS {
            let (members, others): (Vec<&Flag>, Vec<&Flag>) = ungrouped
                .iter()
                .copied()
                .partition(|flag| names.split(' ').any(|name| name == flag.long));

            // Groups match flags only by name, so a single match may be a coincidence.
            if spec.flags.len() > UNGROUPED_MAX && members.len() > 1 {
                groups.push((title, members));
                ungrouped = others;
            }
        }
        self.flags("Flags", ungrouped);
        for (title, flags) in groups {
            self.flags(title, flags);
        }
        if spec.flags.iter().any(|flag| flag.value == Some("TIME")) {
            self.paragraph(TIME_HELP);
        }
    }

    fn flags<'a>(&mut self, title: &str, flags: impl IntoIterator<Item = &'a Flag>) {
        self.list(title, flags.into_iter().map(|flag| (spelled(flag), explained(flag))));
    }

    /// Appends a titled list of names with their wrapped descriptions, unless it is empty. The
    /// names' column takes at most a third of the width, and a longer name gets a line of its own.
    fn list(&mut self, title: &str, rows: impl Iterator<Item = (String, String)>) {
        let rows = Vec::from_iter(rows);
        let Some(widest) = rows.iter().map(|(name, _)| width(name)).max() else { return };
        let name_width = widest.min(self.columns / 3);
        self.text += &format!("\n{}\n", self.paint.bold(&format!("{title}:")));
        for (mut name, description) in rows {
            if width(&name) > name_width {
                self.wrap("  ", &name);
                name.clear();
            }
            self.wrap(&format!("  {name:name_width$}  "), &description);
        }
    }

    /// Appends `text` after an empty line, rewrapped to the page's width. Lines that continue a
    /// sentence are joined first. Examples and table rows stay on their own lines: they are
    /// indented, or end with a `#` comment.
    fn paragraph(&mut self, text: &str) {
        let lines = Vec::from_iter(text.lines());
        if !lines.is_empty() {
            self.text.push('\n');
        }
        let is_prose =
            |line: &str| !line.is_empty() && !line.starts_with(' ') && !line.contains(" # ");
        for part in lines.chunk_by(|a, b| is_prose(a) && is_prose(b) && !a.ends_with(['.', ':'])) {
            let line = part.join(" ");

            // Wrap with a hanging indent. In a table row like `  ls  lists the nodes`, the
            // continuation lines align with `lists`. A cell starts after two spaces. Take the last
            // cell that starts in the left third of the page, so that enough room remains for text.
            let column_starts = line
                .char_indices()
                .map(|(offset, _)| offset)
                .filter(|offset| line[..*offset].ends_with("  "));
            let column =
                column_starts.filter(|offset| *offset <= self.columns / 3).max().unwrap_or(0);
            self.wrap(&line[..column], &line[column..]);
        }
    }

    /// Appends `words` after `prefix`, wrapped to the page's width. Further lines are indented by
    /// the width of `prefix`. No word is broken.
    fn wrap(&mut self, prefix: &str, words: &str) {
        let mut line = prefix.to_owned();
        for word in words.split_whitespace() {
            if width(&line) > width(prefix) && width(&line) + width(word) > self.columns {
                self.text += &format!("{}\n", line.trim_end());
                line = " ".repeat(width(prefix));
            }
            line += &format!("{word} ");
        }
        self.text += &format!("{}\n", line.trim_end());
    }
}

fn width(text: &str) -> usize {
    text.chars().count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_groups_name_only_flags_that_exist() {
        for name in FLAG_GROUPS.iter().flat_map(|(_, names)| names.split(' ')) {
            let mut flags = table::commands().flat_map(|spec| spec.flags);
            assert!(flags.any(|flag| flag.long == name), "{name}");
        }
    }

    #[test]
    fn each_example_begins_a_line() {
        for spec in table::commands() {
            let words = Vec::from_iter(spec.words.iter().map(|word| (*word).to_owned()));
            let page = wrapped(&words, 200, Paint::off());
            for example in spec.about.lines().filter(|line| line.starts_with("disco ")) {
                let is_example =
                    |line: &str| line.split_whitespace().eq(example.split_whitespace());
                assert!(page.lines().any(is_example), "{page} lacks {example}");
            }
        }
    }

    #[test]
    fn each_page_fits_the_terminal_and_loses_no_word() {
        let joined = |text: &str| Vec::from_iter(text.split_whitespace()).join(" ");
        for spec in table::commands() {
            let words = Vec::from_iter(spec.words.iter().map(|word| (*word).to_owned()));
            assert!(!summary(&words[0]).is_empty(), "FAMILIES lacks {}", words[0]);
            for columns in [60, 80] {
                let [all, family, own] =
                    [0, 1, words.len()].map(|end| wrapped(&words[..end], columns, Paint::off()));
                for line in [&all, &family, &own].into_iter().flat_map(|page| page.lines()) {
                    assert!(width(line) <= columns || !line.trim().contains(' '), "{line}");
                }
                let own = joined(&own);
                for text in spec.flags.iter().map(|flag| flag.help).chain([spec.about]) {
                    assert!(own.contains(&joined(text)), "{own} lacks {text}");
                }
            }
        }
    }
}
