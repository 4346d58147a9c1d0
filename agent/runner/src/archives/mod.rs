//! Unpacks tar archives, in short-lived child processes of the runner: the layers of images, and
//! the data of imported volumes.

pub mod fill;
pub mod inflate;
pub mod tar;
mod tree;
pub mod unpack;
