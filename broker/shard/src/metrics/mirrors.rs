//! The progress of the mirrored partitions that one shard leads.

use millrace_mirror::protocol::Progress;

/// One shard's part of a mirror.
#[derive(Debug, Default)]
pub struct MirrorProgress {
    /// The mirror's name.
    pub name: String,
    /// Why the source cannot be reached, or why topics or group offsets are not copied.
    pub error: Option<String>,
    /// The topic id, the index and the progress of each partition.
    pub partitions: Vec<(u128, i32, Progress)>,
}
