//! Transfers files between a short-lived child process of the runner and the daemon, for the
//! command `disco cp`. The files travel as a tar archive, which is split into messages on a Unix
//! socket.

use disco_model::{
    services::runner::ExecInput,
    volumes::files::{FilesAction, FilesOutput, ListedFile},
};
use disco_os::{
    archive::{
        pack::{self, END, Visitor},
        tar::{Entry, Kind},
    },
    frame::blocking::{receive, send},
};
use std::{
    io::{self, BufWriter, Cursor, ErrorKind, Read, Write},
    os::unix::net::UnixStream,
};

/// Bytes of the archive in one message.
const PIECE: usize = 64 << 10;

/// Sends the files that `walk` visits to the daemon, for `disco cp`: as a listing if `action` asks
/// for one, and otherwise as a tar archive. Returns the result of `walk`, which is the number of
/// files that it left out.
///
/// # Errors
/// `walk` has failed, or the daemon is gone.
pub fn send_files(
    mut daemon: &UnixStream,
    action: FilesAction,
    walk: impl FnOnce(Visitor) -> io::Result<u64>,
) -> io::Result<u64> {
    send(&mut daemon, &FilesOutput::Ready)?;
    if action == FilesAction::List {
        return walk(&mut |entry, _| send(&mut daemon, &FilesOutput::Listed(listed(entry))));
    }
    let mut archive = BufWriter::with_capacity(PIECE, Outgoing(daemon));
    let left_out = walk(&mut |entry, content| pack::write(&mut archive, entry, content))?;
    archive.write_all(&END).and_then(|()| archive.flush()).map(|()| left_out)
}

/// Asks for the archive, and returns it. Reading fails if it breaks off.
pub(crate) fn receive_files(mut daemon: &UnixStream) -> io::Result<impl Read> {
    send(&mut daemon, &FilesOutput::Ready)?;
    Ok(Incoming { daemon, piece: Cursor::default(), is_over: false })
}

/// Tells the daemon how a `disco cp` transfer has ended. On success, `result` is the number of
/// files that were left out.
pub fn finish(mut daemon: &UnixStream, result: io::Result<u64>) {
    let message = match result {
        Ok(left_out) => FilesOutput::Done { left_out },
        Err(error) => FilesOutput::Failed {
            is_missing: error.kind() == ErrorKind::NotFound,
            reason: error.to_string(),
        },
    };
    // If this fails, nobody waits for the answer.
    let _ = send(&mut daemon, &message);
}

fn listed(entry: &Entry) -> ListedFile {
    let kind = match entry.kind {
        Kind::File | Kind::HardLink => "file",
        Kind::Folder => "folder",
        Kind::Symlink => "link",
        Kind::Fifo | Kind::Device => "other",
    };
    ListedFile {
        path: String::from_utf8_lossy(&entry.path).into_owned(),
        kind: kind.into(),
        bytes: entry.size,
        modified_ms: u64::try_from(entry.modified).unwrap_or(0).saturating_mul(1000),
        link: String::from_utf8_lossy(&entry.link).into_owned(),
    }
}

struct Outgoing<'a>(&'a UnixStream);

impl Write for Outgoing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE)];
        send(&mut self.0, &FilesOutput::Piece(piece.to_vec())).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Incoming<'a> {
    daemon: &'a UnixStream,
    piece: Cursor<Vec<u8>>,
    is_over: bool,
}

impl Read for Incoming<'_> {
    /// Reads the archive that the daemon sends in pieces. Fails if the connection closes before the
    /// end marker, so that a cut-off archive is not taken for a complete one.
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while !self.is_over && self.piece.position() == self.piece.get_ref().len() as u64 {
            match receive(&mut self.daemon)? {
                Some(ExecInput::Data(piece)) => self.piece = Cursor::new(piece),
                Some(ExecInput::End) => self.is_over = true,
                _ => {
                    return Err(io::Error::other(
                        "the transfer was interrupted before all data arrived",
                    ));
                }
            }
        }
        self.piece.read(buffer)
    }
}
