//! The text of `--help` and the manual page, made from the command table.

use super::{
    spec::Flag,
    table::{self, Spec},
};
use disco_model::{base::duration::TIME_HELP, roff::ManualPage};
use std::fmt::Write as _;

pub(super) const PURPOSE: &str =
    "runs the services of a Compose file or a cluster.js, on one machine or many";
pub(super) const EXIT: &str =
    "Exit status of most commands: 0 success, 1 negative answer, 2 error.";
const FIRST_STEPS: &str = "In a folder with a Compose file, `disco up` runs it on this machine.
To run it on a server, with HTTPS (docs/start/server.md):
  disco init --host admin@203.0.113.10 --public shop.example.org
  disco up    # installs Disco there over SSH; `disco --local up` still means this machine";

/// The sections of the help: each has a title, and the first words of its commands. The last
/// section gets all commands that are not listed here.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Every day",
        &["up", "down", "ps", "logs", "exec", "restart", "stop", "start", "status", "ui"],
    ),
    (
        "Projects",
        &[
            "init", "add", "config", "plan", "apply", "build", "pull", "history", "deploy",
            "connect", "project", "hook",
        ],
    ),
    (
        "Services",
        &["run", "watch", "kill", "rm", "cp", "port", "forward", "service", "link", "image"],
    ),
    ("Data", &["backup", "restore", "volume", "secret", "kv"]),
    ("Watching", &["ls", "list", "top", "events", "metrics", "doctor"]),
    (
        "The cluster",
        &[
            "bootstrap",
            "autostart",
            "scale",
            "upgrade",
            "recover",
            "destroy",
            "node-id",
            "node",
            "instance",
            "token",
            "ca",
        ],
    ),
    ("Other", &[]),
];

/// Returns the title and the commands of each section of the help, in order. The last section
/// collects the commands that no other section lists.
pub(super) fn groups() -> impl Iterator<Item = (&'static str, Vec<&'static Spec>)> {
    GROUPS.into_iter().map(|(title, first_words)| {
        let named = first_words
            .iter()
            .flat_map(|first| table::commands().filter(move |spec| spec.words[0] == *first));
        let ungrouped = table::commands().filter(|spec| {
            first_words.is_empty()
                && GROUPS.iter().all(|(_, first_words)| !first_words.contains(&spec.words[0]))
        });
        (title, named.chain(ungrouped).collect())
    })
}

/// The text of `disco man`.
pub fn manual() -> String {
    let mut page = ManualPage::new("disco", 1, PURPOSE);
    page.section("Synopsis");
    page.text(&format!(
        "`disco COMMAND [flags]`\n\n{EXIT} {TIME_HELP}\n\nEvery command takes these flags:"
    ));
    table::GLOBAL.iter().for_each(|flag| page.item(&spelled(flag), flag.help));
    page.text("These flags of Compose stand before the command:");
    table::COMPOSE.iter().for_each(|flag| page.item(&spelled(flag), flag.help));
    for (title, specs) in groups() {
        page.section(title);
        for spec in specs {
            page.subsection(&format!("disco {}", spec.words.join(" ")));
            page.text(&format!("`{}`\n\n{}.\n{}", usage(spec), sentence(spec.summary), spec.about));
            spec.flags.iter().for_each(|flag| page.item(&spelled(flag), &explained(flag)));
        }
    }
    page.end()
}

/// The usage line of a command: `disco kv set KEY VALUE`.
pub fn usage(spec: &Spec) -> String {
    let mut line = format!("disco {}", with_operands(spec));
    for flag in spec.flags {
        let _ = if flag.required {
            write!(line, " {}", spelled(flag))
        } else {
            write!(line, " [{}]", spelled(flag))
        };
    }
    line
}

pub(super) fn with_operands(spec: &Spec) -> String {
    let mut line = spec.words.join(" ");
    for operand in spec.operands {
        let _ = if operand.required {
            write!(line, " {}", operand.name)
        } else {
            write!(line, " [{}]", operand.name)
        };
    }
    line
}

/// Help for one command, for a group of commands (`node`), or for all commands.
pub fn text(words: &[String]) -> String {
    match table::find(words) {
        Some(spec) => of_command(spec),
        None if words.is_empty() => overview() + &footer(),
        None => of_group(words) + &footer(),
    }
}

/// Formats the plain `--help` text for one command: its summary, usage, description and flags.
fn of_command(spec: &Spec) -> String {
    let mut text = format!("disco: {}\n\nusage: {}\n", sentence(spec.summary), usage(spec));
    if !spec.about.is_empty() {
        let _ = writeln!(text, "\n{}", spec.about);
    }
    if !spec.flags.is_empty() {
        text.push_str("\nflags:\n");
        list(&mut text, spec.flags);
    }
    if spec.flags.iter().any(|flag| flag.value == Some("TIME")) {
        let _ = writeln!(text, "\n{TIME_HELP}");
    }
    text.push_str("\nflags of every command:\n");
    list(&mut text, table::GLOBAL);
    text
}

