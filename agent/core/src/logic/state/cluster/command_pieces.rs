//! Splits a large command over several Raft log entries (`Command::Piece`), and reassembles it.
//!
//! A follower that receives one huge entry over a slow connection would hear nothing else from its
//! leader in the meantime, and would start an election.

use crate::logic::state::State;
use disco_model::{base::codec, command::Command};

/// Cuts a command into pieces of this size.
pub(crate) fn into_pieces(command: &Command, size: usize) -> Vec<Command> {
    let whole = codec::encode(command);
    let piece = |(at, bytes): (usize, &[u8])| Command::Piece {
        at: at as u64,
        bytes: bytes.into(),
        is_last: at + bytes.len() == whole.len(),
    };
    (0..).step_by(size).zip(whole.chunks(size)).map(piece).collect()
}

/// Frozen: replaying the log can call these methods.
impl State {
    /// Reassembles a large command that was split over several log entries. Returns the command to
    /// apply for this entry: the reassembled one after its last piece, or `command` itself if it is
    /// no piece. Returns `None` if further pieces follow.
    ///
    /// If the pieces do not form a command, returns the last piece unchanged, which is then
    /// refused.
    pub(in crate::logic::state) fn join_pieces(&mut self, command: Command) -> Option<Command> {
        let Command::Piece { at: offset, bytes, is_last: false } = command else {
            // This is the last piece, or an ordinary command. Either one ends the collecting.
            let whole = self.completed_by(&command);
            self.pieces = None;
            return Some(whole.unwrap_or(command));
        };

        // A piece at offset 0 starts a new command. A piece that does not continue the collected
        // bytes discards them.
        let mut joined = match self.pieces.take() {
            Some(earlier) if offset != 0 => earlier,
            _ => Vec::new().into(),
        };
        if joined.len() as u64 == offset {
            joined.extend(bytes);
            self.pieces = Some(joined);
        }
        None
    }

    /// The command of which this is the last piece.
    pub(crate) fn completed_by(&self, last: &Command) -> Option<Command> {
        let Command::Piece { at, bytes, is_last: true } = last else { return None };
        let before = self.pieces.as_ref().map_or(&[][..], |pieces| pieces);
        codec::decode(&[before.get(..*at as usize)?, bytes].concat()).ok()
    }
}
