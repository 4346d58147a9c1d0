//! The commands that users of Docker Compose know.

use super::{
    ADD_PROTECTION, Command, ComposeFiles, DELETE_FILES, PROFILE, REMOVE_VAR, RESET_OPTIONS,
    SEND_FILES, SEND_VAR, SHARE, STALE, Spec, YES,
    folder::{ENV_FILE, FILE, NO_WAIT},
};
use crate::{
    args::spec::{
        Repeated, Switch, TypedOperand, Valued, command, many, needs, repeated, switch, valued,
    },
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

    /// Refuses flags that contradict each other.
    fn check(&self) -> Result<(), Failure> {
        let conflicts = [
            (self.no_build && self.rebuilds, "--no-build and --build"),
            (self.no_build && self.watches, "--no-build and --watch"),
            (self.no_recreate && self.recreates, "--no-recreate and --force-recreate"),
            (self.no_recreate && self.renews_volumes, "--no-recreate and --renew-anon-volumes"),
            (
                self.no_recreate && self.exit_code_from.is_some(),
                "--no-recreate and --exit-code-from",
            ),
            (self.no_recreate && self.aborts, "--no-recreate and --abort-on-container-exit"),
        ];
        if let Some((_, flags)) = conflicts.iter().find(|(are_given, _)| *are_given) {
            return Err(Failure::error(format!("{flags} exclude each other")).hint("leave one out"));
        }
        self.docker.check(self.from_docker, "--from-docker")?;
        if self.from_docker && !self.fits_a_move() {
            return Err(Failure::error(
                "--from-docker moves a whole stack as it runs, and then ends",
            )
            .hint(
                "name no service, and leave out the flags that build, pull, renew, watch or \
                       time out",
            ));
        }
        let endings = [self.detach, self.watches, self.aborts || self.exit_code_from.is_some()];
        if endings.into_iter().filter(|is_set| *is_set).count() > 1 {
            return Err(Failure::error(
                "--detach, --watch and waiting for a service's end exclude each other",
            )
            .hint("leave all but one out"));
        }
        Ok(())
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

impl DockerArgs {
    /// Refuses these flags unless the command moves a stack, which `flag` requests.
    fn check(&self, is_move: bool, flag: &str) -> Result<(), Failure> {
        if !is_move && *self != DockerArgs::default() {
            return Err(Failure::error(format!("the flags of a move need {flag}")));
        }
        Ok(())
    }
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

pub(super) const SERVICES: TypedOperand<Vec<String>> = many("SERVICE...");
const UP_YES: Switch = YES.help(
    "agree to the changes, and remove orphans unless you name services or use -f; this overrides \
     no refusal, and no question that needs its own flag or answer",
);
pub(super) const NO_DEPS: Switch = switch("no-deps", "leave out the services that it depends on");
pub(super) const NODE: Valued = valued("node", "NODE", "only on this node, by name or id");
pub const NO_COLOR: Switch = switch("no-color", "no colours");
pub(super) const QUIET_PULL: Switch =
    switch("quiet-pull", "has no effect: progress bars appear only on a terminal");
const QUIET: Switch =
    switch("quiet", "has no effect; accepted for compatibility with Compose").short('q');
const TIMEOUT: Valued =
    valued("timeout", "SECONDS", "kill a task after this time, instead of its stop_grace_period")
        .short('t');
const STATES: &[&str] = &["running", "exited", "restarting", "created"];

fn seconds(text: Option<String>) -> Result<Option<Duration>, Failure> {
    let Some(text) = text else { return Ok(None) };
    let wrong = |_| Failure::error(format!("`{text}` is not a number of seconds"));
    Ok(Some(Duration::from_secs(text.parse().map_err(wrong)?)))
}

/// Returns the states that `ps` lists: those of `--status`, and those of `--filter`. Empty: all.
fn states(mut states: Vec<String>, filters: &[String]) -> Result<Vec<String>, Failure> {
    for filter in filters {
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

fn positive_number(text: &str) -> Result<u16, Failure> {
    let wrong = || Failure::error(format!("`{text}` is not a number from 1 to 65535"));
    text.parse().ok().filter(|number| *number > 0).ok_or_else(wrong)
}

const ACCEPT: Repeated = repeated(
    "accept",
    "WHAT...",
    "move from or to Docker despite a reported difference of this kind",
)
.choices(&["networks", "services", "variables", "data", "images", "owners", "overwrite", "loss"]);
const DOCKER_NODE: Valued =
    valued("node", "NODE", "for a move from or to Docker: the node on Docker's machine");
const SSH: Valued = valued(
    "ssh",
    "USER@HOST",
    "for a move from or to Docker: the SSH login for Docker's machine, if hosts.js has none",
);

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

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["up"],
        operands: [services = SERVICES],
        flags: [
            detach = switch("detach", "exit when the services run, instead of following their logs")
                .short('d'),
            files = FILE,
            env_files = ENV_FILE,
            _ = PROFILE,
            _ = SHARE,
            _ = ADD_PROTECTION,
            _ = SEND_FILES,
            _ = DELETE_FILES,
            _ = SEND_VAR,
            _ = REMOVE_VAR,
            _ = RESET_OPTIONS,
            yes = UP_YES,
            wait = switch("wait", "the same as --detach"),
            timeout = valued("wait-timeout", "SECONDS", "fail if the services do not run by then; builds and questions do not count"),
            no_deps = NO_DEPS,
            recreates = switch("force-recreate", "make new containers, even if nothing has changed"),
            renews_volumes = switch(
                "renew-anon-volumes",
                "make new containers with new anonymous volumes; the old ones go to the trash",
            ).short('V'),
            no_recreate = switch("no-recreate", "only add and start services; those that exist stay as they are"),
            no_build = switch("no-build", "do not build; run the last built image, or else the service's `image`"),
            pull = valued(
                "pull",
                "WHEN",
                "when to look for newer images; overrides the pull_policy of each service",
            ).choices(&["always", "missing", "never"]),
            scale = repeated("scale", "SERVICE=N...", "run N tasks of SERVICE, until the next `disco up`"),
            exit_code_from = valued(
                "exit-code-from",
                "SERVICE",
                "follow the logs until this service exits, stop all, and exit with its code",
            ),
            aborts = switch("abort-on-container-exit", "like --exit-code-from, for whichever service exits first"),
            watches = switch("watch", "send each edit to the services").short('w'),
            rebuilds = switch(
                "build",
                "build even if no source has changed, without the --build-arg of `disco build`",
            ),
            removes_orphans = switch("remove-orphans", "remove the services that the Compose file no longer has"),
            from_docker = switch("from-docker", "take the stack over from Docker, with its data and images"),
            project = valued("docker-project", "NAME", "with --from-docker: the project's name in Docker, if that differs"),
            kept_paths = repeated("keep-path", "PATH...", "with --from-docker: keep mounting the server's files at this path, instead of uploading yours"),
            accepted = ACCEPT,
            node = DOCKER_NODE,
            login = SSH,
            _ = QUIET_PULL,
            _ = NO_COLOR,
        ],
        summary: "run this folder's services, and start a node if needed",
        about: "If the current folder has only a Compose file or a Dockerfile, the command runs it on a node on this machine. For that,
it writes a cluster.js, the script that declares a project's services. If the folder has a client.js, the script that describes a
cluster's machines, the command first creates that cluster unless it exists.

`disco up` deploys your changes like `disco apply`, but asks for no confirmation if they only add or update services without
losing data. If you name services, the other services stay as they are.

On a terminal, `disco up` ends by following the logs. Ctrl-C leaves the services running.",
        parse: {
            let docker = DockerArgs { accepted, kept_paths, project, node, login };
            let up = UpArgs {
                files: ComposeFiles::named(None, files, env_files),
                services,
                detach: detach || wait,
                yes,
                no_deps,
                recreates,
                renews_volumes,
                rebuilds,
                no_recreate,
                no_build,
                pull: match pull.as_deref() {
                    Some("always") => Some(Pull::Always),
                    Some("missing") => Some(Pull::Missing),
                    Some("never") => Some(Pull::Never),
                    _ => None,
                },
                removes_orphans,
                scale: scale.iter().map(|word| count(word)).collect::<Result<_, _>>()?,
                exit_code_from,
                aborts,
                timeout: seconds(timeout)?.filter(|time| !time.is_zero()),
                watches,
                from_docker,
                docker,
            };
            up.check()?;
            Ok(Command::Up(up))
        },
    },
    command! {
        words: ["watch"],
        operands: [services = SERVICES],
        flags: [yes = UP_YES],
        summary: "the same as `up --watch`",
        parse: Ok(Command::Up(UpArgs { services, yes, watches: true, ..UpArgs::default() })),
    },
    command! {
        words: ["build"],
        operands: [services = SERVICES],
        flags: [
            arguments = repeated(
                "build-arg",
                "NAME=VALUE...",
                "set an argument, until the next `build` or `up --build`",
            ),
            no_cache = switch("no-cache", "run each step again"),
            pull = switch("pull", "look for newer base images"),
            _ = QUIET,
            yes = YES,
        ],
        summary: "build images, which `disco up` then runs",
        about: "The built images are stored in the cluster. Running services keep their current images until you deploy again.",
        parse: {
            let arguments = variables(&arguments);
            Ok(Command::Build(BuildArgs { services, arguments, no_cache, pull, yes }))
        },
    },
    command! {
        words: ["config"],
        flags: [
            quiet = switch("quiet", "only check the files").short('q'),
            format = valued("format", "FORMAT", "default: yaml").choices(&["yaml", "json"]),
            services = switch("services", "print the names of the services"),
            volumes = switch("volumes", "print the names of the volumes"),
            networks = switch("networks", "print the names of the networks"),
            images = switch("images", "print the names of the images"),
            profiles = switch("profiles", "print the names of the profiles"),
        ],
        summary: "check the Compose files, and print them as one",
        about: "The command needs no cluster. It replaces variables with their values, so the output may contain passwords.",
        parse: {
            let outputs = [
                (quiet, ConfigOutput::Nothing),
                (images, ConfigOutput::Images),
                (profiles, ConfigOutput::Profiles),
                (services, ConfigOutput::Names("services")),
                (volumes, ConfigOutput::Names("volumes")),
                (networks, ConfigOutput::Names("networks")),
                (format.as_deref() == Some("json"), ConfigOutput::Json),
            ];
            let chosen = outputs.into_iter().find(|(is_asked, _)| *is_asked);
            Ok(Command::Config(chosen.map_or(ConfigOutput::Yaml, |(_, output)| output)))
        },
    },
    command! {
        words: ["rm"],
        operands: [services = SERVICES],
        flags: [
            force = switch("force", "do not ask").short('f'),
            yes = switch("yes", "the same as --force").short('y'),
            stops = switch("stop", "also remove running services").short('s'),
            _ = switch("volumes", "has no effect: only `disco down -v` removes volumes").short('v'),
        ],
        summary: "remove stopped and exited services",
        parse: Ok(Command::Everyday(EverydayCommand::Rm { services, stops, yes: yes || force })),
    },
    command! {
        words: ["kill"],
        operands: [services = SERVICES],
        flags: [name = valued("signal", "SIGNAL", "default: KILL").short('s')],
        summary: "send a signal to services",
        about: "After the default signal, KILL, the services stay stopped. If a task exits because of another signal, the service's
`restart` policy decides whether it starts again.",
        parse: {
            let signal = signal(name.as_deref().unwrap_or("9"))?;
            Ok(Command::Everyday(EverydayCommand::Kill { services, signal }))
        },
    },
    command! {
        words: ["autostart"],
        flags: [
            off = switch("off", "no longer start the node at boot"),
            now = switch("now", "only start the node, as the unit does"),
        ],
        summary: "start this machine's node at boot",
        about: "Use this command so that the services on this machine start again after a reboot. It installs a systemd unit.

If you run it as root, the unit is a system unit. Otherwise it is a user unit, and the command also runs `loginctl enable-linger`,
so that the node runs while you are not logged in.",
        parse: Ok(Command::Autostart(match (off, now) {
            (true, _) => Autostart::Off,
            (false, true) => Autostart::Now,
            (false, false) => Autostart::On,
        })),
    },
    command! {
        words: ["down"],
        operands: [services = SERVICES],
        flags: [
            volumes = switch(
                "volumes",
                "also put the volumes of the Compose files into the trash; asks first",
            ).short('v'),
            yes = YES,
            timeout = TIMEOUT,
            orphans = switch(
                "remove-orphans",
                "with -f: also remove the services that are not in those files",
            ),
            to_docker = switch("to-docker", "move the stack back to Docker, with the data written since `up --from-docker`"),
            accepted = ACCEPT,
            node = DOCKER_NODE,
            login = SSH,
        ],
        summary: "remove services, and keep their volumes",
        about: "The command deletes the services' containers, and with them all files that they have written outside of volumes. To keep
those files, use `disco stop` instead. You are asked to confirm if a service does not come from this folder's Compose files.

`disco up` brings the services back. The nodes keep running until you run `disco destroy`.",
        parse: {
            let args = DockerArgs { accepted, node, login, ..DockerArgs::default() };
            args.check(to_docker, "--to-docker")?;
            if to_docker && (volumes || !services.is_empty()) {
                return Err(Failure::error("--to-docker moves a whole stack, and keeps all data")
                    .hint("name no service, and leave out --volumes"));
            }
            if to_docker {
                return Ok(Command::Everyday(EverydayCommand::ToDocker { args, yes }));
            }
            let timeout = seconds(timeout)?;
            let down = EverydayCommand::Down { services, orphans, volumes, timeout, yes };
            Ok(Command::Everyday(down))
        },
    },
    command! {
        words: ["ps"],
        operands: [services = SERVICES],
        flags: [
            quiet = switch("quiet", "print only the ids of the tasks that have not stopped").short('q'),
            all = switch("all", "with -q: also the stopped and exited tasks").short('a'),
            names = switch("services", "print only the names of the services"),
            filters = repeated("filter", "status=STATE...", "the same as --status"),
            status = repeated("status", "STATE...", "only tasks in this state").choices(STATES),
            format = valued(
                "format",
                "FORMAT",
                "json: a line for each task, with the fields of Compose",
            ).choices(&["table", "json"]),
            stale = STALE,
        ],
        summary: "list the project's tasks, with their states and ports",
        parse: Ok(Command::Everyday(EverydayCommand::Ps(PsArgs {
            summarizes_devices: false,
            services,
            quiet,
            stale,
            names,
            lines: format.as_deref() == Some("json"),
            all,
            states: states(status, &filters)?,
        }))),
    },
    command! {
        words: ["stop"],
        operands: [services = SERVICES],
        flags: [wait = NO_WAIT, timeout = TIMEOUT],
        summary: "stop services, and keep all their files",
        about: "Each service stops before the services that it depends on. It stays stopped until you run `disco start`, `disco up` or
`disco apply`.",
        parse: {
            let timeout = seconds(timeout)?;
            Ok(Command::Everyday(EverydayCommand::Stop { timeout, services, wait }))
        },
    },
    command! {
        words: ["start"],
        operands: [services = SERVICES],
        flags: [wait = NO_WAIT],
        summary: "start stopped services, and those that they depend on",
        parse: Ok(Command::Everyday(EverydayCommand::Start { services, wait })),
    },
    command! {
        words: ["restart"],
        operands: [services = SERVICES],
        flags: [wait = NO_WAIT, timeout = TIMEOUT, node = NODE],
        summary: "restart services, a few tasks at a time",
        about: "The containers keep their files. If you have edited a file that a service mounts from your project folder, the command
first sends the new version to the cluster. If it cannot, for example because the service has changed the same file, it warns and
restarts the service anyway.

Run `disco up` to deploy the edits that a restart could not send, and all other changes, such as a new image or variable.

Without SERVICE, the command leaves out jobs that run on a schedule, unless they are stopped. To run such a job now, name it as
SERVICE.

With --node, only the tasks on that node restart, and no files are sent. Otherwise absent devices restart when they return.",
        parse: {
            let timeout = seconds(timeout)?;
            Ok(Command::Everyday(EverydayCommand::Restart { node, timeout, services, wait }))
        },
    },
    command! {
        words: ["pull"],
        operands: [services = SERVICES],
        flags: [is_quiet = switch("quiet", "print only failures").short('q')],
        summary: "look for newer images, which `disco up` then runs",
        about: "The command looks up which image each tag, like `nginx:1`, points to now. Running services keep their current images
until you deploy again. A node downloads an image only when it needs it.",
        parse: Ok(Command::Pull { services, is_quiet }),
    },
    command! {
        words: ["port"],
        operands: [service = needs("SERVICE"), port = needs("PORT")],
        flags: [
            protocol = valued("protocol", "PROTOCOL", "default: tcp").choices(&["tcp", "udp"]),
            index = valued("index", "N", "which of its tasks; default: 1"),
        ],
        summary: "print the address at which a port of a service is published",
        parse: Ok(Command::Everyday(EverydayCommand::Port(PortArgs {
            service,
            port: positive_number(&port)?,
            protocol: protocol.unwrap_or_else(|| "tcp".into()),
            index: positive_number(index.as_deref().unwrap_or("1"))?.into(),
        }))),
    },
    command! {
        words: ["ls"],
        summary: "list the tasks of all projects on this machine, from any folder",
        about: "Run as root, the command also lists the tasks of other users. The exit status is 1 if a node on this machine does not
answer.",
        parse: Ok(Command::Ls),
    },
];
