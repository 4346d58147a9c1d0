//! What the tests of all crates share: real daemons, project folders with real clusters, stand-ins for outside services, and waiting.

pub mod bucket;
pub mod chance;
pub mod cloud;
pub mod daemon;
pub mod image;
pub mod impostor;
pub mod input;
pub mod intruder;
pub mod pebble;
pub mod programs;
pub mod project;
pub mod property;
pub mod relay;
pub mod tasks;
pub mod wait;
