//! The global allocator of a release: dlmalloc for small blocks, and musl's own for large ones.
//!
//! musl maps and unmaps pages whenever its heap grows and shrinks, which takes a third of the CPU
//! time of a script's start or of a stream. dlmalloc packs blocks more tightly, and keeps free
//! pages. They are returned when the heap has shrunk much, and by [`release_free_pages`].
//!
//! The heap's lock is not reset by fork(2). So, as for any other lock, the child of a process with
//! several threads must not allocate.

use dlmalloc::Dlmalloc;
use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    ptr::null_mut,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// From this size on, musl gives each block a mapping of its own, which grows without a copy and
/// is unmapped when it is freed.
const LARGE_BYTES: usize = 128 * 1024;
/// The heap grows by mappings of this size, called segments.
const SEGMENT_BYTES: usize = 2 * LARGE_BYTES;
/// Free pages are returned as soon as the bytes in use have dropped by this much, and by a third.
/// So no process keeps much more than it uses, whether or not it ever returns memory itself.
const SHRUNK_BYTES_MIN: usize = 1 << 20;

#[cfg_attr(target_env = "musl", global_allocator)]
static ALLOCATOR: Allocator = Allocator::new();

/// Returns the heap's free pages to the kernel.
pub(super) fn release_free_pages() {
    ALLOCATOR.heap().release_free_pages();
}

/// Returns the page size from libc. rustix would ask the kernel, which a confined process may not
/// do.
pub(super) fn page_size() -> usize {
    // SAFETY: sysconf takes a number and returns one.
    usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).expect("each system has pages")
}

struct Allocator {
    heap: Mutex<Heap>,
}

impl Allocator {
    const fn new() -> Allocator {
        let segments = Segments { may_grow: true, count: Cell::new(0) };
        let mut blocks = Dlmalloc::new_with_allocator(segments);
        assert!(blocks.set_granularity(SEGMENT_BYTES));
        Allocator { heap: Mutex::new(Heap { blocks, used_bytes: 0, peak_bytes: 0 }) }
    }

    fn heap(&self) -> MutexGuard<'_, Heap> {
        self.heap.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The small blocks.
struct Heap {
    blocks: Dlmalloc<Segments>,
    used_bytes: usize,
    /// The most bytes in use since free pages were last returned.
    peak_bytes: usize,
}

impl Heap {
    /// Counts a new `block` of `bytes` that replaces one of `old_bytes`, and returns it. Counts
    /// nothing if it is null.
    fn counted(&mut self, block: *mut u8, bytes: usize, old_bytes: usize) -> *mut u8 {
        if !block.is_null() {
            self.used_bytes = self.used_bytes - old_bytes + bytes;
            self.peak_bytes = self.peak_bytes.max(self.used_bytes);
        }
        block
    }

    /// Counts a freed block, and returns the free pages if the heap has shrunk much.
    fn count_freed(&mut self, bytes: usize) {
        self.used_bytes -= bytes;
        if self.peak_bytes - self.used_bytes >= SHRUNK_BYTES_MIN.max(self.peak_bytes / 3) {
            self.release_free_pages();
        }
    }

    /// Unmaps the segments that are entirely free, and empties the free pages of the others.
    ///
    /// dlmalloc does not list its free blocks. So this allocates all of them, the largest first,
    /// discards their pages, and frees them again.
    #[cold]
    fn release_free_pages(&mut self) {
        self.peak_bytes = self.used_bytes;
        let (heap, page) = (&mut self.blocks, page_size());
        // SAFETY: this touches only memory that is free.
        unsafe { heap.trim(0) };

        heap.allocator_mut().may_grow = false;
        // The blocks that were taken form a list: each begins with a pointer to the previous one.
        let mut taken = null_mut::<u8>();
        let mut bytes = SEGMENT_BYTES;
        while bytes >= page {
            // SAFETY: the call takes a number.
            let block = unsafe { heap.c_malloc(bytes) };
            if block.is_null() {
                bytes -= bytes / 16;
                continue;
            }
            let start = (block.addr() + size_of::<*mut u8>()).next_multiple_of(page);
            let end = (block.addr() + bytes) / page * page;
            // SAFETY: the block is ours, and is aligned for a pointer. The discarded pages lie
            // inside it, behind that pointer.
            unsafe {
                block.cast::<*mut u8>().write(taken);
                if start < end {
                    libc::madvise(block.with_addr(start).cast(), end - start, libc::MADV_DONTNEED);
                }
            }
            taken = block;
        }
        while !taken.is_null() {
            // SAFETY: each block of the list is from `c_malloc`, and is freed once, after it is read.
            unsafe {
                let previous = taken.cast::<*mut u8>().read();
                heap.c_free(taken);
                taken = previous;
            }
        }
        heap.allocator_mut().may_grow = true;
    }
}

// SAFETY: a block's size, which the caller always passes, says which of the two allocators has it.
// The methods are never inlined, to keep the machine code at their many call sites small.
unsafe impl GlobalAlloc for Allocator {
    // SAFETY: the caller's promise.
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() >= LARGE_BYTES {
            return unsafe { System.alloc(layout) };
        }
        let mut heap = self.heap();
        // SAFETY: the call takes numbers.
        let block = unsafe { heap.blocks.malloc(layout.size(), layout.align()) };
        heap.counted(block, layout.size(), 0)
    }

