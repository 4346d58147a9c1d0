//! System calls for log files: free the oldest bytes by punching a hole, and find where the
//! remaining data begins.

use rustix::{
    fs::{FallocateFlags, SeekFrom, fallocate, seek},
    io::Errno,
};
use std::{fs::File, io};

/// Frees the disk space of the first `bytes` bytes of a file. Those bytes then read as zeros, and
/// the offsets of the remaining data do not change.
///
/// # Errors
/// As fallocate(2): `EOPNOTSUPP` if the file system does not support holes.
pub fn punch(file: &File, bytes: u64) -> io::Result<()> {
    Ok(fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, bytes)?)
}

/// Returns the first offset at or after `from` that is not in a hole, or `None` if there is none.
/// Moves the file's cursor.
///
/// # Errors
/// As lseek(2).
pub fn data_from(file: &File, from: u64) -> io::Result<Option<u64>> {
    match seek(file, SeekFrom::Data(from)) {
        Ok(at) => Ok(Some(at)),
        Err(Errno::NXIO) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
