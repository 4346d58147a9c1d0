//! The further options of a container: kernel settings, limits, a terminal, groups, and the
//! permissions of the files that it is given.
//!
//! The rules for these values are here, because two programs apply them: the reader of cluster.js,
//! and the runner, which is root and checks the values again.

use crate::{
    base::{
        ipv4_address::Ipv4Address,
        units::{option, size},
    },
    network::network_options::NetworkOptions,
};
use alloc::{
    collections::BTreeMap,
    format,
    string::{String, ToString},
    vec,
    vec::Vec,
};
use core::fmt;
use minicbor::{Decode, Encode};

/// The resources that `limits` can name (setrlimit(2)), as `ulimit` and Docker call them.
pub const LIMITS: [&str; 16] = [
    "as",
    "core",
    "cpu",
    "data",
    "fsize",
    "locks",
    "memlock",
    "msgqueue",
    "nice",
    "nofile",
    "nproc",
    "rss",
    "rtprio",
    "rttime",
    "sigpending",
    "stack",
];
/// The kernel's default ceiling for open files (`fs.nr_open`). It also stands for "unlimited",
/// which the kernel refuses for files.
pub const OPEN_FILES_MAX: u64 = 1 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct ContainerOptions {
    /// The service has Compose's defaults: it gets no `PORT` and no variables for its links, and a
    /// tmpfs has the mode of the folder that it covers.
    #[n(0)]
    pub compose: bool,
    #[n(1)]
    pub sysctls: BTreeMap<String, String>,
    /// Resource limits, by the names in [`LIMITS`].
    #[n(2)]
    pub limits: BTreeMap<String, Ulimit>,
    /// The mount options of each folder in `ContainerSpec::tmpfs` that has options, in the form
    /// that [`Tmpfs::parse`] reads.
    #[n(3)]
    pub tmpfs: BTreeMap<String, String>,
    #[n(4)]
    pub tty: bool,
    /// Standard input stays open without data, instead of reporting end-of-file.
    #[n(5)]
    pub stdin_open: bool,
    /// Further groups of the user: names or numbers.
    #[n(6)]
    pub groups: Vec<String>,
    #[n(7)]
    pub no_new_privileges: bool,
    /// The container has no seccomp filter for system calls.
    #[n(8)]
    pub unconfined: bool,
    /// The permissions of the files in `ContainerSpec::files` that differ from the default: owned
    /// by root, and readable by all.
    #[n(9)]
    pub files: BTreeMap<String, FilePermissions>,
    #[n(10)]
    pub network: Option<NetworkOptions>,
    #[n(16)]
    pub keys: Option<KeyAccess>,
    /// The options of each bind mount that has options, by its path in the container (feature level
    /// 9).
    #[n(17)]
    pub binds: Option<BTreeMap<String, Vec<BindOption>>>,
    /// Maps a device's path on the node to its path in the container, if the two differ (feature
    /// level 9).
    #[n(18)]
    pub device_paths: Option<BTreeMap<String, String>>,
    /// Commands that run in the container after each start, before the task counts as running
    /// (feature level 9).
    #[n(19)]
    pub post_start: Option<Vec<LifecycleHook>>,
    /// `Some(true)`: a mount of Docker's socket gets Disco's socket instead, even on a node with
    /// Docker (feature level 9).
    #[n(20)]
    pub docker_api: Option<bool>,
    /// `Some(true)`: on a person's own machine, containers also reach the ports that are open at a
    /// loopback address (feature level 9).
    #[n(21)]
    pub hairpin: Option<bool>,
    /// The image's variables that the container does not get (feature level 10).
    #[n(22)]
    pub unset_env: Option<Vec<String>>,
    /// `Some(true)`: an instance of the same service outside of the cluster may write to the bind
    /// mounts too (feature level 10).
    #[n(40)]
    pub other_writers: Option<bool>,
    /// `None`: a task with `memory` gets no swap, and other tasks get any amount (feature level
    /// 11).
    #[n(41)]
    pub swap: Option<SwapLimit>,
    /// From -1000 to 1000, as in proc_pid_oom_score_adj(5) (feature level 11).
    #[n(42)]
    pub oom_score_adj: Option<i16>,
    /// The fixed address at which the members of a network reach this service, by the network's
    /// name in `ServiceSpec::networks` (feature level 12).
    #[n(43)]
    pub ipv4_addresses: Option<BTreeMap<String, Ipv4Address>>,
    /// `Some(true)`: the container can connect to IPv6 addresses, also on a node that itself uses
    /// IPv4 (feature level 14).
    #[n(44)]
    pub ipv6: Option<bool>,
}

