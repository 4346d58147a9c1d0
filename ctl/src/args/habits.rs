//! What to type instead of the commands and flags of Docker, Compose, Heroku and Fly that `disco`
//! does not have.

/// Pairs of what users of other tools may type, with alternatives separated by `,`, and the hint to
/// show. A flag or operand follows its command, as in `up --dry-run`. An entry like `apps:*`
/// matches all Heroku commands that begin with `apps:` and have no entry of their own.
const HINTS: &[(&str, &str)] = &[
    ("compose,stack,container", "leave this word out: `disco up`, `disco ps`, `disco down`"),
    ("docker", "leave this word out: `disco up`, `disco ps`; or use `disco add docker run …`"),
    (
        "create,up --no-start",
        "`disco up SERVICE` starts one service, and leaves the others as they are",
    ),
    ("up --dry-run", "`disco plan` checks the files, and shows what would change"),
    (
        "run --name",
        "the cluster names the task, and `disco run -d` prints that name; for an image, use `disco \
         add docker run …`",
    ),
    (
        "run --restart,run --network,run --net,run --mount,run --hostname,run --device",
        "`disco run` needs a service; to create a service from an image, use `disco add docker \
         run …`",
    ),
    (
        "setup,server,machine",
        "`disco init --host USER@HOST` sets your server, and `disco up` installs Disco there",
    ),
    ("pause", "`disco stop` stops services"),
    ("unpause", "`disco start` starts stopped services"),
    ("stats", "`disco top` shows what tasks use"),
    ("images", "`disco ps` shows the images in use, `disco image ls` those that were pushed"),
    ("push,load", "`disco image push` sends an image to the cluster"),
    ("rmi,down --rmi", "`disco image rm` removes a pushed image"),
    ("volumes", "`disco volume ls` lists the volumes"),
    ("network", "`disco link ls` shows which services may call each other"),
    ("inspect", "`disco service inspect SERVICE` shows a service"),
    ("attach", "`disco logs -f` follows the output, and `disco exec` opens a shell"),
    (
        "node add",
        "`disco scale N` adds machines; to add your own server, list it in hosts.js and run \
         `disco bootstrap`",
    ),
    (
        "events --since",
        "`disco events` shows all stored events; `disco logs --since` filters the services' \
         output by time",
    ),
    ("info,apps:info,checks", "`disco status` shows the cluster"),
    ("rollback,releases:rollback", "`disco apply --rollback` brings back the previous version"),
    (
        "releases,releases:*",
        "`disco history` lists the versions, and `disco apply --rollback` rolls back",
    ),
    (
        "config:set,config set,secrets,secrets:*",
        "`disco secret set NAME` stores a value, and `env: { NAME: secret(\"NAME\") }` in \
         cluster.js passes it on; beside a Dockerfile, write it into .env and run `disco up`",
    ),
    (
        "config:unset,config unset",
        "remove the variable from `env` in cluster.js, or from .env, and run `disco apply`",
    ),
    (
        "env,config:*,config get,config show,config env",
        "`disco exec SERVICE env` shows a service's variables, `disco secret ls` the secrets",
    ),
    (
        "console,shell,ssh,bash,ps:exec",
        "`disco exec SERVICE` opens a shell in a task, and `disco run SERVICE sh` in a new one",
    ),
    ("open,apps:open", "`disco ps` shows the addresses of the services"),
    (
        "launch,apps:create",
        "`disco up` runs a folder with a Dockerfile or a Compose file; `disco init` prepares a \
         cluster for it",
    ),
    ("apps,apps:*", "`disco project ls` lists the projects, and `disco project rm` removes one"),
    ("ps:scale,scale count", "`disco scale SERVICE=N` sets the number of tasks"),
    ("ps:restart,dyno:restart", "`disco restart` restarts services"),
    ("ps:stop,ps:kill", "`disco stop` stops services"),
    ("logs:*", "`disco logs -f` follows the output"),
    (
        "domains,domains:*,certs,certs:*",
        "`public: \"example.org\"` in a service gives it a domain name and a certificate; `disco \
         status` shows them",
    ),
    ("proxy,ps:forward", "`disco forward` forwards a service's port to this machine"),
    ("dashboard", "`disco ui` shows the cluster in a browser"),
    ("login,auth,auth:*", "`disco connect` gives this folder access to a cluster"),
];

/// Returns what to type instead of `typed`, a command or flag of another tool such as Docker or
/// Heroku. A command like `apps:destroy` without an entry of its own falls back to the entry
/// `apps:*`.
pub fn hint(typed: &str) -> Option<&'static str> {
    let find = |typed: &str| {
        let found = HINTS.iter().find(|(habits, _)| habits.split(',').any(|habit| habit == typed));
        found.map(|(_, hint)| *hint)
    };
    find(typed).or_else(|| find(&format!("{}:*", typed.split_once(':')?.0)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{parse, table};

    #[test]
    fn each_habit_gets_its_hint_and_each_hint_names_real_commands() {
        for (habits, hint) in HINTS {
            for habit in habits.split(',') {
                let line = habit.replace('*', "other") + " A=b";
                let failure = parse(line.split(' ').map(Into::into)).expect_err(habit);
                assert!(format!("{failure:?}").contains(&format!("{hint:?}")), "{failure:?}");
            }
            for named in hint.split('`').filter_map(|part| part.strip_prefix("disco ")) {
                let words: Vec<String> = named.split(' ').map(Into::into).collect();
                assert!((1..=words.len()).any(|n| table::find(&words[..n]).is_some()), "{named}");
            }
        }
    }
}
