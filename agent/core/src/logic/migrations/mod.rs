//! Rules that replay the logs of earlier releases; `levels.rs` gives the feature level of each one.
//! Each item names the newest release that needs it. A rule that differs in one condition stays
//! where it is, and names its feature level.

mod copies;
mod sentences;
mod state;