    // SAFETY: the caller's promise.
    #[inline(never)]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.size() >= LARGE_BYTES {
            return unsafe { System.alloc_zeroed(layout) };
        }
        let mut heap = self.heap();
        // SAFETY: the call takes numbers.
        let block = unsafe { heap.blocks.calloc(layout.size(), layout.align()) };
        heap.counted(block, layout.size(), 0)
    }

    // SAFETY: the caller's promise.
    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() >= LARGE_BYTES {
            return unsafe { System.dealloc(block, layout) };
        }
        let mut heap = self.heap();
        // SAFETY: with this size, the caller's block is from the heap.
        unsafe { heap.blocks.c_free(block) };
        heap.count_freed(layout.size());
    }

    // SAFETY: the caller's promise.
    #[inline(never)]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        match (layout.size() >= LARGE_BYTES, bytes >= LARGE_BYTES) {
            (true, true) => unsafe { System.realloc(block, layout, bytes) },
            (false, false) => {
                let mut heap = self.heap();
                // SAFETY: with this size, the caller's block is from the heap.
                let resized =
                    unsafe { heap.blocks.realloc(block, layout.size(), layout.align(), bytes) };
                heap.counted(resized, bytes, layout.size())
            }
            // SAFETY: the caller promises that `bytes` is a valid size for this alignment. The block
            // is copied within both sizes, and is then freed.
            _ => unsafe {
                let moved = self.alloc(Layout::from_size_align_unchecked(bytes, layout.align()));
                if !moved.is_null() {
                    moved.copy_from_nonoverlapping(block, layout.size().min(bytes));
                    self.dealloc(block, layout);
                }
                moved
            },
        }
    }
}

/// Maps and unmaps the heap's segments for dlmalloc.
struct Segments {
    may_grow: bool,
    /// How many segments were mapped so far.
    count: Cell<u32>,
}

// SAFETY: each segment is a new mapping of the requested size, which is filled with zeros.
unsafe impl dlmalloc::Allocator for Segments {
    fn alloc(&self, bytes: usize) -> (*mut u8, usize, u32) {
        const REFUSED: (*mut u8, usize, u32) = (null_mut(), 0, 0);
        if !self.may_grow {
            return REFUSED;
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
        // SAFETY: the kernel chooses an unused address.
        let segment = unsafe { libc::mmap(null_mut(), bytes, access, flags, -1, 0) };
        if segment == libc::MAP_FAILED {
            return REFUSED;
        }
        // dlmalloc joins adjacent segments that have the same tag, and can then unmap them only
        // together. They must go one by one, because a script's limit counts its address space.
        // The tag's lowest bit would forbid unmapping.
        self.count.set(self.count.get().wrapping_add(1));
        (segment.cast(), bytes, self.count.get() << 1)
    }

    fn remap(&self, _: *mut u8, _: usize, _: usize, _: bool) -> *mut u8 {
        null_mut()
    }

    fn free_part(&self, _: *mut u8, _: usize, _: usize) -> bool {
        false
    }

    fn free(&self, segment: *mut u8, bytes: usize) -> bool {
        // SAFETY: dlmalloc passes a segment from `alloc` in which no block is in use.
        unsafe { libc::munmap(segment.cast(), bytes) == 0 }
    }

    fn can_release_part(&self, _: u32) -> bool {
        true
    }

    fn allocates_zeros(&self) -> bool {
        true
    }

    fn page_size(&self) -> usize {
        page_size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeSet, slice, thread};

    /// A block of `allocator` that is filled with `mark`.
    struct Block<'a> {
        allocator: &'a Allocator,
        start: *mut u8,
        layout: Layout,
        mark: u8,
    }