/// How much swap a task may use besides its memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum SwapLimit {
    #[n(0)]
    Bytes(#[n(0)] u64),
    #[n(1)]
    Unlimited,
}

impl fmt::Display for SwapLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            SwapLimit::Bytes(bytes) => f.write_str(&size(*bytes)),
            SwapLimit::Unlimited => f.write_str("unlimited"),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum BindOption {
    /// A missing folder is an error, and is not created.
    #[n(0)]
    NoCreate,
    /// An empty folder gets the image's files and owner, like a new volume.
    #[n(1)]
    Copy,
    /// File systems that the node later mounts below the folder appear in the container too.
    #[n(2)]
    Slave,
}

impl BindOption {
    pub const ALL: [BindOption; 3] = [BindOption::NoCreate, BindOption::Copy, BindOption::Slave];

    /// Returns the option's name in `volumes`.
    pub fn as_str(self) -> &'static str {
        match self {
            BindOption::NoCreate => "nocreate",
            BindOption::Copy => "copy",
            BindOption::Slave => "rslave",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LifecycleHook {
    #[n(0)]
    pub command: Vec<String>,
    /// The user that runs the command. `None`: the task's user.
    #[n(1)]
    pub user: Option<String>,
}

/// A soft and a hard resource limit. `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Ulimit {
    #[n(0)]
    pub soft: Option<u64>,
    #[n(1)]
    pub hard: Option<u64>,
}

impl fmt::Display for Ulimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [soft, hard] = [self.soft, self.hard]
            .map(|limit| limit.map_or("unlimited".into(), |limit| limit.to_string()));
        if soft == hard { f.write_str(&soft) } else { write!(f, "{soft}:{hard}") }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FilePermissions {
    #[n(0)]
    pub uid: u32,
    #[n(1)]
    pub gid: u32,
    #[n(2)]
    pub mode: u32,
    /// If the container's user could not read the file, that user becomes its owner.
    #[n(3)]
    pub adapt: bool,
}

impl Default for FilePermissions {
    fn default() -> FilePermissions {
        FilePermissions { uid: 0, gid: 0, mode: 0o444, adapt: false }
    }
}

impl ContainerOptions {
    /// Whether the mount at this path in the container has the option.
    pub fn binds_with(&self, path: &str, option: BindOption) -> bool {
        self.binds
            .as_ref()
            .and_then(|binds| binds.get(path))
            .is_some_and(|options| options.contains(&option))
    }

    pub(super) fn is_of_level_9(&self) -> bool {
        self.binds.is_some()
            || self.device_paths.is_some()
            || self.post_start.is_some()
            || self.docker_api.or(self.hairpin).is_some()
    }

