//! Uses a user namespace (user_namespaces(7)) to let an ordinary user handle files of many owners,
//! which normally needs root.
//!
//! The files of an image belong to many users, and the programs in an image may switch to another
//! user. Normally only root can create such files or switch users. But /etc/subuid and /etc/subgid
//! give each ordinary user a range of additional ids that no other user has. Inside the namespace,
//! our user has the id 0, and the additional ids are mapped to 1, 2 and so on. Outside the
//! namespace, our user has no more rights than before.
//!
//! This mapping is called the table of ids. An ordinary user can write it only through the programs
//! `newuidmap` and `newgidmap` (newuidmap(1)).

use super::user;
use crate::{
    syscall,
    syscall::{ChildStatus, Fork, HeldChild, IsolationOptions, Program, wait_for},
};
use std::{
    env,
    ffi::CString,
    fs::{self, File},
    io::{self, ErrorKind, Read, Write},
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, exit},
    sync::Arc,
};

/// The clone(2) flag that starts a new process in its own user namespace.
pub const NEW_USER: i32 = libc::CLONE_NEWUSER;

/// For user ids and for group ids: the file that lists the ranges, the option of usermod(8) that
/// adds a range, and the program that writes the table.
const USERS: Kind = Kind { file: "/etc/subuid", option: "--add-subuids", program: "newuidmap" };
const GROUPS: Kind = Kind { file: "/etc/subgid", option: "--add-subgids", program: "newgidmap" };

/// Images use ids up to 65534 (`nobody`), so fewer ids are not enough.
const IDS_MIN: u32 = 65_535;
/// Where to look for a program that is not on PATH.
const FOLDERS: [&str; 3] = ["/usr/bin", "/bin", "/run/wrappers/bin"];

/// Kernel settings that can forbid user namespaces. Each entry has the setting's name, the value
/// that forbids namespaces, and a value that allows them.
const SETTINGS: [(&str, &str, &str); 3] = [
    ("kernel.unprivileged_userns_clone", "0", "1"),
    ("user.max_user_namespaces", "0", "15000"),
    // Ubuntu 23.10 and later.
    ("kernel.apparmor_restrict_unprivileged_userns", "1", "0"),
];

struct Kind {
    file: &'static str,
    option: &'static str,
    program: &'static str,
}

/// Consecutive ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    first: u32,
    count: u32,
}

/// Why a user namespace cannot get its ids.
#[derive(Debug, thiserror::Error)]
pub enum IdsError {
    #[error("cannot read {file}: {error}")]
    Unreadable { file: &'static str, error: io::Error },
    #[error(
        "{file} gives the user `{user}` fewer than {IDS_MIN} ids, so only root can run containers: `sudo usermod {option} {first}-{} {user}`",
        .first + IDS_MIN
    )]
    TooFew { file: &'static str, option: &'static str, user: String, first: u32 },
    #[error(
        "the program `{0}` is missing, so only root can run containers: `sudo apt install uidmap`"
    )]
    NoProgram(&'static str),
    #[error("cannot run `{program}`: {error}")]
    CannotRun { program: &'static str, error: io::Error },
    #[error("`{program}` refuses the ids in {file}: {why}")]
    Refused { program: &'static str, file: &'static str, why: String },
}

impl From<IdsError> for String {
    fn from(error: IdsError) -> String {
        error.to_string()
    }
}

/// The id ranges of this process's user, and the programs that map them into a process's user
/// namespace.
pub struct IdRanges {
    tables: [(Kind, PathBuf, Vec<String>); 2],
}

impl IdRanges {
    /// # Errors
    /// The user has too few ids, or a program is missing. The message names a command that fixes
    /// the problem.
    pub fn find() -> Result<IdRanges, IdsError> {
        let uid = syscall::effective_uid();
        let gid = rustix::process::getegid().as_raw();
        let name = user::find(&uid.to_string())
            .map(|user| user.name)
            .or_else(|_| env::var("USER"))
            .unwrap_or_else(|_| uid.to_string());
        let table = |kind: Kind, own| {
            let ranges = kind.ranges(&name, uid)?;
            let program = find_program(kind.program).ok_or(IdsError::NoProgram(kind.program))?;
            Ok::<_, IdsError>((kind, program, table(own, &ranges)))
        };
        Ok(IdRanges { tables: [table(USERS, uid)?, table(GROUPS, gid)?] })
    }

    /// Writes the tables of ids for the process `pid`, which is in a new user namespace. Call this
    /// before the process runs another program, because execve(2) drops all capabilities of a
    /// process whose user id is not mapped.
    pub fn give(&self, pid: u32) -> Result<(), IdsError> {
        for (kind, program, table) in &self.tables {
            let output = Command::new(program).arg(pid.to_string()).args(table).output();
            let output =
                output.map_err(|error| IdsError::CannotRun { program: kind.program, error })?;
            if !output.status.success() {
                let why = String::from_utf8_lossy(&output.stderr);
                return Err(IdsError::Refused {
                    program: kind.program,
                    file: kind.file,
                    why: why.trim().to_owned(),
                });
            }
        }
        Ok(())
    }
}

/// Finds our user's id ranges, and maps them into the user namespace of the process `pid`.
///
/// # Errors
/// As [`IdRanges::find`] and [`IdRanges::give`].
pub fn map(pid: u32) -> Result<(), IdsError> {
    IdRanges::find()?.give(pid)
}

impl Kind {
    fn ranges(&self, name: &str, uid: u32) -> Result<Vec<Range>, IdsError> {
        let text = match fs::read_to_string(self.file) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(IdsError::Unreadable { file: self.file, error });
            }
            text => text.unwrap_or_default(),
        };
        let ranges = ranges_of(&text, name, uid);
        if ranges.iter().map(|range| u64::from(range.count)).sum::<u64>() >= IDS_MIN.into() {
            return Ok(ranges);
        }
        Err(IdsError::TooFew {
            file: self.file,
            option: self.option,
            user: name.to_owned(),
            first: first_free(&text),
        })
    }
}

