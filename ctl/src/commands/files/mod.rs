//! Files of tasks, volumes and backups: `disco cp`, `disco volume export` and `disco volume files`.

mod compat;
pub mod cp;
pub mod list;
mod remote;
