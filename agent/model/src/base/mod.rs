//! What the types of all subjects are made of: ids, limits, units, and the encoding.

pub mod address_range;
pub mod codec;
pub mod codes;
pub mod cow_arc;
pub mod device_retries;
pub mod digest;
pub mod duration;
pub mod error_chain;
pub(super) mod exit;
pub mod ids;
pub(super) mod ipv4_address;
pub mod limits;
pub mod listing;
pub(super) mod names;
pub mod per_node;
pub(super) mod secret;
pub mod secret_text;
pub mod shell;
pub mod signals;
pub mod spelling;
pub mod terminal_text;
pub mod units;
