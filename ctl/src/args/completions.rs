//! Generates shell completion scripts from the command table. The scripts complete commands and
//! flags, and a flag's value if the flag has a fixed list of choices. They also complete the names
//! of the cluster's services, nodes and other objects.

use super::table::{self, Shell, Spec};
use std::collections::BTreeMap;
use std::fmt::Write as _;

pub fn script(shell: Shell) -> String {
    match shell {
        Shell::Bash => bash(),
        // zsh can run completion functions that were written for bash (zshcompsys(1),
        // bashcompinit).
        Shell::Zsh => {
            format!("#compdef disco\nautoload -U +X bashcompinit && bashcompinit\n{}", bash())
        }
        Shell::Fish => fish(),
    }
}

/// Maps each command prefix to the words that may follow it: `"" -> init bootstrap …`,
/// `"node" -> ls inspect rm`.
fn next_words() -> BTreeMap<String, Vec<&'static str>> {
    let mut next: BTreeMap<String, Vec<&'static str>> = BTreeMap::new();
    for spec in table::commands() {
        for (i, word) in spec.words.iter().enumerate() {
            let words = next.entry(spec.words[..i].join(" ")).or_default();
            if !words.contains(word) {
                words.push(word);
            }
        }
    }
    next
}

/// What `disco __names` can list.
#[cfg(test)]
pub const KINDS: [&str; 7] =
    ["services", "tasks", "nodes", "instances", "volumes", "images", "projects"];

/// Returns the argument that makes `disco __names` list the possible values of this operand, or
/// `None` if there is no such list.
fn kind_of(spec: &Spec, operand: &str) -> Option<&'static str> {
    match (spec.words, operand) {
        (_, "SERVICE" | "SERVICE..." | "TARGET") => Some("services"),
        (_, "TASK") => Some("tasks"),
        (_, "NODE") => Some("nodes"),
        (_, "INSTANCE") => Some("instances"),
        (
            ["volume", "inspect" | "rm" | "move" | "backup" | "backups" | "restore" | "password"],
            "NAME",
        ) => Some("volumes"),
        (["image", "rm"], "NAME") => Some("images"),
        (["project", "rm" | "fetch"], "NAME") => Some("projects"),
        _ => None,
    }
}

/// Returns the allowed operands of a command if they come from a fixed list. Otherwise the result
/// is empty.
fn operands(spec: &Spec) -> &'static [&'static str] {
    if spec.words == ["completions"] { &["bash", "zsh", "fish"] } else { &[] }
}

/// Generates the completion script for bash from the command table. The script completes commands,
/// flags and fixed choices itself, and calls `disco __names` for names in the cluster, such as
/// services.
fn bash() -> String {
    let mut text = String::from(
        "_disco() {\n  local word=${COMP_WORDS[COMP_CWORD]} before=${COMP_WORDS[COMP_CWORD-1]} \
         typed=\"\" i next=\"\" kind=\"\" flags=()\n  for ((i = 1; i < COMP_CWORD; i++)); do\n    \
         case ${COMP_WORDS[i]} in\n",
    );

    // The script first collects the typed command words, and the global flags that have a value,
    // which it passes on to `disco __names`.
    let flags_with_value: Vec<String> = table::GLOBAL
        .iter()
        .filter(|f| f.value.is_some())
        .map(|f| format!("--{}", f.long))
        .collect();
    let _ = write!(
        text,
        "      {}) flags+=(\"${{COMP_WORDS[i]}}\" \"${{COMP_WORDS[i+1]}}\"); ((i++));;\n      -*) \
         ;;\n      *) typed=\"${{typed:+$typed }}${{COMP_WORDS[i]}}\";;\n    esac\n  done\n",
        flags_with_value.join("|")
    );

    // Directly after a flag, complete its value: a path, or one of its choices.
    text.push_str(
        "  case $before in\n    --dir|--binaries) COMPREPLY=($(compgen -d -- \"$word\")); \
         return;;\n    --socket|--discod) COMPREPLY=($(compgen -f -- \"$word\")); return;;\n",
    );
    let mut choices_by_flag = BTreeMap::new();
    for flag in table::commands().flat_map(|s| s.flags).filter(|f| !f.choices.is_empty()) {
        choices_by_flag.insert(flag.long, flag.choices.join(" "));
    }
    for (long, choices) in choices_by_flag {
        let _ = writeln!(
            text,
            "    --{long}) COMPREPLY=($(compgen -W '{choices}' -- \"$word\")); return;;"
        );
    }
    text.push_str("  esac\n  case $typed in\n");

    // Otherwise, offer the next word of a command, or the flags of a complete command.
    for (typed, words) in next_words() {
        let _ = writeln!(text, "    '{typed}') next='{}';;", words.join(" "));
    }
    for spec in table::commands() {
        let mut words: Vec<String> = operands(spec).iter().map(|w| (*w).to_owned()).collect();
        words.extend(spec.flags.iter().map(|f| format!("--{}", f.long)));
        let _ = writeln!(
            text,
            "    '{0}'|'{0} '*) next='{1}';;",
            spec.words.join(" "),
            words.join(" ")
        );
    }
    text.push_str("  esac\n  case $typed in\n");
    for spec in table::commands() {
        // For operands that name something in the cluster, choose which list to request.
        for (index, operand) in spec.operands.iter().enumerate() {
            // The first operand follows the command directly; later ones follow at least one other
            // word. In a bash pattern, quoted text matches only itself.
            let after = if index == 0 { "" } else { "' '*" };
            if let Some(kind) = kind_of(spec, operand.name) {
                let _ = writeln!(text, "    '{}'{after}) kind={kind};;", spec.words.join(" "));
            }
        }
    }
    let global: Vec<String> = table::GLOBAL.iter().map(|f| format!("--{}", f.long)).collect();
    let _ = write!(
        text,
        "  esac\n  if [[ $word == -* ]]; then next=\"$next {} --help\"; elif [[ -n $kind ]]; then \
         next=\"$next $(disco \"${{flags[@]}}\" __names $kind 2>/dev/null)\"; fi\n  \
         COMPREPLY=($(compgen -W \"$next\" -- \"$word\"))\n}}\ncomplete -F _disco disco\n",
        global.join(" ")
    );
    text
}

