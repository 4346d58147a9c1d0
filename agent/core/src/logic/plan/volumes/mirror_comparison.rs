//! Looks for damage in a mirrored volume while it is in use. The volume is a disk image file on the
//! *writer* node, which DRBD replicates to a file on the *mirror* node. The leader asks both nodes
//! for the block checksums of one range after the other, and compares them.

// DRBD's own verification is not used. It would mark the blocks that differ, and the next
// connection would overwrite them on the mirror, although the writer may be the damaged one.

use disco_model::{
    base::ids::NodeId,
    volumes::mirror::{MIRROR_BLOCK_BYTES, MIRROR_RANGE_BYTES, MirrorComparison, MirrorRecord},
};

/// How many reads in a row must show a block as different. These reads take longer than DRBD waits
/// for a write to the mirror.
const READS: u32 = 20;
/// The number of reads once damage is certain. Further differing blocks only add to its size.
const READS_OF_DAMAGED: u32 = 2;
/// How often progress is written to the log. The comparison continues from the last logged result
/// after a change of the leader or of the mirror's record.
const LOGGED_EVERY_BYTES: u64 = 1 << 30;
const RETRY_AFTER_MS: u64 = 60_000;

/// The progress of comparing one volume with its mirror. Each array has the writer first, then the
/// mirror.
///
/// A write in progress can make a block look different, so each range is read repeatedly. A block
/// counts as damaged only if every read gives the same two unequal checksums. (A block that is
/// rewritten gets the same data on both nodes.)
///
/// While the mirror is behind, differences are normal. The comparison then looks only for what a
/// resync would destroy: data on the mirror where the writer has zeros.
#[derive(Clone, Debug)]
pub(in crate::logic::plan) struct FileComparison {
    /// The revision of the mirror's record on which the comparison is based.
    pub generation: u64,
    pub result: MirrorComparison,
    pub is_mirror_behind: bool,
    nodes: [NodeId; 2],
    pairing: u64,
    bytes: u64,
    /// `None`: the log takes no result until the upgrade is finished.
    logged: Option<MirrorComparison>,
    checksums: [Option<Vec<u32>>; 2],
    /// How often both nodes have read the present range.
    reads: u32,
    /// The blocks of the range that have differed each time, with their checksums.
    suspects: Vec<(usize, [u32; 2])>,
    /// The node that cannot read its file, and why.
    pub failure: Option<(NodeId, String)>,
    retry_at: Option<u64>,
}

impl FileComparison {
    /// Starts or resumes the comparison of the file on `writer` with its mirror's file. `record` is
    /// the mirror's replicated record. Returns `None` if there is no mirror, or nothing to compare.
    ///
    /// For example, if the record says that the first 3 GB are done, the comparison continues
    /// there.
    pub(crate) fn of(record: &MirrorRecord, writer: NodeId) -> Option<FileComparison> {
        let saved_progress = record.comparison;
        let progress = saved_progress.unwrap_or_default();
        if progress.offset >= record.bytes {
            return None;
        }

        // A mirror that is in sync is compared only on request. A mirror that is behind is always
        // compared, because a resync is about to overwrite it. If the writer's file is damaged,
        // that would destroy the only good copy.
        let is_requested = saved_progress.is_some();
        let is_in_sync = record.synced_attachment.is_some();
        if is_in_sync && !is_requested {
            return None;
        }
        Some(FileComparison {
            // These two ids tell later whether the record or the pair of nodes has changed.
            generation: record.generation,
            pairing: record.pairing,
            // `result` advances in memory, while `logged` is what the Raft log has so far.
            result: progress,
            is_mirror_behind: !is_in_sync,
            nodes: [writer, record.mirror?],
            bytes: record.bytes,
            logged: saved_progress,
            checksums: [None, None],
            reads: 0,
            suspects: Vec::new(),
            failure: None,
            retry_at: None,
        })
    }

