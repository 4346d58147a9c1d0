//! Projects: what a folder applies, with its versions, scripts, keys, secrets, builds and deploys.

pub mod applies;
pub mod everyday;
pub mod scripts;
pub mod second_project;
pub mod secrets;
pub mod team;
