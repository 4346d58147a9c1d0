//! Buffers for bytes in transit. An empty buffer holds no memory, so idle connections need none.
//!
//! Memory blocks are pooled, and those in use are counted: the more bytes wait for slow readers,
//! the smaller are the pieces that the process reads.

use std::{
    cell::RefCell,
    io, mem,
    ops::{Deref, DerefMut},
};

const BLOCK_BYTES_MIN: usize = 512;
/// The number of block sizes: the powers of two from 512 bytes to 128 KiB.
const SIZES: usize = 9;
const FREE_BYTES_PER_SIZE: usize = 256 * 1024;
/// The sizes of a read. Each is a little below a block size, so that a piece still fits into the
/// block together with its HTTP and TLS framing.
pub(crate) const PIECE_BYTES: [usize; 3] = [63 * 1024, 15 * 1024, 3 * 1024];
/// The largest size in `PIECE_BYTES` is used only while all buffers together hold at most this much
/// memory.
const FEW_BYTES: usize = 4 << 20;

struct Blocks {
    free: [Vec<Vec<u8>>; SIZES],
    held_bytes: usize,
    allowed_bytes: usize,
}

thread_local! {
    static BLOCKS: RefCell<Blocks> =
        const { RefCell::new(Blocks { free: [const { Vec::new() }; SIZES], held_bytes: 0, allowed_bytes: FEW_BYTES }) };
}

/// Sets the memory allowance of all buffers. Above the allowance, only the smallest pieces are
/// read. The cost of a request already includes one such piece.
pub(crate) fn set_allowance(bytes: usize) {
    BLOCKS.with_borrow_mut(|blocks| blocks.allowed_bytes = bytes);
}

/// Returns how far the buffers exceed their allowance.
pub(crate) fn excess_bytes() -> usize {
    BLOCKS.with_borrow(|blocks| blocks.held_bytes.saturating_sub(blocks.allowed_bytes))
}

/// Returns whether the buffers use less than half of their allowance. Only then may a request body
/// be buffered to find its length, instead of being forwarded at once.
pub(crate) fn has_spare_memory() -> bool {
    BLOCKS.with_borrow(|blocks| blocks.held_bytes < blocks.allowed_bytes / 2)
}

/// Returns how many bytes to read at once, given the buffers' current memory use.
pub(crate) fn piece_bytes() -> usize {
    BLOCKS.with_borrow(|blocks| {
        // Each threshold that is exceeded selects the next smaller size.
        let exceeded_thresholds = usize::from(blocks.held_bytes > FEW_BYTES)
            + usize::from(blocks.held_bytes > blocks.allowed_bytes);
        PIECE_BYTES[exceeded_thresholds]
    })
}

/// Frees the pooled blocks.
pub(super) fn shrink() {
    BLOCKS.with_borrow_mut(|blocks| blocks.free = Default::default());
}

impl Blocks {
    /// Returns the pool for blocks of this size, or `None` if the size is too large to be pooled.
    fn free(&mut self, size: usize) -> Option<&mut Vec<Vec<u8>>> {
        self.free.get_mut((size / BLOCK_BYTES_MIN).ilog2() as usize)
    }
}

/// A byte queue whose memory comes from this thread's pool of blocks.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    block: Vec<u8>,
    start: usize,
}

impl Buffer {
    pub(crate) fn from_slice(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::default();
        buffer.push(bytes);
        buffer
    }

    #[inline]
    pub(crate) fn reserve(&mut self, more: usize) {
        if self.block.capacity() - self.block.len() < more {
            self.grow(more);
        }
    }

    fn grow(&mut self, more: usize) {
        let size = (self.len() + more).next_power_of_two().max(BLOCK_BYTES_MIN);
        let mut block = BLOCKS.with_borrow_mut(|blocks| {
            blocks.held_bytes += size;
            blocks.free(size).and_then(Vec::pop).unwrap_or_else(|| Vec::with_capacity(size))
        });
        block.extend_from_slice(self);
        *self = Buffer { block, start: 0 };
    }

    #[inline]
    pub(crate) fn push(&mut self, bytes: &[u8]) -> &mut Buffer {
        self.reserve(bytes.len());
        self.block.extend_from_slice(bytes);
        self
    }

    pub(crate) fn append(&mut self, other: Buffer) {
        if self.is_empty() {
            *self = other;
        } else {
            self.push(&other);
        }
    }

    /// Discards the first `count` bytes, and releases the block if the buffer is then empty.
    pub(crate) fn skip(&mut self, count: usize) {
        self.start += count;
        if self.is_empty() {
            *self = Buffer::default();
        }
    }

    /// Removes and returns up to `count` bytes from the front.
    pub(crate) fn split(&mut self, count: u64) -> Buffer {
        if count >= self.len() as u64 {
            return mem::take(self);
        }
        let first = Buffer::from_slice(&self[..count as usize]);
        self.skip(first.len());
        first
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        self.block.truncate(self.start + length);
    }
}

impl Drop for Buffer {
    /// Returns the buffer's block to this thread's pool, unless the pool for its size is full.
    fn drop(&mut self) {
        let size = self.block.capacity();
        if size == 0 {
            return;
        }

        let _ = BLOCKS.try_with(|blocks| {
            let mut blocks = blocks.borrow_mut();
            blocks.held_bytes -= size;
            if let Some(free) =
                blocks.free(size).filter(|free| free.len() * size < FREE_BYTES_PER_SIZE)
            {
                self.block.clear();
                free.push(mem::take(&mut self.block));
            }
        });
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.block[self.start..]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.block[self.start..]
    }
}

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl bytes::Buf for Buffer {
    fn remaining(&self) -> usize {
        self.len()
    }

    fn chunk(&self) -> &[u8] {
        self
    }

    fn advance(&mut self, count: usize) {
        self.skip(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_shrink_while_many_bytes_wait() {
        set_allowance(2 * FEW_BYTES);
        let mut waiting = Vec::new();
        for expected in PIECE_BYTES {
            waiting.push(Buffer::from_slice(&vec![0; FEW_BYTES]));
            assert_eq!(piece_bytes(), expected);
        }
        assert_eq!(excess_bytes(), FEW_BYTES);
        waiting.iter_mut().for_each(|buffer| buffer.skip(FEW_BYTES));
        assert_eq!(
            (piece_bytes(), excess_bytes()),
            (PIECE_BYTES[0], 0),
            "an empty buffer must hold nothing"
        );
    }
}
