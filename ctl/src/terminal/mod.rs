//! Input and output on the terminal. This module knows nothing about clusters.

pub mod compact;
pub mod interrupt;
pub mod live;
pub mod local_time;
pub mod message;
pub mod meter;
pub mod names;
pub mod out;
pub mod progress;
pub mod prompt;
pub mod raw;
pub mod redact;
pub mod table;
pub mod text;
