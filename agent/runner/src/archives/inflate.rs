//! Decompresses an image layer. A layer is compressed with gzip or zstd, or is uncompressed.

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{
    BlockDecodingStrategy, FrameDecoder,
    errors::{FrameDecoderError, ReadFrameHeaderError},
};
use std::io::{self, BufRead, Cursor, ErrorKind, Read};

/// Unpacking zstd takes as much memory as the "window" that the compressor has chosen: up to 8 MiB at the usual levels, and 32 MiB at the
/// highest level that common image builders use.
const WINDOW_BYTES_MAX: u64 = 32 * 1024 * 1024;
const GZIP: &[u8] = &[0x1f, 0x8b];
const ZSTD: &[u8] = &[0x28, 0xb5, 0x2f, 0xfd];

/// Returns a reader that decompresses `from`.
///
/// # Errors
/// The first bytes cannot be read.
pub fn inflate<'a>(mut from: impl BufRead + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut begin = Vec::new();
    (&mut from).take(4).read_to_end(&mut begin)?;
    let (is_gzip, is_zstd) = (begin.starts_with(GZIP), begin.starts_with(ZSTD));
    let whole = Cursor::new(begin).chain(from);
    Ok(match () {
        () if is_gzip => Box::new(MultiGzDecoder::new(whole)),
        () if is_zstd => Box::new(Zstd::new(whole)),
        () => Box::new(whole),
    })
}

/// Unpacks all frames of a zstd stream (RFC 8878).
struct Zstd<R> {
    from: R,
    frame: FrameDecoder,
}

impl<R: BufRead> Zstd<R> {
    fn new(from: R) -> Zstd<R> {
        let mut frame = FrameDecoder::new();
        frame.set_max_window_size(WINDOW_BYTES_MAX);
        Zstd { from, frame }
    }

    /// Begins the next frame. Returns `false` if there are no more frames.
    fn begin(&mut self) -> io::Result<bool> {
        while !self.from.fill_buf()?.is_empty() {
            match self.frame.reset(&mut self.from) {
                Ok(()) => return Ok(true),
                // Skippable frames hold data that is meant for other programs, such as a table of contents.
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                    io::copy(&mut (&mut self.from).take(length.into()), &mut io::sink())?;
                }
                Err(error) => return Err(io::Error::new(ErrorKind::InvalidData, error.to_string())),
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.frame.can_collect() == 0 {
            if !self.frame.is_finished() {
                let decoded = self.frame.decode_blocks(&mut self.from, BlockDecodingStrategy::UptoBlocks(1));
                decoded.map_err(|error| io::Error::new(ErrorKind::InvalidData, error.to_string()))?;
            } else if !self.begin()? {
                return Ok(0);
            }
        }
        self.frame.read(into)
    }
}
