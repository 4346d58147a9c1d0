//! The table of all configuration keys. Each key's flag, environment variable and help line are
//! derived from this table. Error messages also take the allowed values from it.

use crate::daemon::process::telemetry::FILTER_ALLOWED;
use disco_model::{base::duration::TIME_HELP, roff::ManualPage};
use std::fmt::Write;

pub(super) struct Key {
    /// The name in `disco.toml`; `provider.kind` is `kind` in the section `[provider]`.
    pub name: &'static str,
    /// Placeholder for the value in the help text; empty for a switch.
    value: &'static str,
    help: &'static str,
    pub allowed: &'static str,
}

const fn row(
    name: &'static str,
    value: &'static str,
    help: &'static str,
    allowed: &'static str,
) -> Key {
    Key { name, value, help, allowed }
}

pub(crate) const KEYS: &[Key] = &[
    row("data_dir", "DIR", "where this node keeps its identity and state", "a path"),
    row("name", "NAME", "the name of this node (default: the machine's name)", NAME),
    row(
        "listen",
        "IP:PORT",
        "where this node listens for all connections (default: port 5080 of all IPv4 and IPv6 addresses; a device leaves IPv6 out if it has IPv4)",
        "an IP address and a port, like 0.0.0.0:5080 or [::]:5080",
    ),
    row(
        "advertise",
        "HOST:PORT",
        "where others reach this node",
        "a host that others can reach and a port, like 10.0.0.5:5080",
    ),
    row(
        "bind_interface",
        "NAME",
        "advertise this network interface's address",
        "the name of a network interface, like eth0",
    ),
    row(
        "seeds",
        "HOST:PORT,…",
        "nodes to ask when this node joins, or lists of such nodes",
        "up to 64 entries, each a host, a host:port like 10.0.0.5:5080, or the URL of a list (https://… or file:///…)",
    ),
    row("token", "TOKEN", "the join token, from `disco token create`", TOKEN),
    row("token_file", "FILE", "a file that holds the token", "a path"),
    row(
        "originate",
        "",
        "start a new cluster, unless this node is in one or can join one through a seed",
        "true or false",
    ),
    row(
        "originate_after",
        "TIME",
        "with seeds: how long to look for an existing cluster first (default 10s)",
        "1s to 3600s",
    ),
    row(
        "image",
        "DIR",
        "the folder that `disco init --image` wrote: nodes with the same folder form one cluster",
        "a path",
    ),
    row(
        "labels",
        "KEY=VALUE,…",
        "labels of this node, for the placement of services",
        "up to 16 key=value pairs; each key and value has up to 64 characters from A-Z a-z 0-9 . _ -",
    ),
    row("cluster_name", "NAME", "name of the cluster that this node starts", NAME),
    row(
        "cluster_id",
        "ID",
        "id of the cluster that this node starts (default: random)",
        "16 lower-case hex digits",
    ),
    row(
        "heartbeat_interval",
        "TIME",
        "pause between two heartbeats of a leader (default 200ms)",
        "50ms to 5s",
    ),
    row(
        "election_timeout_min",
        "TIME",
        "minimum time without a heartbeat from the leader before an election (default 1000ms)",
        "200ms to 60s",
    ),
    row(
        "election_timeout_max",
        "TIME",
        "maximum time without a heartbeat from the leader before an election (default 2000ms)",
        "200ms to 60s",
    ),
    row(
        "lost_after",
        "TIME",
        "time without a response after which the leader declares a node lost (default 5s)",
        "1s to 600s",
    ),
    row(
        "alone_after",
        "TIME",
        "time to wait for a manager at startup before running the last assigned tasks (default \
         30s)",
        "1s to 3600s",
    ),
    row(
        "on_stop",
        "WHAT",
        "at SIGTERM: keep the tasks (default), stop them, or leave (stop them and hand over this \
         node's vote)",
        "keep, stop or leave",
    ),
    row(
        "runner",
        "SOCKET",
        "where the process that runs tasks listens (default: this node starts one)",
        "a path",
    ),
    row(
        "memory",
        "SIZE",
        "the memory for all tasks together (default: all)",
        "a size like \"2GiB\", at least 16MiB",
    ),
    row(
        "memory_guard",
        "BOOL",
        "stop the largest task when the machine runs out of memory (default: true on an installed server)",
        "true or false",
    ),
    row(
        "cpus",
        "NUMBER",
        "the processors for all tasks together (default: all)",
        "a number like 0.5 or 2, at least 0.01",
    ),
    row(
        "disk",
        "SIZE",
        "the disk space for this node's files (default: all)",
        "a size like \"20GiB\", at least 16MiB",
    ),
    row(
        "docker",
        "SOCKET",
        "list the containers of this Docker, and let services link to them",
        "a path, like /var/run/docker.sock",
    ),
    row(
        "volumes_device",
        "DEVICE",
        "a blank disk or partition for this node's volumes; the node formats it",
        "a path below /dev/disk/by-id",
    ),
    row(
        "registry_mirrors",
        "URL,…",
        "registries to ask for the images of Docker Hub, before Docker Hub itself",
        "up to 8 URLs like https://mirror.example; http:// only for a mirror on this machine",
    ),
    row(
        "external_commands_max",
        "N",
        "programs that scripts may run at once (default 16)",
        "1 to 16",
    ),
    row("log", "FILTER", "which messages to write to stderr (default info)", FILTER_ALLOWED),
    row("instance", "ID", "the provider's id of this machine", NAME),
    row("provider.kind", "KIND", "where new machines come from", "local, aws or script"),
    row("provider.root", "DIR", "local: the project's .disco folder", "a path"),
    row("provider.binary", "FILE", "local: the discod binary for new instances", "a path"),
    row(
        "provider.region",
        "NAME",
        "aws: where new machines are created",
        "a region, like eu-central-1",
    ),
    row(
        "provider.endpoint",
        "URL",
        "aws: the server to use instead of Amazon's",
        "http://… or https://…",
    ),
];

