//! Tries each guard in each command for each caller, and writes the manual's table from that.

use super::{concern::Answer, *};
use crate::{
    folder::modules::Draft,
    terminal::{message::Failure, out::Out},
};
use disco_model::projects::plan_line::PlannedChange::{self, *};
use proto::wire::to_proto::planned;
use serde_json::json;
use std::{collections::BTreeMap, env, fs};

const COMMANDS: [(Command, &str); 9] = [
    (Command::Apply, "apply"),
    (Command::Up, "up"),
    (Command::FirstUp, "first up"),
    (Command::Run, "run"),
    (Command::Build, "build"),
    (Command::Rollback, "rollback"),
    (Command::Bootstrap, "bootstrap"),
    (Command::FirstBootstrap, "first bootstrap"),
    (Command::Restore, "restore"),
];
const CALLERS: [Caller; 5] =
    [Caller::Terminal, Caller::YesAtTerminal, Caller::Yes, Caller::Script, Caller::Commit];
const GUARDS: &[(Guard, &str)] = &[
    (
        Guard::Notice,
        "a warning, a price, drift, a value from outside of the folder, or a local run's files",
    ),
    (Guard::Update, "a service is added or updated, or `--remove-orphans` removes it"),
    (
        Guard::SecretChanged,
        "on a server, a secret changes or goes; in up, only a database's or somebody else's",
    ),
    (Guard::MajorChange, "any other change, like a removed service or a resized volume"),
    (
        Guard::DataAtRisk,
        "a service loses files, gets other data in a mount, or shares it with an orphan",
    ),
    (Guard::VariableCleared, "an empty `KEY=` clears a stored value"),
    (Guard::PublicPort, "a server opens a port to everybody that the deployed version lacks"),
    (Guard::UnseenVersion, "this folder has neither seen the deployed version nor has it in git"),
    (Guard::NodeBuild, "a node builds an image as root, without `cluster.builds()`"),
    (Guard::Rollback, "always"),
    (Guard::RegistryLogin, "an image needs your `docker login`: `disco secret set registry/HOST`"),
    (Guard::FilesOverwritten, "your files replace a service's own: `--overwrite`; a commit warns"),
    (Guard::UndeployedFiles, "a run shares a writable folder with a service, and it has edits"),
    (
        Guard::OptionsReset,
        "cluster.js no longer has the backup destination, or an option about machines: `disco apply --reset-options`",
    ),
    (Guard::ScriptFailed, "cluster.js fails, or the cluster refuses what it declares"),
    (Guard::Unprotected, "a new service asks for a protection that Disco cannot give"),
    (Guard::SecondWriter, "a container outside of the cluster writes to the same data"),
    (Guard::FirewallFull, "the public ports do not fit into the provider's firewall"),
    (Guard::SideEffect, "`--no-recreate`, `run` or `bootstrap` would change more than it may"),
    (Guard::OlderImage, "the data may be newer than the backup's image"),
    (Guard::Restore, "always"),
];

fn line(change: PlannedChange) -> Line {
    Line::read(&planned(&change))
}

fn added() -> Line {
    line(ServiceAdded {
        service: "new".into(),
        replicas: "1".into(),
        program: "box".into(),
        notes: Vec::new(),
    })
}

fn changed(lost: Option<&str>) -> Line {
    line(ServiceChanged {
        service: "web".into(),
        options: vec!["image".into()],
        changes: Vec::new(),
        notes: Vec::new(),
        lost: lost.map(str::to_owned),
    })
}

fn removed() -> Line {
    line(ServiceRemoved { service: "old".into(), tasks: 1, lost: None })
}

/// Reviews a plan that gives this guard a reason.
fn provoke(guard: Guard, command: Command, caller: Caller) -> Option<Concern> {
    let mut intent = Intent::new(command, caller);
    let mut plan = Plan { is_remote: true, ..Plan::default() };
    let mut draft = Draft::default();
    match guard {
        Guard::Notice => plan.shared_folders.push(Default::default()),
        Guard::Update => plan.lines.push(changed(None)),
        Guard::SecretChanged => plan.lines.push(line(SecretsChanged {
            stack: "shop".into(),
            added: Vec::new(),
            changed: vec!["KEY".into()],
            by_hand: Vec::new(),
            removed: Vec::new(),
            restarts: Vec::new(),
            only: None,
        })),
        Guard::MajorChange => plan.lines.push(removed()),
        Guard::DataAtRisk => plan.lines.push(changed(Some("/data"))),
        Guard::VariableCleared => draft.modules.variables.emptied.extend(["KEY".to_owned()]),
        Guard::PublicPort => plan.opened_ports.push("port 5432".into()),
        Guard::UnseenVersion => plan.unseen_version_warning = Some("version 5".into()),
        Guard::NodeBuild => plan.awaits_build = true,
        Guard::RegistryLogin => return guards::login("ghcr.io", "me", &intent),
        Guard::FilesOverwritten => return guards::overwritten_files(&intent),
        Guard::UndeployedFiles => return guards::undeployed_files("./site", "web", &intent),
        Guard::OptionsReset => {
            plan.lines.push(line(OptionsReset { options: vec!["nodes".into()] }))
        }
        Guard::ScriptFailed => plan.reply.error = "no luck".into(),
        Guard::Unprotected => {
            plan.lines.push(added());
            draft.modules.unprotected.push(("new".into(), "seccomp".into()));
        }
        Guard::SecondWriter => plan.second_writer_error = Some(Failure::negative("it writes too")),
        Guard::FirewallFull => plan.firewall_overflow = Some(Failure::negative("no room")),
        Guard::SideEffect => {
            plan.lines.push(changed(None));
            intent.limit = Some(Limit::NoRestarts);
        }
        Guard::Rollback | Guard::OlderImage | Guard::Restore => {}
    }
    let concerns = match command {
        Command::Restore => guards::restore(&["db".into()], true),
        _ => review(&plan, &draft, &intent),
    };
    concerns.into_iter().find(|concern| concern.guard == guard)
}

