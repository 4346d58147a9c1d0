//! Maps the user and group ids of a rootless container to ids of the machine.
//!
//! /etc/subuid and /etc/subgid give each ordinary user a range of further ids that no other user
//! has. An ordinary user can map them into a namespace only through newuidmap(1) and newgidmap(1).

use crate::{syscall, user};
use std::{
    env, fs,
    io::{self, ErrorKind},
    path::PathBuf,
    process::Command,
};

/// An id that no image uses, because it is -1 in 16 bits. With `IdMap::KeepId`, our user is not
/// root inside, so root takes the machine id that this one would have.
pub const SPARE_ID: u32 = 65_535;

/// For user ids and for group ids: the file that lists the ranges, the option of usermod(8) that
/// adds a range, and the program that writes the table.
const USERS: Kind = Kind { file: "/etc/subuid", option: "--add-subuids", program: "newuidmap" };
const GROUPS: Kind = Kind { file: "/etc/subgid", option: "--add-subgids", program: "newgidmap" };

/// Images use ids up to 65534 (`nobody`), so fewer ids are not enough.
const IDS_MIN: u32 = 65_535;
/// Where to look for a program that is not on PATH.
const FOLDERS: [&str; 3] = ["/usr/bin", "/bin", "/run/wrappers/bin"];

/// Which id our user has inside a namespace. Our user's group is mapped in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IdMap {
    /// Our user is root inside, and its subordinate ids become 1, 2 and so on. If our user's id on
    /// the machine is larger than all of these, as with a directory service, the last subordinate
    /// id gets that number inside, so that `--user $(id -u)` works.
    Root,
    /// Our user has the same id as outside, like with Podman's `keep-id`. Compared with `Root`,
    /// three ids rotate: root takes the machine id of [`SPARE_ID`], and `SPARE_ID` takes the
    /// machine id that our user's number had.
    KeepId,
    /// Each id is the same as outside.
    Identity,
}

/// A user and a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Owner {
    /// Returns the effective user and group of this process.
    pub fn current() -> Owner {
        Owner { uid: syscall::effective_uid(), gid: rustix::process::getegid().as_raw() }
    }
}

/// What differs between mapping user ids and mapping group ids.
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
    tables: [(Kind, PathBuf, Table); 2],
}

impl IdRanges {
    /// Reads our user's ranges from /etc/subuid and /etc/subgid, and locates the two programs.
    ///
    /// # Errors
    /// The user has too few ids, or a program is missing. The message names a command that fixes
    /// the problem.
    pub fn find() -> Result<IdRanges, IdsError> {
        let Owner { uid, gid } = Owner::current();
        let name = user::find(&uid.to_string())
            .map(|user| user.name)
            .or_else(|_| env::var("USER"))
            .unwrap_or_else(|_| uid.to_string());
        let table = |kind: Kind, own_id| {
            let ranges = kind.ranges(&name, uid)?;
            let program = find_program(kind.program).ok_or(IdsError::NoProgram(kind.program))?;
            Ok::<_, IdsError>((kind, program, Table { own_id, ranges }))
        };
        Ok(IdRanges { tables: [table(USERS, uid)?, table(GROUPS, gid)?] })
    }

    /// Translates a user id of the machine to its id under [`IdMap::Root`]. Returns `None` if no
    /// container can run as that user.
    pub fn inside(&self, uid: u32) -> Option<u32> {
        let (_, _, users) = &self.tables[0];
        users.rows().into_iter().find_map(|(inside, Range { first, count })| {
            let offset = uid.checked_sub(first)?;
            (offset < count).then(|| inside + offset)
        })
    }

    /// Like [`IdRanges::write_id_maps`], for a namespace nested in an outer namespace with the map
    /// `outer_map`. Call this from within the outer namespace.
    ///
    /// # Errors
    /// The process has exited.
    pub fn write_nested_id_maps(&self, pid: u32, map: IdMap, outer_map: IdMap) -> io::Result<()> {
        for ((_, _, table), file) in self.tables.iter().zip(["uid_map", "gid_map"]) {
            fs::write(format!("/proc/{pid}/{file}"), table.text(map, outer_map))?;
        }
        Ok(())
    }

    /// Sets the user and group id mappings of the process `pid`, which is in a new user namespace,
    /// by running newuidmap and newgidmap. `map` chooses which id our own user gets inside: root,
    /// or the same as outside.
    ///
    /// # Errors
    /// One of the two programs cannot be run, or refuses the mapping.
    pub fn write_id_maps(&self, pid: u32, map: IdMap) -> Result<(), IdsError> {
        // There is one entry for the user ids, and one for the group ids.
        for (kind, program_path, table) in &self.tables {
            // The parent namespace is the machine's own, so its ids need no translation. The
            // programs take the numbers of a `uid_map` file as their arguments.
            let parent_map = IdMap::Identity;
            let text = table.text(map, parent_map);
            let output = Command::new(program_path)
                .arg(pid.to_string())
                .args(text.split_whitespace())
                .output();
            let output =
                output.map_err(|error| IdsError::CannotRun { program: kind.program, error })?;
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(IdsError::Refused {
                    program: kind.program,
                    file: kind.file,
                    why: stderr.trim().to_owned(),
                });
            }
        }
        Ok(())
    }
}

/// Finds our user's id ranges, and maps them into the user namespace of the process `pid`.
///
/// # Errors
/// As [`IdRanges::find`] and [`IdRanges::write_id_maps`].
pub fn map(pid: u32, map: IdMap) -> Result<(), IdsError> {
    IdRanges::find()?.write_id_maps(pid, map)
}

