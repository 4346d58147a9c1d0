//! The table of all commands. Add a command to the table only after it is implemented and works.
//!
//! Each file in this folder covers one topic. It has the table rows for that topic's commands, the
//! types that the parser returns for them, and tests. `mod.rs` itself defines the flags that
//! several commands share, and the functions that find a command.

mod everyday;
mod folder;
mod images;
mod links;
mod machines;
mod observe;
mod projects;
mod services;
mod values;
mod volumes;

pub use everyday::{
    Autostart, BuildArgs, ConfigOutput, DockerArgs, EverydayCommand, NO_COLOR, PortArgs, PsArgs,
    Pull, UpArgs,
};
pub use folder::{ENV_FILE, FILE, HostArgs, NodeImage, RestoreArgs};
pub use images::ImageCommand;
pub use links::LinkCommand;
pub use machines::{CaCommand, InstanceCommand, NodeCommand, TokenCommand, UpgradeArgs};
pub use projects::{FetchArgs, HookCommand, ProjectCommand};
pub use services::{CopyOptions, ExecArgs, LogsArgs, RunArgs, ServiceCommand, TopHistoryArgs};
pub use values::{KvCommand, SecretCommand, secret_on_command_line};
pub use volumes::{BackupChoice, VolumeCommand};

use super::spec::{
    self, Flag, Repeated, Switch, Valued, command, may_have, needs, repeated, switch, valued,
};
use crate::terminal::{message::Failure, names::likeliest, redact::without_value};
use disco_model::projects::deploy::DeployRequest;
use std::net::SocketAddr;

/// A row of the table: one command.
pub type Spec = spec::Spec<Command>;

/// A command with its operands and flags. Commands that begin with the same word, like `node ls`
/// and `node rm`, share an enum. That enum is defined in the same file as their rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// The words typed before `--help`. Empty: help for all commands.
    Help(Vec<String>),
    Version,
    Manual,
    Up(UpArgs),
    Build(BuildArgs),
    Pull {
        services: Vec<String>,
        is_quiet: bool,
    },
    Ls,
    Config(ConfigOutput),
    Autostart(Autostart),
    Everyday(EverydayCommand),
    InitImage(NodeImage),
    InitHost(HostArgs),
    /// `provider`: the kind of provider. `compose`: a Compose file with the services.
    Init {
        provider: String,
        compose: Option<ComposeFiles>,
        eject: bool,
    },
    /// Adds the services of a Compose file to cluster.js. `eject`: declare them in JavaScript
    /// instead of importing the file. `docker_run`: the words of a `docker run` command to use
    /// instead of a file.
    Add {
        files: ComposeFiles,
        docker_run: Vec<String>,
        eject: bool,
    },
    /// `take_over`: the id of a cluster that was created from another project folder. This folder
    /// takes control of that cluster.
    Bootstrap {
        yes: bool,
        take_over: Option<String>,
    },
    Status {
        watch: bool,
        stale: bool,
    },
    Scale {
        nodes: u32,
        yes: bool,
    },
    Node(NodeCommand),
    Instance(InstanceCommand),
    Token(TokenCommand),
    /// The file with the line that `disco ca issue -` printed. `-`: standard input.
    Connect(String),
    Ca(CaCommand),
    Upgrade(UpgradeArgs),
    UpgradeFinish {
        yes: bool,
    },
    /// `consent`: the cluster's name. The user types it to confirm that the lost managers will
    /// never come back.
    Recover {
        consent: Option<String>,
    },
    /// The file to which the backup of the cluster's state is written.
    Backup(Option<String>),
    Restore(RestoreArgs),
    Kv(KvCommand),
    Secret(SecretCommand),
    Volume(VolumeCommand),
    Image(ImageCommand),
    /// `all`: show the events of all projects.
    Events {
        all: bool,
        follow: bool,
        stale: bool,
    },
    Plan,
    Doctor,
    History {
        stale: bool,
    },
    Apply {
        yes: bool,
        rollback: bool,
        /// The target of the rollback.
        version: Option<u32>,
        wait: bool,
        overwrite: bool,
    },
    Project(ProjectCommand),
    Service(ServiceCommand),
    Logs(LogsArgs),
    /// The logs of these services, or of all in the project if the list is empty.
    /// `LogsArgs::service` is unused.
    LogsOfMany(Vec<String>, LogsArgs),
    /// `disco logs --build`. `LogsArgs::service` is unused.
    BuildLogs(LogsArgs),
    Deploy {
        request: Option<DeployRequest>,
        wait: bool,
    },
    Top {
        node: Option<String>,
    },
    TopHistory(TopHistoryArgs),
    Link(LinkCommand),
    List {
        name: Option<String>,
        stale: bool,
    },
    /// `None`: the node on this machine.
    NodeId(Option<String>),
    /// `listen`: serve the metrics at this address. `health`: answer gRPC health checks at this
    /// one.
    Metrics {
        listen: Option<SocketAddr>,
        health: Option<SocketAddr>,
    },
    /// `port`: the port to listen on, or 0 for any free port. `open`: open a browser.
    Ui {
        port: u16,
        open: bool,
    },
    /// `local`: the port on this machine, or 0 for any free port.
    Forward {
        service: String,
        port: u16,
        local: u16,
    },
    Copy {
        from: String,
        to: String,
        options: CopyOptions,
    },
    /// `backup`: the backup to export, or `None` for the volume itself.
    Export {
        name: String,
        to: String,
        backup: Option<BackupChoice>,
    },
    /// `backup`: the backup whose files to list, or `None` for the volume itself.
    ListFiles {
        name: String,
        path: String,
        backup: Option<BackupChoice>,
    },
    Exec(ExecArgs),
    Run(RunArgs),
    Eval(String),
    Hook(HookCommand),
    Repl,
    Destroy {
        yes: bool,
    },
    Completions(Shell),
    /// Lists names for the shell completions. The string says what to list, such as `services`.
    Names(String),
}

