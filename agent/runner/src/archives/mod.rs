//! Unpacks tar archives, in short-lived child processes of the runner: the layers of images, and
//! the data of imported volumes. Also carries the archives of `disco cp`.

pub mod fill;
pub mod inflate;
pub mod transfer;
mod tree;
pub mod unpack;
