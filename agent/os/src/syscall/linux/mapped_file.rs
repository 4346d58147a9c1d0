//! Maps a file into memory, so that /proc shows the state of its cached pages.

use std::{fs::File, io, os::fd::AsRawFd, ptr};

/// Maps the first page of `file` for reading, and calls `inspect` with the mapping's address.
///
/// # Errors
/// As mmap(2).
pub(crate) fn with_first_page<T>(file: &File, inspect: impl FnOnce(usize) -> T) -> io::Result<T> {
    let flags = libc::MAP_SHARED | libc::MAP_POPULATE;
    // SAFETY: the kernel chooses an unused address, and nothing reads the mapped memory.
    let page =
        unsafe { libc::mmap(ptr::null_mut(), 1, libc::PROT_READ, flags, file.as_raw_fd(), 0) };
    if page == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    let result = inspect(page.addr());
    // SAFETY: this is the mapping from above, and no reference points into it.
    unsafe { libc::munmap(page, 1) };
    Ok(result)
}