    /// Returns each option's name in cluster.js and its value as text, so that `disco plan` can
    /// show what changes. An option that is not set has an empty value.
    pub(crate) fn options(&self) -> Vec<(String, Vec<String>)> {
        // The pattern has no `..` on purpose, so that the compiler reports a new field. `tmpfs` is
        // left out because `ContainerSpec::options` shows it together with its folders.
        let ContainerOptions {
            compose,
            sysctls,
            limits,
            tmpfs: _,
            tty,
            stdin_open,
            groups,
            no_new_privileges,
            unconfined,
            files,
            network,
            keys,
            binds,
            device_paths,
            post_start,
            docker_api,
            hairpin,
            unset_env,
            other_writers,
            swap,
            oom_score_adj,
            ipv4_addresses,
            ipv6,
        } = self;

        let flag = |name: &str, on: &bool| option(name, on.then(|| "true".into()));
        let mut options = vec![
            flag("compose", compose),
            flag("tty", tty),
            option(
                "keys",
                keys.map(|access| if access == KeyAccess::Read { "read" } else { "write" }.into()),
            ),
            flag("stdin_open", stdin_open),
            option("groups", groups.clone()),
            flag("no_new_privileges", no_new_privileges),
            option("seccomp", unconfined.then(|| "false".into())),
            option("docker_api", docker_api.map(|is_on| is_on.to_string())),
            option("unset_env", unset_env.clone().unwrap_or_default()),
            option("swap", swap.map(|limit| limit.to_string())),
            option("oom_score_adj", oom_score_adj.map(|score| score.to_string())),
            option("ipv6", ipv6.map(|is_on| is_on.to_string())),
            option("hairpin", hairpin.map(|is_on| is_on.to_string())),
            option("other_writers", other_writers.map(|is_on| is_on.to_string())),
        ];

        // Options with a key of their own, like `sysctls.NAME`.
        let names_of = |bind_options: &[BindOption]| {
            bind_options.iter().map(|bind_option| bind_option.as_str().into()).collect::<Vec<_>>()
        };
        options.extend(binds.iter().flatten().map(|(path, bind_options)| {
            option(&format!("volumes.{path}"), names_of(bind_options))
        }));
        options.extend(
            device_paths
                .iter()
                .flatten()
                .map(|(device, path)| option(&format!("devices.{device}"), [path.clone()])),
        );
        for (index, LifecycleHook { command, user }) in post_start.iter().flatten().enumerate() {
            options.extend([
                option(&format!("post_start.{index}"), command.clone()),
                option(&format!("post_start.{index}.user"), user.clone()),
            ]);
        }
        for (network, address) in ipv4_addresses.iter().flatten() {
            options.push(option(&format!("ipv4_addresses.{network}"), [address.to_string()]));
        }
        options.extend(network.clone().unwrap_or_default().options());
        options.extend(
            sysctls.iter().map(|(name, value)| option(&format!("sysctls.{name}"), [value.clone()])),
        );
        options.extend(
            limits
                .iter()
                .map(|(name, limit)| option(&format!("limits.{name}"), [limit.to_string()])),
        );
        for (path, FilePermissions { uid, gid, mode, .. }) in files {
            options.push(option(
                &format!("files.{path}.rights"),
                [format!("{uid}:{gid}"), format!("{mode:o}")],
            ));
        }
        options
    }
}

/// Checks that a container may set the sysctl `name`. Only settings that the kernel stores for each
/// namespace are allowed, because any other would change the whole node. With `host_network`, the
/// container shares the node's network namespace, so `net.*` is refused too.
///
/// # Errors
/// Why the container cannot have the setting.
pub fn check_sysctl(name: &str, host_network: bool) -> Result<(), SysctlError> {
    const OF_IPC: [&str; 8] =
        ["msgmax", "msgmnb", "msgmni", "sem", "shmall", "shmmax", "shmmni", "shm_rmid_forced"];
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
    };
    if !name.split('.').all(is_word) {
        return Err(SysctlError::Name);
    }
    match name.split_once('.') {
        Some(("net", _)) if host_network => Err(SysctlError::HostNetwork),
        Some(("net", _) | ("kernel", "domainname")) => Ok(()),
        Some(("kernel", rest)) if OF_IPC.contains(&rest) => Ok(()),
        Some(("fs", rest)) if rest.starts_with("mqueue.") => Ok(()),
        _ => Err(SysctlError::WholeMachine),
    }
}

/// The options of a folder in memory. The defaults are Docker's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tmpfs {
    pub exec: bool,
    pub suid: bool,
    pub dev: bool,
    pub read_only: bool,
    pub has_mode: bool,
    /// The options that the file system itself reads, like `size=16m` (tmpfs(5)).
    pub data: Vec<String>,
}