impl Kind {
    /// Reads the user's ranges of subordinate ids from `self.file`, which is /etc/subuid or
    /// /etc/subgid.
    ///
    /// # Errors
    /// The file is unreadable, or gives the user too few ids. For the second case, the error
    /// suggests a `usermod` command, with its option and the first free id.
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

/// Parses the text of /etc/subuid or /etc/subgid into users and their ranges. Skips malformed
/// lines.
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

/// The user ids or the group ids that our user has on the machine.
struct Table {
    own_id: u32,
    ranges: Vec<Range>,
}

impl Table {
    /// Returns the ranges of machine ids, each with the first id that it gets inside a namespace
    /// where our user is root. Our own id becomes 0, and the subordinate ids follow from 1.
    fn rows(&self) -> Vec<(u32, Range)> {
        let mut rows = vec![(0, Range { first: self.own_id, count: 1 })];
        let mut inside = 1_u32;
        for range in &self.ranges {
            rows.push((inside, *range));
            inside = inside.saturating_add(range.count);
        }

        // So far, the ids `0..inside` exist in the namespace. If our user's id is large, like
        // 1234567, `--user $(id -u)` would name an id that does not exist there. So take the last
        // subordinate id of the machine, and give it the number 1234567 in the namespace. Do that
        // only if the ids 0 to 65535 (`SPARE_ID`) all remain.
        let is_own_number_unmapped = self.own_id >= inside;
        let can_spare_an_id = inside > SPARE_ID + 1;
        if let Some((_, last)) = rows.last_mut()
            && is_own_number_unmapped
            && can_spare_an_id
            && last.count > 0
        {
            last.count -= 1;
            let first = last.first + last.count;
            rows.push((self.own_id, Range { first, count: 1 }));
        }
        rows
    }

    /// Returns the content for `uid_map` or `gid_map` of a new namespace with the mapping `map`,
    /// whose parent namespace has the mapping `outer_map`. Each line has the first id inside, the
    /// first id in the parent, and the count.
    ///
    /// There are three mappings. `Identity` keeps the machine's ids. `Root` makes the user root,
    /// and numbers the subordinate ids from 1. `KeepId` is like `Root`, but the user keeps their
    /// own id. For a user with the id 1000, it differs in three ids:
    ///
    /// | machine id | `Root` | `KeepId` |
    /// |---|---|---|
    /// | the user's own | 0 | 1000 |
    /// | the 1000th subordinate id | 1000 | 65535 (`SPARE_ID`) |
    /// | the 65535th subordinate id | 65535 | 0 |
    fn text(&self, map: IdMap, outer_map: IdMap) -> String {
        // One line can describe only a contiguous range. `KeepId` moves 1000 and 65535 in the
        // example, so the ranges must be cut before and after each of them.
        let split_points = match [map, outer_map].contains(&IdMap::KeepId) {
            true => vec![self.own_id, self.own_id + 1, SPARE_ID, SPARE_ID + 1],
            false => Vec::new(),
        };

        let mut text = String::new();
        // `rows` returns the `Root` mapping: the ids from `start` map to the machine ids in
        // `range`.
        for (start, range) in self.rows() {
            let end = start.saturating_add(range.count);
            let mut id = start;
            while id < end {
                let next =
                    split_points.iter().copied().filter(|point| *point > id).fold(end, u32::min);
                let id_under = |map| match map {
                    IdMap::Root => id,
                    IdMap::KeepId => self.to_keep_id(id),
                    IdMap::Identity => range.first + (id - start),
                };
                text += &format!("{} {} {}\n", id_under(map), id_under(outer_map), next - id);
                id = next;
            }
        }
        text
    }

    /// Translates an id under [`IdMap::Root`] to its id under [`IdMap::KeepId`]. Three ids rotate:
    /// 0 becomes our user's id, that id becomes `SPARE_ID`, and `SPARE_ID` becomes 0.
    fn to_keep_id(&self, id: u32) -> u32 {
        match id {
            _ if [0, SPARE_ID].contains(&self.own_id) => id,
            0 => self.own_id,
            SPARE_ID => 0,
            _ if id == self.own_id => SPARE_ID,
            _ => id,
        }
    }
}

fn find_program(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .chain(FOLDERS.map(PathBuf::from))
        .map(|folder| folder.join(name))
        .find(|program| program.is_file())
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
        let table = Table { own_id: 1001, ranges: ranges_of(text, "ben", 1001) };
        assert_eq!(
            table.text(IdMap::Root, IdMap::Identity),
            "0 1001 1\n1 165536 65536\n65537 300000 10\n"
        );
        assert_eq!((first_free(text), first_free("")), (300_010, 100_000));
    }

    #[test]
    fn keeping_the_own_id_moves_at_most_three_ids() {
        let text = |own, around| {
            let table =
                Table { own_id: own, ranges: vec![Range { first: 100_000, count: 65_535 }] };
            table.text(IdMap::KeepId, around).trim().replace('\n', ", ")
        };
        assert_eq!(
            text(1000, IdMap::Identity),
            "1000 1000 1, 1 100000 999, 65535 100999 1, 1001 101000 64534, 0 165534 1"
        );
        assert_eq!(
            text(1000, IdMap::Root),
            "1000 0 1, 1 1 999, 65535 1000 1, 1001 1001 64534, 0 65535 1"
        );
        let large =
            Table { own_id: 7_000_000, ranges: vec![Range { first: 100_000, count: 65_536 }] };
        assert_eq!(
            [IdMap::Root, IdMap::KeepId].map(|map| large.text(map, IdMap::Identity)),
            [
                "0 7000000 1\n1 100000 65535\n7000000 165535 1\n",
                "7000000 7000000 1\n1 100000 65534\n0 165534 1\n65535 165535 1\n"
            ]
        );
    }
}
