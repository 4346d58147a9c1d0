//! The commands that users of Docker Compose know.

use super::{
    ADD_PROTECTION, Command, ComposeFiles, PROFILE, REMOVE_VAR, RESET_OPTIONS, SEND_FILES,
    SEND_VAR, SHARE, STALE, Spec, YES,
    folder::{ENV_FILE, FILE, NO_WAIT, compose_files_in_arguments},
    may_have, needs, switch, valued,
};
use crate::{
    args::spec::{Flag, Operand, ParsedArguments},
    terminal::message::Failure,
};
use disco_model::base::signals;
use std::{collections::BTreeMap, time::Duration};

/// An empty `services` means all services of the project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EverydayCommand {
    Down {
        services: Vec<String>,
        orphans: bool,
        volumes: bool,
        timeout: Option<Duration>,
        yes: bool,
    },
    /// `down --to-docker`.
    ToDocker {
        args: DockerArgs,
        yes: bool,
    },
    Ps(PsArgs),
    /// `stops`: running services are removed too.
    Rm {
        services: Vec<String>,
        stops: bool,
        yes: bool,
    },
    Kill {
        services: Vec<String>,
        signal: u32,
    },
    Scale(String, u32),
    Stop {
        timeout: Option<Duration>,
        services: Vec<String>,
        wait: bool,
    },
    Start {
        services: Vec<String>,
        wait: bool,
    },
    Restart {
        node: Option<String>,
        timeout: Option<Duration>,
        services: Vec<String>,
        wait: bool,
    },
    Port(PortArgs),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortArgs {
    pub service: String,
    pub port: u16,
    pub protocol: String,
    /// Selects one of the service's tasks, counted from 1.
    pub index: usize,
}

/// `up --pull`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pull {
    Always,
    Missing,
    Never,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UpArgs {
    /// The Compose files and env files. `files.first` is empty unless `-f` is given.
    pub files: ComposeFiles,
    pub services: Vec<String>,
    pub detach: bool,
    pub yes: bool,
    pub no_deps: bool,
    pub recreates: bool,
    pub renews_volumes: bool,
    pub rebuilds: bool,
    pub no_recreate: bool,
    pub no_build: bool,
    pub pull: Option<Pull>,
    pub removes_orphans: bool,
    pub scale: Vec<(String, u32)>,
    pub exit_code_from: Option<String>,
    /// `--abort-on-container-exit`: stop the services and exit as soon as one of them exits.
    pub aborts: bool,
    pub timeout: Option<Duration>,
    pub watches: bool,
    pub from_docker: bool,
    pub docker: DockerArgs,
}

impl UpArgs {
    /// Whether these flags can be combined with `--from-docker`. That moves a whole stack as it
    /// runs in Docker and then exits, so it cannot select services, build, pull, watch, or wait for
    /// a service to exit.
    pub fn fits_a_move(&self) -> bool {
        self.services.is_empty()
            && self.exit_code_from.is_none()
            && self.timeout.is_none()
            && self.pull != Some(Pull::Always)
            && !(self.aborts || self.watches || self.rebuilds || self.renews_volumes)
    }
}

