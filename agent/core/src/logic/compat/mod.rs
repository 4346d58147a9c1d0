//! What exists only for earlier releases; `kinds.rs` says which kinds of commands each one knows.
//! Each item names the newest release that needs it. A rule that differs in one condition stays
//! where it is, and names its kind.

mod copies;
mod sentences;
mod state;
pub(super) mod tokens;