/// The files of a stack, as the user typed them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ComposeFiles {
    pub first: String,
    /// The other files. `None`: there was no `-f`.
    pub merge: Option<Vec<String>>,
    pub env_files: Vec<String>,
    /// Whether published ports without an address are bound to 127.0.0.1 instead of all addresses.
    /// `disco up` sets this for a node on this machine.
    pub at_localhost: bool,
    /// Whether the files were selected by the variable `COMPOSE_FILE` in `.env`.
    pub is_of_env_file: bool,
}

impl ComposeFiles {
    /// Collects the files that a command line names. The first Compose file is `operand`, or else
    /// the first of `flagged`, the values of `-f`. If neither is given, `first` is empty.
    fn named(operand: Option<String>, flagged: Vec<String>, env_files: Vec<String>) -> Self {
        let is_whole_list = !flagged.is_empty();
        let mut all = operand.into_iter().chain(flagged);
        ComposeFiles {
            first: all.next().unwrap_or_default(),
            // As in Docker Compose, `-f` gives the complete list. `None` selects the defaults, like
            // `compose.override.yaml`.
            merge: is_whole_list.then(|| all.collect()),
            env_files,
            ..ComposeFiles::default()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

pub(super) const STALE: Switch =
    switch("stale", "use the answering node's own copy of the state, even without a leader");
pub(super) const ALL: Switch = switch("all", "show all projects");
pub(super) const YES: Switch = switch(
    "yes",
    "do not ask for confirmation; this overrides no refusal, and no question that needs its \
         own flag or answer",
)
.short('y');
pub(super) const FOLLOW: Switch = switch("follow", "keep printing new entries").short('f');
pub(super) const PROFILE: Repeated =
    repeated("profile", "NAME...", "also include the services with this profile");
pub(super) const SHARE: Repeated = repeated(
    "share",
    "NAME...",
    "let staging and production share this volume, path, host name or env file, or leave this route of staging open",
);
pub(super) const RESET_OPTIONS: Switch = switch(
    "reset-options",
    "confirm that cluster.js no longer has the backup destination, or options that launch or end machines",
);
pub(super) const ADD_PROTECTION: Switch = switch(
    "add-protection",
    "give a site that is open now the login or address list of its Traefik labels",
);
pub(super) const SEND_FILES: Repeated = repeated(
    "send-files",
    "PATH...",
    "upload this path even if a local run wrote its files, or a move from Docker left it on the server",
);
pub(super) const DELETE_FILES: Repeated = repeated(
    "delete-files",
    "PATH...",
    "delete the uploaded files of this mounted folder that your folder lacks, even those of others",
);
pub(super) const SEND_VAR: Repeated = repeated(
    "send-var",
    "NAME...",
    "send your value of this variable or secret file, even if it is unedited",
);
pub(super) const REMOVE_VAR: Repeated = repeated(
    "remove-var",
    "NAME...",
    "remove this variable from the cluster, if your folder no longer sets it",
);
#[rustfmt::skip]
const OTHERS: &[Spec] = &[
    command! {
        words: ["version"],
        summary: "print the version",
        parse: Ok(Command::Version),
    },
    command! {
        words: ["man"],
        summary: "print the manual page, as roff",
        about: "To read the page, run `disco man | man -l -`.",
        parse: Ok(Command::Manual),
    },
    command! {
        words: ["completions"],
        operands: [shell = needs("SHELL")],
        summary: "print the completion script for bash, zsh or fish",
        about: "For bash, run `disco completions bash > ~/.local/share/bash-completion/completions/disco`.

For zsh, run `disco completions zsh > DIR/_disco`, where DIR is a folder in `$fpath`.

For fish, run `disco completions fish > ~/.config/fish/completions/disco.fish`.",
        parse: match shell.as_str() {
            "bash" => Ok(Command::Completions(Shell::Bash)),
            "zsh" => Ok(Command::Completions(Shell::Zsh)),
            "fish" => Ok(Command::Completions(Shell::Fish)),
            other => Err(Failure::error(format!("there are no completions for `{other}`"))
                .hint("they exist for bash, zsh and fish")),
        },
    },
    command! {
        words: ["help"],
        operands: [first = may_have("COMMAND"), second = may_have("SUBCOMMAND")],
        summary: "explain a command",
        parse: {
            let words = Vec::from_iter(first.into_iter().chain(second));
            if words.is_empty() || find(&words).is_some() || is_group(&words) {
                Ok(Command::Help(words))
            } else {
                Err(unknown_command(&words))
            }
        },
    },
];

pub(super) const DIR: Valued =
    valued("dir", "D", "the project folder (default: $DISCO_DIR, or the current one)");
pub(super) const LOCAL: Switch =
    switch("local", "use this machine's node instead of the folder's server");
pub(super) const SOCKET: Valued =
    valued("socket", "PATH", "connect to a node on this machine through its control.sock");
pub(super) const DISCOD: Valued = valued(
    "discod",
    "PATH",
    "the discod program (default: $DISCO_DISCOD, or the one beside disco)",
);
pub(super) const BINARIES: Valued = valued(
    "binaries",
    "DIR",
    "the folder with discod programs, like discod-aarch64 (default: $DISCO_BINARIES)",
);
pub(super) const PROJECT: Valued = valued(
    "project",
    "NAME",
    "the project to use (default: the one that cluster.js names; /: the first project)",
);
pub(super) const JSON: Switch = switch("json", "print JSON (docs/reference/json.md)");
pub(super) const VERBOSE: Switch =
    switch("verbose", "on a terminal, keep each step and the full names, as in a pipe");

/// The flags that every command takes.
pub const GLOBAL: &[Flag] = &[
    DIR.flag,
    LOCAL.flag,
    SOCKET.flag,
    DISCOD.flag,
    BINARIES.flag,
    PROJECT.flag,
    JSON.flag,
    VERBOSE.flag,
];

pub(super) const PROJECT_NAME: Valued =
    valued("project-name", "NAME", "run the Compose file as this project").short('p');
pub(super) const PROJECT_DIRECTORY: Valued = valued("project-directory", "D", "the same as --dir");

/// The flags of Compose that come before the command, and apply only to that invocation.
pub const COMPOSE: &[Flag] = &[
    FILE.flag,
    ENV_FILE.flag,
    PROFILE.flag,
    PROJECT_NAME.flag,
    PROJECT_DIRECTORY.flag,
    valued("progress", "HOW", "has no effect: progress bars appear only on a terminal").flag,
    valued("ansi", "WHEN", "has no effect: set NO_COLOR to turn colours off").flag,
];

/// All commands. `help.rs` puts them into groups.
pub fn commands() -> impl Iterator<Item = &'static Spec> {
    [
        everyday::SPECS,
        folder::SPECS,
        services::SPECS,
        links::SPECS,
        observe::SPECS,
        projects::SPECS,
        machines::SPECS,
        volumes::SPECS,
        images::SPECS,
        values::SPECS,
        OTHERS,
    ]
    .into_iter()
    .flatten()
}

/// Commands that only programs run. `--help` does not list them.
const HIDDEN: &[Spec] = &[command! {
    words: ["__names"],
    operands: [kind = needs("KIND")],
    summary: "",
    parse: Ok(Command::Names(kind)),
}];

/// Other words for `disco volume backups`, the only command that has any.
const BACKUPS_ALIASES: [&[&str]; 4] =
    [&["volume", "copies"], &["backups"], &["backup", "list"], &["backup", "ls"]];

/// The command with exactly these words, or with this alias.
pub fn find(words: &[String]) -> Option<&'static Spec> {
    if BACKUPS_ALIASES.iter().any(|alias| alias.iter().eq(words.iter())) {
        return commands().find(|spec| spec.words == ["volume", "backups"]);
    }
    commands().chain(HIDDEN).find(|s| s.words.iter().eq(words.iter()))
}

/// Whether the operands of `disco add` begin a command of Docker.
pub fn is_docker_line(operands: &[String]) -> bool {
    operands.first().is_some_and(|first| ["docker", "podman", "sudo"].contains(&first.as_str()))
}

/// Whether these words are a prefix of longer commands. For example, `node` is a prefix of
/// `node ls`.
pub fn is_group(words: &[String]) -> bool {
    commands()
        .any(|s| s.words.len() > words.len() && s.words.iter().zip(words).all(|(a, b)| a == b))
}

/// The flags of the command, and then those that every command takes.
pub fn flags(spec: Option<&'static Spec>) -> impl Iterator<Item = &'static Flag> {
    spec.map_or(&[][..], |s| s.flags).iter().chain(GLOBAL)
}

pub fn flag(spec: Option<&'static Spec>, is: impl Fn(&Flag) -> bool) -> Option<&'static Flag> {
    flags(spec).find(|f| is(f))
}

/// The error for words that do not name a command. If there is a similar command, the hint suggests
/// it.
pub fn unknown_command(typed: &[String]) -> Failure {
    let all = typed.join(" ");
    let shown = Vec::from_iter(typed.iter().map(|word| without_value(word))).join(" ");
    let failure = Failure::error(format!("there is no command `{shown}`"));
    if let Some(hint) = super::habits::hint(&all) {
        return failure.hint(hint);
    }
    match likeliest(&all, commands().map(|s| s.words.join(" "))) {
        Some(near) => failure.hint(format!("did you mean `disco {near}`?")),
        None => failure.hint("see `disco --help`"),
    }
}