impl Tmpfs {
    /// Reads options like `exec,size=16m,mode=700`.
    ///
    /// # Errors
    /// An option is unknown, or its value is wrong.
    pub fn parse(options: &str) -> Result<Tmpfs, TmpfsError> {
        let is_number =
            |text: &str, radix| !text.is_empty() && text.chars().all(|c| c.is_digit(radix));
        let is_amount = |text: &str| {
            is_number(text.strip_suffix(['k', 'm', 'g', 'K', 'M', 'G', '%']).unwrap_or(text), 10)
        };
        let mut tmpfs = Tmpfs::default();
        for option in options.split(',').map(str::trim) {
            match option.split_once('=').unwrap_or((option, "")) {
                ("exec" | "noexec", "") => tmpfs.exec = option == "exec",
                ("suid" | "nosuid", "") => tmpfs.suid = option == "suid",
                ("dev" | "nodev", "") => tmpfs.dev = option == "dev",
                ("ro" | "rw", "") => tmpfs.read_only = option == "ro",
                // These options make no difference for files in memory.
                (
                    "" | "defaults" | "sync" | "async" | "atime" | "noatime" | "nodiratime"
                    | "relatime" | "private" | "rprivate",
                    "",
                ) => {}
                ("size" | "nr_inodes" | "nr_blocks", value) if is_amount(value) => {
                    tmpfs.data.push(option.into())
                }
                ("uid" | "gid", value) if is_number(value, 10) => tmpfs.data.push(option.into()),
                ("mode", value) if is_number(value, 8) => {
                    tmpfs.has_mode = true;
                    tmpfs.data.push(option.into());
                }
                _ => return Err(TmpfsError::Unknown(option.into())),
            }
        }
        Ok(tmpfs)
    }
}

/// Why a container cannot have a kernel setting of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SysctlError {
    Name,
    HostNetwork,
    WholeMachine,
}

impl fmt::Display for SysctlError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name => f.write_str("it is not a name like net.core.somaxconn"),
            Self::HostNetwork => {
                f.write_str("the container uses the node's network, so set it on the node")
            }
            Self::WholeMachine => {
                f.write_str("it holds for the whole machine, so set it on the node")
            }
        }
    }
}

impl core::error::Error for SysctlError {}

/// What is wrong with the options of a folder in memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TmpfsError {
    Unknown(String),
}

impl fmt::Display for TmpfsError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown(option) => write!(
                f,
                "`{option}` is not an option like exec, ro, size=16m, mode=700, uid=1000 or \
                 gid=1000"
            ),
        }
    }
}

impl core::error::Error for TmpfsError {}

impl From<TmpfsError> for String {
    fn from(error: TmpfsError) -> String {
        format!("{error}")
    }
}

/// What a task may do with the keys of its project (see `projects::key_socket`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
#[cbor(index_only)]
pub enum KeyAccess {
    #[n(0)]
    Read,
    #[n(1)]
    Write,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_of_the_container_itself_are_allowed() {
        for (name, host_network, is_allowed) in [
            ("net.ipv4.conf.all.src_valid_mark", false, true),
            ("net.core.somaxconn", true, false),
            ("kernel.shmmax", true, true),
            ("fs.mqueue.msg_max", false, true),
            ("kernel.core_pattern", false, false),
            ("vm.max_map_count", false, false),
            ("net./../kernel/core_pattern", false, false),
            ("net", false, false),
        ] {
            assert_eq!(check_sysctl(name, host_network).is_ok(), is_allowed, "{name}");
        }
    }

    #[test]
    fn options_of_a_tmpfs_are_read() {
        let tmpfs =
            Tmpfs::parse("rw,noexec,exec,size=16m,mode=700,uid=1000").expect("all are known");
        assert!(tmpfs.exec && tmpfs.has_mode && !tmpfs.read_only && !tmpfs.suid);
        assert_eq!(tmpfs.data, ["size=16m", "mode=700", "uid=1000"]);
        assert!(
            ["size=big", "mode=9", "uid=", "bind", "exec=1"]
                .iter()
                .all(|wrong| Tmpfs::parse(wrong).is_err())
        );
    }
}
