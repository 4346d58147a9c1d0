//! Writes tar archives, including malformed and malicious ones.

use flate2::{Compression, write::GzEncoder};
use std::io::Write;

pub const FILE: u8 = b'0';
pub const HARD: u8 = b'1';
pub const LINK: u8 = b'2';
pub const DEVICE: u8 = b'3';
pub const FOLDER: u8 = b'5';
pub const FIFO: u8 = b'6';

/// One header of 512 bytes, and the content that follows.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    pub path: &'a str,
    pub kind: u8,
    /// The target of a link.
    pub to: &'a str,
    pub mode: u32,
    pub owner: u32,
    pub content: &'a [u8],
    /// A false size to write into the header. `None`: write the real size of the content.
    pub size: Option<u64>,
}

pub const PLAIN: Entry<'static> =
    Entry { path: "", kind: FILE, to: "", mode: 0o644, owner: 0, content: b"", size: None };

#[derive(Clone, Default)]
pub struct Archive(pub Vec<u8>);

impl Archive {
    pub fn add(mut self, entry: Entry) -> Archive {
        let mut header = [0; 512];
        let mut put = |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, &entry.path.as_bytes()[..entry.path.len().min(100)]);
        put(
            100,
            format!("{:07o}\0{:07o}\0{:07o}\0", entry.mode, entry.owner, entry.owner).as_bytes(),
        );
        put(
            124,
            format!(
                "{:011o}\0{:011o}\0",
                entry.size.unwrap_or(entry.content.len() as u64),
                1_600_000_000
            )
            .as_bytes(),
        );
        put(148, b"        ");
        put(156, &[entry.kind]);
        put(157, &entry.to.as_bytes()[..entry.to.len().min(100)]);
        put(257, b"ustar\x0000");
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
        self.0.extend(header);
        self.0.extend(entry.content);
        self.0.resize(self.0.len().next_multiple_of(512), 0);
        self
    }

    pub fn file(self, path: &str, content: &str) -> Archive {
        self.add(Entry { path, content: content.as_bytes(), ..PLAIN })
    }

    pub fn folder(self, path: &str, mode: u32, owner: u32) -> Archive {
        self.add(Entry { path, kind: FOLDER, mode, owner, ..PLAIN })
    }

    pub fn link(self, path: &str, to: &str) -> Archive {
        self.add(Entry { path, kind: LINK, to, ..PLAIN })
    }

    pub fn hard(self, path: &str, to: &str) -> Archive {
        self.add(Entry { path, kind: HARD, to, ..PLAIN })
    }

    /// Adds attributes that apply to the next entry (POSIX, "pax Extended Header").
    pub fn with(self, attributes: &[(&str, &str)]) -> Archive {
        let record = |(name, value): &(&str, &str)| {
            let rest = name.len() + value.len() + 3;
            let length = (1..9)
                .map(|digits| rest + digits)
                .find(|length| length.to_string().len() + rest == *length);
            format!("{} {name}={value}\n", length.expect("the length is short"))
        };
        let text: String = attributes.iter().map(record).collect();
        self.add(Entry { path: "attributes", kind: b'x', content: text.as_bytes(), ..PLAIN })
    }

    /// Appends the end-of-archive marker and returns the archive's bytes.
    pub fn end(mut self) -> Vec<u8> {
        self.0.extend([0; 1024]);
        self.0
    }
}

pub fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(bytes).expect("a write to memory succeeds");
    packed.finish().expect("a write to memory succeeds")
}
