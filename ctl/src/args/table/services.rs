//! The commands for services, tasks and logs, and `eval` and `repl`.

use super::{
    ALL, Command, FOLLOW, STALE, Spec, YES,
    everyday::{NO_COLOR, NO_DEPS, NODE, QUIET_PULL, SERVICES},
    folder::NO_WAIT,
    volumes::{AT, BackupChoice, SNAPSHOT},
};
use crate::{
    args::{
        spec::{Switch, command, many, may_have, needs, repeated, switch, unless, valued},
        units::{Since, optional_time},
    },
    terminal::message::Failure,
};
use disco_model::base::limits;

/// The arguments of `disco top --since`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopHistoryArgs {
    /// `None`: all services.
    pub service: Option<String>,
    pub since: Since,
    pub until: Option<Since>,
    pub node: Option<String>,
}

/// The flags of `disco cp`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyOptions {
    pub archive: bool,
    pub follow_link: bool,
    pub backup: BackupChoice,
    pub node: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecArgs {
    pub task: String,
    /// The program to run, and its arguments. If empty, a shell is started.
    pub command: Vec<String>,
    /// The program gets a terminal if `disco` itself runs in one.
    pub terminal: bool,
    /// `USER` or `USER:GROUP`; `None`: the task's user.
    pub user: Option<String>,
    /// `NAME=VALUE`, or a name alone.
    pub env: Vec<String>,
    pub workdir: Option<String>,
    pub detach: bool,
    pub node: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunArgs {
    pub service: String,
    /// The program to run, and its arguments. If empty, the service's command is used.
    pub command: Vec<String>,
    /// The program gets a terminal if `disco` itself runs in one.
    pub terminal: bool,
    pub no_deps: bool,
    pub rebuilds: bool,
    pub yes: bool,
    pub changes: RunChanges,
}

/// How the task of `disco run` differs from those of its service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunChanges {
    /// Environment variables, each as `NAME=VALUE` or as a name alone.
    pub env: Vec<String>,
    pub user: Option<String>,
    pub workdir: Option<String>,
    pub entrypoint: Option<String>,
    pub volumes: Vec<String>,
    pub privileged: bool,
    pub has_ports: bool,
    pub publish: Vec<String>,
    pub detach: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServiceCommand {
    /// `all`: list the services of all projects.
    Ls {
        all: bool,
        stale: bool,
    },
    Inspect {
        name: String,
        stale: bool,
    },
    Scale {
        name: String,
        replicas: u32,
        wait: bool,
    },
    Restart {
        name: String,
        wait: bool,
    },
    /// If `name` is `None`, all services of the project are updated.
    Update {
        name: Option<String>,
        wait: bool,
    },
    Rollback {
        name: String,
        wait: bool,
    },
    Accept {
        name: String,
    },
    Rm {
        name: String,
        yes: bool,
    },
}

/// What `disco logs` prints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogsArgs {
    pub service: String,
    pub task: Option<String>,
    pub follow: bool,
    /// Print only the lines from this time on.
    pub since: Option<Since>,
    pub until: Option<Since>,
    pub no_prefix: bool,
    /// Print only this many lines from the end of each replica's log.
    pub tail: Option<u32>,
    /// `--tail all`: print the whole logs of devices too.
    pub is_whole: bool,
    pub node: Option<String>,
    /// Print the time of each line.
    pub times: bool,
    /// Print the visitors' requests instead of the tasks' output.
    pub requests: bool,
}

const NO_TERMINAL: Switch =
    unless("no-terminal", "give the program pipes, even if `disco` runs in a terminal").short('T');
const INTERACTIVE: Switch =
    switch("interactive", "has no effect: the program always gets your input").short('i');
const TTY: Switch =
    switch("tty", "has no effect: the program gets a terminal if `disco` runs in one").short('t');