    /// Returns whether the comparison should run without pauses. A mirror that is behind may not
    /// catch up until the comparison has ended, and protects nothing meanwhile.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_mirror_behind
    }

    /// Returns this comparison with the progress of `earlier`, if that is still valid: the mirror's
    /// record has not changed, or the same pair of nodes was and still is out of sync.
    pub(crate) fn with_progress_of(self, earlier: FileComparison) -> FileComparison {
        let is_same_pair = (self.nodes, self.pairing) == (earlier.nodes, earlier.pairing);
        if self.generation == earlier.generation
            || is_same_pair && self.is_mirror_behind && earlier.is_mirror_behind
        {
            FileComparison { generation: self.generation, logged: self.logged, ..earlier }
        } else {
            self
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.result.offset >= self.bytes
    }

    pub(crate) fn percent(&self) -> u8 {
        (self.result.offset * 100 / self.bytes) as u8
    }

    pub(crate) fn is_paused(&self, now: u64) -> bool {
        self.retry_at.is_some_and(|at| now < at)
    }

    /// Returns whether the result so far must be written to the Raft log before the comparison goes
    /// on: at the first difference, after every `LOGGED_EVERY_BYTES`, and at the end.
    pub(crate) fn has_result_to_log(&self) -> bool {
        let Some(logged) = self.logged else { return false };
        if self.is_mirror_behind && self.result.differing == 0 {
            // While the mirror is behind, the comparison finds only the writer's damage. Log no
            // progress, so that these ranges are compared again once the mirror is in sync.
            return false;
        }
        let next_checkpoint = self.bytes.min(logged.offset + LOGGED_EVERY_BYTES);
        let is_first_difference = self.result.differing > 0 && logged.differing == 0;
        self.result.offset >= next_checkpoint || is_first_difference
    }

    /// The offset of the range that this node is to read.
    pub(crate) fn next_offset_for(&self, node: NodeId) -> Option<u64> {
        let is_missing = self.checksums[self.side_of(node)?].is_none();
        (is_missing && !self.has_result_to_log()).then_some(self.result.offset)
    }

    fn side_of(&self, node: NodeId) -> Option<usize> {
        self.nodes.iter().position(|member| *member == node)
    }

    /// Takes a node's block checksums for the current range, or its error. Once both nodes have
    /// answered, compares them, and then either reads the range again or moves on.
    pub(crate) fn handle_checksums(
        &mut self,
        node: NodeId,
        answer: Result<Vec<u32>, String>,
        now: u64,
    ) {
        let Some(side) = self.side_of(node) else { return };
        match answer {
            Ok(checksums) => self.checksums[side] = Some(checksums),
            Err(error) => {
                // A single failure is no problem, because a daemon may just have restarted. It only
                // schedules a retry. Report the error if that retry fails too.
                let has_retry_failed = self.retry_at.is_some_and(|at| at <= now);
                if has_retry_failed {
                    self.failure = Some((node, error));
                }
                self.retry_at = Some(now + RETRY_AFTER_MS);
            }
        }

        let [Some(writer), Some(mirror)] = &self.checksums else { return };
        let blocks: Vec<[u32; 2]> = writer
            .iter()
            .zip(mirror)
            .map(|(writer_sum, mirror_sum)| [*writer_sum, *mirror_sum])
            .collect();
        self.checksums = [None, None];
        self.failure = None;
        self.retry_at = None;
        self.compare_blocks(blocks);
    }

    /// Compares one read of the current range, and moves on once the range has no suspect block
    /// or has been read often enough. `blocks` has the writer's and the mirror's checksum of
    /// each block; 0 stands for a block of zeros.
    fn compare_blocks(&mut self, blocks: Vec<[u32; 2]>) {
        if self.reads == 0 {
            // The first read finds the suspects. A mirror that is behind differs in many blocks
            // anyway. So then look only for the known kind of damage: a bug in an earlier release
            // could leave zeros in place of data on the writer.
            let is_suspect = |(_, [writer, mirror]): &(usize, [u32; 2])| {
                let is_zeroed_on_writer = *writer == 0;
                let must_all_blocks_match = !self.is_mirror_behind;
                writer != mirror && (is_zeroed_on_writer || must_all_blocks_match)
            };
            self.suspects = blocks.into_iter().enumerate().filter(is_suspect).collect();
        } else {
            // If a checksum has changed since the first read, the block was merely being written.
            self.suspects.retain(|(index, before)| blocks.get(*index) == Some(before));
        }
        self.reads += 1;
        // It takes many reads (`READS`) to be certain of the first damaged block. Once the file is
        // known to be damaged, fewer are enough (`READS_OF_DAMAGED`).
        let has_found_damage = self.result.differing > 0;
        let reads_max = if has_found_damage { READS_OF_DAMAGED } else { READS };
        if self.suspects.is_empty() || self.reads >= reads_max {
            self.end_range();
        }
    }

    /// Counts the remaining suspect blocks as different, notes which side has zeros (checksum 0),
    /// and advances to the next range.
    fn end_range(&mut self) {
        for (_, checksums) in self.suspects.drain(..) {
            self.result.differing += MIRROR_BLOCK_BYTES;
            match checksums {
                [0, _] => self.result.writer_zeros += MIRROR_BLOCK_BYTES,
                [_, 0] => self.result.mirror_zeros += MIRROR_BLOCK_BYTES,
                _ => {}
            }
        }
        self.result.offset = self.bytes.min(self.result.offset + MIRROR_RANGE_BYTES);
        self.reads = 0;
    }
}
