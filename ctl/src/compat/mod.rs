//! What `disco` needs only for clusters of earlier releases. Each module names the newest release
//! that needs it.

pub mod conditions;
pub mod status;