/// The ranges of one user. The lines of the file have the form `USER:FIRST:COUNT` (subuid(5)),
/// where USER is a name or an id.
fn ranges_of(text: &str, name: &str, uid: u32) -> Vec<Range> {
    let uid = uid.to_string();
    lines(text).filter(|(user, _)| *user == name || *user == uid).map(|(_, range)| range).collect()
}

fn lines(text: &str) -> impl Iterator<Item = (&str, Range)> {
    text.lines().filter_map(|line| {
        let mut parts = line.trim().split(':');
        let user = parts.next()?;
        let first = parts.next()?.parse().ok()?;
        let count = parts.next()?.parse().ok()?;
        Some((user, Range { first, count }))
    })
}

/// Returns the first id above all ranges in the file. The result is at least 100000, which is where
/// useradd(8) begins to assign ranges.
fn first_free(text: &str) -> u32 {
    lines(text)
        .map(|(_, range)| range.first.saturating_add(range.count))
        .chain([100_000])
        .max()
        .unwrap_or(100_000)
}

/// The arguments of `newuidmap` that follow the pid. Each range has three: the id inside the
/// namespace, the id outside, and the count.
fn table(own: u32, ranges: &[Range]) -> Vec<String> {
    let mut inside = 1_u32;
    let mut numbers = vec![0, own, 1];
    for Range { first, count } in ranges {
        numbers.extend([inside, *first, *count]);
        inside = inside.saturating_add(*count);
    }
    numbers.iter().map(u32::to_string).collect()
}

fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(FOLDERS.map(PathBuf::from))
        .map(|folder| folder.join(name))
        .find(|program| program.is_file())
}

/// If a kernel setting forbids user namespaces, returns an error message that names the setting and
/// a command to change it.
pub fn forbidden() -> Option<String> {
    forbidden_by(|setting| {
        fs::read_to_string(format!("/proc/sys/{}", setting.replace('.', "/"))).ok()
    })
}

fn forbidden_by(read: impl Fn(&str) -> Option<String>) -> Option<String> {
    let (setting, forbids, allows) = SETTINGS.into_iter().find(|(setting, forbids, _)| {
        read(setting).is_some_and(|value| value.trim() == *forbids)
    })?;
    Some(format!(
        "this machine lets only root run containers ({setting}={forbids}): `echo \
         {setting}={allows} | sudo tee /etc/sysctl.d/60-disco.conf && sudo sysctl --system`"
    ))
}

