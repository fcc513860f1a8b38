//! Further problems that a node finds itself. [`crate::Check`] is released, and cannot grow.

use crate::catalog::{Scope, Severity, checks};

checks! {
    /// A problem that `doctor` and the admin page take from a node's report.
    #[non_exhaustive]
    enum NodeCheck;

    CopyAwaitsRoom "copy-awaits-room" Warning Node,
        "Replicas stay out of their ISR, because their disk is too small for the partitions. A \
         disk deletes no records for a replica that has not been in sync on it.",
        "Check that the right disk is mounted, and enlarge or free it. If another disk has room, use \
         `millrace partition move`.";
    WorkAwaitsRoom "work-awaits-room" Warning Node,
        "A compaction, a compression, a repair, a move or a mirror waits, because it would take the \
         space that producers need. It continues by itself when there is room.",
        "Enlarge or free the disk. If another disk has room, use `millrace partition move`.";
    OriginalsExceedDisk "originals-exceed-disk" Warning Node,
        "Topics have compressed segments, but no longer compress. Their original bytes exceed the \
         disk, so an equal disk could not replace it.",
        "Set millrace.segment.compression=zstd again without cleanup.policy=compact, or enlarge the disk.";
    SlowFollower "slow-follower" Warning Node,
        "A leader keeps a slow broker out of its ISRs, so those partitions have one copy fewer.",
        "Check the CPU steal, the disks and the network of the named broker, or the link if only \
         one node names it. It returns by itself once it keeps up.";
}
