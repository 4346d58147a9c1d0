//! What to type instead of the commands and flags of Docker and Compose that `disco` does not have.

/// The habits, separated by `,`, and their hint. A flag follows its command.
const HINTS: &[(&str, &str)] = &[
    ("compose,docker,stack,container", "leave this word out: `disco up`, `disco ps`, `disco down`"),
    (
        "create,up --no-start,up --no-recreate",
        "`disco up SERVICE` starts one service, and leaves the others as they are",
    ),
    ("up --dry-run", "`disco plan` checks the files, and shows what would change"),
    (
        "run -d,run --detach,run --name",
        "the task lasts as long as the command; for one that stays, use `disco up SERVICE`",
    ),
    ("run -p,run --publish", "`--service-ports` opens the ports of the service"),
    ("pause", "`disco stop` stops services"),
    ("unpause", "`disco start` starts stopped services"),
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
    (
        "node add",
        "`disco scale N` adds machines; a host goes into hosts.js, then `disco bootstrap`",
    ),
    (
        "events --since",
        "`disco events` shows all that are kept, and `disco logs --since` the output",
    ),
    ("info", "`disco status` shows the cluster"),
    ("rollback", "`disco apply --rollback` brings back the previous version"),
    (
        "stop -t,stop --timeout,down -t,down --timeout,restart -t,restart --timeout",
        "set `stop_grace_period` in the Compose file",
    ),
    (
        "exec -d,exec --detach",
        "a program in the background stays: `disco exec web sh -c 'PROGRAM >/dev/null 2>&1 &'`",
    ),
];

pub fn hint(typed: &str) -> Option<&'static str> {
    HINTS
        .iter()
        .find(|(habits, _)| habits.split(',').any(|habit| habit == typed))
        .map(|(_, hint)| *hint)
}