#[rustfmt::skip]
pub const SPECS: &[Spec] = &[
    command! {
        words: ["service", "ls"],
        flags: [all = ALL, stale = STALE],
        summary: "list the services",
        parse: Ok(Command::Service(ServiceCommand::Ls { all, stale })),
    },
    command! {
        words: ["service", "inspect"],
        operands: [name = needs("SERVICE")],
        flags: [stale = STALE],
        summary: "show a service, its variables, mounts, health check and tasks",
        about: "SERVICE is the name of a service in the current folder's project. In every command, you can name a service of another
project with a prefix: `blog/web` is the service `web` of the project `blog`. The project in whose folder you created the
cluster has no name, so its service `web` is `/web`.",
        parse: Ok(Command::Service(ServiceCommand::Inspect { name, stale })),
    },
    command! {
        words: ["service", "scale"],
        operands: [name = needs("SERVICE"), count = needs("N")],
        flags: [wait = NO_WAIT],
        summary: "set how many tasks a service runs, until the next `disco apply`",
        about: "The command waits until N tasks run. `disco status` then marks the service as scaled by hand.",
        parse: {
            let replicas = replicas(&count)?;
            Ok(Command::Service(ServiceCommand::Scale { name, replicas, wait }))
        },
    },
    command! {
        words: ["service", "restart"],
        operands: [name = needs("SERVICE")],
        flags: [wait = NO_WAIT],
        summary: "replace a service's tasks, a few at a time",
        about: "Each container starts again on its node, and keeps its files. If a restarted task does not keep running, the remaining
tasks are not restarted.",
        parse: Ok(Command::Service(ServiceCommand::Restart { name, wait })),
    },
    command! {
        words: ["service", "update"],
        operands: [name = may_have("SERVICE")],
        flags: [all = switch("all", "all services of the project"), wait = NO_WAIT],
        summary: "run the newest version of a service's image",
        about: "From time to time, a tag like `nginx:1` is updated to a newer image. This command replaces the tasks of SERVICE if its
image has a newer version, and changes nothing else. --all skips the images with `pull_policy: missing`, and those that
were rolled back.",
        parse: if name.is_some() == all {
            Err(Failure::error("`disco service update` needs the name of a service, or --all"))
        } else {
            Ok(Command::Service(ServiceCommand::Update { name, wait }))
        },
    },
    command! {
        words: ["service", "accept"],
        operands: [name = needs("SERVICE")],
        summary: "accept that a service no longer listens on a published port",
        about: "During an update, Disco waits until the new task listens on every published TCP port that the old task listened on. If
such a port stays closed, the update stops at its deadline. Run this command if the new version has closed the port on purpose.",
        parse: Ok(Command::Service(ServiceCommand::Accept { name })),
    },
    command! {
        words: ["service", "rollback"],
        operands: [name = needs("SERVICE")],
        flags: [wait = NO_WAIT],
        summary: "run a service's previous version again, until the next `disco apply`",
        parse: Ok(Command::Service(ServiceCommand::Rollback { name, wait })),
    },
    command! {
        words: ["service", "rm"],
        operands: [name = needs("SERVICE")],
        flags: [yes = YES],
        summary: "stop and remove a service",
        about: "A service that cluster.js declares comes back with the next `disco apply`.",
        parse: Ok(Command::Service(ServiceCommand::Rm { name, yes })),
    },
    command! {
        words: ["logs"],
        operands: [services = SERVICES],
        flags: [
            follow = FOLLOW,
            since = valued(
                "since",
                "TIME",
                "only lines since TIME: 5m (5 minutes ago), 14:30 or '2026-12-22 14:30'",
            ),
            until = valued("until", "TIME", "only lines before TIME"),
            no_prefix = switch("no-log-prefix", "leave out the task and the node of each line"),
            task = valued("task", "ID", "only this task: web.3, or 3"),
            node = NODE,
            tail = valued("tail", "N", "only the newest N lines of each replica").short('n'),
            times = switch("times", "begin each line with its time").short('t'),
            timestamps = switch("timestamps", "the same as --times"),
            _ = NO_COLOR,
            requests = switch("requests", "show the latest requests to a public service instead"),
            build = switch("build", "show how the project's commits were built and deployed instead"),
        ],
        summary: "print the output of services, from all nodes",
        about: "Without SERVICE, the command shows all services of the project. `disco logs cluster.js` shows what the hooks in
cluster.js have printed.

Each line begins with its task and node, like `web.3@n2 | …`. The lines of each service are in order of time, and include the
output of replaced tasks for up to 30 days.

To see the HTTP requests to a public service instead, use --requests. Each line then shows a request's method, its path without the
query, its status, and the time until the response began.

Absent devices are skipped. Without --node, --since or --tail, each device sends only its newest 100 lines.

With -f, the command runs until you interrupt it or the service is removed. Without -f, the exit status is 1 if a part of the logs
could not be read.",
        parse: {
            let wanted = LogsArgs {
                service: String::new(),
                task,
                follow,
                since: optional_time(since)?,
                until: optional_time(until)?,
                no_prefix,
                tail: tail.as_deref().filter(|text| *text != "all").map(line_count).transpose()?,
                is_whole: tail.as_deref() == Some("all"),
                node,
                times: times || timestamps,
                requests,
            };
            match (&services[..], build) {
                ([], true) => Ok(Command::BuildLogs(wanted)),
                (_, true) => Err(Failure::error("`--build` takes no service")
                    .hint("name the project with `--project`")),
                ([only], _) => Ok(Command::Logs(LogsArgs { service: only.clone(), ..wanted })),
                _ if wanted.task.is_some() || requests => {
                    Err(Failure::error("--task and --requests need exactly one SERVICE"))
                }
                _ => Ok(Command::LogsOfMany(services, wanted)),
            }
        },
    },
    command! {
        words: ["exec"],
        operands: [task = needs("TASK"), command = many("COMMAND…").takes_rest()],
        flags: [
            detach = switch("detach", "leave the program running, and discard its output").short('d'),
            _ = INTERACTIVE,
            _ = TTY,
            terminal = NO_TERMINAL,
            node = NODE,
            env = repeated("env", "NAME=VALUE...", "set a variable; needs /bin/sh in the task")
                .short('e'),
            workdir = valued("workdir", "DIR", "run it in this folder; needs /bin/sh in the task")
                .short('w'),
            user = valued("user", "USER[:GROUP]", "run it as this user, by name or number")
                .short('u'),
        ],
        summary: "run a program in the environment of a task (default: a shell)",
        about: "TASK is one task, like web.3, or a service, like web, for any of its tasks. Put the flags of `disco` before TASK,
because everything after it belongs to the program.

The program runs on the task's node, with the task's user, working folder and variables. If `disco` runs in a terminal, the
program gets a terminal too. `disco` exits with the program's exit code.

Processes that the program starts in the background keep running until the task stops. A program that you start with --detach also
ends when Disco is upgraded on its node.",
        parse: {
            if detach && command.is_empty() {
                let failure = Failure::error("--detach needs a command");
                return Err(failure.hint("write it after the task"));
            }
            check_user(user.as_deref())?;
            let args = ExecArgs { task, command, terminal, user, env, workdir, detach, node };
            Ok(Command::Exec(args))
        },
    },
    command! {
        words: ["top"],
        operands: [service = may_have("SERVICE")],
        flags: [
            since = valued("since", "TIME", "show the history since TIME: 12h, 02:50 or '2026-12-22 02:50'"),
            until = valued("until", "TIME", "end the history before TIME"),
            node = NODE,
        ],
        summary: "show how much memory and processor time nodes and tasks use",
        about: "Processor time is given in percent, where 100% is one fully used processor. For public services, the command also shows
the requests from outside, and how many of them got a status of 500 or above.

In a terminal, the display is updated until you press Ctrl-C. Otherwise `disco top` measures for two seconds, and prints the
result once.

With --since, the command shows charts of the past instead, for SERVICE or for all services. They cover CPU, memory, requests,
errors and latency, and give the times of peaks, deploys and restarts. The nodes keep one value per minute for seven days. The
exit status is 1 if a node's history cannot be read.",
        parse: match (optional_time(until)?, optional_time(since)?) {
            (until, Some(since)) => {
                Ok(Command::TopHistory(TopHistoryArgs { service, since, until, node }))
            }
            (None, None) if service.is_none() => Ok(Command::Top { node }),
            (_, None) => Err(Failure::error("SERVICE and --until need --since")
                .hint("add `--since 1h` for the last hour, or run `disco top` for all tasks now")),
        },
    },
    command! {
        words: ["cp"],
        operands: [from = needs("FROM"), to = needs("TO")],
        flags: [
            archive = switch("archive", "keep owners and extended attributes").short('a'),
            follow_link = switch("follow-link", "copy the target if FROM is a link").short('L'),
            at = AT,
            snapshot = SNAPSHOT,
            node = NODE,
        ],
        summary: "copy a file or a folder to or from a task or a volume, or out of a backup",
        about: "disco cp web:/etc/app.conf .                 # from a service or a task, even a stopped one
disco cp site/. web:/www                     # `/.` means the content of a folder
disco cp app.conf data@volume:/              # into the volume `data`
disco cp data@backup:/notes.txt web:/data    # from the newest backup of `data`
disco cp web:/www - > www.tar                # `-` is a tar archive

Paths work as with `docker cp`. In a task, a path without a leading `/` is relative to the task's working folder.

Files that you copy into a task belong to the task's user. Files that you copy into a volume belong to the owner of the folder
that receives them. As an exception, files keep their owners if you copy them from a volume or a backup to another place in the
cluster.",
        parse: {
            let backup = BackupChoice::parse(at, snapshot)?;
            let options = CopyOptions { archive, follow_link, backup, node };
            Ok(Command::Copy { from, to, options })
        },
    },
    command! {
        words: ["run"],
        operands: [service = needs("SERVICE"), command = many("COMMAND…").takes_rest()],
        flags: [
            _ = INTERACTIVE,
            _ = TTY,
            terminal = NO_TERMINAL,
            env = repeated("env", "NAME=VALUE...", "set a variable").short('e'),
            workdir = valued("workdir", "DIR", "run it in this folder").short('w'),
            user = valued("user", "USER[:GROUP]", "run it as this user, by name or number")
                .short('u'),
            volumes = repeated(
                "volume",
                "SOURCE:PATH...",
                "mount a path, or any volume of the project; only for a service of a Compose file",
            ).short('v'),
            entrypoint = valued("entrypoint", "PROGRAM", "run this program instead of the service's entrypoint and command"),
            privileged = switch("privileged", "give the task all privileges on the node"),
            has_ports = switch("service-ports", "open the public ports of the service").short('P'),
            publish = repeated(
                "publish",
                "PORT:PORT...",
                "open this port, for a service of a Compose file",
            ).short('p'),
            detach = switch("detach", "print the name of the run, and leave it running").short('d'),
            no_deps = NO_DEPS,
            yes = YES,
            _ = switch("rm", "has no effect: the task is always removed"),
            rebuilds = switch("build", "build even if no source has changed"),
            _ = switch("remove-orphans", "has no effect; accepted for compatibility with Compose"),
            _ = super::SHARE,
            _ = QUIET_PULL,
        ],
        summary: "run a program in a new task of a service, and remove the task",
        about: "The new task has the image, environment, secrets, volumes and links of SERVICE. It opens the service's public ports only
if you add -P.

COMMAND replaces the service's command, but not its entrypoint. `disco` exits with the program's exit code. Put the flags of
`disco` before SERVICE.

If SERVICE is in a Compose file, `disco run` reads the file as it is now, so you need not run `disco up` first. The services that
SERVICE depends on are started. Existing tasks of SERVICE stay as they are.

A run shares a writable ./folder with the deployed services. If you have edited it, `disco run` asks whether to deploy these edits
first, and otherwise stops.",
        parse: {
            check_user(user.as_deref())?;
            let changes = RunChanges {
                env,
                user,
                workdir,
                entrypoint,
                volumes,
                privileged,
                has_ports,
                publish,
                detach,
            };
            let args = RunArgs { service, command, terminal, no_deps, rebuilds, yes, changes };
            Ok(Command::Run(args))
        },
    },
    command! {
        words: ["eval"],
        operands: [expression = needs("EXPR")],
        summary: "evaluate an expression against the live cluster",
        about: "Use this command to query or change the cluster with JavaScript, as in `disco eval 'cluster.nodes()'`. The expression
runs on the cluster's leader, and can use `cluster` and everything that cluster.js exports. If the result is a promise, `disco`
waits for its value.

If EXPR begins with a dash, put `--` before it.",
        parse: Ok(Command::Eval(expression)),
    },
    command! {
        words: ["repl"],
        summary: "evaluate JavaScript against the live cluster, line by line",
        about: "The command opens a prompt with history and completion, which Ctrl-D closes. A line that begins with a space is not
saved in the history. Without a terminal, the lines are read from standard input.

Each line is an expression, as for `disco eval`. A line can also declare variables for later lines, like
`let nodes = await cluster.nodes()`. Each line is evaluated separately, with a copy of the variables, so later lines do not see a
change like `nodes.pop()`. To keep a change, assign the new value to the variable.",
        parse: Ok(Command::Repl),
    },
];

