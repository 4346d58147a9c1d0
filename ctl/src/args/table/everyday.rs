//! The commands that users of Docker Compose know.

use super::{
    Command, ComposeFiles, STALE, Spec, YES,
    folder::{ENV_FILE, FILE, NO_WAIT, typed_files},
    may_have, switch,
};
use crate::args::spec::{Flag, Operand};

/// An empty `services` means all services of the project.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EverydayCommand {
    Down { services: Vec<String>, volumes: bool, yes: bool },
    Ps { services: Vec<String>, quiet: bool, stale: bool },
    Stop { services: Vec<String>, wait: bool },
    Start { services: Vec<String>, wait: bool },
    Restart { services: Vec<String>, wait: bool },
    Pull { services: Vec<String> },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Up {
    /// `first` is empty without `-f`.
    pub files: ComposeFiles,
    pub detach: bool,
    pub yes: bool,
}

pub(super) const SERVICES: Operand = may_have("SERVICE...");
const ORPHANS: Flag = switch("remove-orphans", "accepted: this is the default");

pub const SPECS: &[Spec] = &[
    Spec {
        words: &["up"],
        operands: &[],
        flags: &[
            Flag { short: Some('d'), ..switch("detach", "end when the services run, instead of following their logs") },
            FILE,
            ENV_FILE,
            YES,
            switch("wait", "the same as --detach"),
            switch("build", "accepted: an image is built whenever its source has changed"),
            ORPHANS,
        ],
        summary: "run this folder's services, and create a cluster if needed",
        about: "In a folder with only a Compose file, writes client.js and cluster.js for one node on this machine. Creates the cluster
if there is none, and then works like `disco apply`, but without a question if it only adds or updates services, and loses no data.
On a terminal it then follows the logs. Ctrl-C leaves the services running.",
        parse: |w| Ok(Command::Up(Up { files: typed_files(w), detach: w.switch("detach") || w.switch("wait"), yes: w.switch("yes") })),
    },
    Spec {
        words: &["down"],
        operands: &[SERVICES],
        flags: &[Flag { short: Some('v'), ..switch("volumes", "also give up the volumes of the Compose files; asks first") }, YES, ORPHANS],
        summary: "remove services, and keep their volumes",
        about:
            "What containers have written outside of volumes is deleted; `disco stop` keeps it. Asks first if a service does not come from
this folder's Compose files. `disco up` brings the services back. The nodes keep running until `disco destroy`.",
        parse: |w| Ok(Command::Everyday(EverydayCommand::Down { services: w.rest(0), volumes: w.switch("volumes"), yes: w.switch("yes") })),
    },
    Spec {
        words: &["ps"],
        operands: &[SERVICES],
        flags: &[
            Flag { short: Some('q'), ..switch("quiet", "print only the ids of the tasks") },
            Flag { short: Some('a'), ..switch("all", "accepted: stopped and ended tasks are always listed") },
            STALE,
        ],
        summary: "list the project's tasks, with their states and ports",
        about: "",
        parse: |w| Ok(Command::Everyday(EverydayCommand::Ps { services: w.rest(0), quiet: w.switch("quiet"), stale: w.switch("stale") })),
    },
    Spec {
        words: &["stop"],
        operands: &[SERVICES],
        flags: &[NO_WAIT],
        summary: "stop services, and keep all their files",
        about: "A service ends before those that it depends on. It stays stopped until `disco start`, `disco up` or `disco apply`.",
        parse: |w| Ok(Command::Everyday(EverydayCommand::Stop { services: w.rest(0), wait: !w.switch("no-wait") })),
    },
    Spec {
        words: &["start"],
        operands: &[SERVICES],
        flags: &[NO_WAIT],
        summary: "start stopped services, and those that they depend on",
        about: "",
        parse: |w| Ok(Command::Everyday(EverydayCommand::Start { services: w.rest(0), wait: !w.switch("no-wait") })),
    },
    Spec {
        words: &["restart"],
        operands: &[SERVICES],
        flags: &[NO_WAIT],
        summary: "restart services, a few tasks at a time",
        about: "Containers keep their files. Your edits take effect only with `disco up`. A service with a schedule runs only if you name it.",
        parse: |w| Ok(Command::Everyday(EverydayCommand::Restart { services: w.rest(0), wait: !w.switch("no-wait") })),
    },
    Spec {
        words: &["pull"],
        operands: &[SERVICES],
        flags: &[],
        summary: "look for newer images, which `disco up` then runs",
        about: "Changes nothing. A node fetches an image when it needs it.",
        parse: |w| Ok(Command::Everyday(EverydayCommand::Pull { services: w.rest(0) })),
    },
];