/// Generates the completion script for fish from the command table: one `complete` line for each
/// command, flag and kind of operand.
fn fish() -> String {
    let mut text = String::from("complete -c disco -f\n");
    for spec in table::commands() {
        let (last, parent_words) = spec.words.split_last().expect("a command has words");
        let condition = match parent_words.first() {
            None => "__fish_use_subcommand".to_owned(),
            Some(group) => format!("__fish_seen_subcommand_from {group}"),
        };
        let _ = writeln!(
            text,
            "complete -c disco -n '{condition}' -a {last} -d '{}'",
            quoted(spec.summary)
        );

        // Offer a group like `node` once, although it has several commands.
        if let Some(group) = parent_words
            .first()
            .filter(|g| !text.contains(&format!("-n '__fish_use_subcommand' -a {g} ")))
        {
            let _ = writeln!(text, "complete -c disco -n '__fish_use_subcommand' -a {group} -d ''");
        }
        if let Some(kind) = spec.operands.iter().find_map(|operand| kind_of(spec, operand.name)) {
            let seen: Vec<String> = spec
                .words
                .iter()
                .map(|word| format!("__fish_seen_subcommand_from {word}"))
                .collect();
            let _ = writeln!(
                text,
                "complete -c disco -n '{}' -a '(disco __names {kind} 2>/dev/null)'",
                seen.join("; and ")
            );
        }
        for word in operands(spec) {
            let _ = writeln!(
                text,
                "complete -c disco -n '__fish_seen_subcommand_from {last}' -a {word}"
            );
        }
        for flag in spec.flags {
            let short = flag.short.map(|c| format!(" -s {c}")).unwrap_or_default();
            let value = match (flag.value, flag.choices) {
                (None, _) => String::new(),
                (Some(_), []) => " -x".to_owned(),
                (Some(_), choices) => format!(" -x -a '{}'", choices.join(" ")),
            };
            let _ = writeln!(
                text,
                "complete -c disco -n '__fish_seen_subcommand_from {last}' -l {}{short}{value} -d \
                 '{}'",
                flag.long,
                quoted(flag.help)
            );
        }
    }
    for flag in table::GLOBAL {
        let value = if flag.value.is_some() { " -r -F" } else { "" };
        let _ =
            writeln!(text, "complete -c disco -l {}{value} -d '{}'", flag.long, quoted(flag.help));
    }
    text
}

fn quoted(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\'', "\\'")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn bash_completes_commands_subcommands_flags_and_values() {
        for (line, expected) in [
            ("disco boot", "bootstrap"),
            ("disco node in", "inspect"),
            ("disco --dir x kv wa", "watch"),
            ("disco status --wa", "--watch"),
            ("disco token create --role ma", "manager"),
            ("disco upgrade --fin", "--finish"),
            ("disco logs we", "web"),
            ("disco --dir x node drain n", "n1 n2"),
            ("disco node drain n1 n", ""),
            ("disco link why web d", "db"),
        ] {
            let words: Vec<&str> = line.split(' ').collect();
            let program = format!(
                "{}\ndisco() {{ case $* in '__names services') echo web db;; '--dir x __names \
                 nodes') echo n1 n2;; esac; }}\nCOMP_WORDS=({line}); COMP_CWORD={}; _disco; echo \
                 \"${{COMPREPLY[*]}}\"",
                script(Shell::Bash),
                words.len() - 1
            );
            let output =
                Command::new("bash").args(["-c", &program]).output().expect("bash is installed");
            assert_eq!(
                String::from_utf8_lossy(&output.stdout).trim(),
                expected,
                "{line}: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
    }

    #[test]
    fn fish_and_zsh_know_every_command() {
        let fish = script(Shell::Fish);
        let zsh = script(Shell::Zsh);
        for spec in table::commands() {
            let last = spec.words[spec.words.len() - 1];
            assert!(fish.contains(&format!("-a {last} -d")) && zsh.contains(last), "{last}");
        }
    }
}
