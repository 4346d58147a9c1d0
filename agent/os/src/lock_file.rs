//! Lock files. Only one process at a time can lock such a file, and the file tells other processes
//! the id of the holder.
//!
//! The kernel releases the lock when the process exits, even if it crashes. The process id in the
//! file is used only in an error message.

use std::{
    fs::{File, OpenOptions, TryLockError},
    io::{self, Read, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock. Until that process calls [`write_pid`], `pid` is empty or is
    /// the id of an earlier holder.
    #[error("process {pid} holds the lock")]
    Held { pid: String },
    #[error(transparent)]
    File(#[from] io::Error),
}

/// Creates the file if there is none, and locks it. Closing the file releases the lock.
///
/// # Errors
/// Another process holds the lock, or the file cannot be opened.
pub fn lock(path: &Path) -> Result<File, LockError> {
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let mut pid = String::new();
            let _ = (&mut file).take(32).read_to_string(&mut pid);
            Err(LockError::Held { pid: pid.trim().to_owned() })
        }
        Err(TryLockError::Error(error)) => Err(error.into()),
    }
}

/// Writes this process's id into the locked file.
///
/// # Errors
/// As write(2).
pub fn write_pid(lock: &mut File) -> io::Result<()> {
    // Overwrite before truncating, so that the file keeps its block. A full disk would not give it
    // a new block.
    let line = format!("{}\n", std::process::id());
    lock.seek(SeekFrom::Start(0))?;
    lock.write_all(line.as_bytes())?;
    lock.set_len(line.len() as u64)
}
