//! The commands for the replicated keys and values, for secrets and for events.

use super::{ALL, Command, FOLLOW, STALE, Spec, folder::NO_WAIT};
use crate::args::spec::{command, many, may_have, needs, switch, valued};
use crate::terminal::message::Failure;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KvCommand {
    Get {
        key: String,
        raw: bool,
        stale: bool,
    },
    /// `value`: `None` means that it is read from standard input.
    Set {
        key: String,
        value: Option<String>,
    },
    Del(String),
    Ls {
        prefix: String,
        stale: bool,
    },
    Watch(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SecretCommand {
    Set { name: String, wait: bool },
    SetAll { env_file: String, wait: bool },
    Rollback { names: Vec<String>, wait: bool },
    Ls { stale: bool },
    Rm(String),
}

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["kv", "get"],
        operands: [key = needs("KEY")],
        flags: [
            raw = switch("raw", "print only the value's bytes, without a trailing newline"),
            stale = STALE,
        ],
        summary: "print a key's value",
        about: "The cluster has a key-value store, in which each project has its own keys. All `kv` commands use the keys of the current
project. The exit status is 1 if the key does not exist.",
        parse: Ok(Command::Kv(KvCommand::Get { key, raw, stale })),
    },
    command! {
        words: ["kv", "set"],
        operands: [key = needs("KEY"), value = needs("VALUE")],
        summary: "set a key",
        about: "If VALUE is `-`, the value is read from standard input. If VALUE begins with a dash, put `--` before it.",
        parse: Ok(Command::Kv(KvCommand::Set { key, value: Some(value).filter(|it| it != "-") })),
    },
    command! {
        words: ["kv", "del"],
        operands: [key = needs("KEY")],
        summary: "delete a key",
        about: "The exit status is 1 if the key did not exist.",
        parse: Ok(Command::Kv(KvCommand::Del(key))),
    },
    command! {
        words: ["kv", "ls"],
        operands: [prefix = may_have("PREFIX")],
        flags: [stale = STALE],
        summary: "list keys and values",
        parse: Ok(Command::Kv(KvCommand::Ls { prefix: prefix.unwrap_or_default(), stale })),
    },
    command! {
        words: ["kv", "watch"],
        operands: [key = needs("KEY")],
        summary: "print a key's value now and at every change",
        parse: Ok(Command::Kv(KvCommand::Watch(key))),
    },
    command! {
        words: ["secret", "set"],
        operands: [name = may_have("NAME")],
        flags: [
            env_file = valued(
                "env-file",
                "FILE",
                "set one secret for each NAME=VALUE of this file, all at once; `-` is standard \
                 input",
            ),
            wait = NO_WAIT,
        ],
        summary: "set a secret, like a password, for the services that name it",
        about: "On a terminal, the command asks for the value. Otherwise it reads the value from standard input, and drops the trailing
newline. No command shows the value again.

To use a secret, write `env: { PASSWORD: secret(\"NAME\") }` in cluster.js, or `${NAME}` in a Compose file. If your .env file also
sets NAME, Disco uses the secret. If you later edit that line of .env, `disco up` asks whether to deploy the edited value instead.

When you set a secret, the services that use it run their migration (`update.before`) and are restarted one task at a time. The
command waits for that. If a service or its migration fails with the new value, the previous value comes back. `--no-wait` skips
the migration, for example to replace a leaked key while the database is down.

The login for an image registry is also a secret. For example, run `disco secret set registry/ghcr.io` with USER:PASSWORD as the
value.",
        parse: match (name, env_file) {
            (Some(name), _) if name.contains('=') => Err(secret_on_command_line()),
            (Some(name), None) => Ok(Command::Secret(SecretCommand::Set { name, wait })),
            (None, Some(env_file)) => Ok(Command::Secret(SecretCommand::SetAll { env_file, wait })),
            _ => Err(Failure::error("`disco secret set` needs either NAME or --env-file")),
        },
    },
    command! {
        words: ["secret", "rollback"],
        operands: [names = many("NAME...").required()],
        flags: [wait = NO_WAIT],
        summary: "return secrets to their previous values",
        about: "Use this command to undo `disco secret set`. The cluster keeps one previous value of each secret, so a second rollback
undoes the first.",
        parse: Ok(Command::Secret(SecretCommand::Rollback { names, wait })),
    },
    command! {
        words: ["secret", "ls"],
        flags: [stale = STALE],
        summary: "list the secrets and who uses them, without their values",
        parse: Ok(Command::Secret(SecretCommand::Ls { stale })),
    },
    command! {
        words: ["secret", "rm"],
        operands: [name = needs("NAME")],
        summary: "remove a secret that no service uses",
        parse: Ok(Command::Secret(SecretCommand::Rm(name))),
    },
    command! {
        words: ["events"],
        flags: [all = ALL, follow = FOLLOW, stale = STALE],
        summary: "show what happened in the cluster and in this project",
        parse: Ok(Command::Events { all, follow, stale }),
    },
];

/// The error for a secret's value among the operands. It does not repeat the value, because the
/// error may be written to the log of a CI job.
pub fn secret_on_command_line() -> Failure {
    Failure::error("a value on the command line would stay in your shell's history").hint(
        "`disco secret set NAME` asks for it, and `--env-file FILE` reads lines of NAME=VALUE",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::each_line_means;

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            (
                "kv get a/b --stale",
                Command::Kv(KvCommand::Get { key: "a/b".into(), raw: false, stale: true }),
            ),
            (
                "kv set a -- --dashed",
                Command::Kv(KvCommand::Set { key: "a".into(), value: Some("--dashed".into()) }),
            ),
            ("kv set a -", Command::Kv(KvCommand::Set { key: "a".into(), value: None })),
            ("kv ls", Command::Kv(KvCommand::Ls { prefix: String::new(), stale: false })),
            (
                "secret set registry/ghcr.io",
                Command::Secret(SecretCommand::Set { name: "registry/ghcr.io".into(), wait: true }),
            ),
            (
                "secret set --env-file .env --no-wait",
                Command::Secret(SecretCommand::SetAll { env_file: ".env".into(), wait: false }),
            ),
            (
                "secret rollback a b",
                Command::Secret(SecretCommand::Rollback {
                    names: vec!["a".into(), "b".into()],
                    wait: true,
                }),
            ),
            ("secret ls", Command::Secret(SecretCommand::Ls { stale: false })),
            ("secret rm db", Command::Secret(SecretCommand::Rm("db".into()))),
            ("events -f", Command::Events { all: false, follow: true, stale: false }),
        ]);
    }
}
