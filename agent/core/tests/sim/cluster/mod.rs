//! The cluster itself: its nodes and managers, who may join and administer it, upgrades and
//! recovery.

pub mod certificate_status;
pub mod clients;
pub mod crowd;
pub mod cut_pairs;
pub mod fleet;
pub mod forks;
pub mod guests;
pub mod large_cluster;
pub mod losses;
pub mod notices;
pub mod old_disks;
pub mod operator;
pub mod promotion;
pub mod quorum_loss;
pub mod reach;
pub mod stale_data;
pub mod time;
pub mod upgrades;