#[test]
fn each_guard_answers_as_recorded() {
    let rows =
        Vec::from_iter(include_str!("answers.txt").lines().filter(|it| !it.starts_with('#')));
    assert_eq!(rows.len(), GUARDS.len());
    for (row, &(guard, _)) in rows.iter().zip(GUARDS) {
        let mut cells = row.split_whitespace();
        assert_eq!(cells.next(), json!(guard).as_str());
        for (command, _) in COMMANDS {
            let sign = |caller| match provoke(guard, command, caller).map(|it| it.answer(caller)) {
                None | Some(Answer::NotNeeded | Answer::Yes) => '.',
                Some(Answer::Ask) => '?',
                Some(Answer::No | Answer::Refused) => 'x',
            };
            let signs = String::from_iter(CALLERS.map(sign));
            assert_eq!(Some(signs.as_str()), cells.next(), "{guard:?} in {command:?}");
        }
    }
}

#[test]
fn the_manual_has_the_table_of_questions() {
    const HEAD: &str = "| concern | when | level |\n|---|---|---|\n";
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/questions.md");
    let page = fs::read_to_string(path).unwrap();
    let mut wanted = page.split_once(HEAD).unwrap().0.to_owned() + HEAD;
    for &(guard, when) in GUARDS {
        let mut levels = BTreeMap::<Level, Vec<&str>>::new();
        for (command, name) in COMMANDS {
            if let Some(concern) = provoke(guard, command, Caller::Terminal) {
                levels.entry(concern.level).or_default().push(name);
            }
        }
        let cell = levels
            .iter()
            .rev()
            .map(|(level, all)| format!("{} in {}", json!(level), all.join(", ")));
        let cell = Vec::from_iter(cell).join("; ");
        wanted += &format!("| {} | {when} | {cell} |\n", json!(guard)).replace('"', "`");
    }
    if env::var_os("DISCO_REWRITE").is_some() {
        return fs::write(path, wanted).unwrap();
    }
    assert_eq!(page, wanted, "run `DISCO_REWRITE=1 cargo test table_of_questions`");
}

#[test]
fn a_yes_before_a_build_covers_its_image_but_nothing_else_that_was_not_shown() {
    let concerns = |line, awaits_build| {
        let plan = Plan { lines: vec![line], awaits_build, ..Plan::default() };
        review(&plan, &Draft::default(), &Intent::default())
    };
    let mut consent = Consent::new(Caller::Yes, Out::new(false));
    assert!(!consent.is_already_accepted(&concerns(changed(None), false)[0]));
    assert_eq!(smol::block_on(consent.confirm_plan(concerns(removed(), true), "Apply?")), Ok(true));
    let later = [removed(), changed(None), changed(Some("/data")), added()];
    assert_eq!(
        later.map(|it| consent.is_already_accepted(&concerns(it, false)[0])),
        [true, true, false, false]
    );
}

#[test]
fn a_yes_settles_neither_a_refusal_nor_what_needs_its_own_flag() {
    for level in [Level::Flag, Level::Refusal] {
        for caller in CALLERS {
            let failure = Failure::negative("no").hint("add --flag");
            let concern = Concern {
                guard: Guard::SideEffect,
                level,
                message: Message::Failure(failure.clone()),
            };
            let mut consent = Consent::new(caller, Out::new(false));
            assert_eq!(smol::block_on(consent.confirm_plan(vec![concern], "Apply?")), Err(failure));
        }
    }
}

#[test]
fn only_a_plan_that_swaps_all_services_looks_like_another_site() {
    let plan = |lines| Plan { lines, ..Plan::default() };
    assert!(plan(vec![added(), removed()]).replaces(["old"]));
    assert!(plan(vec![added(), removed()]).replaces(["blog/old"]));
    assert!(!plan(vec![added(), removed()]).replaces(["old", "db"]));
    assert!(!plan(vec![removed()]).replaces(["old"]));
    assert!(!plan(vec![added()]).replaces([]));
}

#[test]
fn the_question_names_the_risk_and_the_changes() {
    let plan = Plan { lines: vec![changed(Some("/data")), added()], ..Plan::default() };
    assert_eq!(
        question(&plan, &Draft::default(), &Intent::default()),
        "Service `web` loses its files in /data. Add new and update web?"
    );
}
