//! Everything that Disco decides, as pure logic: `Input → Replica → Effect`.
//!
//! `disco_model` defines the data types, and `logic` makes the decisions. Time and randomness are
//! arguments, so the daemon and the deterministic simulator (`tests/sim`) run the same code. This
//! crate has no dependency that does I/O, and `clippy.toml` forbids the standard library's I/O
//! functions.

#![warn(unreachable_pub)]

extern crate alloc;

pub mod logic;
