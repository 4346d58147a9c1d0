//! What to type instead of the commands and flags of Docker and Compose that `disco` does not have.

/// The habits, separated by `,`, and their hint. A flag follows its command.
const HINTS: &[(&str, &str)] = &[
    ("compose,docker,stack,container", "leave this word out: `disco up`, `disco ps`, `disco down`"),
    ("build,create,watch", "`disco up` builds and sends what has changed"),
    ("config,up --dry-run", "`disco plan` checks the files, and shows what would change"),
    ("kill,pause", "`disco stop` stops services"),
    ("unpause", "`disco start` starts stopped services"),
    ("rm", "`disco down SERVICE` removes a service"),
    ("ls", "`disco ps` lists the tasks, `disco project ls` the projects"),
    ("port", "`disco ps` shows the ports, and `disco forward` brings one to this machine"),
    ("stats", "`disco top` shows what tasks use"),
    ("images", "`disco ps` shows the images in use, `disco image ls` those that were pushed"),
    ("push,load", "`disco image push` sends an image to the cluster"),
    ("rmi,down --rmi", "`disco image rm` removes a pushed image"),
    ("volumes", "`disco volume ls` lists them"),
    ("network", "`disco link ls` shows which services may call each other"),
    ("inspect", "`disco service inspect SERVICE` shows a service"),
    ("attach", "`disco logs -f` follows the output, and `disco exec` opens a shell"),
    ("info", "`disco status` shows the cluster"),
    ("version", "`disco --version` prints it"),
    ("rollback", "`disco apply --rollback` brings back the previous version"),
    ("-f,--file,--env-file", "write it after the command: `disco up -f FILE`; cluster.js remembers it for all later commands"),
    ("-p,--project-name,up -p", "COMPOSE_PROJECT_NAME names a new stack, and --project chooses a project of the cluster"),
    ("--profile,up --profile", "set COMPOSE_PROFILES, for example in .env"),
    ("up --force-recreate", "`disco down SERVICE` and then `disco up` make a new container"),
    ("up --pull", "`disco up` always looks for newer images"),
    ("up --scale", "`disco service scale SERVICE N` sets the number of tasks"),
    (
        "up SERVICE,up --no-deps",
        "`disco up` takes the whole project and changes only what differs; `disco start SERVICE` starts a stopped service",
    ),
    ("stop -t,stop --timeout,down -t,down --timeout,restart -t,restart --timeout", "set `stop_grace_period` in the Compose file"),
    ("ps --format,ps --services", "`disco ps --json` prints JSON, and `disco service ls` lists the services"),
    ("exec -d,exec --detach", "a program in the background stays: `disco exec web sh -c 'PROGRAM >/dev/null 2>&1 &'`"),
    ("run -e,run --env", "put `env` before the program: `disco run web env NAME=VALUE PROGRAM`"),
];

pub fn hint(typed: &str) -> Option<&'static str> {
    HINTS.iter().find(|(habits, _)| habits.split(',').any(|habit| habit == typed)).map(|(_, hint)| *hint)
}