    impl Block<'_> {
        fn new(allocator: &Allocator, bytes: usize, align: usize, mark: u8) -> Block<'_> {
            let layout = Layout::from_size_align(bytes, align).unwrap();
            // SAFETY: the size is not zero.
            let start = unsafe { allocator.alloc_zeroed(layout) };
            let mut block = Block { allocator, start, layout, mark };
            assert!(block.bytes() == vec![0; bytes]);
            block.bytes().fill(mark);
            block
        }

        fn bytes(&mut self) -> &mut [u8] {
            assert!(!self.start.is_null() && self.start.addr().is_multiple_of(self.layout.align()));
            // SAFETY: the block has this size, and belongs to `self`.
            unsafe { slice::from_raw_parts_mut(self.start, self.layout.size()) }
        }

        fn resize(&mut self, bytes: usize) {
            let (kept, mark) = (self.layout.size().min(bytes), self.mark);
            // SAFETY: the block is from this allocator, with this layout.
            self.start = unsafe { self.allocator.realloc(self.start, self.layout, bytes) };
            self.layout = Layout::from_size_align(bytes, self.layout.align()).unwrap();
            self.bytes()[kept..].fill(mark);
        }
    }

    impl Drop for Block<'_> {
        fn drop(&mut self) {
            let expected = vec![self.mark; self.layout.size()];
            assert!(self.bytes() == expected);
            // SAFETY: the block is from this allocator, with this layout.
            unsafe { self.allocator.dealloc(self.start, self.layout) };
        }
    }

    #[test]
    fn blocks_keep_their_content_while_threads_resize_them_and_release_free_pages() {
        let allocator = &Allocator::new();
        let work = |mark: u8| {
            let sizes = [1, 24, 700, 4096, 9_000, 70_000, LARGE_BYTES - 1, LARGE_BYTES, 300_000];
            let size = |number: usize| sizes[number * usize::from(mark) % 97 % sizes.len()];
            let mut blocks = Vec::new();
            for round in 0..500 {
                blocks.push(Block::new(allocator, size(round), 1 << (round % 13), mark));
                let other = round * 7 % blocks.len();
                blocks[other].resize(size(round + 5));
                if blocks.len() > 30 {
                    blocks.swap_remove(other);
                }
                if round % 16 == 0 {
                    allocator.heap().release_free_pages();
                }
            }
        };
        thread::scope(|scope| (1..=4).for_each(|mark| _ = scope.spawn(move || work(mark))));
    }

    #[test]
    fn free_pages_between_blocks_in_use_go_back_to_the_kernel() {
        let (allocator, page) = (&Allocator::new(), page_size());
        let count = 4096 * page / 512;
        let mut blocks = Vec::from_iter((0..count).map(|_| Block::new(allocator, 500, 8, 1)));
        let pages = BTreeSet::from_iter(blocks.iter().map(|it| it.start.addr() / page * page));
        let is_resident = |address: &&usize| {
            let mut state = 0;
            // SAFETY: the call writes one byte for the one page.
            let result = unsafe { libc::mincore(**address as *mut _, page, &raw mut state) };
            result == 0 && state & 1 == 1
        };

        // Keep one block for each 128 KiB, so that no segment is entirely free.
        let mut number = 0_usize;
        blocks.retain(|_| {
            number += 1;
            number.is_multiple_of(LARGE_BYTES / 512)
        });
        allocator.heap().release_free_pages();
        let resident = pages.iter().filter(is_resident).count();
        assert!((blocks.len()..=blocks.len() * 5).contains(&resident), "{resident} pages");
    }

    #[test]
    fn segments_are_unmapped_by_themselves_after_a_burst_but_not_in_a_stream() {
        let allocator = &Allocator::new();
        let mapped = || allocator.heap().blocks.allocator().count.get();
        let blocks = |count, bytes| (0..count).map(move |_| Block::new(allocator, bytes, 8, 1));

        // The pieces of a stream use the same few segments again and again.
        drop(Vec::from_iter(blocks(12, 70_000)));
        let for_stream = mapped();
        (0..100).for_each(|_| drop(Vec::from_iter(blocks(12, 70_000))));
        assert_eq!(mapped(), for_stream);

        // An earlier and a later block stay in use. All but the last megabyte must be mapped again.
        let mut burst = Vec::from_iter(blocks(16_384, 1000));
        let for_burst = mapped();
        burst.drain(1..16_383);
        burst.extend(blocks(16_382, 1000));
        assert!(mapped() - for_burst >= for_burst - 8, "{} after {for_burst}", mapped());
    }
}
