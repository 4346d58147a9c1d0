//! Reads files with a size limit, because a file that is normally small may have been replaced with a very large one.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

/// Reads a whole file. If the file is larger than the limit, returns an error instead of truncating the content.
///
/// # Errors
/// As open(2) and read(2), or the file has more than `bytes_max` bytes.
pub fn read_whole(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = File::open(path)?.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if length as u64 > bytes_max {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it has more than {bytes_max} bytes")));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_file_is_read_whole_or_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        fs::write(&path, "12345").unwrap();
        assert_eq!(read_whole(&path, 5).unwrap(), b"12345");
        assert_eq!(read_whole(&path, 4).unwrap_err().to_string(), "it has more than 4 bytes");
    }
}
