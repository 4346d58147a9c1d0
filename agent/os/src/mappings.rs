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
        Some(known) => Ok(known),
        None => read_ranges().map(|found| KNOWN.get_or_init(|| found).as_slice()),
    }
}

fn read_ranges() -> io::Result<Vec<Range<usize>>> {
    let binary = fs::read_link("/proc/self/exe")?;
    let mut ranges = Vec::new();
    let mut mapping = None;
    // proc_pid_smaps(5): one line with start-end, permissions, offset, device, inode and path, then
    // lines with details.
    for line in BufReader::new(File::open("/proc/self/smaps")?).lines() {
        let line = line?;
        let (first, rest) = line.split_once(' ').unwrap_or((&line, ""));
        if let Some((start, end)) = first.split_once('-') {
            let is_code = rest.starts_with("r-") && rest.ends_with(&*binary.to_string_lossy());
            mapping = if is_code { address(start).zip(address(end)) } else { None };
        } else if let (Some((start, end)), "Anonymous:", "0 kB") = (mapping, first, rest.trim()) {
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
    fn the_ranges_contain_this_function() {
        let here = of_own_binary as *const () as usize;
        assert!(of_own_binary().expect("/proc is there").iter().any(|range| range.contains(&here)));
    }
}