/// The flags of a move from or to Docker.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DockerArgs {
    pub accepted: Vec<String>,
    pub kept_paths: Vec<String>,
    pub project: Option<String>,
    pub node: Option<String>,
    pub login: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PsArgs {
    /// Whether to count the tasks of a service on many devices, instead of listing them.
    pub summarizes_devices: bool,
    pub services: Vec<String>,
    pub quiet: bool,
    pub all: bool,
    pub stale: bool,
    /// Only the names of the services.
    pub names: bool,
    /// A line of JSON for each task, with the fields of Compose.
    pub lines: bool,
    /// Docker's words for states. Empty: all.
    pub states: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildArgs {
    pub services: Vec<String>,
    pub arguments: BTreeMap<String, String>,
    pub no_cache: bool,
    pub pull: bool,
    pub yes: bool,
}

/// What `disco config` prints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConfigOutput {
    Yaml,
    Json,
    Nothing,
    /// The names in this section.
    Names(&'static str),
    Images,
    Profiles,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Autostart {
    On,
    Off,
    Now,
}

pub(super) const SERVICES: Operand = may_have("SERVICE...");
const UP_YES: Flag = Flag {
    help: "agree to the changes, and remove orphans unless you name services; this overrides no \
           refusal, and no question that needs its own flag or answer",
    ..YES
};
pub(super) const NO_DEPS: Flag = switch("no-deps", "leave out the services that it depends on");
pub(super) const NODE: Flag = valued("node", "NODE", "only on this node, by name or id");
pub(super) const NO_COLOR: Flag = switch("no-color", "no colours");
pub(super) const QUIET_PULL: Flag =
    switch("quiet-pull", "has no effect: progress bars appear only on a terminal");
const QUIET: Flag = Flag {
    short: Some('q'),
    ..switch("quiet", "has no effect; accepted for compatibility with Compose")
};
const TIMEOUT: Flag = Flag {
    short: Some('t'),
    ..valued("timeout", "SECONDS", "kill a task after this time, instead of its stop_grace_period")
};
const STATES: &[&str] = &["running", "exited", "restarting", "created"];

fn seconds(w: &ParsedArguments, flag: &str) -> Result<Option<Duration>, Failure> {
    let Some(text) = w.value(flag) else { return Ok(None) };
    let wrong = |_| Failure::error(format!("`{text}` is not a number of seconds"));
    Ok(Some(Duration::from_secs(text.parse().map_err(wrong)?)))
}

/// The states that `ps` lists. Empty: all.
fn states(w: &ParsedArguments) -> Result<Vec<String>, Failure> {
    let mut states = w.values("status").to_vec();
    for filter in w.values("filter") {
        let Some(state) = filter.strip_prefix("status=").filter(|it| STATES.contains(it)) else {
            let failure = Failure::error(format!("there is no filter `{filter}`"));
            return Err(
                failure.hint(format!("write status=STATE, with one of: {}", STATES.join(", ")))
            );
        };
        states.push(state.to_owned());
    }
    Ok(states)
}

fn port(w: &ParsedArguments) -> Result<Command, Failure> {
    let number = |text: &str| {
        let wrong = || Failure::error(format!("`{text}` is not a number from 1 to 65535"));
        text.parse::<u16>().ok().filter(|number| *number > 0).ok_or_else(wrong)
    };
    Ok(Command::Everyday(EverydayCommand::Port(PortArgs {
        service: w.required(0),
        port: number(&w.required(1))?,
        protocol: w.value("protocol").unwrap_or("tcp").to_owned(),
        index: number(w.value("index").unwrap_or("1"))?.into(),
    })))
}

const ACCEPT: Flag = Flag {
    choices: &[
        "networks",
        "services",
        "variables",
        "data",
        "images",
        "owners",
        "overwrite",
        "loss",
    ],
    ..valued(
        "accept",
        "WHAT...",
        "move from or to Docker despite a reported difference of this kind",
    )
};
const DOCKER_NODE: Flag =
    valued("node", "NODE", "for a move from or to Docker: the node on Docker's machine");
const SSH: Flag = valued(
    "ssh",
    "USER@HOST",
    "for a move from or to Docker: the SSH login for Docker's machine, if hosts.js has none",
);

/// Returns the value of [`NODE`].
pub(super) fn node(words: &ParsedArguments) -> Option<String> {
    words.value("node").map(str::to_owned)
}

/// Parses the flags for moving a stack from or to Docker. They are an error without `switch`, the
/// flag that requests the move (`from-docker` or `to-docker`).
fn docker_args(w: &ParsedArguments, switch: &str) -> Result<DockerArgs, Failure> {
    let [project, node, login] =
        ["docker-project", "node", "ssh"].map(|flag| w.value(flag).map(str::to_owned));
    let [accepted, kept_paths] = ["accept", "keep-path"].map(|flag| w.values(flag).to_vec());
    let args = DockerArgs { accepted, kept_paths, project, node, login };
    if args != DockerArgs::default() && !w.switch(switch) {
        return Err(Failure::error(format!("the flags of a move need --{switch}")));
    }
    Ok(args)
}

fn up(w: &ParsedArguments) -> Result<UpArgs, Failure> {
    for (one, other) in [
        ("no-build", "build"),
        ("no-build", "watch"),
        ("no-recreate", "force-recreate"),
        ("no-recreate", "renew-anon-volumes"),
        ("no-recreate", "exit-code-from"),
        ("no-recreate", "abort-on-container-exit"),
    ] {
        if w.switch(one) && w.switch(other) {
            let failure = Failure::error(format!("--{one} and --{other} exclude each other"));
            return Err(failure.hint("leave one out"));
        }
    }
    let up = UpArgs {
        files: compose_files_in_arguments(w, None),
        services: w.rest(0),
        detach: w.switch("detach") || w.switch("wait"),
        yes: w.switch("yes"),
        no_deps: w.switch("no-deps"),
        recreates: w.switch("force-recreate"),
        renews_volumes: w.switch("renew-anon-volumes"),
        rebuilds: w.switch("build"),
        no_recreate: w.switch("no-recreate"),
        no_build: w.switch("no-build"),
        pull: match w.value("pull") {
            Some("always") => Some(Pull::Always),
            Some("missing") => Some(Pull::Missing),
            Some("never") => Some(Pull::Never),
            _ => None,
        },
        removes_orphans: w.switch("remove-orphans"),
        scale: w.values("scale").iter().map(|word| count(word)).collect::<Result<_, _>>()?,
        exit_code_from: w.value("exit-code-from").map(str::to_owned),
        aborts: w.switch("abort-on-container-exit"),
        timeout: seconds(w, "wait-timeout")?.filter(|time| !time.is_zero()),
        watches: w.switch("watch"),
        from_docker: w.switch("from-docker"),
        docker: docker_args(w, "from-docker")?,
    };
    if up.from_docker && !up.fits_a_move() {
        return Err(Failure::error("--from-docker moves a whole stack as it runs, and then ends")
            .hint("name no service, and leave out the flags that build, pull, renew, watch or time out"));
    }
    if [up.detach, up.watches, up.aborts || up.exit_code_from.is_some()]
        .iter()
        .filter(|is_set| **is_set)
        .count()
        > 1
    {
        return Err(Failure::error(
            "--detach, --watch and waiting for a service's end exclude each other",
        )
        .hint("leave all but one out"));
    }
    Ok(up)
}

/// Reads a word like `web=3`.
pub(super) fn count(word: &str) -> Result<(String, u32), Failure> {
    let read =
        word.split_once('=').and_then(|(name, count)| Some((name.to_owned(), count.parse().ok()?)));
    read.ok_or_else(|| {
        Failure::error(format!("`{word}` is not a number of tasks")).hint("write it as web=3")
    })
}

/// Reads words like `NAME=VALUE`. A name alone takes its value from the environment, and is left
/// out if that has none.
fn variables(words: &[String]) -> BTreeMap<String, String> {
    let pair = |word: &String| {
        word.split_once('=')
            .map(|(name, value)| (name.into(), value.into()))
            .or_else(|| Some((word.clone(), std::env::var(word).ok()?)))
    };
    words.iter().filter_map(pair).collect()
}

fn signal(text: &str) -> Result<u32, Failure> {
    signals::parse(text).ok_or_else(|| {
        Failure::error(format!("`{text}` is not a signal")).hint(format!("give {}", signals::FORMS))
    })
}

pub const SPECS: &[Spec] = &[
    Spec {
        words: &["up"],
        operands: &[SERVICES],
        flags: &[
            Flag {
                short: Some('d'),
                ..switch("detach", "exit when the services run, instead of following their logs")
            },
            FILE,
            ENV_FILE,
            PROFILE,
            SHARE,
            ADD_PROTECTION,
            SEND_FILES,
            SEND_VAR,
            REMOVE_VAR,
            RESET_OPTIONS,
            UP_YES,
            switch("wait", "the same as --detach"),
            valued("wait-timeout", "SECONDS", "fail if the services do not run by then; builds and questions do not count"),
            NO_DEPS,
            switch("force-recreate", "make new containers, even if nothing has changed"),
            Flag {
                short: Some('V'),
                ..switch(
                    "renew-anon-volumes",
                    "make new containers with new anonymous volumes; the old ones go to the trash",
                )
            },
            switch("no-recreate", "only add and start services; those that exist stay as they are"),
            switch("no-build", "do not build; run the last built image, or else the service's `image`"),
            Flag {
                choices: &["always", "missing", "never"],
                ..valued("pull", "WHEN", "when to look for newer images; overrides the pull_policy of each service")
            },
            valued("scale", "SERVICE=N...", "run N tasks of SERVICE, until the next `disco up`"),
            valued(
                "exit-code-from",
                "SERVICE",
                "follow the logs until this service exits, stop all, and exit with its code",
            ),
            switch("abort-on-container-exit", "like --exit-code-from, for whichever service exits first"),
            Flag { short: Some('w'), ..switch("watch", "send each edit to the services") },
            switch(
                "build",
                "build even if no source has changed, without the --build-arg of `disco build`",
            ),
            switch("remove-orphans", "remove the services that the Compose file no longer has"),
            switch("from-docker", "take the stack over from Docker, with its data and images"),
            valued("docker-project", "NAME", "with --from-docker: the project's name in Docker, if that differs"),
            valued("keep-path", "PATH...", "with --from-docker: keep mounting the server's files at this path, instead of uploading yours"),
            ACCEPT,
            DOCKER_NODE,
            SSH,
            QUIET_PULL,
            NO_COLOR,
        ],
        summary: "run this folder's services, and start a node if needed",
        about: "If the current folder has only a Compose file or a Dockerfile, the command runs it on a node on this machine. For that,
it writes a cluster.js, the script that declares a project's services. If the folder has a client.js, the script that describes a
cluster's machines, the command first creates that cluster unless it exists.

`disco up` deploys your changes like `disco apply`, but asks for no confirmation if they only add or update services without
losing data. If you name services, the other services stay as they are.

On a terminal, `disco up` ends by following the logs. Ctrl-C leaves the services running.",
        parse: |w| up(w).map(Command::Up),
    },
    Spec {
        words: &["watch"],
        operands: &[SERVICES],
        flags: &[UP_YES],
        summary: "the same as `up --watch`",
        about: "",
        parse: |w| {
            Ok(Command::Up(UpArgs {
                services: w.rest(0),
                yes: w.switch("yes"),
                watches: true,
                ..UpArgs::default()
            }))
        },
    },
    Spec {
        words: &["build"],
        operands: &[SERVICES],
        flags: &[
            valued(
                "build-arg",
                "NAME=VALUE...",
                "set an argument, until the next `build` or `up --build`",
            ),
            switch("no-cache", "run each step again"),
            switch("pull", "look for newer base images"),
            QUIET,
            YES,
        ],
        summary: "build images, which `disco up` then runs",
        about: "The built images are stored in the cluster. Running services keep their current images until you deploy again.",
        parse: |w| {
            let no_cache = w.switch("no-cache");
            let pull = w.switch("pull");
            let yes = w.switch("yes");
            Ok(Command::Build(BuildArgs {
                services: w.rest(0),
                arguments: variables(w.values("build-arg")),
                no_cache,
                pull,
                yes,
            }))
        },
    },
    Spec {
        words: &["config"],
        operands: &[],
        flags: &[
            Flag { short: Some('q'), ..switch("quiet", "only check the files") },
            Flag { choices: &["yaml", "json"], ..valued("format", "FORMAT", "default: yaml") },
            switch("services", "print the names of the services"),
            switch("volumes", "print the names of the volumes"),
            switch("networks", "print the names of the networks"),
            switch("images", "print the names of the images"),
            switch("profiles", "print the names of the profiles"),
        ],
        summary: "check the Compose files, and print them as one",
        about: "The command needs no cluster. It replaces variables with their values, so the output may contain passwords.",
        parse: |w| {
            let section = ["services", "volumes", "networks"]
                .into_iter()
                .find(|section| w.switch(section))
                .map(ConfigOutput::Names);
            let others = [
                ("quiet", ConfigOutput::Nothing),
                ("images", ConfigOutput::Images),
                ("profiles", ConfigOutput::Profiles),
            ];
            let other = others.into_iter().find(|(flag, _)| w.switch(flag)).map(|(_, kind)| kind);
            Ok(Command::Config(other.or(section).unwrap_or(if w.value("format") == Some("json") {
                ConfigOutput::Json
            } else {
                ConfigOutput::Yaml
            })))
        },
    },
    Spec {
        words: &["rm"],
        operands: &[SERVICES],
        flags: &[
            Flag { short: Some('f'), ..switch("force", "do not ask") },
            Flag { short: Some('s'), ..switch("stop", "also remove running services") },
            Flag {
                short: Some('v'),
                ..switch("volumes", "has no effect: only `disco down -v` removes volumes")
            },
        ],
        summary: "remove stopped and exited services",
        about: "",
        parse: |w| {
            Ok(Command::Everyday(EverydayCommand::Rm {
                services: w.rest(0),
                stops: w.switch("stop"),
                yes: w.switch("force"),
            }))
        },
    },
    Spec {
        words: &["kill"],
        operands: &[SERVICES],
        flags: &[Flag { short: Some('s'), ..valued("signal", "SIGNAL", "default: KILL") }],
        summary: "send a signal to services",
        about: "After the default signal, KILL, the services stay stopped. If a task exits because of another signal, the service's
`restart` policy decides whether it starts again.",
        parse: |w| {
            Ok(Command::Everyday(EverydayCommand::Kill {
                services: w.rest(0),
                signal: signal(w.value("signal").unwrap_or("9"))?,
            }))
        },
    },
    Spec {
        words: &["autostart"],
        operands: &[],
        flags: &[switch("off", "no longer start the node at boot"), switch("now", "only start the node, as the unit does")],
        summary: "start this machine's node at boot",
        about: "Use this command so that the services on this machine start again after a reboot. It installs a systemd unit.

If you run it as root, the unit is a system unit. Otherwise it is a user unit, and the command also runs `loginctl enable-linger`,
so that the node runs while you are not logged in.",
        parse: |w| {
            Ok(Command::Autostart(if w.switch("off") {
                Autostart::Off
            } else if w.switch("now") {
                Autostart::Now
            } else {
                Autostart::On
            }))
        },
    },
    Spec {
        words: &["down"],
        operands: &[SERVICES],
        flags: &[
            Flag {
                short: Some('v'),
                ..switch(
                    "volumes",
                    "also put the volumes of the Compose files into the trash; asks first",
                )
            },
            YES,
            TIMEOUT,
            switch(
                "remove-orphans",
                "with -f: also remove the services that are not in those files",
            ),
            switch("to-docker", "move the stack back to Docker, with the data written since `up --from-docker`"),
            ACCEPT,
            DOCKER_NODE,
            SSH,
        ],
        summary: "remove services, and keep their volumes",
        about: "The command deletes the services' containers, and with them all files that they have written outside of volumes. To keep
those files, use `disco stop` instead. You are asked to confirm if a service does not come from this folder's Compose files.

`disco up` brings the services back. The nodes keep running until you run `disco destroy`.",
        parse: |w| {
            let args = docker_args(w, "to-docker")?;
            if w.switch("to-docker") {
                if w.switch("volumes") || !w.rest(0).is_empty() {
                    return Err(Failure::error("--to-docker moves a whole stack, and keeps all data")
                        .hint("name no service, and leave out --volumes"));
                }
                let yes = w.switch("yes");
                return Ok(Command::Everyday(EverydayCommand::ToDocker { args, yes }));
            }
            Ok(Command::Everyday(EverydayCommand::Down {
                services: w.rest(0),
                orphans: w.switch("remove-orphans"),
                volumes: w.switch("volumes"),
                timeout: seconds(w, "timeout")?,
                yes: w.switch("yes"),
            }))
        },
    },
    Spec {
        words: &["ps"],
        operands: &[SERVICES],
        flags: &[
            Flag { short: Some('q'), ..switch("quiet", "print only the ids of the tasks that have not stopped") },
            Flag {
                short: Some('a'),
                ..switch("all", "with -q: also the stopped and exited tasks")
            },
            switch("services", "print only the names of the services"),
            valued("filter", "status=STATE...", "the same as --status"),
            Flag {
                choices: STATES,
                ..valued("status", "STATE...", "only tasks in this state")
            },
            Flag {
                choices: &["table", "json"],
                ..valued(
                    "format",
                    "FORMAT",
                    "json: a line for each task, with the fields of Compose",
                )
            },
            STALE,
        ],
        summary: "list the project's tasks, with their states and ports",
        about: "",
        parse: |w| {
            let quiet = w.switch("quiet");
            let stale = w.switch("stale");
            let names = w.switch("services");
            let lines = w.value("format") == Some("json");
            Ok(Command::Everyday(EverydayCommand::Ps(PsArgs {
                summarizes_devices: false,
                services: w.rest(0),
                quiet,
                stale,
                names,
                lines,
                all: w.switch("all"),
                states: states(w)?,
            })))
        },
    },
    Spec {
        words: &["stop"],
        operands: &[SERVICES],
        flags: &[NO_WAIT, TIMEOUT],
        summary: "stop services, and keep all their files",
        about: "Each service stops before the services that it depends on. It stays stopped until you run `disco start`, `disco up` or
`disco apply`.",
        parse: |w| {
            Ok(Command::Everyday(EverydayCommand::Stop {
                timeout: seconds(w, "timeout")?,
                services: w.rest(0),
                wait: !w.switch("no-wait"),
            }))
        },
    },
    Spec {
        words: &["start"],
        operands: &[SERVICES],
        flags: &[NO_WAIT],
        summary: "start stopped services, and those that they depend on",
        about: "",
        parse: |w| {
            Ok(Command::Everyday(EverydayCommand::Start {
                services: w.rest(0),
                wait: !w.switch("no-wait"),
            }))
        },
    },
    Spec {
        words: &["restart"],
        operands: &[SERVICES],
        flags: &[NO_WAIT, TIMEOUT, NODE],
        summary: "restart services, a few tasks at a time",
        about: "The containers keep their files. If you have edited a file that a service mounts from your project folder, the command
first sends the new version to the cluster. If it cannot, for example because the service has changed the same file, it warns and
restarts the service anyway.

Run `disco up` to deploy the edits that a restart could not send, and all other changes, such as a new image or variable.

Without SERVICE, the command leaves out jobs that run on a schedule, unless they are stopped. To run such a job now, name it as
SERVICE.

With --node, only the tasks on that node restart, and no files are sent. Otherwise absent devices restart when they return.",
        parse: |w| {
            Ok(Command::Everyday(EverydayCommand::Restart {
                node: node(w),
                timeout: seconds(w, "timeout")?,
                services: w.rest(0),
                wait: !w.switch("no-wait"),
            }))
        },
    },
    Spec {
        words: &["pull"],
        operands: &[SERVICES],
        flags: &[Flag { short: Some('q'), ..switch("quiet", "print only failures") }],
        summary: "look for newer images, which `disco up` then runs",
        about: "The command looks up which image each tag, like `nginx:1`, points to now. Running services keep their current images
until you deploy again. A node downloads an image only when it needs it.",
        parse: |w| Ok(Command::Pull { services: w.rest(0), is_quiet: w.switch("quiet") }),
    },
    Spec {
        words: &["port"],
        operands: &[needs("SERVICE"), needs("PORT")],
        flags: &[
            Flag { choices: &["tcp", "udp"], ..valued("protocol", "PROTOCOL", "default: tcp") },
            valued("index", "N", "which of its tasks; default: 1"),
        ],
        summary: "print the address at which a port of a service is published",
        about: "",
        parse: port,
    },
    Spec {
        words: &["ls"],
        operands: &[],
        flags: &[],
        summary: "list the tasks of all projects on this machine, from any folder",
        about: "Run as root, the command also lists the tasks of other users. The exit status is 1 if a node on this machine does not
answer.",
        parse: |_| Ok(Command::Ls),
    },
];
