//! A copy-on-write view of a store file: reads come from the file, writes stay in memory.
//!
//! When redb opens a file that was not closed cleanly, it immediately repairs the file in place.
//! That is risky, because the file is the only copy of this node's Raft state. So the store first
//! lets redb repair this view instead. The store checks the result, and then discards redb's
//! writes.

use redb::StorageBackend;
use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::FileExt,
    sync::{Mutex, MutexGuard, PoisonError},
};

const PAGE: u64 = 4096;
/// A normal repair writes only the header and the allocator's state. If redb writes more pages than
/// this, it is doing more than a normal repair, so the overlay refuses the write.
const PAGES_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Overlay {
    file: File,
    written: Mutex<Written>,
}

#[derive(Debug)]
struct Written {
    len: u64,
    /// Only bytes before this position are read from the file. Truncating the view lowers this
    /// value, so that bytes added later read as zeros.
    file_len: u64,
    pages: BTreeMap<u64, Box<[u8; PAGE as usize]>>,
}

impl Overlay {
    /// # Errors
    /// The file's length cannot be read.
    pub(super) fn over(file: File) -> io::Result<Overlay> {
        let len = file.metadata()?.len();
        Ok(Overlay {
            file,
            written: Mutex::new(Written { len, file_len: len, pages: BTreeMap::new() }),
        })
    }

    fn written(&self) -> MutexGuard<'_, Written> {
        // No method panics in the middle of a change, so the data behind a poisoned lock is still
        // consistent.
        self.written.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads `[offset, offset + out.len())` from the file itself; bytes after `file_len` are zeros.
    fn read_from_file(&self, file_len: u64, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let in_file =
            usize::try_from(file_len.saturating_sub(offset)).unwrap_or(usize::MAX).min(out.len());
        let (from_file, past_end) = out.split_at_mut(in_file);
        self.file.read_exact_at(from_file, offset)?;
        past_end.fill(0);
        Ok(())
    }
}

/// Splits `[offset, offset + len)` at page boundaries. Each part has the page number, the position
/// in the page, and the range in the buffer.
fn by_page(offset: u64, len: usize) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let mut at = 0;
    std::iter::from_fn(move || {
        (at < len).then(|| {
            let position = offset + at as u64;
            let in_page = (position % PAGE) as usize;
            let end = len.min(at + PAGE as usize - in_page);
            let part = (position / PAGE, in_page, at..end);
            at = end;
            part
        })
    })
}

impl StorageBackend for Overlay {
    fn len(&self) -> Result<u64, io::Error> {
        Ok(self.written().len)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), io::Error> {
        let written = self.written();
        if offset.checked_add(out.len() as u64).is_none_or(|end| end > written.len) {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.read_from_file(written.file_len, offset, out)?;
        for (number, in_page, range) in by_page(offset, out.len()) {
            if let Some(page) = written.pages.get(&number) {
                let len = range.len();
                out[range].copy_from_slice(&page[in_page..in_page + len]);
            }
        }
        Ok(())
    }

    /// Resizes the view, but not the file. Bytes that are cut off read as zeros if the view grows
    /// again.
    fn set_len(&self, len: u64) -> Result<(), io::Error> {
        let mut written = self.written();
        if len < written.len {
            written.file_len = written.file_len.min(len);
            written.pages.retain(|number, _| number * PAGE < len);
            if let Some(page) = written.pages.get_mut(&(len / PAGE)) {
                page[(len % PAGE) as usize..].fill(0);
            }
        }
        written.len = len;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), io::Error> {
        Ok(())
    }

    /// Writes to pages in memory, copying each from the file at its first change. Fails rather than
    /// change more than `PAGES_MAX` pages.
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), io::Error> {
        let mut written = self.written();
        // `data[range]` belongs at the position `in_page` of the page `number`.
        for (number, in_page, range) in by_page(offset, data.len()) {
            if !written.pages.contains_key(&number) {
                if written.pages.len() == PAGES_MAX {
                    return Err(io::Error::other("the repair would change too many pages"));
                }
                let mut page = Box::new([0; PAGE as usize]);
                // The file supplies only the first `file_len` bytes. Later bytes start as zeros.
                self.read_from_file(written.file_len, number * PAGE, &mut page[..])?;
                written.pages.insert(number, page);
            }
            let page = written.pages.get_mut(&number).expect("the lines above have inserted it");
            page[in_page..in_page + range.len()].copy_from_slice(&data[range]);
        }
        written.len = written.len.max(offset + data.len() as u64);
        Ok(())
    }
}
