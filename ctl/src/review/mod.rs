//! Decides what must be said, asked or refused before a plan is applied.
//!
//! [`review`] turns a [`Plan`] into concerns, without any I/O. [`Consent`] shows them and asks for
//! confirmation.

mod concern;
mod consent;
pub mod guards;
mod plan;
mod question;
pub mod secrets;
#[cfg(test)]
mod tests;

pub use concern::{Caller, Command, Concern, Guard, Level, Message};
pub use consent::Consent;
pub use guards::review;
pub use plan::{Intent, Limit, Line, Plan};
pub use question::question;
