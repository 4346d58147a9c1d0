//! The runner's part in the node's network: the switch, and the process `discod links`.

pub(super) mod changes;
mod file_watch;
pub mod links;
pub(super) mod switch;