fn replicas(text: &str) -> Result<u32, Failure> {
    let many = text.parse::<u32>().ok().filter(|n| *n as usize <= limits::TASKS_MAX);
    many.ok_or_else(|| {
        Failure::error(format!("`{text}` is not a valid number of tasks"))
            .hint(format!("give a whole number from 0 to {}", limits::TASKS_MAX))
    })
}

fn check_user(user: Option<&str>) -> Result<(), Failure> {
    // An empty name would mean root, and is usually a variable that is not set.
    if let Some(wrong) =
        user.filter(|user| user.split(':').count() > 2 || user.split(':').any(str::is_empty))
    {
        return Err(Failure::error(format!("`{wrong}` is not a user"))
            .hint("write USER or USER:GROUP, like `www-data` or `33:33`"));
    }
    Ok(())
}

fn line_count(text: &str) -> Result<u32, Failure> {
    text.parse().map_err(|_| {
        Failure::error(format!("`{text}` is not a number of lines"))
            .hint("give a whole number, or `all`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{args::tests::each_line_means, terminal::local_time::LocalTime};

    fn web() -> LogsArgs {
        LogsArgs { service: "web".into(), ..LogsArgs::default() }
    }

    #[test]
    fn each_line_means_its_command() {
        each_line_means([
            ("service ls", Command::Service(ServiceCommand::Ls { all: false, stale: false })),
            ("service ls --all", Command::Service(ServiceCommand::Ls { all: true, stale: false })),
            (
                "service inspect web",
                Command::Service(ServiceCommand::Inspect { name: "web".into(), stale: false }),
            ),
            (
                "service scale web 5",
                Command::Service(ServiceCommand::Scale {
                    name: "web".into(),
                    replicas: 5,
                    wait: true,
                }),
            ),
            (
                "service restart web --no-wait",
                Command::Service(ServiceCommand::Restart { name: "web".into(), wait: false }),
            ),
            (
                "service update web",
                Command::Service(ServiceCommand::Update { name: Some("web".into()), wait: true }),
            ),
            (
                "service update --all --no-wait",
                Command::Service(ServiceCommand::Update { name: None, wait: false }),
            ),
            (
                "service rollback web",
                Command::Service(ServiceCommand::Rollback { name: "web".into(), wait: true }),
            ),
            (
                "service rm web",
                Command::Service(ServiceCommand::Rm { name: "web".into(), yes: false }),
            ),
            ("logs web", Command::Logs(web())),
            (
                "logs -f web --since 5m --task web.3 --tail 10 --times",
                Command::Logs(LogsArgs {
                    task: Some("web.3".into()),
                    follow: true,
                    since: Some(Since::Ago(300_000)),
                    tail: Some(10),
                    times: true,
                    ..web()
                }),
            ),
            (
                "logs web --since 14:30 -n 3",
                Command::Logs(LogsArgs {
                    since: LocalTime::parse("14:30").map(Since::At),
                    tail: Some(3),
                    ..web()
                }),
            ),
            ("logs web --tail 0", Command::Logs(LogsArgs { tail: Some(0), ..web() })),
            ("logs web --requests", Command::Logs(LogsArgs { requests: true, ..web() })),
            (
                "logs web --since 1h30m --until 1970-01-01T02:00:01+02:00",
                Command::Logs(LogsArgs {
                    since: Some(Since::Ago(5_400_000)),
                    until: Some(Since::Moment(1000)),
                    ..web()
                }),
            ),
            ("top", Command::Top { node: None }),
            ("top --node n1", Command::Top { node: Some("n1".into()) }),
            ("logs web --node n1", Command::Logs(LogsArgs { node: Some("n1".into()), ..web() })),
            (
                "top web --since 2s",
                Command::TopHistory(TopHistoryArgs {
                    service: Some("web".into()),
                    since: Since::Ago(2_000),
                    until: None,
                    node: None,
                }),
            ),
            (
                "cp notes web.3:/srv/",
                Command::Copy {
                    from: "notes".into(),
                    to: "web.3:/srv/".into(),
                    options: CopyOptions::default(),
                },
            ),
            (
                "exec -u 33:33 web",
                Command::Exec(ExecArgs {
                    task: "web".into(),
                    command: vec![],
                    terminal: true,
                    user: Some("33:33".into()),
                    ..ExecArgs::default()
                }),
            ),
            (
                "exec web",
                Command::Exec(ExecArgs {
                    task: "web".into(),
                    command: vec![],
                    terminal: true,
                    user: None,
                    ..ExecArgs::default()
                }),
            ),
            (
                "exec web.3 ls -l --json",
                Command::Exec(ExecArgs {
                    task: "web.3".into(),
                    command: ["ls", "-l", "--json"].map(str::to_owned).into(),
                    terminal: true,
                    user: None,
                    ..ExecArgs::default()
                }),
            ),
            (
                "exec web -- ls -- a",
                Command::Exec(ExecArgs {
                    task: "web".into(),
                    command: ["ls", "--", "a"].map(str::to_owned).into(),
                    terminal: true,
                    user: None,
                    ..ExecArgs::default()
                }),
            ),
            (
                "run web",
                Command::Run(RunArgs {
                    service: "web".into(),
                    command: vec![],
                    terminal: true,
                    ..RunArgs::default()
                }),
            ),
            (
                "run -T web -- ls -T",
                Command::Run(RunArgs {
                    service: "web".into(),
                    command: ["ls", "-T"].map(str::to_owned).into(),
                    ..RunArgs::default()
                }),
            ),
            ("eval cluster.name", Command::Eval("cluster.name".into())),
            ("repl", Command::Repl),
        ]);
    }
}