/// Makes this process root of a new user namespace. The process must have only one thread.
///
/// # Errors
/// As [`map`], or user namespaces are forbidden.
pub fn become_root() -> io::Result<()> {
    let this = std::process::id();
    let (mut wait, go) = io::pipe()?;
    // Only a process outside of the namespace can write the table of ids.
    let outside = match syscall::fork()? {
        Fork::Parent { child } => child,
        Fork::Child => {
            drop(go);
            let is_inside = wait.read(&mut [0]).is_ok_and(|read| read == 1);
            let mapped = if is_inside {
                map(this).map_err(String::from)
            } else {
                Err("the namespace is missing".into())
            };
            exit(mapped.map_or_else(
                |why| {
                    eprintln!("disco: {why}");
                    1
                },
                |()| 0,
            ))
        }
    };
    let entered = syscall::new_user_namespace().and_then(|()| (&go).write_all(&[1]));
    drop(go);
    let status = wait_for(outside);
    entered.map_err(|error| forbidden().map_or(error, io::Error::other))?;
    if status == Some(ChildStatus::Code(0)) {
        Ok(())
    } else {
        Err(io::Error::other("cannot map the ids from /etc/subuid and /etc/subgid"))
    }
}

/// Deletes a folder, even if files in it are owned by ids from /etc/subuid. Does nothing if there
/// is no such folder.
///
/// # Errors
/// As `std::fs::remove_dir_all`, or as [`map`].
pub fn delete(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error)
            if error.kind() == ErrorKind::PermissionDenied && syscall::effective_uid() != 0 =>
        {
            delete_as_root(folder)
        }
        deleted => deleted,
    }
}

/// Runs `rm` in a user namespace. This process may have several threads, so it cannot enter the
/// namespace itself.
fn delete_as_root(folder: &Path) -> io::Result<()> {
    // Make the path absolute, because `rm` runs with `/` as its working directory.
    let folder = std::path::absolute(folder)?;
    let rm = find_program("rm")
        .ok_or_else(|| io::Error::new(ErrorKind::NotFound, "the program `rm` is missing"))?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    let program = Program {
        path: c"rm".into(),
        arguments: vec![
            c"rm".into(),
            c"-rf".into(),
            c"--".into(),
            CString::new(folder.as_os_str().as_bytes())?,
        ],
        environment: Vec::new(),
        cwd: c"/".into(),
        identity: None,
        nice: 0,
        terminal: false,
        apart: Some(IsolationOptions {
            file: Arc::new(File::open(rm)?.into()),
            control: null.try_clone()?.into(),
            namespaces: NEW_USER.cast_unsigned(),
        }),
    };
    let child = HeldChild::fork(&program, [&null; 3], None)
        .map_err(|error| forbidden().map_or(error, io::Error::other))?;
    let pid = child.pid;
    map(pid).map_err(io::Error::other)?;
    child.release().map_err(|failure| failure.source)?;
    wait_for(pid);
    match folder.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        _ => Err(io::Error::new(
            ErrorKind::PermissionDenied,
            format!("cannot delete all files in {}", folder.display()),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_gets_all_ranges_that_name_it() {
        let text = "anna:100000:65536\nben:165536:65536\n# a comment\n1001:300000:10\nbroken:1\n";
        let range = |first, count| Range { first, count };
        assert_eq!(ranges_of(text, "ben", 1001), [range(165_536, 65_536), range(300_000, 10)]);
        assert_eq!(ranges_of(text, "carl", 1002), []);
        assert_eq!(
            table(1001, &ranges_of(text, "ben", 1001)).join(" "),
            "0 1001 1 1 165536 65536 65537 300000 10"
        );
        assert_eq!((first_free(text), first_free("")), (300_010, 100_000));
    }

    #[test]
    fn a_setting_that_forbids_namespaces_is_named_with_the_command_that_helps() {
        let only = |name: &'static str, value: &'static str| {
            move |setting: &str| (setting == name).then(|| format!("{value}\n"))
        };
        for (setting, forbids, allows) in SETTINGS {
            let why =
                forbidden_by(only(setting, forbids)).expect("the setting forbids user namespaces");
            assert!(why.contains(&format!("echo {setting}={allows} | sudo tee")), "{why}");
            assert_eq!(forbidden_by(only(setting, allows)), None);
        }
        assert_eq!(forbidden_by(|_| None), None);
    }
}