/// Formats the plain `disco --help` text. Each top-level command gets a line with its summary or,
/// for a group like `node`, with its subcommands.
fn overview() -> String {
    let mut text = format!("disco {PURPOSE}.\n\nusage: disco COMMAND\n\n{FIRST_STEPS}\n");
    for (title, specs) in groups() {
        let _ = writeln!(text, "\n{title}:");
        for family in specs.chunk_by(|a, b| a.words[0] == b.words[0]) {
            // A command like `node ls` contributes its second word. A one-word command has none,
            // and contributes its summary instead.
            let parts: Vec<&str> = family
                .iter()
                .map(|spec| spec.words.get(1).copied().unwrap_or(spec.summary))
                .collect();
            // Wrap after ten subcommands, and indent further lines to the second column (15).
            let lines: Vec<String> = parts.chunks(10).map(|words| words.join("|")).collect();
            let parts = lines.join(&format!("|\n{:15}", ""));
            let _ = writeln!(text, "  {:11}  {parts}", family[0].words[0]);
        }
    }
    text
}

fn of_group(words: &[String]) -> String {
    let mut text = format!("usage: disco {} COMMAND\n\ncommands:\n", words.join(" "));
    let is_in_group = |spec: &&Spec| spec.words.iter().zip(words).all(|(a, b)| a == b);
    let lines: Vec<(String, &str)> = table::commands()
        .filter(is_in_group)
        .map(|spec| (with_operands(spec), spec.summary))
        .collect();
    let width = lines.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    for (name, summary) in lines {
        let _ = writeln!(text, "  {name:width$}  {summary}");
    }
    text
}

fn footer() -> String {
    let mut text = String::from("\nflags of every command:\n");
    list(&mut text, table::GLOBAL);
    text.push_str(
        "\nflags of Compose, before the command: -f FILE, --env-file FILE, --profile NAME, -p \
         NAME\n",
    );
    format!("{text}\n`disco COMMAND --help` explains a command.\n{EXIT}\n")
}

pub(super) fn explained(flag: &Flag) -> String {
    if flag.choices.is_empty() {
        flag.help.into()
    } else {
        format!("{}; one of: {}", flag.help, flag.choices.join(", "))
    }
}

fn list(text: &mut String, flags: &[Flag]) {
    let width = flags.iter().map(|f| spelled(f).len()).max().unwrap_or(0);
    for flag in flags {
        let _ = writeln!(text, "  {:width$}  {}", spelled(flag), explained(flag));
    }
}

pub(super) fn spelled(flag: &Flag) -> String {
    let mut text = flag.short.map(|c| format!("-{c}, ")).unwrap_or_default();
    let _ = write!(text, "--{}", flag.long);
    if let Some(value) = flag.value {
        let _ = write!(text, " {value}");
    }
    text
}

pub(super) fn sentence(summary: &str) -> String {
    let mut letters = summary.chars();
    let first = letters.next().map(|c| c.to_uppercase().to_string()).unwrap_or_default();
    format!("{first}{}", letters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_has_a_help_text_and_is_in_the_list() {
        // A long line continues below.
        let all = text(&[]).replace("|\n", "|");
        for spec in table::commands() {
            let words: Vec<String> = spec.words.iter().map(|w| (*w).to_owned()).collect();
            let line = all.lines().find(|line| line.starts_with(&format!("  {} ", words[0])));
            assert!(
                line.is_some_and(|line| words.iter().all(|word| line.contains(word))),
                "{words:?} is not listed"
            );
            let own = text(&words);
            assert!(
                own.contains(&usage(spec)) && spec.flags.iter().all(|f| own.contains(f.help)),
                "{own}"
            );
        }
    }

    #[test]
    fn only_optional_operands_and_flags_are_in_brackets() {
        let usage = |words: &[&str]| {
            usage(
                table::find(&words.iter().map(|w| (*w).to_owned()).collect::<Vec<_>>())
                    .expect("the command has a help text"),
            )
        };
        assert_eq!(
            usage(&["token", "create"]),
            "disco token create --role ROLE [--ttl TIME] [--uses N] [--labels KEY=VALUE,…] \
             [--port 443] [-y, --yes]"
        );
        assert_eq!(usage(&["token", "revoke"]), "disco token revoke ID");
        for spec in table::commands().filter(|spec| spec.flags.iter().any(|flag| flag.required)) {
            assert!((spec.parse)(&Default::default()).is_err(), "{}", spec.words.join(" "));
        }
    }

    #[test]
    fn no_line_in_the_list_of_commands_is_too_wide() {
        for line in text(&[]).lines() {
            assert!(line.len() <= 100, "{line}");
        }
    }
}
