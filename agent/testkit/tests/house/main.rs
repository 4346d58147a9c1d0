//! Checks the repository's own rules: for source code, for the borders between crates, and for
//! dependencies.

mod dependencies;
mod tidy;
