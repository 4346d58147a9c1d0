//! Low memory use is one of Disco's goals. The functions in this file avoid unnecessary allocations
//! and return unused pages to the kernel.

use super::{
    allocator::{page_size, release_free_pages},
    check,
};
use crate::mappings;
use std::{io, ops::Range, sync::Once, time::Duration};

/// Reduces the process's memory use. Call it first in `main`.
///
/// It disables transparent huge pages. If the kernel uses them by default (as on Debian), touching
/// one byte of an aligned 2 MiB range can allocate the whole 2 MiB, for example in a thread's
/// stack. Child processes, including tasks, get the kernel's default setting again.
///
/// It also tunes glibc, which by default keeps most freed memory. Afterwards glibc uses one arena,
/// keeps little free memory, and gets large blocks directly from the kernel.
pub fn tune_memory() {
    set_huge_pages(false);
    #[cfg(target_env = "gnu")]
    // SAFETY: mallopt takes two numbers; called before other threads allocate.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 64 * 1024);
        libc::mallopt(libc::M_MMAP_THRESHOLD, 64 * 1024);
    }
}

/// Allows or forbids transparent huge pages (`PR_SET_THP_DISABLE` in prctl(2)). Children inherit
/// the setting, and it survives exec. Errors are ignored, because a kernel without huge pages may
/// refuse the call.
pub(super) fn set_huge_pages(allowed: bool) {
    let disable = libc::c_ulong::from(!allowed);
    let none = 0 as libc::c_ulong;
    // SAFETY: the call takes no pointers, and is async-signal-safe.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, disable, none, none, none) };
}

/// Returns the allocator's free pages to the kernel.
fn trim_allocator() {
    release_free_pages();
    #[cfg(target_env = "gnu")]
    // SAFETY: malloc_trim only touches the allocator's own free memory, under its own locks.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// How many bytes of stack `release_stack` keeps below its own frame. The functions that it calls
/// need far less.
const STACK_KEPT_BYTES: usize = 16 * 1024;

/// Releases the main thread's stack pages that were used only by earlier, deeper calls. Does
/// nothing on other threads.
///
/// # Errors
/// `/proc/self/maps` cannot be read, or madvise(2) failed.
#[inline(never)]
pub fn release_stack() -> io::Result<()> {
    let stack_position = 0_u8;
    let stack_position = &raw const stack_position as usize;
    let Some(stack) = mappings::of_stack()?.filter(|stack| stack.contains(&stack_position)) else {
        return Ok(());
    };
    let page = page_size();
    let end = stack_position.saturating_sub(STACK_KEPT_BYTES) / page * page;
    if end <= stack.start {
        return Ok(());
    }
    // SAFETY: the stack grows down, and the range lies far below a local variable of this function,
    // so it holds only frames of functions that have returned. A later call or signal handler that
    // needs these pages finds zeros there, and writes before it reads.
    check(unsafe {
        libc::madvise(stack.start as *mut libc::c_void, end - stack.start, libc::MADV_DONTNEED)
    })
    .map(drop)
}

/// Releases memory that this process does not need while it waits: the allocator's free memory, and
/// the mapped pages of its code. A lasting process must call this after each burst of work.
pub fn give_back_memory() {
    trim_allocator();
    if let Err(error) = release_code_pages() {
        log::debug!("cannot unmap code pages: {error}");
    }
}

/// The size of the blocks into which [`release_code_pages`] splits the binary's mappings.
const BLOCK_BYTES: usize = 32 * 1024;

/// How often a busy node unmaps its code pages. Each time, some dozen page faults bring back the
/// code that is still in use.
pub const CODE_KEPT: Duration = Duration::from_secs(1);

/// Unmaps the code and constants of our own binary, because much of the code runs only rarely. The
/// pages stay in the kernel's page cache, and a page fault maps each one again when it is needed.
/// So this call takes microseconds and loses no data.
///
/// A page fault maps the 64 KiB around it (`fault_around_bytes`), or up to 2 MiB if the page cache
/// holds them as one folio. But it never maps pages beyond the mapping in which it occurs. So the
/// first call gives every other block a madvise(2) hint, which makes each block a mapping.
///
/// In a debug build this does nothing, because it would erase a debugger's breakpoints.
///
/// # Errors
/// `/proc/self/smaps` cannot be read, or madvise(2) failed.
pub(super) fn release_code_pages() -> io::Result<()> {
    static CUT: Once = Once::new();
    if cfg!(all(debug_assertions, not(test))) {
        return Ok(());
    }

    let ranges = mappings::of_own_binary()?;
    CUT.call_once(|| ranges.iter().for_each(cut));
    ranges.iter().try_for_each(|range| advise_code(range.start, range.len(), libc::MADV_DONTNEED))
}

/// Splits a mapping into small mappings, by giving every other block a madvise(2) hint.
fn cut(range: &Range<usize>) {
    let block = BLOCK_BYTES.max(page_size());
    for start in range.clone().step_by(2 * block) {
        // If this fails, a page fault only maps more.
        let _ = advise_code(start, block.min(range.end - start), libc::MADV_RANDOM);
    }
}

/// Calls madvise(2) on code pages. The range must lie within one from `mappings::of_own_binary`.
fn advise_code(start: usize, length: usize, advice: libc::c_int) -> io::Result<()> {
    // SAFETY: the range is a read-only mapping of our own binary. It has no privately modified
    // pages, and is never removed. So a later access reads the same bytes from the file again. The
    // file cannot change, because the kernel refuses writes to a running binary (ETXTBSY).
    check(unsafe { libc::madvise(start as *mut libc::c_void, length, advice) }).map(drop)
}
