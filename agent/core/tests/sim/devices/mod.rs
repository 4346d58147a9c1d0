//! A history of a server with a few devices, whose links, power and sensors fail.

pub mod outages;
pub mod project;
pub mod servers;
pub mod turns;
