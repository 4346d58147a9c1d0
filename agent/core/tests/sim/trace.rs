//! Records the events of a history in two forms: a hash for comparing two runs, and human-readable
//! lines.
//!
//! The hash covers every event, so two runs of one seed that differ anywhere end with different
//! hashes. Formatting the lines takes far more time than hashing, so lines are off by default. When
//! a seed fails, the simulator runs it again with lines.
//!
//! A *history* is one run of the simulator with one seed.

use disco_model::io::Input;
use std::collections::VecDeque;

const LINES_KEPT: usize = 60;

pub enum Lines {
    Off,
    /// Keeps only the last few lines, for the report of a failure.
    Kept(VecDeque<String>),
    Printed,
}

pub struct Trace {
    pub hash: u64,
    pub events: u64,
    pub lines: Lines,
}

impl Trace {
    pub fn new(lines: Lines) -> Trace {
        Trace { hash: 0xcbf2_9ce4_8422_2325, events: 0, lines }
    }

    pub fn kept() -> Lines {
        Lines::Kept(VecDeque::with_capacity(LINES_KEPT))
    }

    pub fn mix(&mut self, value: u64) {
        self.hash = (self.hash.rotate_left(5) ^ value).wrapping_mul(0x0100_0000_01b3_0d6b);
    }

    /// Hashes only the length, the beginning and the end of `bytes`. That is enough, because a
    /// difference in the middle soon changes later events.
    pub fn mix_bytes(&mut self, bytes: &[u8]) {
        self.mix(bytes.len() as u64);
        let tail = &bytes[bytes.len().saturating_sub(16)..];
        for chunk in bytes.chunks(8).take(2).chain(tail.chunks(8)) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            self.mix(u64::from_le_bytes(word));
        }
    }

    pub fn line(&mut self, now: u64, text: impl FnOnce() -> String) {
        match &mut self.lines {
            Lines::Off => {}
            Lines::Kept(kept) => {
                if kept.len() == LINES_KEPT {
                    kept.pop_front();
                }
                kept.push_back(format!("{now:>7} {}", text()));
            }
            Lines::Printed => println!("{now:>7} {}", text()),
        }
    }
}

/// An input as one short line.
pub fn brief(input: &Input) -> String {
    match input {
        Input::Raft { from, to, messages, .. } => {
            format!("raft from {from} to member {}: {} messages", to.0, messages.len())
        }
        Input::Snapshot { from, to, data, .. } => {
            format!("snapshot from {from} to member {}: {} bytes", to.0, data.len())
        }
        other => {
            let mut text = format!("{other:?}");
            if let Some((cut, _)) = text.char_indices().nth(220) {
                text.truncate(cut);
            }
            text
        }
    }
}