const NAME: &str = "1 to 64 of A-Z a-z 0-9 . _ -, starting with a letter or digit";
const TOKEN: &str = "a join token, DISCO1-…";

/// Returns the key with this name.
pub(crate) fn key_named(name: &str) -> &'static Key {
    KEYS.iter()
        .find(|key| key.name == name)
        .expect("the config module looks up only names that are in the table")
}

impl Key {
    pub(super) fn flag(&self) -> String {
        self.name.replace(['_', '.'], "-")
    }

    pub(super) fn variable(&self) -> String {
        format!("DISCO_{}", self.name.replace('.', "_").to_uppercase())
    }

    pub(crate) fn is_switch(&self) -> bool {
        self.value.is_empty()
    }

    pub(crate) fn is_secret(&self) -> bool {
        self.name == "token"
    }
}

const USAGE: &str = "discod --data-dir DIR [--config FILE] [flags]";
const SOURCES: &str = "You can give each setting as a flag, as an environment variable or as a key in FILE. For example,
--heartbeat-interval is also the variable DISCO_HEARTBEAT_INTERVAL and the key heartbeat_interval. A flag like
--provider-kind is the key `kind` in the section [provider].

A flag overrides a variable, and a variable overrides FILE. Paths in FILE are relative to its folder.";
const SIGNALS: &str = "SIGTERM stops discod. If this node is the leader, it first hands that role to another manager. The setting
`on_stop` decides whether the node's tasks stop too.

SIGHUP (systemctl reload disco) applies a change of the setting `log`. All other settings take effect at the next
start. On the leader, SIGHUP also runs cluster.js again.";
const OTHER_FLAGS: [(&str, &str); 7] = [
    ("install --help", "how to make this machine, or an SD card, a device"),
    ("--config FILE", "the file to read (DISCO_CONFIG)"),
    ("--check", "print the version and the Raft log commands that this binary supports"),
    ("--detach", "continue in the background and print the pid"),
    ("--man", "print the manual page, as roff"),
    ("-h, --help", "list the flags"),
    ("-V, --version", "the version"),
];

/// Returns the text of `discod --help`.
pub fn help() -> String {
    let mut text = format!(
        "discod: one node of a Disco cluster\n\nusage: {USAGE}\n\n{SOURCES}\n{TIME_HELP}\n\n"
    );
    let mut line = |flag: &str, help: &str| {
        let _ = writeln!(text, "  {flag:<34}{help}");
    };
    for key in KEYS {
        line(format!("--{} {}", key.flag(), key.value).trim_end(), key.help);
    }
    OTHER_FLAGS.iter().for_each(|(flag, help)| line(flag, help));
    format!("{text}\n{SIGNALS}\n")
}

/// Returns the text of `discod --man`.
pub(crate) fn manual() -> String {
    let mut page = ManualPage::new("discod", 8, "one node of a Disco cluster");
    page.section("Synopsis");
    page.text(&format!(
        "`{USAGE}`\n\nOn a machine that `disco` has installed, FILE is \
         `/etc/disco/disco.toml`.\n\n{SOURCES}\n\n{TIME_HELP}"
    ));
    page.section("Settings");
    for key in KEYS {
        page.item(key.name, &format!("{}. Value: {}", key.help, key.allowed));
    }
    page.section("Other flags");
    OTHER_FLAGS.iter().for_each(|(flag, help)| page.item(flag, help));
    page.section("Signals");
    page.text(SIGNALS);
    page.end()
}
