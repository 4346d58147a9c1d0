//! Reads the mounts of a process, in the format of proc_pid_mountinfo(5).

use rustix::fs::{Mode, OFlags};
use std::{fmt::Display, fs, io, os::fd::AsRawFd as _, path::Path};

/// One line of `/proc/PID/mountinfo`.
pub struct Mount<'a> {
    id: &'a str,
    pub device: &'a str,
    /// The mounted folder, as a path in its file system.
    pub root: String,
    pub point: String,
    pub is_writable: bool,
    pub file_system: &'a str,
    pub source: &'a str,
    pub options: &'a str,
}

impl Mount<'_> {
    /// Whether the file system is on a compressed disk in memory.
    pub fn is_on_zram(&self) -> bool {
        self.source.starts_with("/dev/zram")
    }
}

/// Returns the mount on which `path` is, or `None` if the path cannot be opened. `table` is that of
/// this process.
pub fn find<'a>(table: &'a str, path: &Path) -> Option<Mount<'a>> {
    // Ask the kernel, because the path may lead through links, and mounts may hide each other.
    let opened = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let about = fs::read_to_string(format!("/proc/self/fdinfo/{}", opened.as_raw_fd())).ok()?;
    let id = about.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim();
    table.lines().filter_map(parse_line).find(|mount| mount.id == id)
}

/// Returns the mount table of `process`, which is a pid or `self`.
///
/// # Errors
/// The process has ended.
pub fn read(process: impl Display) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/{process}/mountinfo"))?).into_owned())
}

pub fn parse(table: &str) -> Vec<Mount<'_>> {
    table.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<Mount<'_>> {
    let (mount_fields, file_system_fields) = line.split_once(" - ")?;
    let mut mount_fields = mount_fields.split(' ');
    let mut file_system_fields = file_system_fields.split(' ');
    Some(Mount {
        id: mount_fields.next()?,
        device: mount_fields.nth(1)?,
        root: unescape(mount_fields.next()?),
        point: unescape(mount_fields.next()?),
        is_writable: mount_fields.next()?.starts_with("rw"),
        file_system: file_system_fields.next()?,
        source: file_system_fields.next()?,
        options: file_system_fields.next()?,
    })
}

/// Decodes the octal escapes with which `mountinfo` writes spaces, tabs, line feeds and
/// backslashes.
pub fn unescape(path: &str) -> String {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\")
}
