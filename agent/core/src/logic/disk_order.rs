//! The order in which things yield when a disk is short of space:
//!
//! 1. unused images and unpacked layers,
//! 2. build caches,
//! 3. old log lines,
//! 4. old versions, with their images and uploads,
//! 5. backups.
//!
//! The node deletes the first three by itself, whenever its disk is short ([`node_step`]). Only then
//! does it ask the leader for the others, which go only if that ends most of the shortage
//! (`first_to_yield`).

use disco_model::cluster::disk_space::ShortageCause;

/// What a node knows about one kind of data that it may delete by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stock {
    /// There may be something to delete.
    #[default]
    Deletable,
    /// A part was just deleted, or is being deleted, so the disk must be measured again.
    Shrinking,
    /// What is left cannot be deleted now, but later.
    Blocked,
    Empty,
}

/// The data that a node may delete by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leftovers {
    pub images: Stock,
    pub build_cache: Stock,
    pub logs: Stock,
}

/// What a node does next about a shortage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeStep {
    DeleteImages,
    DeleteBuildCache,
    TrimLogs,
    MeasureAgain,
    /// Nothing more can go now, but a cache is left.
    Wait,
    AskLeader,
}

/// Returns what a node does next while space is missing for `cause`.
pub fn node_step(cause: ShortageCause, left: Leftovers) -> NodeStep {
    let images = (left.images, NodeStep::DeleteImages);
    let build_cache = (left.build_cache, NodeStep::DeleteBuildCache);
    let logs = (left.logs, NodeStep::TrimLogs);
    let in_order: &[(Stock, NodeStep)] = match cause {
        ShortageCause::FullDisk | ShortageCause::Image | ShortageCause::Backup { .. } => {
            &[images, build_cache, logs]
        }
        // A stolen device must not be able to erase the server's logs.
        ShortageCause::DeviceBackup(_) => &[images, build_cache],
        // The node has none of these on that disk.
        ShortageCause::BackupInFolder(_) => &[],
    };

    let mut is_blocked = false;
    for &(stock, step) in in_order {
        match stock {
            Stock::Deletable => return step,
            Stock::Shrinking => return NodeStep::MeasureAgain,
            // A build holds its cache until its image has arrived, so an image cannot wait for it.
            Stock::Blocked
                if step == NodeStep::DeleteBuildCache && cause == ShortageCause::Image => {}
            Stock::Blocked => is_blocked = true,
            Stock::Empty => {}
        }
    }
    if is_blocked { NodeStep::Wait } else { NodeStep::AskLeader }
}

/// Whether freeing `bytes` ends most of a shortage of `missing_bytes`.
fn ends_most(bytes: u64, missing_bytes: u64) -> bool {
    bytes > missing_bytes / 2
}

/// Chooses the next deletion that cannot be undone. `in_order` has an entry for each kind of data
/// that is left: how to delete its next part, and how many bytes all of it frees.
///
/// The first kind goes if it and the later ones together end most of the shortage. Otherwise
/// nothing goes. So backups that free little do not follow versions that have freed much.
pub(crate) fn first_to_yield<T>(missing_bytes: u64, in_order: Vec<(T, u64)>) -> Option<T> {
    let bytes = in_order.iter().fold(0, |sum: u64, (_, bytes)| sum.saturating_add(*bytes));
    let (first, _) = in_order.into_iter().next()?;
    ends_most(bytes, missing_bytes).then_some(first)
}
