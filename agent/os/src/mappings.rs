//! The address ranges of this program's own file and of its stack.
//!
//! The process may return these pages to the kernel at any time. Code and constants are in the page
//! cache and can be mapped again, and the unused part of the stack holds no data.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader},
    ops::Range,
    sync::OnceLock,
};

/// The address ranges of our binary's code and constants: readable, not writable, and without pages
/// that differ from the file. Ranges with relocated pointers are excluded. They are read-only after
/// startup, but the loader has modified them.
///
/// # Errors
/// `/proc/self` cannot be read.
pub(super) fn of_own_binary() -> io::Result<&'static [Range<usize>]> {
    // The ranges never change. Look them up only once, because `release_code_pages` splits them,
    // which makes the kernel's list of mappings long.
    static KNOWN: OnceLock<Vec<Range<usize>>> = OnceLock::new();
    match KNOWN.get() {
        Some(cached) => Ok(cached),
        None => read_ranges().map(|ranges| KNOWN.get_or_init(|| ranges).as_slice()),
    }
}

fn read_ranges() -> io::Result<Vec<Range<usize>>> {
    let binary = fs::read_link("/proc/self/exe")?;
    unmodified_ranges(BufReader::new(File::open("/proc/self/smaps")?), &binary.to_string_lossy())
}

/// Returns the read-only mappings of `binary` that have no modified page, in memory or in swap.
fn unmodified_ranges(smaps: impl BufRead, binary: &str) -> io::Result<Vec<Range<usize>>> {
    let mut ranges = Vec::new();
    let mut mapping = None;
    // proc_pid_smaps(5): one line with start-end, permissions, offset, device, inode and path, then
    // lines with details, among which `Anonymous` comes before `Swap`.
    for line in smaps.lines() {
        let line = line?;
        let (first, rest) = line.split_once(' ').unwrap_or((&line, ""));
        if let Some((start, end)) = first.split_once('-') {
            // A new mapping begins. It is a candidate if it is a read-only part of the binary.
            let is_code = rest.starts_with("r-") && rest.ends_with(binary);
            mapping = if is_code { address(start).zip(address(end)) } else { None };
        } else if matches!(first, "Anonymous:" | "Swap:") && rest.trim() != "0 kB" {
            // The mapping has modified pages.
            mapping = None;
        } else if first == "Swap:"
            && let Some((start, end)) = mapping
        {
            // Both counts were zero.
            ranges.push(start..end);
        }
    }
    Ok(ranges)
}

/// The main thread's stack, at the largest size it has had.
///
/// # Errors
/// `/proc/self` cannot be read.
pub(super) fn of_stack() -> io::Result<Option<Range<usize>>> {
    // proc_pid_maps(5): start-end, …, and the mapping's name.
    for line in BufReader::new(File::open("/proc/self/maps")?).lines() {
        let line = line?;
        if let Some((start, rest)) = line.split_once('-')
            && line.ends_with("[stack]")
        {
            let end = rest.split(' ').next().and_then(address);
            return Ok(address(start).zip(end).map(|(start, end)| start..end));
        }
    }
    Ok(None)
}

fn address(text: &str) -> Option<usize> {
    usize::from_str_radix(text, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_with_modified_pages_is_left_out_also_if_they_are_in_swap() {
        for (anonymous, swap, count) in [(0, 0, 1), (8, 0, 0), (0, 8, 0)] {
            let smaps = format!(
                "1000-3000 r--p 0 08:01 7 /bin/discod\nAnonymous:  {anonymous} kB\nSwap:  {swap} kB\n"
            );
            let ranges = unmodified_ranges(smaps.as_bytes(), "/bin/discod").expect("it is text");
            assert_eq!(ranges.len(), count, "{smaps}");
        }
    }

    #[test]
    fn the_ranges_contain_this_function() {
        let here = of_own_binary as *const () as usize;
        assert!(of_own_binary().expect("/proc is there").iter().any(|range| range.contains(&here)));
    }
}
