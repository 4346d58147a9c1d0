//! Checks which command or which error the parser returns for a command line.

use super::table::Shell;
use super::*;

fn read(line: &str) -> Result<Invocation, Failure> {
    parse(line.split_whitespace().map(OsString::from))
}

/// Checks which command the parser returns for each line. Each file in `table/` has the test cases
/// for its own commands.
pub fn each_line_means<const N: usize>(table: [(&str, Command); N]) {
    for (line, command) in table {
        assert_eq!(read(line).map(|i| i.command), Ok(command), "{line}");
    }
}

#[test]
fn each_line_means_its_command() {
    each_line_means([
        ("--version", Command::Version),
        ("-V up", Command::Version),
        ("status -V", Command::Version),
        ("up -V", Command::Up(table::UpArgs { renews_volumes: true, ..Default::default() })),
        ("", Command::Help(vec![])),
        ("node", Command::Help(vec!["node".into()])),
        ("node ls --help", Command::Help(vec!["node".into(), "ls".into()])),
        ("completions zsh", Command::Completions(Shell::Zsh)),
        ("help kv", Command::Help(vec!["kv".into()])),
    ]);
}

#[test]
fn global_flags_stand_before_or_after_the_command() {
    for line in ["--dir d --json status", "status --json --dir d", "status --dir=d --json"] {
        assert_eq!(
            read(line).unwrap().global,
            GlobalFlags { dir: Some("d".into()), json: true, ..GlobalFlags::default() },
            "{line}"
        );
    }
}

#[test]
fn the_help_shows_which_flags_may_be_repeated() {
    for flag in table::commands().flat_map(|spec| spec.flags).chain(table::COMPOSE) {
        assert_eq!(flag.repeats, flag.value.is_none_or(|it| it.ends_with("...")), "{}", flag.long);
    }
    assert!(read("status --stale --stale").is_ok());
    assert_eq!(read("top --node a --node b"), Err(Failure::error("`--node` is given twice")));
}

#[test]
fn rustfmt_has_not_indented_a_help_text() {
    for spec in table::commands() {
        assert!(!spec.about.contains("\n    "), "{}", spec.about);
    }
}

#[test]
fn an_unknown_word_is_named_with_the_most_similar_known_one() {
    let table = [
        ("stauts", "there is no command `stauts`", "did you mean `disco status`?"),
        ("node list", "there is no command `node list`", "did you mean `disco node ls`?"),
        ("frobnicate", "there is no command `frobnicate`", "see `disco --help`"),
        ("status --wach", "`disco status` has no flag `--wach`", "did you mean `--watch`?"),
        ("scale", "`disco scale` needs N", "usage: disco scale N [-y, --yes]"),
        ("scale 3 4", "`disco scale` does not take `4`", "usage: disco scale N [-y, --yes]"),
        (
            "secret set KEY hunter2",
            "a value on the command line would stay in your shell's history",
            "`disco secret set NAME` asks for it, and `--env-file FILE` reads lines of NAME=VALUE",
        ),
        ("secret KEY=hunter2", "there is no command `secret KEY=…`", "see `disco --help`"),
        ("scale many", "`many` is not a number of nodes", "give a whole number from 1 to 250"),
        (
            "service scale web many",
            "`many` is not a valid number of tasks",
            "give a whole number from 0 to 4096",
        ),
        (
            "service scale web",
            "`disco service scale` needs N",
            "usage: disco service scale SERVICE N [--no-wait]",
        ),
        (
            "logs web --since 5",
            "`5` is neither an age nor a time",
            "write 5m or 1h, 14:30, 2026-12-22, or '2026-12-22 14:30'",
        ),
        (
            "logs web --since soon",
            "`soon` is neither an age nor a time",
            "write 5m or 1h, 14:30, 2026-12-22, or '2026-12-22 14:30'",
        ),
        ("logs web --tail x", "`x` is not a number of lines", "give a whole number, or `all`"),
        ("services", "there is no command `services`", "did you mean `disco service ls`?"),
        (
            "token create --role king",
            "`--role` cannot be `king`",
            "it is one of: manager, worker, device",
        ),
        (
            "token create",
            "`disco token create` needs --role",
            "it is one of: manager, worker, device",
        ),
        (
            "token create --role worker --ttl soon",
            "`soon` is not a duration",
            "write it as 250ms, 30s, 5m, 1h or 7d",
        ),
    ];
    for (line, what, hint) in table {
        let failure = read(line).expect_err(line);
        assert_eq!(failure, Failure::error(what).hint(hint), "{line}");
    }
}

/// Returns the error for these arguments, as `disco` prints it.
fn printed_error(arguments: &[&str]) -> String {
    let mut redactor = Redactor::new();
    let parsed = parse_noting_secrets(arguments.iter().map(OsString::from), &mut redactor);
    redactor.error(&parsed.expect_err(arguments[0]).in_one_line())
}

#[test]
fn no_usage_error_prints_a_secret() {
    let key = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2Vw/hunter2=\n-----END PRIVATE KEY-----";
    let token = "k7Qm2Xv9LpR4thunter2Zc8Wn3Y";
    let hexadecimal = "0a1b2c3d4e5f6a7b8c9dhunter2";
    let table: [&[&str]; 17] = [
        &["secret", "registry/ghcr.io=ann:hunter2"],
        &["secret", "set", "KEY", key],
        &["secret", "set", "KEY", "--hunter2"],
        &["secret", "set", "KEY", "--hunter-two"],
        &["secret", "set", "KEY", "-hunter2"],
        &["secret", "set", "KEY", "--no-wait=hunter2"],
        &["kv", "set", "key", "--hunter"],
        &["connect", key],
        &["connect", "--", "-", key],
        &["connect", "--hunter2+x/y=="],
        &["status", "db=hunter2"],
        &["status", token],
        &[token],
        &["scale", hexadecimal],
        &["logs", "--since", "PASSWORD=hunter2"],
        &["token", "create", &format!("--role={hexadecimal}")],
        &["token", "create", "--role", key],
    ];
    for arguments in table {
        let printed = printed_error(arguments);
        assert!(!printed.contains("unter"), "{printed}");
    }
}

#[test]
fn a_typing_error_is_still_quoted() {
    let table: [(&[&str], &str); 6] = [
        (&["secret", "set", "KEY", "--no-wiat"], "`--no-wiat`"),
        (&["up", "--abort-on-something"], "`--abort-on-something`"),
        (&["status", "--ipv6"], "`--ipv6`"),
        (&["status", "--json=yes"], "`--json` takes no value"),
        (&["status", "./deploy/Shop2027"], "`./deploy/Shop2027`"),
        (&["up", "--scale", "web=many"], "`web=many`"),
    ];
    for (arguments, quoted) in table {
        let printed = printed_error(arguments);
        assert!(printed.contains(quoted), "{printed}");
    }
}

#[test]
fn a_token_in_place_of_the_name_of_a_secret_is_hidden() {
    for (name, shown) in [("0a1b2c3d4e5f6a7b8c9d0e1f", "[hidden]"), ("s3-key-2027", "s3-key-2027")]
    {
        let mut redactor = Redactor::new();
        parse_noting_secrets(["secret", "set", name].map(OsString::from), &mut redactor)
            .expect("the command line is valid");
        assert_eq!(redactor.error(name), shown);
    }
}
