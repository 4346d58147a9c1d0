//! What exists only for earlier releases: 69c97c8 knows the command kinds up to 5, and f15b0fb3 those up to 7. Each item names the newest
//! release that needs it. A rule that differs in one condition stays where it is, and names its kind (`kinds.rs`).

mod copies;
mod state;
pub(super) mod tokens;
